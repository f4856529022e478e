//! Terms (§3.3), elections (§3.4), leader stickiness (§4.2.3), quorum checks (§6.2) and pre-vote (§9.6).
//!
//! The helpers `member`, `candidate` and `leader` create member 1 in that state. Their arguments are the
//! number of voters, the current term, and the term of each log entry.

use super::helpers::*;

fn higher_term_is_adopted(role: Role, payload: Payload, leader: Option<u64>) {
    // With `check_quorum`, a leader would ignore vote requests. The `leader_stickiness` cases test that.
    let mut raft = member_with(Config { check_quorum: false, ..config_without_pre_vote() }, 3, 1, &[1]);
    if role != Role::Follower {
        raft.campaign();
        run(&mut raft);
    }
    if role == Role::Leader {
        step(&mut raft, 2, 2, vote_reply(true));
    }
    assert_eq!(raft.role(), role);
    step(&mut raft, 2, 9, payload);
    let state = (raft.role(), raft.term(), raft.leader());
    assert_eq!(state, (Role::Follower, Term(9), leader.map(MemberId)));
}

cases! {
    higher_term_is_adopted {
        by_a_follower_from_an_append: (Role::Follower, append((0, 0), vec![], 0), Some(2));
        by_a_follower_from_a_heartbeat: (Role::Follower, heartbeat(0), Some(2));
        by_a_follower_from_a_vote_request: (Role::Follower, vote(9, 8), None);
        by_a_follower_from_a_vote_rejection: (Role::Follower, vote_reply(false), None);
        by_a_follower_from_an_append_reply: (Role::Follower, matched(0), None);
        by_a_candidate_from_an_append: (Role::Candidate, append((0, 0), vec![], 0), Some(2));
        by_a_candidate_from_a_heartbeat: (Role::Candidate, heartbeat(0), Some(2));
        by_a_candidate_from_a_vote_request: (Role::Candidate, vote(9, 8), None);
        by_a_candidate_from_a_vote_rejection: (Role::Candidate, vote_reply(false), None);
        by_a_candidate_from_an_append_reply: (Role::Candidate, matched(0), None);
        by_a_leader_from_an_append: (Role::Leader, append((0, 0), vec![], 0), Some(2));
        by_a_leader_from_a_heartbeat: (Role::Leader, heartbeat(0), Some(2));
        by_a_leader_from_a_vote_request: (Role::Leader, vote(9, 8), None);
        by_a_leader_from_a_vote_rejection: (Role::Leader, vote_reply(false), None);
        by_a_leader_from_an_append_reply: (Role::Leader, matched(0), None);
    }
}

fn stale_message_changes_no_state(payload: Payload, expects_reply: bool) {
    let mut raft = member(3, 5, &[1, 5]);
    let sent = step(&mut raft, 2, 4, payload);
    assert_eq!((raft.term(), raft.leader(), terms(&raft)), (Term(5), None, vec![1, 5]));
    assert_eq!(!sent.is_empty(), expects_reply, "{sent:?}");
    assert!(sent.iter().all(|message| message.term == Term(5)), "{sent:?}");
}

cases! {
    stale_message_changes_no_state {
        // A deposed leader and a stale pre-candidate are sent the newer term. Other senders get no reply.
        append_gets_a_reply: (append((0, 0), entries(&[4]), 1), true);
        heartbeat_gets_a_reply: (heartbeat(2), true);
        pre_vote_gets_a_reply: (pre_vote(9, 4), true);
        vote_is_ignored: (vote(9, 4), false);
        vote_reply_is_ignored: (vote_reply(true), false);
        append_reply_is_ignored: (matched(2), false);
        timeout_now_is_ignored: (Payload::TimeoutNow, false);
        heartbeat_reply_is_ignored: (heartbeat_reply(ReadRound(1)), false);
    }
}

#[test]
fn members_start_as_followers() {
    let raft = member(3, 5, &[1, 5]);
    assert_eq!((raft.role(), raft.term(), raft.leader()), (Role::Follower, Term(5), None));
}

#[test]
fn leaders_send_heartbeats_every_tick() {
    let mut raft = leader(3, 2, &[1]);
    for _ in 0..3 {
        let to: Vec<u64> = tick(&mut raft, 1)
            .iter()
            .filter(|message| matches!(message.payload, Payload::Heartbeat { .. }))
            .map(|message| message.to.0)
            .collect();
        assert_eq!(to, [2, 3]);
    }
}

#[test]
fn followers_and_candidates_campaign_after_a_timeout() {
    for mut raft in [member_with(config_without_pre_vote(), 3, 1, &[1]), candidate(3, 2, &[1])] {
        let term = raft.term();
        assert_eq!(tick(&mut raft, 9), [], "a campaign must not start before the election timeout");
        tick(&mut raft, 10);
        assert_eq!((raft.role(), raft.term()), (Role::Candidate, Term(term.0 + 1)));
    }
}

#[test]
fn timeouts_are_spread_over_their_whole_range() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..200 {
        let mut raft = member_with(Config { seed, ..config_without_pre_vote() }, 3, 1, &[1]);
        let ticks = (1..).find(|_| !tick(&mut raft, 1).is_empty()).unwrap();
        seen.insert(ticks);
    }
    assert_eq!(seen, (10..20).collect());
}

#[test]
fn members_rarely_time_out_together() {
    let timeout = |seed: u64, id: u64| {
        let config = Config { seed, pre_vote: false, ..Config::new(MemberId(id), seed) };
        let conf_state = ConfState::new((1..=5).map(MemberId), []);
        let mut raft = Raft::new(config, Restored { conf_state, ..Restored::default() }).unwrap();
        (1..).find(|_| !tick(&mut raft, 1).is_empty()).unwrap()
    };
    let collisions = (0..300).filter(|&seed| {
        let mut timeouts: Vec<u32> = (1..=5).map(|id| timeout(seed, id)).collect();
        timeouts.sort_unstable();
        timeouts[0] == timeouts[1]
    });
    let share = collisions.count() as f64 / 300.0;
    assert!(
        share < 0.4,
        "the first two of five members timed out together in a fraction {share} of the runs"
    );
}

fn election_is(voters: u64, replies: &[(u64, bool)], expected: Role) {
    let mut raft = candidate(voters, 2, &[1]);
    for &(from, granted) in replies {
        step(&mut raft, from, 2, vote_reply(granted));
    }
    assert_eq!(raft.role(), expected);
}

cases! {
    election_is {
        won_by_a_single_voter: (1, &[], Role::Leader);
        won_with_two_of_three: (3, &[(2, true)], Role::Leader);
        won_before_a_rejection: (3, &[(2, true), (3, false)], Role::Leader);
        won_after_a_rejection: (3, &[(2, false), (3, true)], Role::Leader);
        won_with_three_of_five: (5, &[(2, true), (3, true)], Role::Leader);
        won_with_three_of_four: (4, &[(2, true), (3, true)], Role::Leader);
        pending_with_one_of_three: (3, &[], Role::Candidate);
        pending_with_two_of_five: (5, &[(2, true)], Role::Candidate);
        pending_with_two_of_four: (4, &[(2, true)], Role::Candidate);
        pending_after_a_duplicated_vote: (5, &[(2, true), (2, true)], Role::Candidate);
        pending_with_a_tie_among_five: (5, &[(2, true), (3, false), (4, false)], Role::Candidate);
        pending_after_a_vote_from_a_non_member: (3, &[(9, true)], Role::Candidate);
        lost_with_two_rejections_of_three: (3, &[(2, false), (3, false)], Role::Follower);
        lost_with_three_rejections_of_five: (5, &[(2, false), (3, false), (4, false)], Role::Follower);
        lost_with_two_rejections_of_four: (4, &[(2, false), (3, false)], Role::Follower);
        lost_although_a_voter_later_grants_its_vote:
            (3, &[(2, false), (2, true), (3, false)], Role::Follower);
    }
}

fn vote_in_one_term(first: u64, second: u64, expected: bool) {
    let mut raft = member(5, 1, &[1]);
    assert_eq!(granted(&step(&mut raft, first, 2, vote(1, 1))), Some(true));
    assert_eq!(granted(&step(&mut raft, second, 2, vote(1, 1))), Some(expected));
    assert_eq!(raft.hard_state().vote, Some(MemberId(first)));
}

cases! {
    vote_in_one_term {
        is_repeated_to_the_same_candidate: (2, 2, true);
        is_denied_to_a_second_candidate: (2, 3, false);
        goes_to_the_first_request: (3, 2, false);
    }
}

fn transfer_vote_request_of_a_newer_term_is_granted(role: Role) {
    let mut raft = match role {
        Role::Follower => member(3, 1, &[1]),
        Role::PreCandidate => {
            let mut raft = member(3, 1, &[1]);
            raft.campaign();
            raft
        }
        Role::Candidate => candidate(3, 2, &[1]),
        Role::Leader => leader(3, 2, &[1]),
    };
    run(&mut raft);
    assert_eq!(raft.role(), role);
    // A vote request that is part of a leader transfer overrides leader stickiness, even on the leader.
    let request = Payload::Vote { last_index: LogIndex(9), last_term: Term(2), transfer: true };
    assert_eq!(granted(&step(&mut raft, 3, 3, request)), Some(true));
    assert_eq!((raft.role(), raft.term()), (Role::Follower, Term(3)));
}

cases! {
    transfer_vote_request_of_a_newer_term_is_granted {
        by_a_follower: (Role::Follower);
        by_a_pre_candidate: (Role::PreCandidate);
        by_a_candidate: (Role::Candidate);
        by_a_leader: (Role::Leader);
    }
}

fn candidate_steps_down(term: u64, payload: Payload) {
    let mut raft = candidate(3, 2, &[1]);
    step(&mut raft, 3, term, payload);
    assert_eq!((raft.role(), raft.leader(), raft.term()), (Role::Follower, Some(MemberId(3)), Term(term)));
}

cases! {
    candidate_steps_down {
        on_an_append_of_its_term: (2, append((1, 1), vec![], 0));
        on_an_append_of_a_newer_term: (3, append((1, 1), vec![], 0));
        on_a_heartbeat_of_its_term: (2, heartbeat(0));
        on_a_heartbeat_of_a_newer_term: (3, heartbeat(0));
        on_a_snapshot_of_its_term: (2, snapshot(5, 1));
    }
}

#[test]
fn second_leader_of_a_term_is_rejected() {
    let second = Message { from: MemberId(2), to: MemberId(1), term: Term(2), payload: heartbeat(0) };
    assert_eq!(leader(3, 2, &[1]).step(second.clone()), Err(StepError::SecondLeader));
    let mut follower = member(3, 2, &[1]);
    step(&mut follower, 3, 2, heartbeat(0));
    assert_eq!(follower.step(second), Err(StepError::SecondLeader));
}

/// §4.2.3: for one election timeout after a message from its leader, a member ignores vote requests and does
/// not adopt their term.
fn leader_stickiness(silent_ticks: u32, request: Payload, is_processed: bool) {
    let mut raft = member(3, 2, &[1]);
    step(&mut raft, 2, 2, heartbeat(0));
    tick(&mut raft, silent_ticks);
    let sent = step(&mut raft, 3, 3, request);
    assert_eq!(granted(&sent).is_some(), is_processed);
}

cases! {
    leader_stickiness {
        applies_just_after_a_heartbeat: (0, vote(9, 2), false);
        applies_until_the_last_tick: (9, vote(9, 2), false);
        applies_to_pre_votes: (9, pre_vote(9, 2), false);
        ends_after_a_timeout: (10, vote(9, 2), true);
        ends_after_a_timeout_for_pre_votes: (10, pre_vote(9, 2), true);
        does_not_apply_to_a_leader_transfer:
            (0, Payload::Vote { last_index: LogIndex(9), last_term: Term(2), transfer: true }, true);
    }
}

fn quorum_check(voters: u64, responding: &[u64], stays_leader: bool) {
    let mut raft = leader(voters, 2, &[1]);
    for _ in 0..30 {
        tick(&mut raft, 1);
        for &from in responding {
            step(&mut raft, from, 2, heartbeat_reply(ReadRound(0)));
        }
    }
    assert_eq!(raft.is_leader(), stays_leader);
}

cases! {
    quorum_check {
        passes_for_a_single_voter: (1, &[], true);
        fails_without_replies: (3, &[], false);
        passes_with_two_of_three: (3, &[3], true);
        fails_with_two_of_four: (4, &[3], false);
        fails_with_two_of_five: (5, &[3], false);
        passes_with_three_of_five: (5, &[3, 4], true);
        ignores_replies_from_non_members: (3, &[8, 9], false);
    }
}

#[test]
fn pre_vote_changes_no_term_or_vote() {
    let mut voter = member(3, 2, &[1]);
    assert_eq!(granted(&step(&mut voter, 2, 3, pre_vote(1, 1))), Some(true));
    assert_eq!((voter.term(), voter.hard_state().vote), (Term(2), None));

    let mut pre_candidate = member(3, 2, &[1]);
    pre_candidate.campaign();
    assert_eq!(pre_candidate.poll_append(), None, "a pre-vote must not cause a write");
    assert_eq!((pre_candidate.role(), pre_candidate.term()), (Role::PreCandidate, Term(2)));
    run(&mut pre_candidate);
    step(&mut pre_candidate, 2, 3, pre_vote_reply(true));
    assert_eq!((pre_candidate.role(), pre_candidate.term()), (Role::Candidate, Term(3)));
}

#[test]
fn rejected_pre_candidate_becomes_a_follower() {
    let mut raft = member(3, 2, &[1]);
    raft.campaign();
    run(&mut raft);
    step(&mut raft, 2, 2, pre_vote_reply(false));
    step(&mut raft, 3, 2, pre_vote_reply(false));
    assert_eq!((raft.role(), raft.term()), (Role::Follower, Term(2)));
}

#[test]
fn only_a_vote_or_a_leader_counts_as_participation() {
    let cases = [
        (pre_vote(1, 1), false),
        (pre_vote_reply(false), false),
        (vote(0, 0), false),
        (vote(1, 1), true),
        (heartbeat(0), true),
        (append((1, 1), vec![], 0), true),
    ];
    for (payload, expected) in cases {
        let mut raft = member(3, 1, &[1]);
        tick(&mut raft, 100);
        step(&mut raft, 2, 2, payload.clone());
        assert_eq!(raft.has_participated(), expected, "{payload:?}");
    }
    assert!(candidate(3, 2, &[1]).has_participated());
}

#[test]
fn pre_vote_for_the_current_term_is_denied_after_a_vote_for_another_candidate() {
    let mut raft = member(3, 1, &[1]);
    step(&mut raft, 2, 2, vote(1, 1));
    assert_eq!(granted(&step(&mut raft, 3, 2, pre_vote(1, 1))), Some(false));
    assert_eq!(granted(&step(&mut raft, 3, 3, pre_vote(1, 1))), Some(true));
}

#[test]
fn unapplied_commands_do_not_delay_a_campaign() {
    let mut raft = member(3, 2, &[1, 2]);
    deliver(&mut raft, 2, 2, heartbeat(2));
    raft.campaign();
    assert_eq!((raft.role(), raft.applied_index()), (Role::PreCandidate, LogIndex(0)));
}

#[test]
fn candidate_that_learns_of_committed_commands_continues_its_election() {
    let mut raft = candidate(3, 2, &[1]);
    step(&mut raft, 2, 2, Payload::VoteReply { granted: true, commit: LogIndex(1), commit_term: Term(1) });
    assert_eq!((raft.role(), raft.term(), raft.commit_index()), (Role::Leader, Term(2), LogIndex(1)));
}
