//! Collects the cold records that a reader will need next, so that their disk reads can overlap.
//!
//! A reader that loaded its records one at a time would wait for the disk once for each of them. After a cache
//! miss, a list or a watch therefore looks ahead, and requests a batch of loads without waiting for them.

use super::Records;
use super::cold::REQUESTED_RECORDS_MIN;
use crate::mvcc::CacheMiss;
use crate::types::Seq;

/// Maximum number of records that one batch examines, whether they are cold or not.
const EXAMINED_MAX: usize = 4 * REQUESTED_RECORDS_MIN;

/// Maximum number of loads in one batch. The cache keeps that many records besides the one that was missed.
const LOADS_MAX: usize = REQUESTED_RECORDS_MIN - 1;

/// Maximum size of one batch, in bytes. Copying large records takes time, which delays writes.
const BYTES_MAX: usize = 256 << 10;

/// A batch of loads that is being collected.
#[derive(Debug)]
pub struct Prefetch<'a> {
    history: &'a Records,
    misses: Vec<CacheMiss>,
    examined: usize,
    bytes: usize,
}

impl<'a> Prefetch<'a> {
    /// Starts an empty batch.
    pub fn new(history: &'a Records) -> Prefetch<'a> {
        Prefetch { history, misses: Vec::new(), examined: 0, bytes: 0 }
    }

    /// Adds `miss(seq)` to the batch if record `seq` is cold. Returns `false` and adds nothing if the batch is
    /// full.
    pub fn add(&mut self, miss: impl FnOnce(Seq) -> CacheMiss, seq: Seq) -> bool {
        if self.examined == EXAMINED_MAX {
            return false;
        }
        if let Some(len) = self.history.cold_len(seq) {
            if self.misses.len() == LOADS_MAX || self.bytes + len > BYTES_MAX {
                return false;
            }
            self.misses.push(miss(seq));
            self.bytes += len;
        }
        self.examined += 1;
        true
    }

    /// Adds the chunk that starts at record `first`, which completes the batch.
    pub fn add_run(&mut self, first: Seq) {
        self.misses.push(CacheMiss::Run(first));
        self.examined = EXAMINED_MAX;
        self.bytes += BYTES_MAX;
    }

    /// Returns the loads to request, and an estimate of their total size in bytes.
    pub fn finish(self) -> (Vec<CacheMiss>, usize) {
        (self.misses, self.bytes)
    }
}
