//! Waiting for a condition, and the clock with which the tests order events.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// The time after which a server that should have responded, logged or exited is considered to hang.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(30);

/// Polls `holds` until it returns true, and returns the time that took, or `None` once `limit` has passed.
pub fn wait_until(limit: Duration, mut holds: impl FnMut() -> bool) -> Option<Duration> {
    let started = Instant::now();
    while started.elapsed() < limit {
        if holds() {
            return Some(started.elapsed());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    None
}

/// Returns `CLOCK_MONOTONIC` in nanoseconds, which is also the clock of the server's disk recordings.
pub fn monotonic_ns() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}
