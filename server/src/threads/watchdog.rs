//! Lets a thread notice that an event loop, such as that of the replica thread, is blocked in the kernel.
//!
//! The replica thread makes no blocking calls, but it waits for the disk if it touches a page that the kernel has
//! reclaimed. If that read hangs, the replica cannot report it. The frontend threads would go on answering pings,
//! so that not even a client's keepalive would find out.
//!
//! A thread that is busy uses CPU time, and an idle one runs its timers. Only a blocked thread does neither.

use std::time::Duration;

/// Measures for how long another thread has not run.
#[derive(Debug)]
pub(super) struct Watchdog {
    stuck_timeout: Duration,
    activity: Option<(Duration, u64)>,
    waited: Duration,
}

impl Watchdog {
    pub(super) fn new(stuck_timeout: Duration) -> Watchdog {
        Watchdog { stuck_timeout, activity: None, waited: Duration::ZERO }
    }

    /// Records the other thread's CPU time and its number of ticks, and returns whether both have stood still for the stuck timeout.
    ///
    /// `interval` is the intended time between two calls, and not the real one, so that a pause of the whole process
    /// does not count.
    pub(super) fn tick(&mut self, interval: Duration, activity: Option<(Duration, u64)>) -> bool {
        let is_blocked = activity.is_some() && self.activity == activity;
        if activity.is_some() {
            self.activity = activity;
        }
        self.waited = if is_blocked { self.waited + interval } else { Duration::ZERO };
        self.waited >= self.stuck_timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_is_blocked_only_while_its_activity_is_known_and_stands_still() {
        let second = Duration::from_secs(1);
        let mut watchdog = Watchdog::new(2 * second);
        let ticks = [Some(1), Some(2), Some(2), Some(2), Some(2), Some(3), None, None, None];
        let verdicts = ticks.map(|ticks| watchdog.tick(second, ticks.map(|ticks| (second, ticks))));
        assert_eq!(verdicts, [false, false, false, true, true, false, false, false, false]);
    }
}
