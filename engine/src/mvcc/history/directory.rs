//! The directory of finished chunks, which records where each chunk is stored and which parts of it are in
//! memory.

use std::sync::Arc;

use bytes::Bytes;
use storage::disk::FileName;

use crate::mvcc::history::chunk::RecordTable;
use crate::mvcc::history::chunk_cache::ReadCounter;
use crate::mvcc::history::obsolete::ObsoleteRecords;
use crate::types::{Revision, Seq};

/// The durable description of a finished chunk. It is stored as a row of the index's history table, keyed by
/// `first_seq`.
///
/// The first and last sequence numbers and revisions give the range that the chunk covers. Reclaim may have
/// dropped any of the records in that range.
///
/// The row value has these little-endian fields, with sizes in bytes: `segment` (8), `offset` (8), `region`
/// (4), `records` (4), `first_main` (8), `last_seq` (8), `last_main` (8), `obsolete` (4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkInfo {
    /// First sequence number that the chunk covers. This is also the row key.
    pub first_seq: Seq,
    /// Last sequence number that the chunk covers.
    pub last_seq: Seq,
    /// Revision of the record `first_seq`.
    pub first_main: Revision,
    /// Revision of the record `last_seq`.
    pub last_main: Revision,
    /// Number of the segment file that holds the chunk.
    pub segment: u64,
    /// Byte offset of the chunk in the segment file.
    pub offset: u64,
    /// Size of the chunk in the segment file, in bytes.
    pub region: u32,
    /// Number of records in the chunk, which is at least 1.
    pub records: u32,
    /// Number of those records that reclaim has counted as obsolete. If they are larger than the others, it is the
    /// number of average records that would take their space.
    pub obsolete: u32,
}

impl ChunkInfo {
    /// Size of the encoded row value, in bytes.
    pub const ROW_LEN: usize = 8 + 8 + 4 + 4 + 8 + 8 + 8 + 4;

    /// Returns the row key. It is big-endian, so that the index sorts chunks in history order.
    pub fn key(&self) -> [u8; 8] {
        self.first_seq.0.to_be_bytes()
    }

    /// Returns the row value.
    pub fn encode(&self) -> [u8; ChunkInfo::ROW_LEN] {
        let mut row = [0; ChunkInfo::ROW_LEN];
        row[..8].copy_from_slice(&self.segment.to_le_bytes());
        row[8..16].copy_from_slice(&self.offset.to_le_bytes());
        row[16..20].copy_from_slice(&self.region.to_le_bytes());
        row[20..24].copy_from_slice(&self.records.to_le_bytes());
        row[24..32].copy_from_slice(&self.first_main.0.to_le_bytes());
        row[32..40].copy_from_slice(&self.last_seq.0.to_le_bytes());
        row[40..48].copy_from_slice(&self.last_main.0.to_le_bytes());
        row[48..52].copy_from_slice(&self.obsolete.to_le_bytes());
        row
    }

    /// Decodes a row. Returns `None` if it has the wrong size or its fields are inconsistent.
    pub fn decode(key: &[u8], row: &[u8]) -> Option<ChunkInfo> {
        let row: &[u8; ChunkInfo::ROW_LEN] = row.try_into().ok()?;
        let long = |at: usize| u64::from_le_bytes(row[at..at + 8].try_into().expect("eight bytes"));
        let word = |at: usize| u32::from_le_bytes(row[at..at + 4].try_into().expect("four bytes"));
        let info = ChunkInfo {
            first_seq: Seq(u64::from_be_bytes(key.try_into().ok()?)),
            last_seq: Seq(long(32)),
            first_main: Revision(long(24) as i64),
            last_main: Revision(long(40) as i64),
            segment: long(0),
            offset: long(8),
            region: word(16),
            records: word(20),
            obsolete: word(48),
        };
        let ordered = info.first_seq <= info.last_seq && info.first_main <= info.last_main;
        let fits = RecordTable::tail_len(info.records) <= info.region as usize;
        (ordered && fits && info.records > 0 && info.obsolete <= info.records).then_some(info)
    }

    /// Estimates the bytes taken by obsolete records. The result is too high if they are smaller than the others.
    pub fn obsolete_bytes(&self) -> u64 {
        u64::from(self.region) * u64::from(self.obsolete) / u64::from(self.records)
    }

    /// Returns the offset in the chunk at which the space for records ends and the table begins.
    pub(super) fn records_end(&self) -> usize {
        self.region as usize - RecordTable::tail_len(self.records)
    }

    /// Returns the name of the segment file that holds the chunk.
    pub fn file(&self) -> FileName {
        FileName::History(self.segment)
    }
}

/// A directory entry: one finished chunk and its in-memory state.
#[derive(Clone, Debug)]
pub(crate) struct FinishedChunk {
    /// The chunk's range and location.
    pub info: ChunkInfo,
    /// The records from which [`ChunkInfo::obsolete`] is derived.
    pub obsolete: ObsoleteRecords,
    /// The chunk's record table, once it has been built or loaded.
    pub table: Option<Arc<RecordTable>>,
    /// The buffer in which the chunk was built, while the chunk is unwritten or cached.
    pub bytes: Option<Bytes>,
    /// The memory that `bytes` holds. It exceeds their length if the chunk was finished before it was full.
    pub buffer_bytes: usize,
    /// The chunk's bytes in its segment file, while they are mapped. They must be verified on every access.
    pub mapped: Option<Bytes>,
    /// Whether the write to the segment file has completed. Only then may `bytes` be evicted.
    pub written: bool,
    /// Recent reads, for the eviction policy.
    pub reads: ReadCounter,
    /// The number of cache misses on the chunk's records since it was last mapped.
    pub misses: u8,
    /// Whether an attempt to map the chunk has failed. Its records are then loaded one by one.
    pub is_unmappable: bool,
}

impl FinishedChunk {
    /// Creates the entry for a chunk that is only on disk.
    pub(crate) fn cold(info: ChunkInfo) -> FinishedChunk {
        FinishedChunk {
            info,
            obsolete: ObsoleteRecords::of(&info),
            table: None,
            bytes: None,
            buffer_bytes: info.region as usize,
            mapped: None,
            written: true,
            reads: ReadCounter::default(),
            misses: 0,
            is_unmappable: false,
        }
    }

    /// Creates the entry for a chunk that is in memory and has not been written yet.
    pub(crate) fn unwritten(info: ChunkInfo, table: RecordTable, bytes: Bytes) -> FinishedChunk {
        FinishedChunk {
            table: Some(Arc::new(table)),
            bytes: Some(bytes),
            written: false,
            ..FinishedChunk::cold(info)
        }
    }

    /// Returns the offset in the chunk and the padded length of record `seq`, or `None` if the table is not
    /// loaded or lacks it.
    pub(crate) fn extent(&self, seq: Seq) -> Option<(usize, usize)> {
        self.table.as_ref()?.extent(seq, self.info.records_end())
    }
}

/// All finished chunks, in ascending order of sequence number.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChunkDirectory {
    chunks: Vec<FinishedChunk>,
    /// The first sequence number of each chunk. Searching this compact copy touches few CPU cache lines.
    firsts: Vec<Seq>,
}

impl ChunkDirectory {
    /// Adds a chunk at the end.
    ///
    /// # Panics
    ///
    /// Panics if the chunk does not start after the end of the last one.
    pub(crate) fn push(&mut self, slot: FinishedChunk) {
        if let Some(last) = self.chunks.last() {
            assert!(
                last.info.last_seq < slot.info.first_seq,
                "chunks are out of order: {:?} before {:?}",
                last.info,
                slot.info
            );
        }
        self.firsts.push(slot.info.first_seq);
        self.chunks.push(slot);
    }

    /// Returns the number of chunks.
    pub(super) fn len(&self) -> usize {
        self.chunks.len()
    }

    /// Returns the newest finished chunk.
    pub(crate) fn last(&self) -> Option<&FinishedChunk> {
        self.chunks.last()
    }

    /// Iterates over all chunks in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &FinishedChunk> {
        self.chunks.iter()
    }

    /// Returns the first chunk that starts after sequence number `first`.
    pub(crate) fn after(&self, first: Seq) -> Option<&FinishedChunk> {
        self.chunks.get(self.chunks.partition_point(|slot| slot.info.first_seq <= first))
    }

    /// Replaces the chunks whose first sequence numbers are in `first..=last` with `replacement`, and returns
    /// the old entries.
    pub(crate) fn replace(
        &mut self,
        first: Seq,
        last: Seq,
        replacement: Option<FinishedChunk>,
    ) -> Vec<FinishedChunk> {
        let from = self.chunks.partition_point(|slot| slot.info.first_seq < first);
        let to = self.chunks.partition_point(|slot| slot.info.first_seq <= last);
        self.firsts.splice(from..to, replacement.as_ref().map(|slot| slot.info.first_seq));
        self.chunks.splice(from..to, replacement).collect()
    }

    /// Returns the chunk that covers `seq`. The record itself may have been reclaimed.
    pub(crate) fn find_by_seq(&self, seq: Seq) -> Option<&FinishedChunk> {
        let after = self.firsts.partition_point(|first| *first <= seq);
        self.chunks[..after].last().filter(|slot| seq <= slot.info.last_seq)
    }

    /// Returns the chunks that end at or after `seq`, in ascending order.
    pub(crate) fn starting_at(&self, seq: Seq) -> &[FinishedChunk] {
        &self.chunks[self.chunks.partition_point(|slot| slot.info.last_seq < seq)..]
    }

    /// Returns the chunk that covers `seq`, for modification.
    pub(crate) fn find_by_seq_mut(&mut self, seq: Seq) -> Option<&mut FinishedChunk> {
        let after = self.firsts.partition_point(|first| *first <= seq);
        self.chunks[..after].last_mut().filter(|slot| seq <= slot.info.last_seq)
    }

    /// Returns the last chunk that starts at or before `revision`.
    pub(crate) fn find_by_revision(&self, revision: Revision) -> Option<&FinishedChunk> {
        let after = self.chunks.partition_point(|slot| slot.info.first_main <= revision);
        self.chunks[..after].last()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(first: u64, last: u64) -> ChunkInfo {
        ChunkInfo {
            first_seq: Seq(first),
            last_seq: Seq(last),
            first_main: Revision(first as i64 + 1),
            last_main: Revision(last as i64 + 1),
            segment: 3,
            offset: 8192,
            region: 1 << 18,
            records: (last - first + 1) as u32,
            obsolete: 2,
        }
    }

    #[test]
    fn rows_round_trip_and_malformed_rows_are_rejected() {
        let row = info(5, 9);
        assert_eq!(ChunkInfo::decode(&row.key(), &row.encode()), Some(row));
        let malformed = ChunkInfo { last_seq: Seq(4), ..row };
        assert_eq!(ChunkInfo::decode(&malformed.key(), &malformed.encode()), None);
        assert_eq!(ChunkInfo::decode(&row.key(), &row.encode()[1..]), None);
        let malformed = ChunkInfo { obsolete: 6, ..row };
        assert_eq!(
            ChunkInfo::decode(&malformed.key(), &malformed.encode()),
            None,
            "the obsolete count exceeds the record count"
        );
        assert_eq!(row.obsolete_bytes(), (1 << 18) * 2 / 5);
    }

    #[test]
    fn rewritten_chunk_replaces_its_source_chunks() {
        let slot = |first, last| FinishedChunk::cold(info(first, last));
        let mut directory = ChunkDirectory::default();
        [(1, 10), (11, 20), (21, 30), (31, 40)]
            .iter()
            .for_each(|&(first, last)| directory.push(slot(first, last)));
        let firsts = |directory: &ChunkDirectory| {
            directory.iter().map(|slot| slot.info.first_seq.0).collect::<Vec<_>>()
        };
        assert_eq!(directory.after(Seq(11)).map(|slot| slot.info.first_seq), Some(Seq(21)));
        assert_eq!(directory.replace(Seq(11), Seq(21), Some(slot(11, 30))).len(), 2);
        assert_eq!(firsts(&directory), [1, 11, 31]);
        assert_eq!(directory.replace(Seq(1), Seq(1), None).len(), 1);
        assert_eq!(firsts(&directory), [11, 31]);
        assert!(directory.find_by_seq(Seq(4)).is_none() && directory.find_by_seq(Seq(25)).is_some());
        assert!(directory.after(Seq(31)).is_none());
    }

    #[test]
    fn chunks_are_found_by_sequence_number_and_revision() {
        let mut directory = ChunkDirectory::default();
        for (first, last) in [(1, 10), (11, 20), (31, 40)] {
            directory.push(FinishedChunk::cold(info(first, last)));
        }
        let seq = |n| directory.find_by_seq(Seq(n)).map(|slot| slot.info.first_seq.0);
        assert_eq!(
            [seq(0), seq(1), seq(20), seq(25), seq(40), seq(41)],
            [None, Some(1), Some(11), None, Some(31), None]
        );
        let main = |n| directory.find_by_revision(Revision(n)).map(|slot| slot.info.first_seq.0);
        assert_eq!([main(1), main(2), main(25), main(99)], [None, Some(1), Some(11), Some(31)]);
    }
}
