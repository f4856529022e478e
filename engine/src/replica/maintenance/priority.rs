//! Decides which iterations may spend time on reclaim and on compaction hashes.
//!
//! A write takes three iterations, and would be delayed by a slice of maintenance in each of them.
//! Maintenance therefore yields while a few writes are pending, and runs in the gaps between them.

use std::time::{Duration, Instant};

/// Maintenance yields only while at most this many writes are pending. Under heavier load there are no idle
/// gaps, so yielding would starve it.
const YIELD_WRITES_MAX: usize = 4;

/// Maximum time for which maintenance yields without running a slice, however slow the writes are.
const YIELD_TIME_MAX: Duration = Duration::from_millis(1);

/// The timer interval for maintenance that has work but is yielding or rate limited.
pub const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Tracks how long maintenance has been yielding.
#[derive(Debug, Default)]
pub struct MaintenancePriority {
    last_allowed_at: Option<Instant>,
}

impl MaintenancePriority {
    /// Returns whether the iteration that begins at `now` may run maintenance.
    pub fn begin_iteration(&mut self, now: Instant, pending_writes: usize) -> bool {
        let is_allowed =
            !yields_to(pending_writes) || self.last_allowed_at.is_none_or(|at| now >= at + YIELD_TIME_MAX);
        if is_allowed {
            self.last_allowed_at = Some(now);
        }
        is_allowed
    }
}

/// Returns whether maintenance yields while this many writes are pending.
pub fn yields_to(pending_writes: usize) -> bool {
    (1..=YIELD_WRITES_MAX).contains(&pending_writes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::Clock;

    #[test]
    fn maintenance_yields_to_a_few_writes_for_at_most_a_millisecond() {
        let (clock, mut priority) = (Clock::new(), MaintenancePriority::default());
        let allowed = [0, 1, 4, 5].map(|writes| priority.begin_iteration(clock.at(0), writes));
        assert_eq!(allowed, [true, false, false, true]);
        assert!(priority.begin_iteration(clock.at(1), 1));
    }
}
