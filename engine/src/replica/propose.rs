//! The path of a write from admission to the Raft log, and the table of writes that wait for a response.
//!
//! A write is encoded once, into a batch. Each iteration proposes the batch, or forwards it if another member
//! is the leader. The batch waits while there is no leader or while the history is behind. A write gets its
//! response when this member has applied it, or when its deadline passes.
//!
//! # Lost proposals
//!
//! A write must take effect at most once. A proposal that was lost on its way to the leader, or together with
//! a leader, cannot at first be distinguished from one that is merely slow. That changes when an entry of a
//! later term is applied. Terms never decrease along the log, and a leader does not accept proposals that
//! were sent in an earlier term, so an older proposal that has not been applied by then never will be. The
//! replica proposes it again, and the client notices only a delay. (etcd lets such a request time out.)
//!
//! If the deadline passes first, the client gets an error saying that the outcome is unknown. A write that
//! times out before it was proposed gets a different error, because it is certain to have no effect.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use raft::{EntryKind, LogPosition, MemberId, ProposeError, Term};

use super::maintenance::Maintenance;
use super::pending::PendingRequests;
use super::write_timings::{BatchTimings, WriteTimings};
use super::write_tracer::WriteTracer;
use super::{CallId, Caller, Event, InternalCall, Replica};
use crate::apply::{ApplyResult, authorize, quota};
use crate::auth::Principal;
use crate::command::{self, RequestId};
use crate::error::ApiError;
use crate::membership::MemberChange;
use crate::membership::version::EntryType;
use crate::request::{Alarm, AlarmAction, AlarmKind, Write};
use crate::response::Response;

/// Bytes that etcd's internal request adds to the client's message before etcd checks the size limit: the
/// header, the request ID, and the field that holds the message.
const PROPOSAL_OVERHEAD_BYTES: usize = 20;

/// Bytes by which a command is typically longer than the client's message, at most. The Kubernetes API server's
/// compare-and-swap with a fallback read adds about 130.
const COMMAND_OVERHEAD_BYTES: usize = 256;

/// Size of the buffers that requests share. A buffer is freed when all its entries have left the Raft log.
/// Buffers of one moderate size never have to grow, and the allocator reuses their memory.
const SHARED_BUFFER_BYTES: usize = 64 << 10;

/// A request that is expected to be longer than this gets a buffer of its own.
const SHARING_REQUEST_BYTES_MAX: usize = SHARED_BUFFER_BYTES / 8;

/// A follower stops receiving while its Raft log holds more than this many bytes in memory and it has entries
/// to apply. It acknowledges entries once they are in its WAL, so while it catches up, the leader's window does
/// not limit how far applying falls behind.
const FOLLOWER_LOG_BYTES_MAX: u64 = 32 << 20;

/// A request and the data of its Raft entry.
type EncodedRequest = (RequestId, Bytes);

/// The writes that have been admitted and have no response yet.
#[derive(Debug)]
pub struct Proposals {
    /// The requests that have not been proposed yet.
    batch: Vec<EncodedRequest>,
    /// The total size of those requests, in bytes.
    batch_bytes: usize,
    /// The unused rest of the buffer into which small requests are encoded, back to back.
    buffer: BytesMut,
    pending: PendingRequests,
    /// Proposed batches, oldest first, kept in case the leader changes. A single member keeps none.
    in_flight: VecDeque<ProposedBatch>,
    /// Requests that are known to be lost and must be proposed again, in ascending order of ID.
    lost: Vec<EncodedRequest>,
    timings: BatchTimings,
    /// The more detailed timings that are kept for distributed tracing.
    pub(super) tracer: Option<WriteTracer>,
    failed_count: u64,
    /// Whether anything has been proposed since the WAL last had nothing to write.
    recently_proposed: bool,
}

#[derive(Debug)]
struct ProposedBatch {
    term: Term,
    requests: Vec<EncodedRequest>,
}

impl Proposals {
    /// Creates an empty table. Request IDs count up from `first_id`, which must be far from the IDs of every
    /// other process run of any member.
    pub fn new(first_id: u64) -> Proposals {
        Proposals {
            batch: Vec::new(),
            batch_bytes: 0,
            buffer: BytesMut::new(),
            pending: PendingRequests::new(first_id),
            in_flight: VecDeque::new(),
            lost: Vec::new(),
            timings: BatchTimings::default(),
            tracer: None,
            failed_count: 0,
            recently_proposed: false,
        }
    }

    /// Checks the byte counter and the order of the queues.
    pub fn debug_check(&self) {
        debug_assert_eq!(self.batch_bytes, self.batch.iter().map(|(_, data)| data.len()).sum::<usize>());
        let next = self.pending.next_id();
        debug_assert!(
            self.batch.iter().map(|(id, _)| *id).chain([next]).is_sorted_by(|a, b| a < b),
            "the {} requests before {next:?} are not in the order of their IDs",
            self.batch.len()
        );
        debug_assert!(
            self.in_flight.iter().is_sorted_by_key(|batch| batch.term),
            "the proposed batches have the terms {:?}",
            self.in_flight.iter().map(|batch| batch.term).collect::<Vec<_>>()
        );
    }

    pub fn pending_count(&self) -> usize {
        self.pending.count()
    }

    /// Returns whether this member admitted request `id` and has not responded to it yet.
    pub fn is_pending(&self, id: RequestId) -> bool {
        self.pending.contains(id)
    }

    /// Returns the call of the driver that waits for request `id`, if there is one.
    pub fn call_of(&self, id: RequestId) -> Option<CallId> {
        match self.pending.caller(id)? {
            Caller::Client(call) => Some(call),
            _ => None,
        }
    }

    /// Returns how many admitted writes have timed out or been rejected before they were applied.
    pub fn failed_count(&self) -> u64 {
        self.failed_count
    }

    /// Returns whether anything has been proposed since the WAL last had nothing to write. The WAL uses this
    /// for group commit.
    pub fn has_recently_proposed(&self) -> bool {
        self.recently_proposed
    }

    pub fn set_recently_proposed(&mut self, recently_proposed: bool) {
        self.recently_proposed = recently_proposed;
    }

    /// Records that the WAL is durable up to `position`.
    pub fn record_durable(&mut self, now: Instant, position: LogPosition) {
        self.timings.record_durable(now, position.0);
    }

    /// Discards the timings of the batches that precede the applied request `id`.
    pub fn discard_timings_before(&mut self, id: RequestId) {
        self.timings.discard_before(id);
    }

    /// Adds the request that `encode` writes to the batch, unless its encoding is longer than `len_max`
    /// bytes. `len_estimate` is the expected length of the encoding; a longer one costs an additional copy.
    fn admit(
        &mut self,
        caller: Caller,
        deadline: Instant,
        (len_estimate, len_max): (usize, usize),
        encode: impl FnOnce(&mut BytesMut, RequestId),
    ) -> Result<(), ApiError> {
        let mut own_buffer;
        let buffer = if len_estimate > SHARING_REQUEST_BYTES_MAX {
            own_buffer = BytesMut::with_capacity(len_estimate);
            &mut own_buffer
        } else {
            if self.buffer.capacity() < len_estimate {
                self.buffer = BytesMut::with_capacity(SHARED_BUFFER_BYTES);
            }
            &mut self.buffer
        };
        debug_assert!(buffer.is_empty(), "{} bytes of an earlier request are in the buffer", buffer.len());
        encode(buffer, self.pending.next_id());
        let mut request = buffer.split().freeze();
        if len_estimate > SHARING_REQUEST_BYTES_MAX && request.len() < len_estimate / 2 {
            // The client's message had fields that are not stored. The limits on the log count only lengths,
            // so a short entry must not keep a large buffer alive.
            request = Bytes::copy_from_slice(&request);
        }
        if request.len() > len_max {
            return Err(ApiError::RequestTooLarge);
        }
        self.batch_bytes += request.len();
        self.batch.push((self.pending.push(caller, deadline), request));
        Ok(())
    }

    /// Removes a pending request, and returns its caller and its timings.
    fn remove(&mut self, id: RequestId) -> Option<(Caller, WriteTimings)> {
        let caller = self.pending.remove(id)?;
        Some((caller, self.tracer.as_mut().map_or_else(|| self.timings.get(id), |tracer| tracer.remove(id))))
    }

    /// Returns whether the pending requests of the batch have more than `bytes_max` bytes. It drops those
    /// that have timed out if they would make a difference.
    fn batch_exceeds(&mut self, bytes_max: u64) -> bool {
        if self.batch_bytes as u64 > bytes_max {
            self.batch.retain(|(id, _)| self.pending.contains(*id));
            self.batch_bytes = self.batch.iter().map(|(_, data)| data.len()).sum();
        }
        self.batch_bytes as u64 > bytes_max
    }

    /// Removes and returns the requests of the batch, omitting those that are no longer pending.
    fn take_batch(&mut self) -> Vec<EncodedRequest> {
        self.batch_bytes = 0;
        let mut requests = Vec::with_capacity(self.batch.len());
        requests.extend(self.batch.drain(..).filter(|(id, _)| self.pending.contains(*id)));
        requests
    }

    /// Returns the lost requests to propose again. Requests that have timed out are omitted, because their
    /// clients have been informed that they have no effect.
    fn take_lost(&mut self) -> Vec<EncodedRequest> {
        let mut lost = std::mem::take(&mut self.lost);
        lost.retain(|(id, _)| self.pending.contains(*id));
        lost
    }

    /// Finds the requests that were lost with an earlier leader. An entry of `applied_term` must have been
    /// applied, and all responses up to it delivered.
    ///
    /// Client requests are queued to be proposed again. The replica's own requests are returned, to be
    /// failed: they were based on what the member knew under the old leader, and it makes new ones if they
    /// are still needed.
    fn detect_lost(&mut self, applied_term: u64) -> Vec<RequestId> {
        // Requests are applied in order and time out in order, so a batch is complete when its last request
        // is.
        let is_pending =
            |batch: &ProposedBatch| batch.requests.last().is_some_and(|(id, _)| self.pending.contains(*id));
        while self.in_flight.front().is_some_and(|batch| !is_pending(batch)) {
            self.in_flight.pop_front();
        }
        let mut internal = Vec::new();
        while let Some(batch) = self.in_flight.pop_front_if(|batch| batch.term.0 < applied_term) {
            for (id, request) in batch.requests {
                match self.pending.caller(id) {
                    Some(Caller::Client(_)) => self.lost.push((id, request)),
                    Some(_) => internal.push(id),
                    None => {}
                }
            }
        }
        internal
    }

    /// Cancels the requests of `caller` that have not been proposed yet, and returns their number.
    pub fn withdraw(&mut self, caller: Caller) -> usize {
        let is_from_caller = |id: &RequestId| self.pending.caller(*id) == Some(caller);
        let ids: Vec<RequestId> = self.batch.iter().map(|(id, _)| *id).filter(is_from_caller).collect();
        for id in &ids {
            self.pending.remove(*id);
        }
        ids.len()
    }

    /// Returns the oldest pending request if its deadline has passed, together with that deadline.
    fn first_expired(&self, now: Instant) -> Option<(Instant, RequestId)> {
        self.pending.oldest().filter(|(deadline, _)| *deadline <= now)
    }

    /// Returns whether a pending request has been proposed and may therefore still take effect.
    fn may_take_effect(&self, id: RequestId) -> bool {
        let is_lost = self.lost.binary_search_by_key(&id, |(id, _)| *id).is_ok();
        !is_lost && self.batch.first().is_none_or(|(first, _)| id < *first)
    }
}

impl Replica {
    /// Checks that a write fits within the storage quota, and raises the NOSPACE alarm if it does not.
    ///
    /// The alarm stays active until it is disarmed. A full store still accepts deletes and
    /// compactions. This check is separate from [`Replica::propose`] because it must precede the validation
    /// of the request.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::NoSpace`] if the write does not fit.
    pub fn check_quota(&mut self, now: Instant, write: &Write<'_>) -> Result<(), ApiError> {
        let cost = quota::cost(write);
        if cost == 0 || self.maintenance.quota.admits(self.db_size(), cost) {
            return Ok(());
        }
        self.raise_no_space_alarm(now);
        Err(ApiError::NoSpace)
    }

    /// Returns how many writes of its own clients this member should have pending, and their total size in
    /// bytes.
    ///
    /// Both are an eighth of the limits beyond which the leader rejects proposals, so that the members of a
    /// cluster do not reach those limits together. Further writes should wait before they are admitted.
    pub fn write_capacity(&self) -> (usize, usize) {
        let raft = &self.config.raft;
        (raft.apply_gap_max.div_ceil(8) as usize, raft.uncommitted_bytes_max.div_ceil(8) as usize)
    }

    /// Makes the replica record all [`WriteTimings`], also as a follower. A driver that traces writes calls this
    /// before every [`Replica::advance`], and [`Replica::end_traced_iteration`] after it.
    pub fn begin_traced_iteration(&mut self, now: Instant) {
        self.proposals.tracer.get_or_insert_with(|| WriteTracer::new(now)).advance(now, self.log.durable());
    }

    /// Sets the time at which the writes in the waiting events have completed. Most writes are committed and
    /// applied in one iteration, so `now` must be a new reading of the clock.
    pub fn end_traced_iteration(&mut self, now: Instant) {
        for event in self.events.iter_mut() {
            if let Event::Applied { timings, .. } = event {
                timings.completed_us = timings.offset_us(now);
            }
        }
    }

    /// Returns the time after which a write that has no outcome fails with [`ApiError::Timeout`].
    pub fn request_timeout(&self) -> std::time::Duration {
        self.config.request_timeout
    }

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
        if !self.auth().enabled || message_len + PROPOSAL_OVERHEAD_BYTES > self.config.request_bytes_max {
            return Ok(());
        }
        authorize::check_credentials(self.auth(), &self.view(), principal, write)
    }

    /// Admits a write on behalf of the member itself, which is exempt from authorization. See
    /// [`Replica::propose_as`].
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Replica::propose_as`].
    pub fn propose(
        &mut self,
        now: Instant,
        call: CallId,
        write: &Write<'_>,
        message_len: usize,
    ) -> Result<(), ApiError> {
        self.admit(now, call.into(), Principal::Member, write, message_len)
    }

    /// Admits a write on behalf of `principal`, whose permissions are checked when the write is applied.
    ///
    /// `call` receives exactly one [`Event::Applied`]. `message_len` is the size in bytes of the client's
    /// message, for the request size limit.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::Stopped`] if the member is stopping or removed, [`ApiError::RequestTooLarge`],
    /// [`ApiError::NotCapable`] if the cluster version is too low, or [`ApiError::TooManyRequests`] if too
    /// many bytes are waiting to be proposed. The write has no effect in these cases, and no event follows.
    pub fn propose_as(
        &mut self,
        now: Instant,
        call: CallId,
        principal: Principal<'_>,
        write: &Write<'_>,
        message_len: usize,
    ) -> Result<(), ApiError> {
        self.admit(now, call.into(), principal, write, message_len)
    }

    fn admit(
        &mut self,
        now: Instant,
        caller: Caller,
        principal: Principal<'_>,
        write: &Write<'_>,
        message_len: usize,
    ) -> Result<(), ApiError> {
        if self.stopping || self.is_removed() {
            return Err(ApiError::Stopped);
        }
        if self.is_quarantined() {
            return Err(ApiError::Repairing);
        }
        if message_len + PROPOSAL_OVERHEAD_BYTES > self.config.request_bytes_max {
            return Err(ApiError::RequestTooLarge);
        }
        self.check_cluster_version(EntryType::of_write(write))?;
        // The batch grows this large only while it cannot be proposed.
        if self.proposals.batch_exceeds(self.config.raft.uncommitted_bytes_max) {
            return Err(ApiError::TooManyRequests);
        }
        let deadline = now + self.config.request_timeout;
        // A transaction of many small operations is longer in our encoding than in the client's message.
        let len_max = self.config.wal.entry_bytes_max;
        let lens = (message_len + COMMAND_OVERHEAD_BYTES, len_max);
        self.proposals.admit(caller, deadline, lens, |out, id| command::encode(out, id, principal, write))
    }

    /// Checks that every member can apply an entry of type `entry`. Every proposal passes this check.
    fn check_cluster_version(&self, entry: EntryType) -> Result<(), ApiError> {
        let is_allowed = self.config.versions.allows(entry, self.store.members().attributes().version);
        if is_allowed { Ok(()) } else { Err(ApiError::NotCapable) }
    }

    /// Admits a write that the replica makes itself, and returns whether it was admitted.
    fn admit_internal(&mut self, now: Instant, purpose: InternalCall, write: &Write<'_>) -> bool {
        self.maintenance.throttle.exempt_batch();
        self.admit(now, Caller::Internal(purpose), Principal::Member, write, 0).is_ok()
    }

    /// Admits a membership change. Once this member has applied it, `call` receives one [`Event::Applied`]
    /// that lists the resulting members.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::Stopped`] if the member is stopping or removed, [`ApiError::NotCapable`] if the
    /// cluster version is too low, or [`ApiError::TooManyRequests`] if 64 changes are already pending. The
    /// change has no effect in these cases.
    pub fn change_member(
        &mut self,
        now: Instant,
        call: CallId,
        change: MemberChange,
    ) -> Result<(), ApiError> {
        if self.stopping || self.is_removed() {
            return Err(ApiError::Stopped);
        }
        if self.is_quarantined() {
            return Err(ApiError::Repairing);
        }
        self.check_cluster_version(EntryType::of_change(&change))?;
        if self.cluster.conf_changes.is_full() {
            return Err(ApiError::TooManyRequests);
        }
        let id = self.proposals.pending.push(call.into(), now + self.config.request_timeout);
        self.cluster.conf_changes.submit(id, change);
        Ok(())
    }

    /// Admits the revocations of expired leases and the lease checkpoints that are due. The lessor retries
    /// those that are not admitted.
    pub(super) fn propose_lease_writes(&mut self, now: Instant) {
        if self.stopping {
            return;
        }
        while let Some(id) = self.leases.poll_expired() {
            if !self.admit_internal(now, InternalCall::LeaseRevoke, &Write::LeaseRevoke(id)) {
                self.leases.on_revoke_completed(false);
            }
        }
        if let Some(write) = self.leases.poll_checkpoint(now)
            && !self.admit_internal(now, InternalCall::LeaseCheckpoint, &write)
        {
            self.leases.on_checkpoint_completed(false);
        }
    }

    pub(super) fn has_own_no_space_alarm(&self) -> bool {
        self.store.alarms().any(|alarm| alarm == (self.config.member, AlarmKind::NoSpace))
    }

    /// Proposes this member's NOSPACE alarm, unless it is already active or proposed.
    pub(super) fn raise_no_space_alarm(&mut self, now: Instant) {
        if !self.has_own_no_space_alarm() && !self.maintenance.quota.is_alarm_proposed() && !self.stopping {
            let member = self.config.member;
            let alarm = Alarm { action: AlarmAction::Activate, member, kind: AlarmKind::NoSpace };
            // If the alarm is not admitted, the next write that finds no space tries again.
            let admitted = self.admit_internal(now, InternalCall::NoSpaceAlarm, &Write::Alarm(alarm));
            self.maintenance.quota.set_alarm_proposed(admitted);
        }
    }

    /// Proposes to disarm all NOSPACE alarms, if that is configured, and if the database and most disks have room
    /// again.
    ///
    /// This includes the alarms of other members, which may be down or removed. A member that is still above its
    /// quota raises its alarm again with the next write.
    pub(super) fn clear_no_space_alarms(&mut self, now: Instant) {
        if !self.config.auto_clear_no_space || !self.store.has_alarm(AlarmKind::NoSpace) {
            return;
        }
        let has_shrunk = self.maintenance.quota.poll_disarm(now, self.db_size());
        if self.is_disk_full() || self.stopping {
            return;
        }
        let Maintenance { reserve, disk_space, .. } = &mut self.maintenance;
        if reserve.is_space_scarce() {
            // The reserve is missing after a full disk, a restore or an import. New data must not take its place.
            reserve.restore(now);
        } else if disk_space.report_room(now, &self.raft, &mut self.outbox) && has_shrunk {
            let alarms: Vec<_> =
                self.store.alarms().filter(|(_, kind)| *kind == AlarmKind::NoSpace).collect();
            for (member, kind) in alarms {
                let alarm = Alarm { action: AlarmAction::Deactivate, member, kind };
                self.admit_internal(now, InternalCall::Detached, &Write::Alarm(alarm));
            }
        }
    }

    /// Proposes the CORRUPT alarm for `member`, unless it is already active.
    pub(super) fn raise_corrupt_alarm(&mut self, now: Instant, member: MemberId) {
        let is_active = self.store.alarms().any(|alarm| alarm == (member, AlarmKind::Corrupt));
        if !is_active && !self.stopping {
            let alarm = Alarm { action: AlarmAction::Activate, member, kind: AlarmKind::Corrupt };
            // If the alarm is not admitted, the next check finds the corruption again.
            self.admit_internal(now, InternalCall::Detached, &Write::Alarm(alarm));
        }
    }

    /// Proposes the lost requests and then the current batch, if Raft and the history can take them.
    pub(super) fn propose_batch(&mut self, now: Instant) {
        let Maintenance { reclaim, checkpointer, throttle, .. } = &mut self.maintenance;
        let is_behind = reclaim.is_outrun() || checkpointer.is_outrun(&self.store);
        let is_admitted = throttle.admits(now, is_behind && !self.proposals.batch.is_empty());
        if is_admitted && self.raft.accepts_proposals() && !self.is_history_behind() {
            let lost = self.proposals.take_lost();
            self.propose_requests(lost);
            let requests = self.proposals.take_batch();
            let first = requests.first().map(|(id, _)| *id);
            let last = self.propose_requests(requests);
            if let (Some(first), Some(last)) = (first, last.filter(|_| self.raft.is_leader())) {
                self.drain_raft();
                self.proposals.timings.record_submitted(now, first, last, self.log.position().0);
            }
        }
        self.drain_raft();
    }

    /// Proposes or forwards as many of `requests` as Raft accepts, and fails the rest. Returns the last
    /// request accepted.
    fn propose_requests(&mut self, mut requests: Vec<EncodedRequest>) -> Option<RequestId> {
        if requests.is_empty() {
            return None;
        }
        debug_assert!(
            requests.iter().all(|(id, _)| self.proposals.is_pending(*id)),
            "one of the requests from {:?} on already has its response",
            requests[0].0
        );
        self.proposals.set_recently_proposed(true);
        // A single member cannot lose a proposal to another leader, so it needs no copy.
        let (count, has_peers) = (requests.len(), self.raft.conf_state().members().nth(1).is_some());
        let data =
            requests.iter_mut().map(|(_, data)| if has_peers { data.clone() } else { std::mem::take(data) });
        let outcome = if self.raft.is_leader() {
            self.raft.propose(data).map(|proposed| (proposed.last.0 + 1 - proposed.first.0) as usize)
        } else {
            self.raft.forward(EntryKind::Normal, data.collect()).map(|()| count)
        };
        let accepted = match outcome {
            Ok(accepted) => accepted,
            Err(ProposeError::TooManyRequests) => 0,
            Err(error) => unreachable!("Raft was ready for proposals but rejected them with {error:?}"),
        };
        debug_assert!(accepted <= count, "Raft accepted {accepted} of {count} requests");
        for (id, _) in requests.split_off(accepted) {
            self.fail_proposal(id, ApiError::TooManyRequests);
        }
        if let Some(tracer) = &mut self.proposals.tracer {
            requests.iter().for_each(|(id, _)| tracer.on_proposed(*id));
        }
        let last = requests.last().map(|(id, _)| *id);
        if last.is_some() && has_peers {
            self.proposals.in_flight.push_back(ProposedBatch { term: self.raft.term(), requests });
        }
        last
    }

    /// Proposes the queued membership changes on the leader, or forwards them on a follower. On a removed
    /// member, fails all other proposals, reads and forwarded lease requests with [`ApiError::Stopped`].
    pub(super) fn propose_conf_changes(&mut self, now: Instant) {
        if !self.stopping && self.cluster.attributes.poll(&mut self.raft, self.store.members()) {
            self.proposals.set_recently_proposed(true);
        }
        // A handshake tells a registered member with an unused log that it has lost its data. A member that
        // takes part in handshakes therefore registers only when its log is durably in use.
        let may_register =
            self.raft.is_from_leader(self.raft.durable_index()) || self.config.founding.is_none();
        let (local_member, conf_changes) = (&mut self.cluster.local_member, &self.cluster.conf_changes);
        let can_register = may_register && self.raft.leader().is_some() && !conf_changes.is_registering();
        if can_register && let Some(change) = local_member.poll_register(now, self.store.members()) {
            // The member tries again later if the change is not admitted.
            let _ = self.change_member(now, CallId::DETACHED, change);
        }
        let (conf_changes, liveness) = (&mut self.cluster.conf_changes, &self.cluster.liveness);
        let outcome =
            conf_changes.poll(now, &mut self.raft, self.store.members(), liveness, &mut self.outbox);
        if outcome.proposed {
            self.proposals.set_recently_proposed(true);
        }
        for (id, error) in outcome.rejected {
            self.fail_proposal(id, error);
        }
        if self.is_removed() {
            // The leader stops replicating to a member when it applies its removal, so the member often
            // learns of it only from a peer's notification. The request has succeeded all the same.
            while let Some(id) = self.cluster.conf_changes.sent_own_removal() {
                let others = self.store.members().members().filter(|member| member.id != self.config.member);
                let (revision, members) = (self.store.published_revision(), others.cloned().collect());
                self.complete_proposal(id, Ok(Response::Members { revision, members }));
            }
            while let Some((_, id)) = self.proposals.pending.oldest() {
                self.fail_proposal(id, ApiError::Stopped);
            }
            self.reads.fail_all(ApiError::Stopped, &mut self.events);
            self.lease_forwarder.fail_all(ApiError::Stopped, &mut self.events);
        }
    }

    /// Returns whether history writes lag so far behind the WAL that proposing and applying must pause,
    /// because unwritten history stays in memory.
    ///
    /// A full disk does not count as lagging. The NOSPACE alarm and the requests that free space must still
    /// get through.
    pub(super) fn is_history_behind(&self) -> bool {
        self.exceeds_unwritten_limit() && !self.store.history().is_full()
    }

    fn exceeds_unwritten_limit(&self) -> bool {
        self.store.history().unwritten_bytes() > self.config.history_unwritten_max
    }

    /// Returns whether the driver should stop reading entries and proposals from peers, because too much
    /// unwritten history or too many unapplied entries are held in memory.
    ///
    /// A leader with a full disk keeps reading, since the requests that free space may be among them.
    pub fn needs_backpressure(&self) -> bool {
        if self.raft.is_leader() {
            return self.is_history_behind();
        }
        self.exceeds_unwritten_limit()
            || (self.raft.memory_bytes() > FOLLOWER_LOG_BYTES_MAX && !self.applies.is_empty())
    }

    /// Handles the proposals that were lost with a leader before `applied_term`; see
    /// [`Proposals::detect_lost`].
    pub(super) fn handle_lost_proposals(&mut self, applied_term: u64) {
        for id in self.proposals.detect_lost(applied_term) {
            self.fail_proposal(id, ApiError::Timeout);
        }
    }

    /// Fails the requests whose deadline has passed.
    pub(super) fn expire_proposals(&mut self, now: Instant) {
        while let Some((deadline, id)) = self.proposals.first_expired(now) {
            let error = if !self.cluster.conf_changes.withdraw(id) && self.proposals.may_take_effect(id) {
                self.cluster.leader.timeout_error(deadline - self.config.request_timeout)
            } else {
                ApiError::DeadlineExceeded
            };
            self.fail_proposal(id, error);
        }
    }

    pub(super) fn fail_proposal(&mut self, id: RequestId, error: ApiError) {
        // As in etcd, a request that is rejected because of load does not count as a failed proposal.
        self.proposals.failed_count += u64::from(error != ApiError::TooManyRequests);
        self.complete_proposal(id, Err(error));
    }

    /// Delivers the result of a request to its caller. Returns false if the request is not pending here,
    /// because it came from another member, is being replayed, or has timed out.
    pub(super) fn complete_proposal(&mut self, id: RequestId, result: ApplyResult) -> bool {
        self.cluster.conf_changes.on_completed(id);
        let Some((caller, timings)) = self.proposals.remove(id) else { return false };
        match caller {
            Caller::Internal(InternalCall::LeaseRevoke) => self.leases.on_revoke_completed(result.is_ok()),
            Caller::Internal(InternalCall::LeaseCheckpoint) => {
                self.leases.on_checkpoint_completed(result.is_ok())
            }
            Caller::Internal(InternalCall::NoSpaceAlarm) => self.maintenance.quota.set_alarm_proposed(false),
            call => self.events.push_back(Event::Applied { call, result, timings }),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, client};

    fn admit(
        proposals: &mut Proposals,
        caller: Caller,
        deadline: Instant,
        data: &[u8],
    ) -> Result<(), ApiError> {
        proposals.admit(caller, deadline, (data.len(), 4), |batch, _| batch.extend_from_slice(data))
    }

    #[test]
    fn oversized_and_withdrawn_requests_are_left_out_of_the_batch() {
        let (mut proposals, deadline) = (Proposals::new(10), Clock::new().at(0));
        let revoke = Caller::Internal(InternalCall::LeaseRevoke);
        admit(&mut proposals, revoke, deadline, b"a").unwrap();
        assert_eq!(admit(&mut proposals, client(1), deadline, b"large"), Err(ApiError::RequestTooLarge));
        admit(&mut proposals, client(2), deadline, b"bc").unwrap();
        assert_eq!(proposals.withdraw(revoke), 1);
        assert_eq!(proposals.take_batch(), [(RequestId(11), Bytes::from_static(b"bc"))]);
    }

    #[test]
    fn requests_that_have_timed_out_do_not_fill_the_batch() {
        let (mut proposals, deadline) = (Proposals::new(10), Clock::new().at(0));
        (1..=3).for_each(|call| admit(&mut proposals, client(call), deadline, b"ab").unwrap());
        assert!(proposals.batch_exceeds(4));
        proposals.remove(RequestId(10)).unwrap();
        assert!(!proposals.batch_exceeds(4));
        assert_eq!(proposals.take_batch().len(), 2);
    }

    #[test]
    fn short_entry_does_not_keep_the_buffer_of_a_long_message() {
        let mut proposals = Proposals::new(10);
        proposals.admit(client(1), Clock::new().at(0), (1 << 20, 4), |out, _| out.extend(b"a")).unwrap();
        let (_, entry) = proposals.take_batch().remove(0);
        assert_eq!(entry.try_into_mut().unwrap().capacity(), 1);
    }

    #[test]
    fn only_client_requests_are_proposed_again_after_a_later_term_is_applied() {
        let (mut proposals, deadline) = (Proposals::new(10), Clock::new().at(0));
        admit(&mut proposals, client(1), deadline, b"a").unwrap();
        admit(&mut proposals, Caller::Internal(InternalCall::LeaseRevoke), deadline, b"b").unwrap();
        assert!(!proposals.may_take_effect(RequestId(10)));
        let requests = proposals.take_batch();
        proposals.in_flight.push_back(ProposedBatch { term: Term(2), requests });

        assert!(proposals.detect_lost(2).is_empty());
        assert!(proposals.may_take_effect(RequestId(10)));
        assert_eq!(proposals.detect_lost(3), [RequestId(11)]);
        assert!(!proposals.may_take_effect(RequestId(10)));
        assert_eq!(proposals.take_lost(), [(RequestId(10), Bytes::from_static(b"a"))]);
    }

    #[test]
    fn completed_requests_do_not_expire() {
        let (mut proposals, clock) = (Proposals::new(10), Clock::new());
        let ids =
            [100, 200, 300].map(|deadline| proposals.pending.push(client(deadline), clock.at(deadline)));
        proposals.remove(ids[0]).unwrap();
        assert_eq!(proposals.first_expired(clock.at(200)), Some((clock.at(200), ids[1])));
        proposals.remove(ids[1]).unwrap();
        assert_eq!(proposals.first_expired(clock.at(200)), None);
    }

    #[test]
    fn requests_stay_intact_whether_or_not_their_length_was_estimated_correctly() {
        let (mut proposals, deadline) = (Proposals::new(0), Clock::new().at(0));
        let lens =
            [0, 100, SHARING_REQUEST_BYTES_MAX, SHARING_REQUEST_BYTES_MAX + 1, SHARED_BUFFER_BYTES + 1];
        let mut expected = Vec::new();
        for (estimate, len) in lens.into_iter().flat_map(|estimate| lens.map(|len| (estimate, len))) {
            let data = vec![expected.len() as u8; len];
            let encode = |out: &mut BytesMut, _| out.extend_from_slice(&data);
            proposals.admit(client(1), deadline, (estimate, usize::MAX), encode).unwrap();
            expected.push((RequestId(expected.len() as u64), Bytes::from(data)));
        }
        assert!(proposals.take_batch() == expected);
    }
}
