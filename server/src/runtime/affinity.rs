//! CPU affinity of the server's threads.
//!
//! The replica thread may be pinned to one CPU. New threads, and the process after a re-exec, inherit the
//! affinity of the thread that created them. This module remembers the original CPU set of the process so
//! that they can return to it.

use std::sync::OnceLock;
use std::thread::available_parallelism;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// The CPU set of the process and its available parallelism, as they were before any thread was pinned.
static PROCESS_CPUS: OnceLock<(CpuSet, usize)> = OnceLock::new();

/// The CPU to which the replica thread is pinned.
static REPLICA_CPU: OnceLock<usize> = OnceLock::new();

/// Records the current CPU set. Must be called before the replica thread is pinned to `replica_cpu`.
pub(super) fn record(replica_cpu: Option<usize>) {
    if let Ok(cpus) = sched_getaffinity(None) {
        PROCESS_CPUS.get_or_init(|| (cpus, parallelism()));
    }
    if let Some(cpu) = replica_cpu {
        REPLICA_CPU.get_or_init(|| cpu);
    }
}

/// Pins the current thread to the CPU that was passed to [`record`], if there is one.
pub(super) fn pin_replica_thread() {
    if let Some(&cpu) = REPLICA_CPU.get() {
        let mut cpus = CpuSet::new();
        cpus.set(cpu);
        // A failure affects only performance.
        let _ = sched_setaffinity(None, &cpus);
    }
}

fn parallelism() -> usize {
    available_parallelism().map_or(1, Into::into)
}

/// Returns half the number of CPUs available to the process, and at least 1.
///
/// This bounds computation that unauthenticated clients can trigger, such as TLS handshakes and password
/// checks.
pub(crate) fn half_of_cpus() -> usize {
    let count = PROCESS_CPUS.get().map_or_else(parallelism, |(_, count)| *count);
    (count / 2).max(1)
}

/// Allows the current thread to run on every CPU of the process.
pub(crate) fn reset_affinity() {
    if let Some((cpus, _)) = PROCESS_CPUS.get() {
        // A failure affects only performance.
        let _ = sched_setaffinity(None, cpus);
    }
}

/// Runs `work`, which computes for milliseconds, on any CPU except the replica thread's.
///
/// That CPU appears idle whenever the replica thread waits for a WAL write. If the kernel placed `work`
/// there, the replica thread would not get the CPU back before the next scheduler tick.
pub(crate) fn run_off_replica_cpu<T>(work: impl FnOnce() -> T) -> T {
    if let (Some(&(mut cpus, _)), Some(&replica_cpu)) = (PROCESS_CPUS.get(), REPLICA_CPU.get()) {
        cpus.unset(replica_cpu);
        // This fails if there is no other CPU, in which case the affinity stays as it is.
        let _ = sched_setaffinity(None, &cpus);
    }
    let result = work();
    reset_affinity();
    result
}
