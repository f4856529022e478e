//! Tests of [`Membership`] without a replica.

use raft::EntryKind;

use super::*;
use crate::replica::tests::fixtures::{Clock, config, follower, leader, peers, shared_state};

/// The parts of a member whose peers have both just become active.
struct Member {
    membership: Membership,
    writes: Writes,
    peers: Peers,
    shared: SharedState,
}

impl Member {
    fn new(raft: Raft, now: Instant) -> Member {
        let config = Config { strict_reconfig: false, ..config() };
        Member {
            membership: Membership::new(&config, 0),
            writes: Writes::new(1),
            peers: peers(now, &[2, 3]),
            shared: shared_state(config, raft, now),
        }
    }

    fn handle(&mut self) -> MembershipHandle<'_> {
        let Member { membership, writes, peers, shared } = self;
        MembershipHandle { membership, writes, peers, shared }
    }

    fn advance(&mut self, now: Instant) -> Vec<(RequestId, ApiError)> {
        self.membership.advance(now, &mut self.shared, &mut self.peers, &mut self.writes)
    }
}

#[test]
fn leader_rejects_an_invalid_change_and_applies_a_valid_one() {
    let now = Clock::new().at(0);
    let mut member = Member::new(leader(), now);
    member.handle().submit(now, CallId(1), MemberChange::Promote(MemberId(9))).unwrap();
    member.handle().submit(now, CallId(2), MemberChange::Remove(MemberId(3))).unwrap();
    assert_eq!(member.advance(now), [(RequestId(1), ApiError::MemberNotFound)]);
    assert!(member.membership.was_sent(RequestId(2)) && member.writes.has_recently_proposed());

    let SharedState { raft, store, .. } = &mut member.shared;
    let entry = raft.poll_append().unwrap().entries.remove(0);
    assert_eq!(entry.kind, EntryKind::ConfChange);
    let change = ConfChange::decode(&entry.data).unwrap();
    let proposal = MemberProposal::decode(&change).unwrap();
    member.membership.apply(entry.index.0, &change, &proposal, store, raft).unwrap().unwrap();
    assert_eq!((member.membership.conf_index(), member.membership.change_count()), (entry.index.0, 1));
    assert!(store.members().is_removed(MemberId(3)) && !raft.conf_state().is_voter(MemberId(3)));
}

#[test]
fn changes_wait_for_a_leader_up_to_a_limit() {
    let now = Clock::new().at(0);
    let mut member = Member::new(follower(), now);
    let mut submit = |call| member.handle().submit(now, CallId(call), MemberChange::Remove(MemberId(3)));
    assert_eq!((0..64).try_for_each(&mut submit), Ok(()));
    assert_eq!(submit(64), Err(ApiError::TooManyRequests));
    assert_eq!(member.advance(now), []);
    assert!(member.membership.withdraw(RequestId(1)), "the change has not been sent");

    member.membership.on_completed(RequestId(1));
    member.shared.is_stopping = true;
    assert_eq!(
        member.handle().submit(now, CallId(65), MemberChange::Remove(MemberId(3))),
        Err(ApiError::Stopped)
    );
}

#[test]
fn own_removal_succeeds_only_if_it_was_sent() {
    let now = Clock::new().at(0);
    let mut member = Member::new(leader(), now);
    member.handle().submit(now, CallId(1), MemberChange::Remove(MemberId(1))).unwrap();
    assert!(member.membership.own_removal(&member.shared).is_none());
    assert_eq!(member.advance(now), []);
    let Some((RequestId(1), Response::Members { members, .. })) =
        member.membership.own_removal(&member.shared)
    else {
        panic!("expected the response to the removal")
    };
    assert_eq!(members.iter().map(|member| member.id.0).collect::<Vec<_>>(), [2, 3]);
}

#[test]
fn stopping_leader_declines_transfers_and_tries_each_voter() {
    let now = Clock::new().at(0);
    let mut member = Member::new(leader(), now);
    assert!(!member.membership.is_leaving());
    for transferee in [2, 3].map(MemberId) {
        assert_eq!(member.handle().transfer_before_shutdown(now), Some(transferee));
        member.membership.on_transfer_declined(transferee);
    }
    assert_eq!(member.handle().transfer_before_shutdown(now), None);
    assert!(member.membership.is_leaving());
}
