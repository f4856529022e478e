//! Wakes the replica thread if its io_uring executor goes to sleep while tasks are ready.
//!
//! In rare cases, the glommio executor blocks in `io_uring_enter` although it has tasks to run, and it stays
//! there until some I/O completes. This module is the workaround.
//!
//! The replica thread's timer task increments a counter on every tick, and a separate thread watches it. If
//! the counter stops, that thread sends `SIGURG` to the process. Nothing else uses this signal, and the
//! kernel delivers it to the main thread, which is the replica thread. The wait then fails with `EINTR` and
//! the executor checks its tasks again. An executor that is making progress is never signalled.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use rustix::process::{Signal, getpid, kill_process};
use signal_hook::consts::SIGURG;

use super::affinity::reset_affinity;

/// Time between two checks of the counter. It bounds how long a stalled executor stays asleep.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(150);

/// A counter of timer ticks. Relaxed ordering is enough, because the watchdog only checks that it changes.
#[derive(Clone, Debug, Default)]
pub struct WatchdogTick(Arc<AtomicU64>);

impl WatchdogTick {
    /// Records that the timer task has run.
    pub fn record(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// Starts the watchdog thread for an executor that is running on the main thread. The thread exits when the
/// last clone of the returned counter is dropped.
///
/// The executor must have been built already, because the signal would interrupt its setup.
///
/// # Errors
///
/// Fails if the signal handler cannot be installed or the thread cannot be started.
pub fn start() -> io::Result<WatchdogTick> {
    start_with(Arc::new(AtomicBool::new(false)))
}

/// Starts the watchdog with a signal handler that sets `woken`.
fn start_with(woken: Arc<AtomicBool>) -> io::Result<WatchdogTick> {
    // An ignored signal does not interrupt a system call, so a handler is required even if it does nothing.
    signal_hook::flag::register(SIGURG, woken)?;
    let ticks = Arc::new(AtomicU64::new(0));
    let watched = Arc::downgrade(&ticks);
    std::thread::Builder::new().name("watchdog".into()).spawn(move || {
        reset_affinity();
        let mut detector = StallDetector::default();
        loop {
            std::thread::sleep(WATCHDOG_INTERVAL);
            let Some(ticks) = watched.upgrade() else { return };
            if detector.is_stalled(&ticks) {
                // This cannot fail: a process is always allowed to signal itself.
                let _ = kill_process(getpid(), Signal::URG);
            }
        }
    })?;
    Ok(WatchdogTick(ticks))
}

/// Remembers the counter's value at the previous check.
#[derive(Default)]
struct StallDetector(Option<u64>);

impl StallDetector {
    /// Returns whether `ticks` is unchanged since the previous call.
    fn is_stalled(&mut self, ticks: &AtomicU64) -> bool {
        let current = ticks.load(Ordering::Relaxed);
        self.0.replace(current) == Some(current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_is_detected_only_when_the_counter_stops() {
        let (tick, mut detector) = (WatchdogTick::default(), StallDetector::default());
        for _ in 0..3 {
            assert!(!detector.is_stalled(&tick.0), "an advancing counter was reported as stalled");
            tick.record();
        }
        assert!(!detector.is_stalled(&tick.0));
        assert!(detector.is_stalled(&tick.0));
    }

    #[test]
    fn stalled_counter_raises_the_signal() {
        let woken = Arc::new(AtomicBool::new(false));
        let _tick = start_with(Arc::clone(&woken)).unwrap();
        // The bound on the number of attempts only keeps a broken watchdog from hanging the test run.
        let is_woken = |_| {
            std::thread::sleep(Duration::from_millis(5));
            woken.load(Ordering::Relaxed)
        };
        assert!((0..12_000).any(is_woken), "the watchdog did not send SIGURG");
    }
}
