//! Connects the lessor to the replica.
//!
//! The [`Lessor`] keeps the timers of all leases. [`LeaseExpiry`] feeds it the applied grants and
//! revocations, turns its expired leases and checkpoints into writes to propose, and resumes the renewals
//! that waited for them. As in etcd, the lessor is *primary* while it may let leases expire. That is the case
//! on a leader that has applied an entry of its own term.

use std::time::{Duration, Instant};

use raft::{Entry, MemberId, Raft};
use storage::sched::Budget;
use storage::seeded;

use super::authority::Authority;
use super::revocations::Revocations;
use crate::error::ApiError;
use crate::lease::ids::LeaseIds;
use crate::lease::lessor::{LeaderRound, LeaseClock, Lessor, Renewal, RenewalBlocker};
use crate::lease::record::Lease;
use crate::replica::event::EventQueue;
use crate::replica::writes::Writes;
use crate::replica::{Caller, Config, Event, InternalCall};
use crate::request::{LeaseGrant, Write};
use crate::response::Response;
use crate::types::LeaseId;

/// The lessor, and the rules for granting and renewing leases in a cluster.
#[derive(Debug)]
pub(super) struct LeaseExpiry {
    lessor: Lessor,
    ids: LeaseIds,
    revocations: Revocations,
    /// One and a half election timeouts, rounded up, so that no lease expires while a new leader is elected.
    ttl_min_seconds: i64,
    election_timeout: Duration,
}

impl LeaseExpiry {
    /// Creates the component from the stored `leases`. `nonce` is the random number of this process run.
    pub(super) fn new(
        config: &Config,
        leases: Vec<(LeaseId, Lease)>,
        nonce: u64,
        now: Instant,
    ) -> LeaseExpiry {
        let ttl_min_seconds = config.lease_ttl_min_seconds();
        let leases = leases
            .into_iter()
            .map(|(id, lease)| (id, Lease { ttl: lease.ttl.max(ttl_min_seconds), ..lease }));
        let clock = LeaseClock::new(now, config.heartbeat, config.election_timeout());
        LeaseExpiry {
            lessor: Lessor::new(leases, clock, config.request_timeout, config.lease_checkpoint_interval),
            ids: LeaseIds::new(config.member, nonce),
            revocations: Revocations::default(),
            ttl_min_seconds,
            election_timeout: config.election_timeout(),
        }
    }

    pub(super) fn lessor(&self) -> &Lessor {
        &self.lessor
    }

    pub(super) fn lessor_mut(&mut self) -> &mut Lessor {
        &mut self.lessor
    }

    /// Builds a grant with at least the minimum TTL. If `id` is zero, an unused ID is chosen.
    pub(super) fn prepare_grant(&mut self, id: LeaseId, ttl: i64) -> LeaseGrant {
        let mut grant = LeaseGrant { id, ttl: ttl.max(self.ttl_min_seconds) };
        while grant.id == LeaseId::NONE {
            grant.id = Some(self.ids.next_id()).filter(|id| !self.lessor.contains(*id)).unwrap_or_default();
        }
        grant
    }

    /// Renews a lease to its full TTL if this member is the leader. `from` is the member that has forwarded the
    /// renewal, if any.
    pub(super) fn renew(
        &mut self,
        now: Instant,
        id: LeaseId,
        from: Option<MemberId>,
        raft: &mut Raft,
    ) -> Renewal {
        let mut authority = Authority::assess(raft, from);
        seeded!(
            RenewWithoutRound && authority == Authority::UnconfirmedLeader,
            authority = Authority::Leader
        );
        if authority == Authority::NotLeader {
            return Renewal::Blocked(RenewalBlocker::ForwardToLeader);
        }
        match self.lessor.renew(now, id) {
            renewal if authority == Authority::SoleVoter => renewal,
            // A follower or a successor may have acknowledged the grant.
            Renewal::NotFound => {
                seeded!(DenyLeaseWithoutRound, return Renewal::NotFound);
                Renewal::Blocked(RenewalBlocker::LeadershipCheck)
            }
            Renewal::Renewed(_) if self.may_be_revoked(id) => {
                Renewal::Blocked(RenewalBlocker::LeadershipCheck)
            }
            Renewal::Renewed(ttl) if authority == Authority::UnconfirmedLeader => match raft.read_index() {
                Ok(round) => Renewal::Unconfirmed(ttl, LeaderRound { term: raft.term(), round }),
                Err(_) => Renewal::Blocked(RenewalBlocker::ForwardToLeader),
            },
            renewal => renewal,
        }
    }

    /// Returns whether a follower may have acknowledged a revocation of `id` that the lessor does not know.
    pub(super) fn may_be_revoked(&self, id: LeaseId) -> bool {
        seeded!(RenewDuringRevocation, return false);
        self.revocations.contains(id)
    }

    /// Takes note of the `entries` that this member has appended as the leader.
    pub(super) fn on_appended(&mut self, entries: &[Entry]) {
        self.revocations.on_appended(entries);
    }

    /// Records that the lessor knows the effects of all entries up to `index`.
    pub(super) fn on_published(&mut self, index: u64) {
        self.revocations.on_published(index);
    }

    /// Makes `caller` wait until the lessor is primary, for at most an election timeout.
    pub(super) fn wait_for_primary(&mut self, now: Instant, caller: Caller) {
        self.lessor.wait_for_primary(caller, now + self.election_timeout);
    }

    /// Updates the lessor after a command has been published, and resumes the renewals that waited for it.
    pub(super) fn on_applied(&mut self, now: Instant, response: &Response, events: &mut EventQueue) {
        match response {
            Response::LeaseGrant { id, ttl, .. } => self.lessor.on_granted(now, *id, *ttl),
            Response::LeaseRevoke { id, .. } => resume(self.lessor.on_revoked(*id), events),
            Response::LeaseCheckpoint { checkpoints, .. } => {
                for checkpoint in checkpoints {
                    resume(self.lessor.on_checkpoint(now, *checkpoint), events);
                }
            }
            _ => {}
        }
    }

    /// Makes the lessor primary, and extends every lease by an election timeout.
    pub(super) fn promote(&mut self, now: Instant, events: &mut EventQueue) {
        assert!(!self.lessor.is_primary(), "the lessor is promoted twice");
        resume(self.lessor.promote(now, self.election_timeout), events);
        self.advance_promotion(now);
    }

    /// Starts the timers of some more leases, if the last promotion has not started all of them yet.
    pub(super) fn advance_promotion(&mut self, now: Instant) {
        self.lessor.advance_promotion(now, &mut Budget::SLICE.clone());
    }

    /// Stops expiring leases, and withdraws the revocations and checkpoints that have not been proposed yet.
    /// They must not be forwarded to the next leader, which may have extended the leases.
    pub(super) fn demote(&mut self, writes: &mut Writes, events: &mut EventQueue) {
        resume(self.lessor.demote(), events);
        self.revocations = Revocations::default();
        self.withdraw_revocations(writes);
        if writes.withdraw(InternalCall::LeaseCheckpoint) > 0 {
            self.on_checkpoint_completed(false);
        }
    }

    fn withdraw_revocations(&mut self, writes: &mut Writes) {
        seeded!(KeepRevocation, return);
        for _ in 0..writes.withdraw(InternalCall::LeaseRevoke) {
            self.on_revoke_completed(false);
        }
    }

    /// Looks for expired leases, and fails the renewals that have waited too long. Returns when to call
    /// again.
    pub(super) fn handle_timeout(&mut self, now: Instant, events: &mut EventQueue) -> Instant {
        while let Some(call) = self.lessor.poll_overdue(now) {
            events.push_back(Event::Failed { call, error: ApiError::TimeoutWaitingForApplied });
        }
        self.lessor.handle_timeout(now)
    }

    /// Returns the next lease to revoke, if `budget` suffices to find one. The outcome must be reported to
    /// [`LeaseExpiry::on_revoke_completed`].
    pub(super) fn poll_expired(&mut self, budget: &mut Budget) -> Option<LeaseId> {
        self.lessor.poll_expired(budget)
    }

    pub(super) fn on_revoke_completed(&mut self, succeeded: bool) {
        self.lessor.on_revoke_completed(succeeded);
    }

    /// Returns the write that checkpoints remaining TTLs, if one is due. The outcome must be reported to
    /// [`LeaseExpiry::on_checkpoint_completed`].
    pub(super) fn poll_checkpoint(&mut self, now: Instant) -> Option<Write<'static>> {
        let checkpoints = self.lessor.poll_checkpoints(now);
        (!checkpoints.is_empty()).then_some(Write::LeaseCheckpoint(checkpoints))
    }

    pub(super) fn on_checkpoint_completed(&mut self, succeeded: bool) {
        self.lessor.on_checkpoints_completed(succeeded);
    }
}

fn resume(callers: Vec<Caller>, events: &mut EventQueue) {
    events.extend(callers.into_iter().map(|call| Event::Resume { call }));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, config, follower, leader};

    #[test]
    fn grant_gets_an_id_and_at_least_the_minimum_ttl() {
        let mut leases = LeaseExpiry::new(&config(), Vec::new(), 1 << 40, Clock::new().at(0));
        let grant = leases.prepare_grant(LeaseId::NONE, 1);
        assert_ne!(grant.id, LeaseId::NONE);
        assert_eq!(grant.ttl, 2);
    }

    #[test]
    fn leader_needs_a_round_for_its_own_clients_and_a_read_index_for_a_missing_lease() {
        let (now, known, missing) = (Clock::new().at(0), LeaseId(1), LeaseId(2));
        let mut leases = LeaseExpiry::new(&config(), vec![(known, Lease { ttl: 60, remaining: 0 })], 1, now);
        leases.promote(now, &mut EventQueue::new());
        let mut renew =
            |id, from: Option<u64>, mut raft| leases.renew(now, id, from.map(MemberId), &mut raft);
        assert_eq!(renew(known, None, follower()), Renewal::Blocked(RenewalBlocker::ForwardToLeader));
        assert_eq!(renew(known, Some(2), leader()), Renewal::Renewed(60));
        for from in [None, Some(9)] {
            assert!(matches!(renew(known, from, leader()), Renewal::Unconfirmed(60, _)));
        }
        assert_eq!(renew(missing, Some(2), leader()), Renewal::Blocked(RenewalBlocker::LeadershipCheck));
    }
}
