//! The on-disk format of a chunk, which is the unit in which the history is written, indexed and evicted.
//!
//! A chunk occupies a contiguous *region* of a segment file. It consists of a header, the records, and a
//! *record table* that maps each sequence number and revision to an offset:
//!
//! ```text
//!  offset        size
//!       0          4  magic "KTKC"
//!       4          2  format, 1
//!       6          2  reserved, 0
//!       8          4  reserved bytes: the distance to the next chunk of the file, a multiple of 4096
//!      12          4  CRC-32 of bytes 0..12 and 16..32
//!      16          8  sequence number of the first record
//!      24          8  main revision of the first record
//!      32          -  records, each at a multiple of 8; a length of 0 skips to the next 4 KiB block
//!       -          -  zeroes
//!  region-16-12n 12n  table: one row per record {seq - first 4, main - first 4, offset 4}, ascending
//!  region-16       4  records (n)
//!  region-12       4  CRC-32 of the table
//!  region-8        8  last sequence number
//! ```
//! All integers are little-endian. A checkpoint may write the part that is filled so far, padded to a block
//! boundary, and later records then start at the next block. The table is written only when the chunk is finished.
//! Until then it exists only in memory, and a restart rebuilds it by parsing the records of the active chunk.
//!
//! The size of the region is a multiple of 4096, and readers take it from the chunk's row in the index. A chunk is
//! finished with the fewest blocks that hold it. Its header then reserves exactly those, unless a checkpoint has
//! made the header final. In that case an unused gap follows the region.
//!
//! Reclaim and snapshot import produce chunks in the same format ([`PackedChunk`]). A rewritten chunk covers
//! the whole range of the chunks that it replaces. Its header keeps their first sequence number and revision
//! even if that record has been dropped.
//!
//! Every format keeps the magic, the format number and the CRC of the header in place, so that a chunk of
//! another format can be told from a corrupt one.

use std::sync::Arc;

use bytes::Bytes;
use storage::disk::BLOCK_SIZE;
use storage::pager;

use crate::mvcc::history::record::{self, CorruptRecord, NewRecord, Record};
use crate::types::{Revision, Seq};

/// Default size up to which a chunk is filled, in bytes. A record that does not fit starts a larger chunk.
pub(crate) const DEFAULT_CHUNK_BYTES: usize = 256 * 1024;

/// The size of a chunk's header, in bytes.
pub(super) const HEADER_LEN: usize = 32;
const TRAILER_LEN: usize = 16;
const ROW_LEN: usize = 12;
const MAGIC: [u8; 4] = *b"KTKC";
const FORMAT: u16 = 1;
const _: () =
    assert!(DEFAULT_CHUNK_BYTES.is_multiple_of(BLOCK_SIZE) && HEADER_LEN.is_multiple_of(record::ALIGN));

/// The reason why the active chunk of a checkpoint cannot be reopened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    /// The data is too short for a header, or does not start with the magic number.
    #[error("the data is not a history chunk")]
    NotAChunk,
    /// The header is intact, and names a format that this version cannot read.
    #[error(
        "it has format {0}, but this version of Kontiki supports only format {FORMAT}; use the version that \
         wrote it"
    )]
    UnknownFormat(u16),
    /// The header's checksum does not match.
    #[error("checksum mismatch in the chunk header")]
    HeaderChecksum,
    /// The data ends before all expected records were read.
    #[error("the record at byte {offset} of the chunk is missing")]
    MissingRecord {
        /// Byte offset in the chunk at which the record should start.
        offset: usize,
    },
    /// A record failed validation.
    #[error("the record at byte {offset} of the chunk is corrupt: {reason}")]
    InvalidRecord {
        /// Byte offset of the record in the chunk.
        offset: usize,
        /// The check that failed.
        reason: CorruptRecord,
    },
    /// A valid record has an unexpected sequence number or revision.
    #[error("record {seq} of revision {revision} is out of sequence at byte {offset} of the chunk")]
    OutOfSequence {
        /// Byte offset of the record in the chunk.
        offset: usize,
        /// The sequence number in the record.
        seq: Seq,
        /// The revision in the record.
        revision: Revision,
    },
}

/// One row of a [`RecordTable`]. The sequence number and revision are stored relative to the first ones of
/// the chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordRow {
    seq: u32,
    main: u32,
    /// Byte offset of the record in its chunk.
    pub offset: u32,
}

/// The index of one chunk: the sequence number, revision and offset of each record, in ascending order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordTable {
    first_seq: Seq,
    first_main: Revision,
    rows: Vec<RecordRow>,
}

impl RecordTable {
    pub(super) fn new(first_seq: Seq, first_main: Revision) -> RecordTable {
        RecordTable { first_seq, first_main, rows: Vec::new() }
    }

    /// Returns the first sequence number that the chunk covers. That record itself may have been reclaimed.
    pub fn first_seq(&self) -> Seq {
        self.first_seq
    }

    /// Returns the revision that belongs to [`RecordTable::first_seq`].
    pub fn first_main(&self) -> Revision {
        self.first_main
    }

    /// Returns the number of records in the chunk.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns whether the chunk has no records.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the offset and padded length of record `seq`, or `None` if the chunk does not contain it.
    ///
    /// `end` is the offset at which the record area ends, which bounds the last record.
    pub fn extent(&self, seq: Seq, end: usize) -> Option<(usize, usize)> {
        self.position_of(seq).map(|position| self.extent_at(position, end))
    }

    /// Works like [`RecordTable::extent`] for the row at `position`.
    pub(super) fn extent_at(&self, position: usize, end: usize) -> (usize, usize) {
        let row = self.rows[position];
        let until = self.rows.get(position + 1).map_or(end, |other| other.offset as usize);
        // A corrupt row may point past `end`. The length is then 0, and parsing the record reports the
        // corruption.
        (row.offset as usize, until.saturating_sub(row.offset as usize))
    }

    /// Returns the sequence number of the last record, or [`RecordTable::first_seq`] if the table is empty.
    pub fn last_seq(&self) -> Seq {
        Seq(self.first_seq.0 + u64::from(self.rows.last().map_or(0, |row| row.seq)))
    }

    /// Returns the row of record `seq`, or `None` if the chunk does not contain it.
    pub fn find(&self, seq: Seq) -> Option<&RecordRow> {
        self.position_of(seq).map(|at| &self.rows[at])
    }

    /// Starts moving the rows that bound record `seq` into the CPU's cache, assuming that the chunk has no gaps.
    pub fn prefetch_row(&self, seq: Seq) {
        let at = seq.0.saturating_sub(self.first_seq.0) as usize;
        pager::prefetch(self.rows.get(at..self.rows.len().min(at + 2)).unwrap_or_default());
    }

    /// Returns the position of the row of record `seq`, or `None` if the chunk does not contain it.
    pub(super) fn position_of(&self, seq: Seq) -> Option<usize> {
        let delta = u32::try_from(seq.0.checked_sub(self.first_seq.0)?).ok()?;
        // Unless reclaim has left gaps in the chunk, the row's position equals its relative sequence number.
        match self.rows.get(delta as usize) {
            Some(row) if row.seq == delta => Some(delta as usize),
            _ => self.rows.binary_search_by_key(&delta, |row| row.seq).ok(),
        }
    }

    /// Returns the rows of all records with a sequence number of at least `seq`.
    pub fn rows_from(&self, seq: Seq) -> &[RecordRow] {
        &self.rows[self.position(seq)..]
    }

    /// Returns the position of the first row with a sequence number of at least `seq`.
    pub fn position(&self, seq: Seq) -> usize {
        let delta = seq.0.saturating_sub(self.first_seq.0);
        self.rows.partition_point(|row| u64::from(row.seq) < delta)
    }

    /// Returns the sequence number, revision and offset in the row at `position`, or `None` past the last
    /// row.
    pub fn row(&self, position: usize) -> Option<(Seq, Revision, usize)> {
        let row = self.rows.get(position)?;
        let seq = Seq(self.first_seq.0 + u64::from(row.seq));
        Some((seq, Revision(self.first_main.0 + i64::from(row.main)), row.offset as usize))
    }

    /// Returns the last record with a revision of at most `revision`, or `None` if all records are newer.
    pub fn last_at(&self, revision: Revision) -> Option<Seq> {
        let delta = revision.0.checked_sub(self.first_main.0).filter(|d| *d >= 0)?;
        let after = self.rows.partition_point(|row| i64::from(row.main) <= delta);
        after.checked_sub(1).map(|at| Seq(self.first_seq.0 + u64::from(self.rows[at].seq)))
    }

    fn push(&mut self, seq: Seq, main: Revision, offset: usize) {
        let narrow = |n: u64, what: &str| {
            u32::try_from(n)
                .unwrap_or_else(|_| panic!("{what} {n} does not fit in a row of the record table"))
        };
        self.rows.push(RecordRow {
            seq: narrow(seq.0 - self.first_seq.0, "sequence number"),
            main: narrow((main.0 - self.first_main.0) as u64, "revision"),
            offset: narrow(offset as u64, "offset"),
        });
    }

    fn encoded_len(&self) -> usize {
        self.rows.len() * ROW_LEN + TRAILER_LEN
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        for row in &self.rows {
            out.extend_from_slice(&row.seq.to_le_bytes());
            out.extend_from_slice(&row.main.to_le_bytes());
            out.extend_from_slice(&row.offset.to_le_bytes());
        }
        let crc = crc32fast::hash(&out[start..]);
        out.extend_from_slice(&(self.rows.len() as u32).to_le_bytes());
        out.extend_from_slice(&crc.to_le_bytes());
        out.extend_from_slice(&self.last_seq().0.to_le_bytes());
    }

    /// Returns the encoded size of a table of `records` rows, including the trailer, in bytes.
    pub fn tail_len(records: u32) -> usize {
        records as usize * ROW_LEN + TRAILER_LEN
    }

    /// Parses a table from the last [`RecordTable::tail_len`] bytes of a chunk.
    ///
    /// Returns `None` if the length, the checksum, the order of the rows or the last sequence number is
    /// wrong.
    pub fn parse(tail: &[u8], first_seq: Seq, first_main: Revision) -> Option<RecordTable> {
        let (body, trailer) = tail.split_at_checked(tail.len().checked_sub(TRAILER_LEN)?)?;
        let count = u32::from_le_bytes(trailer[..4].try_into().ok()?);
        let crc = u32::from_le_bytes(trailer[4..8].try_into().ok()?);
        if body.len() != count as usize * ROW_LEN || crc32fast::hash(body) != crc {
            return None;
        }
        let word =
            |row: &[u8], at: usize| u32::from_le_bytes(row[at..at + 4].try_into().expect("four bytes"));
        let rows = body
            .chunks_exact(ROW_LEN)
            .map(|row| RecordRow { seq: word(row, 0), main: word(row, 4), offset: word(row, 8) })
            .collect::<Vec<_>>();
        if !rows.is_sorted_by(|a, b| a.seq < b.seq && a.main <= b.main && a.offset < b.offset) {
            return None;
        }
        let table = RecordTable { first_seq, first_main, rows };
        (table.last_seq().0.to_le_bytes() == trailer[8..16]).then_some(table)
    }
}

/// The chunk that new records are appended to. Its buffer has the same layout as the chunk will have on disk.
#[derive(Debug)]
pub struct ActiveChunk {
    bytes: Vec<u8>,
    table: RecordTable,
    region: usize,
    /// Whether the last record still lacks its checksum.
    has_unsealed_record: bool,
}

impl ActiveChunk {
    /// Creates an empty chunk that reuses the buffer `bytes`.
    ///
    /// The chunk's size is `default_size` bytes, or more if the first record, of `first_len` bytes, needs it.
    pub fn new(
        mut bytes: Vec<u8>,
        first_seq: Seq,
        first_main: Revision,
        first_len: usize,
        default_size: usize,
    ) -> ActiveChunk {
        let needed = HEADER_LEN + first_len.next_multiple_of(record::ALIGN) + ROW_LEN + TRAILER_LEN;
        let region = needed.next_multiple_of(BLOCK_SIZE).max(default_size);
        bytes.clear();
        bytes.reserve(region);
        let table = RecordTable::new(first_seq, first_main);
        bytes.extend_from_slice(&header(region, &table));
        ActiveChunk { bytes, table, region, has_unsealed_record: false }
    }

    /// Rebuilds the active chunk of a checkpoint.
    ///
    /// `bytes` is the start of the chunk's region as the checkpoint wrote it, and `records` is the number of
    /// records that the checkpoint says it contains.
    ///
    /// # Errors
    ///
    /// Returns a [`ChunkError`] if the header is invalid, or if one of the records is missing, corrupt or out
    /// of sequence.
    pub fn reopen(bytes: Vec<u8>, records: u32) -> Result<ActiveChunk, ChunkError> {
        let (region, first_seq, first_main) = parse_header(&bytes)?;
        let mut active = ActiveChunk {
            bytes,
            table: RecordTable::new(first_seq, first_main),
            region,
            has_unsealed_record: false,
        };
        let mut at = HEADER_LEN;
        while active.table.rows.len() < records as usize {
            at = skip_padding(&active.bytes, at);
            let rest = active.bytes.get(at..).ok_or(ChunkError::MissingRecord { offset: at })?;
            let record =
                Record::parse(rest).map_err(|reason| ChunkError::InvalidRecord { offset: at, reason })?;
            let (seq, main, len) = (record.seq(), record.main(), record.padded_len());
            let is_in_sequence = first_seq.0.checked_add(active.table.rows.len() as u64) == Some(seq.0);
            let span = main.0.checked_sub(first_main.0).map(u32::try_from);
            if !is_in_sequence || !matches!(span, Some(Ok(_))) {
                return Err(ChunkError::OutOfSequence { offset: at, seq, revision: main });
            }
            active.table.push(seq, main, at);
            at += len;
        }
        Ok(active)
    }

    /// Returns the size that the header reserves in the segment file, in bytes. The chunk cannot grow beyond it.
    pub fn region(&self) -> usize {
        self.region
    }

    /// Returns the size of the fewest blocks that hold the records and their table, in bytes.
    fn needed_bytes(&self) -> usize {
        (self.bytes.len() + self.table.encoded_len()).next_multiple_of(BLOCK_SIZE)
    }

    /// Makes the header reserve only the blocks that the chunk needs now. No checkpoint may have written the header.
    pub(super) fn release_unused_blocks(&mut self) {
        self.region = self.needed_bytes();
        self.bytes[..HEADER_LEN].copy_from_slice(&header(self.region, &self.table));
    }

    /// Returns the number of bytes used so far by the header, the records and padding.
    pub fn filled(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the table of the records appended so far.
    pub fn table(&self) -> &RecordTable {
        &self.table
    }

    /// Returns the number of records appended so far.
    pub fn records(&self) -> u32 {
        self.table.len() as u32
    }

    /// Returns whether a record of `len` bytes at revision `main` still fits, together with its table row.
    pub fn fits(&self, len: usize, main: Revision) -> bool {
        let filled =
            self.bytes.len() + len.next_multiple_of(record::ALIGN) + self.table.encoded_len() + ROW_LEN;
        filled <= self.region && main.0 - self.table.first_main.0 <= i64::from(u32::MAX)
    }

    /// Appends a record. It has no checksum until [`ActiveChunk::seal_record`] or the next append.
    ///
    /// # Panics
    ///
    /// Panics if the record does not fit; see [`ActiveChunk::fits`].
    pub fn append(&mut self, seq: Seq, jump: Option<Seq>, new: &NewRecord<'_>) {
        self.seal_record(false);
        self.table.push(seq, new.main, self.bytes.len());
        record::encode(&mut self.bytes, seq, jump, new);
        self.has_unsealed_record = true;
        assert!(
            self.bytes.len() + self.table.encoded_len() <= self.region,
            "record {seq} overflows its chunk"
        );
    }

    /// Writes the checksum of the newest record, if it has none yet. `last` marks the record as the end of
    /// its transaction.
    pub fn seal_record(&mut self, last: bool) {
        if self.has_unsealed_record {
            self.has_unsealed_record = false;
            let row = self.table.rows.last().expect("an unsealed record has a row");
            record::seal(&mut self.bytes[row.offset as usize..], last);
        }
    }

    /// Pads the chunk with zeroes to a block boundary and returns the bytes from offset `from` on.
    ///
    /// A checkpoint writes these bytes. The padding ensures that their blocks never have to be written again.
    ///
    /// # Panics
    ///
    /// Panics if the last record is not sealed.
    pub fn pad(&mut self, from: usize) -> &[u8] {
        assert!(!self.has_unsealed_record, "cannot pad a chunk whose last record is not sealed");
        // The caller has checked `is_nearly_full`, so the table still fits after the padding.
        let padded = self.bytes.len().next_multiple_of(BLOCK_SIZE).min(self.region);
        self.bytes.resize(padded, 0);
        &self.bytes[from..]
    }

    /// Returns whether padding would leave less than one block free besides the table. A checkpoint then
    /// finishes the chunk instead of padding it.
    pub fn is_nearly_full(&self) -> bool {
        self.bytes.len().next_multiple_of(BLOCK_SIZE) + self.table.encoded_len() + BLOCK_SIZE > self.region
    }

    /// Appends the table, and returns the bytes of the finished chunk together with the table. They may be fewer than
    /// the header reserves.
    ///
    /// # Panics
    ///
    /// Panics if the last record is not sealed.
    pub fn finish(mut self) -> (Vec<u8>, RecordTable) {
        assert!(!self.has_unsealed_record, "cannot finish a chunk whose last record is not sealed");
        let (len, first_seq) = (self.needed_bytes(), self.table.first_seq);
        assert!(len <= self.region, "chunk {first_seq} needs {len} bytes, but reserves {}", self.region);
        self.bytes.resize(len - self.table.encoded_len(), 0);
        self.table.encode(&mut self.bytes);
        // The table stays in memory for as long as the chunk exists, so release its excess capacity.
        self.table.rows.shrink_to_fit();
        (self.bytes, self.table)
    }

    /// Returns the header and the records appended so far.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns a copy of everything that was appended after the first `bytes` bytes and the first `rows`
    /// rows.
    ///
    /// # Panics
    ///
    /// Panics if the last record is not sealed.
    pub(crate) fn appended_since(&self, bytes: usize, rows: usize) -> ChunkAppend {
        assert!(!self.has_unsealed_record, "cannot copy from a chunk whose last record is not sealed");
        ChunkAppend {
            first_seq: self.table.first_seq,
            first_main: self.table.first_main,
            region: self.region,
            at: bytes,
            bytes: Bytes::copy_from_slice(&self.bytes[bytes..]),
            rows: self.table.rows[rows..].into(),
        }
    }

    /// Returns the record that `row` points to. The row must come from this chunk's table.
    pub fn record(&self, row: &RecordRow) -> Record<'_> {
        Record::trusted(&self.bytes[row.offset as usize..])
    }
}

/// Bytes and table rows that were appended to the active chunk. Frontend threads use them to update their
/// copy of it.
#[derive(Clone, Debug)]
pub(crate) struct ChunkAppend {
    first_seq: Seq,
    first_main: Revision,
    region: usize,
    /// Offset of `bytes` in the chunk.
    at: usize,
    bytes: Bytes,
    rows: Arc<[RecordRow]>,
}

impl ChunkAppend {
    /// Appends the new data to `copy` and returns it. Pass `None` for the first append of a chunk.
    ///
    /// # Panics
    ///
    /// Panics if `copy` is a different chunk, or does not end where this append starts.
    pub(crate) fn apply_to(self, copy: Option<ActiveChunk>) -> ActiveChunk {
        let begin = || ActiveChunk {
            bytes: Vec::with_capacity(self.region),
            table: RecordTable::new(self.first_seq, self.first_main),
            region: self.region,
            has_unsealed_record: false,
        };
        let mut active = copy.unwrap_or_else(begin);
        assert_eq!(
            (self.first_seq, self.at),
            (active.table.first_seq, active.bytes.len()),
            "the append belongs to another chunk or is out of order"
        );
        active.bytes.extend_from_slice(&self.bytes);
        active.table.rows.extend_from_slice(&self.rows);
        active
    }
}

/// A chunk that is built by copying existing records, during reclaim or snapshot import.
///
/// The sequence numbers may have gaps, and the region is only as large as its contents need.
#[derive(Debug)]
pub(crate) struct PackedChunk {
    bytes: Vec<u8>,
    /// The offset of the chunk in `bytes`.
    start: usize,
    table: RecordTable,
}

impl PackedChunk {
    /// Creates an empty chunk that covers the history from record `first_seq` at revision `first_main` on.
    pub(crate) fn new(first_seq: Seq, first_main: Revision) -> PackedChunk {
        PackedChunk::after(Vec::new(), first_seq, first_main)
    }

    /// Works like [`PackedChunk::new`], but builds the chunk at the end of `bytes`, so that several chunks can be
    /// written together without a copy.
    ///
    /// # Panics
    ///
    /// Panics if `bytes` does not consist of whole blocks.
    pub(crate) fn after(mut bytes: Vec<u8>, first_seq: Seq, first_main: Revision) -> PackedChunk {
        let start = bytes.len();
        assert!(
            start.is_multiple_of(BLOCK_SIZE),
            "chunk {first_seq} would start at unaligned offset {start}"
        );
        bytes.resize(start + HEADER_LEN, 0);
        PackedChunk { bytes, start, table: RecordTable::new(first_seq, first_main) }
    }

    /// Returns the size that the chunk would take in a segment file if it were finished now, in bytes.
    pub(crate) fn region(&self) -> usize {
        (self.bytes.len() - self.start + self.table.encoded_len()).next_multiple_of(BLOCK_SIZE)
    }

    /// Returns the number of records added so far.
    pub(crate) fn records(&self) -> u32 {
        self.table.len() as u32
    }

    /// Returns whether record `seq` has been added.
    pub(crate) fn contains(&self, seq: Seq) -> bool {
        self.table.find(seq).is_some()
    }

    /// Returns whether a table row can represent `seq` and `main`. Rows store 32-bit distances from the start
    /// of the chunk.
    pub(crate) fn can_index(&self, seq: Seq, main: Revision) -> bool {
        seq.0 - self.table.first_seq.0 <= u64::from(u32::MAX)
            && main.0 - self.table.first_main.0 <= i64::from(u32::MAX)
    }

    /// Appends a copy of `record`. Records must be added in ascending order.
    ///
    /// # Panics
    ///
    /// Panics if [`PackedChunk::can_index`] is false for the record.
    pub(crate) fn push(&mut self, record: &Record<'_>) {
        self.table.push(record.seq(), record.main(), self.bytes.len() - self.start);
        self.bytes.extend_from_slice(record.bytes());
        self.bytes.resize(self.bytes.len().next_multiple_of(record::ALIGN), 0);
    }

    /// Writes the header and the table, and returns the bytes of the whole region together with the table. The region
    /// follows the bytes that were passed to [`PackedChunk::after`].
    pub(crate) fn finish(mut self) -> (Vec<u8>, RecordTable) {
        let region = self.region();
        self.bytes.resize(self.start + region - self.table.encoded_len(), 0);
        self.table.encode(&mut self.bytes);
        self.bytes[self.start..][..HEADER_LEN].copy_from_slice(&header(region, &self.table));
        (self.bytes, self.table)
    }
}

/// Returns the offset of the next record at or after `at`. A length of 0 means that the rest of the block is
/// padding.
fn skip_padding(bytes: &[u8], at: usize) -> usize {
    let starts_here = bytes.get(at..at + 4).is_some_and(|word| word != [0; 4]);
    if starts_here || at.is_multiple_of(BLOCK_SIZE) { at } else { at.next_multiple_of(BLOCK_SIZE) }
}

/// Returns the header of the chunk that has `table` and reserves `region` bytes.
fn header(region: usize, table: &RecordTable) -> [u8; HEADER_LEN] {
    let mut out = [0; HEADER_LEN];
    out[..4].copy_from_slice(&MAGIC);
    out[4..6].copy_from_slice(&FORMAT.to_le_bytes());
    out[8..12].copy_from_slice(&u32::try_from(region).expect("a chunk is smaller than 4 GiB").to_le_bytes());
    out[16..24].copy_from_slice(&table.first_seq.0.to_le_bytes());
    out[24..].copy_from_slice(&table.first_main.0.to_le_bytes());
    let crc = header_crc(&out);
    out[12..16].copy_from_slice(&crc.to_le_bytes());
    out
}

fn header_crc(bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..12]);
    hasher.update(&bytes[16..HEADER_LEN]);
    hasher.finalize()
}

/// Returns the reserved bytes, first sequence number and first revision from a chunk header.
pub(super) fn parse_header(bytes: &[u8]) -> Result<(usize, Seq, Revision), ChunkError> {
    if bytes.len() < HEADER_LEN || bytes[..4] != MAGIC {
        return Err(ChunkError::NotAChunk);
    }
    let word = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
    let long = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
    if header_crc(bytes) != word(12) {
        return Err(ChunkError::HeaderChecksum);
    }
    let format = u16::from_le_bytes([bytes[4], bytes[5]]);
    if format != FORMAT {
        return Err(ChunkError::UnknownFormat(format));
    }
    Ok((word(8) as usize, Seq(long(16)), Revision(long(24) as i64)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::history::record::Change;
    use crate::types::LeaseId;

    fn put(main: i64, value: &[u8]) -> NewRecord<'_> {
        let change = Change::Put { value, created: Revision(2), version: 1, lease: LeaseId::NONE };
        NewRecord { main: Revision(main), sub: 0, prev: None, key: b"key", change }
    }

    fn filled(records: u64) -> ActiveChunk {
        let mut active = ActiveChunk::new(Vec::new(), Seq(10), Revision(5), 100, DEFAULT_CHUNK_BYTES);
        for n in 0..records {
            active.append(Seq(10 + n), None, &put(5 + n as i64, b"value"));
        }
        active.seal_record(true);
        active
    }

    #[test]
    fn finished_chunk_finds_records_by_sequence_number_and_revision() {
        let (bytes, table) = filled(100).finish();
        assert_eq!(bytes.len(), 3 * BLOCK_SIZE, "each record takes 72 bytes and a row");
        let tail = &bytes[bytes.len() - RecordTable::tail_len(100)..];
        let read = RecordTable::parse(tail, Seq(10), Revision(5)).unwrap();
        assert_eq!(read, table);
        for n in 0..100 {
            let row = read.find(Seq(10 + n)).unwrap();
            let record = Record::parse(&bytes[row.offset as usize..]).unwrap();
            assert_eq!((record.seq(), record.main()), (Seq(10 + n), Revision(5 + n as i64)));
            assert_eq!(read.last_at(Revision(5 + n as i64)), Some(Seq(10 + n)));
        }
        assert_eq!((read.find(Seq(9)), read.find(Seq(110))), (None, None));
        assert_eq!((read.last_at(Revision(4)), read.last_at(Revision(999))), (None, Some(Seq(109))));
    }

    #[test]
    fn active_chunk_reopens_across_checkpoint_padding() {
        let mut active = filled(3);
        active.pad(0);
        active.append(Seq(13), None, &put(8, b"later"));
        active.seal_record(true);
        let bytes = active.pad(0).to_vec();
        let reopened = ActiveChunk::reopen(bytes.clone(), 4).unwrap();
        assert_eq!(reopened.table(), active.table());
        assert_eq!(reopened.filled(), active.filled());
        assert!(ActiveChunk::reopen(bytes.clone(), 5).is_err(), "a fifth record was never written");
        let mut corrupt = bytes;
        corrupt[60] ^= 1;
        assert!(ActiveChunk::reopen(corrupt, 4).is_err());
    }

    #[test]
    fn oversized_record_gets_a_larger_chunk() {
        let value = vec![7; 3 << 20];
        let mut active =
            ActiveChunk::new(Vec::new(), Seq(1), Revision(2), value.len() + 100, DEFAULT_CHUNK_BYTES);
        assert!(active.region() > 3 << 20);
        assert!(active.fits(value.len() + 60, Revision(2)));
        active.append(Seq(1), None, &put(2, &value));
        active.seal_record(true);
        let (bytes, table) = active.finish();
        let row = table.find(Seq(1)).unwrap();
        assert_eq!(Record::parse(&bytes[row.offset as usize..]).unwrap().fields().value, value);
    }

    #[test]
    fn chunk_fills_its_region_without_overflowing() {
        let mut active = filled(0);
        let (value, mut n) = (vec![1; 900], 0);
        while active.fits(record::HEADER_LEN + put(5 + n, &value).wire_len(), Revision(5 + n)) {
            active.append(Seq(10 + n as u64), None, &put(5 + n, &value));
            n += 1;
        }
        active.seal_record(true);
        assert!(active.is_nearly_full());
        assert!(active.filled() + active.table().encoded_len() > DEFAULT_CHUNK_BYTES - 1100);
        active.finish();
    }

    #[test]
    fn packed_chunk_finds_records_despite_gaps() {
        let (bytes, table) = filled(100).finish();
        let kept: Vec<u64> = (0..100).filter(|n| n % 7 == 3).collect();
        let mut packed = PackedChunk::new(Seq(10), Revision(5));
        for n in &kept {
            let (_, _, offset) = table.row(*n as usize).unwrap();
            packed.push(&Record::parse(&bytes[offset..]).unwrap());
        }
        let (region, records) = (packed.region(), packed.records());
        let (bytes, written) = packed.finish();
        assert_eq!((bytes.len(), region % BLOCK_SIZE), (region, 0));
        let table =
            RecordTable::parse(&bytes[region - RecordTable::tail_len(records)..], Seq(10), Revision(5))
                .unwrap();
        assert_eq!(table, written);
        for n in 0..100 {
            let found =
                table.find(Seq(10 + n)).map(|row| Record::parse(&bytes[row.offset as usize..]).unwrap());
            assert_eq!(found.map(|record| record.seq()), kept.contains(&n).then_some(Seq(10 + n)));
            let position = table.position(Seq(10 + n));
            let next = kept.iter().find(|kept| **kept >= n).map(|kept| Seq(10 + kept));
            assert_eq!(table.row(position).map(|(seq, _, _)| seq), next);
        }
        assert_eq!(table.last_at(Revision(7)), None, "the first records that the chunk covers were dropped");
        assert_eq!(parse_header(&bytes), Ok((region, Seq(10), Revision(5))));
    }

    #[test]
    fn unknown_format_is_rejected_with_a_remedy() {
        let mut active = filled(1);
        let mut bytes = active.pad(0).to_vec();
        bytes[4] = 99;
        assert_eq!(parse_header(&bytes), Err(ChunkError::HeaderChecksum));
        let crc = header_crc(&bytes);
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        let error = ActiveChunk::reopen(bytes, 1).unwrap_err().to_string();
        assert!(error.contains("format 99") && error.contains("the version that wrote it"), "{error}");
    }
}
