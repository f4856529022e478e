//! The policy that decides which finished chunks can be read without a load.
//!
//! A written chunk can be in memory in two ways, which are independent of each other:
//!
//! - The most recently written chunks are *cached*: they keep the buffer in which they were built, within
//!   `Config::cache_bytes`. The kernel cannot reclaim this memory, so the budget is small.
//! - Many more chunks are *mapped* from their segment files, within `Config::mapped_bytes`. This memory is
//!   part of the kernel's page cache. It may have been read from the disk again at any time, so each access
//!   verifies the record.
//!
//! Mappings follow three rules:
//!
//! - A chunk is mapped as soon as it is written. When the budget is exceeded, the oldest chunks are unmapped.
//! - The replica calls [`History::sweep`] regularly, which runs the CLOCK algorithm (Corbató 1968). It unmaps
//!   chunks whose pages the kernel has reclaimed, because reading them would block an event loop. While there
//!   are no writes, it also unmaps chunks that have not been read since its last pass.
//! - A cold chunk whose records are read often is mapped again, but only if the budget has space for it. It
//!   never displaces another chunk, so a history that is larger than memory does not thrash.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use storage::disk::mapped;
use storage::pager;

use super::History;
use super::cold::LoadRequest;
use super::delta::HistoryDelta;
use super::directory::{ChunkInfo, FinishedChunk};
use crate::types::Seq;

/// Counts the reads of one chunk, on all threads, since the clock hand last passed it.
///
/// The count saturates at `HOT_READS`. It is only a hint and synchronizes nothing, so accesses are relaxed
/// and increments may be lost.
#[derive(Clone, Debug)]
pub struct ReadCounter(Arc<AtomicU8>);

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
        let count = self.0.load(Ordering::Relaxed);
        if count < HOT_READS {
            self.0.store(count + 1, Ordering::Relaxed);
        }
    }

    /// Starts moving the counter into the CPU's cache.
    pub(super) fn prefetch(&self) {
        pager::prefetch(std::slice::from_ref(&*self.0));
    }

    fn is_hot(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= HOT_READS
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
    cached_bytes: usize,
    mapped: BTreeSet<Seq>,
    /// The sum of [`History::mapping_cost`] over the mapped chunks.
    mapped_bytes: usize,
    /// The clock hand. The next chunk to examine is the first mapped one at or after this sequence number.
    hand: u64,
    /// The chunk most recently requested to be mapped again. Only one such request runs at a time, because
    /// they share a queue with the record loads that clients are waiting for.
    remapping: Option<Seq>,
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
        let info = slot.info;
        if self.mapping_cost(&info) <= self.config.mapped_bytes {
            self.records.cold.enqueue(LoadRequest::Mapping(first));
        }
        self.cache.cached.push_back(first);
        self.cache.cached_bytes += info.region as usize;
        while self.cache.cached_bytes > self.config.cache_bytes {
            let oldest = self.cache.cached.pop_front().expect("the cached bytes belong to a chunk");
            let slot = self.records.finished.find_by_seq_mut(oldest);
            let bytes = slot.and_then(|slot| slot.bytes.take()).expect("a cached chunk has its buffer");
            self.cache.cached_bytes -= bytes.len();
            self.buffer_pool.recycle(bytes);
            self.push_delta(|| HistoryDelta::Evicted(oldest));
        }
    }

    /// Releases the memory of a written chunk that reclaim has removed from the directory.
    pub(super) fn on_chunk_removed(&mut self, old: FinishedChunk) {
        let first = old.info.first_seq;
        if let Some(bytes) = old.bytes {
            self.cache.cached.retain(|cached| *cached != first);
            self.cache.cached_bytes -= bytes.len();
            self.buffer_pool.recycle(bytes);
        }
        if self.cache.mapped.remove(&first) {
            self.cache.mapped_bytes -= self.mapping_cost(&old.info);
        }
    }

    /// Handles a cache miss on record `seq` by also requesting a mapping of its chunk, if the chunk is read
    /// often and fits in the budget.
    pub(super) fn request_mapping(&mut self, seq: Seq) {
        let Some(slot) = self.records.finished.find_by_seq(seq) else { return };
        let is_pending = |first| self.records.cold.is_pending(LoadRequest::Mapping(first));
        if slot.reads.is_hot()
            && slot.table.is_some()
            && slot.mapped.is_none()
            && self.cache.mapped_bytes + self.mapping_cost(&slot.info) <= self.config.mapped_bytes
            && !self.cache.remapping.is_some_and(is_pending)
        {
            self.cache.remapping = Some(slot.info.first_seq);
            self.records.cold.enqueue(LoadRequest::Mapping(slot.info.first_seq));
        }
    }

    /// Handles the result of mapping the chunk that starts at `first`, which is `None` if that failed. Unmaps
    /// the oldest chunks if the budget is exceeded.
    pub(super) fn install_mapping(&mut self, first: Seq, bytes: Option<Bytes>) {
        let slot = self.records.finished.find_by_seq_mut(first).expect("a mapped chunk is in the directory");
        let (Some(bytes), Some(table)) = (bytes, slot.table.clone()) else {
            // The chunk has to become hot again before the next attempt.
            slot.reads.take();
            return;
        };
        slot.mapped = Some(bytes.clone());
        let info = slot.info;
        self.push_delta(|| HistoryDelta::Mapped { first, table, bytes });
        self.cache.mapped.insert(first);
        self.cache.mapped_bytes += self.mapping_cost(&info);
        while self.cache.mapped_bytes > self.config.mapped_bytes {
            self.unmap(*self.cache.mapped.first().expect("the mapped bytes belong to a chunk"));
        }
    }

    fn unmap(&mut self, first: Seq) {
        let slot = self.records.finished.find_by_seq_mut(first).expect("a mapped chunk is in the directory");
        slot.mapped = None;
        slot.reads.take();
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

/// Number of reads from which a chunk counts as hot. This many cold reads from the page cache cost about as
/// much as mapping the whole chunk.
const HOT_READS: u8 = 16;

/// Number of calls to [`History::sweep`] that one pass over all mapped chunks is divided into.
const SWEEPS_PER_PASS: usize = 200;

/// Maximum number of chunks that one sweep unmaps. Each takes about 10 us.
const UNMAPS_PER_SWEEP_MAX: usize = 32;
