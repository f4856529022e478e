//! Delays proposals while they outrun reclaim or the checkpoints.
//!
//! Without this, saturating writers could fill the quota with obsolete records, or the memory with modified index
//! pages. RocksDB's write stalls serve the same purpose. Each delay is short, so that no write times out even if
//! the background work cannot make progress.

use std::time::{Duration, Instant};

use storage::sched::Wakeup;

/// The longest time for which one batch of proposals waits.
const DELAY_MAX: Duration = Duration::from_millis(20);

/// Decides when the waiting proposals may go ahead.
#[derive(Debug, Default)]
pub(super) struct WriteThrottle {
    /// The time at which the batch that is being delayed is proposed in any case.
    delayed_until: Option<Instant>,
    /// Whether the next batch must not be delayed.
    is_exempt: bool,
    /// The number of batches that have been delayed.
    delayed_count: u64,
}

impl WriteThrottle {
    /// Lets the next batch go ahead, because it holds a proposal of the member itself. Otherwise expired leases
    /// would outlive their TTL.
    pub(super) fn exempt_batch(&mut self) {
        self.is_exempt = true;
    }

    /// Returns whether proposals may go ahead now. `should_wait` says that there are some, and that the
    /// background work is behind.
    pub(super) fn admits(&mut self, now: Instant, should_wait: bool) -> bool {
        let should_wait = should_wait && !self.is_exempt;
        self.is_exempt = false;
        let until = should_wait.then(|| self.delayed_until.unwrap_or(now + DELAY_MAX));
        self.delayed_count += u64::from(should_wait && self.delayed_until.is_none());
        self.delayed_until = until.filter(|until| now < *until);
        self.delayed_until.is_none()
    }

    /// Returns the number of batches that have been delayed.
    pub(super) fn delayed_count(&self) -> u64 {
        self.delayed_count
    }

    /// Returns when [`WriteThrottle::admits`] must be called again.
    pub(super) fn next_wakeup(&self) -> Wakeup {
        self.delayed_until.map_or(Wakeup::Never, Wakeup::At)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::Clock;

    #[test]
    fn batch_waits_until_the_background_work_has_caught_up_or_the_delay_is_over() {
        let (clock, mut throttle) = (Clock::new(), WriteThrottle::default());
        let inputs = [(0, true), (19, true), (20, true), (21, true), (22, false), (23, true)];
        let admitted = inputs.map(|(millis, should_wait)| throttle.admits(clock.at(millis), should_wait));
        assert_eq!(admitted, [false, false, true, false, true, false]);
        assert_eq!(throttle.next_wakeup(), Wakeup::At(clock.at(43)));
        assert_eq!(throttle.delayed_count(), 3);
        throttle.exempt_batch();
        assert_eq!([24, 25].map(|millis| throttle.admits(clock.at(millis), true)), [true, false]);
    }
}
