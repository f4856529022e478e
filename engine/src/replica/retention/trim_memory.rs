//! Gradually returns memory that was needed under load to the operating system.

use std::time::{Duration, Instant};

use crate::replica::WritableStore;
use crate::replica::view::ViewPublisher;

/// Runs one step of memory trimming per interval.
#[derive(Debug)]
pub(super) struct MemoryTrimmer {
    interval: Duration,
    next_at: Instant,
}

impl MemoryTrimmer {
    pub(super) fn new(now: Instant, interval: Duration) -> MemoryTrimmer {
        MemoryTrimmer { interval, next_at: now }
    }

    /// Returns whether the next step is due.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        now >= self.next_at
    }

    /// Runs the next step. The store must be fully published. `is_idle` means that nothing has
    /// been applied recently.
    pub(super) fn run(
        &mut self,
        now: Instant,
        is_idle: bool,
        store: &mut WritableStore,
        views: &mut ViewPublisher,
    ) {
        assert_eq!(store.published_revision(), store.applied_revision(), "a revision is unpublished");
        self.next_at = (self.next_at + self.interval).max(now);
        store.pages_mut().trim_memory();
        store.history_mut().sweep(is_idle);
        if store.history().has_deltas() {
            // Read views would otherwise not receive these changes until the next write.
            views.send_deltas(store.history_mut());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, empty_store};

    #[test]
    fn missed_steps_do_not_accumulate() {
        let (clock, mut store, mut views) = (Clock::new(), empty_store(), ViewPublisher::default());
        let mut trimmer = MemoryTrimmer::new(clock.at(0), Duration::from_millis(100));
        for (now, next_at) in [(0, 100), (50, 100), (120, 200), (1000, 1000), (1000, 1100)] {
            if trimmer.is_due(clock.at(now)) {
                trimmer.run(clock.at(now), false, &mut store, &mut views);
            }
            assert_eq!(trimmer.next_at, clock.at(next_at), "after polling at {now} ms");
        }
    }
}
