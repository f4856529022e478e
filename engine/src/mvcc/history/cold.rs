//! The load queue and the cache for cold records, which are records whose chunk is not in memory.
//!
//! Loading a cold record takes up to two disk reads: first the chunk's record table, which then stays in
//! memory, and then the record itself. The caller retries its read after each load until the record is
//! available.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use foldhash::HashMap;

use crate::mvcc::history::chunk::Table;
use crate::mvcc::history::directory::ChunkInfo;
use crate::types::Seq;

/// Maximum total size of the cached records, in bytes. Only [`REQUESTED_RECORDS_MIN`] can cause it to be
/// exceeded.
pub const CACHE_BYTES_MAX: usize = 32 << 20;

/// Number of most recently requested records that stay cached regardless of their size.
///
/// A reader that follows the version chain of a key needs several records in memory at the same time.
pub const ASKED_MIN: usize = 64;

/// Maximum number of disk reads in flight.
pub const READS_MAX: usize = 32;

/// Maximum number of whole chunks cached for sequential readers. This is enough for several readers and their
/// read-ahead.
pub const CHUNKS_MAX: usize = 32;

/// Data to be loaded from a segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wanted {
    /// The record table of the chunk that starts at this sequence number.
    Table(Seq),
    /// The record with this sequence number.
    Record(Seq),
    /// The whole chunk that starts at this sequence number, for a sequential reader or to make the chunk
    /// resident again.
    Run(Seq),
    /// The whole chunk that starts at this sequence number, for reclaim.
    Chunk(Seq),
}

impl Wanted {
    /// Returns a sequence number that identifies the chunk to read from.
    pub fn seq(self) -> Seq {
        match self {
            Wanted::Table(seq) | Wanted::Record(seq) | Wanted::Run(seq) | Wanted::Chunk(seq) => seq,
        }
    }
}

/// The segment number and byte offset of a chunk. Comparing it after a read shows whether reclaim has
/// rewritten the chunk.
pub type Place = (u64, u64);

/// Queued and in-flight loads, and a bounded cache of the records and chunks that were loaded.
#[derive(Debug, Default)]
pub struct ColdRecords {
    /// All requests that are queued or in flight, to filter out duplicates.
    wanted: BTreeSet<Wanted>,
    queue: VecDeque<Wanted>,
    in_flight: BTreeMap<u64, (Wanted, Place)>,
    records: HashMap<Seq, Bytes>,
    /// Cached records that a reader requested, oldest first.
    asked: VecDeque<Seq>,
    /// Cached records that were only read ahead, oldest first.
    neighbours: VecDeque<Seq>,
    cached_bytes: usize,
    /// Whole chunks that were loaded for sequential readers, oldest first.
    chunks: VecDeque<(ChunkInfo, Arc<Table>, Bytes)>,
}

impl ColdRecords {
    /// Returns the bytes of record `seq` if it is cached.
    pub fn record(&self, seq: Seq) -> Option<&Bytes> {
        self.records.get(&seq)
    }

    /// Returns the table and bytes of the chunk if it is cached and has not been rewritten since.
    pub fn chunk(&self, info: &ChunkInfo) -> Option<(&Arc<Table>, &Bytes)> {
        let place = |info: &ChunkInfo| (info.first_seq, info.segment, info.offset);
        let found = self.chunks.iter().find(|(read, ..)| place(read) == place(info));
        found.map(|(_, table, bytes)| (table, bytes))
    }

    /// Caches a whole chunk, evicting the oldest one if [`CHUNKS_MAX`] are already cached.
    pub fn keep_chunk(&mut self, info: ChunkInfo, table: Arc<Table>, bytes: Bytes) {
        if self.chunks.len() == CHUNKS_MAX {
            self.chunks.pop_front();
        }
        self.chunks.push_back((info, table, bytes));
    }

    /// Queues a load, unless the same one is already queued or in flight.
    pub fn want(&mut self, wanted: Wanted) {
        if self.wanted.insert(wanted) {
            self.queue.push_back(wanted);
        }
    }

    /// Returns whether `request` is queued or in flight.
    pub fn is_wanted(&self, wanted: Wanted) -> bool {
        self.wanted.contains(&wanted)
    }

    /// Removes the next request from the queue, if fewer than [`READS_MAX`] reads are in flight.
    ///
    /// The caller must follow up with [`ColdRecords::started`] or [`ColdRecords::cancel`].
    pub fn take(&mut self) -> Option<Wanted> {
        if self.has_next() { self.queue.pop_front() } else { None }
    }

    /// Returns whether [`ColdRecords::take`] would return a request.
    pub fn has_next(&self) -> bool {
        self.in_flight.len() < READS_MAX && !self.queue.is_empty()
    }

    /// Records that disk operation `id` is serving `request` from the chunk at `location`.
    pub fn started(&mut self, id: u64, wanted: Wanted, place: Place) {
        self.in_flight.insert(id, (wanted, place));
    }

    /// Records that disk operation `id` has completed, and returns its request and location. Returns `None`
    /// for an unknown ID.
    pub fn finished(&mut self, id: u64) -> Option<(Wanted, Place)> {
        let (wanted, place) = self.in_flight.remove(&id)?;
        self.wanted.remove(&wanted);
        Some((wanted, place))
    }

    /// Drops a request that was taken from the queue but needs no disk read.
    pub fn forget(&mut self, wanted: Wanted) {
        self.wanted.remove(&wanted);
    }

    /// Returns whether a read of this segment is in flight.
    pub fn is_reading(&self, segment: u64) -> bool {
        self.in_flight.values().any(|(_, place)| place.0 == segment)
    }

    /// Caches a record that a reader requested, and evicts others if the cache is too large.
    pub fn keep(&mut self, seq: Seq, bytes: Bytes) {
        if self.insert(seq, bytes) {
            self.asked.push_back(seq);
        }
        self.shrink();
    }

    /// Caches a record that was only read ahead. Such records are evicted before requested ones.
    pub fn keep_neighbour(&mut self, seq: Seq, bytes: Bytes) {
        if self.insert(seq, bytes) {
            self.neighbours.push_back(seq);
        }
        self.shrink();
    }

    /// Stores a record, and returns `true` if it was not cached before.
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
    fn duplicate_requests_share_one_read() {
        let mut cold = ColdRecords::default();
        cold.want(Wanted::Record(Seq(1)));
        cold.want(Wanted::Record(Seq(1)));
        assert_eq!(cold.take(), Some(Wanted::Record(Seq(1))));
        assert_eq!(cold.take(), None);
        cold.started(7, Wanted::Record(Seq(1)), (3, 0));
        assert!(cold.is_reading(3) && !cold.is_reading(4));
        cold.want(Wanted::Record(Seq(1)));
        assert_eq!(cold.take(), None, "the read is already in flight");
        assert_eq!(cold.finished(7), Some((Wanted::Record(Seq(1)), (3, 0))));
        assert!(!cold.is_reading(3));
        cold.want(Wanted::Record(Seq(1)));
        assert_eq!(cold.take(), Some(Wanted::Record(Seq(1))), "a completed load can be requested again");
    }

    #[test]
    fn cache_size_and_reads_in_flight_are_bounded() {
        let mut cold = ColdRecords::default();
        let part = |parts: usize| Bytes::from(vec![0; CACHE_BYTES_MAX / parts]);
        for n in 0..3 * ASKED_MIN as u64 {
            cold.keep(Seq(2 * n), part(2 * ASKED_MIN));
            cold.keep_neighbour(Seq(2 * n + 1), part(2 * ASKED_MIN));
            assert!(cold.cached_bytes <= CACHE_BYTES_MAX);
        }
        let newest = Seq(6 * ASKED_MIN as u64 - 2);
        assert!(cold.record(Seq(0)).is_none() && cold.record(newest).is_some());
        assert_eq!(cold.asked.len(), 2 * ASKED_MIN, "read-ahead records are evicted first");
        for n in 0..ASKED_MIN as u64 {
            cold.keep(Seq(1000 + n), part(2));
        }
        let stays = (0..ASKED_MIN as u64).all(|n| cold.record(Seq(1000 + n)).is_some());
        assert!(
            stays && cold.asked.len() == ASKED_MIN,
            "the most recently requested records stay cached regardless of size"
        );
        for n in 0..READS_MAX as u64 + 5 {
            cold.want(Wanted::Record(Seq(1000 + n)));
            if let Some(wanted) = cold.take() {
                cold.started(n, wanted, (0, 0));
            }
        }
        assert_eq!(cold.in_flight.len(), READS_MAX);
    }
}
