//! Records when the work that frees space last advanced, so that a call waits for it only while it does.

use std::time::{Duration, Instant};

use crate::replica::WritableStore;
use crate::types::Seq;

/// The time of the last progress of reclaim, or of the work that must precede it.
#[derive(Debug, Default)]
pub(super) struct ReclaimProgress {
    /// The next record of reclaim's scan and the bytes that it has rewritten, when they were last observed.
    position: (Option<Seq>, u64),
    advanced_at: Option<Instant>,
}

impl ReclaimProgress {
    /// Records progress if reclaim has advanced since the last call, or if `is_preparing` says that the work which
    /// it waits for is running.
    pub(super) fn observe(&mut self, now: Instant, is_preparing: bool, store: &WritableStore) {
        let reclaim = store.reclaim_state();
        let position = (reclaim.next(), reclaim.stats().rewritten_bytes);
        let has_moved = self.position != position;
        self.position = position;
        if has_moved || is_preparing {
            self.advanced_at = Some(now);
        }
    }

    /// Returns whether a call that has waited `since` then has seen no progress for `timeout`.
    pub(super) fn is_stalled(&self, now: Instant, since: Instant, timeout: Duration) -> bool {
        now >= self.advanced_at.map_or(since, |at| at.max(since)) + timeout
    }
}
