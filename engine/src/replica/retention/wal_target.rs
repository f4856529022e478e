//! Sizes the WAL by the store.
//!
//! A write that arrives alone takes a whole block of the WAL, so a small store can fill much more WAL than it has
//! data. Its checkpoints are cheap, however. A checkpoint is therefore due when the needed segments reach a *target
//! size* that follows the store, and the WAL chooses its segments and spares to fit that size.

use std::time::{Duration, Instant};

use crate::replica::{Config, WritableStore};

/// The target is at least this multiple of the index. A checkpoint that the target causes then adds at most a quarter to
/// the bytes that the WAL writes.
const INDEX_FACTOR: u64 = 4;

/// The target is at least the size of the history divided by this. Fast writes thereby raise it quickly, and get long
/// segments and few checkpoints.
const HISTORY_DIVISOR: u64 = 2;

/// The target falls when the store has called for less than half of it for this long. A busy store grows again after each
/// compaction, and would otherwise have to fill new files with zeroes each time.
const SHRINK_DELAY: Duration = Duration::from_secs(10);

/// The target size of the WAL.
#[derive(Debug)]
pub(super) struct WalTarget {
    bytes_min: u64,
    /// The most that the store has called for since the target last fell, in bytes.
    peak_bytes: u64,
    /// When the store last called for at least half of `peak_bytes`.
    justified_at: Instant,
}

impl WalTarget {
    pub(super) fn new(config: &Config, now: Instant) -> WalTarget {
        WalTarget { bytes_min: config.wal_target_bytes_min, peak_bytes: 0, justified_at: now }
    }

    /// Returns the target size in bytes for the current size of `store`.
    pub(super) fn update(&mut self, now: Instant, store: &WritableStore) -> u64 {
        let bytes = (INDEX_FACTOR * store.pages().live_bytes()).max(store.history().size() / HISTORY_DIVISOR);
        if 2 * bytes >= self.peak_bytes {
            self.peak_bytes = self.peak_bytes.max(bytes);
            self.justified_at = now;
        } else if now >= self.justified_at + SHRINK_DELAY {
            self.peak_bytes = bytes;
            self.justified_at = now;
        }
        self.peak_bytes.max(self.bytes_min)
    }
}
