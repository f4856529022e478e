//! Lets a frontend thread notice that the replica thread is blocked in the kernel.
//!
//! The replica thread makes no blocking calls, but it waits for the disk if it touches a page that the kernel has
//! reclaimed. If that read hangs, the replica cannot report it. The frontend threads would go on answering pings,
//! so that not even a client's keepalive would find out.
//!
//! A thread that is busy uses CPU time, and so does an idle one, on each tick. Only a blocked thread uses none.

use std::time::Duration;

/// Measures for how long another thread has not run.
#[derive(Debug)]
pub(super) struct Watchdog {
    stuck_timeout: Duration,
    cpu_time: Option<Duration>,
    waited: Duration,
}

impl Watchdog {
    pub(super) fn new(stuck_timeout: Duration) -> Watchdog {
        Watchdog { stuck_timeout, cpu_time: None, waited: Duration::ZERO }
    }

    /// Records the other thread's CPU time, and returns whether it has stood still for the stuck timeout.
    ///
    /// `interval` is the intended time between two calls, and not the real one, so that a pause of the whole process
    /// does not count.
    pub(super) fn tick(&mut self, interval: Duration, cpu_time: Option<Duration>) -> bool {
        let is_blocked = cpu_time.is_some() && std::mem::replace(&mut self.cpu_time, cpu_time) == cpu_time;
        self.waited = if is_blocked { self.waited + interval } else { Duration::ZERO };
        self.waited >= self.stuck_timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_is_blocked_only_while_its_cpu_time_is_known_and_stands_still() {
        let second = Duration::from_secs(1);
        let mut watchdog = Watchdog::new(2 * second);
        let nanos = [Some(1), Some(2), Some(2), Some(2), Some(2), Some(3), None, None, None];
        let verdicts = nanos.map(|nanos| watchdog.tick(second, nanos.map(Duration::from_nanos)));
        assert_eq!(verdicts, [false, false, false, true, true, false, false, false, false]);
    }
}
