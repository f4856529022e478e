//! The policy that decides which finished chunks stay in memory.
//!
//! The cache holds recent chunks and chunks that are being read, within `Config::resident_bytes`. Three rules
//! apply:
//!
//! - When the budget is exceeded, the oldest chunks are evicted immediately.
//! - While there are no writes, the replica calls [`History::sweep`], which runs the CLOCK algorithm (Corbató
//!   1968). The clock hand resets the read counter of each chunk, and evicts the chunk if the counter is
//!   still zero on the next pass.
//! - An evicted chunk whose records are read often is loaded again as a whole, but only if the budget has
//!   space for it. It never displaces another chunk, so a history that is larger than memory does not thrash.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;

use super::History;
use super::chunk::RecordTable;
use super::cold::LoadRequest;
use super::delta::HistoryDelta;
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

    fn is_hot(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= HOT_READS
    }

    fn take(&self) -> u8 {
        self.0.swap(0, Ordering::Relaxed)
    }
}

/// The state of the eviction policy. The chunk data itself is held by the chunk directory.
#[derive(Debug, Default)]
pub(super) struct ChunkCache {
    /// Size of the resident finished chunks in bytes, as of the last eviction or reload.
    bytes: usize,
    /// The clock hand. The next chunk to examine is the first one that ends at or after this sequence number.
    hand: u64,
    /// The chunk most recently requested for reloading. Only one reload runs at a time, because reloads share
    /// a queue with the record loads that clients are waiting for.
    reloading: Option<Seq>,
    /// Buffers evicted by the last sweep. They are released in the next sweep, by which time frontend threads
    /// have normally dropped their references.
    evicted_buffers: Vec<Bytes>,
}

impl History {
    /// Advances the clock hand by 1/200 of the chunks, and evicts those that have not been read since its
    /// last pass.
    ///
    /// The memory of evicted chunks is recycled or released to the operating system in the following call.
    pub fn sweep(&mut self) {
        self.cache.evicted_buffers.drain(..).for_each(|bytes| self.buffer_pool.recycle(bytes));
        for _ in 0..self.records.finished.iter().count().div_ceil(SWEEPS_PER_PASS) {
            let Some(slot) = self.records.finished.from_seq(Seq(self.cache.hand)).first() else {
                self.cache.hand = 0;
                return;
            };
            let first = slot.info.first_seq;
            self.cache.hand = slot.info.last_seq.0 + 1;
            let is_unused = slot.reads.take() == 0 && slot.written;
            if is_unused
                && self.cache.bytes > self.config.resident_bytes / RESIDENT_MIN_DIVISOR
                && let Some(bytes) =
                    self.records.finished.find_by_seq_mut(first).and_then(|slot| slot.bytes.take())
            {
                self.push_delta(|| HistoryDelta::Evicted(first));
                self.cache.bytes = self.cache.bytes.saturating_sub(bytes.len());
                self.cache.evicted_buffers.push(bytes);
                if self.cache.evicted_buffers.len() == EVICTIONS_PER_SWEEP_MAX {
                    return;
                }
            }
        }
    }

    /// Evicts the oldest written chunks until the resident chunks fit in the budget.
    pub(super) fn evict(&mut self) {
        let History { records, buffer_pool: pool, delta_tracker: tracker, config, cache, .. } = self;
        cache.bytes = records.finished.evict(config.resident_bytes, |first, bytes| {
            if let Some(tracker) = tracker {
                tracker.deltas.push(HistoryDelta::Evicted(first));
            }
            pool.recycle(bytes);
        });
    }

    /// Handles a cache miss on record `seq` by also requesting its whole chunk, if that chunk should be
    /// resident.
    pub(super) fn request_reload(&mut self, seq: Seq) {
        let is_busy =
            self.cache.reloading.is_some_and(|first| self.records.cold.is_pending(LoadRequest::Run(first)));
        if !is_busy && let Some(first) = self.reload_candidate(seq) {
            self.cache.reloading = Some(first);
            self.records.cold.enqueue(LoadRequest::Run(first));
        }
    }

    /// Makes a chunk that was loaded and verified resident again, if it should be. Returns whether it did.
    pub(super) fn readmit(&mut self, seq: Seq, table: &Arc<RecordTable>, bytes: &Bytes) -> bool {
        let Some(first) = self.reload_candidate(seq) else { return false };
        let slot =
            self.records.finished.find_by_seq_mut(first).expect("the chunk was just found in the directory");
        (slot.table, slot.bytes) = (Some(Arc::clone(table)), Some(bytes.clone()));
        let replacement = Some(slot.clone());
        self.push_delta(|| HistoryDelta::Replaced { first, last: first, replacement });
        self.cache.bytes += bytes.len();
        true
    }

    /// Returns the first sequence number of the chunk that contains `seq`, if that chunk is cold, is read
    /// often, and fits in the budget.
    fn reload_candidate(&self, seq: Seq) -> Option<Seq> {
        let slot = self.records.finished.find_by_seq(seq)?;
        let fits_budget = self.cache.bytes + slot.info.region as usize <= self.config.resident_bytes;
        (fits_budget && slot.bytes.is_none() && slot.reads.is_hot()).then_some(slot.info.first_seq)
    }
}

/// Number of reads from which a chunk counts as hot. This many cold reads cost about as much as loading the
/// whole chunk.
const HOT_READS: u8 = 64;

/// Number of calls to [`History::sweep`] that one pass over all chunks is divided into.
const SWEEPS_PER_PASS: usize = 200;

/// Maximum number of chunks that one sweep evicts. Releasing a chunk's memory takes about 30 us.
const EVICTIONS_PER_SWEEP_MAX: usize = 8;

/// Sweeps stop evicting when the resident size falls to the budget divided by this, so a small store always
/// stays in memory.
const RESIDENT_MIN_DIVISOR: usize = 128;
