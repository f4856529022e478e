//! Elections that begin before the election timeout, because all voters have restarted. The thesis has none.

use raft::{ConfChange, ConfChangeOp, MemberId, Role};

use crate::harness::Cluster;

/// Returns a cluster of the voters `1..=count`, in which the last one leads and has committed an entry.
fn serving(count: u64) -> (Cluster, Vec<u64>) {
    let (mut cluster, ids) = (Cluster::empty(), (1..=count).collect::<Vec<_>>());
    cluster.bootstrap_all(&ids);
    cluster.elect(count);
    cluster.propose(count, &["a"]).unwrap();
    cluster.tick_all(2);
    (cluster, ids)
}

/// Reports to each member of `ids` in turn that all running members have connected.
fn connect(cluster: &mut Cluster, ids: &[u64], is_staggered: bool) {
    for &id in ids {
        for peer in cluster.ids().into_iter().filter(|peer| *peer != id) {
            cluster.raft(id).report_connected(MemberId(peer));
            cluster.raft(peer).report_connected(MemberId(id));
        }
        cluster.ids().into_iter().for_each(|id| cluster.observe(id));
        if is_staggered {
            cluster.stabilize();
        }
    }
    cluster.stabilize();
}

#[test]
fn restarted_voters_elect_one_with_the_longest_log_without_a_tick() {
    for (count, is_staggered) in [2, 3, 5].into_iter().flat_map(|count| [(count, false), (count, true)]) {
        for is_longer in [false, true] {
            let (mut cluster, ids) = serving(count);
            if is_longer {
                cluster.isolate(count);
                cluster.propose(count, &["b"]).unwrap();
                cluster.stabilize();
                cluster.heal();
            }
            ids.iter().for_each(|id| cluster.restart(*id));
            connect(&mut cluster, &ids, is_staggered);
            let leader = cluster.leader().unwrap_or_else(|| panic!("no leader:\n{}", cluster.trace));
            assert!(leader == count || !is_longer, "{}", cluster.trace);
        }
    }
}

#[test]
fn restarted_followers_leave_the_leader_in_office_even_if_they_are_a_majority() {
    for (count, restarted) in [(3, 1), (3, 2), (5, 1), (5, 3), (5, 4)] {
        let (mut cluster, ids) = serving(count);
        let term = cluster.raft(count).term();
        ids[..restarted].iter().for_each(|id| cluster.restart(*id));
        connect(&mut cluster, &ids[..restarted], false);
        cluster.tick_all(50);
        assert_eq!((cluster.leader(), cluster.raft(count).term()), (Some(count), term));
    }
}

#[test]
fn majority_elects_only_after_an_election_timeout() {
    for is_connected in [false, true] {
        let (mut cluster, ids) = serving(3);
        let ticks = cluster.config.election_ticks as usize;
        ids.iter().for_each(|id| cluster.restart(*id));
        if is_connected {
            cluster.isolate(3);
        } else {
            cluster.kill(3);
        }
        connect(&mut cluster, &[1, 2], false);
        cluster.tick_all(ticks - 1);
        assert_eq!(cluster.leader(), None);
        // A pre-vote that a silent voter has held up must not postpone the ordinary election.
        cluster.tick_all(if is_connected { 1 } else { ticks });
        assert!(cluster.leader().is_some(), "{}", cluster.trace);
    }
}

#[test]
fn lost_pre_vote_is_repeated_at_the_next_tick() {
    let (mut cluster, ids) = serving(3);
    ids.iter().for_each(|id| cluster.restart(*id));
    cluster.isolate(3);
    connect(&mut cluster, &ids, false);
    cluster.heal();
    cluster.tick_all(1);
    assert!(cluster.leader().is_some(), "{}", cluster.trace);
}

#[test]
fn learner_is_not_awaited() {
    let (mut cluster, ids) = serving(3);
    let change =
        ConfChange { op: ConfChangeOp::AddLearner, member: MemberId(4), context: Default::default() };
    cluster.propose_conf_change(3, &change).unwrap();
    cluster.tick_all(2);
    ids.iter().for_each(|id| cluster.restart(*id));
    connect(&mut cluster, &ids, false);
    assert!(cluster.leader().is_some(), "{}", cluster.trace);
}

#[test]
fn members_that_have_never_had_a_leader_wait_for_their_election_timeout() {
    let (mut cluster, ids) = (Cluster::empty(), [1, 2, 3]);
    cluster.bootstrap_all(&ids);
    ids.iter().for_each(|id| cluster.restart(*id));
    connect(&mut cluster, &ids, false);
    assert!(ids.iter().all(|id| cluster.raft(*id).role() == Role::Follower));
}
