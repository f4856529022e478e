//! A member whose committed entries conflict with the leader's log.

use super::helpers::*;

/// Returns a follower that has committed a bootstrap entry and three entries of term 2, and has one more entry.
fn follower() -> Raft {
    let mut raft = member(3, 2, &[1, 2, 2, 2, 2]);
    step(&mut raft, 2, 2, append((5, 2), Vec::new(), 4));
    raft
}

fn heartbeat_at(index: u64, term: u64) -> Payload {
    let index = LogIndex(index);
    Payload::Heartbeat { commit: index, match_index: index, match_term: Term(term), round: ReadRound(0) }
}

fn divergence_is(payload: Payload, expected: Option<u64>) {
    let mut raft = follower();
    let sent = step(&mut raft, 3, 3, payload);
    assert_eq!(raft.diverged_at(), expected.map(LogIndex));
    if expected.is_some() {
        assert_eq!((outcome(&sent), raft.is_recovering()), (None, false));
        step(&mut raft, 2, 4, snapshot(9, 4));
        assert_eq!(terms(&raft), [1, 2, 2, 2, 2]);
    }
}

cases! {
    divergence_is {
        found_before_the_commit_index: (append((3, 3), Vec::new(), 9), Some(3));
        found_at_the_commit_index: (append((4, 3), Vec::new(), 9), Some(4));
        found_among_the_entries: (append((1, 1), entries_from(2, &[2, 3, 3]), 9), Some(3));
        found_in_a_heartbeat: (heartbeat_at(4, 3), Some(4));
        found_in_a_snapshot: (snapshot(4, 3), Some(4));
        not_found_in_uncommitted_entries: (append((3, 2), entries_from(4, &[2, 3]), 9), None);
        not_found_in_a_term_that_the_leader_has_compacted: (heartbeat_at(4, 0), None);
        not_found_in_a_bootstrap_entry: (append((1, 3), Vec::new(), 9), None);
    }
}

#[test]
fn compacted_entries_conflict_only_with_a_later_term() {
    let mut raft = follower();
    step(&mut raft, 3, 3, snapshot(9, 3));
    step(&mut raft, 3, 3, append((2, 2), entries_from(3, &[2]), 9));
    step(&mut raft, 2, 4, append((3, 2), entries_from(4, &[3]), 9));
    assert_eq!(raft.diverged_at(), None);
    assert_eq!(step(&mut raft, 2, 4, append((4, 3), entries_from(5, &[4]), 5)), []);
    assert_eq!(raft.diverged_at(), Some(LogIndex(5)));
}

#[test]
fn conflict_is_never_acknowledged_and_is_reported_once_the_leader_has_committed_it() {
    let mut raft = follower();
    let probe = |commit| append((2, 2), Vec::new(), commit);
    assert_eq!(
        outcome(&step(&mut raft, 3, 3, probe(2))),
        Some(AppendOutcome::Matched { index: LogIndex(2) })
    );
    assert_eq!(step(&mut raft, 3, 3, append((2, 2), entries_from(3, &[3]), 2)), []);
    assert_eq!(step(&mut raft, 3, 3, probe(2)), []);
    let round = raft.read_index().unwrap();
    run(&mut raft);
    step(&mut raft, 3, 3, Payload::ReadIndexReply { round, index: LogIndex(5) });
    assert_eq!((raft.poll_read(), raft.diverged_at()), (None, None));
    step(&mut raft, 3, 3, probe(3));
    assert_eq!(raft.diverged_at(), Some(LogIndex(3)));
}

#[test]
fn conflict_with_a_deposed_leader_ends_with_its_term() {
    let mut raft = follower();
    step(&mut raft, 3, 3, append((2, 2), entries_from(3, &[3]), 2));
    step(&mut raft, 2, 4, append((5, 2), entries_from(6, &[4]), 6));
    assert_eq!((raft.commit_index(), raft.diverged_at()), (LogIndex(6), None));
}

/// Returns one of `voters` that has restarted with the committed entries `terms`, and knows no leader.
fn restarted(voters: u64, terms: &[u64]) -> Raft {
    let commit = LogIndex(terms.len() as u64);
    let restored = Restored {
        hard_state: HardState { term: Term(terms[terms.len() - 1]), vote: None, commit },
        conf_state: ConfState::new((1..=voters).map(MemberId), []),
        entries: entries(terms),
        ..Restored::default()
    };
    Raft::new(Config::new(MemberId(1), 3), restored).unwrap()
}

#[test]
fn term_that_was_used_twice_is_found_where_it_begins() {
    for leader_commit in [3, 9] {
        let mut raft = restarted(3, &[1, 2, 2, 2, 3]);
        let sent = step(&mut raft, 2, 3, append((2, 2), Vec::new(), leader_commit));
        assert_eq!(outcome(&sent), Some(AppendOutcome::Matched { index: LogIndex(2) }));
        step(&mut raft, 2, 3, append((2, 2), entries_from(3, &[3]), leader_commit));
        assert_eq!(raft.diverged_at(), Some(LogIndex(3)));
    }
}

fn term_after_a_rejected_pre_vote_is((commit, commit_term): (u64, u64), expected: u64) {
    let mut raft = restarted(5, &[1, 2, 2, 2]);
    let (commit, commit_term) = (LogIndex(commit), Term(commit_term));
    step(&mut raft, 2, 3, Payload::PreVoteReply { granted: false, commit, commit_term });
    assert_eq!(raft.term(), Term(expected));
}

cases! {
    term_after_a_rejected_pre_vote_is {
        raised_by_a_member_that_has_committed_no_more: ((4, 2), 3);
        kept_without_a_committed_entry_of_the_same_term: ((5, 2), 2);
        kept_without_a_committed_entry_of_a_later_term: ((4, 3), 2);
    }
}

#[test]
fn commit_index_is_confirmed_when_the_leader_has_reached_it() {
    let mut raft = restarted(3, &[1, 2, 2, 2]);
    step(&mut raft, 2, 2, append((4, 2), Vec::new(), 3));
    assert_eq!(raft.confirmed_commit_index(), None);
    step(&mut raft, 2, 2, heartbeat_at(4, 2));
    assert_eq!(raft.confirmed_commit_index(), Some(LogIndex(4)));
}

fn read_is((leader_term, index): (u64, u64), is_served: bool, diverged_at: Option<u64>) {
    let mut raft = restarted(3, &[1, 2, 3, 3]);
    step(&mut raft, 2, leader_term, heartbeat(0));
    let round = raft.read_index().unwrap();
    run(&mut raft);
    step(&mut raft, 2, leader_term, Payload::ReadIndexReply { round, index: LogIndex(index) });
    assert_eq!((raft.poll_read().is_some(), raft.diverged_at()), (is_served, diverged_at.map(LogIndex)));
}

cases! {
    read_is {
        proof_below_the_commit_index: ((3, 3), false, Some(4));
        refused_at_a_committed_entry_of_another_term: ((4, 4), false, None);
        served_at_the_commit_index: ((3, 4), true, None);
        served_above_the_commit_index: ((4, 5), true, None);
    }
}

#[test]
fn read_index_that_was_requested_before_a_commit_proves_nothing() {
    let mut raft = follower();
    let round = raft.read_index().unwrap();
    run(&mut raft);
    step(&mut raft, 2, 2, heartbeat_at(5, 2));
    raft.campaign();
    step(&mut raft, 2, 2, Payload::ReadIndexReply { round, index: LogIndex(4) });
    assert_eq!(raft.diverged_at(), None);
}

#[test]
fn leader_of_an_older_term_stays_and_its_majority_proves_the_divergence() {
    let mut raft = restarted(5, &[1, 2, 4]);
    let sent = step(&mut raft, 2, 3, heartbeat(0));
    let Payload::TermRequest { nonce } = sent[0].payload else { panic!("{sent:?}") };
    assert_eq!((sent.len(), outcome(&sent)), (4, None));
    let report = |nonce, recovering| Payload::TermReport { nonce, last_index: LogIndex(3), recovering };
    for minority in [2, 3, 3, 9] {
        step(&mut raft, minority, 3, report(nonce, false));
    }
    step(&mut raft, 4, 3, report(nonce, true));
    step(&mut raft, 4, 3, report(nonce ^ 1, false));
    step(&mut raft, 5, 4, report(nonce, false));
    assert_eq!(raft.diverged_at(), None);
    step(&mut raft, 4, 3, report(nonce, false));
    assert_eq!(raft.diverged_at(), Some(LogIndex(3)));
}

#[test]
fn vote_counts_only_if_the_candidate_has_what_the_voter_has_committed() {
    for (commit, commit_term, counts) in [(3, 2, true), (3, 3, false), (9, 3, false)] {
        let (commit, commit_term) = (LogIndex(commit), Term(commit_term));
        let mut raft = restarted(3, &[1, 2, 2, 4]);
        raft.campaign();
        step(&mut raft, 2, 5, Payload::PreVoteReply { granted: true, commit, commit_term });
        assert_eq!(raft.role() == Role::Candidate, counts);
        let mut raft = candidate(3, 5, &[1, 2, 2, 4]);
        step(&mut raft, 2, 5, Payload::VoteReply { granted: true, commit, commit_term });
        assert_eq!(raft.is_leader(), counts);
    }
}

#[test]
fn late_rejection_of_a_pre_vote_does_not_end_the_term_of_an_active_leader() {
    for mut raft in [leader(3, 2, &[1]), follower()] {
        step(&mut raft, 3, 4, pre_vote_reply(false));
        assert_eq!((raft.term(), raft.has_active_leader()), (Term(2), true));
    }
}

#[test]
fn leader_that_has_won_its_term_a_second_time_confirms_no_read_of_a_suspended_follower() {
    let mut raft = follower();
    let before = raft.read_index().unwrap();
    run(&mut raft);
    raft.report_connected(MemberId(2));
    assert_eq!(raft.confirmed_commit_index(), None);
    let after = raft.read_index().unwrap();
    run(&mut raft);
    for (round, diverged_at) in [(before, None), (after, Some(LogIndex(4)))] {
        step(&mut raft, 2, 2, Payload::ReadIndexReply { round, index: LogIndex(2) });
        assert_eq!((raft.poll_read(), raft.diverged_at()), (None, diverged_at));
    }
}
