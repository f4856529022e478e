//! Scripted cases in which cluster members have a corrupt WAL.
//!
//! Such a member keeps the entries before the corruption and enters the recovering state. It does not count
//! towards a quorum until the leader has repaired its log. If two of three members are recovering, no leader
//! can be elected.

use std::time::Duration;

use raft::Term;
use sim::cluster;
use sim::world::World;

/// The number of runs. Each corrupts the WAL at a different place.
const SEEDS: u64 = 60;

/// Returns a converged three-member cluster that has served 80 calls.
fn populated_cluster(seed: u64) -> World {
    let mut world = cluster::without_faults(seed);
    world.heal_all().unwrap();
    world.allow_calls(80);
    world.converge().unwrap();
    world
}

#[test]
fn follower_with_a_corrupt_wal_is_repaired_by_the_leader() {
    let (mut recovering, mut harmless) = (0, 0);
    for seed in 0..SEEDS {
        let mut world = populated_cluster(seed);
        let leader = world.leader().unwrap();
        let follower = (leader + 1) % 3;
        world.select_node(follower);
        world.kill();
        world.corrupt_wal();
        // The other members continue to serve before the follower restarts.
        world.allow_calls(10);
        world.run_until_idle().unwrap();
        world.select_node(follower);
        world.open().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        if world.replica().raft().is_recovering() {
            recovering += 1;
        } else {
            harmless += 1;
        }
        world.inspect_all().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
    assert!(recovering > 5 && harmless > 5, "{recovering} runs needed recovery, and {harmless} did not");
}

#[test]
fn member_that_lost_a_file_is_repaired_by_the_others() {
    let mut recovering = 0;
    for seed in 0..SEEDS {
        let mut world = populated_cluster(seed);
        world.select_node(seed as usize % 3);
        world.kill();
        world.lose_file(seed % 4 != 0);
        world.open().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        recovering += u32::from(world.replica().raft().is_recovering());
        world.allow_calls(10);
        world.converge().and_then(|()| world.inspect_all()).unwrap_or_else(|error| panic!("{seed}: {error}"));
    }
    assert!(recovering > 3, "only {recovering} runs needed recovery");
}

#[test]
fn cluster_with_two_corrupt_wals_elects_no_leader() {
    let mut stopped = 0;
    for seed in 0..60 {
        let mut world = populated_cluster(seed);
        for node in 0..3 {
            world.select_node(node);
            world.kill();
        }
        let mut recovering = 0;
        for node in 0..3 {
            world.select_node(node);
            if node > 0 {
                world.corrupt_wal();
            }
            world.open().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            recovering += u32::from(world.replica().raft().is_recovering());
        }
        if recovering < 2 {
            continue;
        }
        stopped += 1;
        // The intact member alone cannot know which entries were committed.
        world.allow_calls(20);
        world.wait(Duration::from_secs(30)).unwrap();
        assert_eq!(world.leader(), None, "seed {seed}");
    }
    assert!(stopped > 2, "only {stopped} runs had two recovering members");
}

/// Before the first checkpoint, only the WAL shows that the cluster has been bootstrapped. A member that
/// loses those entries must not bootstrap again, or it would forget its votes and acknowledgements.
#[test]
fn initial_member_with_corrupt_first_entries_does_not_bootstrap_again() {
    let mut recovering = 0;
    for seed in 0..SEEDS {
        let mut world = cluster::without_faults(seed);
        world.heal_all().unwrap();
        world.converge().unwrap();
        world.select_node(1);
        world.kill();
        world.corrupt_wal();
        world.open().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let raft = world.replica().raft();
        assert!(raft.is_recovering() || raft.term() > Term(1), "seed {seed}: the member bootstrapped again");
        recovering += u32::from(raft.is_recovering());
        world.inspect_all().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
    assert!(recovering > 5, "only {recovering} runs needed recovery");
}
