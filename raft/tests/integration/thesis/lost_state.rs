//! A member whose log is intact but whose state machine is lost. It counts toward every quorum, applies
//! nothing, and leads only to hand its entries to another voter. The Raft thesis does not cover this case.

use super::helpers::*;

/// The number of ticks after which five election timeouts of any length have passed.
const HANDOVER_TICKS_MAX: u32 = 95;

/// Returns the stored state of one of three voters in term 2, whose entries have the terms in `log_terms`.
fn stored(log_terms: &[u64]) -> Restored {
    Restored {
        hard_state: HardState { term: Term(2), ..HardState::default() },
        conf_state: ConfState::new([1, 2, 3].map(MemberId), []),
        entries: entries(log_terms),
        ..Restored::default()
    }
}

/// Returns member 1 without its state. Its membership includes the changes up to `conf_index`.
fn without_state(restored: Restored, conf_index: u64) -> Raft {
    let mut raft = Raft::new(config_without_pre_vote(), restored).unwrap();
    raft.lose_state(LogIndex(conf_index));
    raft
}

/// Returns a member without its state that has refused its vote to member 2, and has then won term 4.
fn leader_without_state() -> Raft {
    let mut raft = without_state(stored(&[1]), 0);
    step(&mut raft, 2, 3, vote(0, 0));
    tick(&mut raft, HANDOVER_TICKS_MAX);
    step(&mut raft, 3, 4, vote_reply(true));
    assert!(raft.is_leader());
    raft
}

#[test]
fn member_acknowledges_entries_but_applies_none() {
    let mut raft = without_state(stored(&[1]), 0);
    let sent = step(&mut raft, 2, 2, append((1, 1), entries_from(2, &[2]), 2));
    let outcome = AppendOutcome::Matched { index: LogIndex(2) };
    assert_eq!(
        sent[0].payload,
        Payload::AppendReply { outcome, round: ReadRound(0), counts_for_quorum: true }
    );
    assert_eq!((raft.commit_index(), raft.applied_index()), (LogIndex(2), LogIndex(0)));
}

fn campaign(from: u64, request: Payload, expected: Role) {
    let mut raft = without_state(stored(&[1]), 0);
    step(&mut raft, from, 3, request);
    assert_eq!(tick(&mut raft, 49), [], "the intact voters have five election timeouts to elect a leader");
    tick(&mut raft, HANDOVER_TICKS_MAX - 49);
    assert_eq!(raft.role(), expected);
}

cases! {
    campaign {
        follows_a_refused_vote: (2, vote(0, 0), Role::Candidate);
        follows_a_refused_pre_vote: (2, pre_vote(0, 0), Role::Candidate);
        does_not_follow_a_granted_vote: (2, vote(1, 1), Role::Follower);
        does_not_follow_a_granted_pre_vote: (2, pre_vote(1, 1), Role::Follower);
        does_not_follow_the_refusal_of_a_non_member: (9, vote(0, 0), Role::Follower);
    }
}

/// The member may have lost a membership change with its log, and it cannot apply the change again.
#[test]
fn member_whose_log_was_also_corrupt_never_campaigns() {
    let recovering = Some(RecoveryTarget { term: Term(2), index: LogIndex(1) });
    let mut raft = without_state(Restored { recovering, ..stored(&[1]) }, 0);
    step(&mut raft, 2, 2, append((1, 1), vec![], 1));
    tick(&mut raft, 10);
    assert_eq!(granted(&step(&mut raft, 3, 3, vote(0, 0))), Some(false));
    assert_eq!(tick(&mut raft, HANDOVER_TICKS_MAX), []);
}

fn committed_change(added_voter: u64, conf_index: u64, expected: Role) {
    let mut restored = stored(&[1]);
    restored.hard_state.commit = LogIndex(1);
    restored.entries[0].kind = EntryKind::ConfChange;
    restored.entries[0].data = change_of(ConfChangeOp::AddVoter, added_voter).encode();
    let mut raft = without_state(restored, conf_index);
    step(&mut raft, 2, 3, vote(0, 0));
    tick(&mut raft, HANDOVER_TICKS_MAX);
    assert_eq!(raft.role(), expected);
}

cases! {
    committed_change {
        that_is_not_in_effect_prevents_a_campaign: (4, 0, Role::Follower);
        that_the_stored_membership_covers_allows_a_campaign: (4, 1, Role::Candidate);
        that_has_no_effect_allows_a_campaign: (2, 0, Role::Candidate);
    }
}

#[test]
fn leader_transfers_leadership_to_the_candidate_that_it_refused() {
    let mut raft = leader_without_state();
    assert_eq!(raft.propose([Bytes::new()]), Err(ProposeError::Transferring));
    let sent = step(&mut raft, 2, 4, matched(2));
    assert!(
        sent.iter().any(|sent| sent.to == MemberId(2) && sent.payload == Payload::TimeoutNow),
        "{sent:?}"
    );
}

#[test]
fn leader_steps_down_when_its_transfer_times_out() {
    let mut raft = leader_without_state();
    // This reply lets the quorum check pass.
    step(&mut raft, 3, 4, matched(2));
    tick(&mut raft, 9);
    assert!(raft.is_leader());
    tick(&mut raft, 1);
    assert_eq!((raft.role(), raft.term()), (Role::Follower, Term(4)));
}

#[test]
fn snapshot_within_the_log_keeps_the_log_and_replaces_the_membership() {
    let mut raft = without_state(stored(&[1, 2, 2]), 0);
    let conf_state = ConfState::new([1, 2, 3, 4].map(MemberId), []);
    deliver(&mut raft, 2, 2, snapshot_of(2, 2, conf_state.clone()));
    assert!(raft.has_accepted_snapshot_within_log());
    assert_eq!((terms(&raft), raft.conf_state()), (vec![1, 2, 2], &conf_state));
    let write = raft.poll_append().unwrap();
    assert_eq!((write.snapshot, write.conf_state), (None, Some(conf_state)));
}

#[test]
fn snapshot_that_the_log_does_not_contain_replaces_the_log() {
    for index in [2, 5] {
        let mut raft = without_state(stored(&[1, 1, 1]), 0);
        step(&mut raft, 2, 2, snapshot(index, 2));
        assert!(!raft.has_accepted_snapshot_within_log());
        assert_eq!((raft.first_index(), raft.last_index()), (LogIndex(index + 1), LogIndex(index)));
    }
}

#[test]
fn snapshot_of_committed_entries_is_useful_only_without_a_state() {
    let restored = Restored {
        hard_state: HardState { term: Term(2), vote: None, commit: LogIndex(5) },
        applied: LogIndex(3),
        boundary_index: LogIndex(3),
        boundary_term: Term(1),
        entries: entries_from(4, &[1, 1, 1]),
        ..stored(&[])
    };
    let useful =
        |raft: Raft| (1..=6).filter(|&at| !raft.is_snapshot_obsolete(LogIndex(at))).collect::<Vec<_>>();
    assert_eq!(useful(Raft::new(config_without_pre_vote(), restored.clone()).unwrap()), [6]);
    assert_eq!(useful(without_state(restored, 0)), [3, 4, 5, 6], "the log must continue the snapshot");
}

#[test]
fn snapshot_of_a_peer_is_accepted_only_within_an_intact_log_and_changes_nothing_else() {
    let conf_state = ConfState::new([1, 2].map(MemberId), []);
    let meta = |index, term| SnapshotMeta {
        index: LogIndex(index),
        term: Term(term),
        conf_state: conf_state.clone(),
    };
    let accepts = |mut raft: Raft, meta| {
        let state = |raft: &Raft| (raft.hard_state(), terms(raft), raft.conf_state().clone());
        let before = state(&raft);
        raft.accept_peer_snapshot(&meta);
        assert_eq!(state(&raft), before);
        raft.has_accepted_snapshot_within_log()
    };
    let log = || stored(&[1, 2, 2]);
    assert!(accepts(without_state(log(), 0), meta(2, 2)));
    assert!(!accepts(without_state(log(), 0), meta(2, 1)), "the entry is another one");
    assert!(!accepts(without_state(log(), 0), meta(4, 2)), "the log lacks the entry");
    assert!(!accepts(Raft::new(config_without_pre_vote(), log()).unwrap(), meta(2, 2)));
    let recovering = Some(RecoveryTarget { term: Term(2), index: LogIndex(9) });
    assert!(!accepts(without_state(Restored { recovering, ..log() }, 0), meta(2, 2)));
}
