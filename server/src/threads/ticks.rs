//! Decides when a frontend thread runs its next *tick*.
//!
//! A tick is an iteration after which the thread reports its counts to the other threads. It also serves the timers
//! that need no precision, such as those of progress notifications. A thread that has nothing to report and no such
//! timer ticks only to show the disconnector that it is not blocked.

use std::time::{Duration, Instant};

use storage::sched::Wakeup;

/// Minimum time between two ticks, and the longest time for which an iteration remains unreported.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum time between two ticks. It is half of the shortest stuck timeout, after which a thread that has not run
/// counts as blocked.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// The time of a frontend thread's next tick.
#[derive(Debug)]
pub(super) struct TickSchedule {
    due: Instant,
}

impl TickSchedule {
    /// Creates a schedule whose first tick is due at `now`.
    pub(super) fn new(now: Instant) -> TickSchedule {
        TickSchedule { due: now }
    }

    pub(super) fn due(&self) -> Instant {
        self.due
    }

    /// Records an iteration that was not a tick.
    pub(super) fn on_iteration(&mut self, now: Instant) {
        self.due = self.due.min(now + BUSY_INTERVAL);
    }

    /// Records a tick, after which the dispatcher needs the next one at `wanted`.
    pub(super) fn on_tick(&mut self, now: Instant, wanted: Wakeup) {
        self.due = match wanted {
            Wakeup::Now => now + BUSY_INTERVAL,
            Wakeup::At(due) => due.clamp(now + BUSY_INTERVAL, now + IDLE_INTERVAL),
            Wakeup::Never => now + IDLE_INTERVAL,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_sleeps_until_the_dispatcher_needs_a_tick() {
        let now = Instant::now();
        let at = |millis| now + Duration::from_millis(millis);
        for (wanted, due) in [
            (Wakeup::Now, 250),
            (Wakeup::At(at(1)), 250),
            (Wakeup::At(at(600)), 600),
            (Wakeup::At(at(600_000)), 1000),
            (Wakeup::Never, 1000),
        ] {
            let mut ticks = TickSchedule::new(now);
            ticks.on_tick(now, wanted);
            assert_eq!(ticks.due(), at(due), "{wanted:?}");
        }
    }

    #[test]
    fn first_iteration_brings_the_tick_forward_and_later_ones_do_not_postpone_it() {
        let now = Instant::now();
        let at = |millis| now + Duration::from_millis(millis);
        let mut ticks = TickSchedule::new(now);
        ticks.on_tick(now, Wakeup::Never);
        for millis in [100, 200, 349] {
            ticks.on_iteration(at(millis));
            assert_eq!(ticks.due(), at(350));
        }
    }

    #[test]
    fn idle_thread_does_not_count_as_blocked() {
        let mut config = engine::replica::Config::new(1, engine::types::MemberId(1), 1);
        config.heartbeat = Duration::from_millis(1);
        assert!(2 * IDLE_INTERVAL <= config.stuck_timeout());
    }
}
