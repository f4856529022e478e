//! Scripted cases in which the disks of a three-member cluster stall or fill up.
//!
//! Corrupt files are covered in `recovering.rs` and `repair.rs`. `sim --disk-faults` injects the same faults
//! at random.

use std::time::Duration;

use engine::request::AlarmKind;
use engine::types::MemberId;
use sim::call::FIRST_MEMBER_ID;
use sim::cluster;
use sim::coverage::CoveragePoint;
use sim::world::World;
use storage::disk::Owner;

/// Returns a converged three-member cluster that has served 80 calls.
fn populated_cluster(seed: u64) -> World {
    let mut world = cluster::without_faults(seed);
    world.membership.enabled = true;
    world.heal_all().unwrap();
    world.allow_calls(80);
    world.converge().unwrap();
    world
}

#[test]
fn leader_with_a_stalled_disk_commits_through_its_followers() {
    let mut world = populated_cluster(1);
    let leader = world.leader().unwrap();
    world.select_node(leader);
    // The leader resigns. As a follower it needs its disk, so the stall must end for the cluster to converge.
    world.stall_disk(Duration::from_secs(40));
    world.allow_calls(50);
    world.wait(Duration::from_secs(30)).unwrap();
    assert!(world.is_idle(), "calls are blocked by the leader's stalled disk");
    assert!(world.coverage().count(CoveragePoint::CommitBeforeOwnDisk) > 0);
    world.heal_all().unwrap();
    world.inspect_all().unwrap();
}

#[test]
fn follower_with_a_full_disk_does_not_block_writes_and_catches_up_later() {
    let mut world = populated_cluster(2);
    let one = (1..3).find(|node| Some(*node) != world.leader()).unwrap();
    world.select_node(one);
    world.fill_disk(0);
    world.allow_calls(400);
    world.run_until_idle().unwrap();
    world.heal_all().unwrap();
    world.inspect_all().unwrap();
    assert!(world.coverage().count(CoveragePoint::DiskFull) > 0);
}

/// A leader with a full disk can still append to its preallocated WAL space. It must transfer leadership
/// anyway, or it eventually raises the NOSPACE alarm and blocks writes for the whole cluster.
#[test]
fn leader_with_a_full_disk_transfers_leadership_without_raising_an_alarm() {
    for seed in 3..23 {
        let mut world = populated_cluster(seed);
        let leader = world.leader().unwrap();
        if leader == 0 {
            continue;
        }
        world.select_node(leader);
        world.fill_disk(0);
        // Almost nothing is written in the rounds during which a client's NOSPACE alarm is active.
        for _ in 0..20 {
            world.allow_calls(600);
            world.wait(Duration::from_secs(10)).unwrap();
            if world.leader() == Some(leader) && world.leader_replica().space().is_disk_full() {
                // A full leader first waits for an election timeout.
                world.wait(Duration::from_secs(2)).unwrap();
            }
            if world.leader() != Some(leader) {
                break;
            }
            // The node may remain the leader only while its preallocated space is sufficient, or nothing grows.
            let replica = world.leader_replica();
            assert!(
                !replica.space().is_disk_full() || replica.store().has_alarm(AlarmKind::NoSpace),
                "seed {seed}: the node is still leader while out of space"
            );
        }
        assert!(world.leader().is_some_and(|now| now != leader), "seed {seed}: leadership did not move");
        let raised: Vec<u64> = world.leader_replica().store().alarms().map(|(member, _)| member.0).collect();
        // Clients occasionally raise an alarm with the ID of the first member.
        assert!(
            raised.iter().all(|member| *member == FIRST_MEMBER_ID),
            "seed {seed}: the alarms of {raised:?} block all writes"
        );
        world.allow_calls(0);
        world.heal_all().unwrap();
        world.inspect_all().unwrap();
    }
}

/// If both followers are out of space, nothing can be committed. The alarm must be raised even though the
/// leader has free space.
#[test]
fn full_disks_on_both_followers_raise_the_alarm() {
    let mut raised = 0;
    for seed in 3..13 {
        let mut world = populated_cluster(seed);
        let leader = world.leader().unwrap();
        for node in (0..3).filter(|node| *node != leader) {
            world.select_node(node);
            world.fill_disk(0);
        }
        world.allow_calls(600);
        world.wait(Duration::from_secs(60)).unwrap();
        // In some runs the preallocated space is sufficient, and no alarm is needed.
        raised += world
            .leader_replica()
            .store()
            .alarms()
            .filter(|(member, _)| *member != MemberId(FIRST_MEMBER_ID))
            .count();
        world.allow_calls(0);
        world.heal_all().unwrap();
        world.inspect_all().unwrap();
    }
    assert!(raised > 0);
}

/// If all members are out of space, each new leader has already been waiting for space for a long time. It
/// must not pass leadership on to the next member indefinitely.
#[test]
fn leadership_is_stable_when_all_disks_are_full() {
    for seed in 3..13 {
        let mut world = populated_cluster(seed);
        let before = world.leader_replica().raft().term().0;
        for node in 0..3 {
            world.select_node(node);
            world.fill_disk(0);
        }
        world.allow_calls(600);
        world.wait(Duration::from_secs(60)).unwrap();
        let term = world.leader_replica().raft().term().0;
        assert!(term <= before + 4, "seed {seed}: the term rose from {before} to {term}");
        world.allow_calls(0);
        world.heal_all().unwrap();
        world.inspect_all().unwrap();
    }
}

/// Returns a cluster, and the node that has just been started and needs a snapshot.
fn cluster_with_snapshot_receiver() -> (World, usize) {
    let mut world = cluster::without_faults(3);
    world.settings_mut().retain_no_entries();
    world.settings_mut().checkpoint_every_entry();
    world.heal_all().unwrap();
    world.allow_calls(20);
    world.converge().unwrap();
    let node = (world.leader().unwrap() + 1) % 3;
    world.select_node(node);
    world.kill();
    world.allow_calls(200);
    world.run_until_idle().unwrap();
    // The leader keeps the entries until the follower has been silent for an election timeout.
    world.wait(Duration::from_millis(1_200)).unwrap();
    world.select_node(node);
    world.open().unwrap();
    (world, node)
}

/// Once Raft has accepted a snapshot, the member cannot refuse it any more. Its mark in the WAL and its commit must get
/// the space of the reserve.
#[test]
fn accepted_snapshot_is_committed_although_the_disk_fills_up() {
    for owner in [Owner::Wal, Owner::Incoming] {
        let (mut world, node) = cluster_with_snapshot_receiver();
        world.use_copy_on_write_disks(0);
        let is_installing =
            |world: &World| world.replica_of(node).is_some_and(|one| one.mode().is_installing());
        world.run_until(is_installing).unwrap();
        world.select_node(node);
        while !world.disk().in_flight().iter().any(|one| one.token.owner == owner) {
            world.step().unwrap();
            world.select_node(node);
        }
        world.fill_disk(0);
        world.trace.lines = Some(Vec::new());
        world.wait(Duration::from_secs(1)).unwrap();
        let lines = world.trace.lines.take().unwrap();
        let position = |text| lines.iter().position(|line| line.contains(text));
        let steps = ["no storage space", "remove reserve", "closes its replica"].map(position);
        assert!(steps[0].is_some() && steps.is_sorted(), "{owner:?}: {steps:?}");
        world.heal_all().unwrap();
        world.inspect_all().unwrap();
    }
}

#[test]
fn snapshot_transfer_restarts_when_the_receiver_restarts() {
    let mut restarted_transfers = 0;
    for events in 0..50 {
        let (mut world, node) = cluster_with_snapshot_receiver();
        // Kill the receiver at some point of the transfer, and restart it.
        let chunks_sent = |world: &World| world.coverage().count(CoveragePoint::SnapshotChunkSent);
        let chunks_before = chunks_sent(&world);
        world.run_until(|world| chunks_sent(world) > chunks_before).unwrap();
        for _ in 0..events {
            world.step().unwrap();
        }
        world.select_node(node);
        world.kill();
        world.open().unwrap();
        world.inspect_all().unwrap_or_else(|error| panic!("killed after {events} events: {error}"));
        restarted_transfers += world.coverage().count(CoveragePoint::SnapshotRestarted);
    }
    assert!(restarted_transfers > 5, "only {restarted_transfers} of 50 runs restarted a transfer");
}

/// In this seed, a read that stalled in the fault phase is still pending when the members have the same log.
#[test]
fn member_is_inspected_only_after_its_stalled_operations() {
    cluster::run_with_disk_faults(20_852_000_075).unwrap();
}

/// In this seed, a candidate of term 3 is paused while the leader of term 4 commits entries of term 2.
#[test]
fn late_winner_of_an_election_may_lack_entries_that_a_later_term_has_committed() {
    cluster::run_with_disk_faults(20_847_000_028).unwrap();
}
