//! Moves the watchers to a store that has replaced the one they were reading, as after a Raft snapshot.
//!
//! Revisions mean the same in both stores, but record numbers do not. Every watcher therefore goes back to
//! the first revision that it has not been sent, and catches up from there like a new watcher.

use storage::pager::page::ReadPages;

use super::Watchers;
use super::lag::{HistoryPosition, LagTracker};
use super::passes::Passes;
use super::round_robin::RoundRobin;
use super::stream::QueueItem;
use super::watcher::{UnsyncedWatcher, WatcherState};
use crate::mvcc::CacheMiss;
use crate::mvcc::view::View;
use crate::types::Revision;

impl Watchers {
    /// Makes every watcher continue in the store of `view`, without a gap and without repeating an event. A
    /// watcher whose next revision is compacted in that store is canceled, as in etcd.
    ///
    /// The caller must first close the streams that have not finished sending their last
    /// [`Batch`](super::Batch).
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if data must be loaded first. Nothing has changed in that case.
    pub fn rebase<R: ReadPages>(&mut self, view: &View<'_, R>) -> Result<(), CacheMiss> {
        let last = view.now()?.last;
        for stream in 0..self.streams.len() as u32 {
            if self.streams[stream as usize].is_some() {
                self.rebase_stream(stream, view.revision, view.compacted);
            }
        }
        self.matched = last;
        self.lag = LagTracker::new(self.config.lag);
        self.oldest = None;
        self.catch_up_cache = None;
        self.passes = Passes::default();
        self.on_revision_complete(HistoryPosition { seq: last, revision: view.revision });
        Ok(())
    }

    fn rebase_stream(&mut self, stream: u32, current: Revision, compacted: Revision) {
        self.discard_queued_events(stream);
        self.stream(stream).sending = None;
        self.stream(stream).unsynced = RoundRobin::default();
        for (id, slot) in self.stream(stream).watchers.clone() {
            let from = self.first_unsent(slot);
            let watcher = self.table.get_mut(slot);
            if let WatcherState::Unsynced(_) = watcher.state {
                watcher.state = WatcherState::Synced;
                self.synced += 1;
                self.unsynced -= 1;
            }
            watcher.min_revision = from;
            watcher.starts_at_compaction = from == compacted;
            if from < compacted {
                self.remove(slot);
                self.stream(stream).reserve_compacted_id(id);
                self.stream(stream).push(QueueItem::Compacted { id, compacted });
            } else if from <= current && watcher.is_synced() {
                watcher.state = WatcherState::Unsynced(UnsyncedWatcher { from, at: None, found: None });
                self.synced -= 1;
                self.unsynced += 1;
                self.stream(stream).unsynced.push_back(slot);
            }
        }
        self.mark_ready(stream);
    }
}
