//! Limits how much test clients interfere with the server that they measure.
//!
//! In production, clients run on other machines. In tests they share a few CPUs with the server, so a latency
//! measurement would mostly reflect the kernel's scheduler. This module adjusts the priority, CPU affinity
//! and CPU usage of client threads to approximate remote clients.

use std::io;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, nice};
use rustix::thread::{CpuSet, gettid, sched_getaffinity, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};

/// Lets this thread, and the threads that it later spawns, run only when a CPU is otherwise idle.
///
/// It uses `SCHED_IDLE` and falls back to nice level 19. A hundred threads at nice 19 still take more than
/// half of a CPU, whereas a hundred `SCHED_IDLE` threads take a quarter, for up to 4 ms at a time.
pub fn use_idle_priority() {
    if !set_scheduling_policy("--idle", 0) {
        // An error means that the thread already has the lowest priority.
        let _ = nice(19);
    }
}

/// Runs `work` on a new `SCHED_FIFO` thread, so that it observes responses as soon as they arrive.
///
/// Real-time scheduling requires privileges. Without them the thread has normal priority, and its scheduling
/// delay is counted as server latency.
///
/// # Panics
///
/// Panics if `work` panics.
pub fn with_realtime_priority<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let measuring = || {
        set_scheduling_policy("--fifo", 1);
        work()
    };
    thread::scope(|scope| scope.spawn(measuring).join().expect("the measuring thread panicked"))
}

fn set_scheduling_policy(policy: &str, priority: u8) -> bool {
    let thread = gettid().as_raw_nonzero().to_string();
    let changed = Command::new("chrt").args([policy, "--pid", &priority.to_string(), &thread]).output();
    changed.is_ok_and(|output| output.status.success())
}

/// A guard that keeps this thread, and the threads that it spawns, off the CPUs to which a server is pinned.
///
/// Dropping the guard restores this thread's CPU affinity.
#[derive(Debug)]
pub struct AffinityGuard {
    before: CpuSet,
}

impl AffinityGuard {
    /// Avoids the CPUs of the process with ID `server`. Does nothing if that would leave no CPU.
    ///
    /// # Errors
    ///
    /// Fails if the CPU affinity cannot be read or set.
    pub fn avoid_process(server: u32) -> io::Result<AffinityGuard> {
        let (before, server_cpus) =
            (sched_getaffinity(None)?, sched_getaffinity(Pid::from_raw(server as i32))?);
        let mut remaining = before;
        (0..CpuSet::MAX_CPU).filter(|cpu| server_cpus.is_set(*cpu)).for_each(|cpu| remaining.unset(cpu));
        if remaining.count() > 0 {
            sched_setaffinity(None, &remaining)?;
        }
        Ok(AffinityGuard { before })
    }
}

impl Drop for AffinityGuard {
    fn drop(&mut self) {
        // This mask was valid when the guard was created, so the call is not expected to fail.
        let _ = sched_setaffinity(None, &self.before);
    }
}

/// Limits this process to a share of one CPU.
///
/// A virtual machine often has a CPU quota that includes the emulation of its disks. Once the quota is used
/// up, the whole machine stalls for up to 20 ms in every 100 ms, which would distort latency measurements.
#[derive(Clone, Copy, Debug)]
pub struct CpuQuota {
    start: Instant,
    percent: u32,
}

impl CpuQuota {
    /// Creates a limit of `percent` of one CPU, measured from now. `percent` must not be 0.
    pub fn new(percent: u32) -> CpuQuota {
        CpuQuota { start: Instant::now(), percent }
    }

    /// Sleeps until the CPU time of this process is within its share of the elapsed time.
    pub fn wait(&self) {
        let used = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
        let ahead = (used * 100 / self.percent).saturating_sub(self.start.elapsed());
        // Skip short sleeps. Each sleep costs CPU time too, and a hundred threads may be calling this.
        if ahead > Duration::from_millis(1) {
            thread::sleep(ahead);
        }
    }
}
