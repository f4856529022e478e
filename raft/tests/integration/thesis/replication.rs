//! Log replication (§3.5).

use super::helpers::*;
use crate::harness::{Cluster, Disk};

#[test]
fn leader_sends_entries_before_writing_them() {
    let mut raft = leader(3, 2, &[1]);
    step(&mut raft, 2, 2, matched(2));
    step(&mut raft, 3, 2, matched(2));
    raft.propose([Bytes::from_static(b"a")]).unwrap();
    // The messages are ready before the write is even polled, so the network and the disk work in parallel.
    let sent: Vec<Message> = std::iter::from_fn(|| raft.poll_message()).collect();
    let expected = |to: u64| {
        let entry = Entry {
            term: Term(2),
            index: LogIndex(3),
            kind: EntryKind::Normal,
            data: Bytes::from_static(b"a"),
        };
        let payload = Payload::Append {
            prev_index: LogIndex(2),
            prev_term: Term(2),
            entries: vec![entry],
            commit: LogIndex(2),
            round: ReadRound(1),
        };
        Message { from: MemberId(1), to: MemberId(to), term: Term(2), payload }
    };
    assert_eq!(sent, [expected(2), expected(3)]);
    assert_eq!(raft.poll_append().unwrap().entries.len(), 1);
}

fn entry_is(voters: u64, acks: &[u64], expected: bool) {
    let mut raft = leader(voters, 2, &[1]);
    (2..=voters).for_each(|from| drop(step(&mut raft, from, 2, matched(2))));
    raft.propose([Bytes::from_static(b"a")]).unwrap();
    run(&mut raft);
    acks.iter().for_each(|&from| drop(step(&mut raft, from, 2, matched(3))));
    assert_eq!(raft.commit_index() == LogIndex(3), expected);
}

cases! {
    entry_is {
        committed_by_a_single_voter: (1, &[], true);
        not_committed_by_one_of_two: (2, &[], false);
        committed_by_two_of_two: (2, &[2], true);
        not_committed_by_one_of_three: (3, &[], false);
        committed_by_two_of_three: (3, &[2], true);
        committed_by_three_of_three: (3, &[2, 3], true);
        not_committed_by_two_of_four: (4, &[2], false);
        committed_by_three_of_four: (4, &[2, 4], true);
        not_committed_by_two_of_five: (5, &[2], false);
        not_committed_by_a_duplicated_reply: (5, &[2, 2], false);
        committed_by_three_of_five: (5, &[2, 3], true);
        committed_by_five_of_five: (5, &[2, 3, 4, 5], true);
        not_committed_by_non_members: (3, &[8, 9], false);
    }
}

#[test]
fn followers_can_commit_an_entry_before_it_is_durable_on_the_leader() {
    let mut raft = leader(3, 2, &[1]);
    step(&mut raft, 2, 2, matched(2));
    raft.propose([Bytes::from_static(b"a")]).unwrap();
    let write = raft.poll_append().unwrap();
    for (from, commit) in [(2, 2), (3, 3)] {
        let message = Message { from: MemberId(from), to: MemberId(1), term: Term(2), payload: matched(3) };
        raft.step(message).unwrap();
        assert_eq!(raft.commit_index(), LogIndex(commit), "after the reply from member {from}");
    }
    raft.persisted(write.position);
}

#[test]
fn entries_of_earlier_terms_commit_with_one_of_the_current_term() {
    for log in [&[][..], &[2], &[1, 2], &[1, 1, 2]] {
        let mut raft = leader(3, 3, log);
        assert_eq!(raft.commit_index(), LogIndex(0));
        let last = log.len() as u64 + 1;
        step(&mut raft, 2, 3, matched(last));
        assert_eq!(raft.applied_index(), LogIndex(last), "{log:?}");
    }
}

fn follower_commits(log: &[u64], payload: Payload, commit: u64) {
    let mut raft = member(3, 2, log);
    step(&mut raft, 2, 2, payload);
    assert_eq!(raft.commit_index(), LogIndex(commit));
}

cases! {
    follower_commits {
        up_to_the_leader_commit: (&[1], append((1, 1), entries_from(2, &[2, 2]), 2), 2);
        no_further_than_the_last_new_entry: (&[1], append((1, 1), entries_from(2, &[2, 2]), 9), 3);
        // Entries after those in the message are not known to match the leader's log, and may still be
        // replaced.
        no_further_than_prev_index_on_an_empty_append: (&[1, 1, 1], append((1, 1), vec![], 3), 1);
        no_further_than_the_last_entry_in_the_message:
            (&[1, 1, 1], append((1, 1), entries_from(2, &[1]), 3), 2);
        nothing_when_it_rejects: (&[1, 1], append((2, 2), vec![], 2), 0);
        on_a_heartbeat: (&[1, 1], heartbeat(2), 2);
        no_further_than_its_last_entry_on_a_heartbeat: (&[1, 1], heartbeat(7), 2);
    }
}

fn rejected(prev: u64, hint: (u64, u64)) -> AppendOutcome {
    let (hint_index, hint_term) = (LogIndex(hint.0), Term(hint.1));
    AppendOutcome::Rejected { prev_index: LogIndex(prev), hint_index, hint_term }
}

fn stored(index: u64) -> AppendOutcome {
    AppendOutcome::Matched { index: LogIndex(index) }
}

fn consistency_check(prev: (u64, u64), expected: AppendOutcome) {
    let mut raft = member(3, 5, &[1, 2, 2]);
    assert_eq!(outcome(&step(&mut raft, 2, 5, append(prev, vec![], 0))), Some(expected));
}

cases! {
    consistency_check {
        // The follower acknowledges only the prefix that was compared, and not the entries after it.
        passes_at_index_zero: ((0, 0), stored(0));
        passes_at_the_first_entry: ((1, 1), stored(1));
        passes_in_the_middle: ((2, 2), stored(2));
        passes_at_the_last_entry: ((3, 2), stored(3));
        rejects_an_older_term: ((2, 1), rejected(2, (1, 1)));
        rejects_an_older_term_at_the_end: ((3, 1), rejected(3, (1, 1)));
        rejects_a_newer_term: ((3, 4), rejected(3, (3, 2)));
        rejects_a_missing_entry: ((4, 4), rejected(4, (3, 2)));
        rejects_an_index_far_beyond_the_log: ((9, 1), rejected(9, (1, 1)));
    }
}

fn received_suffix(prev: (u64, u64), sent: &[u64], after: &[u64], written: &[u64], truncated: Option<u64>) {
    let mut raft = member(3, 4, &[1, 2]);
    let payload = append(prev, entries_from(prev.0 + 1, sent), 0);
    raft.step(Message { from: MemberId(2), to: MemberId(1), term: Term(4), payload }).unwrap();
    assert_eq!(terms(&raft), after);
    let write = raft.poll_append();
    let (entries, from) = write.map_or_else(Default::default, |write| (write.entries, write.truncate_from));
    assert_eq!(entries.iter().map(|entry| entry.term.0).collect::<Vec<_>>(), written);
    assert_eq!(from, truncated.map(LogIndex));
}

cases! {
    received_suffix {
        is_added: ((2, 2), &[3], &[1, 2, 3], &[3], None);
        that_conflicts_is_replaced: ((1, 1), &[3, 4], &[1, 3, 4], &[3, 4], Some(2));
        that_repeats_a_prefix_is_not_written: ((0, 0), &[1], &[1, 2], &[], None);
        that_repeats_the_whole_log_is_not_written: ((0, 0), &[1, 2], &[1, 2], &[], None);
        that_is_partly_known_is_partly_written: ((0, 0), &[1, 2, 4], &[1, 2, 4], &[4], None);
        that_conflicts_from_the_beginning_replaces_all: ((0, 0), &[3], &[3], &[3], Some(1));
        after_a_mismatched_entry_is_rejected: ((2, 1), &[3], &[1, 2], &[], None);
    }
}

/// Figure 3.6 of the thesis (figure 7 of the paper): the leader makes any follower's log identical to its
/// own.
fn leader_repairs_a_log(log: &[u64]) {
    let leader_log = [1, 1, 1, 4, 4, 5, 5, 6, 6, 6];
    let mut cluster = Cluster::empty();
    let disk = |log: &[u64]| Disk {
        hard_state: HardState { term: Term(7), ..HardState::default() },
        conf_state: ConfState::new([1, 2, 3].map(MemberId), []),
        entries: entries(log),
        ..Disk::default()
    };
    cluster.start(1, disk(&leader_log));
    cluster.start(2, disk(log));
    // Member 3 has an empty log, so it always provides the vote that member 1 needs.
    cluster.start(3, disk(&[]));
    // With a longer log, member 2 would otherwise campaign as soon as it has refused.
    cluster.raft(2).set_stuck(true);
    cluster.raft(1).campaign();
    cluster.stabilize();
    let expected = terms(&cluster.nodes[&1].raft);
    assert!(cluster.nodes[&1].raft.is_leader() && expected.ends_with(&[6, 8]), "{}", cluster.trace);
    for id in [2, 3] {
        assert_eq!(terms(&cluster.nodes[&id].raft), expected, "{}", cluster.trace);
        assert_eq!(cluster.nodes[&id].disk.entries, cluster.nodes[&1].disk.entries);
    }
}

cases! {
    leader_repairs_a_log {
        a_with_one_entry_missing: (&[1, 1, 1, 4, 4, 5, 5, 6, 6]);
        b_with_many_entries_missing: (&[1, 1, 1, 4]);
        c_with_one_extra_entry: (&[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6]);
        d_with_extra_entries_of_a_later_term: (&[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7]);
        e_with_missing_and_extra_entries: (&[1, 1, 1, 4, 4, 4, 4]);
        f_with_terms_unknown_to_the_leader: (&[1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3]);
        that_is_already_identical: (&[1, 1, 1, 4, 4, 5, 5, 6, 6, 6]);
        that_is_empty: (&[]);
    }
}

#[test]
fn late_or_duplicated_append_does_not_truncate_the_log() {
    let mut raft = member(3, 2, &[1]);
    step(&mut raft, 2, 2, append((1, 1), entries_from(2, &[2, 2, 2]), 3));
    let late = step(&mut raft, 2, 2, append((1, 1), entries_from(2, &[2]), 2));
    assert_eq!(
        outcome(&late),
        Some(AppendOutcome::Matched { index: LogIndex(3) }),
        "committed entries are known to match"
    );
    assert_eq!((terms(&raft), raft.commit_index()), (vec![1, 2, 2, 2], LogIndex(3)));
}

/// Regression test: the reply to a message from an older term acknowledges index 0 without comparing logs.
/// The leader must not conclude that the follower it is probing has an empty log.
#[test]
fn reply_to_an_older_term_does_not_move_the_probe() {
    let mut raft = leader(3, 4, &[1, 1, 1]);
    assert_eq!(step(&mut raft, 3, 4, matched(0)), []);
    let probe =
        |raft: &Raft| raft.status().followers.iter().find(|peer| peer.id == MemberId(3)).cloned().unwrap();
    assert_eq!((probe(&raft).state, probe(&raft).next_index), (raft::ProgressState::Probe, LogIndex(4)));
    step(&mut raft, 3, 4, matched(3));
    assert_eq!(probe(&raft).state, raft::ProgressState::Replicate);
}

#[test]
fn only_the_leader_reports_match_indexes() {
    let mut raft = leader(3, 2, &[1]);
    step(&mut raft, 2, 2, matched(2));
    assert_eq!([2, 3, 9].map(|id| raft.matched(MemberId(id))), [Some(LogIndex(2)), Some(LogIndex(0)), None]);
    step(&mut raft, 3, 3, heartbeat(0));
    assert_eq!(raft.matched(MemberId(2)), None);
}
