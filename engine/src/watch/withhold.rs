//! Withholds the events of watchers that have lost their permission.
//!
//! A *withheld* watcher is only a position in the history. It is neither matched nor polled, so an event costs no check
//! of permissions, and the other watchers of its stream continue. It counts as unsynced: reclaim waits for it, and no
//! progress notification passes it. If its permission returns, it catches up from its position.
//!
//! The caller decides what is permitted, and ends the stream of a watcher that has been withheld for too long.

use std::time::{Duration, Instant};

use storage::sched::Budget;

use super::watcher::{UnsyncedWatcher, WatcherState};
use super::{StreamId, Watchers};
use crate::request::KeyRange;
use crate::types::Revision;

/// How long a watcher waits for its permission to return. Tools edit a role by revoking its permissions and granting
/// them again, which must not end the watches of its users.
pub const WITHHOLDING_DURATION: Duration = Duration::from_secs(5);

impl Watchers {
    /// Withholds the watchers of a stream whose keys `is_permitted` rejects, and resumes those that it accepts again.
    /// `current` is the store's revision.
    ///
    /// It begins at the watch ID `first`, and takes one unit of `budget` for each watcher. If the budget runs out, it
    /// returns the ID at which to continue. The caller must not poll the stream until it has finished.
    pub fn authorize(
        &mut self,
        now: Instant,
        (stream, mut first): (StreamId, i64),
        current: Revision,
        budget: &mut Budget,
        is_permitted: impl Fn(KeyRange<'_>) -> bool,
    ) -> Option<i64> {
        loop {
            let (&id, &slot) = self.stream(stream.0).watchers.range(first..).next()?;
            if !budget.spend() {
                return Some(id);
            }
            let watcher = self.table.get(slot);
            match (is_permitted(self.index.keys(watcher.membership).range()), &watcher.state) {
                (true, &WatcherState::Withheld { from, until }) => self.resume(slot, from, until, current),
                (false, WatcherState::Synced | WatcherState::Unsynced(_)) => self.withhold(now, slot),
                _ => {}
            }
            first = id.checked_add(1)?;
        }
    }

    /// Returns whether any watcher of a stream is withheld.
    pub fn is_withholding(&self, id: StreamId) -> bool {
        self.streams[id.0 as usize].as_ref().is_some_and(|stream| stream.withheld > 0)
    }

    /// Returns when [`Watchers::poll_denied`] will next return a stream.
    pub fn next_denial(&self) -> Option<Instant> {
        self.withheld.first().map(|(until, _)| *until)
    }

    /// Returns a stream with a watcher that has been withheld for [`WITHHOLDING_DURATION`]. The caller must close it.
    /// A stream is returned once for each such watcher that it still has.
    #[inline]
    pub fn poll_denied(&mut self, now: Instant) -> Option<StreamId> {
        self.withheld.first().filter(|(until, _)| *until <= now)?;
        self.withheld.pop_first().map(|(_, slot)| StreamId(self.table.get(slot).stream))
    }

    /// Returns the first revision that a withheld watcher has not been sent.
    pub(super) fn oldest_withheld(&self) -> Option<Revision> {
        self.withheld.iter().map(|&(_, slot)| self.first_unsent(slot)).min()
    }

    /// Returns the first revision that the watcher in `slot` has not been sent, provided that it has no queued events.
    pub(super) fn first_unsent(&self, slot: u32) -> Revision {
        let watcher = self.table.get(slot);
        match watcher.state {
            WatcherState::Unsynced(UnsyncedWatcher { from, .. }) | WatcherState::Withheld { from, .. } => {
                from
            }
            WatcherState::Synced | WatcherState::Removed => {
                watcher.min_revision.max(self.complete.revision.next())
            }
        }
    }

    fn withhold(&mut self, now: Instant, slot: u32) {
        let (stream, group) = (self.table.get(slot).stream, self.table.get(slot).membership.group);
        // Without queued events, a queued notification is true and may be sent.
        if self.stream(stream).events > 0 {
            self.discard_queued_events(stream);
        }
        if self.table.get(slot).is_synced() {
            self.synced -= 1;
            self.unsynced += 1;
        } else {
            self.stream(stream).unsynced.remove(slot);
            self.passes.leave((group, slot));
        }
        let (from, until) = (self.first_unsent(slot), now + WITHHOLDING_DURATION);
        self.table.get_mut(slot).state = WatcherState::Withheld { from, until };
        self.stream(stream).withheld += 1;
        self.withheld.insert((until, slot));
    }

    fn resume(&mut self, slot: u32, from: Revision, until: Instant, current: Revision) {
        let stream = self.table.get(slot).stream;
        self.withheld.remove(&(until, slot));
        self.stream(stream).withheld -= 1;
        self.table.get_mut(slot).state = WatcherState::Synced;
        self.synced += 1;
        self.unsynced -= 1;
        if from <= current {
            self.mark_unsynced(slot, UnsyncedWatcher { from, at: None, found: None });
        }
        self.mark_ready(stream);
    }
}
