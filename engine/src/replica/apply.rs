//! The queue of committed entries, which are applied to the store, and of their unpublished results.
//!
//! Entries are applied in log order, one at a time. A large command can span several iterations, and a cache
//! miss pauses the queue until the data is loaded. Responses are held back until the version that contains
//! their effect is published. The commands themselves are implemented in [`crate::apply`].

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use raft::{ConfChange, Entry, EntryKind, Raft};
use storage::pager::{CACHE_LINE, prefetch};
use storage::sched::Budget;
use storage::seeded;
use storage::wal::EntryId;

use super::cache_miss::CacheLoader;
use super::{Config, Fatal, WritableStore};
use crate::apply::{ApplyResult, ApplyTask};
use crate::auth::AuthResponse;
use crate::caller::CallId;
use crate::command::{self, RequestId};
use crate::error::ApiError;
use crate::membership::MemberChange;
use crate::membership::change::MemberProposal;
use crate::mvcc::CacheMiss;
use crate::mvcc::index::layout::KEY_INLINE_MAX;
use crate::mvcc::range::Progress;
use crate::request_type::RequestType;
use crate::response::Response;
use crate::types::Revision;

/// Maximum number of entries that WAL replay applies between two publications. Their results stay in memory
/// until then. The number exceeds the default distance between checkpoints, because every batch copies the
/// index pages that it changes.
const REPLAY_BATCH_ENTRIES: u64 = 1 << 19;

/// Number of results for which the list of unpublished results keeps its memory for the next batch.
const RESULTS_CAPACITY_RETAINED: usize = 1024;

/// Number of entries between the one being applied and the one whose index leaf is prefetched. Applying them
/// takes longer than a read from main memory, and does not push the leaf out of the CPU's cache again.
const PREFETCH_DISTANCE: usize = 2;

/// Number of bytes that are prefetched of an entry. They usually include its first key.
const PREFETCH_ENTRY_BYTES: usize = 3 * CACHE_LINE;

/// The units at which a cache miss counts in [`PartialWrite::units`]. Later entries wait for a read from the disk.
const CACHE_MISS_UNITS: u64 = 1024;

/// The record of one applied command, from which the driver derives metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppliedCommand {
    /// The type of the command.
    pub request_type: RequestType,
    /// Whether the command succeeded. As in etcd, a command that asks for a compacted revision counts as
    /// successful.
    pub is_success: bool,
    /// The time of the iteration in which applying the command began.
    pub started_at: Instant,
}

/// A command that takes more than one iteration to apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartialWrite {
    /// The index of its entry.
    pub index: u64,
    /// The call that waits for it on this member, if there is one.
    pub call: Option<CallId>,
    /// The units of work that it has taken so far, including an allowance for each cache miss.
    pub units: u64,
}

/// The committed entries that wait to be applied, and the results that wait to be published.
#[derive(Debug)]
pub(super) struct ApplyQueue {
    entries: VecDeque<Entry>,
    /// The partly applied command of the first entry, which has taken over that entry's data.
    current: Option<ApplyTask>,
    /// The time of the iteration in which `current` began.
    current_started_at: Option<Instant>,
    /// The units of work that `current` has taken.
    current_units: u64,
    /// The revision of the store before `current` began.
    revision_before: Revision,
    /// The revisions that the latest batch has written for requests of this member that no caller awaits any more.
    late_revisions: Vec<Revision>,
    /// The commands that the latest batch has completed. One slice bounds their number.
    completed: Vec<AppliedCommand>,
    /// Whether applying waits for a load after a cache miss.
    blocked: bool,
    /// The data for which applying has waited last. A retry that misses the same data again is no progress.
    last_miss: Option<CacheMiss>,
    /// The number of times that applying has advanced without completing an entry.
    partial_step_count: u64,
    /// The results of the commands that are applied but not yet published.
    results: Vec<(RequestId, ApplyResult)>,
    /// Whether an unpublished command has added data without being checked against this member's quota.
    has_unchecked_growth: bool,
    /// The last entry applied, whether or not it is published.
    applied: EntryId,
    published: EntryId,
    /// The index of the last entry that was in the WAL at startup.
    replay_end: u64,
    /// When applied entries were last published.
    published_at: Option<Instant>,
    idle_timeout: Duration,
}

/// The result of working on the first entry of the queue.
pub(super) enum EntryProgress {
    /// A configuration change or an empty entry was applied.
    Applied,
    /// A command was applied, and its result was queued.
    AppliedCommand(RequestType),
    /// The budget ran out in the middle of the command.
    OutOfBudget,
    Missed(CacheMiss),
}

/// The outcome of the entries that have just been published.
pub(super) struct PublishedBatch {
    /// The results of the published commands, in log order. The caller gives the emptied list back through
    /// [`ApplyQueue::reuse`].
    pub results: Vec<(RequestId, ApplyResult)>,
    /// Whether a command has added data without being checked against this member's quota.
    pub has_unchecked_growth: bool,
}

impl ApplyQueue {
    /// Creates an empty queue for a store that contains the entries up to `applied` and a WAL that ends at
    /// `replay_end`.
    pub(super) fn new(applied: EntryId, replay_end: u64, idle_timeout: Duration) -> ApplyQueue {
        ApplyQueue {
            entries: VecDeque::new(),
            current: None,
            current_started_at: None,
            current_units: 0,
            revision_before: Revision(0),
            late_revisions: Vec::new(),
            completed: Vec::new(),
            blocked: false,
            last_miss: None,
            partial_step_count: 0,
            results: Vec::new(),
            has_unchecked_growth: false,
            applied,
            published: applied,
            replay_end,
            published_at: None,
            idle_timeout,
        }
    }

    /// Appends newly committed entries.
    pub(super) fn extend(&mut self, entries: Vec<Entry>) {
        self.entries.extend(entries);
    }

    /// Returns the index of the last entry that has been queued, whether or not it is applied.
    fn last_index(&self) -> u64 {
        self.applied.index + self.entries.len() as u64
    }

    /// Checks the order of the queue's positions, and that they agree with Raft's.
    pub(super) fn check_invariants(&self, raft: &Raft) {
        let (published, applied, queued) = (self.published.index, self.applied.index, self.last_index());
        let committed = raft.commit_index().0;
        assert!(published <= applied, "entry {published} is published, but only {applied} is applied");
        assert!(queued <= committed, "entry {queued} is queued, but only {committed} is committed");
        assert!(
            self.current.is_none() || queued > applied,
            "a command is partly applied after entry {applied}, but the queue is empty"
        );
        assert!(
            self.results.len() as u64 <= applied - published,
            "{} results wait for the entries after {published} and up to {applied}",
            self.results.len()
        );
    }

    /// Lets applying continue after a load has completed.
    pub(super) fn on_loaded(&mut self) {
        self.blocked = false;
    }

    /// Returns the last entry that has been applied, whether or not it is published.
    pub(super) fn applied(&self) -> EntryId {
        self.applied
    }

    /// Returns the last entry whose effect is visible to readers.
    pub(super) fn published(&self) -> EntryId {
        self.published
    }

    /// Returns whether no command is partly applied and every applied entry is published.
    pub(super) fn is_fully_published(&self) -> bool {
        self.current.is_none() && self.applied == self.published
    }

    /// Returns whether a command has begun and will continue in a later slice.
    pub(super) fn is_partly_applied(&self) -> bool {
        self.current.is_some()
    }

    /// Returns the request that is partly applied, and the memory that its response holds so far, in bytes.
    #[inline]
    pub(super) fn partial_response(&self) -> Option<(RequestId, usize)> {
        self.current.as_ref().map(|task| (task.id(), task.held_bytes()))
    }

    /// Returns the command that is partly applied. `call_of` returns the call that waits for a request.
    #[inline]
    pub(super) fn partial_write(
        &self,
        call_of: impl FnOnce(RequestId) -> Option<CallId>,
    ) -> Option<PartialWrite> {
        let call = call_of(self.current.as_ref()?.id());
        Some(PartialWrite { index: self.applied.index + 1, call, units: self.current_units })
    }

    /// Stops building the response of the command that is partly applied.
    pub(super) fn drop_partial_response(&mut self) {
        if let Some(task) = &mut self.current {
            task.limit_response(0);
        }
    }

    /// Returns whether every entry that is known to be committed has been applied.
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns a number that grows whenever applying advances, or `None` if nothing waits to be applied or published.
    pub(super) fn progress(&self) -> Option<u64> {
        let is_pending = !self.is_empty() || !self.is_fully_published();
        is_pending.then_some(self.applied.index + self.partial_step_count)
    }

    /// Returns whether an entry is ready to be applied.
    pub(super) fn has_work(&self) -> bool {
        !self.entries.is_empty() && !self.blocked
    }

    /// Returns whether entries have been applied since startup, but none within the idle timeout.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        self.published_at.is_some_and(|at| now.duration_since(at) >= self.idle_timeout)
    }

    /// Returns whether the next entry is part of WAL replay and fits in the current replay batch.
    pub(super) fn is_within_replay_batch(&self) -> bool {
        self.applied.index < self.replay_end
            && !self.entries.is_empty()
            && self.applied.index - self.published.index < REPLAY_BATCH_ENTRIES
    }

    /// Begins the batch of an iteration.
    pub(super) fn begin_batch(&mut self) {
        self.completed.clear();
        self.late_revisions.clear();
    }

    /// Ends the batch of the iteration at `now`.
    pub(super) fn end_batch(&mut self, now: Instant) {
        if self.current.is_some() {
            self.current_started_at.get_or_insert(now);
        }
    }

    /// Removes and returns the commands that the latest batch has completed.
    pub(super) fn drain_completed(&mut self) -> std::vec::Drain<'_, AppliedCommand> {
        self.completed.drain(..)
    }

    #[inline]
    pub(super) fn poll_late_revision(&mut self) -> Option<Revision> {
        self.late_revisions.pop()
    }

    /// Starts or continues applying the first entry. `is_awaited` tells whether a caller on this member waits for
    /// a request, and `is_own` whether one ever did. `apply_change` applies the membership change in the entry with
    /// the given index.
    pub(super) fn apply_first(
        &mut self,
        budget: &mut Budget,
        store: &mut WritableStore,
        config: &Config,
        is_awaited: impl FnOnce(RequestId) -> bool,
        is_own: impl FnOnce(RequestId) -> bool,
        apply_change: impl FnOnce(
            u64,
            &ConfChange,
            &MemberProposal,
            &mut WritableStore,
        ) -> Result<ApplyResult, CacheMiss>,
    ) -> Result<EntryProgress, Fatal> {
        let entry = self.entries.front_mut().expect("the apply queue is not empty");
        let id = EntryId { index: entry.index.0, term: entry.term.0 };
        assert_eq!(id.index, self.applied.index + 1, "entries must be applied in log order");
        let mut progress = EntryProgress::Applied;
        match entry.kind {
            EntryKind::ConfChange => {
                let change = ConfChange::decode(&entry.data).map_err(|_| undecodable(id.index))?;
                let proposed = MemberProposal::decode(&change).ok_or_else(|| undecodable(id.index))?;
                if let MemberChange::SetCluster { attributes, .. } = &proposed.change {
                    config.versions.check(attributes.version).map_err(Fatal::TooOld)?;
                }
                match apply_change(id.index, &change, &proposed, store) {
                    Ok(result) => self.results.extend(proposed.request.map(|request| (request, result))),
                    Err(miss) => return Ok(EntryProgress::Missed(miss)),
                }
            }
            EntryKind::Normal if self.current.is_none() && entry.data.is_empty() => {}
            EntryKind::Normal => {
                if self.current.is_none() {
                    let data = std::mem::take(&mut entry.data);
                    self.revision_before = store.applied_revision();
                    self.current = Some(ApplyTask::new(data).map_err(|_| undecodable(id.index))?);
                }
                let current = self.current.as_mut().expect("the command was just decoded");
                // No client waits for a request that came from another member, is replayed, or has timed out.
                let is_awaited = is_awaited(current.id());
                current.limit_response(if is_awaited { config.response_bytes_max } else { 0 });
                let granted = budget.0;
                match current.advance(store, budget) {
                    Ok(Progress::Done(mut result)) => {
                        if let Ok(Response::Auth { response: AuthResponse::Token(token, _), .. }) =
                            &mut result
                        {
                            // The suffix lets a member that is behind know which entry it has to wait for.
                            let suffix = format!(".{}", id.index);
                            *token += &suffix;
                            seeded!(RespondBeforePublish, token.truncate(token.len() - suffix.len()));
                        }
                        self.has_unchecked_growth |= current.has_added_data() && !is_awaited;
                        if !is_awaited
                            && is_own(current.id())
                            && store.applied_revision() > self.revision_before
                        {
                            self.late_revisions.push(store.applied_revision());
                        }
                        self.results.push((current.id(), result));
                        let request_type = current.request_type().expect("the command has been decoded");
                        self.current = None;
                        self.current_units = 0;
                        progress = EntryProgress::AppliedCommand(request_type);
                    }
                    Ok(Progress::More) => {
                        self.partial_step_count += 1;
                        self.current_units += u64::from(granted - budget.0);
                        return Ok(EntryProgress::OutOfBudget);
                    }
                    Err(miss) => {
                        // A retry that misses the same data again has made no progress.
                        if self.last_miss.as_ref() != Some(&miss) {
                            self.current_units += u64::from(granted - budget.0) + CACHE_MISS_UNITS;
                        }
                        return Ok(EntryProgress::Missed(miss));
                    }
                }
            }
        }
        self.entries.pop_front();
        self.applied = id;
        self.prefetch_upcoming(store);
        Ok(progress)
    }

    /// Starts loading what later entries need into the CPU's cache: first the entry itself, and then the leaf
    /// of its key. In a large store, a write would otherwise spend much of its time waiting for that leaf.
    fn prefetch_upcoming(&self, store: &WritableStore) {
        if let Some(Entry { data, .. }) = self.entries.get(2 * PREFETCH_DISTANCE) {
            prefetch(&data[..data.len().min(PREFETCH_ENTRY_BYTES)]);
        }
        if let Some(Entry { kind: EntryKind::Normal, data, .. }) = self.entries.get(PREFETCH_DISTANCE)
            && let Some(key) = command::first_key(data)
            && key.len() <= KEY_INLINE_MAX
        {
            store.prefetch(key);
        }
    }

    /// Records the command that `apply_first` has just completed in the iteration at `now`.
    pub(super) fn record_completed(&mut self, now: Instant, request_type: RequestType) {
        assert!(self.current.is_none(), "the command of {:?} is not complete", self.applied);
        let (_, result) = self.results.last().expect("an applied command has a result");
        // A dropped response is no failure: members drop every response that no client is waiting for.
        let is_success = matches!(result, Ok(_) | Err(ApiError::ResponseDropped | ApiError::Compacted));
        let started_at = self.current_started_at.take().unwrap_or(now);
        self.completed.push(AppliedCommand { request_type, is_success, started_at });
    }

    /// Requests the data behind `miss`, and pauses applying until it is loaded.
    pub(super) fn wait_for(
        &mut self,
        miss: &CacheMiss,
        store: &mut WritableStore,
        loader: &mut CacheLoader,
    ) -> Result<(), Fatal> {
        self.blocked = loader.request_load(store, miss)?.is_loading();
        self.partial_step_count += u64::from(self.last_miss.replace(miss.clone()).as_ref() != Some(miss));
        Ok(())
    }

    /// Returns the responses that wait to be published.
    pub(super) fn responses(&self) -> impl Iterator<Item = &Response> {
        self.results.iter().filter_map(|(_, result)| result.as_ref().ok())
    }

    /// Removes the result of the last command before it is published. Only a seeded bug does that.
    pub(super) fn take_last_result(&mut self) -> (RequestId, ApplyResult) {
        self.results.pop().expect("an applied command has a result")
    }

    /// Records that all applied entries are published, and returns their results.
    pub(super) fn on_published(&mut self, now: Instant) -> PublishedBatch {
        assert!(self.current.is_none(), "a command after {:?} is partly applied", self.applied);
        assert!(
            self.published.index < self.applied.index,
            "{:?} is published after {:?}",
            self.applied,
            self.published
        );
        self.published = self.applied;
        self.published_at = Some(now);
        // Writes that are replayed at startup were checked when they were first applied.
        let has_unchecked_growth = self.has_unchecked_growth && self.published.index > self.replay_end;
        self.has_unchecked_growth = false;
        PublishedBatch { results: std::mem::take(&mut self.results), has_unchecked_growth }
    }

    /// Takes back the emptied list of [`PublishedBatch::results`], so that the next batch need not allocate one.
    pub(super) fn reuse(&mut self, mut results: Vec<(RequestId, ApplyResult)>) {
        results.shrink_to(RESULTS_CAPACITY_RETAINED);
        self.results = results;
    }
}

fn undecodable(index: u64) -> Fatal {
    Fatal::UndecodableEntry(index)
}
