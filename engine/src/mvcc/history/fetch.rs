//! Decides what a cache miss loads, and counts the bytes of those loads.
//!
//! The loads wait in the queues of [`cold`](super::cold) until [`History::poll_disk`] starts them.

use storage::disk::{BLOCK_SIZE, Caching, Op};

use super::History;
use super::cold::LoadRequest;
use super::purpose::{ReadBytes, ReadPurpose};
use crate::mvcc::CacheMiss;
use crate::types::Seq;

impl History {
    /// Queues a load of the data that a read missed.
    ///
    /// [`History::poll_disk`] produces the disk read. When the read should be retried, the returned request
    /// is reported by [`History::on_completed`] or [`History::take_skipped_loads`].
    ///
    /// # Panics
    ///
    /// Panics if `miss` is [`CacheMiss::Page`] or [`CacheMiss::Corrupt`], which the history cannot resolve.
    pub fn fetch(&mut self, miss: &CacheMiss) -> LoadRequest {
        self.fetch_for(ReadPurpose::of(miss), miss)
    }

    /// Works like [`History::fetch`], and counts the bytes of the load for `purpose`.
    pub(crate) fn fetch_for(&mut self, purpose: ReadPurpose, miss: &CacheMiss) -> LoadRequest {
        let request = match *miss {
            CacheMiss::Record(seq) => self.fetch_record(seq, None),
            CacheMiss::Listed(seq, range_keys) => self.fetch_record(seq, Some(range_keys)),
            CacheMiss::Table(first) => self.enqueue(LoadRequest::Table(first)),
            CacheMiss::Run(first) => self.fetch_run(first, purpose),
            CacheMiss::Chunk(first) => self.enqueue(LoadRequest::Chunk(first)),
            CacheMiss::Page(_) | CacheMiss::Corrupt(_) => unreachable!("the history cannot load {miss:?}"),
        };
        self.records.cold.set_purpose(request, purpose);
        request
    }

    fn enqueue(&mut self, request: LoadRequest) -> LoadRequest {
        self.records.cold.enqueue(request);
        request
    }

    /// Queues the load or the mapping of the chunk that starts at `first`, and the loads of the chunks after it.
    fn fetch_run(&mut self, first: Seq, purpose: ReadPurpose) -> LoadRequest {
        self.read_ahead_after(first, purpose);
        // One reader misses a chunk once, but watchers that resume together come back to it many times.
        if let Some(first) = self.chunk_to_map(first, 0) {
            self.records.cold.enqueue_mapping(first, true);
            return LoadRequest::Mapping(first);
        }
        self.enqueue(LoadRequest::Run(first))
    }

    /// Queues the load of record `seq`, or the mapping of its chunk. Only a list has `range_keys`.
    ///
    /// A whole chunk is worth reading for one record only if it then stays in memory. If the history does not fit,
    /// every chunk is missed often enough sooner or later, and the kernel makes room for each mapping by reclaiming
    /// another one.
    fn fetch_record(&mut self, seq: Seq, range_keys: Option<u64>) -> LoadRequest {
        if self.fits_in_memory()
            && let Some(first) = self.chunk_to_map(seq, range_keys.unwrap_or(0))
        {
            self.records.cold.enqueue_mapping(first, range_keys.is_none());
            return LoadRequest::Mapping(first);
        }
        let caching = if range_keys.is_some() { self.caching_for_list(seq) } else { Caching::Buffered };
        self.records.cold.enqueue_with(LoadRequest::Record(seq), caching);
        LoadRequest::Record(seq)
    }

    /// Decides how a list reads the cold record `seq`.
    ///
    /// If the page cache can hold only a small part of the history, a list would fill it with pages that are
    /// evicted before their next use, and would displace those that gets and watches need. PostgreSQL keeps
    /// large scans out of its buffer cache for the same reason. A small record is still read with its page,
    /// whose other records the list often needs next.
    fn caching_for_list(&self, seq: Seq) -> Caching {
        let is_large = self.records.cold_len(seq).is_some_and(|len| len > BLOCK_SIZE / 2);
        if is_large && self.size() / 2 > self.config.memory_bytes {
            Caching::Direct
        } else {
            Caching::Buffered
        }
    }

    /// Counts the bytes of `op`, which serves the pending `request`.
    pub(super) fn count_read(&mut self, request: LoadRequest, op: &Op) {
        if let Op::Read { len, .. } | Op::Map { len, .. } = *op
            && let Some(purpose) = self.records.cold.purpose(request)
        {
            self.read_bytes.add(purpose, len);
        }
    }

    /// Returns the bytes that loads have requested since the history was opened.
    pub fn read_bytes(&self) -> ReadBytes {
        self.read_bytes
    }
}
