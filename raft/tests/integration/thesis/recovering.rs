//! Recovery of a member that has lost acknowledged data. It stores entries, but does not vote or count toward
//! a quorum until it has reached its recovery target. The thesis does not cover this case.
//!
//! "The thesis" is Ongaro's Raft thesis, "Consensus: Bridging Theory and Practice" (2014).

use super::helpers::*;

#[test]
fn recovering_member_does_not_vote_read_or_count_until_it_catches_up() {
    let restored = Restored {
        hard_state: HardState { term: Term(2), ..HardState::default() },
        conf_state: ConfState::new([1, 2, 3].map(MemberId), []),
        entries: entries(&[1]),
        recovering: Some(RecoveryTarget { term: Term(2), index: LogIndex(3) }),
        ..Restored::default()
    };
    let mut raft = Raft::new(Config::new(MemberId(1), 3), restored).unwrap();
    raft.campaign();
    assert_eq!(tick(&mut raft, 50), []);
    assert_eq!(granted(&step(&mut raft, 2, 3, vote(9, 2))), None);
    assert_eq!(raft.read_index(), Err(ReadError::Recovering));

    let counts = |sent: &[Message]| match sent[..] {
        [Message { payload: Payload::AppendReply { counts_for_quorum, .. }, .. }] => counts_for_quorum,
        _ => panic!("{sent:?}"),
    };
    assert!(
        !counts(&step(&mut raft, 2, 3, append((1, 1), entries_from(2, &[2, 2]), 2))),
        "entry 3 is not known to be committed yet"
    );
    assert!(counts(&step(&mut raft, 2, 3, append((3, 2), vec![], 3))));
    assert_eq!(granted(&step(&mut raft, 3, 4, vote(9, 3))), None, "leader stickiness applies again");
}

#[test]
fn acknowledgements_of_a_recovering_follower_do_not_commit() {
    let mut raft = leader(3, 2, &[1]);
    let outcome = AppendOutcome::Matched { index: LogIndex(2) };
    step(&mut raft, 2, 2, Payload::AppendReply { outcome, round: ReadRound(0), counts_for_quorum: false });
    assert_eq!(raft.commit_index(), LogIndex(0));
    step(&mut raft, 2, 2, Payload::AppendReply { outcome, round: ReadRound(0), counts_for_quorum: true });
    assert_eq!(raft.commit_index(), LogIndex(2));
}

/// Returns member 1 of three in `term`, recovering with the given log. `target` is the term and index that it
/// may have acknowledged.
fn after_data_loss(term: u64, log: &[u64], target: (u64, u64)) -> Raft {
    let restored = Restored {
        hard_state: HardState { term: Term(term), ..HardState::default() },
        conf_state: ConfState::new([1, 2, 3].map(MemberId), []),
        entries: entries(log),
        recovering: Some(RecoveryTarget { term: Term(target.0), index: LogIndex(target.1) }),
        ..Restored::default()
    };
    Raft::new(Config { check_quorum: false, ..Config::new(MemberId(1), 3) }, restored).unwrap()
}

/// Regression test: the lost vote may have gone to a candidate other than the term's leader, so the member
/// must not vote again in that term.
#[test]
fn recovered_member_does_not_vote_again_in_the_same_term() {
    let mut raft = after_data_loss(3, &[1, 1], (3, 2));
    step(&mut raft, 2, 3, append((2, 1), vec![], 2));
    assert!(!raft.status().recovering);
    assert_eq!(raft.hard_state().vote, Some(MemberId(2)), "a vote for the leader must be recorded");

    let (hard_state, conf_state) = (raft.hard_state(), raft.conf_state().clone());
    let restored = Restored { hard_state, conf_state, entries: entries(&[1, 1]), ..Restored::default() };
    let mut restarted = Raft::new(Config::new(MemberId(1), 3), restored).unwrap();
    assert_eq!(granted(&step(&mut restarted, 3, 3, vote(2, 1))), Some(false));
    assert_eq!(granted(&step(&mut restarted, 3, 4, vote(2, 1))), Some(true));
}

/// Regression test: losing a write can restore an older entry at an index where the member had acknowledged a
/// different one.
#[test]
fn heartbeat_does_not_commit_stale_entries_exposed_by_corruption() {
    let mut raft = after_data_loss(3, &[1, 1, 2], (3, 4));
    step(&mut raft, 2, 3, heartbeat(4));
    assert_eq!(raft.commit_index(), LogIndex(0));
    step(&mut raft, 2, 3, append((2, 1), entries_from(3, &[3, 3]), 4));
    assert_eq!((raft.commit_index(), terms(&raft)), (LogIndex(4), vec![1, 1, 3, 3]));
}

fn recovery(term: u64, payload: Payload, ends: bool) {
    let mut raft = after_data_loss(2, &[1, 1], (3, 4));
    step(&mut raft, 2, term, payload);
    assert_eq!(!raft.status().recovering, ends);
}

cases! {
    recovery {
        ends_when_log_and_commit_reach_the_target: (3, append((2, 1), entries_from(3, &[3, 3]), 4), true);
        continues_if_only_the_log_reaches_the_target: (3, append((2, 1), entries_from(3, &[3, 3]), 3), false);
        continues_if_only_the_leader_commit_reaches_the_target:
            (3, append((2, 1), entries_from(3, &[3]), 9), false);
        continues_in_a_term_before_the_target: (2, append((2, 1), entries_from(3, &[2, 2]), 4), false);
        ends_with_a_snapshot_beyond_the_target: (3, snapshot(5, 3), true);
        continues_after_a_snapshot_before_the_target: (3, snapshot(3, 2), false);
        continues_after_a_heartbeat: (3, heartbeat(4), false);
        // The leader of a later term has every entry committed before, and its commit index covers them once
        // it has committed in its own term.
        ends_with_a_committed_entry_of_a_later_term: (4, append((2, 1), entries_from(3, &[4]), 3), true);
        continues_if_a_later_leader_commits_only_older_entries:
            (4, append((2, 1), entries_from(3, &[3, 4]), 3), false);
        ends_with_a_snapshot_of_a_later_term: (4, snapshot(3, 4), true);
    }
}

fn recovering_member(payload: Payload, term: u64, expected: bool) {
    let mut raft = after_data_loss(2, &[1, 1], (3, 4));
    assert_eq!(!step(&mut raft, 2, term, payload).is_empty(), expected);
}

cases! {
    recovering_member {
        replies_to_appends: (append((2, 1), vec![], 2), 2, true);
        replies_to_heartbeats: (heartbeat(2), 2, true);
        replies_to_snapshots: (snapshot(3, 2), 2, true);
        ignores_vote_requests: (vote(9, 2), 3, false);
        ignores_pre_vote_requests: (pre_vote(9, 2), 3, false);
        ignores_timeout_now: (Payload::TimeoutNow, 2, false);
    }
}

/// Regression test: the match index from before the corruption prevented the follower's repair until the term
/// ended.
#[test]
fn leader_lowers_the_match_index_of_a_recovering_follower() {
    let mut raft = leader(3, 2, &[1]);
    step(&mut raft, 2, 2, matched(2));
    raft.propose([Bytes::from_static(b"a")]).unwrap();
    run(&mut raft);
    step(&mut raft, 2, 2, matched(3));
    let lost =
        AppendOutcome::Rejected { prev_index: LogIndex(3), hint_index: LogIndex(1), hint_term: Term(1) };
    let sent = step(
        &mut raft,
        2,
        2,
        Payload::AppendReply { outcome: lost, round: ReadRound(0), counts_for_quorum: false },
    );
    let from = |message: &Message| match &message.payload {
        Payload::Append { prev_index, entries, .. } => Some((prev_index.0, entries.len())),
        _ => None,
    };
    assert_eq!(sent.iter().find_map(from), Some((1, 2)));
    // A similar rejection from a follower that is not recovering is treated as stale.
    let mut raft = leader(3, 2, &[1]);
    step(&mut raft, 2, 2, matched(2));
    let old =
        AppendOutcome::Rejected { prev_index: LogIndex(2), hint_index: LogIndex(1), hint_term: Term(1) };
    let sent = step(
        &mut raft,
        2,
        2,
        Payload::AppendReply { outcome: old, round: ReadRound(0), counts_for_quorum: true },
    );
    assert_eq!(sent, []);
}

/// Returns the reply with which a recovering follower acknowledges the log up to `index`.
fn matched_while_recovering(index: u64) -> Payload {
    let outcome = AppendOutcome::Matched { index: LogIndex(index) };
    Payload::AppendReply { outcome, round: ReadRound(0), counts_for_quorum: false }
}

#[test]
fn only_the_leader_reports_a_follower_as_recovering() {
    let mut raft = leader(3, 2, &[1]);
    step(&mut raft, 2, 2, matched_while_recovering(1));
    assert_eq!([2, 3, 9].map(|id| raft.is_follower_recovering(MemberId(id))), [true, false, false]);
    step(&mut raft, 3, 3, heartbeat(0));
    assert!(!raft.is_follower_recovering(MemberId(2)));
}

#[test]
fn acknowledgement_of_a_recovering_follower_frees_its_window() {
    let mut raft = leader_with(Config { inflight_bytes_max: 1, ..config_without_pre_vote() }, 3, 2, &[]);
    step(&mut raft, 2, 2, matched_while_recovering(1));
    for _ in 0..2 {
        raft.propose([Bytes::new()]).unwrap();
        run(&mut raft);
    }
    let sent = step(&mut raft, 2, 2, matched_while_recovering(2));
    assert!(
        matches!(&sent[..], [Message { payload: Payload::Append { entries, .. }, .. }] if entries.len() == 1),
        "{sent:?}"
    );
}

#[test]
fn entry_commits_when_a_follower_that_had_acknowledged_it_has_recovered() {
    let mut raft = leader(5, 2, &[1]);
    step(&mut raft, 2, 2, matched(2));
    step(&mut raft, 2, 2, matched_while_recovering(2));
    step(&mut raft, 3, 2, matched(2));
    assert_eq!(raft.commit_index(), LogIndex(0));
    step(&mut raft, 2, 2, matched(2));
    assert_eq!(raft.commit_index(), LogIndex(2));
}
