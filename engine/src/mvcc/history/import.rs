//! Builds a new history from an ordered stream of records, such as a Raft snapshot or a snapshot file that is
//! being restored.
//!
//! The records are written to new segment files. Nothing references those files until a checkpoint contains
//! their chunk rows, so if the process crashes first, the next start deletes them.

use std::collections::VecDeque;

use bytes::Bytes;
use storage::disk::{BLOCK_SIZE, Durability, FileName, Op};

use super::HistoryConfig;
use super::chunk::PackedChunk;
use super::directory::ChunkInfo;
use super::record::Record;
use crate::types::{Revision, Seq};

/// Number of chunks combined into one write, because each write costs a round trip to a background thread.
const CHUNKS_PER_WRITE: usize = 4;

/// Packs records into chunks and produces the disk operations that write them.
///
/// The caller must perform the operations one at a time, in order.
#[derive(Debug)]
pub struct HistoryImporter {
    config: HistoryConfig,
    durability: Durability,
    /// Segment number and offset of the next chunk.
    segment: u64,
    offset: u64,
    packed: Option<PackedChunk>,
    /// Finished chunks that are not part of a write yet. They end at `offset`. The next chunk takes this buffer, and
    /// is built at its end.
    write_buffer: Vec<u8>,
    last: (Seq, Revision),
    chunks: Vec<ChunkInfo>,
    ops: VecDeque<Op>,
}

impl HistoryImporter {
    /// Creates an importer that writes segments numbered from `segment` on, using writes with the given
    /// `durability`.
    ///
    /// None of those segment files may exist yet.
    pub fn new(config: HistoryConfig, segment: u64, durability: Durability) -> HistoryImporter {
        let last = (Seq(0), Revision::INITIAL);
        HistoryImporter {
            config,
            durability,
            segment,
            offset: 0,
            packed: None,
            write_buffer: Vec::new(),
            last,
            chunks: Vec::new(),
            ops: VecDeque::new(),
        }
    }

    /// Adds the next record. Returns `false` and changes nothing if the record is out of order.
    #[must_use]
    pub fn add(&mut self, record: &Record<'_>) -> bool {
        let (seq, main) = (record.seq(), record.main());
        if seq <= self.last.0 || main < self.last.1 {
            return false;
        }
        let chunk_bytes = self.config.chunk_bytes;
        let is_full = |packed: &PackedChunk| {
            packed.region() + record.padded_len() > chunk_bytes || !packed.can_index(seq, main)
        };
        if self.packed.as_ref().is_some_and(is_full) {
            self.end_chunk();
        }
        let begin = || {
            let mut buffer = std::mem::take(&mut self.write_buffer);
            buffer.reserve_exact((CHUNKS_PER_WRITE * chunk_bytes + BLOCK_SIZE).saturating_sub(buffer.len()));
            PackedChunk::after(buffer, seq, main)
        };
        self.packed.get_or_insert_with(begin).push(record);
        self.last = (seq, main);
        true
    }

    /// Ends the import. The history is durable once all remaining operations have completed.
    pub fn end(&mut self) {
        self.end_chunk();
        self.end_file();
    }

    /// Returns the next disk operation to perform, if any.
    pub fn poll(&mut self) -> Option<Op> {
        self.ops.pop_front()
    }

    /// Returns the chunks finished so far. The caller stores them as rows of the new index.
    pub fn chunks(&self) -> &[ChunkInfo] {
        &self.chunks
    }

    /// Returns the segment files that the operations produced so far create.
    pub fn files(&self) -> impl Iterator<Item = FileName> {
        self.chunks.iter().filter(|info| info.offset == 0).map(ChunkInfo::file)
    }

    fn end_chunk(&mut self) {
        let Some(packed) = self.packed.take() else { return };
        let region = packed.region();
        let (buffer, table) = packed.finish();
        self.write_buffer = buffer;
        if self.offset + region as u64 > self.config.segment_bytes {
            let chunk = self.write_buffer.split_off(self.write_buffer.len() - region);
            self.end_file();
            self.write_buffer = chunk;
        }
        let info = ChunkInfo {
            first_seq: table.first_seq(),
            last_seq: self.last.0,
            first_main: table.first_main(),
            last_main: self.last.1,
            segment: self.segment,
            offset: self.offset,
            region: region as u32,
            records: table.len() as u32,
            obsolete: 0,
        };
        self.ops.extend((info.offset == 0).then_some(Op::Create { file: info.file(), len: 0 }));
        self.offset += u64::from(info.region);
        self.chunks.push(info);
        if self.write_buffer.len() > (CHUNKS_PER_WRITE - 1) * self.config.chunk_bytes {
            self.write();
        }
    }

    fn write(&mut self) {
        let data = Bytes::from(std::mem::take(&mut self.write_buffer));
        if !data.is_empty() {
            let (file, offset) = (FileName::History(self.segment), self.offset - data.len() as u64);
            self.ops.push_back(Op::Write { file, offset, data, durability: self.durability });
        }
    }

    fn end_file(&mut self) {
        if self.offset > 0 {
            self.write();
            self.ops.push_back(Op::Sync { file: FileName::History(self.segment) });
            self.segment += 1;
            self.offset = 0;
        }
    }
}
