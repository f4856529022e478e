//! Tests of [`Leases`] without a replica.

use super::*;
use crate::replica::message::Message;
use crate::replica::tests::fixtures::{
    Clock, assert_proposes, config, follower, leader, peers, shared_state, take_messages,
};

/// A stored lease with a TTL of five seconds.
const LEASE: LeaseId = LeaseId(7);

struct Member {
    leases: Leases,
    writes: Writes,
    shared: SharedState,
}

impl Member {
    fn new(raft: Raft, now: Instant) -> Member {
        let mut leases = Leases::new(&config(), vec![(LEASE, Lease { ttl: 5, remaining: 0 })], 1, now);
        let mut writes = Writes::new(1);
        let mut shared = shared_state(config(), raft, now);
        leases.follow_leadership(now, &mut shared, &mut writes);
        Member { leases, writes, shared }
    }

    fn renew(&mut self, now: Instant, peers: &Peers) -> Renewal {
        LeasesHandle { leases: &mut self.leases, peers, shared: &mut self.shared }.renew(now, LEASE)
    }

    fn expire(&mut self, now: Instant) {
        self.leases.handle_timeout(now, &mut self.shared.events);
        self.leases.propose_due(now, &self.shared, &mut self.writes);
    }
}

#[test]
fn only_a_running_leader_in_contact_with_a_quorum_renews_at_once() {
    let clock = Clock::new();
    let renew = |raft, millis, active: &[u64]| {
        Member::new(raft, clock.at(0)).renew(clock.at(millis), &peers(clock.at(millis), active))
    };
    assert_eq!(renew(leader(), 300, &[2]), Renewal::Renewed(5));
    assert_eq!(renew(leader(), 301, &[2]), Renewal::Blocked(RenewalBlocker::LeadershipCheck));
    assert_eq!(renew(leader(), 0, &[]), Renewal::Blocked(RenewalBlocker::LeadershipCheck));
    assert_eq!(renew(follower(), 0, &[2]), Renewal::Blocked(RenewalBlocker::ForwardToLeader));
}

#[test]
fn new_leader_revokes_a_lease_after_its_ttl_and_an_election_timeout() {
    let clock = Clock::new();
    let mut member = Member::new(leader(), clock.at(0));
    member.expire(clock.at(5400));
    assert_proposes(&mut member.writes, &mut member.shared, &[]);
    member.expire(clock.at(6600));
    assert_proposes(&mut member.writes, &mut member.shared, &[Write::LeaseRevoke(LEASE)]);
}

#[test]
fn deposed_leader_withdraws_its_revocations() {
    let clock = Clock::new();
    let mut member = Member::new(leader(), clock.at(0));
    member.expire(clock.at(7000));
    assert_eq!(member.writes.pending_count(), 1);
    member.shared.raft = follower();
    member.leases.follow_leadership(clock.at(7000), &mut member.shared, &mut member.writes);
    assert_eq!(member.writes.pending_count(), 0);
    assert!(!member.leases.lessor().is_primary());
}

#[test]
fn only_the_leader_responds_to_a_forwarded_renewal() {
    let now = Clock::new().at(0);
    let body = LeaseBody::Response(Some(LeaseTimes { granted_ttl: 5, remaining_ttl: 5 }));
    let response = Message::Lease { from: MemberId(1), to: MemberId(2), request_id: 9, body };
    for (raft, expected) in [(leader(), vec![response]), (follower(), vec![])] {
        let Member { mut leases, mut shared, .. } = Member::new(raft, now);
        let request = LeaseBody::Request { id: LEASE, renew: true };
        leases.on_message(now, (MemberId(2), 9), request, &mut shared, &peers(now, &[2]));
        assert_eq!(take_messages(&mut shared.outbox), expected);
    }
}
