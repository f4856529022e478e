//! Turns the revisions of a watch into the segments of a chain, and decides whether a cluster continues a chain.
//!
//! This module does no I/O and reads no clock. `run` feeds it from the cluster and writes its segments.

use std::collections::VecDeque;

use prost::Message;

use crate::catalog::Unwatched;
use crate::segment::{Change, Position, Segment};
use crate::time::Time;

/// The number of recent revisions that are compared with the cluster after each connection.
const FINGERPRINTS_MAX: usize = 256;

/// The number of observations that may wait for the watch to catch up. Further ones are dropped.
const OBSERVATIONS_MAX: usize = 1024;

/// The state of a cluster, from a linearizable read that began at `time`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    pub time: Time,
    pub cluster_id: u64,
    pub revision: i64,
    pub applied_index: u64,
    pub committed_index: u64,
    /// The identifier of the founding, or 0 if it is unknown.
    pub founding_id: u64,
    /// It was read before `revision`.
    pub unwatched: Unwatched,
}

impl Observation {
    /// Returns the identifier that tells the store from a copy with the same cluster ID. etcd has only the latter.
    pub(crate) fn store_id(&self) -> u64 {
        if self.founding_id == 0 { self.cluster_id } else { self.founding_id }
    }
}

/// The reason why a chain cannot be continued.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Break {
    #[error("the cluster has the ID {found:x}, but the chain is a backup of cluster {recorded:x}")]
    OtherCluster { recorded: u64, found: u64 },
    #[error(
        "the cluster has been restored, replaced or imported again, so its history may not be the one in the chain"
    )]
    OtherHistory,
    #[error("it is encrypted, and the server does not identify its store, so that may have been replaced")]
    Unverifiable,
    #[error(
        "the cluster has compacted its history at revision {compacted}, but the chain ends at revision \
         {recorded}. The revisions between that and the next snapshot cannot be restored"
    )]
    Compacted { recorded: i64, compacted: i64 },
    #[error(
        "the cluster has compacted its history while the backup was catching up from revision {recorded}. \
         The revisions between that and the next snapshot cannot be restored"
    )]
    Overtaken { recorded: i64 },
    #[error("the watch delivered revision {found} after revision {recorded}")]
    Skipped { recorded: i64, found: i64 },
    #[error("its next segment already exists, and may not be read to find out whether this process wrote it")]
    Conflict,
}

impl Break {
    /// Returns whether revisions are missing, but nothing shows that the cluster has another history.
    pub(crate) fn is_gap(&self) -> bool {
        matches!(self, Break::Compacted { .. } | Break::Overtaken { .. } | Break::Skipped { .. })
    }
}

/// The end of a chain, including the revisions that are not in a segment yet.
#[derive(Debug)]
pub(crate) struct Recorder {
    /// The end of the last segment.
    sealed: Position,
    /// The sequence number of the next segment.
    next_sequence: u64,
    queue: VecDeque<Change>,
    queued_bytes: usize,
    /// The recorder has every write that was acknowledged before this time.
    complete: Time,
    /// The observations of revisions that the watch has not delivered yet.
    ahead: VecDeque<Observation>,
    /// The changes of the unwatched state that are not in a segment yet, each with the revision that it precedes.
    unwatched: VecDeque<(i64, Unwatched)>,
}

impl Recorder {
    /// Begins chain number `chain` at the observed revision. The first segment holds no changes.
    ///
    /// `before_gap` is the end of the previous chain, if that has ended with a gap. The new chain continues its
    /// timeline if the cluster is known to have the same store.
    pub(crate) fn begin(chain: u32, cluster: &Observation, before_gap: Option<&Position>) -> Recorder {
        let is_same_store = |end: &&Position| {
            cluster.founding_id != 0
                && cluster.founding_id == end.founding_id
                && check_not_replaced(end, end.revision, cluster).is_ok()
        };
        let position = Position {
            founding_id: cluster.founding_id,
            first_chain: before_gap.filter(is_same_store).map_or(0, Position::timeline),
            chain,
            cluster_id: cluster.cluster_id,
            revision: cluster.revision,
            complete_ms: cluster.time.0,
            raft_index: cluster.applied_index,
            history_checksum: crc32fast::hash(&cluster.time.0.to_le_bytes()),
            ..Position::default()
        };
        Recorder { next_sequence: 0, ..Recorder::resume(position) }
    }

    /// Continues the chain whose last segment ends at `position`.
    pub(crate) fn resume(position: Position) -> Recorder {
        Recorder {
            next_sequence: position.sequence + 1,
            queue: VecDeque::new(),
            queued_bytes: 0,
            complete: Time(position.complete_ms),
            ahead: VecDeque::new(),
            unwatched: VecDeque::new(),
            sealed: position,
        }
    }

    pub(crate) fn chain(&self) -> u32 {
        self.sealed.chain
    }

    /// Returns the identifier of the founding whose revisions the chain holds, or 0 if it is unknown.
    pub(crate) fn founding_id(&self) -> u64 {
        self.sealed.founding_id
    }

    /// Returns the sequence number of the next segment.
    pub(crate) fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// Returns the last revision that has been recorded.
    pub(crate) fn revision(&self) -> i64 {
        self.sealed.revision + self.queue.len() as i64
    }

    /// Returns the time before which every acknowledged write has been recorded.
    pub(crate) fn complete(&self) -> Time {
        self.complete
    }

    /// Returns whether the cluster has been observed at a revision that has not been recorded yet.
    pub(crate) fn is_behind(&self) -> bool {
        !self.ahead.is_empty()
    }

    /// Returns the highest revision that the cluster is known to have.
    pub(crate) fn cluster_revision(&self) -> i64 {
        self.ahead.back().map_or(self.revision(), |cluster| cluster.revision)
    }

    /// Returns whether a compaction or a change of users is not in a segment yet.
    pub(crate) fn has_unwatched_change(&self) -> bool {
        !self.unwatched.is_empty()
    }

    /// Returns the approximate memory of the revisions that are not in a segment yet.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Begins to check that a newly connected member has the history of this chain.
    pub(crate) fn compare(&mut self, cluster: &Observation) -> Result<Comparison, Break> {
        check_not_replaced(&self.sealed, self.revision(), cluster)?;
        self.ahead.clear();
        // A process that has resumed an encrypted chain knows only the outlines, until it has accepted a member.
        let (sealed, digest): (_, fn(&Change) -> u32) = match &self.sealed {
            end if end.fingerprints.is_empty() && !end.outlines.is_empty() => {
                // A script that fills an empty store again produces the same outlines.
                if end.founding_id == 0 || cluster.founding_id == 0 {
                    return Err(Break::Unverifiable);
                }
                (&end.outlines, Change::outline)
            }
            end => (&end.fingerprints, Change::fingerprint),
        };
        let newest_first = self.queue.iter().rev().map(digest).chain(sealed.iter().rev().copied());
        let expected: Vec<u32> = newest_first.take(FINGERPRINTS_MAX).collect();
        let last = self.revision();
        // A new chain has no fingerprints, and learns them from the cluster's history.
        let count = if expected.is_empty() { FINGERPRINTS_MAX } else { expected.len() };
        Ok(Comparison { next: (last - count as i64 + 1).max(1), last, digest, expected, found: Vec::new() })
    }

    /// Accepts a member for which `comparison` has passed.
    pub(crate) fn accept(&mut self, comparison: Comparison) {
        let (end, (fingerprints, outlines)) = (&mut self.sealed, comparison.found.into_iter().unzip());
        for (known, found) in [(&mut end.fingerprints, fingerprints), (&mut end.outlines, outlines)] {
            if known.is_empty() && self.queue.is_empty() {
                *known = found;
            }
        }
    }

    /// Notes the state of the member that was last accepted.
    pub(crate) fn observe(&mut self, cluster: Observation) -> Result<(), Break> {
        check_founding(&self.sealed, &cluster)?;
        self.sealed.founding_id = self.sealed.founding_id.max(cluster.founding_id);
        self.sealed.raft_index = self.sealed.raft_index.max(cluster.applied_index);
        if self.ahead.len() < OBSERVATIONS_MAX {
            self.ahead.push_back(cluster);
        }
        self.advance_complete();
        Ok(())
    }

    /// Records the next revision.
    pub(crate) fn push(&mut self, mut change: Change) -> Result<(), Break> {
        if change.revision() != self.revision() + 1 {
            return Err(Break::Skipped { recorded: self.revision(), found: change.revision() });
        }
        change.absent_ms = self.complete.0;
        self.queued_bytes += memory_bytes(&change);
        self.queue.push_back(change);
        self.advance_complete();
        Ok(())
    }

    fn advance_complete(&mut self) {
        let revision = self.revision();
        while let Some(reached) = self.ahead.pop_front_if(|cluster| cluster.revision <= revision) {
            self.complete = reached.time;
            let known = self.unwatched.back().map_or(self.sealed.unwatched(), |(_, state)| *state);
            let Unwatched { compacted, auth } = reached.unwatched;
            let state = Unwatched { compacted: compacted.max(known.compacted), auth: auth.max(known.auth) };
            if state != known {
                self.unwatched.truncate(OBSERVATIONS_MAX - 1);
                self.unwatched.push_back((reached.revision, state));
            }
        }
    }

    /// Returns the next segment, with the oldest revisions up to and including the one that reaches `bytes_max`.
    pub(crate) fn seal(&mut self, now: Time, bytes_max: usize) -> Segment {
        let (end, mut changes, mut bytes) = (&mut self.sealed, Vec::new(), 0);
        let (previous_checksum, previous_fingerprints) = (end.history_checksum, end.fingerprints.clone());
        while let Some(change) = self.queue.pop_front_if(|_| self.next_sequence > 0 && bytes < bytes_max) {
            let outline = change.outline();
            end.history_checksum =
                crc32fast::hash([end.history_checksum, outline].map(u32::to_le_bytes).as_flattened());
            end.fingerprints.push(change.fingerprint());
            end.outlines.push(outline);
            end.revision += 1;
            bytes += memory_bytes(&change);
            changes.push(change);
        }
        end.fingerprints.drain(..end.fingerprints.len().saturating_sub(FINGERPRINTS_MAX));
        end.outlines.drain(..end.outlines.len().saturating_sub(FINGERPRINTS_MAX));
        while let Some((_, state)) = self.unwatched.pop_front_if(|(revision, _)| *revision <= end.revision) {
            end.set_unwatched(state);
        }
        end.sequence = self.next_sequence;
        end.written_ms = now.0;
        end.complete_ms = self.queue.front().map_or(self.complete.0, |next| next.absent_ms);
        self.next_sequence += 1;
        self.queued_bytes -= bytes;
        Segment { end: end.clone(), previous_checksum, changes, is_last_of_run: false, previous_fingerprints }
    }
}

/// Fails if the IDs or the numbers of `cluster` show that it does not continue a chain that has reached `revision`.
fn check_not_replaced(end: &Position, revision: i64, cluster: &Observation) -> Result<(), Break> {
    if end.cluster_id != cluster.cluster_id {
        return Err(Break::OtherCluster { recorded: end.cluster_id, found: cluster.cluster_id });
    }
    if cluster.revision < revision || cluster.committed_index < end.raft_index {
        return Err(Break::OtherHistory);
    }
    check_founding(end, cluster)
}

fn check_founding(end: &Position, cluster: &Observation) -> Result<(), Break> {
    let are_known = end.founding_id != 0 && cluster.founding_id != 0;
    if are_known && end.founding_id != cluster.founding_id { Err(Break::OtherHistory) } else { Ok(()) }
}

fn memory_bytes(change: &Change) -> usize {
    size_of::<Change>() + size_of_val(&change.events[..]) + change.encoded_len()
}

/// Compares the most recent revisions of a chain with those that a member delivers.
///
/// A cluster that was restored to an earlier revision may have its old ID, and may have passed the end of the
/// chain again. Its revisions then have other contents.
#[derive(Debug)]
pub(crate) struct Comparison {
    /// The first revision that has not been compared.
    next: i64,
    /// The last revision of the chain.
    last: i64,
    /// Computes the fingerprint or the outline of a revision, whichever `expected` holds.
    digest: fn(&Change) -> u32,
    /// The digests of the chain's revisions, from `last` backwards.
    expected: Vec<u32>,
    /// The fingerprint and the outline of each revision that the member has delivered.
    found: Vec<(u32, u32)>,
}

impl Comparison {
    /// Returns the revision at which the watch must start.
    pub(crate) fn start_revision(&self) -> i64 {
        self.next
    }

    /// Leaves out the revisions before `compacted`. The last revision of the chain must remain: a compaction at
    /// the revision after it may already have removed some events of that one.
    pub(crate) fn skip_to(&mut self, compacted: i64) -> Result<(), Break> {
        if compacted > self.last {
            return Err(Break::Compacted { recorded: self.last, compacted });
        }
        self.next = compacted;
        self.found.clear();
        Ok(())
    }

    /// Compares a revision that the watch has delivered. Revisions after the end of the chain are ignored.
    pub(crate) fn check(&mut self, change: &Change) -> Result<(), Break> {
        let revision = change.revision();
        if !(self.next..=self.last).contains(&revision) {
            return Ok(());
        }
        let expected = self.expected.get((self.last - revision) as usize);
        if expected.is_some_and(|&expected| (revision, (self.digest)(change)) != (self.next, expected)) {
            return Err(Break::OtherHistory);
        }
        self.found.push((change.fingerprint(), change.outline()));
        self.next = revision + 1;
        Ok(())
    }

    /// Returns whether the comparison has passed, given that the watch has delivered everything up to `revision`.
    pub(crate) fn has_passed(&self, revision: i64) -> Result<bool, Break> {
        let has_reached_end = revision >= self.last;
        if has_reached_end && self.next <= self.last && !self.expected.is_empty() {
            return Err(Break::OtherHistory);
        }
        Ok(has_reached_end)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::codec::tests::keys;
    use crate::segment::Header;
    use crate::segment::tests::{change, put};

    pub(crate) fn cluster(revision: i64, time: i64) -> Observation {
        let (time, unwatched) = (Time(time), Unwatched::default());
        let (applied_index, committed_index) = (50, 50);
        Observation {
            time,
            cluster_id: 1,
            revision,
            applied_index,
            committed_index,
            founding_id: 7,
            unwatched,
        }
    }

    fn write(revision: i64) -> Change {
        change(vec![put(revision, "key", 0)], revision * 10)
    }

    /// Returns a recorder with the revisions 2 to 400, of which the last ten are not in a segment.
    fn recorder() -> Recorder {
        let mut recorder = Recorder::begin(1, &cluster(1, 0), None);
        recorder.seal(Time(0), usize::MAX);
        (2..=390).for_each(|revision| recorder.push(write(revision)).unwrap());
        let mut recorder = Recorder::resume(recorder.seal(Time(3900), usize::MAX).end);
        (391..=400).for_each(|revision| recorder.push(write(revision)).unwrap());
        recorder
    }

    fn compare(
        recorder: &mut Recorder,
        compacted: i64,
        history: impl Fn(i64) -> Option<Change>,
    ) -> Result<bool, Break> {
        let mut comparison = recorder.compare(&cluster(500, 0))?;
        if compacted > comparison.start_revision() {
            comparison.skip_to(compacted)?;
        }
        (comparison.start_revision()..=500)
            .filter_map(history)
            .try_for_each(|change| comparison.check(&change))?;
        let result = comparison.has_passed(500);
        recorder.accept(comparison);
        result
    }

    #[test]
    fn same_history_continues_the_chain_unless_its_end_is_compacted() {
        for compacted in [0, 300, 400] {
            assert_eq!(compare(&mut recorder(), compacted, |revision| Some(write(revision))), Ok(true));
        }
        let result = compare(&mut recorder(), 401, |revision| Some(write(revision)));
        assert_eq!(result, Err(Break::Compacted { recorded: 400, compacted: 401 }));
    }

    #[test]
    fn history_with_one_other_or_missing_revision_breaks_the_chain() {
        for at in [145, 390, 391, 400] {
            for other in [None, Some(change(vec![put(at, "other", 0)], 0))] {
                let history = |revision| if revision == at { other.clone() } else { Some(write(revision)) };
                assert_eq!(compare(&mut recorder(), 0, history), Err(Break::OtherHistory), "{at}");
            }
        }
    }

    /// Returns a revision that differs from that of [`write`] only in the contents of its key and value.
    fn similar(revision: i64) -> Change {
        change(vec![put(revision, "KEY", 0)], revision * 10)
    }

    fn encrypted_header(segment: Segment) -> Header {
        Header::parse(segment.name(), &segment.into_object(&keys("first").0)).unwrap()
    }

    #[test]
    fn header_of_an_encrypted_segment_does_not_depend_on_keys_or_values() {
        let [first, second] = [write, similar].map(|history| {
            let mut recorder = recorder();
            recorder.push(history(401)).unwrap();
            encrypted_header(recorder.seal(Time(0), usize::MAX))
        });
        assert_eq!(first, second);
    }

    #[test]
    fn encrypted_chain_is_resumed_by_its_outlines_and_a_reader_compares_the_contents() {
        let last = recorder().seal(Time(0), usize::MAX);
        let resume = || Recorder::resume(encrypted_header(last.clone()).end);
        let other = |revision| Some(change(vec![put(revision, "other", 0)], 0));
        assert_eq!(compare(&mut resume(), 0, other), Err(Break::OtherHistory));
        for compacted in [0, 400] {
            let (mut same, mut replaced) = (resume(), resume());
            assert_eq!(compare(&mut same, compacted, |revision| Some(write(revision))), Ok(true));
            assert!(same.seal(Time(0), 0).continues(&last.end));
            assert_eq!(compare(&mut same, 0, |revision| Some(similar(revision))), Err(Break::OtherHistory));
            assert_eq!(compare(&mut replaced, compacted, |revision| Some(similar(revision))), Ok(true));
            assert!(!replaced.seal(Time(0), 0).continues(&last.end));
        }
    }

    #[test]
    fn outlines_are_not_enough_without_a_founding() {
        let end = encrypted_header(recorder().seal(Time(0), usize::MAX)).end;
        for (recorded, found) in [(0, 0), (0, 7), (7, 0)] {
            let mut recorder = Recorder::resume(Position { founding_id: recorded, ..end.clone() });
            let result = recorder.compare(&Observation { founding_id: found, ..cluster(500, 0) });
            assert_eq!(result.unwrap_err(), Break::Unverifiable);
        }
    }

    #[test]
    fn other_id_or_founding_or_lower_revision_or_lower_raft_index_breaks_the_chain() {
        let error = |cluster| recorder().compare(&cluster).unwrap_err();
        let same = cluster(500, 0);
        assert_eq!(
            error(Observation { cluster_id: 2, ..same }),
            Break::OtherCluster { recorded: 1, found: 2 }
        );
        assert_eq!(error(Observation { revision: 399, ..same }), Break::OtherHistory);
        assert_eq!(error(Observation { committed_index: 49, ..same }), Break::OtherHistory);
        assert_eq!(error(Observation { founding_id: 8, ..same }), Break::OtherHistory);
        assert_eq!(recorder().observe(Observation { founding_id: 8, ..same }), Err(Break::OtherHistory));
        assert_eq!(recorder().push(write(402)), Err(Break::Skipped { recorded: 400, found: 402 }));
    }

    #[test]
    fn chain_after_a_gap_continues_the_timeline_only_of_a_store_that_is_known_to_be_the_same() {
        let (end, same) = (recorder().seal(Time(0), usize::MAX).end, cluster(500, 0));
        let timeline = |end: &Position, cluster| Recorder::begin(2, &cluster, Some(end)).sealed.timeline();
        assert_eq!(timeline(&end, same), 1);
        for other in [
            Observation { cluster_id: 2, ..same },
            Observation { founding_id: 8, ..same },
            Observation { founding_id: 0, ..same },
            Observation { revision: 399, ..same },
            Observation { committed_index: 49, ..same },
        ] {
            assert_eq!(timeline(&end, other), 2, "{other:?}");
        }
        assert_eq!(timeline(&Position { founding_id: 0, ..end }, Observation { founding_id: 0, ..same }), 2);
    }

    #[test]
    fn segment_has_no_compaction_that_was_observed_after_its_last_revision() {
        let mut recorder = recorder();
        let unwatched = Unwatched { compacted: 300, ..Unwatched::default() };
        recorder.observe(Observation { unwatched, ..cluster(392, 0) }).unwrap();
        recorder.observe(cluster(393, 0)).unwrap();
        assert!(recorder.has_unwatched_change());
        assert_eq!([(); 3].map(|()| recorder.seal(Time(0), 1).end.compacted), [0, 300, 300]);
        assert!(!recorder.has_unwatched_change());
    }

    #[test]
    fn new_chain_learns_the_history_before_its_first_revision() {
        let mut recorder = Recorder::begin(1, &cluster(400, 0), None);
        assert_eq!(compare(&mut recorder, 0, |revision| Some(write(revision))), Ok(true));
        let other = |revision| Some(change(vec![put(revision, "other", 0)], 0));
        assert_eq!(compare(&mut recorder, 0, other), Err(Break::OtherHistory));
    }

    #[test]
    fn segment_is_complete_only_up_to_observations_whose_revisions_it_holds() {
        let mut recorder = Recorder::begin(1, &cluster(1, 5), None);
        recorder.observe(cluster(2, 15)).unwrap();
        recorder.observe(cluster(3, 25)).unwrap();
        recorder.push(write(2)).unwrap();
        assert_eq!(recorder.complete(), Time(15));
        recorder.push(Change { received_ms: 7, ..write(3) }).unwrap();
        let segments = [(); 4].map(|()| recorder.seal(Time(40), 1));
        let summary = segments.each_ref().map(|segment| (segment.end.revision, segment.end.complete_ms));
        assert_eq!(summary, [(1, 5), (2, 15), (3, 25), (3, 25)]);
        assert!(segments.windows(2).all(|pair| pair[1].continues(&pair[0].end)));
        assert_eq!(
            segments[2].changes[0].received_ms, 7,
            "a clock that was ahead must not affect later times"
        );
        assert_eq!(recorder.queued_bytes(), 0);
    }
}
