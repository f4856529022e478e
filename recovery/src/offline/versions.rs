//! Checks the version chains of the history, and the index entries against them.
//!
//! The history is read in revision order and the index in key order. To compare the two without random reads,
//! the checker keeps a 24-byte summary of each record, with checksums in place of its key and numbers.
//!
//! Reclaim may have removed any obsolete record up to the compaction revision, so a missing record is an
//! error only if a later revision needs it.

use engine::mvcc::StoreState;
use engine::mvcc::history::record::Record;
use engine::mvcc::index::KeyEntry;
use engine::snapshot::Hint;
use engine::types::{Revision, Seq};

/// A defect of a record or an index entry. The text continues a sentence that names the item.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Contradiction {
    #[error("is malformed")]
    Malformed,
    #[error("has impossible revisions")]
    ImpossibleRevisions,
    #[error("is out of order")]
    OutOfOrder,
    #[error("has lost its previous version")]
    LostPrevious,
    #[error("does not continue the previous version of its key")]
    NotASuccessor,
    #[error("points to a version of another key")]
    JumpToOtherKey,
    #[error("follows a gap in the revisions")]
    RevisionGap,
    #[error("has no record in the history")]
    NoRecord,
    #[error("points to a version that is not the newest")]
    NotNewest,
    #[error("differs from its record in the history")]
    DiffersFromRecord,
}

struct VersionSummary {
    seq: Seq,
    key_checksum: u32,
    /// The checksum of the create revision and the version, which determine those of the next put.
    generation_checksum: u32,
    /// The checksum of the other numbers that the index entry repeats.
    entry_checksum: u32,
    is_tombstone: bool,
    is_compacted: bool,
    /// Whether a newer record or the index points to this record.
    is_referenced: bool,
}

fn checksum(numbers: &[i64]) -> u32 {
    numbers.iter().fold(0, |crc, number| crc32c::crc32c_append(crc, &number.to_le_bytes()))
}

fn entry_checksum(entry: &KeyEntry) -> u32 {
    checksum(&[entry.modified.0, entry.wire_len.into(), entry.lease.0, entry.tombstone.into()])
}

/// The summaries of all records read so far. Each check returns the contradiction that it found, as a
/// predicate whose subject is the record or key.
pub(super) struct VersionChecker {
    state: StoreState,
    versions: Vec<VersionSummary>,
    /// The main revision and sub revision of the last record.
    last: (Revision, u32),
    /// Whether every record so far could be read. If not, missing records are not reported again.
    is_complete: bool,
}

impl VersionChecker {
    pub(super) fn new(state: StoreState) -> VersionChecker {
        VersionChecker { state, versions: Vec::new(), last: (Revision::INITIAL, 0), is_complete: true }
    }

    /// Notes that some records could not be read.
    pub(super) fn skip_records(&mut self) {
        self.is_complete = false;
    }

    fn find(&mut self, seq: Seq) -> Option<&mut VersionSummary> {
        let position = self.versions.binary_search_by_key(&seq, |version| version.seq).ok()?;
        Some(&mut self.versions[position])
    }

    /// Checks the next record of the history against the earlier ones.
    pub(super) fn add_record(&mut self, record: &Record<'_>) -> Result<(), Contradiction> {
        let Hint { key, entry } = Hint::from_record(record).ok_or(Contradiction::ImpossibleRevisions)?;
        let (at, previous) = ((record.main(), record.sub()), self.last);
        let is_ordered = self.versions.last().is_none_or(|last| last.seq < entry.seq) && previous < at;
        if !is_ordered || at.0 > self.state.revision {
            return Err(Contradiction::OutOfOrder);
        }
        let (key_checksum, is_compacted) = (crc32c::crc32c(key), at.0 <= self.state.compacted);
        self.last = at;
        self.versions.push(VersionSummary {
            seq: entry.seq,
            key_checksum,
            generation_checksum: checksum(&[entry.created.0, entry.version]),
            entry_checksum: entry_checksum(&entry),
            is_tombstone: entry.tombstone,
            is_compacted,
            is_referenced: false,
        });
        let creates_key = !entry.tombstone && entry.version == 1;
        let needs_predecessors = self.is_complete && !is_compacted;
        match record.prev().and_then(|prev| self.find(prev)) {
            None if needs_predecessors && !creates_key => return Err(Contradiction::LostPrevious),
            None => {}
            Some(prev) => {
                let is_successor = match (entry.tombstone, prev.is_tombstone) {
                    (true, was_deleted) => !was_deleted || is_compacted,
                    (false, true) => creates_key,
                    (false, false) => {
                        prev.generation_checksum == checksum(&[entry.created.0, entry.version - 1])
                    }
                };
                let is_second_reference = std::mem::replace(&mut prev.is_referenced, true);
                if prev.key_checksum != key_checksum || !is_successor || is_second_reference {
                    return Err(Contradiction::NotASuccessor);
                }
            }
        }
        if record.jump().and_then(|jump| self.find(jump)).is_some_and(|old| old.key_checksum != key_checksum)
        {
            return Err(Contradiction::JumpToOtherKey);
        }
        let follows = at == (previous.0, previous.1.wrapping_add(1))
            || at == (previous.0.max(self.state.compacted).next(), 0);
        if needs_predecessors && !follows {
            return Err(Contradiction::RevisionGap);
        }
        Ok(())
    }

    /// Checks an entry of the index against the history, which must have been added in full.
    pub(super) fn check_entry(&mut self, key: &[u8], entry: &KeyEntry) -> Result<(), Contradiction> {
        let may_be_missing = !self.is_complete || (entry.tombstone && entry.modified < self.state.compacted);
        let Some(version) = self.find(entry.seq) else {
            return if may_be_missing { Ok(()) } else { Err(Contradiction::NoRecord) };
        };
        if version.is_referenced {
            return Err(Contradiction::NotNewest);
        }
        version.is_referenced = true;
        let is_same = version.key_checksum == crc32c::crc32c(key)
            && version.entry_checksum == entry_checksum(entry)
            && (entry.tombstone
                || version.generation_checksum == checksum(&[entry.created.0, entry.version]));
        if is_same { Ok(()) } else { Err(Contradiction::DiffersFromRecord) }
    }

    /// Returns the first record after the compaction revision that no read can reach. All entries of the
    /// index must have been checked.
    pub(super) fn first_unreachable(&self) -> Option<Seq> {
        let unreachable =
            self.versions.iter().find(|version| !version.is_compacted && !version.is_referenced);
        unreachable.filter(|_| self.is_complete).map(|version| version.seq)
    }
}

#[cfg(test)]
mod tests {
    use engine::mvcc::history::record::{self, Change, NewRecord};
    use engine::types::LeaseId;

    use super::*;

    /// Adds a put of `key` that was created at revision 2, and returns its index entry.
    fn put(
        checker: &mut VersionChecker,
        (main, key, version): (i64, &[u8], i64),
        prev: Option<u64>,
    ) -> Result<KeyEntry, Contradiction> {
        let change = Change::Put { value: b"", created: Revision(2), version, lease: LeaseId::NONE };
        let new = NewRecord { main: Revision(main), sub: 0, prev: prev.map(Seq), key, change };
        let mut bytes = Vec::new();
        record::encode(&mut bytes, Seq(main as u64), None, &new);
        let record = Record::trusted(&bytes);
        checker.add_record(&record).map(|()| Hint::from_record(&record).unwrap().entry)
    }

    fn checker_with_one_put() -> (VersionChecker, KeyEntry) {
        let mut checker = VersionChecker::new(StoreState { revision: Revision(9), ..StoreState::INITIAL });
        let first = put(&mut checker, (2, b"a", 1), None).unwrap();
        (checker, first)
    }

    #[test]
    fn broken_chains_are_found() {
        for (next, prev, expected) in [
            ((3, &b"a"[..], 3), Some(2), Contradiction::NotASuccessor),
            ((3, b"b", 2), Some(2), Contradiction::NotASuccessor),
            ((3, b"a", 2), None, Contradiction::LostPrevious),
            ((4, b"a", 2), Some(2), Contradiction::RevisionGap),
            ((2, b"a", 2), None, Contradiction::OutOfOrder),
        ] {
            let found = put(&mut checker_with_one_put().0, next, prev).unwrap_err();
            assert_eq!(found, expected, "{next:?}");
        }
    }

    #[test]
    fn index_entries_must_match_the_newest_record() {
        let check = |key: &[u8], choose: fn(KeyEntry, KeyEntry) -> KeyEntry| {
            let (mut checker, first) = checker_with_one_put();
            let second = put(&mut checker, (3, b"a", 2), Some(2)).unwrap();
            assert_eq!(checker.first_unreachable(), Some(second.seq));
            checker.check_entry(key, &choose(first, second)).is_ok() && checker.first_unreachable().is_none()
        };
        assert!(check(b"a", |_, second| second));
        assert!(!check(b"b", |_, second| second));
        assert!(!check(b"a", |first, _| first));
        assert!(!check(b"a", |_, second| KeyEntry { version: 1, ..second }));
        assert!(!check(b"a", |_, second| KeyEntry { lease: LeaseId(1), ..second }));
        assert!(!check(b"a", |_, second| KeyEntry { seq: Seq(7), ..second }));
    }
}
