//! The rate limit for snapshots that clients request with `Maintenance.Snapshot`.
//!
//! While there are no writes, snapshots make progress in every event-loop iteration. Otherwise they run in
//! short slices with pauses in between. Giving writes priority is not enough: if the thread never sleeps, the
//! kernel threads that complete disk writes have to wait for its CPU, and so does a client on the same host.
//! Backups are not urgent, so they are slowed down instead.

use std::time::{Duration, Instant};

use engine::mvcc::scan::Budget;
use engine::types::Revision;

/// Grants the work budget that all snapshots of one thread share.
#[derive(Debug, Default)]
pub struct SnapshotThrottle {
    /// The unused part of the most recent grant.
    pub budget: Budget,
    /// The store's revision in the previous iteration.
    revision: Revision,
    /// When the revision was last seen to change.
    written_at: Option<Instant>,
    /// When a budget was last granted.
    sliced_at: Option<Instant>,
}

impl SnapshotThrottle {
    /// Starts an event-loop iteration in which the store is at `revision`. Returns `true` if a new budget was
    /// granted.
    pub fn begin_iteration(&mut self, now: Instant, revision: Revision) -> bool {
        if std::mem::replace(&mut self.revision, revision) != revision {
            self.written_at = Some(now);
        }
        let since = |at: Option<Instant>| at.map_or(Duration::MAX, |at| now.saturating_duration_since(at));
        let slices = match since(self.written_at) < WRITE_ACTIVITY_WINDOW {
            // Under load an iteration can last several periods. Grant one slice for each, so that the
            // snapshot still finishes.
            true => (since(self.sliced_at).div_duration_f32(SLICE_INTERVAL) as u32).min(SLICES_MAX),
            false => SLICES_MAX,
        };
        if slices > 0 {
            (self.budget, self.sliced_at) = (Budget(slices * SLICE_UNITS), Some(now));
        }
        slices > 0
    }

    /// Returns when the next slice is due, or `None` if every iteration currently gets one.
    pub fn next_slice_at(&self) -> Option<Instant> {
        let sliced_at = self.sliced_at?;
        (sliced_at < self.written_at? + WRITE_ACTIVITY_WINDOW).then(|| sliced_at + SLICE_INTERVAL)
    }
}

/// Size of a slice in budget units (keys or KiB). This is one or two messages, or about 0.1 ms of work.
const SLICE_UNITS: u32 = 128;

/// Interval between slices while writes are active.
const SLICE_INTERVAL: Duration = Duration::from_micros(500);

/// Maximum number of slices granted in one iteration.
const SLICES_MAX: u32 = 4;

/// Writes count as active for this long after the revision last changed.
const WRITE_ACTIVITY_WINDOW: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs 2,000 iterations that are `micros` apart and returns the slices granted in the last 1,000.
    fn slices(micros: u64, revision: impl Fn(u32) -> i64) -> u32 {
        let (start, mut throttle) = (Instant::now(), SnapshotThrottle::default());
        let iterations = (0..2_000).map(|iteration| {
            let now = start + Duration::from_micros(micros) * iteration;
            let has_slice = throttle.begin_iteration(now, Revision(revision(iteration)));
            assert!(
                has_slice || throttle.next_slice_at() > Some(now),
                "the event loop would spin in iteration {iteration}"
            );
            std::mem::take(&mut throttle.budget).0 / SLICE_UNITS
        });
        iterations.collect::<Vec<_>>()[1_000..].iter().sum()
    }

    #[test]
    fn slices_are_limited_by_time_during_writes_and_per_iteration_otherwise() {
        assert_eq!(slices(100, i64::from), 200);
        assert_eq!(slices(1_000, i64::from), 2_000);
        assert_eq!(slices(100, |_| 7), 1_000 * SLICES_MAX);
    }
}
