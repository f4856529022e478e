//! Safety (§3.6): the election restriction and the commit rule. This module also checks that forwarded
//! proposals are appended at most once.

use super::helpers::*;

#[test]
fn vote_requests_carry_the_last_entry_and_wait_for_the_write() {
    let mut raft = member_with(config_without_pre_vote(), 3, 4, &[1, 2, 4]);
    raft.campaign();
    assert_eq!(raft.poll_message(), None, "vote requests must wait until the write is durable");
    let sent = run(&mut raft);
    let to: Vec<u64> = sent.iter().map(|message| message.to.0).collect();
    assert_eq!(to, [2, 3]);
    assert!(sent.iter().all(|message| message.term == Term(5) && message.payload == vote(3, 4)), "{sent:?}");
}

fn vote_is(log: &[u64], last: (u64, u64), expected: bool) {
    for request in [vote(last.0, last.1), pre_vote(last.0, last.1)] {
        let mut raft = member(3, 5, log);
        assert_eq!(
            granted(&step(&mut raft, 2, 6, request)),
            Some(expected),
            "voter log {log:?}, candidate's last entry {last:?}"
        );
    }
}

cases! {
    vote_is {
        granted_to_an_equal_log: (&[1], (1, 1), true);
        granted_to_a_longer_log: (&[1], (2, 1), true);
        denied_to_a_shorter_log: (&[1, 1], (1, 1), false);
        granted_to_a_newer_log: (&[1], (1, 2), true);
        granted_to_a_newer_and_longer_log: (&[1], (2, 2), true);
        granted_to_a_newer_but_shorter_log: (&[1, 1], (1, 2), true);
        denied_to_an_older_log: (&[2], (1, 1), false);
        denied_to_an_older_but_longer_log: (&[2], (2, 1), false);
        denied_to_an_older_and_shorter_log: (&[1, 2], (1, 1), false);
        granted_if_both_logs_are_empty: (&[], (0, 0), true);
        denied_to_an_empty_log: (&[1], (0, 0), false);
    }
}

#[test]
fn vote_is_sent_only_after_it_is_durable() {
    let mut raft = member(3, 1, &[1]);
    let message = Message { from: MemberId(2), to: MemberId(1), term: Term(2), payload: vote(1, 1) };
    raft.step(message).unwrap();
    assert_eq!(raft.poll_message(), None);
    let write = raft.poll_append().unwrap();
    assert_eq!((write.hard_state.term, write.hard_state.vote), (Term(2), Some(MemberId(2))));
    assert_eq!(raft.poll_message(), None);
    raft.persisted(write.position);
    assert_eq!(granted(&[raft.poll_message().unwrap()]), Some(true));
}

/// Figure 3.7 of the thesis (figure 8 of the paper): an entry from an earlier term is not committed merely
/// because a majority stores it.
fn counting_replicas(acknowledged: u64, expected: u64) {
    let mut raft = leader(3, 4, &[1, 2]);
    step(&mut raft, 2, 4, matched(acknowledged));
    assert_eq!(raft.commit_index(), LogIndex(expected));
}

cases! {
    counting_replicas {
        does_not_commit_an_entry_of_the_first_term: (1, 0);
        does_not_commit_an_entry_of_an_earlier_term: (2, 0);
        commits_a_current_term_entry_and_all_before_it: (3, 3);
    }
}

#[test]
fn duplicated_forward_is_proposed_once() {
    let propose = |number: u64| {
        let data = vec![Bytes::from_static(b"put")];
        Payload::Propose { number, kind: EntryKind::Normal, data }
    };
    let mut raft = leader(3, 2, &[1]);
    let check = |raft: &mut Raft, from: u64, term: u64, number: u64, last: u64| {
        step(raft, from, term, propose(number));
        assert_eq!(raft.last_index(), LogIndex(last), "{number} from {from} in term {term}");
    };
    check(&mut raft, 2, 2, 1, 3);
    check(&mut raft, 2, 2, 1, 3);
    check(&mut raft, 3, 2, 1, 4);
    check(&mut raft, 2, 2, 3, 5);
    // A message that arrives after a later one is dropped.
    check(&mut raft, 2, 2, 2, 5);
    // Messages from an earlier term or from an unknown member are dropped too.
    check(&mut raft, 2, 1, 4, 5);
    check(&mut raft, 9, 2, 1, 5);
}

#[test]
fn forwards_are_accepted_from_a_process_run_with_lower_numbers() {
    let forwarded = |nonce: u64| {
        let conf_state = ConfState::new((1..=3).map(MemberId), []);
        let hard_state = HardState { term: Term(2), ..HardState::default() };
        let restored = Restored { hard_state, conf_state, ..Restored::default() };
        let mut raft = Raft::new(Config { nonce, ..Config::new(MemberId(1), 3) }, restored).unwrap();
        step(&mut raft, 2, 2, heartbeat(0));
        raft.forward(EntryKind::Normal, vec![Bytes::from_static(b"put")]).unwrap();
        let number = |message: &Message| match message.payload {
            Payload::Propose { number, .. } => Some(number),
            _ => None,
        };
        run(&mut raft).iter().find_map(number).unwrap()
    };
    let mut raft = leader(3, 2, &[1]);
    for (nonce, last_index) in [(9 << 40, 3), (5 << 40, 4), (9 << 40, 4), (5 << 40, 4)] {
        let data = vec![Bytes::from_static(b"put")];
        step(&mut raft, 2, 2, Payload::Propose { number: forwarded(nonce), kind: EntryKind::Normal, data });
        assert_eq!(raft.last_index(), LogIndex(last_index));
    }
}
