//! How fast snapshots go: as fast as they can while nobody writes, and else in short slices with pauses between.
//!
//! A core that never sleeps is slow to serve writes even if it takes them first: the kernel's threads that finish them wait for
//! its processor, and so does a client on the same host. A backup is in no hurry.

use std::time::{Duration, Instant};

use engine::mvcc::scan::Budget;
use engine::types::Revision;

/// What the snapshots of a core may spend together.
#[derive(Debug, Default)]
pub struct Throttle {
    /// What is left of the last slice.
    pub budget: Budget,
    revision: Revision,
    /// When that was last seen to change.
    written_at: Option<Instant>,
    sliced_at: Option<Instant>,
}

impl Throttle {
    /// Begins a turn of a store that is at `revision`. True if it has a slice.
    pub fn begin_turn(&mut self, now: Instant, revision: Revision) -> bool {
        if std::mem::replace(&mut self.revision, revision) != revision {
            self.written_at = Some(now);
        }
        let since = |at: Option<Instant>| at.map_or(Duration::MAX, |at| now.saturating_duration_since(at));
        let slices = match since(self.written_at) < WRITES_EXPECTED {
            // Under load turns are long, and a snapshot must end all the same.
            true => (since(self.sliced_at).div_duration_f32(PERIOD) as u32).min(SLICES_MAX),
            false => SLICES_MAX,
        };
        if slices > 0 {
            (self.budget, self.sliced_at) = (Budget(slices * SLICE), Some(now));
        }
        slices > 0
    }

    /// When a turn has the next slice; `None` while each has one.
    pub fn next_slice_at(&self) -> Option<Instant> {
        let sliced_at = self.sliced_at?;
        (sliced_at < self.written_at? + WRITES_EXPECTED).then(|| sliced_at + PERIOD)
    }
}

/// Keys and KiB: a message or two, a tenth of a millisecond.
const SLICE: u32 = 128;

/// Beside writes there is one slice in this time.
const PERIOD: Duration = Duration::from_micros(500);

/// In one turn.
const SLICES_MAX: u32 = 4;

/// Another write is expected for so long.
const WRITES_EXPECTED: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use super::*;

    /// Slices in the last 1,000 of 2,000 turns that are `micros` apart.
    fn slices(micros: u64, revision: impl Fn(u32) -> i64) -> u32 {
        let (start, mut throttle) = (Instant::now(), Throttle::default());
        let turns = (0..2_000).map(|turn| {
            let now = start + Duration::from_micros(micros) * turn;
            let has_slice = throttle.begin_turn(now, Revision(revision(turn)));
            assert!(has_slice || throttle.next_slice_at() > Some(now), "a driver would spin in turn {turn}");
            std::mem::take(&mut throttle.budget).0 / SLICE
        });
        turns.collect::<Vec<_>>()[1_000..].iter().sum()
    }

    #[test]
    fn beside_writes_slices_follow_the_time_and_else_the_turns() {
        assert_eq!(slices(100, i64::from), 200);
        assert_eq!(slices(1_000, i64::from), 2_000);
        assert_eq!(slices(100, |_| 7), 1_000 * SLICES_MAX);
    }
}
