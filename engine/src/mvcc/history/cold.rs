//! The load queue and the cache for cold records, which are records whose chunk is not in memory.
//!
//! Loading a cold record takes up to two disk reads: first the chunk's record table, which then stays in
//! memory, and then the record itself. The caller is told when both have completed. If several records of a chunk
//! are wanted, the whole chunk is mapped instead; see [`chunk_cache`](super::chunk_cache).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use foldhash::HashMap;
use storage::disk::Caching;

use crate::AMPLE_MEMORY_BYTES;
use crate::mvcc::history::chunk::RecordTable;
use crate::mvcc::history::directory::ChunkInfo;
use crate::mvcc::history::purpose::ReadPurpose;
use crate::types::Seq;

/// Maximum total size of the cached records, in bytes. Only [`REQUESTED_RECORDS_MIN`] can cause it to be
/// exceeded.
pub(crate) const CACHE_BYTES_MAX: usize = 32 << 20;

/// Number of most recently requested records that stay cached regardless of their size.
///
/// A reader that follows the version chain of a key needs several records in memory at the same time.
pub(crate) const REQUESTED_RECORDS_MIN: usize = 64;

/// Maximum number of disk reads in flight.
pub const READS_MAX: usize = 32;

/// Number of reads in flight from which no direct read of a list is started. Such reads complete together, so a get
/// would otherwise wait for all of them before its own read could start.
const LIST_READS_MAX: usize = READS_MAX - 8;

/// Maximum number of mappings of cold chunks in flight. A WAL write waits behind them in the queue of the disk, and
/// each takes a slow volume 2 ms. Two are enough to keep the disk busy.
const MAPPINGS_MAX: usize = 2;

/// Maximum number of whole chunks cached for sequential readers. This is enough for several readers and their
/// read-ahead.
pub(crate) const CHUNKS_MAX: usize = 32;

/// The caches of this module shrink at most by this factor. They then still hold a chunk with its read-ahead,
/// and many batches of prefetched records.
const SHRINK_FACTOR_MAX: u64 = 8;

/// The part of [`AMPLE_MEMORY_BYTES`] that the process lacks. The default is none.
#[derive(Clone, Copy, Debug, Default)]
struct MemoryShortage(u64);

impl MemoryShortage {
    /// Returns what remains of a `limit` for ample memory.
    fn scale(self, limit: usize) -> usize {
        (limit as u64 * (AMPLE_MEMORY_BYTES - self.0) / AMPLE_MEMORY_BYTES) as usize
    }
}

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
    /// A memory mapping of the chunk that starts at this sequence number.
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
pub(crate) type ChunkLocation = (u64, u64);

/// A disk operation that is in flight for a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StartedLoad {
    /// The load that was requested.
    pub request: LoadRequest,
    /// The data that is being read. It differs from `request` if a record needs its chunk's table first.
    pub step: LoadRequest,
    /// The location of the chunk when the operation started.
    pub location: ChunkLocation,
}

/// How and why the data of a queued or in-flight load is read.
#[derive(Debug)]
struct PendingLoad {
    caching: Caching,
    /// `None` if no reader has asked for the load, as when a chunk is mapped after its write.
    purpose: Option<ReadPurpose>,
}

/// Queued and in-flight loads, and a bounded cache of the records and chunks that were loaded.
#[derive(Debug, Default)]
pub(crate) struct ColdRecords {
    /// All requests that are queued or in flight, to filter out duplicates.
    pending: BTreeMap<LoadRequest, PendingLoad>,
    queue: VecDeque<LoadRequest>,
    /// The queued loads that bypass the page cache. A list requests many of them ahead of time, so they wait for
    /// all others.
    list_queue: VecDeque<LoadRequest>,
    /// The queued mappings of cold chunks.
    mapping_queue: VecDeque<LoadRequest>,
    in_flight: BTreeMap<u64, StartedLoad>,
    /// Requests that wait for a record table that another load is reading.
    deferred: Vec<LoadRequest>,
    records: HashMap<Seq, Bytes>,
    /// The cached records, oldest first.
    requested: VecDeque<Seq>,
    cached_bytes: usize,
    /// Whole chunks that were loaded for sequential readers, oldest first.
    chunks: VecDeque<(ChunkInfo, Arc<RecordTable>, Bytes)>,
    shortage: MemoryShortage,
}

impl ColdRecords {
    /// Creates empty caches for a process that may use `memory_bytes`.
    pub(crate) fn for_memory(memory_bytes: u64) -> ColdRecords {
        let bytes = memory_bytes.clamp(AMPLE_MEMORY_BYTES / SHRINK_FACTOR_MAX, AMPLE_MEMORY_BYTES);
        ColdRecords { shortage: MemoryShortage(AMPLE_MEMORY_BYTES - bytes), ..ColdRecords::default() }
    }

    /// Creates empty caches with the same limits.
    pub(crate) fn empty_copy(&self) -> ColdRecords {
        ColdRecords { shortage: self.shortage, ..ColdRecords::default() }
    }

    /// Returns the bytes of record `seq` if it is cached.
    pub(crate) fn record(&self, seq: Seq) -> Option<&Bytes> {
        self.records.get(&seq)
    }

    /// Returns the table and bytes of the chunk if it is cached and has not been rewritten since.
    pub(crate) fn chunk(&self, info: &ChunkInfo) -> Option<(&Arc<RecordTable>, &Bytes)> {
        let location = |info: &ChunkInfo| (info.first_seq, info.segment, info.offset);
        let found = self.chunks.iter().find(|(read, ..)| location(read) == location(info));
        found.map(|(_, table, bytes)| (table, bytes))
    }

    /// Caches a whole chunk, evicting the oldest one if [`CHUNKS_MAX`] are already cached.
    ///
    /// A chunk is as large as its largest record. With little memory, fewer of such chunks are kept.
    pub(crate) fn cache_chunk(&mut self, info: ChunkInfo, table: Arc<RecordTable>, bytes: Bytes) {
        if self.chunks.len() == CHUNKS_MAX {
            self.chunks.pop_front();
        }
        self.chunks.push_back((info, table, bytes));
        while self.chunks.len() > self.shortage.scale(CHUNKS_MAX)
            && self.chunks.iter().map(|(.., bytes)| bytes.len()).sum::<usize>()
                > self.shortage.scale(CACHE_BYTES_MAX)
        {
            self.chunks.pop_front();
        }
    }

    /// Queues a load, unless the same one is already queued or in flight.
    pub(crate) fn enqueue(&mut self, request: LoadRequest) {
        self.enqueue_with(request, Caching::Buffered);
    }

    /// Works like [`ColdRecords::enqueue`]. If a queued load is requested again, [`Caching::Direct`] wins.
    pub(crate) fn enqueue_with(&mut self, request: LoadRequest, caching: Caching) {
        let pending = self.pending.entry(request).or_insert_with(|| {
            let queue = if caching == Caching::Direct { &mut self.list_queue } else { &mut self.queue };
            queue.push_back(request);
            PendingLoad { caching, purpose: None }
        });
        if caching == Caching::Direct {
            pending.caching = caching;
        }
    }

    /// Queues the mapping of the cold chunk that starts at `first`, unless it is pending already. If `is_urgent` is
    /// set, it goes ahead of the mappings that lists have requested.
    pub(crate) fn enqueue_mapping(&mut self, first: Seq, is_urgent: bool) {
        let request = LoadRequest::Mapping(first);
        if let Entry::Vacant(entry) = self.pending.entry(request) {
            entry.insert(PendingLoad { caching: Caching::Buffered, purpose: None });
            self.mapping_queue.push_back(request);
        }
        if is_urgent && let Some(position) = self.mapping_queue.iter().position(|queued| *queued == request) {
            self.mapping_queue.remove(position);
            self.mapping_queue.push_front(request);
        }
    }

    /// Returns how the data of a pending `request` is to be read.
    pub(crate) fn caching(&self, request: LoadRequest) -> Caching {
        self.pending.get(&request).map(|load| load.caching).unwrap_or_default()
    }

    /// Gives a pending `request` its purpose, unless it has one already.
    pub(crate) fn set_purpose(&mut self, request: LoadRequest, purpose: ReadPurpose) {
        if let Some(load) = self.pending.get_mut(&request) {
            load.purpose.get_or_insert(purpose);
        }
    }

    /// Returns the purpose of a pending `request`, if a reader has asked for it.
    pub(crate) fn purpose(&self, request: LoadRequest) -> Option<ReadPurpose> {
        self.pending.get(&request)?.purpose
    }

    /// Returns whether `request` is queued or in flight.
    pub(crate) fn is_pending(&self, request: LoadRequest) -> bool {
        self.pending.contains_key(&request)
    }

    /// Removes the next request from the queue, if fewer than [`READS_MAX`] reads are in flight.
    ///
    /// The caller must follow up with [`ColdRecords::started`] or [`ColdRecords::cancel`].
    pub(crate) fn take(&mut self) -> Option<LoadRequest> {
        if !self.has_next() {
            None
        } else if self.can_map() {
            self.mapping_queue.pop_front()
        } else {
            self.queue.pop_front().or_else(|| self.list_queue.pop_front())
        }
    }

    /// Returns whether [`ColdRecords::take`] would return a request.
    pub(crate) fn has_next(&self) -> bool {
        let can_list = !self.list_queue.is_empty() && self.in_flight.len() < LIST_READS_MAX;
        self.in_flight.len() < READS_MAX && (!self.queue.is_empty() || self.can_map() || can_list)
    }

    fn can_map(&self) -> bool {
        let mappings = self.in_flight.values().filter(|load| matches!(load.step, LoadRequest::Mapping(_)));
        !self.mapping_queue.is_empty() && mappings.count() < MAPPINGS_MAX
    }

    /// Sets `load` aside and returns `true` if it would read a table that is being read already.
    pub(crate) fn defer_if_table_is_loading(&mut self, load: StartedLoad) -> bool {
        let is_loading =
            load.step != load.request && self.in_flight.values().any(|other| other.step == load.step);
        if is_loading {
            self.deferred.push(load.request);
        }
        is_loading
    }

    /// Records that disk operation `id` is serving `load`.
    pub(crate) fn started(&mut self, id: u64, load: StartedLoad) {
        self.in_flight.insert(id, load);
    }

    /// Records that disk operation `id` has completed, and returns its load, or `None` for an unknown ID. If
    /// the operation was only the first step, the request is queued again, ahead of the others.
    pub(crate) fn finished(&mut self, id: u64) -> Option<StartedLoad> {
        let load = self.in_flight.remove(&id)?;
        if let LoadRequest::Table(_) = load.step {
            self.deferred.drain(..).rev().for_each(|request| self.queue.push_front(request));
        }
        if load.step == load.request {
            self.pending.remove(&load.request);
        } else {
            self.queue.push_front(load.request);
        }
        Some(load)
    }

    /// Drops a request that was taken from the queue but needs no disk read.
    pub(crate) fn cancel(&mut self, request: LoadRequest) {
        self.pending.remove(&request);
    }

    /// Returns whether any read is in flight.
    pub(crate) fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Returns whether a read of this segment is in flight.
    pub(crate) fn is_reading(&self, segment: u64) -> bool {
        self.in_flight.values().any(|load| load.location.0 == segment)
    }

    /// Caches a record, and evicts the oldest ones if the cache is too large.
    pub(crate) fn cache_record(&mut self, seq: Seq, bytes: Bytes) {
        self.cached_bytes += bytes.len();
        match self.records.insert(seq, bytes) {
            Some(old) => self.cached_bytes -= old.len(),
            None => self.requested.push_back(seq),
        }
        while self.cached_bytes > self.shortage.scale(CACHE_BYTES_MAX)
            && self.requested.len() > self.shortage.scale(REQUESTED_RECORDS_MIN)
        {
            let oldest = self.requested.pop_front().and_then(|oldest| self.records.remove(&oldest));
            self.cached_bytes -= oldest.expect("a listed record is cached").len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Revision;

    fn load(request: LoadRequest) -> StartedLoad {
        StartedLoad { request, step: request, location: (3, 0) }
    }

    #[test]
    fn direct_reads_of_a_list_wait_for_all_other_loads() {
        let mut cache = ColdRecords::default();
        let [listed, other] = [1, 2].map(|seq| LoadRequest::Record(Seq(seq)));
        cache.enqueue_with(listed, Caching::Direct);
        cache.enqueue(other);
        assert_eq!([cache.take(), cache.take(), cache.take()], [Some(other), Some(listed), None]);
    }

    #[test]
    fn direct_reads_of_lists_leave_room_for_other_loads() {
        let mut cache = ColdRecords::default();
        for n in 0..READS_MAX as u64 {
            cache.enqueue_with(LoadRequest::Record(Seq(n)), Caching::Direct);
            if let Some(request) = cache.take() {
                cache.started(n, load(request));
            }
        }
        cache.enqueue(LoadRequest::Record(Seq(100)));
        assert_eq!([cache.take(), cache.take()], [Some(LoadRequest::Record(Seq(100))), None]);
    }

    #[test]
    fn few_cold_chunks_are_mapped_at_a_time_and_urgent_ones_first() {
        let mut cache = ColdRecords::default();
        (1..=9).for_each(|first| cache.enqueue_mapping(Seq(first), false));
        cache.enqueue_mapping(Seq(7), true);
        cache.enqueue(LoadRequest::Record(Seq(20)));
        let expected =
            [LoadRequest::Mapping(Seq(7)), LoadRequest::Mapping(Seq(1)), LoadRequest::Record(Seq(20))];
        for (id, request) in (0..).zip(expected) {
            assert_eq!(cache.take(), Some(request));
            cache.started(id, load(request));
        }
        assert_eq!(cache.take(), None);
        cache.finished(0);
        assert_eq!(cache.take(), Some(LoadRequest::Mapping(Seq(2))));
    }

    #[test]
    fn duplicate_requests_share_one_read() {
        let mut cache = ColdRecords::default();
        cache.enqueue(LoadRequest::Record(Seq(1)));
        cache.enqueue(LoadRequest::Record(Seq(1)));
        assert_eq!(cache.take(), Some(LoadRequest::Record(Seq(1))));
        assert_eq!(cache.take(), None);
        cache.started(7, load(LoadRequest::Record(Seq(1))));
        assert!(cache.is_reading(3) && !cache.is_reading(4));
        cache.enqueue(LoadRequest::Record(Seq(1)));
        assert_eq!(cache.take(), None, "the read is already in flight");
        assert_eq!(cache.finished(7), Some(load(LoadRequest::Record(Seq(1)))));
        assert!(!cache.is_reading(3));
        cache.enqueue(LoadRequest::Record(Seq(1)));
        assert_eq!(
            cache.take(),
            Some(LoadRequest::Record(Seq(1))),
            "a completed load can be requested again"
        );
    }

    #[test]
    fn caches_shrink_with_the_memory() {
        let info = ChunkInfo {
            first_seq: Seq(1),
            last_seq: Seq(1),
            first_main: Revision(1),
            last_main: Revision(1),
            segment: 0,
            offset: 0,
            region: 0,
            records: 1,
            obsolete: 0,
        };
        let table = Arc::new(RecordTable::new(info.first_seq, info.first_main));
        let kept = |memory_mib: u64, len: usize| {
            let mut cache = ColdRecords::for_memory(memory_mib << 20).empty_copy();
            let bytes = Bytes::from(vec![0; len]);
            for n in 0..1000 {
                cache.cache_record(Seq(n), bytes.clone());
                cache.cache_chunk(info, Arc::clone(&table), bytes.clone());
            }
            (cache.requested.len(), cache.chunks.len())
        };
        let large = [1, 128, 192, 1024, 1 << 20].map(|memory_mib| kept(memory_mib, 1536 << 10));
        assert_eq!(large, [(8, 4), (8, 4), (12, 6), (64, 32), (64, 32)]);
        assert_eq!(
            [128, 256, 1024].map(|memory_mib| kept(memory_mib, 256 << 10)),
            [(16, 16), (32, 32), (128, 32)]
        );
    }

    #[test]
    fn cache_size_and_reads_in_flight_are_bounded() {
        let mut cache = ColdRecords::default();
        let part = |parts: usize| Bytes::from(vec![0; CACHE_BYTES_MAX / parts]);
        for n in 0..3 * REQUESTED_RECORDS_MIN as u64 {
            cache.cache_record(Seq(2 * n), part(2 * REQUESTED_RECORDS_MIN));
            assert!(cache.cached_bytes <= CACHE_BYTES_MAX);
        }
        let newest = Seq(6 * REQUESTED_RECORDS_MIN as u64 - 2);
        assert!(cache.record(Seq(0)).is_none() && cache.record(newest).is_some());
        assert_eq!(cache.requested.len(), 2 * REQUESTED_RECORDS_MIN);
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
                cache.started(n, load(request));
            }
        }
        assert_eq!(cache.in_flight.len(), READS_MAX);
    }
}
