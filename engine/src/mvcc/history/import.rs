//! Records from elsewhere, in order, into files of their own: the history of a leader's state, or of a snapshot.
//!
//! Nothing names these files until a checkpoint has their rows, so that a start takes them for strays.

use std::collections::VecDeque;

use bytes::Bytes;

use super::Config;
use super::chunk::Packed;
use super::directory::ChunkInfo;
use super::record::Record;
use crate::disk::{Durability, FileName, Op};
use crate::types::{Revision, Seq};

/// Chunks in one write. Each write is a way to a thread and back.
const GATHERED: usize = 4;

/// A history being written. Its operations are carried out one after the other.
#[derive(Debug)]
pub struct Import {
    config: Config,
    durability: Durability,
    /// Where the next chunk goes.
    segment: u64,
    offset: u64,
    packed: Option<Packed>,
    /// Chunks that end there, and are in no write yet.
    gathered: Vec<u8>,
    last: (Seq, Revision),
    chunks: Vec<ChunkInfo>,
    ops: VecDeque<Op>,
}

impl Import {
    /// Into files from number `segment` on, none of which is there, by writes of this `durability`.
    pub fn new(config: Config, segment: u64, durability: Durability) -> Import {
        let last = (Seq(0), Revision::INITIAL);
        Import {
            config,
            durability,
            segment,
            offset: 0,
            packed: None,
            gathered: Vec::new(),
            last,
            chunks: Vec::new(),
            ops: VecDeque::new(),
        }
    }

    /// Takes the next record. False, and nothing happens, if it does not come behind the last.
    #[must_use]
    pub fn add(&mut self, record: &Record<'_>) -> bool {
        let (seq, main) = (record.seq(), record.main());
        if seq <= self.last.0 || main < self.last.1 {
            return false;
        }
        let chunk_bytes = self.config.chunk_bytes;
        let is_full = |packed: &Packed| {
            packed.region() + record.padded_len() > chunk_bytes || !packed.reaches(seq, main)
        };
        if self.packed.as_ref().is_some_and(is_full) {
            self.end_chunk();
        }
        self.packed.get_or_insert_with(|| Packed::new(seq, main).with_room(chunk_bytes)).push(record);
        self.last = (seq, main);
        true
    }

    /// No record follows: all is durable with the last operation.
    pub fn end(&mut self) {
        self.end_chunk();
        self.end_file();
    }

    /// The next operation.
    pub fn poll(&mut self) -> Option<Op> {
        self.ops.pop_front()
    }

    /// The rows of the chunks so far.
    pub fn chunks(&self) -> &[ChunkInfo] {
        &self.chunks
    }

    /// The files that operations so far make.
    pub fn files(&self) -> impl Iterator<Item = FileName> {
        self.chunks.iter().filter(|info| info.offset == 0).map(ChunkInfo::file)
    }

    fn end_chunk(&mut self) {
        let Some(packed) = self.packed.take() else { return };
        let (bytes, table) = packed.finish();
        if self.offset + bytes.len() as u64 > self.config.segment_bytes {
            self.end_file();
        }
        let info = ChunkInfo {
            first_seq: table.first_seq(),
            last_seq: self.last.0,
            first_main: table.first_main(),
            last_main: self.last.1,
            segment: self.segment,
            offset: self.offset,
            region: bytes.len() as u32,
            records: table.len() as u32,
            dead: 0,
        };
        self.ops.extend((info.offset == 0).then_some(Op::Create { file: info.file(), len: 0 }));
        self.offset += u64::from(info.region);
        self.chunks.push(info);
        self.gathered.reserve((GATHERED * self.config.chunk_bytes).saturating_sub(self.gathered.len()));
        self.gathered.extend_from_slice(&bytes);
        if self.gathered.len() > (GATHERED - 1) * self.config.chunk_bytes {
            self.write();
        }
    }

    fn write(&mut self) {
        let data = Bytes::from(std::mem::take(&mut self.gathered));
        if !data.is_empty() {
            let (file, offset) = (FileName::History(self.segment), self.offset - data.len() as u64);
            self.ops.push_back(Op::Write { file, offset, data, durability: self.durability });
        }
    }

    fn end_file(&mut self) {
        if self.offset > 0 {
            self.write();
            self.ops.push_back(Op::Sync { file: FileName::History(self.segment) });
            (self.segment, self.offset) = (self.segment + 1, 0);
        }
    }
}
