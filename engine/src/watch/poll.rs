//! Produces the next response of a stream.
//!
//! A stream has two sources of responses: its queue, which holds control responses and the events of synced
//! watchers, and its unsynced watchers, which search the history. [`Watchers::poll`] alternates between them
//! so that neither starves.

use std::ops::Range;

use storage::pager::page::ReadPages;
use storage::sched::Budget;

use super::keys::Keys;
use super::search::{self, Events, GapPolicy, SearchResult};
use super::stream::QueueItem;
use super::watcher::{BatchLimits, PendingEvents, Watcher, WatcherState};
use super::{ALL_WATCHERS_ID, CreateError, Filter, StreamId, Watchers};
use crate::mvcc::CacheMiss;
use crate::mvcc::history::prefetch::Prefetch;
use crate::mvcc::view::View;
use crate::types::{Revision, Seq};

/// The budget of the search for the events whose previous versions are prefetched together.
const PREFETCH_SEARCH_UNITS: u32 = 1024;

/// A response to send on a watch stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// A watcher was created.
    Created {
        /// The watch ID.
        id: i64,
        /// The store's revision when the request was handled.
        revision: Revision,
    },
    /// A request to create a watcher was rejected.
    Rejected {
        /// The reason for the rejection.
        reason: CreateError,
        /// The store's revision when the request was handled.
        revision: Revision,
    },
    /// A watcher was canceled at the client's request.
    Canceled {
        /// The watch ID, which may now be reused.
        id: i64,
        /// The store's revision when the request was handled.
        revision: Revision,
    },
    /// A watcher was canceled because its next events have been compacted.
    Compacted {
        /// The watch ID. It stays reserved until the client cancels the watcher too.
        id: i64,
        /// The store's compaction revision.
        compacted: Revision,
    },
    /// A progress notification, which says that all events up to a revision have been sent.
    Progress {
        /// The watch ID, or [`ALL_WATCHERS_ID`] if the notification applies to the whole stream.
        id: i64,
        /// The revision up to which all events have been sent.
        revision: Revision,
    },
    /// Events for one watcher.
    Events(Batch),
}

/// The events that one response delivers to one watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The watch ID.
    pub id: i64,
    /// The revision for the response header.
    pub revision: Revision,
    /// Whether the client allows a large response to be split into fragments.
    pub fragment: bool,
    /// The cursor that reads the events from the history.
    pub events: Events,
}

/// The result of [`Watchers::poll`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Poll {
    /// Send this response, and then poll again.
    Message(Message),
    /// The budget is used up, or other streams should be polled first. Poll again in the stream's next turn.
    More,
    /// There is nothing to send until [`Watchers::poll_ready`] returns the stream again.
    Idle,
}

/// The result of advancing an unsynced watcher.
enum CatchUpStep {
    /// The watcher produced a response.
    Message(Message),
    /// The stream's turn ends.
    More,
    /// The watcher has joined a pass, or has become synced without finding events. The next one can advance.
    Continue,
    /// No watcher can advance: there is none, or the next one waits for its queued items to be sent or for a
    /// revision to be matched completely.
    Blocked,
}

/// The result of the last search for a single key that reached the end of the history in one step.
///
/// Watchers of the same key tend to become unsynced at the same record, so the first one's result can be
/// reused by the rest.
#[derive(Debug)]
pub(super) struct CatchUpCache {
    keys: Keys,
    filter: Filter,
    /// The records that the search covered.
    seqs: Range<Seq>,
    found: Option<Box<PendingEvents>>,
}

impl Watchers {
    /// Returns the next response for a stream.
    ///
    /// The caller must have finished sending the previous [`Batch`] of this stream, because its records are
    /// no longer protected from reclaim after this call.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if data must be loaded first. No response is lost, and the caller polls again
    /// after the load.
    pub fn poll<R: ReadPages>(
        &mut self,
        id: StreamId,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<Poll, CacheMiss> {
        self.stream(id.0).sending = None;
        loop {
            let first = self.stream(id.0).alternate().then(|| self.poll_unsynced(id.0, view, budget));
            // Serve the queue unless an unsynced watcher made progress. In particular, a cache miss or an
            // exhausted budget of an unsynced watcher must not delay the synced ones.
            if !matches!(first, Some(Ok(CatchUpStep::Message(_) | CatchUpStep::Continue)))
                && let Some(message) = self.poll_queue(id.0, view)
            {
                return Ok(Poll::Message(message));
            }
            return match first.unwrap_or_else(|| self.poll_unsynced(id.0, view, budget))? {
                CatchUpStep::Message(message) => Ok(Poll::Message(message)),
                CatchUpStep::More => Ok(Poll::More),
                CatchUpStep::Continue => continue,
                CatchUpStep::Blocked => {
                    self.park(id.0);
                    Ok(Poll::Idle)
                }
            };
        }
    }

    /// Adds to `prefetch` the previous versions that the watcher `watch_id` will need for its events from the
    /// position of `events` on, including those of later responses.
    ///
    /// Returns the first record that was not examined. The search ends at the first chunk that is not in memory,
    /// which is loaded as well, because it holds the events themselves.
    pub fn prefetch_previous<R: ReadPages>(
        &self,
        (stream, watch_id): (StreamId, i64),
        events: &Events,
        view: &View<'_, R>,
        prefetch: &mut Prefetch<'_>,
    ) -> Seq {
        let mut at = events.at;
        let watchers = self.streams[stream.0 as usize].as_ref().map(|stream| &stream.watchers);
        let Some(&slot) = watchers.and_then(|watchers| watchers.get(&watch_id)) else { return at };
        let keys = self.index.keys(self.table.get(slot).membership);
        // The previous versions of a single key are the records of its earlier events.
        if matches!(keys, Keys::One(_)) {
            return at;
        }
        let mut budget = Budget(PREFETCH_SEARCH_UNITS);
        loop {
            match search::next(view, keys, events.filter, (at, self.matched), GapPolicy::Skip, &mut budget) {
                Ok(SearchResult::Found(record)) => {
                    let prev = record.prev().filter(|_| events.prev_kv && !search::creates_key(&record));
                    if prev.is_some_and(|prev| !prefetch.add(CacheMiss::Record, prev)) {
                        return at;
                    }
                    budget.charge(record.bytes().len());
                    at = events.after(record.seq());
                }
                Ok(SearchResult::Stopped(stopped)) => return stopped,
                Err(CacheMiss::Run(first)) => {
                    prefetch.add_run(first);
                    return at;
                }
                Ok(SearchResult::End | SearchResult::Gap) | Err(_) => return at,
            }
        }
    }

    /// Arranges for a stream with pending work to become ready when the next revision has been matched
    /// completely.
    fn park(&mut self, slot: u32) {
        let waits = !self.stream(slot).unsynced.is_empty() || self.stream(slot).front().is_some();
        if waits {
            self.parked.insert(slot);
        }
    }

    /// Returns the next response from the stream's queue. Events are held back until their revision is
    /// completely matched.
    fn poll_queue<R: ReadPages>(&mut self, slot: u32, view: &View<'_, R>) -> Option<Message> {
        loop {
            let complete = self.complete.revision;
            match self.stream(slot).front()? {
                QueueItem::Events { revision, .. } if *revision > complete => return None,
                _ => {}
            }
            let item = self.stream(slot).pop()?;
            if let QueueItem::Progress { id, .. } = item
                && id != ALL_WATCHERS_ID
                && !self.stream(slot).watchers.contains_key(&id)
            {
                // The watcher has been canceled since this was queued. The compaction response of an unsynced
                // watcher bypasses the queue, so the client may already have received it.
                continue;
            }
            if self.on_dequeued(item)
                && let Some(message) = self.message(item, view)
            {
                return Some(message);
            }
        }
    }

    fn message<R: ReadPages>(&mut self, item: QueueItem, view: &View<'_, R>) -> Option<Message> {
        Some(match item {
            QueueItem::Created { id, revision, .. } => Message::Created { id, revision },
            QueueItem::Rejected { reason, revision } => Message::Rejected { reason, revision },
            QueueItem::Canceled { id, revision } => Message::Canceled { id, revision },
            QueueItem::Compacted { id, compacted } => Message::Compacted { id, compacted },
            QueueItem::Progress { id, revision } => Message::Progress { id, revision },
            QueueItem::Events { watcher, revision, first, .. } if self.is_lost(first, revision, view) => {
                self.cancel_compacted(watcher, view)
            }
            QueueItem::Events { watcher, revision, first, last } => {
                self.batch(watcher, (revision, revision), (first, last), Vec::new(), view)
            }
        })
    }

    /// Returns whether a watcher that continues at record `first` of revision `from` may have lost events,
    /// because they are both compacted and before the lag cutoff.
    pub(super) fn is_lost<R: ReadPages>(&self, first: Seq, from: Revision, view: &View<'_, R>) -> bool {
        from < view.compacted && first < self.lag.cutoff().seq
    }

    /// Removes a watcher whose events may have been reclaimed, and returns the response that reports the
    /// compaction.
    fn cancel_compacted<R: ReadPages>(&mut self, slot: u32, view: &View<'_, R>) -> Message {
        let Watcher { id, stream, .. } = *self.table.get(slot);
        self.remove(slot);
        self.stream(stream).reserve_compacted_id(id);
        Message::Compacted { id, compacted: view.compacted }
    }

    /// Builds the response for a watcher's events in records `first..=last`, and protects the revisions from
    /// `from` on while it is sent.
    fn batch<R: ReadPages>(
        &mut self,
        slot: u32,
        (header, from): (Revision, Revision),
        (first, last): (Seq, Seq),
        skips: Vec<Range<Seq>>,
        view: &View<'_, R>,
    ) -> Message {
        let watcher = self.table.get_mut(slot);
        watcher.had_events = true;
        let keys: Option<Keys> = (first != last).then(|| self.index.keys(watcher.membership).clone());
        let (options, skip_bytes) = (watcher.options, size_of_val(&skips[..]));
        let events = Events {
            keys,
            filter: options.filter,
            prev_kv: options.prev_kv,
            at: first,
            last,
            skips: (!skips.is_empty()).then(|| skips.into()),
            compacted: view.compacted,
            starts_uncompacted: from >= view.compacted,
        };
        let (stream, id) = (watcher.stream, watcher.id);
        self.stream(stream).sending = Some((from, skip_bytes));
        Message::Events(Batch { id, revision: header, fragment: options.fragment, events })
    }

    /// Advances the first unsynced watcher of a stream. A watcher waits until its queued items are sent, to
    /// keep its events in order.
    fn poll_unsynced<R: ReadPages>(
        &mut self,
        stream: u32,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<CatchUpStep, CacheMiss> {
        let Some(slot) = self.stream(stream).unsynced.front() else { return Ok(CatchUpStep::Blocked) };
        if self.table.get(slot).queued > 0 {
            return Ok(CatchUpStep::Blocked);
        }
        if budget.0 == 0 {
            return Ok(CatchUpStep::More);
        }
        let start = self.locate(slot, view)?;
        let unsynced = self.table.unsynced_mut(slot);
        let (first, from) = (unsynced.found.as_ref().map_or(start, |found| found.first), unsynced.from);
        if self.is_lost(first, from, view) || self.table.get(slot).lacks_previous_values(from, view.compacted)
        {
            return Ok(CatchUpStep::Message(self.cancel_compacted(slot, view)));
        }
        let step = self.advance(slot, start, view, budget)?;
        if matches!(step, CatchUpStep::More) {
            // Rotate the list, so that a watcher that is far behind does not starve the others.
            self.stream(stream).unsynced.rotate();
        }
        Ok(step)
    }

    /// Returns the record at which an unsynced watcher continues. It is taken from the watcher's pass if there is one,
    /// and is looked up from the watcher's revision if it is not known yet.
    fn locate<R: ReadPages>(&mut self, slot: u32, view: &View<'_, R>) -> Result<Seq, CacheMiss> {
        let shared = self.passes.position(slot);
        let unsynced = self.table.unsynced_mut(slot);
        let at = match shared.or(unsynced.at) {
            Some(at) => at,
            None => Seq(view.history.last_seq_at(Revision(unsynced.from.0 - 1))?.0 + 1),
        };
        Ok(*unsynced.at.insert(at))
    }

    /// Searches for an unsynced watcher's events from record `at` on, until a response is full, the budget is
    /// used up, or the watcher catches up.
    fn advance<R: ReadPages>(
        &mut self,
        slot: u32,
        at: Seq,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<CatchUpStep, CacheMiss> {
        let Watcher { stream, membership, .. } = *self.table.get(slot);
        if at <= self.complete.seq && self.table.unsynced_mut(slot).following().is_none() {
            if matches!(self.index.keys(membership), Keys::One(_)) {
                self.search_key(slot, at, view, budget)?;
            } else if self.passes.position(slot).is_none() {
                self.join_pass(slot, at);
                self.stream(stream).unsynced.rotate();
                budget.spend();
                return Ok(CatchUpStep::Continue);
            } else if self.stream(stream).has_joined {
                self.stream(stream).has_joined = false;
                // The watchers of the other streams get a turn to join as well, before the pass moves away from them.
                return Ok(CatchUpStep::More);
            } else {
                self.sweep(slot, view, budget)?;
            }
        }
        let at = self.locate(slot, view)?;
        if let Some(following) = self.table.unsynced_mut(slot).following() {
            let revisions = self.table.unsynced_mut(slot).found.as_ref().map_or(0, |found| found.revisions);
            let message = self.emit_pending(slot, following, at, view);
            if revisions < self.config.batch_revisions_max {
                // The events are far apart. If the watcher waited for the next sweep after each response, every sweep
                // would serve only a few watchers.
                self.join_pass(slot, at);
                self.passes.rewind(at, self.matched_end().seq);
            }
            return Ok(CatchUpStep::Message(message));
        }
        if at <= self.complete.seq {
            return Ok(CatchUpStep::More);
        }
        self.passes.leave((membership.group, slot));
        self.reach_end(slot, view)
    }

    /// Makes the watcher of a range in `slot` join the pass at record `at`.
    fn join_pass(&mut self, slot: u32, at: Seq) {
        let Watcher { stream, membership, .. } = *self.table.get(slot);
        let (keys, from) = (self.index.keys(membership).clone(), self.table.unsynced_mut(slot).from);
        self.passes.join((membership.group, slot), keys, at, from);
        self.stream(stream).has_joined = true;
    }

    /// Collects the events of a watcher of a single key from record `at` on, and moves its position.
    fn search_key<R: ReadPages>(
        &mut self,
        slot: u32,
        mut at: Seq,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<(), CacheMiss> {
        let limit = self.complete.seq;
        let limits = BatchLimits { revisions_max: self.config.batch_revisions_max, skips_max: None };
        let watcher = self.table.get_mut(slot);
        let (keys, filter) = (self.index.keys(watcher.membership), watcher.options.filter);
        let unsynced = watcher.unsynced_mut().expect("the watcher is unsynced");
        // The cache applies only above the compaction revision. Nothing is reclaimed there, so repeating a
        // search gives the same result.
        let start = (unsynced.found.is_none() && unsynced.from > view.compacted).then_some(at);
        if let Some(cache) = &self.catch_up_cache
            && (Some(cache.seqs.start), cache.filter, &cache.keys) == (start, filter, keys)
        {
            budget.spend();
            at = cache.seqs.end;
            unsynced.found = cache.found.clone();
            unsynced.at = Some(at);
        }
        loop {
            at = match search::next(view, keys, filter, (at, limit), GapPolicy::Skip, budget)? {
                SearchResult::Found(record) if !unsynced.collect(&record, limits) => return Ok(()),
                SearchResult::Found(record) => Seq(record.seq().0 + 1),
                SearchResult::Stopped(stopped) => stopped,
                SearchResult::End => break,
                SearchResult::Gap => unreachable!("this search skips gaps"),
            };
            unsynced.at = Some(at);
            if budget.0 == 0 {
                return Ok(());
            }
        }
        let end = *unsynced.at.insert(Seq(limit.0 + 1));
        if let Some(start) = start {
            let found = unsynced.found.clone();
            self.catch_up_cache = Some(CatchUpCache { keys: keys.clone(), filter, seqs: start..end, found });
        }
        Ok(())
    }

    /// Handles an unsynced watcher that has searched all completely matched revisions.
    ///
    /// The watcher becomes synced unless a revision is partly matched, in which case it would miss the first
    /// records of that revision.
    fn reach_end<R: ReadPages>(&mut self, slot: u32, view: &View<'_, R>) -> Result<CatchUpStep, CacheMiss> {
        let (complete, is_at_revision_boundary) = (self.complete, self.matched == self.complete.seq);
        let stream = self.table.get(slot).stream;
        let unsynced = self.table.unsynced_mut(slot);
        let has_events = unsynced.found.is_some();
        let next = Seq(complete.seq.0 + 1);
        if has_events {
            let message = self.emit_pending(slot, complete.revision.next(), next, view);
            if is_at_revision_boundary {
                self.mark_synced(slot, stream);
            }
            return Ok(CatchUpStep::Message(message));
        }
        // The watcher may start later than the matching has reached, so its revision must not move backwards.
        unsynced.from = unsynced.from.max(complete.revision.next());
        if !is_at_revision_boundary {
            return Ok(CatchUpStep::Blocked);
        }
        self.mark_synced(slot, stream);
        Ok(CatchUpStep::Continue)
    }

    /// Makes a watcher that has caught up synced, and takes it off its stream's list of unsynced watchers.
    fn mark_synced(&mut self, slot: u32, stream: u32) {
        self.table.get_mut(slot).state = WatcherState::Synced;
        self.synced += 1;
        self.unsynced -= 1;
        self.stream(stream).unsynced.remove(slot);
    }

    /// Builds the response for the events that an unsynced watcher has collected, and moves the watcher to
    /// the back of the list.
    ///
    /// The watcher continues at record `next`, which belongs to revision `from`.
    fn emit_pending<R: ReadPages>(
        &mut self,
        slot: u32,
        from: Revision,
        next: Seq,
        view: &View<'_, R>,
    ) -> Message {
        let watcher = self.table.get_mut(slot);
        let stream = watcher.stream;
        let unsynced = watcher.unsynced_mut().expect("the watcher is unsynced");
        let found = unsynced.found.take().expect("the caller checked that there are events");
        let batch_from = std::mem::replace(&mut unsynced.from, from);
        unsynced.at = Some(next);
        self.stream(stream).unsynced.rotate();
        // As in etcd, the header carries the current revision even if more responses with older events follow.
        // However, etcd's gRPC proxy then takes the watcher for up to date, and drops those responses. A response that
        // ends before etcd's would must not cause that.
        let ends_early = found.following.is_some() && found.revisions < self.config.batch_revisions_max;
        let header = if ends_early { found.newest } else { self.complete.revision };
        self.batch(slot, (header, batch_from), (found.first, found.last), found.skips, view)
    }
}
