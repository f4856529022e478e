//! Produces the next response of a stream.
//!
//! A stream has two sources of responses: its queue, which holds control responses and the events of synced
//! watchers, and its unsynced watchers, which search the history. [`Watchers::poll`] alternates between them
//! so that neither starves.

use std::ops::Range;

use super::keys::Keys;
use super::search::{self, Events, Gaps, Search};
use super::stream::Item;
use super::watcher::{Found, State, Watcher};
use super::{Filter, PROGRESS_OF_ALL, Refusal, StreamId, Watchers};
use crate::mvcc::Cold;
use crate::mvcc::scan::Budget;
use crate::mvcc::view::View;
use crate::pager::page::ReadPages;
use crate::types::{Revision, Seq};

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
    Refused {
        /// The reason for the rejection.
        why: Refusal,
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
    /// The budget is used up. Poll again in the next event-loop iteration.
    More,
    /// There is nothing to send until [`Watchers::poll_ready`] returns the stream again.
    Idle,
}

/// The result of advancing an unsynced watcher.
enum Step {
    /// The watcher produced a response.
    Message(Message),
    /// The budget ran out.
    More,
    /// The watcher caught up without finding events, and is now synced.
    Moved,
    /// No watcher can advance: there is none, or the next one waits for its queued items to be sent or for a
    /// revision to be matched completely.
    Waits,
}

/// The result of the last search that reached the end of the history in a single step.
///
/// Watchers of the same keys tend to become unsynced at the same record, so the first one's result can be
/// reused by the rest.
#[derive(Debug)]
pub(super) struct Trail {
    keys: Keys,
    filter: Filter,
    /// The records that the search covered.
    seqs: Range<Seq>,
    found: Option<Found>,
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
    ) -> Result<Poll, Cold> {
        self.stream(id.0).sending = None;
        loop {
            let first = self.stream(id.0).take_turn().then(|| self.poll_behind(id.0, view, budget));
            // Serve the queue unless an unsynced watcher made progress. In particular, a cache miss or an
            // exhausted budget of an unsynced watcher must not delay the synced ones.
            if !matches!(first, Some(Ok(Step::Message(_) | Step::Moved)))
                && let Some(message) = self.poll_queue(id.0, view)
            {
                return Ok(Poll::Message(message));
            }
            return match first.unwrap_or_else(|| self.poll_behind(id.0, view, budget))? {
                Step::Message(message) => Ok(Poll::Message(message)),
                Step::More => Ok(Poll::More),
                Step::Moved => continue,
                Step::Waits => {
                    self.park(id.0);
                    Ok(Poll::Idle)
                }
            };
        }
    }

    /// Arranges for a stream with pending work to become ready when the next revision has been matched
    /// completely.
    fn park(&mut self, slot: u32) {
        let waits = !self.stream(slot).behind.is_empty() || self.stream(slot).front().is_some();
        if waits && !self.parked.contains(&slot) {
            self.parked.push(slot);
        }
    }

    /// Returns the next response from the stream's queue. Events are held back until their revision is
    /// completely matched.
    fn poll_queue<R: ReadPages>(&mut self, slot: u32, view: &View<'_, R>) -> Option<Message> {
        loop {
            let complete = self.complete.revision;
            match self.stream(slot).front()? {
                Item::Events { revision, .. } if *revision > complete => return None,
                _ => {}
            }
            let item = self.stream(slot).pop()?;
            if let Item::Progress { id, .. } = item
                && id != PROGRESS_OF_ALL
                && !self.stream(slot).watchers.contains_key(&id)
            {
                // The watcher has been canceled since this was queued. The compaction response of an unsynced
                // watcher bypasses the queue, so the client may already have received it.
                continue;
            }
            if self.forget(item)
                && let Some(message) = self.message(item, view)
            {
                return Some(message);
            }
        }
    }

    fn message<R: ReadPages>(&mut self, item: Item, view: &View<'_, R>) -> Option<Message> {
        Some(match item {
            Item::Created { id, revision, .. } => Message::Created { id, revision },
            Item::Refused { why, revision } => Message::Refused { why, revision },
            Item::Canceled { id, revision } => Message::Canceled { id, revision },
            Item::Compacted { id, compacted } => Message::Compacted { id, compacted },
            Item::Progress { id, revision } => Message::Progress { id, revision },
            Item::Events { watcher, revision, first, .. } if self.is_lost(first, revision, view) => {
                self.give_up(watcher, view)
            }
            Item::Events { watcher, revision, first, last } => {
                self.batch(watcher, revision, revision, (first, last), view)
            }
        })
    }

    /// Returns whether a watcher that continues at record `first` of revision `from` may have lost events,
    /// because they are both compacted and before the lag cutoff.
    fn is_lost<R: ReadPages>(&self, first: Seq, from: Revision, view: &View<'_, R>) -> bool {
        from < view.compacted && first < self.lag.bound().seq
    }

    /// Removes a watcher whose events may have been reclaimed, and returns the response that reports the
    /// compaction.
    fn give_up<R: ReadPages>(&mut self, slot: u32, view: &View<'_, R>) -> Message {
        let Watcher { id, stream, .. } = *self.table.peek(slot);
        self.remove(slot);
        self.stream(stream).end(id);
        Message::Compacted { id, compacted: view.compacted }
    }

    /// Builds the response for a watcher's events in records `first..=last`, and protects the revisions from
    /// `from` on while it is sent.
    fn batch<R: ReadPages>(
        &mut self,
        slot: u32,
        header: Revision,
        from: Revision,
        (first, last): (Seq, Seq),
        view: &View<'_, R>,
    ) -> Message {
        let watcher = self.table.at(slot);
        watcher.told = true;
        let keys: Option<Keys> = (first != last).then(|| self.index.keys(watcher.member).clone());
        let options = watcher.options;
        let events = Events {
            keys,
            filter: options.filter,
            prev_kv: options.prev_kv,
            at: first,
            last,
            compacted: view.compacted,
            is_whole: from >= view.compacted,
        };
        let (stream, id) = (watcher.stream, watcher.id);
        self.stream(stream).sending = Some(from);
        Message::Events(Batch { id, revision: header, fragment: options.fragment, events })
    }

    /// Advances the first unsynced watcher of a stream. A watcher waits until its queued items are sent, to
    /// keep its events in order.
    fn poll_behind<R: ReadPages>(
        &mut self,
        stream: u32,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<Step, Cold> {
        let Some(&slot) = self.stream(stream).behind.front() else { return Ok(Step::Waits) };
        if self.table.peek(slot).queued > 0 {
            return Ok(Step::Waits);
        }
        if budget.0 == 0 {
            return Ok(Step::More);
        }
        let start = self.locate(slot, view)?;
        let behind = *self.table.at(slot).behind().expect("the list holds only unsynced watchers");
        if self.is_lost(behind.found.map_or(start, |found| found.first), behind.from, view) {
            return Ok(Step::Message(self.give_up(slot, view)));
        }
        let step = self.advance(slot, start, view, budget)?;
        if matches!(step, Step::More) {
            // Rotate the list, so that a watcher that is far behind does not starve the others.
            self.stream(stream).behind.rotate_left(1);
        }
        Ok(step)
    }

    /// Returns the record at which an unsynced watcher continues, and looks it up from the watcher's revision
    /// if it is not known yet.
    fn locate<R: ReadPages>(&mut self, slot: u32, view: &View<'_, R>) -> Result<Seq, Cold> {
        let behind = self.table.at(slot).behind().expect("the list holds only unsynced watchers");
        if behind.at.is_none() {
            let before = view.history.last_seq_at(Revision(behind.from.0 - 1))?;
            behind.at = Some(Seq(before.0 + 1));
        }
        Ok(behind.at.expect("the position was just set"))
    }

    /// Searches for an unsynced watcher's events from record `at` on, until a response is full, the budget is
    /// used up, or the watcher catches up.
    fn advance<R: ReadPages>(
        &mut self,
        slot: u32,
        mut at: Seq,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<Step, Cold> {
        let (limit, revisions_max) = (self.complete.seq, self.config.batch_revisions_max);
        let watcher = self.table.at(slot);
        let (keys, filter) = (self.index.keys(watcher.member), watcher.options.filter);
        let State::Behind(behind) = &mut watcher.state else { unreachable!("the watcher is unsynced") };
        // The cache applies only above the compaction revision. Nothing is reclaimed there, so repeating a
        // search gives the same result.
        let start = (behind.found.is_none() && behind.from > view.compacted && at <= limit).then_some(at);
        if let Some(trail) = &self.trail
            && (Some(trail.seqs.start), trail.filter, &trail.keys) == (start, filter, keys)
        {
            budget.spend();
            at = trail.seqs.end;
            (behind.found, behind.at) = (trail.found, Some(at));
        }
        loop {
            match search::next(view, keys, filter, (at, limit), Gaps::Passed, budget)? {
                Search::Found(record) => {
                    let main = record.main();
                    let is_new = behind.found.is_none_or(|found| found.newest < main);
                    if is_new && behind.found.is_some_and(|found| found.revisions == revisions_max) {
                        return Ok(Step::Message(self.tell_found(slot, main, record.seq(), view)));
                    }
                    let found = behind.found.get_or_insert(Found {
                        first: record.seq(),
                        last: record.seq(),
                        newest: main,
                        revisions: 0,
                    });
                    (found.last, found.newest) = (record.seq(), main);
                    found.revisions += u32::from(is_new);
                    at = Seq(record.seq().0 + 1);
                }
                Search::Stopped(stopped) => {
                    behind.at = Some(stopped);
                    return Ok(Step::More);
                }
                Search::End => break,
                Search::Gap => unreachable!("this search skips gaps"),
            }
            behind.at = Some(at);
            if budget.0 == 0 {
                return Ok(Step::More);
            }
        }
        if let Some(start) = start {
            let seqs = start..Seq(limit.0 + 1);
            self.trail = Some(Trail { keys: keys.clone(), filter, seqs, found: behind.found });
        }
        self.reach_end(slot, view)
    }

    /// Handles an unsynced watcher that has searched all completely matched revisions.
    ///
    /// The watcher becomes synced unless a revision is partly matched, in which case it would miss the first
    /// records of that revision.
    fn reach_end<R: ReadPages>(&mut self, slot: u32, view: &View<'_, R>) -> Result<Step, Cold> {
        let (complete, is_whole) = (self.complete, self.matched == self.complete.seq);
        let stream = self.table.peek(slot).stream;
        let behind = self.table.at(slot).behind().expect("the watcher is unsynced");
        let has_events = behind.found.is_some();
        let next = Seq(complete.seq.0 + 1);
        if has_events {
            let message = self.tell_found(slot, complete.revision.next(), next, view);
            if is_whole {
                self.join(slot, stream);
            }
            return Ok(Step::Message(message));
        }
        // The watcher may start later than the matching has reached, so its position must not move backwards.
        let at = behind.at.map_or(next, |at| at.max(next));
        (behind.from, behind.at) = (behind.from.max(complete.revision.next()), Some(at));
        if !is_whole {
            return Ok(Step::Waits);
        }
        self.join(slot, stream);
        Ok(Step::Moved)
    }

    /// Makes a watcher that has caught up synced, and takes it off its stream's list of unsynced watchers.
    fn join(&mut self, slot: u32, stream: u32) {
        self.table.at(slot).state = State::Live;
        (self.live, self.behind) = (self.live + 1, self.behind - 1);
        // The watcher is at the front of the list, or at the back if `emit_pending` has just rotated it.
        let list = &mut self.stream(stream).behind;
        let last = if list.front() == Some(&slot) { list.pop_front() } else { list.pop_back() };
        assert_eq!(last, Some(slot), "a watcher that has caught up must be at one end of the unsynced list");
    }

    /// Builds the response for the events that an unsynced watcher has collected, and moves the watcher to
    /// the back of the list.
    ///
    /// The watcher continues at record `next`, which belongs to revision `from`.
    fn tell_found<R: ReadPages>(
        &mut self,
        slot: u32,
        from: Revision,
        next: Seq,
        view: &View<'_, R>,
    ) -> Message {
        let watcher = self.table.at(slot);
        let stream = watcher.stream;
        let behind = watcher.behind().expect("the watcher is unsynced");
        let found = behind.found.take().expect("the caller checked that there are events");
        let told_from = std::mem::replace(&mut behind.from, from);
        behind.at = Some(next);
        self.stream(stream).behind.rotate_left(1);
        // As in etcd, the header carries the current revision even if more responses with older events
        // follow.
        self.batch(slot, self.complete.revision, told_from, (found.first, found.last), view)
    }
}
