//! Linearizable reads (§6.4).

use super::helpers::*;

/// Each of the heartbeat `replies` is a pair of the sender and a relative round number: 0 is the round before
/// the read's, and 1 is the read's own round.
fn read_is(voters: u64, learners: &[u64], replies: &[(u64, u64)], expected: bool) {
    let mut raft = leader(voters, 2, &[1]);
    for &id in learners {
        let op = ConfChangeOp::AddLearner;
        raft.apply_conf_change(&ConfChange { op, member: MemberId(id), context: Bytes::new() });
    }
    (2..=voters).for_each(|from| drop(step(&mut raft, from, 2, matched(2))));
    let round = raft.read_index().unwrap();
    run(&mut raft);
    for &(from, relative_round) in replies {
        step(&mut raft, from, 2, heartbeat_reply(ReadRound(round.0 - 1 + relative_round)));
    }
    let confirmed = raft.poll_read();
    assert_eq!(confirmed.is_some_and(|read| read.round == round), expected);
}

cases! {
    read_is {
        confirmed_by_a_single_voter: (1, &[], &[], true);
        not_confirmed_without_an_echo: (3, &[], &[], false);
        confirmed_by_two_of_three: (3, &[], &[(2, 1)], true);
        not_confirmed_by_an_older_round: (3, &[], &[(2, 0)], false);
        not_confirmed_by_two_of_four: (4, &[], &[(2, 1)], false);
        not_confirmed_by_two_of_five: (5, &[], &[(2, 1)], false);
        not_confirmed_by_a_duplicated_echo: (5, &[], &[(2, 1), (2, 1)], false);
        confirmed_by_three_of_five: (5, &[], &[(2, 1), (3, 1)], true);
        not_confirmed_by_a_learner: (3, &[4], &[(4, 1)], false);
        not_confirmed_by_a_non_member: (3, &[], &[(9, 1)], false);
        confirmed_by_an_echo_of_a_higher_round: (3, &[], &[(2, 7)], true);
    }
}

#[test]
fn echo_of_a_future_round_does_not_confirm_a_later_read() {
    let mut raft = leader(3, 2, &[1]);
    step(&mut raft, 2, 2, matched(2));
    step(&mut raft, 2, 2, heartbeat_reply(ReadRound(1_000)));
    raft.read_index().unwrap();
    run(&mut raft);
    assert_eq!(raft.poll_read(), None);
}

#[test]
fn new_leader_confirms_no_read_before_its_first_commit() {
    let mut raft = leader(3, 2, &[1]);
    let round = raft.read_index().unwrap();
    run(&mut raft);
    step(&mut raft, 2, 2, heartbeat_reply(ReadRound(9)));
    assert_eq!(raft.poll_read(), None);
    step(&mut raft, 2, 2, matched(2));
    step(&mut raft, 2, 2, heartbeat_reply(round));
    let read = raft.poll_read().unwrap();
    assert_eq!((read.round, read.index), (round, LogIndex(2)));
}

#[test]
fn reelected_leader_does_not_confirm_reads_from_its_earlier_term() {
    // Another leader may have committed entries beyond the round's index in the meantime.
    let mut raft = leader(3, 2, &[1]);
    step(&mut raft, 2, 2, matched(2));
    let round = raft.read_index().unwrap();
    run(&mut raft);
    step(&mut raft, 3, 3, heartbeat(0));
    tick(&mut raft, 20);
    step(&mut raft, 2, 4, vote_reply(true));
    assert_eq!((raft.role(), raft.term()), (Role::Leader, Term(4)));
    step(&mut raft, 2, 4, matched(3));
    step(&mut raft, 2, 4, heartbeat_reply(round));
    assert_eq!(raft.poll_read(), None);
}

#[test]
fn follower_read_requires_a_known_leader_and_is_sent_to_it() {
    assert_eq!(member(3, 2, &[1]).read_index(), Err(ReadError::NoLeader));
    let mut raft = member(3, 2, &[1]);
    step(&mut raft, 2, 2, heartbeat(0));
    assert!(raft.read_index().is_ok());
    let sent = run(&mut raft);
    assert!(
        matches!(sent[..], [Message { to: MemberId(2), payload: Payload::ReadIndex { .. }, .. }]),
        "{sent:?}"
    );
}

/// The leader of `voters` voters and the learner 9 receives a read request from member `from`.
fn follower_read_is(voters: u64, from: u64, is_recovering: bool, is_answered_at_once: bool) {
    let mut raft = leader(voters, 2, &[1]);
    raft.apply_conf_change(&change_of(ConfChangeOp::AddLearner, 9));
    (2..=voters).for_each(|from| drop(step(&mut raft, from, 2, matched(2))));
    if is_recovering {
        step(&mut raft, from, 2, heartbeat_reply(ReadRound(0)));
    }
    let sent = step(&mut raft, from, 2, Payload::ReadIndex { round: ReadRound(5) });
    let reply = Payload::ReadIndexReply { round: ReadRound(5), index: LogIndex(2) };
    assert_eq!(sent.iter().any(|message| message.payload == reply), is_answered_at_once, "{sent:?}");
}

cases! {
    follower_read_is {
        answered_at_once_with_two_voters: (2, 2, false, true);
        answered_at_once_with_three_voters: (3, 2, false, true);
        queued_with_four_voters: (4, 2, false, false);
        queued_for_a_learner: (3, 9, false, false);
        queued_for_a_recovering_member: (3, 2, true, false);
    }
}

#[test]
fn new_leader_answers_no_follower_before_its_first_commit() {
    let mut raft = leader(3, 2, &[1]);
    let sent = step(&mut raft, 2, 2, Payload::ReadIndex { round: ReadRound(5) });
    assert!(!sent.iter().any(|message| matches!(message.payload, Payload::ReadIndexReply { .. })));
}

#[test]
fn follower_request_does_not_confirm_the_reads_of_the_leader() {
    let mut raft = leader(3, 2, &[1]);
    step(&mut raft, 2, 2, matched(2));
    let round = raft.read_index().unwrap();
    run(&mut raft);
    step(&mut raft, 2, 2, Payload::ReadIndex { round });
    assert_eq!(raft.poll_read(), None);
}

#[test]
fn rounds_overlap_and_each_needs_its_own_echo() {
    let mut raft = leader(3, 2, &[1]);
    step(&mut raft, 2, 2, matched(2));
    let rounds = [(); 2].map(|()| {
        let round = raft.read_index().unwrap();
        assert_eq!(run(&mut raft).len(), 2, "each voter is sent the round at once");
        round
    });
    for round in rounds {
        step(&mut raft, 2, 2, heartbeat_reply(round));
        assert_eq!((raft.poll_read().map(|read| read.round), raft.poll_read()), (Some(round), None));
    }
}

#[test]
fn follower_sends_no_request_once_it_has_learnt_of_a_data_loss() {
    let mut raft = member(3, 2, &[1]);
    step(&mut raft, 2, 2, heartbeat(0));
    raft.read_index().unwrap();
    raft.report_data_loss();
    assert_eq!(run(&mut raft), []);
}
