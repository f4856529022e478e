//! Applies committed entries to the store, publishes the result, and releases the responses.
//!
//! Entries are applied in log order, one at a time. A large command can span several iterations, and a cache
//! miss pauses the queue until the data is loaded. Responses are held back until the version that contains
//! their effect is published. The commands themselves are implemented in [`crate::apply`].

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use raft::{ConfChange, Entry, EntryKind, LogIndex, Raft};

use super::cache_miss::CacheLoader;
use super::cluster::conf_change::ActiveConf;
use super::propose::Proposals;
use super::view::ReadView;
use super::{CallId, Config, Fatal, Replica, WritableStore, tokens};
use crate::apply::{ApplyResult, ApplyTask};
use crate::auth::AuthResponse;
use crate::command::{self, RequestId};
use crate::error::ApiError;
use crate::membership::MemberChange;
use crate::membership::change::MemberProposal;
use crate::mvcc::CacheMiss;
use crate::mvcc::index::layout::KEY_INLINE_MAX;
use crate::mvcc::range::Progress;
use crate::pager::{CACHE_LINE, prefetch};
use crate::request::AlarmKind;
use crate::request_type::RequestType;
use crate::response::Response;
use crate::sched::{Budget, Task};
use crate::seeded;
use crate::wal::EntryId;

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

/// The committed entries that wait to be applied, and the results that wait to be published.
#[derive(Debug)]
pub struct ApplyQueue {
    entries: VecDeque<Entry>,
    /// The partly applied command of the first entry, which has taken over that entry's data.
    current: Option<ApplyTask>,
    /// The time of the iteration in which `current` began.
    current_started_at: Option<Instant>,
    /// The commands that the latest batch has completed. One slice bounds their number.
    completed: Vec<AppliedCommand>,
    /// Whether applying waits for a load after a cache miss.
    blocked: bool,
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
enum EntryProgress {
    /// A configuration change or an empty entry was applied.
    Applied,
    /// A command was applied, and its result was queued.
    AppliedCommand(RequestType),
    /// The budget ran out in the middle of the command.
    OutOfBudget,
    Missed(CacheMiss),
}

impl ApplyQueue {
    /// Creates an empty queue for a store that contains the entries up to `applied` and a WAL that ends at
    /// `replay_end`.
    pub fn new(applied: EntryId, replay_end: u64, idle_timeout: Duration) -> ApplyQueue {
        ApplyQueue {
            entries: VecDeque::new(),
            current: None,
            current_started_at: None,
            completed: Vec::new(),
            blocked: false,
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
    pub fn extend(&mut self, entries: Vec<Entry>) {
        self.entries.extend(entries);
    }

    /// Returns the index of the last entry that has been queued, whether or not it is applied.
    fn last_index(&self) -> u64 {
        self.applied.index + self.entries.len() as u64
    }

    /// Checks the order of the queue's positions, and that they agree with Raft's.
    pub fn debug_check(&self, raft: &Raft) {
        let (published, applied, queued) = (self.published.index, self.applied.index, self.last_index());
        let committed = raft.commit_index().0;
        debug_assert!(published <= applied, "entry {published} is published, but only {applied} is applied");
        debug_assert!(queued <= committed, "entry {queued} is queued, but only {committed} is committed");
        debug_assert!(
            self.current.is_none() || queued > applied,
            "a command is partly applied after entry {applied}, but the queue is empty"
        );
        debug_assert!(
            self.results.len() as u64 <= applied - published,
            "{} results wait for the entries after {published} and up to {applied}",
            self.results.len()
        );
    }

    /// Lets applying continue after a load has completed.
    pub fn on_loaded(&mut self) {
        self.blocked = false;
    }

    /// Returns the last entry whose effect is visible to readers.
    pub fn published(&self) -> EntryId {
        self.published
    }

    /// Returns whether no command is partly applied and every applied entry is published.
    pub fn is_fully_published(&self) -> bool {
        self.current.is_none() && self.applied == self.published
    }

    /// Returns whether every entry that is known to be committed has been applied.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns whether an entry is ready to be applied.
    pub fn has_work(&self) -> bool {
        !self.entries.is_empty() && !self.blocked
    }

    /// Returns whether entries have been applied since startup, but none within the idle timeout.
    pub fn is_idle(&self, now: Instant) -> bool {
        self.published_at.is_some_and(|at| now.duration_since(at) >= self.idle_timeout)
    }

    /// Returns whether the next entry is part of WAL replay and fits in the current replay batch.
    fn is_within_replay_batch(&self) -> bool {
        self.applied.index < self.replay_end
            && !self.entries.is_empty()
            && self.applied.index - self.published.index < REPLAY_BATCH_ENTRIES
    }

    /// Starts or continues applying the first entry.
    fn apply_first(
        &mut self,
        budget: &mut Budget,
        store: &mut WritableStore,
        active_conf: &mut ActiveConf,
        raft: &mut Raft,
        config: &Config,
        proposals: &Proposals,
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
                match active_conf.apply(id.index, &change, &proposed, store, raft) {
                    Ok(result) => self.results.extend(proposed.request.map(|request| (request, result))),
                    Err(miss) => return Ok(EntryProgress::Missed(miss)),
                }
            }
            EntryKind::Normal if self.current.is_none() && entry.data.is_empty() => {}
            EntryKind::Normal => {
                if self.current.is_none() {
                    let data = std::mem::take(&mut entry.data);
                    self.current = Some(ApplyTask::new(data).map_err(|_| undecodable(id.index))?);
                }
                let current = self.current.as_mut().expect("the command was just decoded");
                // No client waits for a request that came from another member, is replayed, or has timed out.
                let is_awaited = proposals.is_pending(current.id());
                current.limit_response(if is_awaited { config.response_bytes_max } else { 0 });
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
                        self.results.push((current.id(), result));
                        let request_type = current.request_type().expect("the command has been decoded");
                        self.current = None;
                        progress = EntryProgress::AppliedCommand(request_type);
                    }
                    Ok(Progress::More) => return Ok(EntryProgress::OutOfBudget),
                    Err(miss) => return Ok(EntryProgress::Missed(miss)),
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
    fn record_completed(&mut self, now: Instant, request_type: RequestType) {
        debug_assert!(self.current.is_none(), "the command of {:?} is not complete", self.applied);
        let (_, result) = self.results.last().expect("an applied command has a result");
        // A dropped response is no failure: members drop every response that no client is waiting for.
        let is_success = matches!(result, Ok(_) | Err(ApiError::ResponseDropped | ApiError::Compacted));
        let started_at = self.current_started_at.take().unwrap_or(now);
        self.completed.push(AppliedCommand { request_type, is_success, started_at });
    }

    /// Requests the data behind `miss`, and pauses applying until it is loaded.
    fn wait_for(
        &mut self,
        miss: &CacheMiss,
        store: &mut WritableStore,
        loader: &mut CacheLoader,
    ) -> Result<(), Fatal> {
        self.blocked = loader.request_load(store, miss)?.is_loading();
        Ok(())
    }

    /// Records that all applied entries are published.
    fn on_published(&mut self, now: Instant) {
        debug_assert!(self.current.is_none(), "a command after {:?} is partly applied", self.applied);
        debug_assert!(
            self.published.index < self.applied.index,
            "{:?} is published after {:?}",
            self.applied,
            self.published
        );
        self.published = self.applied;
        self.published_at = Some(now);
    }
}

impl Replica {
    /// Returns the call whose write is partly applied, and the memory that its response holds so far, in bytes.
    pub fn partial_response(&self) -> Option<(CallId, usize)> {
        let task = self.applies.current.as_ref()?;
        Some((self.proposals.call_of(task.id())?, task.held_bytes()))
    }

    /// Stops building the response that [`Replica::partial_response`] reports. The write still takes full
    /// effect. Its memory is freed in the next slice, and a transaction or delete then has the result
    /// [`ApiError::ResponseDropped`].
    pub fn drop_partial_response(&mut self) {
        if let Some(task) = &mut self.applies.current {
            task.limit_response(0);
        }
    }

    /// Removes and returns the commands that the latest [`Replica::advance`] has finished applying, in log
    /// order. A driver that does not need them may leave them, and the next batch replaces them.
    pub fn drain_applied(&mut self) -> std::vec::Drain<'_, AppliedCommand> {
        self.applies.completed.drain(..)
    }

    /// Applies committed entries until the iteration's budget is used up, and publishes the result. The
    /// batch is at most one slice, because its first response waits for its last entry.
    pub(super) fn apply(&mut self, now: Instant) -> Result<(), Fatal> {
        let granted = Budget(self.scheduler.grant(Task::Apply).0.min(Budget::SLICE.0));
        let mut budget = granted;
        self.applies.completed.clear();
        while self.can_apply() && budget.0 > 0 {
            self.store.pages().check_capacity().map_err(Fatal::Index)?;
            let was_partly_applied = self.applies.current.is_some();
            let Replica { applies, store, cluster, raft, loader, config, proposals, .. } = self;
            match applies.apply_first(
                &mut budget,
                store,
                &mut cluster.active_conf,
                raft,
                config,
                proposals,
            )? {
                EntryProgress::Applied => {}
                EntryProgress::AppliedCommand(request_type) => {
                    applies.record_completed(now, request_type);
                    seeded!(RespondBeforePublish, {
                        let (id, result) = applies.results.pop().expect("an applied command has a result");
                        self.deliver(now, id, result);
                    });
                }
                EntryProgress::OutOfBudget => break,
                EntryProgress::Missed(miss) => applies.wait_for(&miss, store, loader)?,
            }
            if was_partly_applied && self.applies.current.is_none() && !self.defers_publishing() {
                // A command from an earlier iteration has finished. Publish now: if every iteration ended in
                // the middle of the next command, no response would ever be released.
                self.publish_applied(now)?;
            }
        }
        if self.applies.current.is_some() {
            self.applies.current_started_at.get_or_insert(now);
        }
        self.scheduler.charge(Task::Apply, granted.0 - budget.0);
        if self.applies.current.is_none() && !self.applies.is_fully_published() && !self.defers_publishing() {
            self.publish_applied(now)?;
        }
        Ok(())
    }

    /// Returns whether to postpone publishing because WAL replay continues. There are no readers yet, and
    /// each publication would cause the same pages to be copied again.
    fn defers_publishing(&self) -> bool {
        self.applies.is_within_replay_batch() && !self.is_history_behind()
    }

    /// Returns whether an entry is ready and the history can take what it writes. A small entry can write
    /// much history, for example a put that keeps the existing value. A command that has begun always
    /// continues.
    pub(super) fn can_apply(&self) -> bool {
        self.applies.has_work() && (self.applies.current.is_some() || !self.is_history_behind())
    }

    /// Publishes the version of the store that is being built. Returns false if that hit a cache miss.
    pub(super) fn publish_version(&mut self) -> Result<bool, Fatal> {
        self.publish_version_after(|_| ())
    }

    /// Works like [`Replica::publish_version`], and calls `prepare` when publishing can no longer fail but other
    /// threads cannot see the version yet.
    fn publish_version_after(&mut self, prepare: impl FnOnce(&Replica)) -> Result<bool, Fatal> {
        debug_assert!(
            self.applies.current.is_none(),
            "publishing in the middle of the command after {:?}",
            self.applies.applied
        );
        let previous = self.store.published_state();
        let (root, state) = match self.store.publish() {
            Ok(published) => published,
            Err(miss) => {
                self.applies.wait_for(&miss, &mut self.store, &mut self.loader)?;
                return Ok(false);
            }
        };
        debug_assert!(state.revision >= previous.revision, "{state:?} is published after {previous:?}");
        prepare(self);
        if root.height > 0 {
            self.views.publish(&mut self.store, root, state);
        }
        Ok(true)
    }

    /// Publishes the applied entries and releases their responses.
    fn publish_applied(&mut self, now: Instant) -> Result<(), Fatal> {
        let update_tokens = |replica: &Replica| {
            for response in replica.applies.results.iter().filter_map(|(_, result)| result.as_ref().ok()) {
                tokens::on_applied(&replica.tokens, now, response, replica.auth().revision);
            }
        };
        if !self.publish_version_after(update_tokens)? {
            return Ok(());
        }
        for (previous, revision) in self.store.take_compactions() {
            self.maintenance.hasher.on_compaction(previous, revision);
        }
        self.applies.on_published(now);
        debug_assert_eq!(self.store.published_revision(), self.store.applied_revision());
        let published = self.applies.published();
        self.raft.applied(LogIndex(published.index));
        if self.raft.conf_state().members().count() == 1 {
            // No peer needs these entries, and after a crash they are read from the WAL.
            self.raft.compact(LogIndex(published.index));
        } else {
            self.raft.evict(LogIndex(self.log.wal().freed_index()));
        }
        // This member has checked its own requests against its quota, but not those of other members. Writes
        // that are replayed at startup were checked when they were first applied.
        let is_over_quota = std::mem::take(&mut self.applies.has_unchecked_growth)
            && published.index > self.applies.replay_end
            && self.maintenance.quota.is_reached(self.db_size());
        let mut results = std::mem::take(&mut self.applies.results);
        for (id, result) in results.drain(..) {
            self.deliver(now, id, result);
        }
        results.shrink_to(RESULTS_CAPACITY_RETAINED);
        self.applies.results = results;
        if is_over_quota {
            self.raise_no_space_alarm(now);
        }
        self.handle_lost_proposals(published.term);
        if self.store.members().is_removed(self.config.member) {
            self.cluster.local_member.mark_removed();
        }
        Ok(())
    }

    /// Updates the in-memory state that depends on a published command, and responds to the command's caller.
    fn deliver(&mut self, now: Instant, id: RequestId, result: ApplyResult) {
        if let Ok(response) = &result {
            self.leases.on_applied(now, response, &mut self.events);
            if matches!(response, Response::Alarm { .. }) {
                match self.store.has_alarm(AlarmKind::NoSpace) {
                    // A compaction may free the space before the next tick.
                    true => self.maintenance.quota.on_alarm_active(self.db_size()),
                    false => self.maintenance.quota.on_alarm_disarmed(),
                }
            }
        }
        if self.complete_proposal(id, result) {
            self.proposals.discard_timings_before(id);
        }
    }

    /// Creates a read view for a frontend thread. The view can be read at once.
    ///
    /// Returns `None` while applied entries are unpublished or publishing waits for a load. The driver should
    /// then try again after the next iteration.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal::Corrupt`] if publishing finds corrupt data.
    pub fn add_read_view(&mut self) -> Result<Option<ReadView>, Fatal> {
        if !self.applies.is_fully_published() || !self.publish_version()? {
            return Ok(None);
        }
        let view = self.views.add(self.store.pages().reader(), self.tokens.clone(), self.config.scheduling);
        // The view must know the status of the member before it serves any client.
        self.views.set_status(self.status());
        let published = self.publish_version()?;
        assert!(published, "publishing the same version again cannot miss the cache");
        Ok(Some(view))
    }
}

fn undecodable(index: u64) -> Fatal {
    Fatal::UndecodableEntry(index)
}
