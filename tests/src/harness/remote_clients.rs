//! Limits how much test clients interfere with the server that they measure.
//!
//! In production, clients run on other machines. In tests they share a few CPUs with the server, so a latency
//! measurement would mostly reflect the kernel's scheduler. This module adjusts the priority and
//! CPU usage of client threads to approximate remote clients.

use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::nice;
use rustix::thread::gettid;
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
