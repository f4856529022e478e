//! The state of one watch stream: its watchers, and the queue of responses that have not been sent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use super::round_robin::RoundRobin;
use super::tracking::Tracking;
use super::{ALL_WATCHERS_ID, CreateError};
use crate::types::{Revision, Seq};

/// A queued response. `watcher` is a slot in the watcher table, and `id` is the watch ID that the client
/// sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueueItem {
    /// A watcher was created.
    Created { watcher: u32, id: i64, revision: Revision },
    /// A request to create a watcher was rejected.
    Rejected { reason: CreateError, revision: Revision },
    /// A watcher was canceled at the client's request.
    Canceled { id: i64, revision: Revision },
    /// A watcher was canceled because its start revision is compacted.
    Compacted { id: i64, compacted: Revision },
    /// A progress notification: all events up to `revision` precede this item.
    Progress { id: i64, revision: Revision },
    /// A watcher's events in one revision. `first` and `last` are the first and last matching records.
    Events { watcher: u32, revision: Revision, first: Seq, last: Seq },
}

/// One watch stream, which corresponds to one `Watch` call.
#[derive(Debug)]
pub(super) struct Stream {
    /// The slots of the stream's watchers, by watch ID.
    pub watchers: BTreeMap<i64, u32>,
    /// Total size of the watchers' keys and range ends, in bytes.
    pub key_bytes: usize,
    /// IDs of watchers that were canceled by a compaction. As in etcd, they stay in use until the client
    /// cancels them too.
    compacted_ids: BTreeSet<i64>,
    /// The next candidate for a watch ID that the server assigns.
    next_id: i64,
    queue: VecDeque<QueueItem>,
    /// The number of the first item in `queue`. Items are numbered consecutively over the life of the stream.
    base: u64,
    /// Number of `Events` items in the queue.
    pub events: usize,
    /// Number of `Progress` items in the queue.
    progress: usize,
    /// The slots of the unsynced watchers, which are served round robin from the front.
    pub unsynced: RoundRobin,
    /// Number of [withheld](super::withhold) watchers. They are not in `unsynced`.
    pub withheld: u32,
    /// Whether a watcher has joined a [pass](super::passes) since the stream last waited for others to join.
    pub has_joined: bool,
    /// The start revisions and slots of the watchers that were created with a start revision.
    pub starts: BTreeSet<(Revision, u32)>,
    /// The first revision of the response that is being sent, which must not be reclaimed, and the heap memory of that
    /// response in bytes.
    pub sending: Option<(Revision, usize)>,
    /// Whether the stream is in the list of ready streams.
    pub ready: bool,
    /// Whether the stream is in the set of active streams.
    pub is_active: bool,
    /// The revisions of the oldest and of the latest deferred progress request.
    pub requested_progress: Option<(Revision, Revision)>,
    /// The time at which the next periodic progress notifications are due.
    pub progress_at: Instant,
    /// The highest revision of an event or a notification that has been queued.
    pub told: Revision,
    /// The state of the [tracking](super::tracking), if the client has asked for a notification recently.
    pub tracking: Option<Tracking>,
    /// Whether the last poll tried the unsynced watchers before the queue.
    unsynced_first: bool,
}

impl Stream {
    pub(super) fn new(progress_at: Instant) -> Stream {
        Stream {
            watchers: BTreeMap::new(),
            key_bytes: 0,
            compacted_ids: BTreeSet::new(),
            next_id: 0,
            queue: VecDeque::new(),
            base: 0,
            events: 0,
            progress: 0,
            unsynced: RoundRobin::default(),
            withheld: 0,
            has_joined: false,
            starts: BTreeSet::new(),
            sending: None,
            ready: false,
            is_active: false,
            requested_progress: None,
            progress_at,
            told: Revision(0),
            tracking: None,
            unsynced_first: false,
        }
    }

    /// Alternates between the two sources of responses. Returns `true` if the unsynced watchers go first this
    /// time.
    ///
    /// The queue always goes first while it holds a progress notification. An unsynced watcher's events may
    /// have a later revision than the notification, and must not overtake it.
    pub(super) fn alternate(&mut self) -> bool {
        self.unsynced_first = !self.unsynced_first && !self.unsynced.is_empty() && self.progress == 0;
        self.unsynced_first
    }

    /// Returns whether every watcher is synced and starts at or before `current`.
    pub(super) fn can_report_progress(&self, current: Revision) -> bool {
        self.unsynced.is_empty()
            && self.withheld == 0
            && self.starts.last().is_none_or(|(start, _)| *start <= current)
    }

    /// Returns whether a watch ID is in use.
    pub(super) fn is_taken(&self, id: i64) -> bool {
        self.watchers.contains_key(&id) || self.compacted_ids.contains(&id)
    }

    /// Reserves the ID of a watcher that a compaction canceled. If too many are reserved, the lowest one is
    /// released.
    pub(super) fn reserve_compacted_id(&mut self, id: i64) {
        self.compacted_ids.insert(id);
        if self.compacted_ids.len() > COMPACTED_IDS_MAX {
            self.compacted_ids.pop_first();
        }
    }

    /// Releases an ID from [`Stream::reserve_compacted_id`] because the client canceled it. Returns whether
    /// it was reserved.
    pub(super) fn release_compacted_id(&mut self, id: i64) -> bool {
        self.compacted_ids.remove(&id)
    }

    /// Assigns a watch ID that is not in use and has not been assigned on this stream before.
    pub(super) fn pick_id(&mut self) -> i64 {
        while self.is_taken(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Appends an item to the queue and returns its number.
    pub(super) fn push(&mut self, item: QueueItem) -> u64 {
        self.events += usize::from(matches!(item, QueueItem::Events { .. }));
        self.progress += usize::from(matches!(item, QueueItem::Progress { .. }));
        if let QueueItem::Events { revision, .. } = item {
            self.told = revision;
        }
        self.queue.push_back(item);
        self.base + self.queue.len() as u64 - 1
    }

    /// Extends the `Events` item `number` to record `seq`. Returns `false` if it is no longer queued or is
    /// not of revision `main`.
    pub(super) fn extend(&mut self, number: u64, main: Revision, seq: Seq) -> bool {
        let position = number.checked_sub(self.base).and_then(|position| usize::try_from(position).ok());
        match position.and_then(|position| self.queue.get_mut(position)) {
            Some(QueueItem::Events { revision, last, .. }) if *revision == main => {
                *last = seq;
                true
            }
            _ => false,
        }
    }

    /// Queues a progress notification. If the last item is already one for the same ID, it is updated
    /// instead.
    pub(super) fn push_progress(&mut self, id: i64, current: Revision) {
        self.told = self.told.max(current);
        match self.queue.back_mut() {
            Some(QueueItem::Progress { id: last, revision }) if *last == id => *revision = current,
            _ => drop(self.push(QueueItem::Progress { id, revision: current })),
        }
    }

    /// Returns whether any progress notification is queued.
    pub(super) fn has_progress(&self) -> bool {
        self.progress > 0
    }

    /// Returns whether a periodic progress notification is queued. Responses to progress requests do not
    /// count.
    pub(super) fn has_periodic_progress(&self) -> bool {
        self.queue.iter().any(|item| matches!(item, QueueItem::Progress { id, .. } if *id != ALL_WATCHERS_ID))
    }

    pub(super) fn front(&self) -> Option<&QueueItem> {
        self.queue.front()
    }

    pub(super) fn pop(&mut self) -> Option<QueueItem> {
        let item = self.queue.pop_front()?;
        self.base += 1;
        self.events -= usize::from(matches!(item, QueueItem::Events { .. }));
        self.progress -= usize::from(matches!(item, QueueItem::Progress { .. }));
        // The limit on all queues counts items, so a queue that never quite empties must give memory back
        // too.
        if self.queue.capacity() > IDLE_QUEUE_CAPACITY_MAX.max(4 * self.queue.len()) {
            self.queue.shrink_to(2 * self.queue.len());
        }
        Some(item)
    }

    /// Removes and returns all items. Their numbers are not used again.
    pub(super) fn take_queue(&mut self) -> VecDeque<QueueItem> {
        self.base += self.queue.len() as u64;
        self.events = 0;
        self.progress = 0;
        std::mem::take(&mut self.queue)
    }

    /// Returns the heap memory of the queue, in bytes, beyond the capacity that an idle stream may keep.
    pub(super) fn queue_bytes(&self) -> usize {
        self.queue.capacity().saturating_sub(IDLE_QUEUE_CAPACITY_MAX) * size_of::<QueueItem>()
    }

    /// Returns the number of queued items that are not events.
    pub(super) fn control_messages(&self) -> usize {
        self.queue.len() - self.events
    }

    /// Returns the revision of the first `Events` item in the queue.
    pub(super) fn first_event_revision(&self) -> Option<Revision> {
        if self.events == 0 {
            return None;
        }
        self.queue.iter().find_map(|item| match item {
            QueueItem::Events { revision, .. } => Some(*revision),
            _ => None,
        })
    }
}

/// Maximum number of IDs of compacted watchers that a stream keeps reserved.
const COMPACTED_IDS_MAX: usize = 1024;

/// A queue that is mostly empty shrinks if its capacity is more than this many items.
const IDLE_QUEUE_CAPACITY_MAX: usize = 64;
