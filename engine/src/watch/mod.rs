//! The watch state machine, which decides which events each watcher receives and in which order.
//!
//! Each thread that serves clients has one [`Watchers`]. It holds that thread's watch streams, each of which
//! has any number of watchers.
//!
//! # The history is the queue
//!
//! Events are never copied for a watcher. The [history](crate::mvcc::history) already holds every change in
//! revision order, so a watcher only needs to know which records to send. As in etcd, a watcher is in one of
//! two states:
//!
//! - A *synced* watcher is up to date. Each newly published record is *matched* once against all synced
//!   watchers (`keys`, `intervals`), and a reference to it is queued on the stream of each watcher that
//!   covers its key (`stream`).
//! - An *unsynced* watcher is only a cursor into the history. It searches for its events when its client is
//!   ready to read (`search`, `poll`), together with other watchers if it covers a range (`passes`), and becomes
//!   synced when it catches up. A watcher is unsynced if it was created with a past revision, if its stream's queue
//!   was full when an event arrived, or if its queued events were discarded because the queues of all streams
//!   together were full (`backlog`).
//!
//! A watcher that has lost its permission is a cursor too, which does not move until that returns (`withhold`).
//!
//! A slow client therefore uses bounded memory and does not delay other streams. It also loses no events,
//! because reclaim waits for it, unless it exceeds the lag limits (`lag`) and a compaction passes it.
//!
//! # Interface
//!
//! This module reads no clock and does no I/O or encoding. The caller passes in the time and a view of the
//! store, calls [`Watchers::on_published`] for new versions, and takes each stream's responses from
//! [`Watchers::poll`].
//!
//! `docs/internals/watch.md` lists the guarantees. The corresponding etcd code is in
//! `server/storage/mvcc/watchable_store.go` and `server/etcdserver/api/v3rpc/watch.go`.

mod backlog;
mod interest;
mod intervals;
mod keys;
mod lag;
mod passes;
mod poll;
mod progress;
mod rebase;
mod round_robin;
mod search;
mod stream;
mod tracking;
mod watcher;
mod withhold;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use storage::pager::page::ReadPages;
use storage::sched::Budget;
use storage::seeded;

use crate::error::ApiError;
use crate::mvcc::CacheMiss;
use crate::mvcc::history::record::Record;
use crate::mvcc::view::View;
use crate::request::{KeyRange, RangeEnd};
use crate::steps;
use crate::types::{Revision, Seq};
use keys::{KeyIndex, Keys};
use lag::{HistoryPosition, LagTracker};
use passes::Passes;
use stream::{QueueItem, Stream};
use tracking::TrackedStreams;
use watcher::{UnsyncedWatcher, Watcher, WatcherState, WatcherTable};

pub use interest::Interest;
pub use lag::LagLimits;
pub use poll::{Batch, Message, Poll};
pub use progress::ALL_WATCHERS_ID;
pub use search::{Event, Events, Next};
pub use tracking::{TRACKING_DURATION, TRACKING_PAUSE};
pub use watcher::{CreateRequest, Filter, Options};
pub use withhold::WITHHOLDING_DURATION;

/// Limits and intervals of the watch state machine.
#[derive(Clone, Copy, Debug)]
pub struct WatchConfig {
    /// Interval between periodic progress notifications. It must not be zero.
    pub progress_interval: Duration,
    /// Maximum number of event responses queued on one stream. A watcher whose event does not fit becomes
    /// unsynced.
    pub queue_max: usize,
    /// Maximum number of event responses queued on all streams together. Above it, the streams that are
    /// furthest behind keep only the positions of their watchers.
    pub total_queued_max: usize,
    /// Maximum number of revisions in one response to an unsynced watcher.
    pub batch_revisions_max: u32,
    /// How far a watcher may lag and still keep its events from being reclaimed.
    pub lag: LagLimits,
}

impl Default for WatchConfig {
    fn default() -> WatchConfig {
        WatchConfig {
            progress_interval: Duration::from_secs(600),
            queue_max: 4096,
            total_queued_max: 128 << 10,
            batch_revisions_max: 1000,
            lag: LagLimits::default(),
        }
    }
}

/// The reason why a request to create a watcher was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CreateError {
    /// The range end is not greater than the start key.
    EmptyRange,
    /// The requested watch ID is already in use on this stream.
    DuplicateId,
    /// The start revision is negative.
    Compacted,
    /// The caller is not authenticated, or lacks permission to read the keys.
    Denied(ApiError),
}

/// Identifies a watch stream. The ID is valid until [`Watchers::close`], after which it may be reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(u32);

/// Current sizes, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchCounts {
    /// Number of open streams.
    pub streams: usize,
    /// Number of watchers, synced or not.
    pub watchers: usize,
    /// Number of unsynced watchers, including the withheld ones.
    pub unsynced: usize,
    /// Number of event responses queued on all streams.
    pub queued: usize,
}

/// All watch streams and watchers of one thread.
///
/// # Panics
///
/// Methods that take a [`StreamId`] may panic if that stream has been closed.
#[derive(Debug)]
pub struct Watchers {
    config: WatchConfig,
    streams: Vec<Option<Stream>>,
    free_streams: Vec<u32>,
    table: WatcherTable,
    index: KeyIndex,
    synced: usize,
    unsynced: usize,
    /// Number of event responses queued on all streams.
    queued: usize,
    /// The last record that has been matched against the synced watchers.
    matched: Seq,
    /// The last revision whose records have all been matched, and its last record. Only events up to here may
    /// be sent.
    complete: HistoryPosition,
    /// Streams that have something to send. [`Watchers::poll_ready`] skips those that have been closed.
    ready: Vec<u32>,
    /// Streams that may have unsent events. A stream joins when it becomes ready, and leaves when
    /// [`Watchers::oldest`] finds that it needs no revision, so that no search visits the quiet streams.
    active: BTreeSet<u32>,
    /// Streams that are waiting for the current revision to be matched completely.
    parked: BTreeSet<u32>,
    /// Streams with a deferred progress request, each with the store's revision at the time of the request,
    /// in ascending order.
    progress_requests: BTreeSet<(Revision, u32)>,
    /// The time of each stream's next periodic progress notification.
    timers: BTreeSet<(Instant, u32)>,
    tracked: TrackedStreams,
    /// The slots of the withheld watchers, each with the time at which its stream must end.
    withheld: BTreeSet<(Instant, u32)>,
    lag: LagTracker,
    /// The cached result of [`Watchers::oldest`], and when it was computed.
    oldest: Option<(Instant, Option<Revision>)>,
    /// A reusable buffer for the watcher groups that match a record.
    groups: Vec<u32>,
    catch_up_cache: Option<poll::CatchUpCache>,
    passes: Passes,
}

/// Number of watchers that can be checked for one unit of [`Budget`].
const WATCHERS_PER_BUDGET_UNIT: u32 = 16;

/// How long the result of [`Watchers::oldest`] is cached for each active stream and unsynced watcher, so that
/// finding it takes a few percent of the time at most.
const OLDEST_CACHE_TTL_PER_ENTRY: Duration = Duration::from_micros(1);

/// How long the result of [`Watchers::oldest`] is cached at least.
const OLDEST_CACHE_TTL: Duration = Duration::from_millis(10);

impl Watchers {
    /// Creates a state machine without streams.
    pub fn new(config: WatchConfig) -> Watchers {
        Watchers {
            config,
            streams: Vec::new(),
            free_streams: Vec::new(),
            table: WatcherTable::default(),
            index: KeyIndex::default(),
            synced: 0,
            unsynced: 0,
            queued: 0,
            matched: Seq(0),
            complete: HistoryPosition { seq: Seq(0), revision: Revision(0) },
            ready: Vec::new(),
            active: BTreeSet::new(),
            parked: BTreeSet::new(),
            progress_requests: BTreeSet::new(),
            timers: BTreeSet::new(),
            tracked: TrackedStreams::default(),
            withheld: BTreeSet::new(),
            lag: LagTracker::new(config.lag),
            oldest: None,
            groups: Vec::new(),
            catch_up_cache: None,
            passes: Passes::default(),
        }
    }

    /// Opens a stream.
    ///
    /// `jitter` is an arbitrary number. It delays the stream's periodic progress notifications by up to a
    /// tenth of the interval, so that those of many streams are not sent at the same moment.
    pub fn open(&mut self, now: Instant, jitter: u64) -> StreamId {
        let interval = self.config.progress_interval;
        let shift = interval.mul_f64((jitter % 1024) as f64 / 10_240.0);
        let slot = self.free_streams.pop().unwrap_or_else(|| {
            self.streams.push(None);
            self.streams.len() as u32 - 1
        });
        let progress_at = now + interval + shift;
        self.streams[slot as usize] = Some(Stream::new(progress_at));
        self.timers.insert((progress_at, slot));
        StreamId(slot)
    }

    /// Works like [`Watchers::close`], but takes one step of `budget` for each watcher and each queued response. Returns
    /// `false` if the budget ran out. The caller must then call this again, and must not poll the stream in between.
    pub fn close_in_slices(&mut self, id: StreamId, budget: &mut Budget) -> bool {
        while let Some((_, &slot)) = self.stream(id.0).watchers.first_key_value() {
            if !budget.spend() {
                return false;
            }
            self.remove(slot);
        }
        while let Some(item) = self.stream(id.0).pop() {
            self.on_dequeued(item);
            if !budget.spend() {
                return false;
            }
        }
        self.close(id);
        true
    }

    /// Closes a stream, removes its watchers and discards its queued responses.
    pub fn close(&mut self, id: StreamId) {
        let slots: Vec<u32> = self.stream(id.0).watchers.values().copied().collect();
        for slot in slots {
            self.remove(slot);
        }
        let mut stream = self.streams[id.0 as usize].take().expect("a stream is closed only once");
        for item in stream.take_queue() {
            self.on_dequeued(item);
        }
        self.timers.remove(&(stream.progress_at, id.0));
        self.parked.remove(&id.0);
        self.active.remove(&id.0);
        if let Some(tracking) = stream.tracking {
            self.tracked.remove(id.0, tracking);
        }
        if let Some((oldest, _)) = stream.requested_progress {
            self.progress_requests.remove(&(oldest, id.0));
        }
        self.free_streams.push(id.0);
    }

    /// Handles a request to create a watcher. Queues [`Message::Created`] or [`Message::Rejected`] on the
    /// stream, and returns the reason for a rejection.
    ///
    /// If the start revision is already compacted, [`Message::Compacted`] follows the create response, as in
    /// etcd.
    pub fn create<R: ReadPages>(
        &mut self,
        id: StreamId,
        create: &CreateRequest<'_>,
        view: &View<'_, R>,
    ) -> Option<CreateError> {
        let current = view.revision;
        if self.synced + self.unsynced == 0 {
            self.skip_unwatched(view);
        }
        let reason = self.try_create(id, create, view).err()?;
        self.push(id.0, QueueItem::Rejected { reason, revision: current });
        Some(reason)
    }

    /// Queues the rejection of a create request that failed authentication or authorization. `revision` is
    /// the current revision.
    pub fn reject(&mut self, id: StreamId, error: ApiError, revision: Revision) {
        self.push(id.0, QueueItem::Rejected { reason: CreateError::Denied(error), revision });
    }

    fn try_create<R: ReadPages>(
        &mut self,
        id: StreamId,
        create: &CreateRequest<'_>,
        view: &View<'_, R>,
    ) -> Result<(), CreateError> {
        if create.start < 0 {
            return Err(CreateError::Compacted);
        }
        let keys = watched_keys(create.keys)?;
        if create.id != 0 && self.stream(id.0).is_taken(create.id) {
            return Err(CreateError::DuplicateId);
        }
        let (current, start) = (view.revision, Revision(create.start));
        let stream = self.stream(id.0);
        let watch_id = if create.id == 0 { stream.pick_id() } else { create.id };
        let slot = self.table.next_slot();
        let number = self.push(id.0, QueueItem::Created { watcher: slot, id: watch_id, revision: current });
        let is_past = create.start != 0 && start <= current;
        let unsynced = UnsyncedWatcher { from: start, at: None, found: None };
        let membership = self.index.insert(&keys, slot);
        let key_bytes = create.keys.byte_count();
        self.table.insert(Watcher {
            stream: id.0,
            id: watch_id,
            options: create.options,
            membership,
            start,
            min_revision: if is_past { start } else { start.max(current.next()) },
            starts_at_compaction: is_past && start == view.compacted,
            state: if is_past { WatcherState::Unsynced(unsynced) } else { WatcherState::Synced },
            queued: 1,
            last_item: number,
            had_events: false,
            key_bytes: u32::try_from(key_bytes).unwrap_or(u32::MAX),
        });
        self.stream(id.0).watchers.insert(watch_id, slot);
        self.stream(id.0).key_bytes += key_bytes;
        if create.start != 0 {
            self.stream(id.0).starts.insert((start, slot));
        }
        self.lower_oldest(if is_past { start } else { current.next() });
        if is_past {
            self.unsynced += 1;
            self.stream(id.0).unsynced.push_back(slot);
        } else {
            self.synced += 1;
        }
        seeded!(IgnoreWatchCompaction, return Ok(()));
        if is_past && start < view.compacted {
            self.remove(slot);
            self.stream(id.0).reserve_compacted_id(watch_id);
            self.push(id.0, QueueItem::Compacted { id: watch_id, compacted: view.compacted });
        }
        Ok(())
    }

    /// Cancels a watcher and queues [`Message::Canceled`]. A request for an unknown ID gets no response.
    pub fn cancel(&mut self, id: StreamId, watch_id: i64, current: Revision) {
        let stream = self.stream(id.0);
        match stream.watchers.get(&watch_id).copied() {
            Some(slot) => self.remove(slot),
            None if stream.release_compacted_id(watch_id) => {}
            None => return,
        }
        self.push(id.0, QueueItem::Canceled { id: watch_id, revision: current });
    }

    /// Returns the key of a watcher, or the start of its range. Returns `None` if there is no such watcher.
    pub fn first_key(&self, id: StreamId, watch_id: i64) -> Option<&[u8]> {
        let slot = *self.streams.get(id.0 as usize)?.as_ref()?.watchers.get(&watch_id)?;
        let (Keys::One(key) | Keys::Range(key, _)) = self.index.keys(self.table.get(slot).membership);
        Some(key)
    }

    /// Matches newly published records against the synced watchers, and queues their events.
    ///
    /// Returns `true` if the budget ran out, in which case the caller must call this again.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if part of the history must be loaded first. The next call resumes at the same
    /// record.
    pub fn on_published<R: ReadPages>(
        &mut self,
        now: Instant,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<bool, CacheMiss> {
        let more = self.match_published(view, budget)?;
        self.lag.observe(now, self.matched_end());
        Ok(more)
    }

    /// Reports that reclaim up to the compaction at `revision` is urgent. Watchers that are behind it get one
    /// more second to catch up, instead of the usual lag limits. Call this in every iteration.
    pub fn expedite_reclaim(&mut self, now: Instant, revision: Revision) {
        if self.lag.cutoff().revision < revision && revision <= self.complete.revision {
            self.lag.expedite(now, self.matched_end());
        }
    }

    /// Returns the position after the last completely matched revision.
    fn matched_end(&self) -> HistoryPosition {
        HistoryPosition { seq: Seq(self.complete.seq.0 + 1), revision: self.complete.revision }
    }

    fn match_published<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<bool, CacheMiss> {
        if view.revision > self.complete.revision {
            if self.synced + self.unsynced == 0 {
                self.skip_unwatched(view);
            }
            let last = view.now()?.last;
            while self.matched < last {
                let next = Seq(self.matched.0 + 1);
                let run = view.history.run(next)?.expect("published records are in the history");
                let end = run.end_seq.min(Seq(last.0 + 1));
                for record in run.through(last) {
                    let record = record?;
                    if !budget.spend() {
                        return Ok(true);
                    }
                    self.match_next(&record, budget);
                }
                assert_eq!(self.matched.0 + 1, end.0, "an unmatched record was reclaimed");
            }
        }
        Ok(false)
    }

    /// Skips matching up to the view's revision. This is valid only when there are no watchers at all.
    ///
    /// Unsynced watchers get no events from matching, but their lag in bytes is measured by the records that
    /// are matched.
    fn skip_unwatched<R: ReadPages>(&mut self, view: &View<'_, R>) {
        if let Ok(now) = view.now() {
            self.matched = now.last;
            self.on_revision_complete(HistoryPosition { seq: now.last, revision: view.revision });
        }
    }

    /// Matches the next record against all synced watchers that cover its key.
    fn match_next(&mut self, record: &Record<'_>, budget: &mut Budget) {
        let (seq, main) = (record.seq(), record.main());
        assert_eq!(seq.0, self.matched.0 + 1, "an unmatched record was reclaimed");
        let (mut groups, mut watchers) = (std::mem::take(&mut self.groups), 0);
        self.index.stab(record.key(), &mut groups);
        for &group in &groups {
            watchers += self.index.watchers(group).len();
            for position in 0..self.index.watchers(group).len() {
                let slot = self.index.watchers(group)[position];
                let watcher = self.table.get(slot);
                let is_eligible = watcher.is_synced() && main >= watcher.min_revision;
                if is_eligible && watcher.options.filter.keeps(record) {
                    self.enqueue_event(slot, main, seq);
                }
            }
        }
        budget.0 = budget.0.saturating_sub(watchers as u32 / WATCHERS_PER_BUDGET_UNIT);
        self.groups = groups;
        if self.queued > self.config.total_queued_max {
            self.shed_backlog(budget);
        }
        self.matched = seq;
        self.lag.add_bytes(record.padded_len() as u64);
        let mut ends_revision = record.is_last();
        seeded!(SplitRevision, ends_revision = true);
        if ends_revision {
            self.on_revision_complete(HistoryPosition { seq, revision: main });
        }
    }

    /// Queues record `seq` for the synced watcher in `slot`, or makes the watcher unsynced if its stream's
    /// queue is full.
    ///
    /// Records of the same revision extend the watcher's last queued response, so a revision is never split.
    fn enqueue_event(&mut self, slot: u32, main: Revision, seq: Seq) {
        let watcher = self.table.get_mut(slot);
        let stream = self.streams[watcher.stream as usize].as_mut().expect("a watcher's stream is open");
        let mut may_extend = watcher.queued > 0;
        seeded!(SplitRevision, may_extend = false);
        if may_extend && stream.extend(watcher.last_item, main, seq) {
            return;
        }
        if stream.events >= self.config.queue_max {
            let mut at = Some(seq);
            seeded!(SkipAtBoundary, at = Some(Seq(seq.0 + 1)));
            return self.mark_unsynced(slot, UnsyncedWatcher { from: main, at, found: None });
        }
        watcher.last_item =
            stream.push(QueueItem::Events { watcher: slot, revision: main, first: seq, last: seq });
        watcher.queued += 1;
        self.queued += 1;
        let stream = watcher.stream;
        self.mark_ready(stream);
    }

    /// Makes the watcher in `slot` read the history from `position` on. It may be unsynced already.
    fn mark_unsynced(&mut self, slot: u32, position: UnsyncedWatcher) {
        let watcher = self.table.get_mut(slot);
        let (stream, was_synced) = (watcher.stream, watcher.is_synced());
        watcher.state = WatcherState::Unsynced(position);
        if was_synced {
            self.stream(stream).unsynced.push_back(slot);
            self.synced -= 1;
            self.unsynced += 1;
        }
    }

    /// Records that a revision has been matched completely, and resumes the streams and progress requests
    /// that waited for it.
    fn on_revision_complete(&mut self, bound: HistoryPosition) {
        self.complete = bound;
        for slot in std::mem::take(&mut self.parked) {
            self.mark_ready(slot);
        }
        self.serve_progress_requests();
    }

    /// Returns the next stream that has something to send.
    ///
    /// The caller must then call [`Watchers::poll`] for it until that returns [`Poll::Idle`]. The stream is
    /// returned again when it has new output.
    pub fn poll_ready(&mut self) -> Option<StreamId> {
        loop {
            let slot = self.ready.pop()?;
            if let Some(stream) = self.streams[slot as usize].as_mut()
                && stream.ready
            {
                stream.ready = false;
                return Some(StreamId(slot));
            }
        }
    }

    /// Returns the oldest revision that reclaim must keep readable for the watchers, or `None` if they need
    /// nothing.
    ///
    /// This is called in every event-loop iteration, so the result is cached for 10 ms or more. A cached result is
    /// always safe: cursors only move forward, and creating a watcher lowers the cached value immediately.
    pub fn oldest(&mut self, now: Instant) -> Option<Revision> {
        let entries = self.active.len() + self.unsynced;
        let ttl = OLDEST_CACHE_TTL.max(OLDEST_CACHE_TTL_PER_ENTRY * entries as u32);
        match self.oldest {
            Some((at, oldest)) if now.saturating_duration_since(at) < ttl => oldest,
            _ => {
                let oldest = self.find_oldest();
                self.oldest = Some((now, oldest));
                oldest
            }
        }
    }

    /// Lowers the cached result of [`Watchers::oldest`] for a new watcher that starts at revision `from`.
    fn lower_oldest(&mut self, from: Revision) {
        let need = Revision(from.min(self.complete.revision.next()).0 - 1).max(self.lag.cutoff().revision);
        if let Some((_, oldest)) = &mut self.oldest {
            *oldest = Some(oldest.map_or(need, |oldest| oldest.min(need)));
        }
    }

    fn find_oldest(&mut self) -> Option<Revision> {
        let first_unmatched = (self.synced + self.unsynced > 0).then(|| self.complete.revision.next());
        let mut oldest = first_unmatched.into_iter().chain(self.oldest_withheld()).min();
        self.active.retain(|&slot| {
            steps::count();
            let stream = self.streams[slot as usize].as_mut().expect("an active stream is open");
            let unsynced = stream.unsynced.iter().filter_map(|slot| match &self.table.get(slot).state {
                WatcherState::Unsynced(unsynced) => Some(unsynced.from),
                WatcherState::Synced | WatcherState::Withheld { .. } | WatcherState::Removed => None,
            });
            let needed = unsynced
                .chain(stream.sending.map(|(first, _)| first))
                .chain(stream.first_event_revision())
                .min();
            oldest = oldest.into_iter().chain(needed).min();
            stream.is_active = needed.is_some();
            stream.is_active
        });
        // Keep one more revision, because an event may be sent with the key's previous value.
        Some(Revision(oldest?.0 - 1).max(self.lag.cutoff().revision))
    }

    /// Returns an estimate of the memory that a stream's watchers, their keys and its queue hold, in bytes.
    pub fn memory_bytes(&self, id: StreamId) -> usize {
        // Besides its record, a watcher has entries in the key index and in its stream's map. The table of
        // records doubles when it grows, so it has unused room.
        const WATCHER_BYTES: usize = size_of::<Watcher>() * 3 / 2 + 160;
        let stream = self.streams[id.0 as usize].as_ref();
        stream.map_or(0, |stream| {
            // A canceled watcher keeps its record until its queued responses have been sent.
            let records = stream.watchers.len().max(stream.control_messages());
            let sending_bytes = stream.sending.map_or(0, |(_, bytes)| bytes);
            stream.key_bytes + records * WATCHER_BYTES + stream.queue_bytes() + sending_bytes
        })
    }

    /// Returns the writes after which [`Watchers::on_published`] must be called at once.
    pub fn interest(&mut self) -> Interest {
        if self.tracked.is_awaiting_revision() { Interest::EVERYTHING } else { self.index.interest() }
    }

    /// Returns the current numbers of streams, watchers and queued responses.
    pub fn counts(&self) -> WatchCounts {
        WatchCounts {
            streams: self.streams.len() - self.free_streams.len(),
            watchers: self.synced + self.unsynced,
            unsynced: self.unsynced,
            queued: self.queued,
        }
    }

    fn stream(&mut self, slot: u32) -> &mut Stream {
        self.streams[slot as usize].as_mut().expect("a referenced stream is open")
    }

    /// Queues an item on a stream, marks the stream as ready, and returns the item's number.
    fn push(&mut self, slot: u32, item: QueueItem) -> u64 {
        let number = self.stream(slot).push(item);
        self.mark_ready(slot);
        number
    }

    fn mark_ready(&mut self, slot: u32) {
        if !self.stream(slot).is_active {
            self.stream(slot).is_active = true;
            self.active.insert(slot);
        }
        if !self.stream(slot).ready {
            self.stream(slot).ready = true;
            self.ready.push(slot);
        }
    }

    /// Removes a watcher from its stream and from the key index. Its slot stays allocated while queued items
    /// refer to it.
    fn remove(&mut self, slot: u32) {
        let watcher = self.table.get_mut(slot);
        let (stream, id, membership) = (watcher.stream, watcher.id, watcher.membership);
        let (key_bytes, start) = (watcher.key_bytes as usize, watcher.start);
        let (old_state, queued) =
            (std::mem::replace(&mut watcher.state, WatcherState::Removed), watcher.queued);
        if let Some((moved, membership)) = self.index.remove(membership) {
            self.table.get_mut(moved).membership = membership;
        }
        self.stream(stream).watchers.remove(&id);
        self.stream(stream).key_bytes -= key_bytes;
        self.stream(stream).starts.remove(&(start, slot));
        match old_state {
            WatcherState::Synced => self.synced -= 1,
            WatcherState::Unsynced(_) => {
                self.unsynced -= 1;
                self.stream(stream).unsynced.remove(slot);
                self.passes.leave((membership.group, slot));
            }
            WatcherState::Withheld { until, .. } => {
                self.unsynced -= 1;
                self.stream(stream).withheld -= 1;
                self.withheld.remove(&(until, slot));
            }
            WatcherState::Removed => unreachable!("watcher {id} was removed twice"),
        }
        if queued == 0 {
            self.table.free(slot);
        }
    }

    /// Releases a dequeued item's reference to its watcher. Returns `false` if the item holds events of a
    /// removed watcher and must not be sent.
    fn on_dequeued(&mut self, item: QueueItem) -> bool {
        let (QueueItem::Created { watcher: slot, .. } | QueueItem::Events { watcher: slot, .. }) = item
        else {
            return true;
        };
        let watcher = self.table.get_mut(slot);
        watcher.queued -= 1;
        self.queued -= usize::from(matches!(item, QueueItem::Events { .. }));
        let is_removed = matches!(watcher.state, WatcherState::Removed);
        if is_removed && watcher.queued == 0 {
            self.table.free(slot);
        }
        !is_removed || matches!(item, QueueItem::Created { .. })
    }
}

/// Converts a requested range to the keys to watch. As in etcd, an empty start key means the smallest key,
/// `\0`.
fn watched_keys(keys: KeyRange<'_>) -> Result<Keys, CreateError> {
    let key = if keys.key.is_empty() { &[0][..] } else { keys.key };
    if let RangeEnd::Before(end) = keys.end
        && key >= end
    {
        return Err(CreateError::EmptyRange);
    }
    Ok(Keys::new(KeyRange { key, end: keys.end }))
}

#[cfg(test)]
mod tests;
