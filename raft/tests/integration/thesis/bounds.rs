//! Limits on in-flight messages and on memory, and the rejection of malformed messages. The thesis does not
//! specify these; they complement the pipelining of §10.2.1.

use super::helpers::*;

#[test]
fn window_limits_unacknowledged_appends() {
    let mut config = config_without_pre_vote();
    config.inflight_bytes_max = 2 * Config::APPEND_OVERHEAD_BYTES;
    let mut raft = member_with(config, 3, 1, &[]);
    raft.campaign();
    run(&mut raft);
    step(&mut raft, 2, 2, vote_reply(true));
    step(&mut raft, 2, 2, matched(1));
    let to_second = |sent: Vec<Message>| sent.into_iter().filter(|message| message.to == MemberId(2)).count();
    let propose = |raft: &mut Raft| {
        raft.propose([Bytes::from_static(b"a")]).unwrap();
        to_second(run(raft))
    };
    assert_eq!([propose(&mut raft), propose(&mut raft), propose(&mut raft)], [1, 1, 0]);
    assert_eq!(raft.status().followers[0].inflight_count, 2);
    let sent = step(&mut raft, 2, 2, matched(2));
    assert!(to_second(sent) >= 1, "an acknowledgement must free space in the window");
}

#[test]
fn default_window_holds_thousands_of_small_appends() {
    let mut raft = leader(3, 2, &[]);
    step(&mut raft, 2, 2, matched(1));
    for _ in 0..10_000 {
        raft.propose([Bytes::from_static(&[0; 1_000])]).unwrap();
        run(&mut raft);
    }
    assert_eq!(raft.status().followers[0].inflight_count, 10_000);
}

#[test]
fn follower_whose_wal_waits_commits_without_acknowledging_and_holds_few_replies() {
    let mut raft = member(3, 1, &[1]);
    for index in 2..=6_000 {
        deliver(&mut raft, 2, 1, append((index - 1, 1), entries_from(index, &[1]), index));
        let position = raft.poll_append().unwrap().position;
        assert_eq!((raft.commit_index().0, raft.poll_message()), (index, None));
        if index % 2_000 == 0 {
            raft.persisted(raft::LogPosition(position.0 - 1));
            let early: Vec<_> = std::iter::from_fn(|| raft.poll_message()).collect();
            assert!(early.len() <= 1_024, "{} replies were held", early.len());
            raft.persisted(position);
            assert_eq!(outcome(&run(&mut raft)), Some(AppendOutcome::Matched { index: LogIndex(index) }));
        }
    }
}

#[test]
fn uncommitted_bytes_are_bounded_and_one_entry_always_fits() {
    let mut config = config_without_pre_vote();
    config.uncommitted_bytes_max = 200;
    let mut raft = member_with(config, 3, 1, &[]);
    raft.campaign();
    run(&mut raft);
    step(&mut raft, 2, 2, vote_reply(true));
    step(&mut raft, 2, 2, matched(1));
    let mut entries = (0..10).map(|_| Bytes::from(vec![0; 1_000]));
    let proposed = raft.propose(&mut entries).unwrap();
    assert_eq!(proposed.first, proposed.last, "one entry is accepted although it exceeds the limit");
    assert_eq!(entries.len(), 9, "the remaining entries stay in the iterator");
    assert_eq!(raft.propose(&mut entries), Err(ProposeError::TooManyRequests));
    run(&mut raft);
    step(&mut raft, 2, 2, matched(2));
    assert!(raft.propose(&mut entries).is_ok(), "committing must release the quota");
}

#[test]
fn committed_entries_hold_quota_until_durable_on_the_leader() {
    let mut config = config_without_pre_vote();
    config.uncommitted_bytes_max = 200;
    let mut raft = member_with(config, 3, 1, &[]);
    raft.campaign();
    run(&mut raft);
    step(&mut raft, 2, 2, vote_reply(true));
    step(&mut raft, 2, 2, matched(1));
    raft.propose([Bytes::from(vec![0; 1_000])]).unwrap();
    let (to, from) = (MemberId(1), MemberId(2));
    raft.step(Message { from, to, term: Term(2), payload: matched(2) }).unwrap();
    raft.step(Message { from: MemberId(3), to, term: Term(2), payload: matched(2) }).unwrap();
    assert_eq!((raft.commit_index(), raft.durable_index()), (LogIndex(2), LogIndex(1)));
    assert_eq!(raft.propose([Bytes::new()]), Err(ProposeError::TooManyRequests));
    run(&mut raft);
    assert!(raft.propose([Bytes::new()]).is_ok(), "completing the write must release the quota");
}

#[test]
fn proposals_are_rejected_beyond_the_apply_gap() {
    let mut config = config_without_pre_vote();
    config.apply_gap_max = 10;
    let mut raft = member_with(config, 1, 1, &[]);
    raft.campaign();
    run(&mut raft);
    let commit = |raft: &mut Raft, count: usize| {
        let result = raft.propose((0..count).map(|_| Bytes::new()));
        if let Some(write) = raft.poll_append() {
            raft.persisted(write.position);
        }
        result.map(|_| ())
    };
    let propose_nothing = |raft: &mut Raft| raft.propose([]).map(|_| ());
    commit(&mut raft, 10).unwrap();
    assert_eq!(propose_nothing(&mut raft), Ok(()), "a gap equal to the limit is allowed");
    commit(&mut raft, 1).unwrap();
    assert_eq!(propose_nothing(&mut raft), Err(ProposeError::TooManyRequests));
    run(&mut raft);
    assert_eq!(propose_nothing(&mut raft), Ok(()));
}

/// Regression test: with etcd's limit of 5,000, one committed batch from 10,000 clients caused the next batch
/// to be rejected.
#[test]
fn default_apply_gap_allows_consecutive_batches_of_ten_thousand() {
    let mut raft = member_with(config_without_pre_vote(), 1, 1, &[]);
    raft.campaign();
    run(&mut raft);
    for _ in 0..2 {
        raft.propose((0..10_000).map(|_| Bytes::new())).unwrap();
        let write = raft.poll_append().unwrap();
        raft.persisted(write.position);
    }
}

#[test]
fn batch_ends_when_it_exactly_fills_the_quota() {
    // An empty entry counts as 24 bytes.
    let mut raft = leader_with(Config { uncommitted_bytes_max: 48, ..config_without_pre_vote() }, 3, 2, &[]);
    step(&mut raft, 2, 2, matched(1));
    assert_eq!(raft.pending_bytes(), 0);
    let proposed = raft.propose(vec![Bytes::new(); 3]).unwrap();
    assert_eq!((proposed.first, proposed.last, raft.pending_bytes()), (LogIndex(2), LogIndex(3), 48));
}

#[test]
fn follower_does_not_forward_beyond_the_apply_gap() {
    let mut raft = member_with(Config { apply_gap_max: 2, ..config_without_pre_vote() }, 3, 2, &[1, 1, 1]);
    for (commit, expected) in [(2, Ok(())), (3, Err(ProposeError::TooManyRequests))] {
        deliver(&mut raft, 2, 2, heartbeat(commit));
        assert_eq!(raft.forward(EntryKind::Normal, vec![Bytes::new()]), expected, "{commit} unapplied");
    }
}

#[test]
fn leader_queues_at_most_1024_forwarded_messages_during_a_transfer() {
    let mut raft = leader_with(Config { check_quorum: false, ..config_without_pre_vote() }, 3, 2, &[]);
    raft.transfer(MemberId(2)).unwrap();
    for number in 1..=1025 {
        let data = vec![Bytes::new()];
        deliver(&mut raft, 3, 2, Payload::Propose { number, kind: EntryKind::Normal, data });
    }
    // The transfer times out, and the queued proposals follow the leader's no-op entry.
    tick(&mut raft, 10);
    assert_eq!(raft.last_index(), LogIndex(1 + 1024));
}

#[test]
fn acknowledgement_beyond_the_leader_log_is_ignored() {
    let mut raft = leader(3, 2, &[1]);
    step(&mut raft, 2, 2, matched(3));
    assert_eq!((raft.matched(MemberId(2)), raft.commit_index()), (Some(LogIndex(0)), LogIndex(0)));
}

fn invalid_message_is_rejected(change: fn(&mut Message), expected: StepError) {
    let mut raft = member(3, 2, &[1]);
    let payload = append((1, 1), entries_from(2, &[2, 2]), 0);
    let mut message = Message { from: MemberId(2), to: MemberId(1), term: Term(2), payload };
    change(&mut message);
    assert_eq!(raft.step(message), Err(expected));
    assert_eq!((raft.poll_append(), raft.poll_message(), raft.leader()), (None, None, None));
}

fn add_malformed_conf_change(message: &mut Message) {
    let entry = Entry { kind: EntryKind::ConfChange, ..entries_from(2, &[2])[0].clone() };
    message.payload = append((1, 1), vec![entry], 0);
}

cases! {
    invalid_message_is_rejected {
        if_addressed_to_another_member: (|m| m.to = MemberId(3), StepError::Misdelivered);
        if_sent_by_the_receiver: (|m| m.from = MemberId(1), StepError::Misdelivered);
        if_the_sender_id_is_zero: (|m| m.from = MemberId(0), StepError::Misdelivered);
        if_the_term_is_out_of_range: (|m| m.term = Term(u64::MAX), StepError::TermTooHigh { term: Term(u64::MAX) });
        if_the_index_is_out_of_range:
            (|m| m.payload = append((u64::MAX, 1), vec![], 0), StepError::Malformed);
        if_entries_leave_a_gap:
            (|m| m.payload = append((1, 1), entries_from(3, &[2]), 0), StepError::Malformed);
        if_terms_decrease:
            (|m| m.payload = append((1, 1), entries_from(2, &[2, 1]), 0), StepError::Malformed);
        if_an_entry_has_a_later_term:
            (|m| m.payload = append((1, 1), entries_from(2, &[3]), 0), StepError::Malformed);
        if_prev_term_is_a_later_term: (|m| m.payload = append((1, 3), vec![], 0), StepError::Malformed);
        if_the_match_index_is_out_of_range: (|m| m.payload = matched(u64::MAX), StepError::Malformed);
        if_the_hint_index_is_out_of_range: (|m| m.payload = rejection(1, u64::MAX), StepError::Malformed);
        if_a_conf_change_is_malformed: (add_malformed_conf_change, StepError::Malformed);
        if_the_snapshot_has_a_later_term: (|m| m.payload = snapshot(5, 3), StepError::Malformed);
        if_the_snapshot_has_no_voters:
            (|m| m.payload = snapshot_of(5, 1, ConfState::default()), StepError::Malformed);
    }
}
