//! The clock on which leases expire. It leaves out the time for which the member was paused.
//!
//! No client can renew a lease while the leader is paused. Holding back the clock extends all leases at once. Whichever
//! call comes first after a pause notices it, so a renewal need not wait for the timer.

use std::time::{Duration, Instant};

/// Converts the driver's time to *lease time*, in which a pause lasts for one tick.
///
/// That one tick counts so that leases still expire if one pause follows another.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseClock {
    /// The driver's time when the clock was last advanced.
    advanced_at: Instant,
    /// The lease time at that moment.
    time: Instant,
    tick: Duration,
    pause_min: Duration,
}

impl LeaseClock {
    /// Creates a clock that a running member advances at least once per `tick`. A gap of `pause_min` or more is a pause.
    pub(crate) fn new(now: Instant, tick: Duration, pause_min: Duration) -> LeaseClock {
        LeaseClock { advanced_at: now, time: now, tick, pause_min }
    }

    /// Returns the lease time at which the clock was last advanced.
    pub(super) fn time(&self) -> Instant {
        self.time
    }

    /// Returns the lease time at `now`.
    pub(super) fn time_at(&self, now: Instant) -> Instant {
        let gap = now.saturating_duration_since(self.advanced_at);
        self.time + if gap < self.pause_min { gap } else { self.tick }
    }

    /// Records that the member runs at `now`, and returns the lease time, which never decreases.
    pub(super) fn advance(&mut self, now: Instant) -> Instant {
        if now > self.advanced_at {
            self.time = self.time_at(now);
            self.advanced_at = now;
        }
        self.time
    }
}
