//! Log compaction and snapshots (chapter 5). The scenario files cover complete transfers of snapshots.

use raft::{EntryRead, ProgressState};

use super::helpers::*;

/// Returns the leader of three voters in term 2. It has applied entries 1 to 4, which member 3 has not
/// acknowledged, and it retains no entries for slow followers.
fn leader_with_applied_entries() -> Raft {
    let mut raft = leader_with(Config { kept_entries_max: 0, ..config_without_pre_vote() }, 3, 2, &[1, 1, 1]);
    step(&mut raft, 2, 2, matched(4));
    raft
}

/// Returns a leader that has compacted entries 1 to 4 and has requested a snapshot for member 3.
fn leader_with_a_snapshot_request() -> Raft {
    let mut raft = leader_with_applied_entries();
    raft.compact(LogIndex(4));
    step(&mut raft, 3, 2, rejection(3, 0));
    assert_eq!(raft.poll_snapshot_request(), Some(MemberId(3)));
    raft
}

#[test]
fn snapshot_is_sent_only_by_the_leader_to_a_follower_that_can_use_it() {
    let is_sent = |raft: &mut Raft, to: u64, index: u64| {
        let conf_state = raft.conf_state().clone();
        let meta = SnapshotMeta { index: LogIndex(index), term: Term(2), conf_state };
        let has_begun = raft.begin_snapshot(MemberId(to), meta);
        assert_eq!(run(raft).len(), usize::from(has_begun));
        has_begun
    };
    let mut raft = leader_with_a_snapshot_request();
    assert!(!is_sent(&mut raft, 2, 4), "member 2 needs no snapshot");
    assert!(!is_sent(&mut raft, 3, 3), "the entry after the snapshot is compacted");
    assert!(is_sent(&mut raft, 3, 4));

    let mut deposed = leader_with_a_snapshot_request();
    step(&mut deposed, 2, 3, heartbeat(0));
    assert!(!is_sent(&mut deposed, 3, 4));
}

#[test]
fn acknowledgement_ends_the_wait_for_a_snapshot_only_if_the_next_entry_is_in_the_log() {
    for (index, expected) in [(3, ProgressState::Snapshot), (4, ProgressState::Replicate)] {
        let mut raft = leader_with_a_snapshot_request();
        step(&mut raft, 3, 2, matched(index));
        assert_eq!(raft.status().followers[1].state, expected, "after acknowledging {index}");
        assert_eq!(raft.poll_snapshot_request(), None, "after acknowledging {index}");
    }
}

#[test]
fn follower_that_needs_a_snapshot_is_not_a_transfer_candidate() {
    let raft = leader_with_a_snapshot_request();
    assert_eq!(raft.transfer_candidates().collect::<Vec<_>>(), [(MemberId(2), 0)]);
}

#[test]
fn compaction_retains_the_entries_after_a_snapshot_in_transit() {
    let mut raft = leader_with_applied_entries();
    raft.compact_retaining(LogIndex(4), LogIndex(2));
    assert_eq!(raft.first_index(), LogIndex(3));
}

/// Returns a leader that has evicted entries 1 to 4, and its request to read them for member 3.
fn leader_with_a_read() -> (Raft, EntryRead) {
    let config = Config { memory_bytes: 0, append_bytes_max: 1, ..config_without_pre_vote() };
    let mut raft = leader_with(config, 3, 2, &[1, 1, 1]);
    step(&mut raft, 2, 2, matched(4));
    raft.evict(LogIndex(0));
    assert_eq!((raft.memory_bytes(), terms(&raft)), (0, vec![1, 1, 1, 2]));
    step(&mut raft, 3, 2, rejection(3, 1));
    assert_eq!(raft.poll_entry_read(), None, "a probe needs no entries");
    step(&mut raft, 3, 2, matched(1));
    let read = raft.poll_entry_read().unwrap();
    assert_eq!((read.first, read.last, raft.poll_entry_read()), (LogIndex(2), LogIndex(4), None));
    (raft, read)
}

#[test]
fn evicted_entries_are_read_in_pieces_and_sent_only_by_a_leader() {
    let (mut raft, read) = leader_with_a_read();
    assert!(raft.entries_read(read, entries_from(2, &[1, 1])));
    assert_eq!(run(&mut raft).len(), 2);
    assert_eq!(raft.poll_entry_read().map(|read| read.first), Some(LogIndex(4)));

    let (mut deposed, read) = leader_with_a_read();
    step(&mut deposed, 2, 3, heartbeat(0));
    assert!(deposed.entries_read(read, entries_from(2, &[1, 1])));
    assert_eq!(run(&mut deposed), []);
}

#[test]
fn read_that_fails_or_differs_from_the_log_leads_to_a_snapshot() {
    for wrong in [Vec::new(), entries_from(3, &[1]), entries_from(2, &[1, 1, 1])] {
        let (mut raft, read) = leader_with_a_read();
        assert!(!raft.entries_read(read, wrong));
        assert_eq!((run(&mut raft), raft.poll_snapshot_request()), (Vec::new(), Some(MemberId(3))));
    }
}

#[test]
fn follower_does_not_apply_or_campaign_until_its_snapshot_is_installed() {
    let mut raft = member(3, 2, &[1]);
    step(&mut raft, 2, 2, snapshot(5, 2));
    step(&mut raft, 2, 2, append((5, 2), entries_from(6, &[2]), 6));
    assert_eq!(tick(&mut raft, 20), []);
    assert_eq!((raft.commit_index(), raft.applied_index()), (LogIndex(6), LogIndex(0)));

    raft.applied(LogIndex(5));
    tick(&mut raft, 1);
    assert_eq!((raft.role(), raft.applied_index()), (Role::PreCandidate, LogIndex(6)));
}
