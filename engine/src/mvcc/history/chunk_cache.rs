//! Which finished chunks are in memory: the newest ones, and those that are read, within a budget.
//!
//! Beyond the budget the oldest leave at once. While nothing is written a clock goes round (Corbató 1968): its hand clears a chunk's count of
//! reads, and takes the chunk when it finds none the next time. One that is read record by record from its file comes back whole,
//! if there is room; it displaces nothing, so a history larger than memory does not thrash.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;

use super::History;
use super::chunk::Table;
use super::cold::Wanted;
use super::delta::News;
use crate::types::Seq;

/// Reads of a chunk since the hand passed, on all cores, up to `OFTEN`. Relaxed: it is a hint, and orders nothing.
#[derive(Clone, Debug)]
pub struct Reads(Arc<AtomicU8>);

impl Default for Reads {
    /// A new chunk stays for a whole round.
    fn default() -> Reads {
        Reads(Arc::new(AtomicU8::new(1)))
    }
}

impl Reads {
    /// One more. Nothing is written for a chunk that is read often, so cores do not take the count from each other.
    pub(super) fn count(&self) {
        let count = self.0.load(Ordering::Relaxed);
        if count < OFTEN {
            self.0.store(count + 1, Ordering::Relaxed);
        }
    }

    fn are_many(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= OFTEN
    }

    fn take(&self) -> u8 {
        self.0.swap(0, Ordering::Relaxed)
    }
}

/// Where the clock stands.
#[derive(Debug, Default)]
pub(super) struct Residence {
    /// Bytes in memory when they were last counted.
    bytes: usize,
    /// The next chunk is the one with this record, or the one behind it.
    hand: u64,
    /// The chunk that was last asked back. One at a time: records that somebody waits for are in the same queue.
    returning: Option<Seq>,
    /// Buffers that the hand took; other cores let go of them until its next step.
    leaving: Vec<Bytes>,
}

impl History {
    /// One step of the clock, of at most 200 a round. The memory of what it takes goes back to the system.
    pub fn sweep(&mut self) {
        self.residence.leaving.drain(..).for_each(|bytes| self.spare.recycle(bytes));
        for _ in 0..self.records.finished.iter().count().div_ceil(STEPS_PER_ROUND) {
            let Some(slot) = self.records.finished.from_seq(Seq(self.residence.hand)).first() else {
                self.residence.hand = 0;
                return;
            };
            let first = slot.info.first_seq;
            self.residence.hand = slot.info.last_seq.0 + 1;
            let is_unused = slot.reads.take() == 0 && slot.written;
            if is_unused
                && self.residence.bytes > self.config.resident_bytes / KEPT_PART
                && let Some(bytes) =
                    self.records.finished.of_seq_mut(first).and_then(|slot| slot.bytes.take())
            {
                self.tell(|| News::Evicted(first));
                self.residence.bytes = self.residence.bytes.saturating_sub(bytes.len());
                self.residence.leaving.push(bytes);
                if self.residence.leaving.len() == TAKEN_MAX {
                    return;
                }
            }
        }
    }

    /// Keeps to the budget.
    pub(super) fn evict(&mut self) {
        let History { records, spare, told, config, residence, .. } = self;
        residence.bytes = records.finished.evict(config.resident_bytes, |first, bytes| {
            if let Some(told) = told {
                told.news.push(News::Evicted(first));
            }
            spare.recycle(bytes);
        });
    }

    /// A record was found cold: asks for all of its chunk too, if that should be in memory.
    pub(super) fn ask_back(&mut self, seq: Seq) {
        let is_busy =
            self.residence.returning.is_some_and(|first| self.records.cold.is_wanted(Wanted::Run(first)));
        if !is_busy && let Some(first) = self.deserving(seq) {
            self.residence.returning = Some(first);
            self.records.cold.want(Wanted::Run(first));
        }
    }

    /// A whole chunk was read and checked. False if it is not to stay.
    pub(super) fn take_back(&mut self, seq: Seq, table: &Arc<Table>, bytes: &Bytes) -> bool {
        let Some(first) = self.deserving(seq) else { return false };
        let slot = self.records.finished.of_seq_mut(first).expect("just found");
        (slot.table, slot.bytes) = (Some(Arc::clone(table)), Some(bytes.clone()));
        let by = Some(slot.clone());
        self.tell(|| News::Moved { first, last: first, by });
        self.residence.bytes += bytes.len();
        true
    }

    /// The first record of the chunk of `seq`, if that is cold, is read often, and has room.
    fn deserving(&self, seq: Seq) -> Option<Seq> {
        let slot = self.records.finished.of_seq(seq)?;
        let has_room = self.residence.bytes + slot.info.region as usize <= self.config.resident_bytes;
        (has_room && slot.bytes.is_none() && slot.reads.are_many()).then_some(slot.info.first_seq)
    }
}

/// So many looks at cold records cost about as much as bringing in their chunk.
const OFTEN: u8 = 64;

const STEPS_PER_ROUND: usize = 200;

/// Chunks that one step takes: giving them back costs some 30 us each.
const TAKEN_MAX: usize = 8;

/// The hand leaves one byte in so many of the budget: a small store is always in memory.
const KEPT_PART: usize = 128;
