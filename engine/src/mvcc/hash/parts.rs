//! Stores what HashKV and the layout of a snapshot need to know about each record, apart from its value.
//!
//! The CRC of a concatenation follows from the CRCs and lengths of its parts (see [`crc`]). A
//! *hash part* is the CRC-32C and the length of one row of etcd's `key` bucket. With the parts in the index, the
//! hash of a compaction reads no value, and neither does the first pass of a snapshot.
//!
//! [Reclaim](crate::mvcc::reclaim) writes the parts in the order of the records, and removes those of the
//! records that it drops. A store that is built from etcd's database has them from the start. Readers use the
//! records themselves beyond the last stored part, so a store that has no parts yet gives the same results.
//!
//! An index row of [`Table::HashPart`] has a big-endian sequence number as its key. It has an entry for every
//! record that is after the key of the previous row and not after its own. It may also have entries for records
//! that have been reclaimed. The value is a list of entries:
//!
//! ```text
//! seq    │ main   │ prev << 1 | live │ value_len << 1 | tombstone │ crc
//! varint │ varint │ varint           │ varint                     │ u32, little-endian
//! ```
//!
//! `seq` and `main` are differences from those of the previous entry, or from 0 in the first one. `prev` is the
//! distance back to the key's [previous record](Predecessor), or 0 if it has none.

use storage::pager::page::ReadPages;
use storage::sched::Budget;

use crate::mvcc::CacheMiss;
use crate::mvcc::history::record::Record;
use crate::mvcc::index::layout::VALUE_INLINE_MAX;
use crate::mvcc::index::table::Table;
use crate::mvcc::index::{IndexView, RowScan};
use crate::mvcc::view::View;
use crate::types::{Revision, Seq};
use crate::{crc, wire};

/// The length of the longest entry, in bytes.
const ENTRY_BYTES_MAX: usize = 10 + 10 + 10 + 5 + 4;

/// The checksum and the size of one row of etcd's `key` bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashPart {
    /// The CRC-32C of the row's key followed by its value.
    pub crc: u32,
    /// The length of the row's value, in bytes.
    pub value_len: u32,
    /// Whether the row is a tombstone, whose key is one byte longer.
    pub is_tombstone: bool,
}

impl HashPart {
    /// Returns the length of the row's key, in bytes; see [`RowKey`](crate::mvcc::hash::rows::RowKey).
    pub fn key_len(&self) -> usize {
        17 + usize::from(self.is_tombstone)
    }

    /// Returns the length of the row's key and value together, in bytes.
    pub fn row_len(&self) -> u32 {
        self.value_len + self.key_len() as u32
    }

    /// Returns the CRC-32C of some data followed by this row, given the CRC-32C `hash` of that data.
    pub fn append_to(&self, hash: u32) -> u32 {
        crc::combine(hash, self.crc, self.row_len())
    }
}

/// The previous record of a record's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Predecessor {
    /// The sequence number of the previous record.
    pub seq: Seq,
    /// Whether the previous record is a put and not a tombstone.
    pub is_live: bool,
}

impl Predecessor {
    /// Returns the predecessor of `record`, without reading it.
    pub fn of(record: &Record<'_>) -> Option<Predecessor> {
        let is_live = || record.is_tombstone() || record.fields().version > 1;
        record.prev().map(|seq| Predecessor { seq, is_live: is_live() })
    }
}

/// The hash part of one record, and the record's place in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordPart {
    /// The record's sequence number.
    pub seq: Seq,
    /// The record's main revision.
    pub main: Revision,
    /// The record that it has replaced.
    pub prev: Option<Predecessor>,
    /// The hash part.
    pub part: HashPart,
}

/// Encodes the value of one index row.
#[derive(Debug, Default)]
pub(crate) struct PartsEncoder {
    bytes: Vec<u8>,
    /// The sequence number and revision of the last entry.
    last: (u64, i64),
}

impl PartsEncoder {
    /// Appends an entry. Entries must be in the order of the history.
    pub(crate) fn push(&mut self, RecordPart { seq, main, prev, part }: RecordPart) {
        self.bytes.reserve(VALUE_INLINE_MAX.saturating_sub(self.bytes.len()));
        wire::put_varint(&mut self.bytes, seq.0 - self.last.0);
        wire::put_varint(&mut self.bytes, (main.0 - self.last.1) as u64);
        let prev = prev.map_or(0, |prev| (seq.0 - prev.seq.0) << 1 | u64::from(prev.is_live));
        wire::put_varint(&mut self.bytes, prev);
        wire::put_varint(&mut self.bytes, u64::from(part.value_len) << 1 | u64::from(part.is_tombstone));
        self.bytes.extend_from_slice(&part.crc.to_le_bytes());
        self.last = (seq.0, main.0);
    }

    /// Returns whether another entry might make the value too long to be stored in a leaf.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes.len() + ENTRY_BYTES_MAX > VALUE_INLINE_MAX
    }

    /// Returns the sequence number of the last entry, or 0 if there is none.
    pub(crate) fn last_seq(&self) -> Seq {
        Seq(self.last.0)
    }

    /// Returns the encoded entries.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// Replaces the contents of `parts` with the entries of the index row that covers record `from`, and returns the
/// row's key. Returns `None` if no part is stored for that record or any later one.
///
/// # Errors
///
/// Returns a [`CacheMiss`] if an index page must be loaded first, or if the row is malformed.
pub fn read_row<R: ReadPages>(
    index: &IndexView<'_, R>,
    from: Seq,
    parts: &mut Vec<RecordPart>,
) -> Result<Option<Seq>, CacheMiss> {
    PartRows::new(index, from).next(parts)
}

/// Reads consecutive index rows of hash parts, with only one descent from the root of the index.
pub(super) struct PartRows<'a, R>(RowScan<'a, R>);

impl<'a, R: ReadPages> PartRows<'a, R> {
    /// Starts at the row that covers record `from`.
    pub(super) fn new(index: &IndexView<'a, R>, from: Seq) -> PartRows<'a, R> {
        PartRows(index.rows_after(Table::HashPart, &[], &from.0.saturating_sub(1).to_be_bytes()))
    }

    /// Works like [`read_row`] for the next row.
    pub(super) fn next(&mut self, parts: &mut Vec<RecordPart>) -> Result<Option<Seq>, CacheMiss> {
        let Some((key, value)) = self.0.next()? else { return Ok(None) };
        parts.clear();
        let malformed = || CacheMiss::Corrupt(format!("the index row of the hash parts {key:?} is corrupt"));
        decode(key, &value, parts).map(Some).ok_or_else(malformed)
    }
}

/// Calls `each` for the records from `next` on that have a predecessor, and advances `next`, until it is past `last` or
/// the budget is used up. Some records after `last` may be visited too. A record is read only if its part is not stored.
///
/// # Errors
///
/// Returns a [`CacheMiss`] if an index page or a chunk must be loaded first. No progress is lost.
pub(crate) fn visit_predecessors<R: ReadPages>(
    view: &View<'_, R>,
    next: &mut Seq,
    last: Seq,
    budget: &mut Budget,
    mut each: impl FnMut(Seq, Predecessor),
) -> Result<(), CacheMiss> {
    let (mut rows, mut parts) = (PartRows::new(&view.index, *next), Vec::new());
    while *next <= last && budget.spend() {
        if let Some(row_last) = rows.next(&mut parts)? {
            budget.pay(parts.len() as u32);
            for part in parts.iter().filter(|part| part.seq >= *next) {
                part.prev.into_iter().for_each(|prev| each(part.seq, prev));
            }
            *next = Seq(row_last.0 + 1);
            continue;
        }
        let run = view.history.run(*next)?.expect("the history contains the records of its view");
        let end = run.end_seq;
        for record in run {
            let record = record?;
            Predecessor::of(&record).into_iter().for_each(|prev| each(record.seq(), prev));
            *next = Seq(record.seq().0 + 1);
            budget.charge(record.bytes().len());
            if !budget.spend() {
                return Ok(());
            }
        }
        *next = end;
    }
    Ok(())
}

/// Appends the entries of an index row to `parts`, and returns its key. Returns `None` if the row is malformed.
fn decode(key: &[u8], mut value: &[u8], parts: &mut Vec<RecordPart>) -> Option<Seq> {
    let last = u64::from_be_bytes(key.try_into().ok()?);
    let (mut seq, mut main) = (0u64, 0i64);
    while !value.is_empty() {
        let (seq_step, rest) = wire::read_varint(value)?;
        let (main_step, rest) = wire::read_varint(rest)?;
        let (prev, rest) = wire::read_varint(rest)?;
        let (size, rest) = wire::read_varint(rest)?;
        let (crc, rest) = rest.split_first_chunk()?;
        seq = seq.checked_add(seq_step)?;
        main = main.checked_add_unsigned(main_step)?;
        value = rest;
        let (crc, value_len) = (u32::from_le_bytes(*crc), u32::try_from(size).ok()? >> 1);
        let part = HashPart { crc, value_len, is_tombstone: size & 1 == 1 };
        let prev_seq = Seq(seq.checked_sub(prev >> 1)?);
        let prev = (prev > 1).then_some(Predecessor { seq: prev_seq, is_live: prev & 1 == 1 });
        parts.push(RecordPart { seq: Seq(seq), main: Revision(main), prev, part });
    }
    (seq <= last && last < u64::MAX).then_some(Seq(last))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn appending_a_part_equals_hashing_its_bytes() {
        for value_len in [0, 1, 238, 239, 4096, 65_519, 70_000, 17 << 20] {
            let row: Vec<u8> = (0..17 + value_len).map(|n: u32| n as u8).collect();
            let part = HashPart { crc: crc32c::crc32c(&row), value_len, is_tombstone: false };
            for hash in [0, 1, crc32c::crc32c(b"key"), u32::MAX] {
                assert_eq!(part.append_to(hash), crc32c::crc32c_append(hash, &row), "{value_len} bytes");
            }
        }
    }

    #[test]
    fn row_has_the_documented_layout() {
        let part = |seq, main, value_len, is_tombstone| {
            let part = HashPart { crc: 0x0403_0201, value_len, is_tombstone };
            let prev = is_tombstone.then_some(Predecessor { seq: Seq(300), is_live: true });
            RecordPart { seq: Seq(seq), main: Revision(main), prev, part }
        };
        let parts = [part(300, 7, 100, false), part(302, 7, 3, true)];
        let mut encoder = PartsEncoder::default();
        parts.into_iter().for_each(|part| encoder.push(part));
        assert_eq!(encoder.bytes(), [0xac, 2, 7, 0, 0xc8, 1, 1, 2, 3, 4, 2, 0, 5, 7, 1, 2, 3, 4]);
        let mut decoded = Vec::new();
        assert_eq!(decode(&305u64.to_be_bytes(), encoder.bytes(), &mut decoded), Some(Seq(305)));
        assert_eq!(decoded, parts);
        assert_eq!(decode(&301u64.to_be_bytes(), encoder.bytes(), &mut decoded), None);
        assert_eq!(decode(&305u64.to_be_bytes(), &encoder.bytes()[..17], &mut decoded), None);
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_rows_does_not_panic(key: [u8; 8], value: Vec<u8>) {
            let mut parts = Vec::new();
            decode(&key, &value, &mut parts);
            parts.iter().for_each(|record| _ = record.part.append_to(1));
        }
    }
}
