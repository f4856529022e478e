//! The path of a write from admission to the Raft log, and back to its caller.
//!
//! A write is encoded once, into a batch. Each iteration proposes the batch, or forwards it if another member
//! is the leader. The batch waits while there is no leader or while the history is behind. A write gets its
//! response when this member has applied it, or when its deadline passes.
//!
//! | module | responsibility |
//! |---|---|
//! | `proposals`, `pending` | the batch, and the writes that wait for a response |
//! | `throttle` | delay writes that outrun reclaim or the checkpoints |
//! | `timings`, `tracer` | record when a write passes through its stages |
//!
//! # Lost proposals
//!
//! A write must take effect at most once. A proposal that was lost on its way to the leader, or together with
//! a leader, cannot at first be distinguished from one that is merely slow. That changes when an entry of a
//! later term is applied. Terms never decrease along the log, and a leader does not accept proposals that
//! were sent in an earlier term, so an older proposal that has not been applied by then never will be. The
//! replica proposes it again, and the client notices only a delay. (etcd lets such a request time out.)
//!
//! A follower need not wait for that if only its connection to the leader has failed. It repeats its messages under
//! their original numbers, and the leader accepts each number at most once.
//!
//! A write whose call has ended in the meantime is cancelled instead, so that it does not take effect long after its
//! client has given up.
//!
//! If the deadline passes first, the client gets an error saying that the outcome is unknown. A write that
//! times out before it was proposed gets a different error, because it is certain to have no effect.

mod pending;
mod proposals;
mod throttle;
pub(super) mod timings;
mod tracer;

use std::time::Instant;

use raft::{Entry, EntryKind, LogPosition, MemberId, ProposeError, Raft};
use storage::sched::Wakeup;
use storage::seeded;

use super::apply::PartialWrite;
use super::shared::SharedState;
use super::{CallId, Caller, Event, InternalCall};
use crate::apply::authorize;
use crate::auth::Principal;
use crate::checkpoint_meta::CONF_CHANGE;
use crate::command::{self, RequestId};
use crate::error::ApiError;
use crate::membership::version::EntryType;
use crate::request::Write;
use crate::types::Revision;
use proposals::{EncodedRequest, Proposals};
use throttle::WriteThrottle;
use timings::{BatchTimings, WriteTimings};
use tracer::WriteTracer;

/// Bytes that etcd's internal request adds to the client's message before etcd checks the size limit: the
/// header, the request ID, and the field that holds the message.
const PROPOSAL_OVERHEAD_BYTES: usize = 20;

/// Bytes by which a command is typically longer than the client's message, at most. The Kubernetes API server's
/// compare-and-swap with a fallback read adds about 130.
const COMMAND_OVERHEAD_BYTES: usize = 256;

/// The part of a replica that owns the writes from their admission to their response.
#[derive(Debug)]
pub struct Writes {
    proposals: Proposals,
    throttle: WriteThrottle,
    timings: BatchTimings,
    /// The more detailed timings that are kept for distributed tracing.
    tracer: Option<WriteTracer>,
    /// The index of the last entry in this member's log that asks to change users or roles.
    last_auth_change: u64,
    /// The index of the last entry that has asked to enable authentication, even if it was replaced since.
    last_auth_enable: u64,
    applied_count: u64,
    failed_count: u64,
    /// Whether anything has been proposed since the WAL last had nothing to write.
    has_recently_proposed: bool,
    /// Whether the last flush has found no leader that accepts proposals.
    has_awaited_leader: bool,
}

/// The result of [`Writes::flush`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Flushed {
    /// The first and the last request of the batch, if this member has appended it to its log as the leader.
    pub appended: Option<(RequestId, RequestId)>,
    /// The requests for which Raft had no room. The replica must fail them.
    pub rejected: Vec<RequestId>,
}

/// A pending request whose deadline has passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Expired {
    pub id: RequestId,
    pub deadline: Instant,
    /// Whether the request is not waiting to be proposed, and may therefore still take effect.
    pub may_take_effect: bool,
}

impl Writes {
    /// Creates the part. Request IDs count up from `first_id`, which must be far from the IDs of every other
    /// process run of any member.
    pub(super) fn new(first_id: u64) -> Writes {
        Writes {
            proposals: Proposals::new(first_id),
            throttle: WriteThrottle::default(),
            timings: BatchTimings::default(),
            tracer: None,
            last_auth_change: 0,
            last_auth_enable: 0,
            applied_count: 0,
            failed_count: 0,
            has_recently_proposed: false,
            has_awaited_leader: false,
        }
    }

    /// Takes note of the `entries` that the WAL holds at startup.
    pub(super) fn with_log(self, entries: &[storage::wal::Entry]) -> Writes {
        let last = |matches: fn(&[u8]) -> bool| {
            let found = entries.iter().rfind(|entry| entry.kind != CONF_CHANGE && matches(&entry.data));
            found.map_or(0, |entry| entry.index)
        };
        Writes {
            last_auth_change: last(command::changes_auth),
            last_auth_enable: last(command::enables_auth),
            ..self
        }
    }

    /// Returns the number of writes that this member has admitted and that have no response yet.
    #[inline]
    pub fn pending_count(&self) -> usize {
        self.proposals.pending_count()
    }

    /// Returns whether this member's log holds a change of users or roles after the entry `published_index` that
    /// can affect a permission. `is_enabled` is whether authentication is enabled at that entry.
    pub(super) fn has_auth_change_after(&self, published_index: u64, is_enabled: bool) -> bool {
        seeded!(IgnoreUnappliedAuthChange, return false);
        self.last_auth_change > published_index && (is_enabled || self.last_auth_enable > published_index)
    }

    /// Returns how many admitted writes have been applied.
    pub(super) fn applied_count(&self) -> u64 {
        self.applied_count
    }

    /// Returns how many admitted writes have timed out or been rejected before they were applied.
    pub(super) fn failed_count(&self) -> u64 {
        self.failed_count
    }

    /// Returns the number of batches that have waited for reclaim or for a checkpoint.
    pub(super) fn throttled_count(&self) -> u64 {
        self.throttle.delayed_count()
    }

    /// Returns whether this member admitted request `id` and has not responded to it yet.
    pub(super) fn is_pending(&self, id: RequestId) -> bool {
        self.proposals.caller(id).is_some()
    }

    /// Returns whether this replica has admitted request `id`, even if it has responded to it.
    pub(super) fn has_admitted(&self, id: RequestId) -> bool {
        self.proposals.has_admitted(id)
    }

    /// Returns the oldest request that has no response yet.
    pub(super) fn oldest(&self) -> Option<RequestId> {
        self.proposals.oldest().map(|(_, id)| id)
    }

    fn admit(
        &mut self,
        now: Instant,
        caller: Caller,
        principal: Principal<'_>,
        write: &Write<'_>,
        message_len: usize,
        shared: &SharedState,
    ) -> Result<(), ApiError> {
        let config = &shared.config;
        check_is_open(shared)?;
        if message_len + PROPOSAL_OVERHEAD_BYTES > config.request_bytes_max {
            return Err(ApiError::RequestTooLarge);
        }
        check_cluster_version(EntryType::of_write(write), shared)?;
        // The batch grows this large only while it cannot be proposed.
        if self.proposals.batch_exceeds(config.raft.uncommitted_bytes_max) {
            return Err(ApiError::TooManyRequests);
        }
        let deadline = now + config.request_timeout;
        // A transaction of many small operations is longer in our encoding than in the client's message.
        let lens = (message_len + COMMAND_OVERHEAD_BYTES, config.wal.entry_bytes_max);
        self.proposals.admit(caller, deadline, lens, |out, id| command::encode(out, id, principal, write))
    }

    /// Admits a write that the replica makes itself, and returns whether it was admitted.
    pub(super) fn admit_internal(
        &mut self,
        now: Instant,
        purpose: InternalCall,
        write: &Write<'_>,
        shared: &SharedState,
    ) -> bool {
        self.throttle.exempt_batch();
        self.admit(now, Caller::Internal(purpose), Principal::Member, write, 0, shared).is_ok()
    }

    /// Makes `caller` wait for a membership change, which is not part of any batch, and returns its request ID.
    pub(super) fn add_change(&mut self, caller: Caller, deadline: Instant) -> RequestId {
        self.proposals.add_unbatched(caller, deadline)
    }

    /// Cancels the replica's own requests for `purpose` that have not been proposed yet, and returns their
    /// number.
    pub(super) fn withdraw(&mut self, purpose: InternalCall) -> usize {
        self.proposals.withdraw(Caller::Internal(purpose))
    }

    /// Proposes the lost requests and then the current batch, if Raft and the history can take them. `is_outrun`
    /// means that reclaim or the checkpoints cannot keep up with the writes.
    pub(super) fn flush(&mut self, now: Instant, is_outrun: bool, shared: &mut SharedState) -> Flushed {
        let mut flushed = Flushed::default();
        let is_admitted = self.throttle.admits(now, is_outrun && self.proposals.has_batch());
        self.has_awaited_leader = !shared.raft.accepts_proposals();
        if !is_admitted || self.has_awaited_leader || shared.is_history_behind() {
            return flushed;
        }
        if self.proposals.is_forward_due() {
            self.proposals.forward_again(&mut shared.raft);
        }
        if self.proposals.has_lost() {
            let lost = self.proposals.take_lost();
            self.propose(lost, &mut shared.raft, &mut flushed.rejected);
        }
        if self.proposals.has_batch() {
            let batch = self.proposals.take_batch();
            let accepted = self.propose(batch, &mut shared.raft, &mut flushed.rejected);
            flushed.appended = accepted.filter(|_| shared.raft.is_leader());
        }
        flushed
    }

    /// Proposes or forwards as many of `requests` as Raft accepts, and adds the rest to `rejected`. Returns the
    /// first and the last request accepted.
    fn propose(
        &mut self,
        mut requests: Vec<EncodedRequest>,
        raft: &mut Raft,
        rejected: &mut Vec<RequestId>,
    ) -> Option<(RequestId, RequestId)> {
        let (first, _) = *requests.first()?;
        debug_assert!(
            requests.iter().all(|(id, _)| self.is_pending(*id)),
            "one of the requests from {first:?} on already has its response"
        );
        self.has_recently_proposed = true;
        let count = requests.len();
        // A single member cannot lose a proposal to another leader, so it needs no copy.
        let has_peers = raft.conf_state().members().nth(1).is_some();
        let data =
            requests.iter_mut().map(|(_, data)| if has_peers { data.clone() } else { std::mem::take(data) });
        let outcome = if raft.is_leader() {
            raft.propose(data).map(|proposed| (proposed.last.0 + 1 - proposed.first.0) as usize)
        } else {
            raft.forward(EntryKind::Normal, data.collect()).map(|()| count)
        };
        let accepted = match outcome {
            Ok(accepted) => accepted,
            Err(ProposeError::TooManyRequests) => 0,
            Err(error) => unreachable!("Raft was ready for proposals but rejected them with {error:?}"),
        };
        assert!(accepted <= count, "Raft accepted {accepted} of {count} requests");
        rejected.extend(requests.drain(accepted..).map(|(id, _)| id));
        if let Some(tracer) = &mut self.tracer {
            requests.iter().for_each(|(id, _)| tracer.on_proposed(*id));
        }
        let (last, _) = *requests.last()?;
        if has_peers {
            let forward = if raft.is_leader() { None } else { raft.last_forward() };
            self.proposals.on_proposed(raft.term(), forward, requests);
        }
        Some((first, last))
    }

    /// Records that messages to `peer` may have been lost.
    pub(super) fn on_unreachable(&mut self, peer: MemberId) {
        self.proposals.on_unreachable(peer);
    }

    /// Records that another part has proposed an entry.
    pub(super) fn on_other_proposal(&mut self) {
        self.has_recently_proposed = true;
    }

    /// Returns whether anything has been proposed since [`Writes::on_wal_idle`]. The WAL uses this for group
    /// commit.
    pub(super) fn has_recently_proposed(&self) -> bool {
        self.has_recently_proposed
    }

    /// Records that the WAL has nothing to write.
    pub(super) fn on_wal_idle(&mut self) {
        self.has_recently_proposed = false;
    }

    /// Records that the batch of [`Flushed::appended`] is submitted to the WAL, ending at `position`.
    pub(super) fn on_submitted(
        &mut self,
        now: Instant,
        (first, last): (RequestId, RequestId),
        position: LogPosition,
    ) {
        self.timings.record_submitted(now, first, last, position.0);
    }

    /// Records that `entries` of any member are submitted to the WAL, ending at `position`.
    pub(super) fn on_appended(&mut self, entries: &[Entry], position: LogPosition) {
        if let Some(first) = entries.first() {
            // The entries may replace a change.
            let kept = self.last_auth_change.min(first.index.0 - 1);
            let change = entries
                .iter()
                .rfind(|entry| entry.kind == EntryKind::Normal && command::changes_auth(&entry.data));
            self.last_auth_change = change.map_or(kept, |entry| entry.index.0);
            if change.is_some()
                && let Some(entry) = entries.iter().rfind(|entry| command::enables_auth(&entry.data))
            {
                self.last_auth_enable = self.last_auth_enable.max(entry.index.0);
            }
        }
        if let Some(tracer) = &mut self.tracer {
            tracer.on_appended(entries, position);
        }
    }

    /// Records that the WAL is durable up to `position`.
    pub(super) fn on_durable(&mut self, now: Instant, position: LogPosition) {
        self.timings.record_durable(now, position.0);
    }

    pub(super) fn on_committed(&mut self, entries: &[Entry]) {
        if let Some(tracer) = &mut self.tracer {
            tracer.on_committed(entries);
        }
    }

    /// Removes a request that has its result, and returns its caller and its timings. Returns `None` if the
    /// request is not pending here, because it came from another member, is being replayed, or has timed out.
    pub(super) fn complete(&mut self, id: RequestId) -> Option<(Caller, WriteTimings)> {
        let caller = self.proposals.remove(id)?;
        Some((caller, self.tracer.as_mut().map_or_else(|| self.timings.get(id), |tracer| tracer.remove(id))))
    }

    /// Counts the applied request `id`, and discards the timings of the batches that precede it.
    pub(super) fn on_applied(&mut self, id: RequestId) {
        self.applied_count += 1;
        self.timings.discard_before(id);
    }

    /// Counts a request that fails with `error` before it is applied.
    pub(super) fn on_failed(&mut self, error: ApiError) {
        // As in etcd, a request that is rejected because of load does not count as a failed proposal.
        self.failed_count += u64::from(error != ApiError::TooManyRequests);
    }

    /// Finds the requests that were lost with a leader before `applied_term`. Those of clients are proposed
    /// again, and the replica must fail the returned ones.
    pub(super) fn detect_lost(&mut self, applied_term: u64) -> Vec<RequestId> {
        self.proposals.detect_lost(applied_term)
    }

    /// Returns the oldest pending request if its deadline has passed. The replica must fail it.
    pub(super) fn first_expired(&self, now: Instant) -> Option<Expired> {
        let (deadline, id) = self.proposals.oldest().filter(|(deadline, _)| *deadline <= now)?;
        Some(Expired { id, deadline, may_take_effect: self.proposals.may_take_effect(id) })
    }

    /// Returns whether [`Writes::flush`] would propose anything, apart from a batch that it has delayed.
    pub(super) fn has_work(&self, shared: &SharedState) -> bool {
        seeded!(SleepWithProposals, return false);
        (self.proposals.has_batch() || self.proposals.has_lost() || self.proposals.is_forward_due())
            && self.throttle.next_wakeup() == Wakeup::Never
            && shared.raft.accepts_proposals()
            && !shared.is_history_behind()
    }

    /// Returns when a delayed batch must be flushed.
    pub(super) fn next_wakeup(&self) -> Wakeup {
        self.throttle.next_wakeup()
    }

    pub(super) fn check_invariants(&self) {
        self.proposals.check_invariants();
    }
}

/// Checks that the member admits new proposals.
pub(super) fn check_is_open(shared: &SharedState) -> Result<(), ApiError> {
    if shared.is_stopping { Err(ApiError::Stopped) } else { shared.check_takes_requests() }
}

/// Checks that every member can apply an entry of type `entry`. Every proposal passes this check.
pub(super) fn check_cluster_version(entry: EntryType, shared: &SharedState) -> Result<(), ApiError> {
    let is_allowed = shared.config.versions.allows(entry, shared.store.members().attributes().version);
    if is_allowed { Ok(()) } else { Err(ApiError::NotCapable) }
}

/// The driver's access to [`Writes`], from [`Replica::writes_mut`](super::Replica::writes_mut).
pub struct WritesHandle<'a> {
    pub(super) writes: &'a mut Writes,
    pub(super) shared: &'a mut SharedState,
}

impl WritesHandle<'_> {
    /// Checks that `principal` has the credentials that `write` needs, so that a write without them need not
    /// be proposed. The permissions of a valid user are checked only when the write is applied. `message_len`
    /// is the size in bytes of the client's message.
    ///
    /// # Errors
    ///
    /// Returns the error with which the write would fail if it were applied now. This member may lag behind a
    /// change of the users, so the error is final only after a read index.
    #[inline]
    pub fn check_credentials(
        &self,
        principal: Principal<'_>,
        write: &Write<'_>,
        message_len: usize,
    ) -> Result<(), ApiError> {
        let SharedState { store, config, .. } = &*self.shared;
        let auth = store.published_auth();
        if !auth.enabled || message_len + PROPOSAL_OVERHEAD_BYTES > config.request_bytes_max {
            return Ok(());
        }
        authorize::check_credentials(auth, &store.view(), principal, write)
    }

    /// Admits a write on behalf of the member itself, which is exempt from authorization. See
    /// [`WritesHandle::propose_as`].
    ///
    /// # Errors
    ///
    /// Returns the errors of [`WritesHandle::propose_as`].
    pub fn propose(
        &mut self,
        now: Instant,
        call: CallId,
        write: &Write<'_>,
        message_len: usize,
    ) -> Result<(), ApiError> {
        self.propose_as(now, call, Principal::Member, write, message_len)
    }

    /// Admits a write on behalf of `principal`, whose permissions are checked when the write is applied.
    ///
    /// `call` receives exactly one [`Event::Applied`]. `message_len` is the size in bytes of the client's
    /// message, for the request size limit.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::Stopped`] if the member is stopping or removed, [`ApiError::Repairing`] if it is
    /// quarantined, [`ApiError::RequestTooLarge`], [`ApiError::NotCapable`] if the cluster version is too low, or
    /// [`ApiError::TooManyRequests`] if too many bytes are waiting to be proposed. The write has no effect in
    /// these cases, and no event follows.
    #[inline]
    pub fn propose_as(
        &mut self,
        now: Instant,
        call: CallId,
        principal: Principal<'_>,
        write: &Write<'_>,
        message_len: usize,
    ) -> Result<(), ApiError> {
        self.writes.admit(now, call.into(), principal, write, message_len, self.shared)
    }

    /// Cancels the writes whose call `has_ended`, if the next iteration would send writes that a fault has delayed. The
    /// driver calls this before every iteration. A cancelled write fails with [`ApiError::Timeout`].
    #[inline]
    pub fn cancel_abandoned(&mut self, mut has_ended: impl FnMut(CallId) -> bool) {
        let Writes { proposals, has_awaited_leader, .. } = &mut *self.writes;
        let is_delayed = *has_awaited_leader || proposals.has_lost() || proposals.is_forward_due();
        if !is_delayed || !self.shared.raft.accepts_proposals() {
            return;
        }
        for id in proposals.take_abandoned(|caller| matches!(caller, Caller::Client(call) if has_ended(call)))
        {
            let (call, timings) = self.writes.complete(id).expect("an abandoned request is pending");
            self.writes.on_failed(ApiError::Timeout);
            self.shared.events.push_back(Event::Applied { call, result: Err(ApiError::Timeout), timings });
        }
    }

    /// Returns the next revision that the latest iteration has written for a request of this member that had already
    /// failed with an unknown outcome.
    #[inline]
    pub fn poll_late_revision(&mut self) -> Option<Revision> {
        self.shared.applies.poll_late_revision()
    }

    /// Returns the call whose write is partly applied, and the memory that its response holds so far, in bytes.
    #[inline]
    pub fn partial_response(&self) -> Option<(CallId, usize)> {
        let (id, held_bytes) = self.shared.applies.partial_response()?;
        Some((self.call_of(id)?, held_bytes))
    }

    /// Returns the command that is partly applied, whichever member has proposed it.
    #[inline]
    pub fn partial_write(&self) -> Option<PartialWrite> {
        self.shared.applies.partial_write(|id| self.call_of(id))
    }

    fn call_of(&self, id: RequestId) -> Option<CallId> {
        match self.writes.proposals.caller(id)? {
            Caller::Client(call) => Some(call),
            Caller::View(_) | Caller::Internal(_) => None,
        }
    }

    /// Stops building the response that [`WritesHandle::partial_response`] reports. The write still takes full
    /// effect. Its memory is freed in the next slice, and a transaction or delete then has the result
    /// [`ApiError::ResponseDropped`].
    pub fn drop_partial_response(&mut self) {
        self.shared.applies.drop_partial_response();
    }

    /// Makes the replica record all [`WriteTimings`], also as a follower. A driver that traces writes calls this
    /// before every iteration, and [`WritesHandle::end_traced_iteration`] after it.
    pub fn begin_traced_iteration(&mut self, now: Instant) {
        let tracer = self.writes.tracer.get_or_insert_with(|| WriteTracer::new(now));
        tracer.advance(now, self.shared.log.durable());
    }

    /// Sets the time at which the writes in the waiting events have completed. Most writes are committed and
    /// applied in one iteration, so `now` must be a new reading of the clock.
    pub fn end_traced_iteration(&mut self, now: Instant) {
        for event in self.shared.events.iter_mut() {
            if let Event::Applied { timings, .. } = event {
                timings.completed_us = timings.offset_us(now);
            }
        }
    }
}

#[cfg(test)]
mod tests;
