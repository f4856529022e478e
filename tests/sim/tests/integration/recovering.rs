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
const PLACES: u64 = 60;

/// Returns a converged three-member cluster that has served 80 calls.
fn busy(seed: u64) -> World {
    let mut world = cluster::calm(seed);
    world.make_peace().unwrap();
    world.let_clients(80);
    world.agree().unwrap();
    world
}

#[test]
fn follower_with_a_corrupt_wal_is_repaired_by_the_leader() {
    let (mut recovering, mut harmless) = (0, 0);
    for seed in 0..PLACES {
        let mut world = busy(seed);
        let leader = world.leader().unwrap();
        let one = (leader + 1) % 3;
        world.stand_at(one);
        world.kill();
        world.rot_log();
        // The other members continue to serve before the follower restarts.
        world.let_clients(10);
        world.run_until_quiet().unwrap();
        world.stand_at(one);
        world.open().unwrap_or_else(|stop| panic!("seed {seed}: {stop}"));
        if world.replica().raft().is_recovering() {
            recovering += 1;
        } else {
            harmless += 1;
        }
        world.inspect_all().unwrap_or_else(|stop| panic!("seed {seed}: {stop}"));
    }
    assert!(recovering > 5 && harmless > 5, "{recovering} runs needed recovery, and {harmless} did not");
}

#[test]
fn cluster_with_two_corrupt_wals_elects_no_leader() {
    let mut stopped = 0;
    for seed in 0..60 {
        let mut world = busy(seed);
        for node in 0..3 {
            world.stand_at(node);
            world.kill();
        }
        let mut recovering = 0;
        for node in 0..3 {
            world.stand_at(node);
            if node > 0 {
                world.rot_log();
            }
            world.open().unwrap_or_else(|stop| panic!("seed {seed}: {stop}"));
            recovering += u32::from(world.replica().raft().is_recovering());
        }
        if recovering < 2 {
            continue;
        }
        stopped += 1;
        // The intact member alone cannot know which entries were committed.
        world.let_clients(20);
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
    for seed in 0..PLACES {
        let mut world = cluster::calm(seed);
        world.make_peace().unwrap();
        world.agree().unwrap();
        world.stand_at(1);
        world.kill();
        world.rot_log();
        world.open().unwrap_or_else(|stop| panic!("seed {seed}: {stop}"));
        let raft = world.replica().raft();
        assert!(raft.is_recovering() || raft.term() > Term(1), "seed {seed}: the member bootstrapped again");
        recovering += u32::from(raft.is_recovering());
        world.inspect_all().unwrap_or_else(|stop| panic!("seed {seed}: {stop}"));
    }
    assert!(recovering > 5, "only {recovering} runs needed recovery");
}
