//! Decides how much disk space the [purge](crate::mvcc::Purge) may use, and reports its pauses and its end.
//!
//! The purge frees little, so it must never be the reason why a disk fills up. It copies nothing until the driver has
//! measured the free space. The offline tools measure none, and therefore leave a purge to the member's next start.

use crate::mvcc::reclaim::PurgeLimits;
use crate::replica::{Notice, WritableStore};
use crate::types::Revision;

/// The free space that a purge leaves to the WAL and the checkpoints in any case, in bytes.
const HEADROOM_BYTES: u64 = 8 << 20;

/// A segment may be copied if it takes at most the rest of the free space divided by this.
const FREE_SPACE_DIVISOR: u64 = 2;

/// Follows the free space and the progress of the purge.
#[derive(Debug, Default)]
pub(super) struct PurgeMonitor {
    /// The size in bytes up to which a segment may be copied, once the free space has been measured for this purge.
    room_bytes: Option<u64>,
    has_reported_pause: bool,
    reported_count: u64,
    pause_notice: Option<Notice>,
    end_notice: Option<Notice>,
}

impl PurgeMonitor {
    /// Records the free space on the disk of the store, in bytes. `None` means that it is unknown or unlimited.
    pub(super) fn set_free_bytes(&mut self, free_bytes: Option<u64>) {
        let room = |free: u64| free.saturating_sub(HEADROOM_BYTES) / FREE_SPACE_DIVISOR;
        self.room_bytes = Some(free_bytes.map_or(u64::MAX, room));
    }

    /// Requests a purge up to the compaction revision `compacted`.
    pub(super) fn request(&mut self, compacted: Revision, store: &mut WritableStore) {
        if store.purge().requested().is_none() {
            // The driver need not measure the space between two purges, so the last figure may be old.
            self.room_bytes = None;
        }
        store.purge_mut().request(compacted);
    }

    /// Sets the limits for the next slice of reclaim.
    pub(super) fn limit(&self, is_space_scarce: bool, is_reclaim_awaited: bool, store: &mut WritableStore) {
        let room_bytes = (!is_space_scarce).then_some(self.room_bytes.unwrap_or(0));
        store.purge_mut().set_limits(PurgeLimits { room_bytes, is_reclaim_awaited });
    }

    /// Produces the notices after a slice of reclaim. Each purge reports at most one pause.
    pub(super) fn observe(&mut self, store: &WritableStore) {
        let purge = store.purge();
        if self.reported_count != purge.completed_count() {
            self.reported_count = purge.completed_count();
            self.has_reported_pause = false;
            self.end_notice = purge.completed().map(Notice::PurgeCompleted);
        }
        if !self.has_reported_pause && self.room_bytes.is_some() && purge.lacks_room(store.history()) {
            self.has_reported_pause = true;
            self.pause_notice = Some(Notice::PurgePaused);
        }
    }

    pub(super) fn poll_notice(&mut self) -> Option<Notice> {
        self.pause_notice.take().or_else(|| self.end_notice.take())
    }
}
