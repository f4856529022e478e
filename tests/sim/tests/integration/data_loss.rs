//! Scripted cases in which a cluster member is wiped or rolled back.

use std::time::Duration;

use engine::error::ApiError;
use engine::membership::MemberChange;
use engine::replica::open::Error;
use engine::replica::{Config, NoOtherVoter};
use sim::cluster::{self, recovery};
use sim::coverage::CoveragePoint;
use sim::world::World;
use sim::world::members::member_of;

/// Longer than the time for which a member must be active to count as healthy.
const SETTLE_TIME: Duration = Duration::from_secs(6);

/// Returns a converged three-member cluster that has served some calls, its leader, and its two followers.
fn populated_cluster(seed: u64, configure: impl FnOnce(&mut World)) -> (World, usize, [usize; 2]) {
    let mut world = cluster::without_faults(seed);
    configure(&mut world);
    world.heal_all().unwrap();
    serve(&mut world);
    let leader = world.leader().unwrap();
    (world, leader, [(leader + 1) % 3, (leader + 2) % 3])
}

fn serve(world: &mut World) {
    world.allow_calls(30);
    world.converge().unwrap();
}

fn wipe_and_start(world: &mut World, node: usize) {
    world.select_node(node);
    world.wipe();
    world.open().unwrap();
    assert!(world.replica().raft().has_unknown_loss());
}

#[test]
fn wiped_leader_or_follower_is_repaired_from_the_log_or_by_snapshot() {
    for seed in 0..8 {
        let by_snapshot = seed % 2 == 0;
        let (mut world, leader, followers) = populated_cluster(seed, |world| {
            if by_snapshot {
                world.settings_mut().checkpoint_every_entry();
                world.settings_mut().retain_no_entries();
            }
        });
        let installed = world.checker.stats.snapshots_installed;
        wipe_and_start(&mut world, if seed < 4 { leader } else { followers[0] });
        world.inspect_all().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(world.checker.stats.snapshots_installed > installed, by_snapshot, "seed {seed}");
    }
}

#[test]
fn wiped_member_waits_for_every_voter_across_restarts_and_is_not_healthy() {
    let (mut world, leader, [wiped, other]) = populated_cluster(1, |world| {
        world.membership.enabled = true;
        world.membership.strict = true;
    });
    let other_id = member_of(other, false).id;
    world.network.cut(other, wiped);
    wipe_and_start(&mut world, wiped);
    for _ in 0..2 {
        world.wait(SETTLE_TIME).unwrap();
        world.select_node(wiped);
        assert_eq!(world.replica().raft().awaited_voters(), [other_id]);
        world.cut_power();
        world.open().unwrap();
    }
    world.wait(SETTLE_TIME).unwrap();
    world.select_node(leader);
    assert_eq!(world.replica().stats().recovering_followers, 1);
    let removal = world.request_change(MemberChange::Remove(other_id)).unwrap();
    world.wait(SETTLE_TIME).unwrap();
    assert_eq!(world.change_response(removal), Some(&Err(ApiError::UnhealthyCluster)));
    world.heal_all().unwrap();
    world.inspect_all().unwrap();
}

#[test]
fn rolled_back_follower_learns_of_its_loss_from_a_heartbeat_and_remembers_it() {
    let (mut world, _, [victim, other]) = populated_cluster(2, |_| {});
    world.select_node(victim);
    world.back_up_disk();
    serve(&mut world);
    world.network.cut(other, victim);
    world.select_node(victim);
    assert!(world.roll_back());
    world.open().unwrap();
    assert!(!world.replica().raft().is_recovering());
    world.wait(SETTLE_TIME).unwrap();
    assert_eq!(world.coverage().count(CoveragePoint::RollbackFoundByHeartbeat), 1);

    world.select_node(victim);
    world.cut_power();
    world.open().unwrap();
    assert!(world.replica().raft().has_unknown_loss());
    world.heal_all().unwrap();
    world.inspect_all().unwrap();
}

#[test]
fn two_wiped_members_of_three_do_not_recover() {
    let (mut world, _, followers) = populated_cluster(3, |_| {});
    followers.into_iter().for_each(|node| wipe_and_start(&mut world, node));
    world.wait(SETTLE_TIME).unwrap();
    for node in followers {
        world.select_node(node);
        assert!(world.replica().raft().is_recovering());
    }
}

#[test]
fn only_voter_does_not_start_after_losing_its_data() {
    let mut world = World::new(0);
    let config = Config { has_lost_data: true, ..world.settings().replica_config() };
    #[allow(clippy::disallowed_methods, reason = "opening fails before the time is used")]
    let now = std::time::Instant::now();
    let opened = engine::replica::open::open(config, world.disk_mut(), None, 1, now);
    assert_eq!(opened.err(), Some(Error::NoOtherVoter(NoOtherVoter)));
}

#[test]
fn recovery_scenario_passes_with_every_fault() {
    for seed in 0..4 * recovery::FAULTS.len() as u64 {
        recovery::run(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

/// In this seed, nothing is written between the copy of a disk and the end of the fault phase.
#[test]
fn member_that_is_rolled_back_with_its_whole_log_serves_after_its_repair() {
    cluster::run_with_disk_faults(20_834_000_075).unwrap();
}

#[test]
fn member_is_inspected_only_after_it_has_verified_its_repair() {
    cluster::run_with_disk_faults(20_823_000_026).unwrap();
}
