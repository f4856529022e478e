//! The load queue and the cache for cold records, which are records whose chunk is not in memory.
//!
//! Loading a cold record takes up to two disk reads: first the chunk's record table, which then stays in
//! memory, and then the record itself. The caller retries its read after each load until the record is
//! available.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use foldhash::HashMap;

use crate::mvcc::history::chunk::RecordTable;
use crate::mvcc::history::directory::ChunkInfo;
use crate::types::Seq;

/// Maximum total size of the cached records, in bytes. Only [`REQUESTED_RECORDS_MIN`] can cause it to be
/// exceeded.
pub const CACHE_BYTES_MAX: usize = 32 << 20;

/// Number of most recently requested records that stay cached regardless of their size.
///
/// A reader that follows the version chain of a key needs several records in memory at the same time.
pub const REQUESTED_RECORDS_MIN: usize = 64;

/// Maximum number of disk reads in flight.
pub const READS_MAX: usize = 32;

/// Maximum number of whole chunks cached for sequential readers. This is enough for several readers and their
/// read-ahead.
pub const CHUNKS_MAX: usize = 32;

/// Data to be loaded from a segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LoadRequest {
    /// The record table of the chunk that starts at this sequence number.
    Table(Seq),
    /// The record with this sequence number.
    Record(Seq),
    /// The whole chunk that starts at this sequence number, for a sequential reader.
    Run(Seq),
    /// The whole chunk that starts at this sequence number, for reclaim.
    Chunk(Seq),
    /// A memory mapping of the chunk that starts at this sequence number. No reader waits for it.
    Mapping(Seq),
}

impl LoadRequest {
    /// Returns a sequence number that identifies the chunk to read from.
    pub fn seq(self) -> Seq {
        match self {
            LoadRequest::Table(seq)
            | LoadRequest::Record(seq)
            | LoadRequest::Run(seq)
            | LoadRequest::Chunk(seq)
            | LoadRequest::Mapping(seq) => seq,
        }
    }
}

/// The segment number and byte offset of a chunk. Comparing it after a read shows whether reclaim has
/// rewritten the chunk.
pub type ChunkLocation = (u64, u64);

/// Queued and in-flight loads, and a bounded cache of the records and chunks that were loaded.
#[derive(Debug, Default)]
pub struct ColdRecords {
    /// All requests that are queued or in flight, to filter out duplicates.
    pending: BTreeSet<LoadRequest>,
    queue: VecDeque<LoadRequest>,
    in_flight: BTreeMap<u64, (LoadRequest, ChunkLocation)>,
    records: HashMap<Seq, Bytes>,
    /// Cached records that a reader requested, oldest first.
    requested: VecDeque<Seq>,
    /// Cached records that were only read ahead, oldest first.
    read_ahead: VecDeque<Seq>,
    cached_bytes: usize,
    /// Whole chunks that were loaded for sequential readers, oldest first.
    chunks: VecDeque<(ChunkInfo, Arc<RecordTable>, Bytes)>,
}

impl ColdRecords {
    /// Returns the bytes of record `seq` if it is cached.
    pub fn record(&self, seq: Seq) -> Option<&Bytes> {
        self.records.get(&seq)
    }

    /// Returns the table and bytes of the chunk if it is cached and has not been rewritten since.
    pub fn chunk(&self, info: &ChunkInfo) -> Option<(&Arc<RecordTable>, &Bytes)> {
        let location = |info: &ChunkInfo| (info.first_seq, info.segment, info.offset);
        let found = self.chunks.iter().find(|(read, ..)| location(read) == location(info));
        found.map(|(_, table, bytes)| (table, bytes))
    }

    /// Caches a whole chunk, evicting the oldest one if [`CHUNKS_MAX`] are already cached.
    pub fn cache_chunk(&mut self, info: ChunkInfo, table: Arc<RecordTable>, bytes: Bytes) {
        if self.chunks.len() == CHUNKS_MAX {
            self.chunks.pop_front();
        }
        self.chunks.push_back((info, table, bytes));
    }

    /// Queues a load, unless the same one is already queued or in flight.
    pub fn enqueue(&mut self, request: LoadRequest) {
        if self.pending.insert(request) {
            self.queue.push_back(request);
        }
    }

    /// Returns whether `request` is queued or in flight.
    pub fn is_pending(&self, request: LoadRequest) -> bool {
        self.pending.contains(&request)
    }

    /// Removes the next request from the queue, if fewer than [`READS_MAX`] reads are in flight.
    ///
    /// The caller must follow up with [`ColdRecords::started`] or [`ColdRecords::cancel`].
    pub fn take(&mut self) -> Option<LoadRequest> {
        if self.has_next() { self.queue.pop_front() } else { None }
    }

    /// Returns whether [`ColdRecords::take`] would return a request.
    pub fn has_next(&self) -> bool {
        self.in_flight.len() < READS_MAX && !self.queue.is_empty()
    }

    /// Records that disk operation `id` is serving `request` from the chunk at `location`.
    pub fn started(&mut self, id: u64, request: LoadRequest, location: ChunkLocation) {
        self.in_flight.insert(id, (request, location));
    }

    /// Records that disk operation `id` has completed, and returns its request and location. Returns `None`
    /// for an unknown ID.
    pub fn finished(&mut self, id: u64) -> Option<(LoadRequest, ChunkLocation)> {
        let (request, location) = self.in_flight.remove(&id)?;
        self.pending.remove(&request);
        Some((request, location))
    }

    /// Drops a request that was taken from the queue but needs no disk read.
    pub fn cancel(&mut self, request: LoadRequest) {
        self.pending.remove(&request);
    }

    /// Returns whether a read of this segment is in flight.
    pub fn is_reading(&self, segment: u64) -> bool {
        self.in_flight.values().any(|(_, location)| location.0 == segment)
    }

    /// Caches a record that a reader requested, and evicts others if the cache is too large.
    pub fn cache_record(&mut self, seq: Seq, bytes: Bytes) {
        if self.insert(seq, bytes) {
            self.requested.push_back(seq);
        }
        self.shrink();
    }

    /// Caches a record that was only read ahead. Such records are evicted before requested ones.
    pub fn cache_read_ahead(&mut self, seq: Seq, bytes: Bytes) {
        if self.insert(seq, bytes) {
            self.read_ahead.push_back(seq);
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
            let can_evict_requested = self.requested.len() > REQUESTED_RECORDS_MIN;
            let oldest =
                self.read_ahead.pop_front().or_else(|| self.requested.pop_front_if(|_| can_evict_requested));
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
        let mut cache = ColdRecords::default();
        cache.enqueue(LoadRequest::Record(Seq(1)));
        cache.enqueue(LoadRequest::Record(Seq(1)));
        assert_eq!(cache.take(), Some(LoadRequest::Record(Seq(1))));
        assert_eq!(cache.take(), None);
        cache.started(7, LoadRequest::Record(Seq(1)), (3, 0));
        assert!(cache.is_reading(3) && !cache.is_reading(4));
        cache.enqueue(LoadRequest::Record(Seq(1)));
        assert_eq!(cache.take(), None, "the read is already in flight");
        assert_eq!(cache.finished(7), Some((LoadRequest::Record(Seq(1)), (3, 0))));
        assert!(!cache.is_reading(3));
        cache.enqueue(LoadRequest::Record(Seq(1)));
        assert_eq!(
            cache.take(),
            Some(LoadRequest::Record(Seq(1))),
            "a completed load can be requested again"
        );
    }

    #[test]
    fn cache_size_and_reads_in_flight_are_bounded() {
        let mut cache = ColdRecords::default();
        let part = |parts: usize| Bytes::from(vec![0; CACHE_BYTES_MAX / parts]);
        for n in 0..3 * REQUESTED_RECORDS_MIN as u64 {
            cache.cache_record(Seq(2 * n), part(2 * REQUESTED_RECORDS_MIN));
            cache.cache_read_ahead(Seq(2 * n + 1), part(2 * REQUESTED_RECORDS_MIN));
            assert!(cache.cached_bytes <= CACHE_BYTES_MAX);
        }
        let newest = Seq(6 * REQUESTED_RECORDS_MIN as u64 - 2);
        assert!(cache.record(Seq(0)).is_none() && cache.record(newest).is_some());
        assert_eq!(cache.requested.len(), 2 * REQUESTED_RECORDS_MIN, "read-ahead records are evicted first");
        for n in 0..REQUESTED_RECORDS_MIN as u64 {
            cache.cache_record(Seq(1000 + n), part(2));
        }
        let stays = (0..REQUESTED_RECORDS_MIN as u64).all(|n| cache.record(Seq(1000 + n)).is_some());
        assert!(
            stays && cache.requested.len() == REQUESTED_RECORDS_MIN,
            "the most recently requested records stay cached regardless of size"
        );
        for n in 0..READS_MAX as u64 + 5 {
            cache.enqueue(LoadRequest::Record(Seq(1000 + n)));
            if let Some(request) = cache.take() {
                cache.started(n, request, (0, 0));
            }
        }
        assert_eq!(cache.in_flight.len(), READS_MAX);
    }
}
