//! The watermark with which a read view holds back reclaim. `tests/loom_publish.rs` checks the protocol with
//! loom.

use crate::pager::sync::{AtomicU64, Ordering, fence};
use crate::types::Revision;

/// The oldest revision that a read view may read, shared with the replica thread.
///
/// The view stores the watermark before it pins a version, and [`Publication::pin`] has a fence between the
/// two steps. The replica thread publishes a compaction before it reads the watermark, also with a fence in
/// between. Either the replica thread sees the watermark, or the view sees the compaction.
///
/// [`Publication::pin`]: crate::pager::epoch::Publication::pin
#[derive(Debug)]
pub struct ReadWatermark(AtomicU64);

/// The stored value while the view reads nothing.
const NONE: u64 = u64::MAX;

impl Default for ReadWatermark {
    fn default() -> ReadWatermark {
        ReadWatermark(AtomicU64::new(NONE))
    }
}

impl ReadWatermark {
    /// Declares that the view reads no revision older than `oldest` until the next call. `None` means that it
    /// reads nothing.
    pub fn set(&self, oldest: Option<Revision>) {
        // The compaction revision of a store that was never compacted is -1.
        self.0.store(oldest.map_or(NONE, |oldest| oldest.0.max(0) as u64), Ordering::Release);
    }

    /// Returns the oldest revision that the view may be reading. The replica thread calls this.
    pub fn get(&self) -> Option<Revision> {
        fence(Ordering::SeqCst);
        let stored = self.0.load(Ordering::Acquire);
        (stored != NONE).then_some(Revision(stored as i64))
    }
}
