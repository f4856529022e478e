//! Tests of [`Leases`] without a replica.

use super::*;
use crate::replica::message::Message;
use crate::replica::tests::fixtures::{
    Clock, assert_proposes, config, follower, leader, shared_state, take_messages, take_outcomes,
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

    fn handle(&mut self) -> LeasesHandle<'_> {
        LeasesHandle { leases: &mut self.leases, shared: &mut self.shared }
    }

    /// Lets member 2 echo the newest round.
    fn echo(&mut self) {
        let raft = &mut self.shared.raft;
        while raft.poll_message().is_some() {}
        let payload = raft::Payload::HeartbeatReply { round: raft::ReadRound(u64::MAX) };
        raft.step(raft::Message { from: MemberId(2), to: MemberId(1), term: raft.term(), payload }).unwrap();
        self.shared.reads.confirm(raft.poll_read().unwrap());
    }

    /// Runs every tick up to `now`, and proposes the revocations that are due.
    fn expire(&mut self, now: Instant) {
        while self.shared.next_tick <= now {
            self.leases.handle_timeout(self.shared.next_tick, &mut self.shared.events);
            self.shared.next_tick += self.shared.config.heartbeat;
        }
        self.shared.scheduler.begin(now, 0);
        self.leases.propose_due(now, &mut self.shared, &mut self.writes);
    }
}

#[test]
fn renewal_is_answered_only_when_a_quorum_has_confirmed_the_leader() {
    let clock = Clock::new();
    for (millis, expected) in
        [(1, Confirmation::Confirmed), (1, Confirmation::Lost), (7000, Confirmation::Pending)]
    {
        let mut member = Member::new(leader(), clock.at(0));
        let Renewal::Unconfirmed(5, round) = member.handle().renew(clock.at(0), LEASE) else {
            panic!("no round")
        };
        member.handle().wait(clock.at(0), LEASE, RenewalBlocker::Confirmation(round), CallId(1));
        member.leases.advance_requests(clock.at(0), &mut member.shared);
        assert_eq!(take_outcomes(&mut member.shared.events), []);
        match expected {
            Confirmation::Confirmed => member.echo(),
            Confirmation::Lost => member.shared.raft.step_down(),
            Confirmation::Pending => {}
        }
        member.leases.advance_requests(clock.at(millis), &mut member.shared);
        assert_eq!(member.handle().confirmation(round), expected);
        let outcome = if expected == Confirmation::Pending { Err(ApiError::Timeout) } else { Ok(()) };
        assert_eq!(take_outcomes(&mut member.shared.events), [(CallId(1).into(), outcome)]);
    }
    let mut member = Member::new(follower(), clock.at(0));
    assert_eq!(member.handle().renew(clock.at(0), LEASE), Renewal::Blocked(RenewalBlocker::ForwardToLeader));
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
        leases.on_message(now, MemberId(2), 9, request, &mut shared);
        assert_eq!(take_messages(&mut shared.outbox), expected);
    }
}

#[test]
fn forwarded_request_does_not_wait_for_the_next_input() {
    let now = Clock::new().at(0);
    let mut member = Member::new(follower(), now);
    member.handle().wait(now, LEASE, RenewalBlocker::ForwardToLeader, CallId(1));
    assert!(member.leases.has_work(&member.shared));
    member.leases.advance_requests(now, &mut member.shared);
    assert!(!member.leases.has_work(&member.shared), "a request that waits for a leader is no work");
    member.handle().query_leader(now, LEASE, CallId(2));
    assert!(member.leases.has_work(&member.shared));
}
