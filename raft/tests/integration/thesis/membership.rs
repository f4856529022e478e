//! The preconditions of leader transfers (§3.10) and membership changes (chapter 4). The scenario files cover
//! complete transfers and changes.

use super::helpers::*;

#[test]
fn transfer_requires_a_leader_and_a_voting_target() {
    assert_eq!(member(3, 2, &[1]).transfer(MemberId(2)), Err(TransferError::NotLeader { leader: None }));
    let mut raft = leader(3, 2, &[1]);
    assert_eq!(raft.transfer(MemberId(9)), Err(TransferError::NotAVoter));
    assert_eq!(raft.transfer(MemberId(1)), Ok(()), "a transfer to the leader itself succeeds");
    assert!(raft.propose([Bytes::new()]).is_ok());
}

#[test]
fn transfer_waits_until_the_target_has_the_whole_log() {
    let mut raft = leader(3, 2, &[1]);
    raft.transfer(MemberId(2)).unwrap();
    let has_timeout_now =
        |sent: &[Message]| sent.iter().any(|message| message.payload == Payload::TimeoutNow);
    assert!(!has_timeout_now(&run(&mut raft)));
    assert_eq!(raft.propose([Bytes::new()]), Err(ProposeError::Transferring));
    assert!(!has_timeout_now(&step(&mut raft, 3, 2, matched(2))), "only the target may receive TimeoutNow");
    assert!(has_timeout_now(&step(&mut raft, 2, 2, matched(2))));
}

/// Regression test: the forwarded write was dropped, and its client waited until it timed out.
#[test]
fn write_forwarded_during_a_failed_transfer_is_proposed_afterwards() {
    let mut raft = leader(3, 2, &[1]);
    raft.transfer(MemberId(2)).unwrap();
    let before = raft.last_index();
    let data = vec![Bytes::from_static(b"put")];
    step(&mut raft, 3, 2, Payload::Propose { number: 1, kind: EntryKind::Normal, data });
    assert_eq!(raft.last_index(), before);
    // Member 3 keeps the quorum check passing, and the target never campaigns.
    for _ in 0..10 {
        tick(&mut raft, 1);
        step(&mut raft, 3, 2, matched(2));
    }
    assert_eq!((raft.term(), raft.last_index()), (Term(2), before.next()));
}

/// The condition that prevents member 1 of three from accepting a membership change, if any.
enum Guard {
    NotLeading,
    NothingCommitted,
    Inherited,
    Pending,
    Nothing,
}

fn conf_change(guard: Guard, op: ConfChangeOp, member_id: u64, expected: Result<(), ProposeError>) {
    let change = ConfChange { op, member: MemberId(member_id), context: Bytes::new() };
    let mut raft = match guard {
        Guard::NotLeading => member(3, 2, &[1]),
        Guard::NothingCommitted => leader(3, 2, &[]),
        Guard::Inherited | Guard::Pending | Guard::Nothing => leader(3, 2, &[1]),
    };
    if let Guard::Pending | Guard::Nothing = guard {
        step(&mut raft, 2, 2, matched(2));
        let op = ConfChangeOp::AddLearner;
        raft.apply_conf_change(&ConfChange { op, member: MemberId(4), context: Bytes::new() });
    }
    if let Guard::Pending = guard {
        let op = ConfChangeOp::Update;
        raft.propose_conf_change(&ConfChange { op, member: MemberId(2), context: Bytes::new() }).unwrap();
    }
    assert_eq!(raft.propose_conf_change(&change).map(|_| ()), expected);
}

fn invalid(error: ConfChangeError) -> Result<(), ProposeError> {
    Err(ProposeError::InvalidConfChange(error))
}

cases! {
    conf_change {
        is_rejected_by_a_follower:
            (Guard::NotLeading, ConfChangeOp::AddVoter, 5, Err(ProposeError::NotLeader { leader: None }));
        // The flaw reported in 2015: until the leader has committed in its term, two configurations may have
        // disjoint majorities.
        needs_a_commit_in_the_current_term:
            (Guard::NothingCommitted, ConfChangeOp::AddVoter, 5, Err(ProposeError::LeaderNotReady));
        // An entry from an earlier term could be a membership change, so it must be applied first.
        waits_until_inherited_entries_are_applied:
            (Guard::Inherited, ConfChangeOp::AddVoter, 5, Err(ProposeError::ConfChangePending));
        waits_until_the_previous_change_is_applied:
            (Guard::Pending, ConfChangeOp::AddVoter, 5, Err(ProposeError::ConfChangePending));
        adds_a_voter: (Guard::Nothing, ConfChangeOp::AddVoter, 5, Ok(()));
        adds_a_learner: (Guard::Nothing, ConfChangeOp::AddLearner, 5, Ok(()));
        may_add_an_existing_voter: (Guard::Nothing, ConfChangeOp::AddVoter, 2, Ok(()));
        removes_a_voter: (Guard::Nothing, ConfChangeOp::Remove, 2, Ok(()));
        removes_the_leader: (Guard::Nothing, ConfChangeOp::Remove, 1, Ok(()));
        removes_a_learner: (Guard::Nothing, ConfChangeOp::Remove, 4, Ok(()));
        may_remove_an_unknown_member: (Guard::Nothing, ConfChangeOp::Remove, 9, Ok(()));
        updates_a_member: (Guard::Nothing, ConfChangeOp::Update, 2, Ok(()));
        cannot_demote_a_voter:
            (Guard::Nothing, ConfChangeOp::AddLearner, 2, invalid(ConfChangeError::AlreadyVoter));
        cannot_promote_a_lagging_learner:
            (Guard::Nothing, ConfChangeOp::AddVoter, 4, invalid(ConfChangeError::LearnerNotReady));
        cannot_use_member_id_zero:
            (Guard::Nothing, ConfChangeOp::Remove, 0, invalid(ConfChangeError::ZeroId));
    }
}

#[test]
fn removing_the_last_voter_is_rejected() {
    let mut raft = leader(1, 2, &[1]);
    let change = ConfChange { op: ConfChangeOp::Remove, member: MemberId(1), context: Bytes::new() };
    let error = ProposeError::InvalidConfChange(ConfChangeError::LastVoter);
    assert_eq!(raft.propose_conf_change(&change), Err(error));
}

#[test]
fn proposals_are_accepted_with_a_known_leader_and_no_transfer() {
    let mut follower = member(3, 2, &[1]);
    assert!(!follower.accepts_proposals());
    step(&mut follower, 2, 2, heartbeat(0));
    assert!(follower.accepts_proposals());

    let mut raft = leader(3, 2, &[1]);
    assert!(raft.accepts_proposals());
    raft.transfer(MemberId(2)).unwrap();
    assert!(!raft.accepts_proposals());
}

#[test]
fn changes_are_accepted_after_the_first_commit_with_no_change_or_transfer_in_progress() {
    let mut raft = leader(3, 2, &[]);
    assert!(!raft.accepts_conf_changes(), "the leader has not committed an entry");
    step(&mut raft, 2, 2, matched(1));
    assert!(raft.accepts_conf_changes());
    raft.propose_conf_change(&change_of(ConfChangeOp::Update, 2)).unwrap();
    assert!(!raft.accepts_conf_changes(), "a change is in progress");
    step(&mut raft, 2, 2, matched(2));
    assert!(raft.accepts_conf_changes());
    raft.transfer(MemberId(3)).unwrap();
    assert!(!raft.accepts_conf_changes(), "a transfer is in progress");
}

#[test]
fn member_is_in_sync_with_nine_tenths_of_the_leader_log() {
    let mut raft = leader(3, 2, &[1; 9]);
    raft.apply_conf_change(&change_of(ConfChangeOp::AddLearner, 4));
    for (index, expected) in [(8, false), (9, true)] {
        step(&mut raft, 4, 2, matched(index));
        assert_eq!(raft.is_in_sync(MemberId(4)), Some(expected), "{index} of 10 entries");
    }
    assert_eq!(raft.is_in_sync(MemberId(1)), Some(true), "the leader is in sync with itself");
    assert_eq!(raft.is_in_sync(MemberId(9)), None);
    assert_eq!(member(3, 2, &[1]).is_in_sync(MemberId(2)), None, "only the leader knows");
}

#[test]
fn new_voter_counts_as_active_in_its_first_quorum_check() {
    let mut raft = leader(1, 2, &[1]);
    tick(&mut raft, 9);
    raft.apply_conf_change(&change_of(ConfChangeOp::AddVoter, 2));
    tick(&mut raft, 10);
    assert!(raft.is_leader(), "the new voter had only one tick to respond before the first check");
    tick(&mut raft, 1);
    assert!(!raft.is_leader());
}

#[test]
fn transfer_candidates_are_the_voters_that_are_not_recovering() {
    let candidates = |raft: &Raft| raft.transfer_candidates().collect::<Vec<_>>();
    assert_eq!(candidates(&member(3, 2, &[1])), []);
    let mut raft = leader(3, 2, &[1]);
    raft.apply_conf_change(&change_of(ConfChangeOp::AddLearner, 4));
    step(&mut raft, 2, 2, matched(2));
    assert_eq!(candidates(&raft), [(MemberId(2), 0), (MemberId(3), 2)]);
    // A follower shows that it is recovering by echoing read round zero.
    step(&mut raft, 3, 2, heartbeat_reply(ReadRound(0)));
    assert_eq!(candidates(&raft), [(MemberId(2), 0)]);
}
