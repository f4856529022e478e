//! What reclaim leaves alone for readers on other cores; `tests/loom_publish.rs` runs it under loom.

use crate::pager::sync::{AtomicU64, Ordering, fence};
use crate::types::Revision;

/// The oldest revision that an outpost may read.
///
/// The outpost writes it down before it pins the version that it reads, where [`Publication::pin`] has a fence between; the
/// state core publishes a compaction before it looks here, with a fence between as well. One of both comes first: so either
/// the state core sees the floor, or the outpost sees the compaction.
///
/// [`Publication::pin`]: crate::pager::epoch::Publication::pin
#[derive(Debug)]
pub struct Floor(AtomicU64);

/// Nothing is read.
const NONE: u64 = u64::MAX;

impl Default for Floor {
    fn default() -> Floor {
        Floor(AtomicU64::new(NONE))
    }
}

impl Floor {
    /// Outpost: nothing older than this will be read until the next call; nothing at all, if there is none.
    pub fn set(&self, oldest: Option<Revision>) {
        // A store that was never compacted has the revision -1.
        self.0.store(oldest.map_or(NONE, |oldest| oldest.0.max(0) as u64), Ordering::Release);
    }

    /// State core: what may be read.
    pub fn get(&self) -> Option<Revision> {
        fence(Ordering::SeqCst);
        let floor = self.0.load(Ordering::Acquire);
        (floor != NONE).then_some(Revision(floor as i64))
    }
}
