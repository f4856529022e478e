//! The replica's side of leases: renewals and expiry on the leader, and forwarding on other members.
//!
//! Granting and revoking a lease are ordinary writes. Renewing a lease and querying its TTL involve neither
//! the Raft log nor the index: only the leader keeps expiry times, in memory. [`crate::lease`] describes what
//! is stored and contains the lessor.
//!
//! | module | responsibility |
//! |---|---|
//! | `authority` | confirm the leadership before a renewal is answered |
//! | `expiry` | renew leases, and turn expired ones into revocations |
//! | `revocations` | track the revocations that a follower may know before the leader |
//! | `forward` | send renewals and queries to the leader, and serve them there |

mod authority;
mod expiry;
mod forward;
mod revocations;

use std::collections::VecDeque;
use std::time::Instant;

use raft::{Entry, MemberId, Raft};
use storage::sched::Task;
use storage::seeded;

use super::event::EventQueue;
use super::message::{LeaseBody, LeaseTimes, Outbox};
use super::shared::SharedState;
use super::writes::Writes;
use super::{CallId, Caller, Config, Event, InternalCall, ReadStart};
use crate::error::ApiError;
use crate::lease::lessor::{LeaderRound, Lessor, Renewal, RenewalBlocker};
use crate::lease::record::Lease;
use crate::request::{AlarmKind, LeaseGrant, Write};
use crate::response::Response;
use crate::types::LeaseId;
pub use authority::Confirmation;
use expiry::LeaseExpiry;
use forward::{LeadershipCheck, LeaseForwarder, PeerRequest};

/// The part of a replica that owns the expiry times of the leases, and the renewals that wait.
#[derive(Debug)]
pub struct Leases {
    expiry: LeaseExpiry,
    forwarder: LeaseForwarder,
}

impl Leases {
    /// Creates the part from the `stored` leases. `nonce` is the random number of this process run.
    pub(super) fn new(config: &Config, stored: Vec<(LeaseId, Lease)>, nonce: u64, now: Instant) -> Leases {
        Leases {
            expiry: LeaseExpiry::new(config, stored, nonce, now),
            forwarder: LeaseForwarder::new(config, nonce),
        }
    }

    /// Returns the lessor, which holds the leases and their expiry times.
    #[inline]
    pub fn lessor(&self) -> &Lessor {
        self.expiry.lessor()
    }

    /// Returns why this member cannot report the remaining TTL of leases, or `None` if it can.
    pub fn ttl_blocker(&self, raft: &Raft) -> Option<RenewalBlocker> {
        match (self.lessor().is_primary(), raft.is_leader()) {
            (true, _) => None,
            (false, true) => Some(RenewalBlocker::Promotion),
            (false, false) => Some(RenewalBlocker::ForwardToLeader),
        }
    }

    /// Lets the leases expire while this member is a caught-up leader, because only such a member knows every
    /// lease.
    pub(super) fn follow_leadership(&mut self, now: Instant, shared: &mut SharedState, writes: &mut Writes) {
        self.expiry.on_published(shared.applies.published().index);
        let mut may_expire = shared.is_caught_up_leader();
        let is_expiring = self.lessor().is_primary();
        seeded!(ExpireWithoutLeadership, may_expire |= is_expiring);
        match (may_expire, is_expiring) {
            (true, false) => self.expiry.promote(now, &mut shared.events),
            (false, true) => self.expiry.demote(writes, &mut shared.events),
            _ => self.expiry.advance_promotion(now),
        }
    }

    /// Makes every forwarded request due to be sent to the new leader.
    pub(super) fn on_new_leader(&mut self) {
        self.forwarder.on_new_leader();
    }

    /// Continues the requests that have stopped waiting, and sends the forwarded ones that are due.
    pub(super) fn advance_requests(&mut self, now: Instant, shared: &mut SharedState) {
        self.forwarder.release_confirmed(now, shared);
        if self.forwarder.has_work() {
            for call in self.forwarder.take_ready() {
                let SharedState { raft, outbox, events, .. } = shared;
                let check = self.forwarder.resume(now, call, &mut self.expiry, raft, outbox, events);
                self.confirm_leadership(now, check, shared);
            }
        }
        // The leader takes a request as its sender's confirmation. A member that may have lost a vote can give none.
        let leader = shared.raft.leader().filter(|_| !shared.raft.is_recovering());
        self.forwarder.send_requests(now, leader, &mut shared.outbox, &mut shared.events);
    }

    /// Starts the read with which the forwarder checks that this member is still the leader, if it has requested
    /// one.
    fn confirm_leadership(&mut self, now: Instant, check: Option<LeadershipCheck>, shared: &mut SharedState) {
        if let Some(LeadershipCheck(call)) = check
            && shared.begin_read(now, call) == ReadStart::Ready
        {
            self.forwarder.wake(call);
        }
    }

    /// Admits the revocations of expired leases and the lease checkpoints that are due. The lessor retries
    /// those that are not admitted.
    pub(super) fn propose_due(&mut self, now: Instant, shared: &mut SharedState, writes: &mut Writes) {
        if shared.is_stopping {
            return;
        }
        while self.can_expire(shared)
            && let Some(id) =
                shared.scheduler.run(Task::LeaseExpiry, |budget| self.expiry.poll_expired(budget))
        {
            if !writes.admit_internal(now, InternalCall::LeaseRevoke, &Write::LeaseRevoke(id), shared) {
                self.on_revoke_completed(false);
            }
        }
        if let Some(write) = self.expiry.poll_checkpoint(now)
            && !writes.admit_internal(now, InternalCall::LeaseCheckpoint, &write, shared)
        {
            self.on_checkpoint_completed(false);
        }
    }

    /// Reports to the scheduler whether the check for expired leases could continue.
    pub(super) fn report_backlog(&self, shared: &mut SharedState) {
        shared.scheduler.set_backlog(Task::LeaseExpiry, self.can_expire(shared));
    }

    /// Returns whether the check for expired leases has work. Under a CORRUPT alarm, every revocation would be
    /// replicated and then rejected.
    fn can_expire(&self, shared: &SharedState) -> bool {
        self.lessor().is_checking() && !shared.is_stopping && !shared.store.has_alarm(AlarmKind::Corrupt)
    }

    pub(super) fn on_revoke_completed(&mut self, has_succeeded: bool) {
        self.expiry.on_revoke_completed(has_succeeded);
    }

    pub(super) fn on_checkpoint_completed(&mut self, has_succeeded: bool) {
        self.expiry.on_checkpoint_completed(has_succeeded);
    }

    /// Takes note of the `entries` that this member has appended as the leader.
    pub(super) fn on_appended(&mut self, entries: &[Entry]) {
        self.expiry.on_appended(entries);
    }

    /// Updates the lessor after a command has been published, and resumes the renewals that waited for it.
    pub(super) fn on_applied(&mut self, now: Instant, response: &Response, events: &mut EventQueue) {
        self.expiry.on_applied(now, response, events);
    }

    /// Handles a peer's request, or the leader's response to this member's request.
    pub(super) fn on_message(
        &mut self,
        now: Instant,
        from: MemberId,
        request_id: u64,
        body: LeaseBody,
        shared: &mut SharedState,
    ) {
        match body {
            LeaseBody::Request { id, renew } => {
                let request = PeerRequest { from, request_id, lease: id, renew };
                let check = self.forwarder.on_request(
                    now,
                    request,
                    &mut self.expiry,
                    &mut shared.raft,
                    &mut shared.outbox,
                );
                self.confirm_leadership(now, check, shared);
            }
            LeaseBody::Response(times) => self.forwarder.on_response(request_id, times, &mut shared.events),
        }
    }

    /// Schedules one of this part's own calls to continue in the next iteration.
    pub(super) fn on_call_resumed(&mut self, call: Caller) {
        self.forwarder.wake(call);
    }

    /// Handles the failure of one of this part's own calls.
    pub(super) fn on_call_failed(&mut self, call: Caller, error: ApiError, events: &mut EventQueue) {
        self.forwarder.on_failed(call, error, events);
    }

    /// Sends the result of one of this part's own calls to the peer on whose behalf it waited.
    pub(super) fn on_call_completed(&mut self, call: Caller, times: Option<LeaseTimes>, outbox: &mut Outbox) {
        self.forwarder.complete(call, times, outbox);
    }

    /// Fails every forwarded request with `error`.
    pub(super) fn fail_all(&mut self, error: ApiError, events: &mut EventQueue) {
        self.forwarder.fail_all(error, events);
    }

    /// Looks for expired leases, and fails the renewals that have waited too long. Returns when to call
    /// again.
    pub(super) fn handle_timeout(&mut self, now: Instant, events: &mut EventQueue) -> Instant {
        self.expiry.handle_timeout(now, events)
    }

    /// Returns whether another iteration has something to do without further input.
    pub(super) fn has_work(&self, shared: &SharedState) -> bool {
        (!shared.is_stopping && self.lessor().has_pending_clears())
            || self.lessor().is_promoting()
            || self.forwarder.has_work()
    }

    pub(super) fn check_invariants(&self) {
        self.forwarder.check_invariants();
    }
}

/// The driver's access to [`Leases`], from [`Replica::leases_mut`](super::Replica::leases_mut).
pub struct LeasesHandle<'a> {
    pub(super) leases: &'a mut Leases,
    pub(super) shared: &'a mut SharedState,
}

impl LeasesHandle<'_> {
    /// Builds the grant to propose for a client's request. If `id` is zero, an unused ID is chosen. A `ttl`
    /// below the minimum of one and a half election timeouts is raised to it. TTLs are in seconds.
    pub fn prepare_grant(&mut self, id: LeaseId, ttl: i64) -> LeaseGrant {
        self.leases.expiry.prepare_grant(id, ttl)
    }

    /// Tries to renew a lease to its full TTL. If the result is that the renewal has to wait, the driver
    /// calls [`LeasesHandle::wait`].
    pub fn renew(&mut self, now: Instant, id: LeaseId) -> Renewal {
        self.leases.expiry.renew(now, id, None, &mut self.shared.raft)
    }

    /// Returns the state of the `round` of a [`Renewal::Unconfirmed`]. While it is pending, the driver waits for
    /// [`RenewalBlocker::Confirmation`].
    pub fn confirmation(&self, round: LeaderRound) -> Confirmation {
        Confirmation::of(round, self.shared)
    }

    /// Makes a renewal wait for `blocker`, which [`LeasesHandle::renew`] returned.
    ///
    /// `call` receives [`Event::Resume`] when it should try again,
    /// [`Event::Lease`] with the leader's result, or [`Event::Failed`].
    pub fn wait(&mut self, now: Instant, id: LeaseId, blocker: RenewalBlocker, call: CallId) {
        if blocker == RenewalBlocker::ForwardToLeader && self.shared.raft.is_recovering() {
            // This member cannot forward the renewal soon, so its client must try another before the lease expires.
            return self
                .shared
                .events
                .push_back(Event::Failed { call: call.into(), error: ApiError::NoLeader });
        }
        let Leases { expiry, forwarder } = self.leases;
        let check = forwarder.wait(now, id, blocker, call.into(), expiry);
        self.leases.confirm_leadership(now, check, self.shared);
    }

    /// Requests the remaining TTL of a lease from the leader, without renewing the lease. `call` receives the
    /// same events as for [`LeasesHandle::wait`].
    pub fn query_leader(&mut self, now: Instant, id: LeaseId, call: CallId) {
        self.leases.forwarder.forward(now, call.into(), id, false);
    }

    /// Removes and returns the TTLs of the leases that were granted since the previous call, in seconds.
    #[inline]
    pub fn take_granted_ttls(&mut self) -> VecDeque<i64> {
        self.leases.expiry.lessor_mut().take_ttls()
    }
}

#[cfg(test)]
mod tests;
