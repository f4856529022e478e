//! Measures and limits the memory of a server process.
//!
//! A [`MemoryGroup`] is a dedicated cgroup. It uses cgroup v2 if that has a usable memory controller, and v1
//! otherwise. To start a server in the cgroup, the `process` program runs itself as a launcher
//! ([`enter_and_exec`]). Without permission to create cgroups, checks run without a limit or are skipped.

use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::harness::server::Binary;

use super::Failure;

/// The first argument that makes the `process` program run [`enter_and_exec`] instead of a check.
pub const LAUNCHER_ARG: &str = "memory-group-launcher";

/// The usual mount point of cgroup v2.
const ROOT: &str = "/sys/fs/cgroup";
/// The usual mount point of the cgroup v1 memory controller.
const ROOT_V1: &str = "/sys/fs/cgroup/memory";

/// Returns the resident size of `process` in bytes, including mapped files.
///
/// # Errors
///
/// Fails if `/proc/PID/status` cannot be read or lacks the field.
pub fn resident_bytes(process: u32) -> Result<u64, Failure> {
    status_bytes(process, "VmRSS:")
}

/// Returns the number of resident bytes of `process` that belong to mapped files.
///
/// # Errors
///
/// Fails if `/proc/PID/status` cannot be read or lacks the field.
pub fn mapped_bytes(process: u32) -> Result<u64, Failure> {
    status_bytes(process, "RssFile:")
}

/// Returns the peak resident size of `process` in bytes since the last [`reset_peak`].
///
/// # Errors
///
/// Fails if `/proc/PID/status` cannot be read or lacks the field.
pub fn peak_bytes(process: u32) -> Result<u64, Failure> {
    status_bytes(process, "VmHWM:")
}

/// Resets [`peak_bytes`] to the current resident size.
///
/// # Errors
///
/// Fails if `/proc/PID/clear_refs` cannot be written.
pub fn reset_peak(process: u32) -> io::Result<()> {
    fs::write(format!("/proc/{process}/clear_refs"), "5")
}

fn status_bytes(process: u32, field: &str) -> Result<u64, Failure> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.and_then(|line| line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    kib.map(|kib| kib << 10)
        .ok_or_else(|| Failure::Violation(format!("no {field} in /proc/{process}/status: {status}")))
}

/// A cgroup that limits the total memory of its processes, including page cache. It is removed on drop.
#[derive(Debug)]
pub struct MemoryGroup {
    dir: PathBuf,
    files: ControlFiles,
}

/// The names of the control files, which differ between cgroup versions.
#[derive(Debug)]
struct ControlFiles {
    limit: &'static str,
    swap_limit: &'static str,
    usage: &'static str,
    peak: &'static str,
    kills: &'static str,
}

const V2: ControlFiles = ControlFiles {
    limit: "memory.max",
    swap_limit: "memory.swap.max",
    usage: "memory.current",
    peak: "memory.peak",
    kills: "memory.events",
};
const V1: ControlFiles = ControlFiles {
    limit: "memory.limit_in_bytes",
    swap_limit: "memory.memsw.limit_in_bytes",
    usage: "memory.usage_in_bytes",
    peak: "memory.max_usage_in_bytes",
    kills: "memory.oom_control",
};

impl MemoryGroup {
    /// Creates a cgroup with a limit of `bytes` and no swap.
    ///
    /// # Errors
    ///
    /// Returns a message for the check's summary that explains why no cgroup can be created on this host.
    pub fn new(bytes: u64) -> Result<MemoryGroup, String> {
        let name = format!("kontiki-test-{}", std::process::id());
        let v2 = parent_v2().map(|parent| (parent, V2));
        let (parent, files) = match v2 {
            Some(found) => found,
            None if Path::new(ROOT_V1).join(V1.limit).exists() => (ROOT_V1.into(), V1),
            None => return Err(format!("no usable memory controller under {ROOT}")),
        };
        let dir = parent.join(name);
        let describe = |error: io::Error| format!("cannot create cgroup {}: {error}", dir.display());
        fs::create_dir(&dir).map_err(describe)?;
        let group = MemoryGroup { dir: dir.clone(), files };
        fs::write(dir.join(group.files.limit), bytes.to_string()).map_err(describe)?;
        // The v2 limit counts only swap, while the v1 limit counts memory plus swap. The file does not exist
        // if the kernel has no swap accounting.
        let no_swap = if group.files.limit == V2.limit { 0 } else { bytes };
        let _ = fs::write(dir.join(group.files.swap_limit), no_swap.to_string());
        Ok(group)
    }

    /// Returns a copy of `binary` that starts inside this cgroup.
    ///
    /// # Errors
    ///
    /// Fails if the path of the current executable cannot be determined.
    pub fn wrap(&self, binary: &Binary) -> io::Result<Binary> {
        let this = std::env::current_exe()?.display().to_string();
        let launcher = vec![this, LAUNCHER_ARG.to_owned(), self.dir.display().to_string()];
        Ok(Binary { launcher, ..binary.clone() })
    }

    /// Sets the limit to the current usage plus `bytes`. A running server still assumes the limit that it
    /// read at startup.
    ///
    /// # Errors
    ///
    /// Fails if the usage cannot be read or the limit cannot be written.
    pub fn limit_headroom(&self, bytes: u64) -> io::Result<()> {
        let usage = fs::read_to_string(self.dir.join(self.files.usage))?;
        let limit = (usage.trim().parse::<u64>().map_err(io::Error::other)? + bytes).to_string();
        fs::write(self.dir.join(self.files.limit), &limit)?;
        if self.files.limit == V1.limit {
            // In v1, the swap limit covers memory plus swap. It exists only with swap accounting.
            let _ = fs::write(self.dir.join(V1.swap_limit), limit);
        }
        Ok(())
    }

    /// Returns the peak memory usage of the cgroup in bytes, or `None` if the kernel does not report it.
    pub fn peak_bytes(&self) -> Option<u64> {
        fs::read_to_string(self.dir.join(self.files.peak)).ok()?.trim().parse().ok()
    }

    /// Returns the number of OOM kills in the cgroup, or `None` if the kernel does not report it.
    pub fn oom_kills(&self) -> Option<u64> {
        let text = fs::read_to_string(self.dir.join(self.files.kills)).ok()?;
        text.lines().find_map(|line| line.strip_prefix("oom_kill "))?.trim().parse().ok()
    }
}

impl Drop for MemoryGroup {
    fn drop(&mut self) {
        // Removal fails if processes remain in the cgroup. The code that started them reports that.
        let _ = fs::remove_dir(&self.dir);
    }
}

/// Returns a v2 cgroup whose children get the memory controller: the root, or the cgroup of this process.
fn parent_v2() -> Option<PathBuf> {
    let own = fs::read_to_string("/proc/self/cgroup").ok()?;
    let own = own.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default().to_owned();
    [PathBuf::from(ROOT), Path::new(ROOT).join(own)].into_iter().find(|dir| {
        let controllers = fs::read_to_string(dir.join("cgroup.subtree_control"));
        controllers.is_ok_and(|controllers| controllers.split_whitespace().any(|name| name == "memory"))
    })
}

/// Moves this process into a cgroup and replaces it with another program.
///
/// `arguments` are the cgroup directory, the program and its arguments. The function returns only on failure,
/// with an error message.
pub fn enter_and_exec(arguments: &[String]) -> String {
    let [group, program, rest @ ..] = arguments else {
        return "expected a cgroup directory and a program to run".to_owned();
    };
    match fs::write(Path::new(group).join("cgroup.procs"), std::process::id().to_string()) {
        Ok(()) => Command::new(program).args(rest).exec().to_string(),
        Err(error) => format!("cannot enter cgroup {group}: {error}"),
    }
}
