//! The options and state of a single watcher, and the table that stores all watchers of a thread.

use std::ops::Range;
use std::time::Instant;

use super::keys::Membership;
use crate::mvcc::history::record::Record;
use crate::request::KeyRange;
use crate::types::{Revision, Seq};

/// The kinds of event that a watcher does not want.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// Omit put events.
    pub no_put: bool,
    /// Omit delete events.
    pub no_delete: bool,
}

impl Filter {
    /// Returns whether `record` passes the filter.
    pub fn keeps(self, record: &Record<'_>) -> bool {
        if record.is_tombstone() { !self.no_delete } else { !self.no_put }
    }
}

/// A request to create a watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CreateRequest<'a> {
    /// The keys to watch. An empty start key means the smallest key.
    pub keys: KeyRange<'a>,
    /// The first revision to deliver, or 0 to start after the current revision.
    pub start: i64,
    /// The watch ID that the client chose, or 0 to let the server assign one.
    pub id: i64,
    /// The options for delivering events.
    pub options: Options,
}

/// The options that control which events a watcher receives and how.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The kinds of event to omit.
    pub filter: Filter,
    /// Whether each event includes the key's previous version.
    pub prev_kv: bool,
    /// Whether large responses are split into fragments.
    pub fragment: bool,
    /// Whether to send periodic progress notifications while there are no events.
    pub progress_notify: bool,
}

/// The state of one watcher.
#[derive(Debug)]
pub(super) struct Watcher {
    /// The slot of the watcher's stream.
    pub stream: u32,
    /// The watch ID, which is unique within the stream.
    pub id: i64,
    /// The options from the create request.
    pub options: Options,
    /// The watcher's position in the key index.
    pub membership: Membership,
    /// The start revision from the create request, which is 0 if the client did not give one.
    pub start: Revision,
    /// The effective start revision. Matching ignores changes before it.
    pub min_revision: Revision,
    /// Whether `min_revision` was the compaction revision when it was set. Nothing has then kept the versions before it.
    pub starts_at_compaction: bool,
    /// Whether the watcher is synced, unsynced, withheld or removed.
    pub state: WatcherState,
    /// Number of items in the stream's queue that refer to this watcher's slot.
    pub queued: u32,
    /// The number of the newest of those items.
    pub last_item: u64,
    /// Whether the watcher has been sent events since the last periodic progress check.
    pub had_events: bool,
    /// Size of the watcher's key and range end, in bytes.
    pub key_bytes: u32,
}

/// The delivery state of a watcher.
#[derive(Debug)]
pub(super) enum WatcherState {
    /// Every matched event has been sent or is queued.
    Synced,
    /// The watcher reads its events from the history.
    Unsynced(UnsyncedWatcher),
    /// The watcher has lost its permission. It continues at revision `from` if that returns before `until`.
    Withheld { from: Revision, until: Instant },
    /// The watcher was canceled. Its slot is freed when no queued item refers to it any more.
    Removed,
}

/// The position of an unsynced watcher in the history.
#[derive(Debug)]
pub(super) struct UnsyncedWatcher {
    /// The first revision that has not been delivered or queued.
    pub from: Revision,
    /// The next record to examine, or `None` if it has not been looked up from `from` yet. It is out of date while
    /// the watcher is in a [pass](super::passes).
    pub at: Option<Seq>,
    /// The events that have been found for the next response.
    pub found: Option<Box<PendingEvents>>,
}

/// The extent of the events that an unsynced watcher has collected for one response.
#[derive(Clone, Debug)]
pub(super) struct PendingEvents {
    /// The record of the first event.
    pub first: Seq,
    /// The record of the last event so far.
    pub last: Seq,
    /// The revision of the last event so far.
    pub newest: Revision,
    /// Number of distinct revisions among the events.
    pub revisions: u32,
    /// The long runs of records between the events, in ascending order. The response is encoded without examining them
    /// again.
    pub skips: Vec<Range<Seq>>,
    /// The revision of the first event that did not fit, if the response is full.
    pub following: Option<Revision>,
}

/// The limits of one response to an unsynced watcher.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchLimits {
    pub revisions_max: u32,
    /// The maximum number of [`PendingEvents::skips`], or `None` if the watcher's search needs none.
    pub skips_max: Option<usize>,
}

/// The number of records between two events from which they are skipped.
const SKIPPED_RECORDS_MIN: u64 = 4;

impl UnsyncedWatcher {
    /// Adds the event `record` to the next response. Returns `false` if the response is full, in which case the watcher
    /// continues at `record` afterwards. A revision is never split.
    pub(super) fn collect(&mut self, record: &Record<'_>, limits: BatchLimits) -> bool {
        let (seq, main) = (record.seq(), record.main());
        let found = self.found.get_or_insert_with(|| {
            let (skips, following) = (Vec::new(), None);
            Box::new(PendingEvents { first: seq, last: seq, newest: main, revisions: 1, skips, following })
        });
        let is_far = seq.0 > found.last.0 + SKIPPED_RECORDS_MIN;
        let can_skip = limits.skips_max.filter(|_| is_far).map(|max| found.skips.len() < max);
        if main > found.newest {
            if found.revisions == limits.revisions_max || can_skip == Some(false) {
                found.following = Some(main);
                self.at = Some(seq);
                return false;
            }
            found.revisions += 1;
        }
        if can_skip == Some(true) {
            found.skips.push(Seq(found.last.0 + 1)..seq);
        }
        found.last = seq;
        found.newest = main;
        true
    }

    /// Returns the revision after the next response, if that response is full.
    pub(super) fn following(&self) -> Option<Revision> {
        self.found.as_ref()?.following
    }
}

impl Watcher {
    /// Returns the watcher's position if it is unsynced.
    pub(super) fn unsynced_mut(&mut self) -> Option<&mut UnsyncedWatcher> {
        match &mut self.state {
            WatcherState::Unsynced(unsynced) => Some(unsynced),
            WatcherState::Synced | WatcherState::Withheld { .. } | WatcherState::Removed => None,
        }
    }

    /// Returns whether every matched event has been sent or is queued.
    pub(super) fn is_synced(&self) -> bool {
        matches!(self.state, WatcherState::Synced)
    }

    /// Returns whether the watcher, which continues at revision `from`, is owed previous values that may be gone. It is
    /// owed none for the events at the compaction revision `compacted`.
    pub(super) fn lacks_previous_values(&self, from: Revision, compacted: Revision) -> bool {
        self.options.prev_kv && self.starts_at_compaction && from == self.min_revision && from < compacted
    }

    /// Returns whether a progress notification at `current` may be sent. As in etcd, the watcher must be
    /// synced and must not start after `current`. If it starts "now", its creation must have been matched too.
    pub(super) fn can_report_progress(&self, current: Revision) -> bool {
        self.is_synced() && self.start <= current && self.min_revision <= current.next()
    }
}

/// All watchers of a thread, addressed by slot number. Freed slots are reused.
#[derive(Debug, Default)]
pub(super) struct WatcherTable {
    slots: Vec<Option<Watcher>>,
    free: Vec<u32>,
}

impl WatcherTable {
    /// Returns the slot that the next inserted watcher will get.
    pub(super) fn next_slot(&self) -> u32 {
        self.free.last().copied().unwrap_or(self.slots.len() as u32)
    }

    /// Stores a watcher in the slot that [`WatcherTable::next_slot`] returned.
    pub(super) fn insert(&mut self, watcher: Watcher) {
        match self.free.pop() {
            Some(slot) => self.slots[slot as usize] = Some(watcher),
            None => self.slots.push(Some(watcher)),
        }
    }

    /// Returns the watcher in an occupied slot, for modification.
    pub(super) fn get_mut(&mut self, slot: u32) -> &mut Watcher {
        self.slots[slot as usize].as_mut().expect("a referenced slot is occupied")
    }

    /// Returns the position of the unsynced watcher in `slot`, for modification.
    pub(super) fn unsynced_mut(&mut self, slot: u32) -> &mut UnsyncedWatcher {
        self.get_mut(slot).unsynced_mut().expect("the watcher is unsynced")
    }

    /// Returns the watcher in an occupied slot.
    pub(super) fn get(&self, slot: u32) -> &Watcher {
        crate::steps::count();
        self.slots[slot as usize].as_ref().expect("a referenced slot is occupied")
    }

    /// Frees a slot. Nothing may refer to it any more.
    pub(super) fn free(&mut self, slot: u32) {
        self.slots[slot as usize] = None;
        self.free.push(slot);
    }

    /// Returns the number of occupied slots, including removed watchers that queued items still refer to.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }
}
