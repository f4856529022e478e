//! Determines how many more threads this process can start.
//!
//! The number depends on `RLIMIT_NPROC`, on the `pids` controller of every enclosing cgroup, on several
//! sysctls, and on the other processes that count against those limits. Starting the threads is simpler and
//! more reliable than predicting the outcome.

use std::sync::RwLock;
use std::thread;

/// Starts up to `wanted` threads at once, ends them again, and returns how many could be started.
pub fn available(wanted: usize) -> usize {
    let gate = RwLock::new(());
    thread::scope(|scope| {
        let closed = gate.write();
        let start = |_| thread::Builder::new().spawn_scoped(scope, || drop(gate.read())).ok();
        let threads: Vec<_> = (0..wanted).map_while(start).collect();
        drop(closed);
        // The end of the scope would not wait until the threads have exited.
        threads.into_iter().filter_map(|thread| thread.join().ok()).count()
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn no_more_threads_than_wanted_are_counted() {
        assert_eq!([0, 1, 5].map(super::available), [0, 1, 5]);
    }
}
