//! The watermark with which a reader on another thread holds back reclaim. `tests/loom_publish.rs` checks the
//! protocol with loom.

use super::sync::{AtomicU64, Ordering, fence};

/// The oldest revision that a reader may read, shared with the writer's thread.
///
/// A pinned version protects only the pages of the index. The watermark protects the data that these pages
/// refer to, which the writer frees some time after it has published a compaction.
///
/// The reader stores the watermark before it pins a version, and [`Publication::pin`] has a fence between the
/// two steps. The writer publishes a compaction before it reads the watermark, also with a fence in between.
/// Either the writer sees the watermark, or the reader sees the compaction.
///
/// [`Publication::pin`]: super::epoch::Publication::pin
#[derive(Debug)]
pub struct ReadWatermark(AtomicU64);

/// The stored value while the reader reads nothing.
const NONE: u64 = u64::MAX;

impl Default for ReadWatermark {
    fn default() -> ReadWatermark {
        ReadWatermark(AtomicU64::new(NONE))
    }
}

impl ReadWatermark {
    /// Declares that the reader reads no revision older than `oldest` until the next call. `None` means that
    /// it reads nothing. A negative revision counts as 0.
    #[inline]
    pub fn set(&self, oldest: Option<i64>) {
        // The compaction revision of a store that was never compacted is -1.
        self.0.store(oldest.map_or(NONE, |oldest| oldest.max(0) as u64), Ordering::Release);
    }

    /// Returns the oldest revision that the reader may be reading. The writer's thread calls this.
    #[inline]
    pub fn get(&self) -> Option<i64> {
        fence(Ordering::SeqCst);
        let stored = self.0.load(Ordering::Acquire);
        (stored != NONE).then_some(stored as i64)
    }
}
