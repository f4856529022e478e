//! Fits the server into the host's limits on threads, open files and address space.
//!
//! The server needs a fixed number of threads, and the index cannot outgrow the address space that it
//! has reserved. Startup therefore checks these limits in advance. It uses less and warns if it
//! can, and otherwise fails with a message that names the limit.

use engine::replica;
use tuning::ProbeError;
use tuning::probe::{limits, threads};

use crate::runtime::{FRONTEND_POOL_SIZE, replica_pool_size};
use crate::telemetry::logging::Logger;

/// The threads that the server starts besides its event loops and their pools: one that deletes files, the
/// WAL writer or glommio's own helper, and two to spare for threads that have ended but are still being
/// counted.
const HELPER_THREADS: usize = 4;

/// The threads that the epoll backend needs at least. The pool grows on demand, and works with one thread.
const THREADS_MIN: usize = HELPER_THREADS + 1;

/// Returns the threads for a server without frontend threads whose pool has its full size. io_uring requires them,
/// because a pool that grew up to the limit would leave no room for the kernel's workers.
fn replica_threads() -> usize {
    HELPER_THREADS + replica_pool_size()
}

/// The threads for one frontend thread, glommio's helper for it, and its pool.
const FRONTEND_THREADS: usize = 2 + FRONTEND_POOL_SIZE;

/// The peer thread, which a server with frontend threads may have.
const PEER_THREADS: usize = 1;

const THREAD_LIMITS: &str = "ulimit -u, LimitNPROC=, TasksMax=, --pids-limit";

/// Checks that the limits allow a server with the smallest settings to run.
pub(super) fn check() -> Result<(), ProbeError> {
    limits::check_open_files(limits::open_files())?;
    limits::check_address_space(limits::address_space_bytes())?;
    ThreadBudget(threads::available(THREADS_MIN)).require(THREADS_MIN, "the server")
}

/// Lowers the storage quota to what the index can hold within the limit on address space, if there is one.
pub(super) fn limit_quota(settings: &mut replica::Config, log: &Logger) {
    let Some(limit_bytes) = limits::address_space_bytes() else { return };
    // The quota's reserve needs no allowance, because the history takes more than that part of a store of keys.
    let bytes_max = settings.index_limits.tree_bytes_max();
    if settings.quota_bytes.is_none_or(|quota| quota > bytes_max) {
        settings.quota_bytes = Some(bytes_max);
        log.warn(
            "lowered the storage quota to fit the address space limit; raise the limit (ulimit -v, LimitAS=)",
            &[("quota-backend-bytes", &bytes_max), ("address-space-bytes", &limit_bytes)],
        );
    }
}

/// The number of additional threads that the process was able to start.
#[derive(Clone, Copy, Debug)]
pub(super) struct ThreadBudget(usize);

impl ThreadBudget {
    /// Finds out how many of the threads for `event_loops` event loops, at least 1, can be started.
    pub(super) fn measure(event_loops: usize) -> ThreadBudget {
        let additional =
            if event_loops > 1 { PEER_THREADS + (event_loops - 1) * FRONTEND_THREADS } else { 0 };
        ThreadBudget(threads::available(replica_threads() + additional))
    }

    /// Checks that there are enough threads for the io_uring backend.
    pub(super) fn check_uring(self) -> Result<(), ProbeError> {
        self.require(replica_threads(), "io_uring")
    }

    /// Returns how many of the `wanted` event loops fit this budget and the limit of `open_files`, which is
    /// at least 1. Warns if that is fewer.
    pub(super) fn limit_event_loops(self, wanted: usize, open_files: Option<u64>, log: &Logger) -> usize {
        let by_threads = self.0.saturating_sub(replica_threads() + PEER_THREADS) / FRONTEND_THREADS;
        let by_files = limits::frontends_max(open_files);
        let event_loops = wanted.min(1 + by_threads.min(by_files));
        if event_loops < wanted {
            let remedy = if by_threads < by_files {
                format!("raise the limit on threads ({THREAD_LIMITS})")
            } else {
                "raise the limit on open files (ulimit -n, LimitNOFILE=)".to_owned()
            };
            log.warn(
                "using fewer threads because of a resource limit",
                &[("threads", &event_loops), ("wanted", &wanted), ("remedy", &remedy)],
            );
        }
        event_loops
    }

    fn require(self, needed: usize, user: &str) -> Result<(), ProbeError> {
        match self.0 {
            available if available < needed => Err(ProbeError(format!(
                "the process can start {available} more threads, but {user} needs {needed}: raise the limit \
                 on threads ({THREAD_LIMITS})"
            ))),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::logging::Options;

    #[test]
    fn event_loops_are_limited_by_threads_and_by_open_files() {
        let log = Logger::open(&Options { outputs: Vec::new(), ..Options::default() }).unwrap();
        for (threads, open_files, event_loops) in [
            (1000, None, 8),
            (replica_threads() + PEER_THREADS + 2 * FRONTEND_THREADS, None, 3),
            (replica_threads() + PEER_THREADS + 2 * FRONTEND_THREADS - 1, None, 2),
            (THREADS_MIN, None, 1),
            (1000, Some(151), 1),
            (1000, Some(256), 4),
            (1000, Some(1024), 8),
        ] {
            let found = ThreadBudget(threads).limit_event_loops(8, open_files, &log);
            assert_eq!(found, event_loops, "{threads} threads, {open_files:?} files");
        }
    }

    #[test]
    fn io_uring_requires_threads_for_its_whole_pool() {
        assert_eq!(ThreadBudget(replica_threads()).check_uring(), Ok(()));
        assert!(ThreadBudget(replica_threads() - 1).check_uring().unwrap_err().0.contains("TasksMax="));
    }
}
