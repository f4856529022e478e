//! Finds the intact records in the history files, and keeps a summary of each.
//!
//! Every record has its own checksum, sequence number and revision, so neither the header nor the record
//! table of its chunk is needed.
//!
//! The history is read in three steps:
//!
//! 1. The *extents* are chosen, which are the parts of the files that hold records. They are the chunks that the
//!    checkpoint lists ([`listed_chunks`]) or, without a complete list, the files themselves ([`whole_files`]).
//! 2. [`HistoryRemains::scan`] collects the intact records of each extent in the order of the file. They may include
//!    copies, and records that contradict each other.
//! 3. [`HistoryRemains::sort`] turns them into one history, which may have gaps.
//!
//! # Invariants
//!
//! The following holds for [`HistoryRemains::versions`] after the last step, whatever the files contain:
//!
//! - The sequence numbers are strictly ascending, and so are the [positions](Position).
//! - Every record lies within the [`Bounds`] of the read, and its revision is above [`Revision::INITIAL`].
//! - No record is present of which two intact copies differ in their revision, key or value.
//!
//! A record that would violate one of these rules counts as lost. The assertions in this module check only what
//! its own steps have established, so damaged input cannot trigger them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::rc::Rc;

use storage::disk::lenient::LenientDisk;
use storage::disk::{self, Disk, DiskError, FileName};

use super::index::IndexRemains;
use crate::checkpoint_meta::CheckpointMeta;
use crate::mvcc::history::REPLACEMENT_SEGMENT_GAP;
use crate::mvcc::history::directory::ChunkInfo;
use crate::mvcc::history::record::{self, Change, HEADER_LEN, NewRecord, Record};
use crate::mvcc::index::entry::KeyEntry;
use crate::mvcc::index::table::Table;
use crate::progress::{OnProgress, StageProgress};
use crate::quarantine;
use crate::snapshot::builder::hint::Hint;
use crate::types::{LeaseId, Revision, Seq};
use crate::wire::KeyValue;

/// The segment number of the records in [`HistoryRemains::rebuilt`].
pub(super) const REBUILT_SEGMENT: u64 = u64::MAX;

/// The maximum number of damaged records whose headers are kept.
const DAMAGED_RECORDS_MAX: usize = 1 << 16;

/// The summary of an intact record. Its value stays on the disk.
#[derive(Clone, Debug)]
pub struct Version {
    /// The key that the record changes.
    pub key: Rc<[u8]>,
    /// The record's sequence number.
    pub seq: Seq,
    /// The key's previous record, or sequence number 0 if it has none.
    pub prev: Seq,
    /// The revision of the record's transaction.
    pub main: Revision,
    /// The record's position within its transaction.
    pub sub: u32,
    /// The lease to which the key is attached, or [`LeaseId::NONE`].
    pub lease: LeaseId,
    /// The checksum of the key and the value.
    pub checksum: u32,
    /// Whether the record deletes the key.
    pub is_tombstone: bool,
    /// The key's version, which is zero in a tombstone.
    pub version: i64,
    /// Whether the record is the last one of its transaction.
    pub ends_transaction: bool,
    /// The number of the history segment that holds the record.
    pub segment: u64,
    /// The position of the record in its segment, in bytes.
    pub offset: u64,
    /// The length of the record in bytes.
    pub len: u32,
}

impl Version {
    pub(super) fn creates_key(&self) -> bool {
        !self.is_tombstone && self.version == 1
    }

    fn position(&self) -> Position {
        Position { main: self.main, sub: self.sub }
    }

    /// Returns the position that the next record has in a history without gaps.
    fn next_position(&self) -> Position {
        if self.ends_transaction {
            Position::first_of(self.main.next())
        } else {
            Position { main: self.main, sub: self.sub.saturating_add(1) }
        }
    }

    /// Returns whether `other` claims to be the same record, but has another revision, key or value.
    fn contradicts(&self, other: &Version) -> bool {
        self.seq == other.seq && (self.main != other.main || self.checksum != other.checksum)
    }
}

/// The place of a record in the history. Positions are ordered by the revision, and then within the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    main: Revision,
    sub: u32,
}

impl Position {
    /// The highest position that no record can have, because the first transaction follows the initial revision.
    const BEFORE_HISTORY: Position = Position { main: Revision::INITIAL, sub: u32::MAX };

    /// Returns the position of the first record of revision `main`.
    fn first_of(main: Revision) -> Position {
        Position { main, sub: 0 }
    }
}

/// The highest sequence number and the highest revision that a record of the history can have.
#[derive(Clone, Copy)]
struct Bounds {
    last_seq: Seq,
    last_revision: Revision,
}

impl Bounds {
    /// The bounds without a checkpoint. They leave room to compute the numbers that follow a record.
    const WIDEST: Bounds = Bounds { last_seq: Seq(u64::MAX - 1), last_revision: Revision(i64::MAX - 2) };

    fn of(checkpoint: Option<CheckpointMeta>) -> Bounds {
        let Some(checkpoint) = checkpoint else { return Bounds::WIDEST };
        Bounds { last_seq: Seq(checkpoint.mark.last_seq), last_revision: checkpoint.state.revision }
    }

    fn contains(self, version: &Version) -> bool {
        (Seq(1)..=self.last_seq).contains(&version.seq) && version.main <= self.last_revision
    }
}

/// The remains of a record whose checksum is wrong. Any part may be damaged.
pub(super) struct DamagedRecord {
    pub seq: Seq,
    /// The key and the fields other than the value, if they can be decoded.
    pub fields: Option<(Vec<u8>, KeyEntry)>,
    header: [u8; HEADER_LEN],
}

impl DamagedRecord {
    /// Reads the record at the start of `bytes`, if its header is plausible.
    fn read(bytes: &[u8]) -> Option<DamagedRecord> {
        let len = Record::claimed_len(bytes)?;
        let header = *bytes.first_chunk()?;
        let seq = record::header_fields(&header).seq;
        let fields = KeyValue::parse(&bytes[HEADER_LEN..len]).map(|fields| {
            let entry = KeyEntry {
                seq,
                modified: Revision(fields.mod_revision),
                created: Revision(fields.create_revision),
                version: fields.version,
                wire_len: (len - HEADER_LEN) as u32,
                lease: LeaseId(fields.lease),
                tombstone: fields.version == 0,
            };
            (fields.key.to_vec(), entry)
        });
        Some(DamagedRecord { seq, fields, header })
    }

    /// Returns the record with these contents, if it then has the length and the checksum in its header.
    pub(super) fn with_contents(&self, key: &[u8], change: Change<'_>) -> Option<Vec<u8>> {
        let header = record::header_fields(&self.header);
        let contents = NewRecord { main: header.main, sub: header.sub, prev: None, key, change };
        if HEADER_LEN + contents.wire_len() != header.len {
            return None;
        }
        let mut bytes = Vec::new();
        record::encode(&mut bytes, self.seq, None, &contents);
        bytes[..HEADER_LEN].copy_from_slice(&self.header);
        Record::parse(&bytes).is_ok().then_some(bytes)
    }
}

/// Returns a checksum by which a put in the WAL can be compared with a record.
pub(super) fn content_checksum(key: &[u8], value: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), value)
}

/// The intact records of the history.
#[derive(Default)]
pub(super) struct HistoryRemains {
    /// The records. The module comment states their invariants.
    pub versions: Vec<Version>,
    /// The revisions of the chunks that have lost records. It is `None` if the list of chunks is incomplete.
    pub damaged_chunks: Option<Vec<RangeInclusive<Revision>>>,
    pub damaged_records: Vec<DamagedRecord>,
    /// The records that have been rebuilt from the WAL, in the format of a segment.
    pub rebuilt: Vec<u8>,
    /// The names of the keys, which all their versions share.
    keys: BTreeSet<Rc<[u8]>>,
}

/// A part of a segment file that holds records.
struct Extent {
    segment: u64,
    /// The offsets in the file. A truncated file may end before them.
    bytes: Range<u64>,
    /// The expected contents, if the extent is a chunk of the checkpoint.
    expected: Option<ExpectedRecords>,
}

/// The records that a chunk holds according to the checkpoint.
struct ExpectedRecords {
    count: u32,
    revisions: RangeInclusive<Revision>,
}

impl Extent {
    /// Appends the records in the part of the extent that exists to `history`. `files` has the length of each file.
    fn scan_into(
        &self,
        history: &mut HistoryRemains,
        disk: &mut dyn Disk,
        files: &BTreeMap<FileName, u64>,
    ) -> Result<(), DiskError> {
        let file = FileName::History(self.segment);
        let file_len = files.get(&file).copied().unwrap_or(0);
        let len = self.bytes.end.min(file_len).saturating_sub(self.bytes.start);
        if len > 0 {
            let content = disk::read(&mut LenientDisk::new(disk), file, self.bytes.start, len as usize)?;
            history.scan(&content, self.segment, self.bytes.start);
        }
        Ok(())
    }
}

impl HistoryRemains {
    /// Reads the history up to `checkpoint`. Without one, it reads up to the last complete transaction.
    pub(super) fn read(
        disk: &mut dyn Disk,
        index: &IndexRemains,
        checkpoint: Option<CheckpointMeta>,
        on_progress: OnProgress<'_>,
    ) -> Result<HistoryRemains, DiskError> {
        let files: BTreeMap<FileName, u64> = disk.list()?.into_iter().collect();
        let mut history = HistoryRemains::default();
        let extents = match checkpoint.and_then(|checkpoint| listed_chunks(index, &checkpoint)) {
            Some(chunks) => {
                history.damaged_chunks = Some(Vec::new());
                chunks
            }
            None => whole_files(&files, checkpoint),
        };
        let total = extents.len() as u64;
        for (done, extent) in (0..).zip(extents) {
            on_progress(StageProgress { stage: "salvaging the history", done, total });
            let count_before = history.versions.len();
            extent.scan_into(&mut history, disk, &files)?;
            let found_count = history.versions.len() - count_before;
            if let Some(expected) = extent.expected
                && found_count != expected.count as usize
            {
                let damaged = history.damaged_chunks.as_mut().expect("only listed chunks expect records");
                damaged.push(expected.revisions);
            }
        }
        history.sort(checkpoint);
        Ok(history)
    }

    /// Reads the records that follow `checkpoint`, or all records if it is `None`.
    ///
    /// Only [`HistoryRemains::versions`] is filled in.
    pub(super) fn read_after(
        disk: &mut dyn Disk,
        checkpoint: Option<CheckpointMeta>,
    ) -> Result<HistoryRemains, DiskError> {
        let files: BTreeMap<FileName, u64> = disk.list()?.into_iter().collect();
        let last_seq = Seq(checkpoint.map_or(0, |checkpoint| checkpoint.mark.last_seq));
        let mut history = HistoryRemains::default();
        for Extent { segment, .. } in whole_files(&files, checkpoint) {
            // The extent of the checkpoint's segment ends at the checkpoint, but the later records lie behind that.
            let file = Extent { segment, bytes: 0..files[&FileName::History(segment)], expected: None };
            let mut found = HistoryRemains::default();
            file.scan_into(&mut found, disk, &files)?;
            found.versions.retain(|version| version.seq > last_seq);
            history.versions.append(&mut found.versions);
        }
        history.sort(None);
        Ok(history)
    }

    /// Appends the records in `bytes`, which start at `offset` of `segment`. The records need [`Self::sort`] afterwards.
    ///
    /// Every record starts at a multiple of [`record::ALIGN`]. After damage, the scan therefore tries each such offset
    /// until it finds an intact record.
    fn scan(&mut self, bytes: &[u8], segment: u64, offset: u64) {
        let mut at = 0;
        while at < bytes.len() {
            let rest = &bytes[at..];
            if let Some(record) = intact_record(rest) {
                self.add(&record, segment, offset + at as u64);
                at += record.padded_len();
            } else {
                self.add_damaged(rest);
                let previous = self.versions.last().map(|version| version.seq);
                at += confirmed_len(rest, previous).unwrap_or(record::ALIGN);
            }
        }
    }

    /// Keeps the remains of the record at the start of `bytes`, if its header is plausible and there is room.
    fn add_damaged(&mut self, bytes: &[u8]) {
        if self.damaged_records.len() < DAMAGED_RECORDS_MAX
            && let Some(damaged) = DamagedRecord::read(bytes)
        {
            self.damaged_records.push(damaged);
        }
    }

    /// Appends the summary of `record`, which is at `offset` of `segment`, unless its fields are invalid.
    fn add(&mut self, record: &Record<'_>, segment: u64, offset: u64) {
        let Some(Hint { key, entry }) = Hint::from_record(record) else { return };
        let name = self.keys.get(key).cloned().unwrap_or_else(|| key.into());
        self.keys.insert(Rc::clone(&name));
        self.versions.push(Version {
            key: name,
            seq: entry.seq,
            prev: record.prev().unwrap_or(Seq(0)),
            main: entry.modified,
            sub: record.sub(),
            lease: entry.lease,
            checksum: content_checksum(key, record.fields().value),
            is_tombstone: entry.tombstone,
            version: entry.version,
            ends_transaction: record.is_last(),
            segment,
            offset,
            len: record.bytes().len() as u32,
        });
    }

    /// Adds sealed and padded `records` to the history, which was read up to `checkpoint`.
    pub(super) fn add_rebuilt(&mut self, records: Vec<Vec<u8>>, checkpoint: Option<CheckpointMeta>) {
        for bytes in records {
            self.add(&Record::trusted(&bytes), REBUILT_SEGMENT, self.rebuilt.len() as u64);
            self.rebuilt.extend(bytes);
        }
        self.sort(checkpoint);
    }

    /// Establishes the invariants in the module comment for records that are in any order.
    fn sort(&mut self, checkpoint: Option<CheckpointMeta>) {
        let versions = &mut self.versions;
        versions.sort_unstable_by_key(|version| (version.seq, version.segment, version.offset));
        remove_copies(versions);
        remove_misplaced(versions, Bounds::of(checkpoint));
        // Without a checkpoint to bound them, the records may end in the middle of a transaction.
        if checkpoint.is_none() {
            remove_unfinished_transaction(versions);
        }
        for (earlier, later) in versions.iter().zip(versions.iter().skip(1)) {
            assert!(
                earlier.seq < later.seq && earlier.position() < later.position(),
                "record {} at {:?} precedes record {} at {:?}",
                earlier.seq,
                earlier.position(),
                later.seq,
                later.position(),
            );
        }
    }

    /// Returns the index in [`Self::versions`] of record `seq`, if it is intact and belongs to `key`.
    pub(super) fn find(&self, seq: Seq, key: &[u8]) -> Option<usize> {
        let at = self.versions.binary_search_by_key(&seq, |version| version.seq).ok()?;
        (*self.versions[at].key == *key).then_some(at)
    }

    /// Returns the highest sequence number up to `last` that has no record, or 0 if all have one. Reclaim may
    /// have removed that record, or it may be damaged. No record may have a higher number than `last`.
    pub(super) fn last_missing_seq(&self, last: Seq) -> Seq {
        // Every number above `candidate`, up to `last`, has a record.
        let mut candidate = last.0;
        for version in self.versions.iter().rev() {
            if candidate == 0 || version.seq.0 != candidate {
                break;
            }
            candidate -= 1;
        }
        Seq(candidate)
    }

    /// Returns the ranges of revisions up to `last` that lack at least one of their records.
    ///
    /// The ranges are ascending, and a complete revision lies between any two of them.
    pub(super) fn incomplete_revisions(&self, last: Revision) -> Vec<RangeInclusive<Revision>> {
        let end = Position::first_of(last.next());
        let mut ranges = Vec::new();
        // `ranges` accounts for every record that is missing before `expected`.
        let mut expected = Position::first_of(Revision::INITIAL.next());
        for version in &self.versions {
            add_gap(&mut ranges, expected, version.position());
            expected = version.next_position();
        }
        add_gap(&mut ranges, expected, end);
        ranges
    }
}

/// Returns the record at the start of `bytes`, if its header is plausible and it is intact.
fn intact_record(bytes: &[u8]) -> Option<Record<'_>> {
    Record::claimed_len(bytes)?;
    Record::parse(bytes).ok()
}

/// Returns the padded length of the damaged record at the start of `bytes`, if the next record confirms it.
/// `previous` is the last intact record that has been found.
///
/// A value can contain bytes that look like a record, so the value of a damaged record should be skipped. Its length
/// may be damaged too. The length is trusted only if it leads to an intact record, and exactly one sequence number
/// is missing between `previous` and that record.
fn confirmed_len(bytes: &[u8], previous: Option<Seq>) -> Option<usize> {
    let len = Record::claimed_len(bytes)?.next_multiple_of(record::ALIGN);
    let next = intact_record(bytes.get(len..)?)?;
    let distance = next.seq().0.wrapping_sub(previous?.0);
    (distance == 2).then_some(len)
}

/// Keeps the first of the copies that reclaim has made of a record, or none if they contradict each other.
///
/// `versions` must be sorted by sequence number. Afterwards, the sequence numbers are strictly ascending.
fn remove_copies(versions: &mut Vec<Version>) {
    // Copies are adjacent. If any two of them differ, then so do two neighbours.
    let mut contradicted = BTreeSet::new();
    for (earlier, later) in versions.iter().zip(versions.iter().skip(1)) {
        assert!(earlier.seq <= later.seq, "record {} precedes record {}", earlier.seq, later.seq);
        if earlier.contradicts(later) {
            contradicted.insert(earlier.seq);
        }
    }
    versions.dedup_by_key(|version| version.seq);
    versions.retain(|version| !contradicted.contains(&version.seq));
}

/// Removes each record that lies outside `bounds`, or whose position is not above that of the last record kept.
///
/// Afterwards, the positions are strictly ascending. The remaining records keep their order.
fn remove_misplaced(versions: &mut Vec<Version>, bounds: Bounds) {
    let mut last_kept = Position::BEFORE_HISTORY;
    versions.retain(|version| {
        if !bounds.contains(version) || version.position() <= last_kept {
            return false;
        }
        last_kept = version.position();
        true
    });
}

/// Removes the records of the last revision if the end of its transaction is missing.
///
/// The positions in `versions` must be ascending. Earlier revisions stay, even if they are incomplete too.
fn remove_unfinished_transaction(versions: &mut Vec<Version>) {
    let Some(last) = versions.last() else { return };
    if !last.ends_transaction {
        let kept_count = versions.partition_point(|version| version.main < last.main);
        versions.truncate(kept_count);
    }
}

/// Adds to `ranges` the revisions that lack records because the record at `found` came instead of that at `expected`.
///
/// `ranges` must not reach beyond the revision of `expected`. Its last range is extended if it touches the new one.
fn add_gap(ranges: &mut Vec<RangeInclusive<Revision>>, expected: Position, found: Position) {
    if found <= expected {
        return;
    }
    // The gap includes the revision of `found` unless that is the first record of its transaction.
    let last = if found.sub == 0 { Revision(found.main.0 - 1) } else { found.main };
    match ranges.last_mut() {
        Some(previous) if previous.end().next() >= expected.main => *previous = *previous.start()..=last,
        _ => ranges.push(expected.main..=last),
    }
}

/// Returns the chunks of `checkpoint`, or `None` if the index has lost any of their rows.
///
/// Each of the extents has [`Extent::expected`].
fn listed_chunks(index: &IndexRemains, checkpoint: &CheckpointMeta) -> Option<Vec<Extent>> {
    let mut extents = Vec::new();
    let mut last_main = Revision::INITIAL;
    for (key, row) in index.rows(Table::HistoryChunk) {
        let info = ChunkInfo::decode(key, row)?;
        let expected = ExpectedRecords { count: info.records, revisions: info.first_main..=info.last_main };
        let bytes = info.offset..info.offset.checked_add(info.region.into())?;
        extents.push(Extent { segment: info.segment, bytes, expected: Some(expected) });
        last_main = info.last_main;
    }
    // The chunk that was still being written has no row. The mark of the checkpoint describes it.
    let mark = checkpoint.mark;
    let expected = ExpectedRecords { count: mark.records, revisions: last_main..=checkpoint.state.revision };
    let bytes = mark.offset..mark.offset.checked_add(mark.written.into())?;
    extents.push(Extent { segment: mark.segment, bytes, expected: Some(expected) });
    index.is_complete(Table::HistoryChunk).then_some(extents)
}

/// Returns the segment files of one history: that of `checkpoint`, or else the newest finished one.
///
/// Each extent covers its file, except that the one in which `checkpoint` lies ends there. None of them has
/// [`Extent::expected`].
fn whole_files(files: &BTreeMap<FileName, u64>, checkpoint: Option<CheckpointMeta>) -> Vec<Extent> {
    let chosen = match checkpoint {
        Some(checkpoint) => Some(history_of(checkpoint.mark.segment)),
        None => newest_finished_history(files),
    };
    let mut extents = Vec::new();
    for (&file, &len) in files {
        let FileName::History(segment) = file else { continue };
        if Some(history_of(segment)) != chosen {
            continue;
        }
        let end = match checkpoint.map(|checkpoint| checkpoint.mark) {
            Some(mark) if mark.segment == segment => len.min(mark.offset.saturating_add(mark.written.into())),
            _ => len,
        };
        extents.push(Extent { segment, bytes: 0..end, expected: None });
    }
    extents
}

/// Returns the number of the history to which `segment` belongs. A snapshot or a rebuild writes a separate history,
/// whose segment numbers are higher by [`REPLACEMENT_SEGMENT_GAP`].
fn history_of(segment: u64) -> u64 {
    segment / REPLACEMENT_SEGMENT_GAP
}

/// Returns the number of the newest history in `files`. An unfinished replacement counts only if there is no other.
fn newest_finished_history(files: &BTreeMap<FileName, u64>) -> Option<u64> {
    let mut histories = BTreeSet::new();
    for file in files.keys() {
        if let FileName::History(segment) = file {
            histories.insert(history_of(*segment));
        }
    }
    let is_newest_unfinished = files.keys().copied().any(quarantine::is_unfinished_replacement);
    if is_newest_unfinished && histories.len() > 1 {
        histories.pop_last();
    }
    histories.last().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a record that ends its transaction.
    fn version(seq: u64, main: i64, sub: u32) -> Version {
        Version {
            key: Rc::from(&b"key"[..]),
            seq: Seq(seq),
            prev: Seq(0),
            main: Revision(main),
            sub,
            lease: LeaseId(0),
            checksum: 0,
            is_tombstone: false,
            version: 1,
            ends_transaction: true,
            segment: 0,
            offset: 0,
            len: 0,
        }
    }

    /// Returns a record that does not end its transaction.
    fn unfinished(seq: u64, main: i64, sub: u32) -> Version {
        Version { ends_transaction: false, ..version(seq, main, sub) }
    }

    fn sorted(versions: Vec<Version>) -> HistoryRemains {
        let mut history = HistoryRemains { versions, ..HistoryRemains::default() };
        history.sort(None);
        history
    }

    fn seqs(versions: &[Version]) -> Vec<u64> {
        versions.iter().map(|version| version.seq.0).collect()
    }

    #[test]
    fn copy_in_the_lowest_segment_is_kept() {
        let history = sorted(vec![Version { segment: 7, ..version(1, 2, 0) }, version(1, 2, 0)]);
        assert_eq!(seqs(&history.versions), [1]);
        assert_eq!(history.versions[0].segment, 0);
    }

    #[test]
    fn record_whose_copies_differ_is_lost() {
        for other in [Version { checksum: 1, ..version(1, 2, 0) }, version(1, 3, 0)] {
            let history = sorted(vec![version(1, 2, 0), version(1, 2, 0), other, version(2, 4, 0)]);
            assert_eq!(seqs(&history.versions), [2]);
        }
    }

    #[test]
    fn record_out_of_bounds_or_out_of_order_is_lost_and_does_not_affect_later_ones() {
        let mut versions = vec![
            version(0, 2, 0),
            version(1, 1, 0),
            version(2, 3, 0),
            version(3, 3, 0),
            version(4, 10, 0),
            version(5, 4, 0),
            version(6, 5, 0),
        ];
        remove_misplaced(&mut versions, Bounds { last_seq: Seq(5), last_revision: Revision(9) });
        assert_eq!(seqs(&versions), [2, 5]);
    }

    #[test]
    fn only_the_last_unfinished_transaction_is_removed() {
        let history = sorted(vec![unfinished(1, 2, 0), unfinished(3, 3, 0), unfinished(4, 3, 1)]);
        assert_eq!(seqs(&history.versions), [1]);
    }

    #[test]
    fn last_missing_record_precedes_the_final_run() {
        let history = sorted(vec![version(1, 2, 0), version(3, 4, 0), version(4, 5, 0)]);
        assert_eq!(history.last_missing_seq(Seq(4)), Seq(2));
        assert_eq!(history.last_missing_seq(Seq(5)), Seq(5));
        assert_eq!(sorted(vec![version(1, 2, 0)]).last_missing_seq(Seq(1)), Seq(0));
    }

    #[test]
    fn adjacent_incomplete_revisions_form_one_range() {
        // Revision 3 lacks its end, 4 is missing, and 5 and 6 lack their start. Revisions 8 and 9 are missing.
        let history = sorted(vec![
            version(1, 2, 0),
            unfinished(2, 3, 0),
            version(6, 5, 1),
            version(8, 6, 1),
            version(9, 7, 0),
        ]);
        let expected = [Revision(3)..=Revision(6), Revision(8)..=Revision(9)];
        assert_eq!(history.incomplete_revisions(Revision(9)), expected);
    }
}
