//! Makes the disk reads of one process hang, with control groups of version 1 or 2.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rustix::fs::{major, minor, stat};

use crate::harness::network::run;

const ROOT: &str = "/sys/fs/cgroup";
/// The lowest limit that both versions accept. The read of one page then takes half an hour.
const BYTES_PER_SECOND: u32 = 2;

/// The control groups of one process. Dropping them lets the waiting reads complete.
#[derive(Debug)]
pub(super) struct ReadThrottle {
    process_id: u32,
    mount_point: PathBuf,
    /// The major and minor number of the disk, with a colon between them.
    device: String,
    is_version_2: bool,
}

impl ReadThrottle {
    /// Moves a process into new control groups. Its disk is the one that is mounted at `mount_point`.
    pub(super) fn new(process_id: u32, mount_point: &Path) -> Result<ReadThrottle> {
        let device = stat(mount_point)?.st_dev;
        let throttle = ReadThrottle {
            process_id,
            mount_point: mount_point.to_owned(),
            device: format!("{}:{}", major(device), minor(device)),
            is_version_2: Path::new(ROOT).join("cgroup.controllers").exists(),
        };
        for controller in ["memory", "blkio"] {
            fs::create_dir_all(throttle.group(controller)).context("cannot create a control group")?;
            throttle.write(controller, "cgroup.procs", &process_id.to_string())?;
        }
        Ok(throttle)
    }

    /// Evicts the pages that the process has brought into the page cache since [`ReadThrottle::new`]. Unlike
    /// `drop_caches`, this includes mapped pages, and does not affect other processes.
    pub(super) fn evict_page_cache(&self) -> Result<()> {
        run("sync", &["--file-system", &self.mount_point.display().to_string()])?;
        if self.is_version_2 {
            // The kernel reclaims what it can, and then reports that it was less than this amount.
            let _ = self.write("memory", "memory.reclaim", "1T");
            return Ok(());
        }
        self.write("memory", "memory.force_empty", "1")
    }

    /// Makes all further reads from the disk wait.
    pub(super) fn stop_reads(&self) -> Result<()> {
        self.limit(&BYTES_PER_SECOND.to_string())
    }

    fn limit(&self, rate: &str) -> Result<()> {
        let (file, key) =
            if self.is_version_2 { ("io.max", "rbps=") } else { ("blkio.throttle.read_bps_device", "") };
        self.write("blkio", file, &format!("{} {key}{rate}", self.device))
    }

    /// Returns the group for a controller of version 1. In version 2, one group has all controllers.
    fn group(&self, controller: &str) -> PathBuf {
        let hierarchy = if self.is_version_2 { "" } else { controller };
        Path::new(ROOT).join(hierarchy).join(format!("kontiki-outage-{}", self.process_id))
    }

    fn write(&self, controller: &str, file: &str, text: &str) -> Result<()> {
        let path = self.group(controller).join(file);
        fs::write(&path, text).with_context(|| format!("cannot write {text} to {}", path.display()))
    }
}

impl Drop for ReadThrottle {
    fn drop(&mut self) {
        // Errors are ignored, because the process may have exited, and a group may not have been created.
        let _ = self.limit(if self.is_version_2 { "max" } else { "0" });
        for group in ["memory", "blkio"].map(|controller| self.group(controller)) {
            let _ = fs::write(group.with_file_name("cgroup.procs"), self.process_id.to_string());
            let _ = fs::remove_dir(group);
        }
    }
}
