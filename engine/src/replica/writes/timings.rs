//! Records when writes were submitted to the WAL and when they became durable, for the slow request log.
//!
//! Times are kept per batch, not per request, and only until the batch's responses have been released. Each
//! time is that of the iteration that noticed the change, so this module reads no clock.

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::time::Instant;

use crate::command::RequestId;

/// The times at which a write passed through its stages on this member.
///
/// Every write carries these times, so the later ones are stored compactly, in microseconds after `submitted_at`.
/// Unless [writes are traced](super::WritesHandle::begin_traced_iteration), only `submitted_at` and `durable_us` are
/// set, and only on the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteTimings {
    /// When the write's batch was submitted to Raft. The leader submits it to the WAL at the same time.
    pub submitted_at: Option<Instant>,
    /// When the write's entry was submitted to this member's WAL.
    pub appended_us: Option<NonZeroU32>,
    /// When the write's entry was first seen to be durable.
    pub durable_us: Option<NonZeroU32>,
    /// When the write's entry was first seen to be committed.
    pub committed_us: Option<NonZeroU32>,
    /// When the write had been applied and published, or had failed.
    pub completed_us: Option<NonZeroU32>,
}

impl WriteTimings {
    /// Returns the timings of a write that is submitted at `now`.
    pub fn submitted(now: Instant) -> WriteTimings {
        WriteTimings { submitted_at: Some(now), ..WriteTimings::default() }
    }

    /// Returns the microseconds from `submitted_at` to `now`, but at least one and at most about 71 minutes.
    pub(super) fn offset_us(&self, now: Instant) -> Option<NonZeroU32> {
        let micros = now.saturating_duration_since(self.submitted_at?).as_micros();
        NonZeroU32::new(micros.clamp(1, u32::MAX.into()) as u32)
    }
}

#[derive(Debug)]
struct Batch {
    first: RequestId,
    last: RequestId,
    /// The WAL position at which the batch ends.
    position: u64,
    timings: WriteTimings,
}

/// The timings of the batches that may still have pending requests, oldest first. Raft's limit on uncommitted
/// entries also bounds their number.
#[derive(Debug, Default)]
pub(super) struct BatchTimings {
    batches: VecDeque<Batch>,
    /// The number of batches at the front that are known to be durable.
    durable_count: usize,
}

impl BatchTimings {
    /// Records that the requests from `first` to `last` were submitted to the WAL, ending at `position`.
    pub(super) fn record_submitted(
        &mut self,
        now: Instant,
        first: RequestId,
        last: RequestId,
        position: u64,
    ) {
        assert!(first <= last, "the batch runs from {first:?} to {last:?}");
        assert!(
            self.batches.back().is_none_or(|batch| batch.last < first && batch.position <= position),
            "{first:?} at position {position} is submitted after {:?}",
            self.batches.back()
        );
        let timings = WriteTimings::submitted(now);
        self.batches.push_back(Batch { first, last, position, timings });
    }

    /// Records that the WAL is durable up to `position`.
    pub(super) fn record_durable(&mut self, now: Instant, position: u64) {
        assert!(
            self.durable_count <= self.batches.len(),
            "{} of {} batches are durable",
            self.durable_count,
            self.batches.len()
        );
        while let Some(batch) = self.batches.get_mut(self.durable_count)
            && batch.position <= position
        {
            batch.timings.durable_us = batch.timings.offset_us(now);
            self.durable_count += 1;
        }
    }

    /// Returns the timings of a request. They are empty if this member did not submit its batch as leader.
    pub(super) fn get(&self, id: RequestId) -> WriteTimings {
        let at = self.batches.partition_point(|batch| batch.last < id);
        let batch = self.batches.get(at).filter(|batch| batch.first <= id);
        batch.map_or(WriteTimings::default(), |batch| batch.timings)
    }

    /// Discards the batches that end before the request `id`.
    pub(super) fn discard_before(&mut self, id: RequestId) {
        while self.batches.front().is_some_and(|batch| batch.last < id) {
            self.batches.pop_front();
            self.durable_count = self.durable_count.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::Clock;
    use std::time::Duration;

    #[test]
    fn requests_share_the_timings_of_their_batch() {
        let start = Clock::new().at(0);
        let after = |seconds| Some(start + Duration::from_secs(seconds));
        let mut timings = BatchTimings::default();
        timings.record_submitted(start, RequestId(1), RequestId(4), 10);
        timings.record_submitted(start + Duration::from_secs(1), RequestId(7), RequestId(7), 11);
        timings.record_durable(start + Duration::from_secs(2), 10);
        let check = |timings: &BatchTimings, id, submitted_at, durable_at| {
            let found = timings.get(RequestId(id));
            let durable = found
                .submitted_at
                .zip(found.durable_us)
                .map(|(at, offset)| at + Duration::from_micros(offset.get().into()));
            assert_eq!((found.submitted_at, durable), (submitted_at, durable_at), "request {id}");
        };
        check(&timings, 1, after(0), after(2));
        check(&timings, 4, after(0), after(2));
        check(&timings, 5, None, None);
        check(&timings, 7, after(1), None);
        check(&timings, 8, None, None);
        timings.discard_before(RequestId(5));
        check(&timings, 4, None, None);
        timings.record_durable(start + Duration::from_secs(3), 11);
        check(&timings, 7, after(1), after(3));
        assert_eq!((timings.batches.len(), timings.durable_count), (1, 1));
    }
}
