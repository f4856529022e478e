//! Changes of the set of members, and transfers of leadership.
//!
//! Raft itself knows only member IDs and votes. This part adds etcd's behaviour around it. The stored
//! membership is in [`crate::membership`].
//!
//! | module | responsibility |
//! |---|---|
//! | `conf_change` | validate, forward, propose and apply membership changes |
//! | `joins` | choose the next change for a host that joins by itself |
//! | `leader_transfer` | transfer leadership for `MoveLeader`, and before a shutdown |

mod conf_change;
mod joins;
mod leader_transfer;

use std::time::Instant;

use raft::{ConfChange, MemberId, Raft, StepError, Term};

use super::condition::StuckCause;
use super::peers::Peers;
use super::shared::SharedState;
use super::writes::{self, Writes};
use super::{CallId, Config, WritableStore};
use crate::apply::ApplyResult;
use crate::command::RequestId;
use crate::error::ApiError;
use crate::membership::change::MemberProposal;
use crate::membership::join::{JoinRequest, JoinResponse, JoinStep};
use crate::membership::version::EntryType;
use crate::membership::{ChangeRejection, MemberChange};
use crate::mvcc::CacheMiss;
use crate::response::Response;
use conf_change::{ActiveConf, ConfChanges};
use joins::{JoinChange, Joins};
use leader_transfer::{LeaderTransfers, ShutdownTransfer};

/// The part of a replica that owns the pending membership changes and leader transfers.
#[derive(Debug)]
pub struct Membership {
    changes: ConfChanges,
    active: ActiveConf,
    joins: Joins,
    transfers: LeaderTransfers,
    /// This is `Some` once the member has begun to shut down.
    shutdown: Option<ShutdownTransfer>,
}

impl Membership {
    /// Creates the part for a member whose Raft configuration includes the changes up to `conf_index`.
    pub(super) fn new(config: &Config, conf_index: u64) -> Membership {
        Membership {
            changes: ConfChanges::new(config),
            active: ActiveConf::new(conf_index),
            joins: Joins::default(),
            transfers: LeaderTransfers::default(),
            shutdown: None,
        }
    }

    /// Returns the index of the newest configuration change that is in effect.
    #[inline]
    pub fn conf_index(&self) -> u64 {
        self.active.index()
    }

    /// Returns how many membership changes have been applied since the process started.
    ///
    /// The count includes changes that are replayed from the WAL after a restart. Such a change updates the
    /// stored members even if Raft's configuration already includes it.
    #[inline]
    pub fn change_count(&self) -> u64 {
        self.active.applied_count()
    }

    /// Sets the index for a configuration that comes from a snapshot instead of an entry.
    pub(super) fn set_conf_index(&mut self, index: u64) {
        self.active.set_index(index);
    }

    fn submit(
        &mut self,
        now: Instant,
        call: CallId,
        change: MemberChange,
        shared: &SharedState,
        writes: &mut Writes,
    ) -> Result<(), ApiError> {
        writes::check_is_open(shared)?;
        writes::check_cluster_version(EntryType::of_change(&change), shared)?;
        if self.changes.is_full() {
            return Err(ApiError::TooManyRequests);
        }
        let id = writes.add_change(call.into(), now + shared.config.request_timeout);
        self.changes.submit(id, change);
        Ok(())
    }

    /// Proposes the queued changes on the leader, or forwards them on a follower. That includes the changes that
    /// the member makes by itself. Returns the local changes that this member has rejected as the leader, which
    /// the replica must fail.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        shared: &mut SharedState,
        peers: &mut Peers,
        writes: &mut Writes,
    ) -> Vec<(RequestId, ApiError)> {
        let has_proposed_attributes = peers.propose_attributes(now, shared);
        if !self.changes.is_registering()
            && let Some(change) = peers.poll_register(now, shared)
        {
            // The member tries again later if the change is not admitted.
            let _ = self.submit(now, CallId::DETACHED, change, shared, writes);
        }
        let SharedState { raft, store, outbox, .. } = shared;
        let outcome = self.changes.poll(now, raft, store.members(), peers.liveness(), outbox);
        if has_proposed_attributes || outcome.proposed {
            writes.on_other_proposal();
        }
        outcome.rejected
    }

    /// Keeps track of how long this member has led with a quorum. The replica calls this on every tick.
    pub(super) fn tick(&mut self, now: Instant, shared: &SharedState, peers: &Peers) {
        self.joins.tick(now, shared, peers.liveness());
    }

    /// Queues the `change` that a peer has forwarded to the leader of `term`.
    ///
    /// # Errors
    ///
    /// Returns [`StepError::Malformed`] if the change cannot be decoded.
    pub(super) fn on_forwarded(
        &mut self,
        now: Instant,
        request: (MemberId, RequestId),
        term: Term,
        change: &ConfChange,
        shared: &mut SharedState,
    ) -> Result<(), StepError> {
        self.changes.on_forwarded(now, request, term, change, &shared.raft, &mut shared.outbox)
    }

    /// Returns whether `request` is a pending local change that has been proposed or forwarded.
    pub(super) fn was_sent(&self, request: RequestId) -> bool {
        self.changes.was_sent(request)
    }

    /// Takes `request` out of the queue. Returns true if it is a change that has not been sent, and so is
    /// certain to have no effect.
    pub(super) fn withdraw(&mut self, request: RequestId) -> bool {
        self.changes.withdraw(request)
    }

    /// Forgets `request`, which has received its response. It need not be a membership change.
    pub(super) fn on_completed(&mut self, request: RequestId) {
        self.changes.on_completed(request);
    }

    /// On a removed member, returns a pending request for that removal, and its response.
    ///
    /// The leader stops replicating to a member when it applies its removal, so the member often learns of it
    /// only from a peer's notification. The request has succeeded all the same.
    pub(super) fn own_removal(&self, shared: &SharedState) -> Option<(RequestId, Response)> {
        let id = self.changes.sent_own_removal()?;
        let others = shared.store.members().members().filter(|member| member.id != shared.config.member);
        let revision = shared.store.published_revision();
        Some((id, Response::Members { revision, members: others.cloned().collect() }))
    }

    /// Applies the change in the entry at `index`, and returns the result for its caller. `proposal` is the
    /// decoded form of `change`.
    ///
    /// # Errors
    ///
    /// Returns the cache miss if an index page must be loaded first. The call must then be repeated.
    pub(super) fn apply(
        &mut self,
        index: u64,
        change: &ConfChange,
        proposal: &MemberProposal,
        store: &mut WritableStore,
        raft: &mut Raft,
    ) -> Result<ApplyResult, CacheMiss> {
        self.active.apply(index, change, proposal, store, raft)
    }

    /// Resumes or fails the `MoveLeader` calls whose transfer has ended.
    pub(super) fn poll_transfers(&mut self, now: Instant, shared: &mut SharedState) {
        self.transfers.poll(now, &shared.raft, &mut shared.events);
    }

    /// Returns whether this member declines leader transfers, because it is about to shut down.
    pub(super) fn is_leaving(&self) -> bool {
        self.shutdown.is_some()
    }

    /// Gives up the transfer before a shutdown to `peer`, which has reported that it will not take over.
    pub(super) fn on_transfer_declined(&mut self, peer: MemberId) {
        if let Some(shutdown) = &mut self.shutdown {
            shutdown.on_declined(peer);
        }
    }

    pub(super) fn check_invariants(&self) {
        self.changes.check_invariants();
    }
}

/// The driver's access to [`Membership`], from [`Replica::membership_mut`](super::Replica::membership_mut).
pub struct MembershipHandle<'a> {
    pub(super) membership: &'a mut Membership,
    pub(super) writes: &'a mut Writes,
    pub(super) peers: &'a Peers,
    pub(super) shared: &'a mut SharedState,
}

impl MembershipHandle<'_> {
    /// Admits a membership change. Once this member has applied it, `call` receives one
    /// [`Event::Applied`](super::Event::Applied) that lists the resulting members.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::Stopped`] if the member is stopping or removed, [`ApiError::Repairing`] if it is
    /// quarantined, [`ApiError::NotCapable`] if the cluster version is too low, or [`ApiError::TooManyRequests`]
    /// if 64 changes are already pending. The change has no effect in these cases.
    pub fn submit(&mut self, now: Instant, call: CallId, change: MemberChange) -> Result<(), ApiError> {
        self.shared.needs_iteration = true;
        self.membership.submit(now, call, change, self.shared, self.writes)
    }

    /// Takes the next step of a [join](crate::membership::join). The driver must have checked that the sender of
    /// `request` may join.
    ///
    /// Returns the response, and the change that this member has proposed for the join, if any. No event follows.
    pub fn on_join_request(
        &mut self,
        now: Instant,
        request: &JoinRequest,
    ) -> (JoinResponse, Option<MemberChange>) {
        let (step, change) = match self.advance_join(now, request) {
            Ok(change) => (JoinStep::Pending, Some(change)),
            Err(step) => (step, None),
        };
        let members = self.shared.store.members().members().cloned().collect();
        (JoinResponse { cluster: self.shared.config.cluster, members, step }, change)
    }

    fn advance_join(&mut self, now: Instant, request: &JoinRequest) -> Result<MemberChange, JoinStep> {
        let Membership { joins, changes, .. } = self.membership;
        let JoinChange { change, is_exempt } = joins.next_change(now, request, self.shared, self.peers)?;
        let SharedState { raft, store, config, needs_iteration, .. } = self.shared;
        let proposal = MemberProposal { change, request: None, learners_max: config.learners_max };
        changes
            .validate_and_propose(now, &proposal, is_exempt, raft, store.members(), self.peers.liveness())
            .map_err(|reason| match reason {
                ChangeRejection::UnhealthyCluster | ChangeRejection::NotEnoughStartedMembers => {
                    JoinStep::Unhealthy
                }
                _ => JoinStep::Pending,
            })?;
        *needs_iteration = true;
        self.writes.on_other_proposal();
        Ok(proposal.change)
    }

    /// Transfers leadership to the member `to`. Writes wait during the transfer, for at most one election
    /// timeout.
    ///
    /// `call` receives [`Event::Resume`](super::Event::Resume) when `to` has become the leader, or
    /// [`Event::Failed`](super::Event::Failed) if it has not.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::NotLeader`], [`ApiError::BadLeaderTransferee`] if `to` is not a voter, is recovering or
    /// cannot store or apply entries, or [`ApiError::TooManyRequests`]. No transfer is started in these cases.
    pub fn move_leader(&mut self, now: Instant, call: CallId, to: MemberId) -> Result<(), ApiError> {
        let is_unfit = self.peers.liveness().stuck_cause(to).is_some_and(StuckCause::is_disk);
        if is_unfit && self.shared.raft.is_leader() && to != self.shared.config.member {
            return Err(ApiError::BadLeaderTransferee);
        }
        self.shared.needs_iteration = true;
        let deadline = now + self.shared.config.request_timeout;
        self.membership.transfers.begin(call.into(), to, deadline, &mut self.shared.raft)
    }

    /// Makes this member decline leader transfers from now on, because it is about to shut down.
    pub fn decline_leadership(&mut self) {
        self.membership.shutdown.get_or_insert_default();
    }

    /// Advances the leader transfer that precedes a graceful shutdown, and returns the ID of the current
    /// transferee. Returns `None` if this member is not the leader or no suitable voter is left.
    ///
    /// The driver calls this repeatedly until it returns `None`, and later calls
    /// [`Replica::stop`](super::Replica::stop). If a transferee declines, disconnects or takes too long, the next
    /// call tries another voter.
    pub fn transfer_before_shutdown(&mut self, now: Instant) -> Option<MemberId> {
        let shutdown = self.membership.shutdown.get_or_insert_default();
        shutdown.poll(now, self.shared.config.retry_interval(), &mut self.shared.raft, self.peers.liveness())
    }
}

#[cfg(test)]
mod tests;
