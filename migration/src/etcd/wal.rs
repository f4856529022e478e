//! Reads etcd's WAL. The format is that of etcd's package `server/storage/wal`.
//!
//! A segment is a sequence of frames, followed by zeroes. Each frame starts at a multiple of 8 bytes:
//!
//! ```text
//!  size
//!     8  little-endian word: bits 0 to 55 are the length n, and if bit 63 is set, bits 56 to 58 are p
//!     n  protobuf record: 1 type, 2 checksum, 3 data
//!     p  padding
//! ```
//! The checksum is the CRC-32C of the data of all records so far, and continues from segment to segment.

use std::path::Path;

use bytes::Bytes;
use net::pb;
use net::pb::wire::{Fields, Malformed};
use raft::{ConfState, MemberId};
use serde::{Deserialize, Serialize};
use storage::wal::{EntryId, HardState, Identity};

use super::messages::{EntryView, RaftState, RecordView, WalMetadata, WalSnapshot};

pub(crate) const METADATA: u64 = 1;
pub(crate) const ENTRY: u64 = 2;
pub(crate) const STATE: u64 = 3;
pub(crate) const CHECKSUM: u64 = 4;
pub(crate) const SNAPSHOT: u64 = 5;

const WORD_BYTES: usize = 8;

/// The unit in which a disk may complete or drop the parts of an interrupted write.
const SECTOR_BYTES: usize = 512;

/// The highest index or term that Raft accepts.
pub(crate) const NUMBER_MAX: u64 = 1 << 62;

/// The size at which etcd completes a segment.
const SEGMENT_BYTES: u64 = 64_000_000;

/// The number and the size of the applied entries that a [`ResumePoint`] includes, so that a peer which lacks them needs no
/// snapshot. The number is etcd's default for `--snapshot-catchup-entries`.
const OLDER_ENTRIES_MAX: u64 = 5000;
pub(crate) const OLDER_BYTES_MAX: u64 = 24 << 20;

/// The place of a record in the WAL. Places are ordered as the records are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct WalPosition {
    /// The first number in the name of the segment.
    pub segment: u64,
    /// The offset of the record's frame, in bytes.
    pub offset: u64,
    /// The record's checksum, which covers all earlier records too.
    pub checksum: u32,
}

impl WalPosition {
    /// Returns the approximate number of bytes from here to `later`.
    pub(crate) fn bytes_until(self, later: WalPosition) -> u64 {
        let segments = later.segment.saturating_sub(self.segment);
        segments.saturating_mul(SEGMENT_BYTES).saturating_add(later.offset).saturating_sub(self.offset)
    }
}

/// All that is needed to go on reading the WAL for a store, without its earlier part.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResumePoint {
    /// The first record to read. It is at or before the last entry of the store's checkpoint.
    pub start: WalPosition,
    /// The last entry that the store has applied, and its place.
    pub applied: EntryId,
    pub applied_at: WalPosition,
    /// The last state that has been read, or the default if there is none.
    pub hard_state: HardState,
}

/// An entry of etcd's Raft log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EtcdEntry {
    pub id: EntryId,
    pub position: WalPosition,
    /// 0 for a request, and 1 for a membership change.
    pub kind: u64,
    pub data: Bytes,
}

/// The record of a Raft snapshot that the member took or received. Its position is always committed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SnapshotRecord {
    pub id: EntryId,
    pub position: WalPosition,
    pub conf_state: ConfState,
}

/// A fault in a segment that an interrupted write does not explain.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the record at offset {offset} {problem}")]
pub(crate) struct WalDamage {
    pub offset: usize,
    pub problem: &'static str,
}

/// The contents of the segments that have been read so far.
#[derive(Debug, Default)]
pub(crate) struct EtcdLog {
    pub identity: Option<Identity>,
    pub hard_state: HardState,
    /// The newest run of entries with consecutive indexes.
    pub entries: Vec<EtcdEntry>,
    pub snapshots: Vec<SnapshotRecord>,
    /// Whether the last segment ends with an incomplete write.
    pub is_torn: bool,
    checksum: Option<u32>,
}

struct Record<'a> {
    kind: u64,
    checksum: u32,
    data: &'a [u8],
}

impl<'a> Record<'a> {
    /// Decodes a record without verifying its checksum.
    fn decode(message: &'a [u8]) -> Option<Record<'a>> {
        let RecordView { kind, checksum, data } = RecordView::decode(message).ok()?;
        let checksum = u32::try_from(checksum).ok()?;
        (kind != 0).then_some(Record { kind, checksum, data })
    }

    /// Decodes the frame at the start of `input`, and returns its unverified record and its size in bytes.
    fn decode_frame(input: &'a [u8]) -> Option<(Record<'a>, usize)> {
        let (word, rest) = input.split_first_chunk::<WORD_BYTES>()?;
        let (len, padded_len) = frame_lengths(u64::from_le_bytes(*word))?;
        Some((Record::decode(&rest.get(..padded_len)?[..len])?, WORD_BYTES + padded_len))
    }

    /// Returns whether the checksum is right for a record that follows one with the checksum `before`.
    fn continues(&self, before: u32) -> bool {
        crc32c::crc32c_append(before, self.data) == self.checksum
    }
}

impl EtcdLog {
    /// Returns an empty log that accepts only the segments of `identity`.
    pub(crate) fn of(identity: Identity) -> EtcdLog {
        EtcdLog { identity: Some(identity), ..EtcdLog::default() }
    }

    /// Reads the next segment, which has the `number`, from the offset `start` on. Only the last one may end with an
    /// incomplete write.
    ///
    /// To save memory, the payload of an entry is left empty unless `keeps_data` returns true for the entry's
    /// index, kind and payload.
    pub(crate) fn read_segment(
        &mut self,
        (number, start): (u64, usize),
        segment: &[u8],
        is_last: bool,
        keeps_data: impl Fn(u64, u64, &[u8]) -> bool,
    ) -> Result<(), WalDamage> {
        let mut offset = start;
        while let Some((word, rest)) = segment.get(offset..).and_then(<[u8]>::split_first_chunk::<WORD_BYTES>)
        {
            let damage = |problem| WalDamage { offset, problem };
            let word = u64::from_le_bytes(*word);
            if word == 0 {
                if written_len(rest) == 0 {
                    break;
                }
                // An interrupted write can lose its first sector and keep later ones, but not split a sector.
                let sector_rest =
                    &rest[..rest.len().min((offset + WORD_BYTES).wrapping_neg() % SECTOR_BYTES)];
                if !is_last || written_len(sector_rest) > 0 || self.shows_later_sync(&segment[offset..]) {
                    return Err(damage("has no length, but more records follow"));
                }
                self.is_torn = true;
                break;
            }
            let Some((len, padded_len)) = frame_lengths(word) else {
                return Err(damage("has an invalid length"));
            };
            let frame = rest.get(..padded_len);
            let Some(record) = frame.and_then(|frame| self.check_record(&frame[..len])) else {
                let is_incomplete = frame.is_none_or(|frame| has_zero_sector(frame, offset + WORD_BYTES));
                // A record that is intact by itself was written in full, so its length word is at fault.
                if !is_last
                    || !is_incomplete
                    || self.starts_with_record(rest)
                    || self.shows_later_sync(&segment[offset..])
                {
                    return Err(damage("has a wrong checksum or length"));
                }
                self.is_torn = true;
                break;
            };
            if (offset == 0) != (record.kind == CHECKSUM) {
                return Err(damage("is out of place"));
            }
            self.add((number, offset as u64), &record, &keeps_data)
                .map_err(|_| damage("is malformed or belongs to another member"))?;
            offset += WORD_BYTES + padded_len;
        }
        // etcd writes the first records of a segment before it gives the file its name.
        if offset == 0 { Err(WalDamage { offset, problem: "is missing" }) } else { Ok(()) }
    }

    /// Reads the intact records at the start of `input`, which is at `offset` of the segment `number`. Returns their size in
    /// bytes. This suits a segment that etcd is writing, whose end may be in any state.
    pub(crate) fn read_complete_records(&mut self, number: u64, offset: u64, input: &[u8]) -> usize {
        let mut len = 0;
        while let Some((record, frame_len)) = Record::decode_frame(&input[len..])
            && self.checksum.is_none_or(|before| record.continues(before))
            && self.add((number, offset + len as u64), &record, |_, _, _| true).is_ok()
        {
            len += frame_len;
        }
        len
    }

    /// Returns the entries whose index is above `after` and at most `last`.
    pub(crate) fn entries_between(&self, after: u64, last: u64) -> &[EtcdEntry] {
        let count_through = |index| self.entries.partition_point(|entry| entry.id.index <= index);
        &self.entries[count_through(after)..count_through(last.max(after))]
    }

    /// Returns the place of the entry `id`, or that of a received snapshot which stands for it.
    pub(crate) fn position_of(&self, id: EntryId) -> Option<WalPosition> {
        match self.entries_between(id.index.saturating_sub(1), id.index) {
            [entry] if entry.id == id => Some(entry.position),
            _ => self.snapshots.iter().find(|snapshot| snapshot.id == id).map(|snapshot| snapshot.position),
        }
    }

    /// Returns the point for a store whose checkpoint has the entry `checkpoint`, and that has applied the entry `applied`.
    /// Returns `None` unless the log has both. Entries before the checkpoint are included up to `older_bytes_max` before
    /// `applied`.
    pub(crate) fn resume_point(
        &self,
        checkpoint: EntryId,
        applied: EntryId,
        older_bytes_max: u64,
    ) -> Option<ResumePoint> {
        let (mut start, applied_at) = (self.position_of(checkpoint)?, self.position_of(applied)?);
        if self.term_at(checkpoint.index) == Some(checkpoint.term) {
            let older =
                self.entries_between(applied.index.saturating_sub(OLDER_ENTRIES_MAX + 1), checkpoint.index);
            let first = older.iter().find(|entry| entry.position.bytes_until(applied_at) <= older_bytes_max);
            start = first.map_or(start, |first| first.position);
        }
        Some(ResumePoint { start, applied, applied_at, hard_state: self.hard_state })
    }

    /// Frees the entries and the snapshot records before `start`.
    pub(crate) fn forget_before(&mut self, start: WalPosition) {
        self.entries.drain(..self.entries.partition_point(|entry| entry.position < start));
        self.snapshots.retain(|snapshot| snapshot.position >= start);
    }

    /// Frees the payloads of the entries up to `index`.
    pub(crate) fn forget_data_through(&mut self, index: u64) {
        let count = self.entries.partition_point(|entry| entry.id.index <= index);
        self.entries[..count].iter_mut().for_each(|entry| entry.data = Bytes::new());
    }

    /// Returns the term of the entry at `index`, if the log has that entry.
    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        let position = index.checked_sub(self.entries.first()?.id.index)?;
        Some(self.entries.get(usize::try_from(position).ok()?)?.id.term)
    }

    /// Decodes a record, and returns it if its checksum continues that of the previous record.
    fn check_record<'a>(&self, message: &'a [u8]) -> Option<Record<'a>> {
        // etcd deletes old segments, so the first checksum cannot be verified.
        Record::decode(message).filter(|record| self.checksum.is_none_or(|before| record.continues(before)))
    }

    /// Returns whether the records in `tail`, which starts with a faulty frame, show that etcd synced that frame.
    ///
    /// etcd saves a batch as its entries followed by a state record. If the batch has entries, etcd syncs the
    /// file before it writes anything else. An entry, a later state record and one more record therefore prove a
    /// sync. Intact records or a higher commit index alone do not: a power failure can leave a hole in a batch,
    /// and a follower can receive entries together with the commit index that covers them.
    fn shows_later_sync(&self, tail: &[u8]) -> bool {
        let known = self.snapshots.iter().map(|record| record.id.index);
        let known = known.chain(self.entries.last().map(|last| last.id.index));
        let last_index = known.fold(self.hard_state.commit, u64::max);
        let (mut offset, end, mut has_entry) = (0, written_len(tail), false);
        while offset < end {
            let Some((record, frame_len)) = Record::decode_frame(&tail[offset..]) else {
                offset += WORD_BYTES;
                continue;
            };
            offset += frame_len;
            has_entry |= record.kind == ENTRY;
            // The commit index can reveal an entry whose own record is unrecognizable.
            let ends_entries = record.kind == STATE
                && (has_entry
                    || pb::decode(record.data).is_ok_and(|state: RaftState| state.commit > last_index));
            if ends_entries
                && Record::decode_frame(&tail[offset..])
                    .is_some_and(|(next, _)| next.continues(record.checksum))
            {
                return true;
            }
        }
        false
    }

    /// Returns whether `rest` starts with a valid record of three fields, whatever its length.
    fn starts_with_record(&self, rest: &[u8]) -> bool {
        let mut fields = Fields::new(rest, "record");
        (0..3).all(|_| matches!(fields.next_tag(), Ok(Some(tag)) if fields.skip(tag).is_ok()))
            && self.check_record(&rest[..rest.len() - fields.remaining()]).is_some()
    }

    /// Adds a record whose checksum has been verified, and whose frame is at an `offset` of a `segment`.
    fn add(
        &mut self,
        (segment, offset): (u64, u64),
        &Record { kind, checksum, data }: &Record<'_>,
        keeps_data: impl Fn(u64, u64, &[u8]) -> bool,
    ) -> Result<(), Malformed> {
        let invalid = || Malformed::Generated("invalid record".into());
        let position = WalPosition { segment, offset, checksum };
        let bounded = |value| if value <= NUMBER_MAX { Ok(value) } else { Err(invalid()) };
        match kind {
            CHECKSUM => {}
            METADATA => {
                let WalMetadata { member, cluster } = pb::decode(data)?;
                let identity = Identity { member: MemberId(member), cluster };
                if identity.member == MemberId(0) || *self.identity.get_or_insert(identity) != identity {
                    return Err(invalid());
                }
            }
            STATE => {
                let RaftState { term, vote, commit } = pb::decode(data)?;
                let vote = Some(vote).filter(|vote| *vote != 0);
                self.hard_state =
                    HardState { term: bounded(term)?, vote: vote.map(MemberId), commit: bounded(commit)? };
            }
            ENTRY => {
                let EntryView { kind, term, index, data: payload } = EntryView::decode(data)?;
                let id = EntryId { term: bounded(term)?, index: bounded(index)? };
                self.truncate_from(id.index);
                // The indexes jump after a snapshot from the leader, which replaces all earlier entries.
                if self.entries.last().is_some_and(|last| last.id.index + 1 != id.index) {
                    self.entries.clear();
                }
                let data = if keeps_data(id.index, kind, payload) {
                    Bytes::copy_from_slice(payload)
                } else {
                    Bytes::new()
                };
                self.entries.push(EtcdEntry { id, position, kind, data });
            }
            SNAPSHOT => {
                let WalSnapshot { index, term, configuration } = pb::decode(data)?;
                let id = EntryId { index: bounded(index)?, term: bounded(term)? };
                self.snapshots.push(SnapshotRecord { id, position, conf_state: configuration.into() });
                // Entries that conflict with a committed position can never be committed themselves.
                if self.term_at(id.index).is_some_and(|term| term != id.term) {
                    self.truncate_from(id.index);
                }
            }
            _ => return Err(invalid()),
        }
        self.checksum = Some(checksum);
        Ok(())
    }

    fn truncate_from(&mut self, index: u64) {
        self.entries.truncate(self.entries.partition_point(|entry| entry.id.index < index));
    }
}

/// Returns the number of the segment at `path`, or `u64::MAX` if its name is malformed.
pub(crate) fn segment_number(path: &Path) -> u64 {
    let digits = path.file_name().and_then(|name| name.to_str()?.split('-').next());
    digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(u64::MAX)
}

/// Returns the size in bytes of the frame with which `input` begins, if it has a valid length word.
pub(crate) fn frame_len(input: &[u8]) -> Option<usize> {
    Some(WORD_BYTES + frame_lengths(u64::from_le_bytes(*input.first_chunk()?))?.1)
}

/// Returns the length of a record without and with its padding, or `None` if `word` is not a valid length word.
fn frame_lengths(word: u64) -> Option<(usize, usize)> {
    let len = (word & (u64::MAX >> 8)) as usize;
    let padded_len = len + if word >> 63 == 1 { (word >> 56) as usize & 7 } else { 0 };
    padded_len.is_multiple_of(WORD_BYTES).then_some((len, padded_len))
}

/// Returns a length from which on `input` holds only zeroes. It is 0 if all of `input` does.
fn written_len(input: &[u8]) -> usize {
    let last = input.chunks(SECTOR_BYTES).rposition(|piece| *piece != [0; SECTOR_BYTES][..piece.len()]);
    last.map_or(0, |last| input.len().min((last + 1) * SECTOR_BYTES))
}

/// Returns whether `frame`, which starts at `offset` in its file, holds only zeroes in one of its sectors.
fn has_zero_sector(frame: &[u8], offset: usize) -> bool {
    let (first, rest) = frame.split_at(frame.len().min(SECTOR_BYTES - offset % SECTOR_BYTES));
    [first].into_iter().chain(rest.chunks(SECTOR_BYTES)).any(|piece| piece.iter().all(|byte| *byte == 0))
}
