//! Imitates a host with many slow cores, by giving each thread a tenth of a CPU in a cgroup of its own.
//!
//! The rate that a server then reaches shows how evenly it divides its work between its threads. It does not show what real
//! cores cost each other in cache misses and memory bandwidth. A thread that has used up its share pauses for up to 9 ms, so
//! latencies mean nothing.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fs, io, process};

/// The reason that is reported if the threads cannot be limited.
pub(super) const NO_SLOW_CORES: &str = "slow cores need root, and the cpu controller of cgroup v1";

/// The usual mount point of the controller.
const ROOT: &str = "/sys/fs/cgroup/cpu";

/// The time that a thread may run in each period, which is the shortest that the kernel accepts, and that period.
const QUOTA_US: &str = "1000";
const PERIOD_US: &str = "10000";

/// The cgroups of the limited threads. They are removed on drop, which requires that the threads have ended.
#[derive(Debug)]
pub(super) struct SlowCores {
    parent: PathBuf,
    /// The IDs of the limited threads, which are also the names of their cgroups.
    threads: BTreeSet<OsString>,
}

impl SlowCores {
    /// Creates the parent of the cgroups, or fails if this process may not.
    pub(super) fn create() -> io::Result<SlowCores> {
        let parent = Path::new(ROOT).join(format!("kontiki-bench-{}", process::id()));
        fs::create_dir(&parent)?;
        Ok(SlowCores { parent, threads: BTreeSet::new() })
    }

    /// Limits the threads of `processes` that are not limited yet. A thread that is started later shares the limit of
    /// the one that has started it.
    pub(super) fn limit_threads(&mut self, processes: &[u32]) -> io::Result<()> {
        for process in processes {
            for task in fs::read_dir(format!("/proc/{process}/task"))? {
                let thread = task?.file_name();
                if self.threads.insert(thread.clone()) {
                    let group = self.parent.join(&thread);
                    fs::create_dir(&group)?;
                    fs::write(group.join("cpu.cfs_period_us"), PERIOD_US)?;
                    fs::write(group.join("cpu.cfs_quota_us"), QUOTA_US)?;
                    // The thread may have ended in the meantime.
                    let _ = fs::write(group.join("tasks"), thread.as_encoded_bytes());
                }
            }
        }
        Ok(())
    }
}

impl Drop for SlowCores {
    fn drop(&mut self) {
        // An empty cgroup that stays behind does no harm.
        for thread in &self.threads {
            let _ = fs::remove_dir(self.parent.join(thread));
        }
        let _ = fs::remove_dir(&self.parent);
    }
}
