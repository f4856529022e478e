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
fn compacted_entries_are_not_compared() {
    let mut raft = follower();
    step(&mut raft, 3, 3, snapshot(9, 3));
    step(&mut raft, 3, 3, append((2, 2), entries_from(3, &[2]), 9));
    assert_eq!(raft.diverged_at(), None);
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
    step(&mut raft, 3, 3, Payload::ReadIndexReply { round, index: LogIndex(3) });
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
