//! Recovery of a member that does not know how much it has lost, the detection of such a loss, and the limit
//! on term increases. The Raft thesis does not cover these cases.

use raft::StepError;

use super::helpers::*;

const NONCE: u64 = 77;

/// Returns member 1 of `voters` with an empty log, after an unknown loss.
fn wiped(voters: u64) -> Raft {
    let mut raft = member_with(Config { nonce: NONCE, ..Config::new(MemberId(1), 3) }, voters, 0, &[]);
    raft.report_data_loss();
    run(&mut raft);
    raft
}

fn report(last_index: u64) -> Payload {
    Payload::TermReport { nonce: NONCE, last_index: LogIndex(last_index), recovering: false }
}

fn awaited(raft: &Raft) -> Vec<u64> {
    raft.awaited_voters().iter().map(|voter| voter.0).collect()
}

#[test]
fn only_a_response_to_this_process_run_counts_as_a_report() {
    let mut raft = wiped(3);
    let stale = Payload::TermReport { nonce: NONCE + 1, last_index: LogIndex(1), recovering: false };
    step(&mut raft, 3, 2, stale);
    step(&mut raft, 3, 2, pre_vote(1, 2));
    step(&mut raft, 2, 2, report(1));
    step(&mut raft, 2, 2, append((0, 0), entries(&[2]), 1));
    assert!(raft.is_recovering());
    let sent = tick(&mut raft, 1);
    assert_eq!(sent.iter().map(|message| message.to.0).collect::<Vec<_>>(), [3]);

    step(&mut raft, 3, 1, report(0));
    step(&mut raft, 2, 2, append((1, 2), vec![], 1));
    assert!(!raft.is_recovering());
    assert_eq!(raft.hard_state().vote, Some(MemberId(2)), "the member must not vote again in this term");
}

#[test]
fn leader_of_a_term_below_a_reported_one_does_not_end_recovery() {
    let mut raft = wiped(3);
    step(&mut raft, 2, 2, report(1));
    step(&mut raft, 3, 3, report(1));
    step(&mut raft, 2, 2, append((0, 0), entries(&[2]), 1));
    assert!(raft.is_recovering());
    step(&mut raft, 3, 3, append((0, 0), entries(&[2]), 1));
    assert!(raft.is_recovering(), "the log has no entry of the leader's term yet");
    step(&mut raft, 3, 3, append((1, 2), entries_from(2, &[3]), 1));
    assert!(!raft.is_recovering());
}

#[test]
fn recovery_needs_the_uncommitted_entries_that_the_leader_reported() {
    let mut raft = wiped(3);
    step(&mut raft, 2, 2, report(3));
    step(&mut raft, 3, 2, report(1));
    step(&mut raft, 2, 2, append((0, 0), entries(&[2, 2]), 1));
    assert!(raft.is_recovering(), "an acknowledgement of entry 3 may still be in the network");
    step(&mut raft, 2, 2, append((2, 2), entries_from(3, &[2]), 1));
    assert!(!raft.is_recovering());
}

#[test]
fn report_of_a_recovering_voter_counts_only_if_every_majority_has_an_intact_voter() {
    for (voters, expected) in [(3, vec![2]), (4, vec![]), (5, vec![])] {
        let mut raft = wiped(voters);
        step(
            &mut raft,
            2,
            0,
            Payload::TermReport { nonce: NONCE, last_index: LogIndex(0), recovering: true },
        );
        (3..=voters).for_each(|voter| drop(step(&mut raft, voter, 2, report(1))));
        assert_eq!(awaited(&raft), expected, "{voters} voters");
    }
}

#[test]
fn report_after_a_recovery_replaces_the_earlier_report_permanently() {
    let recovering = Payload::TermReport { nonce: NONCE, last_index: LogIndex(0), recovering: true };
    let mut raft = wiped(3);
    step(&mut raft, 3, 2, report(1));
    for (payload, expected) in [(recovering.clone(), vec![2]), (report(1), vec![]), (recovering, vec![])] {
        step(&mut raft, 2, 2, payload);
        assert_eq!(awaited(&raft), expected);
    }
}

#[test]
fn leader_elected_after_its_report_ends_recovery_with_an_entry_of_its_term() {
    let mut raft = wiped(3);
    step(&mut raft, 2, 2, report(5));
    step(&mut raft, 3, 2, report(1));
    step(&mut raft, 2, 3, append((0, 0), entries(&[3]), 0));
    assert!(!raft.is_recovering(), "the end of the log that was reported in term 2 is out of date");
}

/// A change that the member has not applied may add a voter whose term it has not asked for.
fn unapplied_entry(kind: EntryKind, op: ConfChangeOp, delays_recovery: bool) {
    let mut raft = wiped(3);
    step(&mut raft, 2, 2, report(1));
    step(&mut raft, 3, 2, report(1));
    let entry = Entry { term: Term(2), index: LogIndex(1), kind, data: change_of(op, 4).encode() };
    step(&mut raft, 2, 2, append((0, 0), vec![entry], 0));
    assert_eq!(raft.is_recovering(), delays_recovery);
}

cases! {
    unapplied_entry {
        that_adds_a_voter_delays_recovery: (EntryKind::ConfChange, ConfChangeOp::AddVoter, true);
        that_removes_a_member_delays_recovery: (EntryKind::ConfChange, ConfChangeOp::Remove, true);
        that_updates_a_member_does_not_delay_recovery: (EntryKind::ConfChange, ConfChangeOp::Update, false);
        that_only_resembles_a_change_does_not_delay_recovery:
            (EntryKind::Normal, ConfChangeOp::AddVoter, false);
    }
}

#[test]
fn recovery_waits_for_an_installed_membership_that_includes_the_member() {
    for (voters, ends) in [(1..=3, true), (2..=3, false)] {
        let mut raft = wiped(3);
        step(&mut raft, 2, 2, report(5));
        step(&mut raft, 3, 2, report(5));
        step(&mut raft, 2, 2, snapshot_of(5, 2, ConfState::new(voters.map(MemberId), [])));
        assert!(raft.is_recovering(), "the snapshot is not installed yet");
        raft.applied(LogIndex(5));
        step(&mut raft, 2, 2, append((5, 2), vec![], 5));
        assert_eq!(!raft.is_recovering(), ends, "{:?}", raft.conf_state());
    }
}

#[test]
fn term_request_is_answered_in_any_term_and_changes_no_term() {
    for term in [0, 5, 9] {
        let sent = step(&mut member(3, 5, &[1, 5]), 2, term, Payload::TermRequest { nonce: NONCE });
        assert_eq!(sent, [Message { from: MemberId(1), to: MemberId(2), term: Term(5), payload: report(2) }]);
    }
}

fn heartbeat_that_names(match_index: u64, match_term: u64, (is_lost, commit): (bool, u64)) {
    let mut raft = member(3, 3, &[1, 2]);
    let (match_index, match_term) = (LogIndex(match_index), Term(match_term));
    step(
        &mut raft,
        2,
        3,
        Payload::Heartbeat { commit: match_index, match_index, match_term, round: ReadRound(1) },
    );
    assert_eq!((raft.has_unknown_loss(), raft.commit_index().0), (is_lost, commit));
}

cases! {
    heartbeat_that_names {
        a_stored_entry_commits_it: (2, 2, (false, 2));
        an_entry_beyond_the_log_proves_a_loss: (3, 3, (true, 0));
        an_entry_of_another_term_proves_a_loss: (2, 3, (true, 0));
        a_compacted_entry_beyond_the_log_proves_a_loss: (3, 0, (true, 0));
        a_compacted_entry_within_the_log_commits_nothing: (2, 0, (false, 0));
    }
}

#[test]
fn leader_steps_down_when_it_learns_of_its_own_loss() {
    let mut raft = leader(3, 2, &[1]);
    raft.report_data_loss();
    assert_eq!((raft.is_leader(), raft.leader(), awaited(&raft)), (false, None, vec![2, 3]));
}

#[test]
fn delayed_reply_from_before_a_loss_does_not_make_later_replies_count() {
    let mut raft = leader(3, 2, &[1]);
    let outcome = AppendOutcome::Matched { index: LogIndex(2) };
    step(&mut raft, 2, 2, Payload::AppendReply { outcome, round: ReadRound(0), counts_for_quorum: false });
    step(&mut raft, 2, 2, matched(1));
    assert_eq!(raft.commit_index(), LogIndex(0));
    step(&mut raft, 2, 2, matched(2));
    assert_eq!(raft.commit_index(), LogIndex(2), "the same index counts once the follower has recovered");
}

#[test]
fn read_confirmation_for_another_process_run_is_ignored() {
    let mut raft = member_with(Config { nonce: NONCE, ..Config::new(MemberId(1), 3) }, 3, 2, &[1]);
    step(&mut raft, 2, 2, heartbeat(0));
    let own = raft.read_index().unwrap();
    run(&mut raft);
    for round in [own.0 - 2, own.0 - 1, own.0 + 1].map(ReadRound) {
        step(&mut raft, 2, 2, Payload::ReadIndexReply { round, index: LogIndex(1) });
        assert_eq!(raft.poll_read(), None, "round {round}");
    }
}

#[test]
fn no_message_raises_the_term_by_more_than_2_to_the_32() {
    let rejection = Payload::PreVoteReply { granted: false, commit: LogIndex(0), commit_term: Term(0) };
    for payload in [heartbeat(0), snapshot(9, 2), matched(1), vote(9, 2), rejection, report(1)] {
        let mut raft = member(3, 2, &[1]);
        let (from, to, term) = (MemberId(2), MemberId(1), Term(3 + (1 << 32)));
        let message = Message { from, to, term, payload };
        assert_eq!(raft.step(message.clone()), Err(StepError::TermTooHigh { term }));
        assert_eq!(raft.term(), Term(2));
        assert_eq!(raft.step(Message { term: Term(term.0 - 1), ..message }), Ok(()));
        assert_eq!(raft.term(), Term(term.0 - 1));
    }
}

#[test]
fn member_without_a_term_of_its_own_joins_a_cluster_in_any_term() {
    let mut after_stale_message = wiped(3);
    step(&mut after_stale_message, 3, 2, heartbeat(0));
    for mut raft in [member(3, 0, &[]), wiped(3), after_stale_message] {
        step(&mut raft, 2, 1 << 40, heartbeat(0));
        assert_eq!(raft.term(), Term(1 << 40));
    }
}

#[test]
fn member_in_the_last_valid_term_does_not_campaign() {
    let mut raft = member(1, 1 << 62, &[1]);
    tick(&mut raft, 50);
    assert_eq!(raft.term(), Term(1 << 62));
}

#[test]
fn former_leader_does_not_report_a_log_that_a_crash_may_have_shortened() {
    let reported = |raft: &mut Raft| {
        step(raft, 2, 2, Payload::TermRequest { nonce: 1 }).iter().find_map(|message| match message.payload {
            Payload::TermReport { last_index, .. } => Some(last_index),
            _ => None,
        })
    };
    let mut raft = leader(3, 2, &[1]);
    assert_eq!(reported(&mut raft), Some(LogIndex(2)));
    tick(&mut raft, 10);
    assert_eq!((raft.role(), raft.term()), (Role::Follower, Term(2)));
    assert_eq!(reported(&mut raft), Some(LogIndex(1 << 62)));
}
