//! Announcements of the leader's durable index, and commits on followers. The thesis has neither.

use super::helpers::*;

fn durable(index: u64) -> Payload {
    Payload::DurableIndex { index: LogIndex(index) }
}

/// Returns the recipient and the index of each announcement among `messages`.
fn announcements(messages: &[Message]) -> Vec<(u64, u64)> {
    let announcement = |message: &Message| match message.payload {
        Payload::DurableIndex { index } => Some((message.to.0, index.0)),
        _ => None,
    };
    messages.iter().filter_map(announcement).collect()
}

/// Returns the leader of term 2, which has committed its entries 1 and 2.
fn settled_leader(voters: u64) -> Raft {
    let mut raft = leader(voters, 2, &[1]);
    (2..=voters).for_each(|from| drop(step(&mut raft, from, 2, matched(2))));
    raft
}

fn forwarded() -> Payload {
    Payload::Propose { number: 1, kind: EntryKind::Normal, data: vec![Bytes::from("a")] }
}

fn forwarded_entry_is(voters: u64, expected: &[(u64, u64)]) {
    let mut raft = settled_leader(voters);
    raft.apply_conf_change(&change_of(ConfChangeOp::AddLearner, 9));
    deliver(&mut raft, 2, 2, forwarded());
    let before_write: Vec<Message> = std::iter::from_fn(|| raft.poll_message()).collect();
    assert_eq!(announcements(&before_write), []);
    assert_eq!(announcements(&run(&mut raft)), expected);
}

cases! {
    forwarded_entry_is {
        announced_to_the_other_of_two_voters: (2, &[(2, 3)]);
        announced_to_both_followers_of_three_voters: (3, &[(2, 3), (3, 3)]);
        not_announced_with_four_voters: (4, &[]);
    }
}

#[test]
fn entries_of_the_leader_itself_are_not_announced() {
    let mut raft = settled_leader(3);
    raft.propose([Bytes::from("a")]).unwrap();
    assert_eq!(announcements(&run(&mut raft)), []);
}

/// Regression test: one small forwarded write blocked the leader's reads for as long as both followers were behind.
#[test]
fn entry_is_announced_only_if_a_follower_is_about_to_store_it() {
    for (backlog_bytes, ticks, is_acknowledged, expected) in
        [(1_000, 9, false, 2), (1_000, 10, false, 0), (500_000, 0, false, 0), (500_000, 10, true, 2)]
    {
        let mut raft = settled_leader(3);
        raft.propose([Bytes::from(vec![0; backlog_bytes])]).unwrap();
        for _ in 0..ticks {
            tick(&mut raft, 1);
            step(&mut raft, 3, 2, heartbeat_reply(ReadRound(1)));
        }
        if is_acknowledged {
            step(&mut raft, 3, 2, matched(3));
        }
        let sent = step(&mut raft, 2, 2, forwarded());
        assert_eq!(announcements(&sent).len(), expected, "{backlog_bytes} bytes for {ticks} ticks");
    }
}

#[test]
fn read_index_of_a_follower_covers_an_announcement() {
    let mut raft = settled_leader(3);
    step(&mut raft, 2, 2, forwarded());
    let sent = step(&mut raft, 3, 2, Payload::ReadIndex { round: ReadRound(5) });
    assert_eq!(sent[0].payload, Payload::ReadIndexReply { round: ReadRound(5), index: LogIndex(3) });
}

#[test]
fn read_indexes_cover_an_announcement_even_after_announcements_have_stopped() {
    let mut raft = settled_leader(3);
    step(&mut raft, 2, 2, forwarded());
    // A leader of four voters announces nothing.
    raft.apply_conf_change(&change_of(ConfChangeOp::AddVoter, 4));
    run(&mut raft);
    let sent = step(&mut raft, 3, 2, Payload::ReadIndex { round: ReadRound(5) });
    assert_eq!(announcements(&sent), []);

    let round = raft.read_index().unwrap();
    run(&mut raft);
    let sent = [2, 3].map(|from| step(&mut raft, from, 2, heartbeat_reply(round))).concat();
    let reply = Payload::ReadIndexReply { round: ReadRound(5), index: LogIndex(3) };
    assert!(sent.iter().any(|message| message.payload == reply), "{sent:?}");
    assert_eq!((raft.poll_read().unwrap().index, raft.commit_index()), (LogIndex(3), LogIndex(2)));
}

/// A follower of member 2 in term 2 is changed by `prepare`, and receives entries with the given `terms` and
/// an announcement of `announced`, in both orders.
fn follower_commits(voters: u64, prepare: fn(&mut Raft), terms: &[u64], announced: u64, expected: u64) {
    for is_announced_first in [false, true] {
        let mut raft = member(voters, 2, &[]);
        prepare(&mut raft);
        step(&mut raft, 2, 2, heartbeat(0));
        let mut payloads = [append((0, 0), entries(terms), 0), durable(announced)];
        if is_announced_first {
            payloads.reverse();
        }
        payloads.into_iter().for_each(|payload| drop(step(&mut raft, 2, 2, payload)));
        assert_eq!(raft.commit_index(), LogIndex(expected));
    }
}

fn become_learner(raft: &mut Raft) {
    raft.apply_conf_change(&change_of(ConfChangeOp::AddLearner, 1));
}

cases! {
    follower_commits {
        the_announced_entries: (3, |_| (), &[1, 2, 2], 2, 2);
        only_the_entries_that_it_has: (3, |_| (), &[1, 2], 5, 2);
        as_one_of_two_voters: (2, |_| (), &[2], 1, 1);
        nothing_up_to_an_entry_of_an_older_term: (3, |_| (), &[1, 2], 1, 0);
        nothing_as_one_of_four_voters: (4, |_| (), &[2], 1, 0);
        nothing_as_a_learner: (3, become_learner, &[2], 1, 0);
        nothing_while_it_is_recovering: (3, Raft::report_data_loss, &[2], 1, 0);
        nothing_without_its_state: (3, |raft| raft.lose_state(LogIndex(0)), &[2], 1, 0);
    }
}

#[test]
fn follower_commits_only_when_its_own_write_has_completed() {
    let mut raft = member(3, 2, &[]);
    deliver(&mut raft, 2, 2, append((0, 0), entries(&[2]), 0));
    deliver(&mut raft, 2, 2, durable(1));
    assert_eq!(raft.commit_index(), LogIndex(0));
    run(&mut raft);
    assert_eq!(raft.commit_index(), LogIndex(1));
}

#[test]
fn follower_commits_nothing_until_it_has_applied_the_membership_changes_in_its_log() {
    let (mut raft, mut log) = (member(3, 2, &[]), entries(&[2, 2, 2]));
    log[1].kind = EntryKind::ConfChange;
    log[1].data = change_of(ConfChangeOp::AddLearner, 4).encode();
    step(&mut raft, 2, 2, append((0, 0), log, 0));
    step(&mut raft, 2, 2, durable(1));
    assert_eq!(raft.commit_index(), LogIndex(0));
    step(&mut raft, 2, 2, append((3, 2), Vec::new(), 2));
    step(&mut raft, 2, 2, durable(3));
    assert_eq!(raft.commit_index(), LogIndex(3));
}

#[test]
fn announcement_counts_only_from_the_leader_and_only_in_its_term() {
    let mut raft = member(3, 2, &[]);
    step(&mut raft, 2, 2, heartbeat(0));
    step(&mut raft, 2, 2, durable(1));
    step(&mut raft, 3, 3, append((0, 0), entries(&[3]), 0));
    step(&mut raft, 2, 2, durable(1));
    step(&mut raft, 2, 3, durable(1));
    assert_eq!(raft.commit_index(), LogIndex(0));
}
