//! Follows each of this member's writes through the WAL and Raft, for distributed tracing.
//!
//! [`timings`](super::timings) keeps times per batch, which is cheap but works only on the leader: the
//! writes that a follower forwards come back in other batches, among those of other members. The tracer
//! recognizes them by their request IDs. That costs a few lookups per entry, so it exists only while tracing is on.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use raft::{Entry, EntryKind, LogPosition};

use super::timings::WriteTimings;
use crate::command::{self, RequestId};

/// The timings of the writes that have been proposed and have no response yet.
#[derive(Debug)]
pub(super) struct WriteTracer {
    /// The time of the current iteration.
    now: Instant,
    /// Each write's timings, and the WAL position of its latest append.
    writes: BTreeMap<RequestId, (WriteTimings, Option<LogPosition>)>,
    /// The appends of writes that are not durable yet, oldest first. The WAL holds an entry for each of them.
    appends: VecDeque<(LogPosition, RequestId)>,
}

impl WriteTracer {
    pub(super) fn new(now: Instant) -> WriteTracer {
        WriteTracer { now, writes: BTreeMap::new(), appends: VecDeque::new() }
    }

    /// Begins an iteration at `now`, when the WAL is durable up to `durable`.
    pub(super) fn advance(&mut self, now: Instant, durable: LogPosition) {
        self.now = now;
        while let Some((position, id)) = self.appends.pop_front_if(|(position, _)| *position <= durable) {
            if let Some((timings, latest)) = self.writes.get_mut(&id)
                && *latest == Some(position)
            {
                timings.durable_us = timings.offset_us(now);
            }
        }
    }

    /// Records that Raft has accepted a write. One that is proposed again to a new leader keeps its first time.
    pub(super) fn on_proposed(&mut self, id: RequestId) {
        self.writes.entry(id).or_insert((WriteTimings::submitted(self.now), None));
    }

    /// Records that `entries` are submitted to the WAL, ending at `position`.
    pub(super) fn on_appended(&mut self, entries: &[Entry], position: LogPosition) {
        for id in request_ids(entries) {
            if let Some((timings, latest)) = self.writes.get_mut(&id) {
                timings.appended_us = timings.offset_us(self.now);
                timings.durable_us = None;
                *latest = Some(position);
                self.appends.push_back((position, id));
            }
        }
    }

    pub(super) fn on_committed(&mut self, entries: &[Entry]) {
        for id in request_ids(entries) {
            if let Some((timings, _)) = self.writes.get_mut(&id) {
                timings.committed_us = timings.offset_us(self.now);
            }
        }
    }

    /// Forgets a write that has completed, and returns its timings. They are empty if it was never proposed.
    pub(super) fn remove(&mut self, id: RequestId) -> WriteTimings {
        self.writes.remove(&id).map(|(timings, _)| timings).unwrap_or_default()
    }
}

fn request_ids(entries: &[Entry]) -> impl Iterator<Item = RequestId> {
    let commands = entries.iter().filter(|entry| entry.kind == EntryKind::Normal);
    commands.filter_map(|entry| command::request_id(&entry.data).ok())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raft::{LogIndex, Term};

    use super::*;
    use crate::auth::Principal;
    use crate::replica::tests::fixtures::Clock;
    use crate::request::{Compact, Write};

    fn entry(id: u64) -> Entry {
        let (mut data, write) = (Vec::new(), Write::Compact(Compact { physical: false, revision: 1 }));
        command::encode(&mut data, RequestId(id), Principal::Member, &write);
        Entry { term: Term(1), index: LogIndex(1), kind: EntryKind::Normal, data: data.into() }
    }

    #[test]
    fn writes_of_one_batch_are_followed_separately_across_a_leader_change() {
        let start = Clock::new().at(0);
        let at = |micros| start + Duration::from_micros(micros);
        let mut tracer = WriteTracer::new(start);
        (1..=3).for_each(|id| tracer.on_proposed(RequestId(id)));
        tracer.advance(at(10), LogPosition(0));
        tracer.on_appended(&[entry(1), entry(900), entry(2)], LogPosition(1));
        // Write 2 is lost with the leader, so its first append does not count. Write 3 never arrives.
        tracer.advance(at(20), LogPosition(0));
        tracer.on_proposed(RequestId(2));
        tracer.on_appended(&[entry(2)], LogPosition(2));
        tracer.advance(at(30), LogPosition(1));
        tracer.advance(at(40), LogPosition(1));
        tracer.on_committed(&[entry(1), entry(900), entry(2)]);
        for (id, expected) in [(1, [10, 30, 40]), (2, [20, 0, 40]), (3, [0, 0, 0])] {
            let timings = tracer.remove(RequestId(id));
            let offsets = [timings.appended_us, timings.durable_us, timings.committed_us];
            assert_eq!(offsets.map(|offset| offset.map_or(0, u32::from)), expected, "write {id}");
            assert_eq!(timings.submitted_at, Some(start));
        }
        tracer.advance(at(50), LogPosition(2));
        assert!(tracer.writes.is_empty() && tracer.appends.is_empty(), "{tracer:?}");
    }
}
