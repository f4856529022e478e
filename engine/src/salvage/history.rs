//! Finds the intact records in the history files, and keeps a summary of each.
//!
//! Every record has its own checksum, sequence number and revision, so neither the header nor the record
//! table of its chunk is needed.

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
use crate::snapshot::transfer::hint::Hint;
use crate::types::{LeaseId, Revision, Seq};
use crate::wire::KeyValue;

/// The segment number of the records in [`HistoryRemains::rebuilt`].
pub(super) const REBUILT_SEGMENT: u64 = u64::MAX;

/// The maximum number of damaged records whose headers are kept.
const DAMAGED_RECORDS_MAX: usize = 1 << 16;

/// The summary of an intact record. Its value stays on the disk.
#[derive(Clone, Debug)]
pub(crate) struct Version {
    pub key: Rc<[u8]>,
    pub seq: Seq,
    /// The key's previous record, or sequence number 0 if it has none.
    pub prev: Seq,
    pub main: Revision,
    pub sub: u32,
    pub lease: LeaseId,
    /// The result of [`content_checksum`] for the key and the value.
    pub checksum: u32,
    pub is_tombstone: bool,
    /// The key's version, which is zero in a tombstone.
    pub version: i64,
    pub ends_transaction: bool,
    pub segment: u64,
    /// The position of the record in its segment, and its length, in bytes.
    pub offset: u64,
    pub len: u32,
}

impl Version {
    pub(super) fn creates_key(&self) -> bool {
        !self.is_tombstone && self.version == 1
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
    /// The records, in ascending order.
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
    bytes: Range<u64>,
    /// The number of records and their revisions, if the extent is a chunk of the checkpoint.
    expected: Option<(u32, RangeInclusive<Revision>)>,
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
        let chunks = checkpoint.and_then(|checkpoint| listed_chunks(index, &checkpoint));
        let mut history =
            HistoryRemains { damaged_chunks: chunks.as_ref().map(|_| Vec::new()), ..Default::default() };
        let extents = chunks.unwrap_or_else(|| whole_files(&files, checkpoint));
        let total = extents.len() as u64;
        for (done, Extent { segment, bytes, expected }) in (0..).zip(extents) {
            on_progress(StageProgress { stage: "salvaging the history", done, total });
            let (file, before) = (FileName::History(segment), history.versions.len());
            let len = bytes.end.min(files.get(&file).copied().unwrap_or(0)).saturating_sub(bytes.start);
            if len > 0 {
                let content = disk::read(&mut LenientDisk::new(disk), file, bytes.start, len as usize)?;
                history.scan(&content, segment, bytes.start);
            }
            let found = history.versions.len() - before;
            if let Some((damaged, (records, revisions))) = history.damaged_chunks.as_mut().zip(expected) {
                damaged.extend((found != records as usize).then_some(revisions));
            }
        }
        history.sort(checkpoint);
        Ok(history)
    }

    /// Reads the records that follow `checkpoint`, or all records if it is `None`.
    pub(super) fn read_after(
        disk: &mut dyn Disk,
        checkpoint: Option<CheckpointMeta>,
    ) -> Result<HistoryRemains, DiskError> {
        let files: BTreeMap<FileName, u64> = disk.list()?.into_iter().collect();
        let last_seq = Seq(checkpoint.map_or(0, |checkpoint| checkpoint.mark.last_seq));
        let mut history = HistoryRemains::default();
        for Extent { segment, .. } in whole_files(&files, checkpoint) {
            let (file, mut found) = (FileName::History(segment), HistoryRemains::default());
            if files[&file] > 0 {
                found.scan(
                    &disk::read(&mut LenientDisk::new(disk), file, 0, files[&file] as usize)?,
                    segment,
                    0,
                );
            }
            history.versions.extend(found.versions.into_iter().filter(|version| version.seq > last_seq));
        }
        history.sort(None);
        Ok(history)
    }

    /// Adds the records in `bytes`, which start at `offset` of `segment`.
    fn scan(&mut self, bytes: &[u8], segment: u64, offset: u64) {
        let parse =
            |at: usize| bytes.get(at..).filter(|rest| Record::claimed_len(rest).is_some()).map(Record::parse);
        let mut at = 0;
        while at < bytes.len() {
            at += match parse(at) {
                Some(Ok(record)) => {
                    self.add(&record, segment, offset + at as u64);
                    record.padded_len()
                }
                // A value can contain bytes that look like a record. The value of a damaged record is
                // therefore skipped if the next record in the sequence confirms its length.
                _ => {
                    if self.damaged_records.len() < DAMAGED_RECORDS_MAX {
                        self.damaged_records.extend(DamagedRecord::read(&bytes[at..]));
                    }
                    Record::claimed_len(&bytes[at..])
                        .map(|len| len.next_multiple_of(record::ALIGN))
                        .filter(|len| match parse(at + len) {
                            Some(Ok(next)) => self
                                .versions
                                .last()
                                .is_some_and(|last| next.seq().0.wrapping_sub(last.seq.0) == 2),
                            _ => false,
                        })
                        .unwrap_or(record::ALIGN)
                }
            };
        }
    }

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

    /// Orders the records, and removes the copies that reclaim has made. Records that contradict each other
    /// count as lost.
    fn sort(&mut self, checkpoint: Option<CheckpointMeta>) {
        let versions = &mut self.versions;
        versions.sort_unstable_by_key(|version| (version.seq, version.segment, version.offset));
        let mut contradicted = BTreeSet::new();
        versions.dedup_by(|copy, kept| {
            if copy.seq == kept.seq && (copy.main, copy.checksum) != (kept.main, kept.checksum) {
                contradicted.insert(kept.seq);
            }
            copy.seq == kept.seq
        });
        let end =
            checkpoint.map_or((u64::MAX - 1, i64::MAX - 2), |at| (at.mark.last_seq, at.state.revision.0));
        let mut last = (Revision::INITIAL, u32::MAX);
        versions.retain(|version| {
            let is_within = (1..=end.0).contains(&version.seq.0) && version.main.0 <= end.1;
            let is_kept =
                is_within && !contradicted.contains(&version.seq) && last < (version.main, version.sub);
            last = if is_kept { (version.main, version.sub) } else { last };
            is_kept
        });
        if checkpoint.is_none() && versions.last().is_some_and(|last| !last.ends_transaction) {
            versions.truncate(versions.partition_point(|version| version.main < last.0));
        }
    }

    /// Returns the position of record `seq`, if it is intact and belongs to `key`.
    pub(super) fn find(&self, seq: Seq, key: &[u8]) -> Option<usize> {
        let position = self.versions.binary_search_by_key(&seq, |version| version.seq).ok();
        position.filter(|at| *self.versions[*at].key == *key)
    }

    /// Returns the highest sequence number up to `last` that has no record, or 0 if all have one. Reclaim may
    /// have removed that record, or it may be damaged.
    pub(super) fn last_missing_seq(&self, last: Seq) -> Seq {
        let expected = (1..=last.0).rev();
        let present = self.versions.iter().rev().zip(expected).take_while(|(found, seq)| found.seq.0 == *seq);
        Seq(last.0 - present.count() as u64)
    }

    /// Returns the ranges of revisions up to `last` that lack at least one of their records.
    pub(super) fn incomplete_revisions(&self, last: Revision) -> Vec<RangeInclusive<Revision>> {
        let (mut ranges, mut expected) =
            (Vec::<RangeInclusive<Revision>>::new(), (Revision::INITIAL.next(), 0));
        let found = self.versions.iter().map(|version| (version.main, version.sub, version.ends_transaction));
        for (main, sub, ends_transaction) in found.chain([(last.next(), 0, true)]) {
            if (main, sub) > expected {
                let joined = ranges.pop_if(|previous| previous.end().next() >= expected.0);
                let first = joined.map_or(expected.0, |previous| *previous.start());
                ranges.push(first..=Revision(main.0 - i64::from(sub == 0)));
            }
            expected = if ends_transaction { (main.next(), 0) } else { (main, sub.saturating_add(1)) };
        }
        ranges
    }
}

/// Returns the chunks of `checkpoint`, or `None` if the index has lost any of their rows.
fn listed_chunks(index: &IndexRemains, checkpoint: &CheckpointMeta) -> Option<Vec<Extent>> {
    let mut extents = Vec::new();
    let mut last_main = Revision::INITIAL;
    for (key, row) in index.rows(Table::HistoryChunk) {
        let info = ChunkInfo::decode(key, row)?;
        let expected = Some((info.records, info.first_main..=info.last_main));
        let bytes = info.offset..info.offset.checked_add(info.region.into())?;
        extents.push(Extent { segment: info.segment, bytes, expected });
        last_main = info.last_main;
    }
    let mark = checkpoint.mark;
    let expected = Some((mark.records, last_main..=checkpoint.state.revision));
    let bytes = mark.offset..mark.offset.checked_add(mark.written.into())?;
    extents.push(Extent { segment: mark.segment, bytes, expected });
    index.is_complete(Table::HistoryChunk).then_some(extents)
}

/// Returns the segment files of one history. A snapshot or a rebuild writes a separate history, whose segment
/// numbers are higher by [`REPLACEMENT_SEGMENT_GAP`].
fn whole_files(files: &BTreeMap<FileName, u64>, checkpoint: Option<CheckpointMeta>) -> Vec<Extent> {
    let segments = files.iter().filter_map(|(file, len)| match file {
        FileName::History(segment) => Some((*segment, *len)),
        _ => None,
    });
    let history_of = |segment: u64| segment / REPLACEMENT_SEGMENT_GAP;
    let mut histories: BTreeSet<u64> = segments.clone().map(|(segment, _)| history_of(segment)).collect();
    let is_newest_unfinished = files.keys().copied().any(quarantine::is_unfinished_replacement);
    if is_newest_unfinished && histories.len() > 1 {
        histories.pop_last();
    }
    let chosen = checkpoint.map(|at| history_of(at.mark.segment)).or(histories.last().copied());
    let end_of = |segment, len: u64| match checkpoint.map(|at| at.mark) {
        Some(mark) if mark.segment == segment => len.min(mark.offset.saturating_add(mark.written.into())),
        _ => len,
    };
    segments
        .filter(|(segment, _)| Some(history_of(*segment)) == chosen)
        .map(|(segment, len)| Extent { segment, bytes: 0..end_of(segment, len), expected: None })
        .collect()
}
