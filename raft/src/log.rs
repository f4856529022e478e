//! The Raft log. It knows the entries that have not been compacted, holds the newest of them in memory, and
//! tracks which of them are durable, committed and applied.
//!
//! ```text
//!   boundary   first    evicted                                           last
//!      |         |         |                                                |
//!   ---o---------[.........==========================================-------]
//!          evicted <= applied <= applying <= commit <= last     stable <= last
//! ```
//! - `boundary` is the index and term of the entry just before the first one. That is enough for the
//!   consistency check on `Append` messages (thesis §5.1).
//! - `evicted` is the entry just before the first one in memory. The log knows only the terms of the entries
//!   up to it. Their data is in the WAL, from which the `evicted` module has it read. Only a member that has lost
//!   its state machine evicts entries after `applied`.
//! - `stable` is the last index up to which the current contents of the log are durable on this member. It is
//!   independent of `commit`, because the other members can commit an entry that this member is still writing
//!   (thesis §10.2.1).
//! - `applying` is the last entry that was returned to the caller for applying, and `applied` is the last one
//!   that the caller has reported as applied.
//!
//! The log records the last entry of each write in flight. A truncation lowers those records, so the
//! completion of an old write cannot mark a replacement entry as durable.
//!
//! This module does no I/O. Compacted entries remain in the WAL until the caller deletes them there. It
//! corresponds to `log.go` and `log_unstable.go` in etcd's Raft library.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::seeded;
use crate::types::{Entry, EntryKind, LogIndex, LogPosition, Term};

/// The log of one member. The module documentation describes the indexes.
#[derive(Debug)]
pub(crate) struct RaftLog {
    boundary: (LogIndex, Term),
    evicted: (LogIndex, Term),
    /// The evicted entries whose term differs from that of the entry before them, in log order.
    evicted_terms: VecDeque<(LogIndex, Term)>,
    /// The membership changes that were evicted without being applied, in log order.
    evicted_changes: Vec<Entry>,
    /// The entries after `evicted`.
    entries: VecDeque<Entry>,
    /// The total size of `entries`, in bytes.
    memory_bytes: u64,
    writes: VecDeque<InflightWrite>,
    stable: LogIndex,
    commit: LogIndex,
    applying: LogIndex,
    applied: LogIndex,
    /// No entry after this one is a membership change.
    conf_change_bound: LogIndex,
}

/// A write in flight. When `position` is durable, every entry up to `last` is durable.
#[derive(Debug)]
struct InflightWrite {
    position: LogPosition,
    last: LogIndex,
}

impl RaftLog {
    /// Creates a log from entries that were read from disk and are therefore durable. The caller must have
    /// checked that `boundary <= applied <= commit <= last`.
    pub(crate) fn new(
        boundary: (LogIndex, Term),
        entries: Vec<Entry>,
        commit: LogIndex,
        applied: LogIndex,
    ) -> Self {
        let conf_change = entries.iter().rfind(|entry| entry.kind == EntryKind::ConfChange);
        let mut log = Self {
            conf_change_bound: conf_change.map_or(LogIndex(0), |entry| entry.index),
            boundary,
            evicted: boundary,
            evicted_terms: VecDeque::new(),
            evicted_changes: Vec::new(),
            memory_bytes: entries.iter().map(entry_bytes).sum(),
            entries: entries.into(),
            writes: VecDeque::new(),
            stable: LogIndex(0),
            commit,
            applying: applied,
            applied,
        };
        log.stable = log.last_index();
        log.check_order();
        log
    }

    pub(crate) fn first_index(&self) -> LogIndex {
        self.boundary.0.next()
    }

    pub(crate) fn last_index(&self) -> LogIndex {
        LogIndex(self.evicted.0.0 + self.entries.len() as u64)
    }

    /// Returns the index of the entry just before the first one in memory.
    pub(crate) fn evicted(&self) -> LogIndex {
        self.evicted.0
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    pub(crate) fn last_term(&self) -> Term {
        self.entries.back().map_or(self.evicted.1, |entry| entry.term)
    }

    pub(crate) fn stable(&self) -> LogIndex {
        self.stable
    }

    pub(crate) fn commit(&self) -> LogIndex {
        self.commit
    }

    /// Returns the index and term of the last committed entry.
    pub(crate) fn commit_point(&self) -> (LogIndex, Term) {
        (self.commit, self.term(self.commit).expect("compaction never passes the commit index"))
    }

    pub(crate) fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Returns the term of the entry at `index`, or `None` if the index is before the boundary or after the
    /// last entry.
    pub(crate) fn term(&self, index: LogIndex) -> Option<Term> {
        match index.0.checked_sub(self.evicted.0.next().0) {
            Some(offset) => self.entries.get(usize::try_from(offset).ok()?).map(|entry| entry.term),
            None if index == self.evicted.0 => Some(self.evicted.1),
            None => self.evicted_term(index),
        }
    }

    /// Returns the term of the entry at `index`, which is not in memory.
    #[cold]
    fn evicted_term(&self, index: LogIndex) -> Option<Term> {
        let changes = self.evicted_terms.partition_point(|(first, _)| *first <= index);
        let (first, term) = changes.checked_sub(1).map_or(self.boundary, |nth| self.evicted_terms[nth]);
        (first <= index).then_some(term)
    }

    pub(crate) fn matches(&self, index: LogIndex, term: Term) -> bool {
        self.term(index) == Some(term)
    }

    /// Returns whether a candidate's log that ends at `last_index` and `last_term` is at least as up to date
    /// as this log (thesis §3.6.1).
    pub(crate) fn is_candidate_up_to_date(&self, last_index: LogIndex, last_term: Term) -> bool {
        (last_term, last_index) >= (self.last_term(), self.last_index())
    }

    /// Returns the entries in the inclusive range `[from, to]` that are in memory.
    pub(crate) fn range(&self, from: LogIndex, to: LogIndex) -> impl Iterator<Item = &Entry> {
        let skip = from.since(self.evicted.0.next()) as usize;
        let end = to.since(self.evicted.0) as usize;
        self.entries.range(skip.min(end).min(self.entries.len())..end.min(self.entries.len()))
    }

    /// Returns the entries in `[from, to]`, stopping before their size exceeds `bytes_max`. The first entry
    /// is included regardless of its size.
    pub(crate) fn batch(&self, from: LogIndex, to: LogIndex, bytes_max: u64) -> Vec<Entry> {
        // Counting first lets the vector be allocated once.
        let count = count_within(self.range(from, to), bytes_max);
        self.range(from, to).take(count).cloned().collect()
    }

    /// Appends one entry and returns it.
    pub(crate) fn push(&mut self, term: Term, kind: EntryKind, data: Bytes) -> &Entry {
        debug_assert!(
            term >= self.last_term(),
            "cannot append an entry of term {term} after term {}",
            self.last_term()
        );
        let index = self.last_index().next();
        if kind == EntryKind::ConfChange {
            self.conf_change_bound = index;
        }
        let entry = Entry { term, index, kind, data };
        self.memory_bytes += entry_bytes(&entry);
        self.entries.push_back(entry);
        self.entries.back().expect("an entry was just appended")
    }

    /// Returns the offset in `entries` of the first entry that this log lacks or has with a different term,
    /// or `None` if the log has all of them.
    pub(crate) fn find_conflict(&self, entries: &[Entry]) -> Option<usize> {
        entries.iter().position(|entry| !self.matches(entry.index, entry.term))
    }

    /// Returns the greatest index at or before `index` whose term is at most `term`, and the term at that
    /// index.
    ///
    /// Later entries cannot match a log that has `term` at `index`, so the leader can skip them when it
    /// searches for the last common entry. The returned term is `None` if the index is outside this log.
    pub(crate) fn find_conflict_by_term(&self, index: LogIndex, term: Term) -> (LogIndex, Option<Term>) {
        let mut index = index;
        while index > self.boundary.0 {
            match self.term(index) {
                Some(local_term) if local_term > term => index = index.prev(),
                local_term => return (index, local_term),
            }
        }
        (index, self.term(index))
    }

    /// Removes the entry at `from` and all later entries. The writes in flight no longer cover those indexes.
    pub(crate) fn truncate(&mut self, from: LogIndex) {
        assert!(from > self.commit, "cannot truncate at {from}: entries up to {} are committed", self.commit);
        self.memory_bytes -= self.range(from, self.last_index()).map(entry_bytes).sum::<u64>();
        self.entries.truncate(from.prev().since(self.evicted.0) as usize);
        self.stable = self.stable.min(from.prev());
        self.conf_change_bound = self.conf_change_bound.min(from.prev());
        for write in &mut self.writes {
            write.last = write.last.min(from.prev());
        }
    }

    /// Records that the write at `position` covers the log up to its current last entry.
    pub(crate) fn written_at(&mut self, position: LogPosition) {
        let last = self.last_index();
        match self.writes.back_mut() {
            Some(write) if write.position == position => write.last = last,
            newest => {
                if let Some(newest) = newest {
                    assert!(
                        newest.position < position,
                        "write {position} is out of order after write {}",
                        newest.position
                    );
                }
                self.writes.push_back(InflightWrite { position, last });
            }
        }
    }

    /// Advances `stable` now that all writes up to `position` are durable.
    pub(crate) fn persisted(&mut self, position: LogPosition) {
        while let Some(write) = self.writes.front() {
            if write.position > position {
                break;
            }
            self.stable = self.stable.max(write.last);
            self.writes.pop_front();
        }
        self.check_order();
    }

    /// Raises the commit index to `index`. Returns `false` if it was already at least that high.
    pub(crate) fn commit_to(&mut self, index: LogIndex) -> bool {
        if index <= self.commit {
            return false;
        }
        assert!(
            index <= self.last_index(),
            "commit index {index} is after the last entry {}",
            self.last_index()
        );
        self.commit = index;
        true
    }

    /// Returns whether an unapplied entry, committed or not, may be a membership change. If a change has
    /// been truncated, the result stays true until the entries before it are applied.
    pub(crate) fn may_have_unapplied_conf_change(&self) -> bool {
        self.conf_change_bound > self.applied
    }

    /// Returns the membership changes after the last applied entry, whether or not they are committed.
    pub(crate) fn unapplied_conf_changes(&self) -> impl Iterator<Item = &Entry> {
        let in_memory = self.range(self.applied.next(), self.conf_change_bound);
        self.evicted_changes.iter().chain(in_memory.filter(|entry| entry.kind == EntryKind::ConfChange))
    }

    /// Returns whether a snapshot has replaced the log but the caller has not reported it as applied yet.
    pub(crate) fn is_installing(&self) -> bool {
        self.applied < self.boundary.0
    }

    /// Returns the next batch of committed entries to apply. Each entry is returned once, in log order.
    pub(crate) fn next_committed(&mut self, bytes_max: u64) -> Option<Vec<Entry>> {
        let mut upto = self.commit;
        seeded!(ApplyUncommitted, upto = self.stable);
        if self.applying >= upto || self.is_installing() {
            return None;
        }
        let batch = self.batch(self.applying.next(), upto, bytes_max);
        let last = batch.last().expect("committed entries are kept until applied").index;
        assert_eq!(batch[0].index, self.applying.next(), "entries to apply must be consecutive");
        self.applying = last;
        Some(batch)
    }

    pub(crate) fn applied_to(&mut self, index: LogIndex) {
        assert!(
            self.applied <= index && index <= self.applying,
            "applied index {index} is outside the allowed range [{}, {}]",
            self.applied,
            self.applying
        );
        self.applied = index;
    }

    /// Drops entries from memory while it holds more than `bytes_max` bytes. Entries stay if they are after
    /// `upto`, unapplied or not durable.
    pub(crate) fn evict(&mut self, upto: LogIndex, bytes_max: u64) {
        self.evict_committed(upto.min(self.applied), bytes_max);
    }

    /// Works like [`RaftLog::evict`], but also drops committed entries that are unapplied. They can then no longer be
    /// applied.
    pub(crate) fn evict_committed(&mut self, upto: LogIndex, bytes_max: u64) {
        let upto = upto.min(self.commit).min(self.stable);
        while self.memory_bytes > bytes_max
            && let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= upto)
        {
            if entry.term != self.evicted.1 {
                self.evicted_terms.push_back((entry.index, entry.term));
            }
            self.evicted = (entry.index, entry.term);
            self.memory_bytes -= entry_bytes(&entry);
            if entry.kind == EntryKind::ConfChange && entry.index > self.applied {
                // The data shares the buffer of a whole message or block.
                self.evicted_changes.push(Entry { data: Bytes::copy_from_slice(&entry.data), ..entry });
            }
        }
        // A restart or a burst may have needed room for far more entries.
        let capacity = CAPACITY_RETAINED.max(2 * self.entries.len());
        if self.entries.capacity() > 2 * capacity {
            self.entries.shrink_to(capacity);
        }
    }

    /// Discards the applied entries up to `upto`.
    pub(crate) fn compact(&mut self, upto: LogIndex) {
        let upto = upto.min(self.applied);
        if upto <= self.boundary.0 {
            return;
        }
        self.boundary = (upto, self.term(upto).expect("applied entries are in the log"));
        while self.evicted_terms.pop_front_if(|(first, _)| *first <= upto).is_some() {}
        if upto > self.evicted.0 {
            let count = upto.since(self.evicted.0) as usize;
            self.memory_bytes -= self.entries.range(..count).map(entry_bytes).sum::<u64>();
            self.entries.drain(..count);
            self.evicted = self.boundary;
        }
        self.check_order();
    }

    /// Replaces the log with a snapshot that ends at `boundary` and is installed by the write at `position`.
    ///
    /// `commit` and `applying` advance immediately. `applied` advances when the caller reports that the
    /// snapshot is installed.
    pub(crate) fn restore(&mut self, boundary: (LogIndex, Term), position: LogPosition) {
        assert!(
            boundary.0 > self.commit,
            "snapshot index {} is not after the commit index {}",
            boundary.0,
            self.commit
        );
        self.entries.clear();
        self.conf_change_bound = LogIndex(0);
        self.evicted_terms.clear();
        self.evicted_changes.clear();
        self.boundary = boundary;
        self.evicted = boundary;
        self.memory_bytes = 0;
        self.commit = boundary.0;
        self.applying = boundary.0;
        // Earlier writes belong to the discarded log. The boundary becomes stable when the write that carries
        // the snapshot completes.
        self.stable = LogIndex(0);
        self.writes.clear();
        self.writes.push_back(InflightWrite { position, last: boundary.0 });
    }

    fn check_order(&self) {
        let Self { stable, commit, applying, applied, .. } = *self;
        assert!(applied <= applying, "applied index {applied} is after the applying index {applying}");
        assert!(applying <= commit, "applying index {applying} is after the commit index {commit}");
        assert!(
            commit <= self.last_index(),
            "commit index {commit} is after the last entry {}",
            self.last_index()
        );
        assert!(
            stable <= self.last_index(),
            "stable index {stable} is after the last entry {}",
            self.last_index()
        );
    }
}

/// Returns how many of the leading `entries` fit in `bytes_max` bytes. The first one counts regardless of its
/// size.
pub(crate) fn count_within<'a>(entries: impl Iterator<Item = &'a Entry>, bytes_max: u64) -> usize {
    let mut bytes = 0;
    let fits = |entry: &&Entry| {
        let first = bytes == 0;
        bytes += entry_bytes(entry);
        first || bytes <= bytes_max
    };
    entries.take_while(fits).count()
}

/// Returns the size of an entry for the purpose of byte limits. It includes a fixed overhead, so that empty
/// entries also count.
pub(crate) fn entry_bytes(entry: &Entry) -> u64 {
    entry.data.len() as u64 + ENTRY_OVERHEAD_BYTES
}

/// The approximate size of an entry's term, index and kind in a message or a WAL frame.
const ENTRY_OVERHEAD_BYTES: u64 = 24;

/// The number of entries for which the log keeps its memory however few it holds.
const CAPACITY_RETAINED: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a durable log whose entries start at index `after + 1` and have the given terms. The boundary
    /// has term 1, or term 0 if `after` is 0.
    fn log(after: u64, terms: &[u64]) -> RaftLog {
        let boundary = (LogIndex(after), Term(if after == 0 { 0 } else { 1 }));
        RaftLog::new(boundary, entries(after + 1, terms), LogIndex(after), LogIndex(after))
    }

    fn entries(first: u64, terms: &[u64]) -> Vec<Entry> {
        let entry = |(i, &term): (usize, &u64)| Entry {
            term: Term(term),
            index: LogIndex(first + i as u64),
            kind: EntryKind::Normal,
            data: Bytes::from_static(b"0123456789"),
        };
        terms.iter().enumerate().map(entry).collect()
    }

    fn append(log: &mut RaftLog, position: u64, terms: &[u64]) {
        for &term in terms {
            log.push(Term(term), EntryKind::Normal, Bytes::new());
        }
        log.written_at(LogPosition(position));
    }

    #[test]
    fn term_is_known_only_from_the_boundary_to_the_last_entry() {
        let log = log(5, &[1, 2, 2]);
        let check = |index: u64, expected: Option<u64>| {
            assert_eq!(log.term(LogIndex(index)), expected.map(Term), "{index}");
        };
        check(0, None);
        check(4, None);
        check(5, Some(1));
        check(6, Some(1));
        check(8, Some(2));
        check(9, None);
        check(u64::MAX, None);
    }

    #[test]
    fn up_to_date_check_compares_terms_before_indexes() {
        let log = log(0, &[1, 1, 2]);
        let check = |index: u64, term: u64, expected: bool| {
            assert_eq!(
                log.is_candidate_up_to_date(LogIndex(index), Term(term)),
                expected,
                "({index}, {term})"
            );
        };
        check(2, 2, false);
        check(3, 2, true);
        check(4, 2, true);
        check(9, 1, false);
        check(1, 3, true);
    }

    #[test]
    fn find_conflict_returns_the_first_missing_or_different_entry() {
        let log = log(0, &[1, 2, 3]);
        let check = |first: u64, terms: &[u64], expected: Option<usize>| {
            assert_eq!(log.find_conflict(&entries(first, terms)), expected, "{first} {terms:?}");
        };
        check(1, &[], None);
        check(1, &[1, 2, 3], None);
        check(2, &[2, 3], None);
        check(3, &[3, 4], Some(1));
        check(4, &[4], Some(0));
        check(1, &[1, 4, 4], Some(1));
        check(3, &[1, 2], Some(0));
    }

    #[test]
    fn hints_skip_terms_that_cannot_match() {
        let log = log(2, &[1, 1, 2, 2, 2, 5, 5]);
        let check = |index: u64, term: u64, expected: (u64, Option<u64>)| {
            let expected = (LogIndex(expected.0), expected.1.map(Term));
            assert_eq!(log.find_conflict_by_term(LogIndex(index), Term(term)), expected, "({index}, {term})");
        };
        check(9, 5, (9, Some(5)));
        check(9, 4, (7, Some(2)));
        check(7, 1, (4, Some(1)));
        check(3, 0, (2, Some(1)));
        check(1, 3, (1, None));
        check(20, 5, (20, None));
    }

    #[test]
    fn writes_become_stable_in_order() {
        let mut log = log(0, &[]);
        append(&mut log, 1, &[1, 1]);
        append(&mut log, 2, &[1]);
        assert_eq!(log.stable(), LogIndex(0));
        log.persisted(LogPosition(1));
        assert_eq!(log.stable(), LogIndex(2));
        log.persisted(LogPosition(2));
        assert_eq!(log.stable(), LogIndex(3));
    }

    #[test]
    fn rewritten_index_becomes_stable_only_with_its_own_write() {
        let mut log = log(0, &[]);
        append(&mut log, 1, &[1, 1, 1]);
        log.truncate(LogIndex(2));
        append(&mut log, 2, &[2]);
        log.truncate(LogIndex(2));
        append(&mut log, 3, &[1, 3]);
        log.persisted(LogPosition(1));
        assert_eq!(
            log.stable(),
            LogIndex(1),
            "the first write covers only the entries that were not rewritten"
        );
        log.persisted(LogPosition(2));
        assert_eq!(log.stable(), LogIndex(1));
        log.persisted(LogPosition(3));
        assert_eq!(log.stable(), LogIndex(3));
    }

    #[test]
    fn committed_entries_are_returned_once_in_bounded_batches() {
        let mut log = log(0, &[1, 1, 1, 1]);
        assert!(log.commit_to(LogIndex(3)));
        assert!(!log.commit_to(LogIndex(2)));
        let indexes = |batch: Option<Vec<Entry>>| -> Vec<u64> {
            batch.into_iter().flatten().map(|entry| entry.index.0).collect()
        };
        assert_eq!(indexes(log.next_committed(0)), [1], "an oversized entry forms its own batch");
        assert_eq!(indexes(log.next_committed(2 * 34)), [2, 3]);
        assert_eq!(log.next_committed(u64::MAX), None);
        log.applied_to(LogIndex(2));
        assert_eq!((log.applied(), log.applying), (LogIndex(2), LogIndex(3)));
    }

    /// Returns a log of six entries of 34 bytes, of which four are applied.
    fn applied_log() -> RaftLog {
        let mut log = log(0, &[1, 1, 2, 3, 3, 3]);
        log.commit_to(LogIndex(5));
        log.next_committed(u64::MAX);
        log.applied_to(LogIndex(4));
        log
    }

    #[test]
    fn eviction_and_compaction_keep_unapplied_entries_and_every_later_term() {
        let whole = applied_log();
        for (evicted, compacted) in (0..7).flat_map(|evicted| (0..7).map(move |upto| (evicted, upto))) {
            let mut log = applied_log();
            log.evict(LogIndex(evicted), 0);
            log.compact(LogIndex(compacted));
            let (boundary, dropped) = (compacted.min(4), compacted.max(evicted).min(4));
            assert_eq!((log.first_index().prev().0, log.evicted().0), (boundary, dropped));
            assert_eq!((log.last_index(), log.memory_bytes()), (LogIndex(6), 34 * (6 - dropped)));
            for index in (0..8).map(LogIndex) {
                let expected = whole.term(index).filter(|_| index.0 >= boundary);
                assert_eq!(log.term(index), expected, "entry {index} after {evicted} and {compacted}");
            }
        }
    }

    #[test]
    fn eviction_stops_at_the_byte_limit_and_at_an_entry_that_is_not_durable() {
        let mut log = applied_log();
        log.evict(LogIndex(6), 4 * 34);
        assert_eq!(log.evicted(), LogIndex(2));
        append(&mut log, 1, &[3, 3]);
        log.truncate(LogIndex(8));
        log.commit_to(LogIndex(7));
        log.next_committed(u64::MAX);
        log.applied_to(LogIndex(7));
        log.evict(LogIndex(7), 0);
        assert_eq!(log.evicted(), LogIndex(6));
        log.persisted(LogPosition(1));
        log.evict(LogIndex(7), 0);
        assert_eq!((log.last_index(), log.last_term(), log.memory_bytes()), (LogIndex(7), Term(3), 0));
    }

    #[test]
    fn eviction_of_unapplied_entries_stops_at_the_commit_index_and_remembers_membership_changes() {
        let mut log = log(0, &[1]);
        for kind in [EntryKind::ConfChange, EntryKind::Normal, EntryKind::ConfChange] {
            log.push(Term(2), kind, Bytes::new());
        }
        log.written_at(LogPosition(1));
        log.persisted(LogPosition(1));
        log.commit_to(LogIndex(3));
        log.evict_committed(LogIndex(4), 0);
        assert_eq!((log.evicted(), log.term(LogIndex(1))), (LogIndex(3), Some(Term(1))));
        assert!(log.unapplied_conf_changes().map(|entry| entry.index.0).eq([2, 4]));
        log.restore((LogIndex(10), Term(4)), LogPosition(2));
        assert_eq!(log.unapplied_conf_changes().count(), 0);
    }

    #[test]
    fn snapshot_replaces_the_log_and_becomes_stable_with_its_write() {
        let mut log = log(0, &[1, 1]);
        append(&mut log, 1, &[1]);
        log.restore((LogIndex(10), Term(4)), LogPosition(2));
        log.persisted(LogPosition(1));
        assert_eq!((log.stable(), log.commit(), log.applied()), (LogIndex(0), LogIndex(10), LogIndex(0)));
        log.persisted(LogPosition(2));
        assert_eq!(log.stable(), LogIndex(10));
        assert_eq!(log.next_committed(u64::MAX), None);
        log.applied_to(LogIndex(10));
    }

    #[test]
    #[should_panic(expected = "cannot truncate at 1: entries up to 1 are committed")]
    fn truncating_committed_entries_panics() {
        let mut log = log(0, &[1, 1]);
        log.commit_to(LogIndex(1));
        log.truncate(LogIndex(1));
    }
}
