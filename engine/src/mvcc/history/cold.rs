//! Records that are on disk only: which reads are under way, and a bounded cache of what came back.
//!
//! Reading a cold record takes two steps: the chunk's table (kept once read), then the record's own bytes. The
//! caller asks again after each completion until the record is there.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use foldhash::HashMap;

use crate::mvcc::history::chunk::Table;
use crate::mvcc::history::directory::ChunkInfo;
use crate::types::Seq;

/// Bytes of cold records kept.
pub const CACHE_BYTES_MAX: usize = 32 << 20;

/// Records that were asked for stay until so many others were, however long they are: whoever follows the versions of a key
/// needs some of them together.
pub const ASKED_MIN: usize = 64;

/// Reads under way at once.
pub const READS_MAX: usize = 32;

/// Whole chunks kept, for those who read the history in order: several readers with what each reads ahead.
pub const CHUNKS_MAX: usize = 32;

/// What a read under way will bring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wanted {
    /// The table of the chunk with this first sequence number.
    Table(Seq),
    /// One record.
    Record(Seq),
    /// All of the chunk with this first sequence number, for whoever passes the history in order.
    Run(Seq),
    /// The whole chunk with this first sequence number, for reclaim.
    Chunk(Seq),
}

impl Wanted {
    /// A record of the chunk it is in.
    pub fn seq(self) -> Seq {
        match self {
            Wanted::Table(seq) | Wanted::Record(seq) | Wanted::Run(seq) | Wanted::Chunk(seq) => seq,
        }
    }
}

/// Where a chunk is: its file and its offset there. Reclaim may have moved it when a read comes back.
pub type Place = (u64, u64);

/// Cold reads and their results.
#[derive(Debug, Default)]
pub struct ColdRecords {
    wanted: BTreeSet<Wanted>,
    queue: VecDeque<Wanted>,
    in_flight: BTreeMap<u64, (Wanted, Place)>,
    records: HashMap<Seq, Bytes>,
    /// Cached records that were asked for, oldest first.
    asked: VecDeque<Seq>,
    /// Those that came with them.
    neighbours: VecDeque<Seq>,
    cached_bytes: usize,
    /// Whole chunks, oldest first.
    chunks: VecDeque<(ChunkInfo, Arc<Table>, Bytes)>,
}

impl ColdRecords {
    /// The record, if it was read before.
    pub fn record(&self, seq: Seq) -> Option<&Bytes> {
        self.records.get(&seq)
    }

    /// The chunk at this place, if it was read before.
    pub fn chunk(&self, info: &ChunkInfo) -> Option<(&Arc<Table>, &Bytes)> {
        let place = |info: &ChunkInfo| (info.first_seq, info.segment, info.offset);
        let found = self.chunks.iter().find(|(read, ..)| place(read) == place(info));
        found.map(|(_, table, bytes)| (table, bytes))
    }

    /// Keeps a chunk, and forgets the oldest ones beyond the bound.
    pub fn keep_chunk(&mut self, info: ChunkInfo, table: Arc<Table>, bytes: Bytes) {
        if self.chunks.len() == CHUNKS_MAX {
            self.chunks.pop_front();
        }
        self.chunks.push_back((info, table, bytes));
    }

    /// Asks for something, once.
    pub fn want(&mut self, wanted: Wanted) {
        if self.wanted.insert(wanted) {
            self.queue.push_back(wanted);
        }
    }

    /// Whether it was asked for and has not come.
    pub fn is_wanted(&self, wanted: Wanted) -> bool {
        self.wanted.contains(&wanted)
    }

    /// The next thing to read, if one more may be under way.
    pub fn take(&mut self) -> Option<Wanted> {
        if self.has_next() { self.queue.pop_front() } else { None }
    }

    /// Whether [`ColdRecords::take`] has something.
    pub fn has_next(&self) -> bool {
        self.in_flight.len() < READS_MAX && !self.queue.is_empty()
    }

    /// The read is under way, of a chunk at `place`.
    pub fn started(&mut self, id: u64, wanted: Wanted, place: Place) {
        self.in_flight.insert(id, (wanted, place));
    }

    /// What the read with this id was for, if it is one of ours; it is no longer under way.
    pub fn finished(&mut self, id: u64) -> Option<(Wanted, Place)> {
        let (wanted, place) = self.in_flight.remove(&id)?;
        self.wanted.remove(&wanted);
        Some((wanted, place))
    }

    /// What was taken is not there any more.
    pub fn forget(&mut self, wanted: Wanted) {
        self.wanted.remove(&wanted);
    }

    /// Whether a file is being read.
    pub fn is_reading(&self, segment: u64) -> bool {
        self.in_flight.values().any(|(_, place)| place.0 == segment)
    }

    /// Keeps a record that was asked for, and forgets the oldest ones beyond the bound.
    pub fn keep(&mut self, seq: Seq, bytes: Bytes) {
        if self.insert(seq, bytes) {
            self.asked.push_back(seq);
        }
        self.shrink();
    }

    /// Keeps a record that came with another one: the first to be forgotten.
    pub fn keep_neighbour(&mut self, seq: Seq, bytes: Bytes) {
        if self.insert(seq, bytes) {
            self.neighbours.push_back(seq);
        }
        self.shrink();
    }

    /// Whether it is a new one.
    fn insert(&mut self, seq: Seq, bytes: Bytes) -> bool {
        self.cached_bytes += bytes.len();
        let old = self.records.insert(seq, bytes);
        self.cached_bytes -= old.as_ref().map_or(0, Bytes::len);
        old.is_none()
    }

    fn shrink(&mut self) {
        while self.cached_bytes > CACHE_BYTES_MAX {
            let spare = self.asked.len() > ASKED_MIN;
            let oldest = self.neighbours.pop_front().or_else(|| self.asked.pop_front_if(|_| spare));
            let Some(oldest) = oldest else { return };
            self.cached_bytes -= self.records.remove(&oldest).map_or(0, |old| old.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_read_a_record_however_many_ask() {
        let mut cold = ColdRecords::default();
        cold.want(Wanted::Record(Seq(1)));
        cold.want(Wanted::Record(Seq(1)));
        assert_eq!(cold.take(), Some(Wanted::Record(Seq(1))));
        assert_eq!(cold.take(), None);
        cold.started(7, Wanted::Record(Seq(1)), (3, 0));
        assert!(cold.is_reading(3) && !cold.is_reading(4));
        cold.want(Wanted::Record(Seq(1)));
        assert_eq!(cold.take(), None, "it is under way");
        assert_eq!(cold.finished(7), Some((Wanted::Record(Seq(1)), (3, 0))));
        assert!(!cold.is_reading(3));
        cold.want(Wanted::Record(Seq(1)));
        assert_eq!(cold.take(), Some(Wanted::Record(Seq(1))), "it may be asked for again later");
    }

    #[test]
    fn the_cache_and_the_reads_are_bounded() {
        let mut cold = ColdRecords::default();
        let part = |parts: usize| Bytes::from(vec![0; CACHE_BYTES_MAX / parts]);
        for n in 0..3 * ASKED_MIN as u64 {
            cold.keep(Seq(2 * n), part(2 * ASKED_MIN));
            cold.keep_neighbour(Seq(2 * n + 1), part(2 * ASKED_MIN));
            assert!(cold.cached_bytes <= CACHE_BYTES_MAX);
        }
        let newest = Seq(6 * ASKED_MIN as u64 - 2);
        assert!(cold.record(Seq(0)).is_none() && cold.record(newest).is_some());
        assert_eq!(cold.asked.len(), 2 * ASKED_MIN, "neighbours go first");
        for n in 0..ASKED_MIN as u64 {
            cold.keep(Seq(1000 + n), part(2));
        }
        let stays = (0..ASKED_MIN as u64).all(|n| cold.record(Seq(1000 + n)).is_some());
        assert!(stays && cold.asked.len() == ASKED_MIN, "what was asked for is kept even if it is too large");
        for n in 0..READS_MAX as u64 + 5 {
            cold.want(Wanted::Record(Seq(1000 + n)));
            if let Some(wanted) = cold.take() {
                cold.started(n, wanted, (0, 0));
            }
        }
        assert_eq!(cold.in_flight.len(), READS_MAX);
    }
}
