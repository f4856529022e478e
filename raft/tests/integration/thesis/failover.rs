//! Elections that begin before the election timeout, on evidence that the leader has gone. The thesis has none.

use raft::Evidence::{self, Disconnected, Resigned, Stopped};

use super::helpers::*;

/// Returns the member `id` of five, which has just received a heartbeat from `leader` in term 1.
fn follower(id: u64, leader: u64) -> Raft {
    let conf_state = ConfState::new((1..=5).map(MemberId), []);
    let hard_state = HardState { term: Term(1), ..HardState::default() };
    let restored = Restored { conf_state, hard_state, entries: entries(&[1]), ..Restored::default() };
    let config = Config { election_ticks: 20, ..Config::new(MemberId(id), id) };
    let mut raft = Raft::new(config, restored).unwrap();
    send(&mut raft, (leader, id), 1, heartbeat(0));
    raft
}

fn send(raft: &mut Raft, (from, to): (u64, u64), term: u64, payload: Payload) -> Vec<Message> {
    raft.step(Message { from: MemberId(from), to: MemberId(to), term: Term(term), payload }).unwrap();
    run(raft)
}

/// Reports `evidence` against `leader`, and returns the number of ticks until the member campaigns.
fn ticks_until_campaign(raft: &mut Raft, leader: u64, evidence: Evidence) -> u32 {
    raft.report_leader_loss(MemberId(leader), evidence);
    let mut ticks = 0;
    while raft.role() != Role::PreCandidate {
        tick(raft, 1);
        ticks += 1;
    }
    ticks
}

/// Regression test: when both followers campaigned at once, a write outage of half a second grew to two seconds.
#[test]
fn one_survivor_campaigns_at_once_and_the_others_in_order() {
    for (leader, survivors) in [(1, [2, 3, 4, 5]), (3, [1, 2, 4, 5]), (5, [1, 2, 3, 4])] {
        for evidence in [Stopped, Resigned] {
            let ticks = survivors.map(|id| ticks_until_campaign(&mut follower(id, leader), leader, evidence));
            assert_eq!(ticks, [0, 4, 6, 8], "after {evidence:?} of {leader}");
        }
    }
}

/// Regression test: a proxy that restarted for 0.15 s deposed a healthy leader.
#[test]
fn closed_connection_counts_only_after_half_a_timeout_without_the_leader() {
    assert_eq!(ticks_until_campaign(&mut follower(1, 2), 2, Disconnected), 13);
    let mut raft = follower(1, 2);
    raft.report_leader_loss(MemberId(2), Disconnected);
    assert_eq!(tick(&mut raft, 12), []);
    assert_eq!(step(&mut raft, 3, 2, pre_vote(1, 1)), []);
    step(&mut raft, 2, 1, heartbeat(0));
    assert_eq!(tick(&mut raft, 19), []);
}

#[test]
fn refused_connection_counts_at_once_only_once_in_three_timeouts() {
    for (ticks, expected) in [(59, 13), (60, 0)] {
        let mut raft = follower(1, 2);
        assert_eq!(ticks_until_campaign(&mut raft, 2, Stopped), 0);
        for _ in 0..ticks {
            tick(&mut raft, 1);
            step(&mut raft, 2, 1, heartbeat(0));
        }
        assert_eq!(ticks_until_campaign(&mut raft, 2, Stopped), expected);
    }
}

#[test]
fn evidence_is_ignored_for_other_peers_and_without_pre_vote() {
    assert!(ticks_until_campaign(&mut follower(1, 2), 3, Stopped) >= 20);
    // Without pre-vote, a false alarm would depose a running leader.
    let mut raft = member_with(config_without_pre_vote(), 3, 1, &[1]);
    step(&mut raft, 2, 1, heartbeat(0));
    raft.report_leader_loss(MemberId(2), Stopped);
    assert_eq!(tick(&mut raft, 9), []);
}

#[test]
fn pre_vote_is_held_until_the_voter_has_evidence_of_its_own_and_then_postpones_its_campaign() {
    let mut raft = follower(1, 2);
    assert_eq!(step(&mut raft, 3, 2, pre_vote(1, 1)), []);
    raft.report_leader_loss(MemberId(2), Stopped);
    assert_eq!((granted(&run(&mut raft)), raft.role()), (Some(true), Role::Follower));
    assert_eq!(ticks_until_campaign(&mut raft, 2, Stopped), 10);
}

#[test]
fn held_pre_vote_is_dropped_if_the_leader_lives_on() {
    let mut raft = follower(3, 2);
    send(&mut raft, (1, 3), 2, pre_vote(1, 1));
    tick(&mut raft, 2);
    send(&mut raft, (2, 3), 1, heartbeat(0));
    raft.report_leader_loss(MemberId(2), Stopped);
    assert_eq!(run(&mut raft), []);
}

#[test]
fn voter_with_a_longer_log_refuses_and_campaigns_at_once_unless_it_is_stuck() {
    for (is_stuck, role) in [(false, Role::PreCandidate), (true, Role::Follower)] {
        let mut raft = follower(3, 2);
        raft.set_stuck(is_stuck);
        raft.report_leader_loss(MemberId(2), Stopped);
        assert_eq!(granted(&send(&mut raft, (1, 3), 2, pre_vote(0, 0))), Some(false));
        assert_eq!(raft.role(), role);
    }
}

#[test]
fn stuck_member_waits_for_its_whole_timeout() {
    let mut raft = follower(1, 2);
    raft.set_stuck(true);
    assert!(ticks_until_campaign(&mut raft, 2, Stopped) >= 20);
}

#[test]
fn pre_candidate_yields_to_a_lower_id_or_a_longer_log() {
    for (from, last_index, role) in
        [(1, 1, Role::Follower), (4, 2, Role::Follower), (4, 1, Role::PreCandidate)]
    {
        let mut raft = follower(3, 2);
        raft.campaign();
        assert_eq!(granted(&send(&mut raft, (from, 3), 2, pre_vote(last_index, 1))), Some(true));
        assert_eq!(raft.role(), role);
    }
}

/// Regression test: entries that a dead leader had sent kept arriving, and failover took a whole timeout.
#[test]
fn late_entries_do_not_refute_evidence() {
    let append = || Payload::Append {
        prev_index: LogIndex(1),
        prev_term: Term(1),
        entries: entries(&[1, 1]).split_off(1),
        commit: LogIndex(0),
        round: Default::default(),
    };
    let mut raft = follower(1, 2);
    raft.report_leader_loss(MemberId(2), Disconnected);
    tick(&mut raft, 12);
    send(&mut raft, (2, 1), 1, append());
    tick(&mut raft, 1);
    assert_eq!((raft.last_index(), raft.role()), (LogIndex(2), Role::PreCandidate));

    for (id, role) in [(1, Role::PreCandidate), (3, Role::Follower)] {
        let mut raft = follower(id, 2);
        raft.report_leader_loss(MemberId(2), Stopped);
        send(&mut raft, (2, id), 1, append());
        assert_eq!((raft.last_index(), raft.role(), raft.has_active_leader()), (LogIndex(1), role, false));
        send(&mut raft, (2, id), 1, heartbeat(0));
        send(&mut raft, (2, id), 1, append());
        assert_eq!((raft.last_index(), raft.has_active_leader()), (LogIndex(2), true));
    }
}

#[test]
fn survivor_does_not_wait_for_the_campaign_of_a_disconnected_voter() {
    for (has_returned, ticks) in [(false, 0), (true, 4)] {
        let mut raft = follower(2, 3);
        raft.report_leader_loss(MemberId(1), Disconnected);
        if has_returned {
            raft.report_connected(MemberId(1));
        }
        assert_eq!(ticks_until_campaign(&mut raft, 3, Stopped), ticks);
    }
}

#[test]
fn reachable_quorum_starts_a_pre_vote_only_without_a_leader_or_an_election() {
    let request_count = |raft: &mut Raft| {
        raft.campaign_if_leaderless();
        run(raft).len()
    };
    let mut raft = follower(1, 2);
    assert_eq!(request_count(&mut raft), 0, "the member has a leader");
    raft.campaign();
    run(&mut raft);
    assert_eq!((request_count(&mut raft), raft.term()), (4, Term(1)), "a pre-candidate asks again");
    send(&mut raft, (3, 1), 2, pre_vote(2, 1));
    assert_eq!(request_count(&mut raft), 0, "the member supports another candidate");
}
