//! The policy that decides which finished chunks can be read without a load.
//!
//! A written chunk can be in memory in two ways, which are independent of each other:
//!
//! - The most recently written chunks are *cached*: they keep the buffer in which they were built, within
//!   `HistoryConfig::cache_bytes`. The kernel cannot reclaim this memory, so the budget is small.
//! - Many more chunks are *mapped* from their segment files, within `HistoryConfig::mapped_bytes`. This memory is
//!   part of the kernel's page cache. It may have been read from the disk again at any time, so each access
//!   verifies the record.
//!
//! Mappings follow three rules:
//!
//! - A chunk is mapped as soon as it is written. When the budget is exceeded, the oldest chunks are unmapped.
//! - The replica calls [`History::sweep`] regularly, which runs the CLOCK algorithm (Corbató 1968). It unmaps
//!   chunks whose pages the kernel has reclaimed, because reading them would block an event loop. While there
//!   are no writes, it also unmaps chunks that have not been read since its last pass.
//! - A cache miss maps its chunk, in one disk read, if several records of that chunk are wanted. A chunk that has
//!   been read before never displaces another one. If the history does not fit in memory, only sequential readers
//!   cause mappings, because they read whole chunks in any case.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use storage::disk::mapped;
use storage::pager;

use super::chunk::RecordTable;
use super::cold::LoadRequest;
use super::delta::HistoryDelta;
use super::directory::{ChunkInfo, FinishedChunk};
use super::{History, HistoryError, parse_table};
use crate::types::Seq;

/// Counts the reads of one chunk, on all threads, since the clock hand last passed it.
///
/// The hand only asks whether there were any, so the count saturates at 1. It is a hint and synchronizes nothing, so
/// accesses are relaxed.
#[derive(Clone, Debug)]
pub(crate) struct ReadCounter(Arc<AtomicU8>);

impl Default for ReadCounter {
    /// Starts at 1, so that a new chunk survives one full pass of the clock hand.
    fn default() -> ReadCounter {
        ReadCounter(Arc::new(AtomicU8::new(1)))
    }
}

impl ReadCounter {
    /// Counts one read. A saturated counter is not written, so threads do not contend for the cache line of a
    /// hot chunk.
    pub(super) fn increment(&self) {
        if self.0.load(Ordering::Relaxed) == 0 {
            self.0.store(1, Ordering::Relaxed);
        }
    }

    /// Starts moving the counter into the CPU's cache.
    pub(super) fn prefetch(&self) {
        pager::prefetch(std::slice::from_ref(&*self.0));
    }

    fn take(&self) -> u8 {
        self.0.swap(0, Ordering::Relaxed)
    }
}

/// The state of the eviction policy. It identifies chunks by their first sequence numbers, and the chunk
/// directory holds their data.
#[derive(Debug, Default)]
pub(super) struct ChunkCache {
    /// The cached chunks, in the order in which their writes completed.
    cached: VecDeque<Seq>,
    /// The size of their buffers, which may be larger than the chunks.
    cached_bytes: usize,
    mapped: BTreeSet<Seq>,
    /// The sum of [`History::mapping_cost`] over the mapped chunks.
    mapped_bytes: usize,
    /// The clock hand. The next chunk to examine is the first mapped one at or after this sequence number.
    hand: u64,
}

impl History {
    /// Advances the clock hand by 1/200 of the mapped chunks, and unmaps those that the kernel has partly
    /// reclaimed. If `is_idle` is set, it also unmaps those that have not been read since its last pass.
    ///
    /// The kernel reclaims many pages at a time, so a reclaimed chunk does not count towards that share. The hand
    /// therefore passes a whole run of them in a few calls.
    ///
    /// A store that is being written keeps its unread chunks mapped, because the next large range request
    /// would otherwise have to load them all again.
    pub fn sweep(&mut self, is_idle: bool) {
        let (mut steps_left, mut unmapped) = (self.cache.mapped.len().div_ceil(SWEEPS_PER_PASS), 0);
        while steps_left > 0 && unmapped < UNMAPS_PER_SWEEP_MAX {
            let Some(&first) = self.cache.mapped.range(Seq(self.cache.hand)..).next() else {
                self.cache.hand = 0;
                return;
            };
            self.cache.hand = first.0 + 1;
            let slot = self.records.finished.find_by_seq(first).expect("a mapped chunk is in the directory");
            let is_unused = is_idle && slot.reads.take() == 0;
            let is_reclaimed = !slot.mapped.as_deref().is_some_and(mapped::is_in_memory);
            steps_left -= usize::from(!is_reclaimed);
            if is_unused || is_reclaimed {
                self.unmap(first);
                unmapped += 1;
            }
        }
    }

    /// Handles the completed write of the chunk that starts at `first`: requests its mapping, adds it to the
    /// cache, and evicts the chunks that no longer fit there.
    pub(super) fn on_chunk_written(&mut self, first: Seq) {
        let slot = self.records.finished.find_by_seq_mut(first).expect("a written chunk is in the directory");
        slot.written = true;
        let (info, buffer_bytes) = (slot.info, slot.buffer_bytes);
        self.unwritten_spare_bytes -= buffer_bytes - info.region as usize;
        if self.mapping_cost(&info) <= self.config.mapped_bytes {
            self.records.cold.enqueue(LoadRequest::Mapping(first));
        }
        self.cache.cached.push_back(first);
        self.cache.cached_bytes += buffer_bytes;
        while self.cache.cached_bytes > self.config.cache_bytes {
            let oldest = self.cache.cached.pop_front().expect("the cached bytes belong to a chunk");
            let slot =
                self.records.finished.find_by_seq_mut(oldest).expect("a cached chunk is in the directory");
            let bytes = slot.bytes.take().expect("a cached chunk has its buffer");
            self.cache.cached_bytes -= slot.buffer_bytes;
            self.buffer_pool.recycle(bytes, slot.buffer_bytes);
            self.push_delta(|| HistoryDelta::Evicted(oldest));
        }
    }

    /// Releases the memory of a written chunk that reclaim has removed from the directory.
    pub(super) fn on_chunk_removed(&mut self, old: FinishedChunk) {
        let first = old.info.first_seq;
        if let Some(bytes) = old.bytes {
            self.cache.cached.retain(|cached| *cached != first);
            self.cache.cached_bytes -= old.buffer_bytes;
            self.buffer_pool.recycle(bytes, old.buffer_bytes);
        }
        if self.cache.mapped.remove(&first) {
            self.cache.mapped_bytes -= self.mapping_cost(&old.info);
        }
    }

    /// Returns whether the page cache can hold the whole history beside the index and the process's own memory.
    pub(super) fn fits_in_memory(&self) -> bool {
        self.size() <= self.config.memory_bytes / 2
    }

    /// Counts a cache miss on record `seq`. Returns the first sequence number of its chunk if the reader should wait
    /// for a mapping of that chunk, and `None` if it should load only the record.
    ///
    /// The number of wanted records of a chunk is the number of its misses, or its share of the `range_keys` keys
    /// that a list is going through. A list of a large part of the store therefore reads each chunk once, whereas
    /// a few gets or the list of a small prefix read only their records.
    pub(super) fn chunk_to_map(&mut self, seq: Seq, range_keys: u64) -> Option<Seq> {
        self.records.cold_len(seq)?;
        let chunk_count = self.records.finished.len() as u64;
        let fits_in_memory = self.fits_in_memory();
        let cost = self.mapping_cost(&self.records.finished.find_by_seq(seq)?.info);
        let slot = self.records.finished.find_by_seq_mut(seq)?;
        let first = slot.info.first_seq;
        if self.records.cold.is_pending(LoadRequest::Mapping(first)) {
            return Some(first);
        }
        if slot.is_unmappable || self.records.cold.is_pending(LoadRequest::Record(seq)) {
            return None;
        }
        slot.misses = slot.misses.saturating_add(1);
        let wanted = u64::from(slot.misses).max(range_keys / chunk_count);
        // A chunk without a table is read for the first time. Its pages stay in the page cache even if the budget
        // has no space for its mapping, so that its records need no further disk reads.
        let may_displace = slot.table.is_none() && fits_in_memory;
        let taken_bytes = if may_displace { 0 } else { self.cache.mapped_bytes };
        let is_worthwhile = wanted >= WANTED_RECORDS_MIN.min(slot.info.records.div_ceil(2)).into();
        (is_worthwhile && taken_bytes + cost <= self.config.mapped_bytes).then_some(first)
    }

    /// Handles the result of mapping the chunk that starts at `first`, which is `None` if that failed. Unmaps
    /// the oldest chunks if the budget is exceeded.
    ///
    /// # Errors
    ///
    /// Returns [`HistoryError::Corrupt`] if the chunk's table was not in memory and is invalid.
    pub(super) fn install_mapping(&mut self, first: Seq, bytes: Option<Bytes>) -> Result<(), HistoryError> {
        let slot = self.records.finished.find_by_seq_mut(first).expect("a mapped chunk is in the directory");
        let Some(bytes) = bytes else {
            slot.is_unmappable = true;
            return Ok(());
        };
        let table = match &slot.table {
            Some(table) => Arc::clone(table),
            None => {
                let tail = bytes.len() - RecordTable::tail_len(slot.info.records);
                Arc::clone(slot.table.insert(Arc::new(parse_table(&slot.info, &bytes[tail..])?)))
            }
        };
        slot.reads.increment();
        slot.mapped = Some(bytes.clone());
        let info = slot.info;
        self.push_delta(|| HistoryDelta::Mapped { first, table, bytes });
        self.cache.mapped.insert(first);
        self.cache.mapped_bytes += self.mapping_cost(&info);
        while self.cache.mapped_bytes > self.config.mapped_bytes {
            self.unmap(*self.cache.mapped.first().expect("the mapped bytes belong to a chunk"));
        }
        Ok(())
    }

    fn unmap(&mut self, first: Seq) {
        let slot = self.records.finished.find_by_seq_mut(first).expect("a mapped chunk is in the directory");
        slot.mapped = None;
        slot.misses = 0;
        let info = slot.info;
        self.cache.mapped.remove(&first);
        self.cache.mapped_bytes -= self.mapping_cost(&info);
        self.push_delta(|| HistoryDelta::Unmapped(first));
    }

    /// Returns the bytes that a mapping of the chunk takes from the budget.
    ///
    /// A small chunk counts as a full one, so that the budget also bounds the number of mappings. With the
    /// defaults there are at most 8,192, an eighth of the kernel's default limit (`vm.max_map_count`).
    fn mapping_cost(&self, info: &ChunkInfo) -> usize {
        self.config.chunk_bytes.max(info.region as usize)
    }
}

/// Number of wanted records from which a chunk is read as a whole. For a chunk with few records, half of them suffice.
///
/// A cloud volume counts the read of a chunk as one request, like that of a record. A lower number would save more
/// requests, but a list of a small prefix would then read most of the store.
const WANTED_RECORDS_MIN: u32 = 4;

/// Number of calls to [`History::sweep`] that one pass over all mapped chunks is divided into.
const SWEEPS_PER_PASS: usize = 200;

/// Maximum number of chunks that one sweep unmaps. Each takes about 10 us.
const UNMAPS_PER_SWEEP_MAX: usize = 32;
