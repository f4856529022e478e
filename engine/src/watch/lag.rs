//! Limits how long a slow watcher can delay reclaim.
//!
//! Reclaim keeps the records that a watcher has not received yet, so a client that stops reading could
//! otherwise make the history grow without bound. [`LagTracker`] computes a cutoff: the point in the history
//! that is as old as the time limit or as far back as the byte limit, whichever is more recent. Records
//! before the cutoff are not kept for any watcher. A watcher that needs them continues only until a
//! compaction passes it, and is then canceled as in etcd.
//!
//! When reclaim is urgent, because a client waits for it or space has run out, the time limit is shortened to
//! [`URGENT_LAG_TIME_MAX`] for the history that exists at that moment.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::types::{Revision, Seq};

/// How far a watcher may lag behind and still keep its events from being reclaimed. Exceeding either limit
/// ends that protection.
#[derive(Clone, Copy, Debug)]
pub struct LagLimits {
    /// Maximum age of the oldest event that is kept for a watcher.
    pub time_max: Duration,
    /// Maximum number of history bytes written since that event.
    pub bytes_max: u64,
}

impl Default for LagLimits {
    fn default() -> LagLimits {
        LagLimits { time_max: Duration::from_secs(60), bytes_max: 256 << 20 }
    }
}

/// The time that watchers have to catch up once reclaim is urgent. It is enough for a client that is reading,
/// and well below the five seconds after which `etcdctl` gives up.
pub(super) const URGENT_LAG_TIME_MAX: Duration = Duration::from_secs(1);

/// Number of samples taken per time limit and per byte limit, which sets the precision of the cutoff.
const SAMPLES_PER_LIMIT: u32 = 32;

/// A position in the history between two revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HistoryPosition {
    /// The record next to the position. [`LagTracker`] uses the first record after it, and
    /// `Watchers::complete` the last record before it.
    pub seq: Seq,
    /// The last revision before the position.
    pub revision: Revision,
}

/// The end of the history at time `at`, when `bytes` bytes had been counted.
#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    bytes: u64,
    position: HistoryPosition,
}

/// Samples the end of the history over time, in order to compute the lag cutoff.
#[derive(Debug)]
pub(super) struct LagTracker {
    limits: LagLimits,
    samples: VecDeque<Sample>,
    bytes: u64,
    cutoff: HistoryPosition,
    /// A position to which the cutoff advances ahead of the limits, and the time at which it does.
    urgent: Option<(Instant, HistoryPosition)>,
}

impl LagTracker {
    /// Creates a tracker whose cutoff is at the start of the history.
    pub(super) fn new(limits: LagLimits) -> LagTracker {
        let cutoff = HistoryPosition { seq: Seq(0), revision: Revision(0) };
        LagTracker { limits, samples: VecDeque::new(), bytes: 0, cutoff, urgent: None }
    }

    /// Counts `bytes` more bytes of history.
    pub(super) fn add_bytes(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    /// Reports that the history now ends at `position`, and advances the cutoff past the samples that exceed
    /// a limit.
    pub(super) fn observe(&mut self, now: Instant, position: HistoryPosition) {
        let due = self.samples.back().is_none_or(|last| {
            now >= last.at + self.limits.time_max / SAMPLES_PER_LIMIT
                || self.bytes >= last.bytes + self.limits.bytes_max / u64::from(SAMPLES_PER_LIMIT)
        });
        if due {
            self.samples.push_back(Sample { at: now, bytes: self.bytes, position });
        }
        while let Some(oldest) = self.samples.front() {
            let exceeds_limit =
                now >= oldest.at + self.limits.time_max || self.bytes >= oldest.bytes + self.limits.bytes_max;
            if !exceeds_limit {
                break;
            }
            self.cutoff = oldest.position;
            self.samples.pop_front();
        }
        if let Some((_, position)) = self.urgent.take_if(|(due, _)| now >= *due)
            && position.seq > self.cutoff.seq
        {
            self.cutoff = position;
            self.samples.retain(|sample| sample.position.seq > position.seq);
        }
    }

    /// Makes the cutoff advance to `position` after [`URGENT_LAG_TIME_MAX`]. Does nothing while an earlier
    /// such advance is pending, so that repeated calls cannot postpone it.
    pub(super) fn expedite(&mut self, now: Instant, position: HistoryPosition) {
        self.urgent.get_or_insert((now + URGENT_LAG_TIME_MAX, position));
    }

    /// Returns the cutoff. Records before it are not kept for any watcher.
    pub(super) fn cutoff(&self) -> HistoryPosition {
        self.cutoff
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[allow(
        clippy::disallowed_methods,
        reason = "only a reference point; results do not depend on real time"
    )]
    fn origin() -> Instant {
        Instant::now()
    }

    #[test]
    fn cutoff_advances_with_both_time_and_bytes() {
        let start = origin();
        let mut lag = LagTracker::new(LagLimits { time_max: Duration::from_secs(32), bytes_max: 3200 });
        let observe = |lag: &mut LagTracker, second: u64, bytes, expected| {
            lag.add_bytes(bytes);
            let position = HistoryPosition { seq: Seq(second * 10), revision: Revision(second as i64) };
            lag.observe(start + Duration::from_secs(second), position);
            assert_eq!(lag.cutoff().seq, Seq(expected), "at {second} s");
        };
        observe(&mut lag, 1, 0, 0);
        observe(&mut lag, 20, 0, 0);
        observe(&mut lag, 33, 0, 10);
        observe(&mut lag, 51, 0, 10);
        observe(&mut lag, 52, 3199, 200);
        observe(&mut lag, 53, 1, 510);
        assert!(lag.samples.len() <= 2 * SAMPLES_PER_LIMIT as usize);
    }

    #[test]
    fn expedited_cutoff_is_neither_postponed_nor_moved_back() {
        let (start, mut lag) = (origin(), LagTracker::new(LagLimits::default()));
        let position = |n: u64| HistoryPosition { seq: Seq(n), revision: Revision(n as i64) };
        lag.observe(start, position(1));
        lag.expedite(start, position(5));
        lag.expedite(start + URGENT_LAG_TIME_MAX / 2, position(6));
        lag.observe(start + URGENT_LAG_TIME_MAX / 2, position(6));
        assert_eq!(lag.cutoff(), position(0));
        for elapsed in [URGENT_LAG_TIME_MAX, LagLimits::default().time_max] {
            lag.observe(start + elapsed, position(7));
            assert_eq!(lag.cutoff(), position(5), "after {elapsed:?}");
        }
    }

    #[test]
    fn number_of_samples_is_bounded() {
        let (start, mut lag) = (origin(), LagTracker::new(LagLimits::default()));
        for n in 0..100_000u64 {
            lag.add_bytes(100_000);
            let position = HistoryPosition { seq: Seq(n), revision: Revision(n as i64) };
            lag.observe(start + Duration::from_millis(n), position);
            assert!(lag.samples.len() <= 2 * SAMPLES_PER_LIMIT as usize);
        }
        assert!(lag.cutoff().seq > Seq(97_000));
    }
}
