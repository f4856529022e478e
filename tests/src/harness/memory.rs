//! Measures and limits the memory of a server process.
//!
//! A [`MemoryGroup`] is a dedicated cgroup. It uses cgroup v2 if that has a usable memory controller, and v1
//! otherwise. Creating it needs root, or a cgroup that has been delegated to the user.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::harness::server::Binary;

/// The usual mount point of cgroup v2.
const ROOT: &str = "/sys/fs/cgroup";
/// The usual mount point of the cgroup v1 memory controller.
const ROOT_V1: &str = "/sys/fs/cgroup/memory";

/// Returns the resident size of `process` in bytes, including mapped files.
///
/// # Errors
///
/// Fails if `/proc/PID/status` cannot be read or lacks the field.
pub fn resident_bytes(process: u32) -> io::Result<u64> {
    status_bytes(process, "VmRSS:")
}

/// Returns the number of resident bytes of `process` that belong to mapped files.
///
/// # Errors
///
/// Fails if `/proc/PID/status` cannot be read or lacks the field.
pub fn mapped_bytes(process: u32) -> io::Result<u64> {
    status_bytes(process, "RssFile:")
}

/// Returns the number of resident bytes of `process` that the kernel cannot evict, because no file backs
/// them.
///
/// # Errors
///
/// Fails if `/proc/PID/status` cannot be read or lacks the field.
pub fn anonymous_bytes(process: u32) -> io::Result<u64> {
    status_bytes(process, "RssAnon:")
}

/// Returns the peak resident size of `process` in bytes since the last [`reset_peak`].
///
/// # Errors
///
/// Fails if `/proc/PID/status` cannot be read or lacks the field.
pub fn peak_bytes(process: u32) -> io::Result<u64> {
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

fn status_bytes(process: u32, field: &str) -> io::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.and_then(|line| line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    kib.map(|kib| kib << 10)
        .ok_or_else(|| io::Error::other(format!("no {field} in /proc/{process}/status: {status}")))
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
    /// Fails if the host has no memory controller, or if this process may not create a cgroup.
    pub fn new(bytes: u64) -> io::Result<MemoryGroup> {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let name = format!("kontiki-test-{}-{}", std::process::id(), NUMBER.fetch_add(1, Ordering::Relaxed));
        let v2 = parent_v2().map(|parent| (parent, V2));
        let (parent, files) = match v2 {
            Some(found) => found,
            None if Path::new(ROOT_V1).join(V1.limit).exists() => (ROOT_V1.into(), V1),
            None => return Err(io::Error::other(format!("no usable memory controller under {ROOT}"))),
        };
        let dir = parent.join(name);
        let describe = |error: io::Error| {
            io::Error::other(format!("cannot create cgroup {}; run the test as root: {error}", dir.display()))
        };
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
    pub fn wrap(&self, binary: &Binary) -> Binary {
        let processes = self.dir.join("cgroup.procs").display().to_string();
        let launcher = ["sh", "-c", r#"echo $$ >"$0" && exec "$@""#, &processes].map(str::to_owned).into();
        Binary { launcher, ..binary.clone() }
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
