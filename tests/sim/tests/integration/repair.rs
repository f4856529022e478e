//! Scripted cases in which members of a three-member cluster repair a damaged index or history.

use std::time::Duration;

use engine::replica::open;
use sim::cluster;
use sim::coverage::CoveragePoint;
use sim::faults::bit_rot::Region;
use sim::world::{RunError, World};
use storage::disk::mem::Fault;
use storage::disk::{Disk, FileName};

/// Returns a converged three-member cluster that has served some calls and written its checkpoints.
fn populated_cluster(seed: u64, scrub_interval: Option<Duration>) -> World {
    let mut world = cluster::without_faults(seed);
    world.settings_mut().scrub_interval = scrub_interval;
    world.heal_all().unwrap();
    world.allow_calls(40);
    world.converge().unwrap();
    world.wait(Duration::from_secs(3)).unwrap();
    world
}

/// Stops `node` and flips bits in both meta pages of its index, so that it cannot be opened.
fn destroy_index(world: &mut World, node: usize) {
    world.select_node(node);
    world.kill();
    world.corrupt_store(Region::Meta, 0);
    for offset in [4000, 4001, 8096, 8097] {
        world.disk_mut().flip_bit(FileName::Index, offset, 0);
    }
}

fn repairs(world: &World) -> u64 {
    world.coverage().count(CoveragePoint::StoreRepaired)
}

#[test]
fn stopped_member_with_flipped_bits_serves_correct_data_or_is_repaired() {
    let mut repaired = 0;
    for (seed, region) in (0..6).flat_map(|seed| [(seed, Region::Index), (seed, Region::History)]) {
        let mut world = populated_cluster(seed, None);
        world.select_node((world.leader().unwrap() + seed as usize) % 3);
        world.kill();
        (0..3).for_each(|flip| world.corrupt_store(region, flip));
        world.start().unwrap();
        world.allow_calls(20);
        world.inspect_all().unwrap_or_else(|error| panic!("{region:?} {seed}: {error}"));
        repaired += repairs(&world);
    }
    assert!(repaired > 5, "only {repaired} of 12 members were repaired");
}

#[test]
fn scrub_finds_damage_that_no_client_reads_and_the_leader_steps_down() {
    for (seed, region) in (0..3).flat_map(|seed| [(seed, Region::Index), (seed, Region::History)]) {
        let mut world = populated_cluster(seed, Some(Duration::from_millis(500)));
        // An expiring lease would rewrite the damaged page before the scrub reaches it.
        world.run_until(|world| world.leader_replica().leases().lessor().ids_by_expiry().is_empty()).unwrap();
        world.wait(Duration::from_secs(3)).unwrap();
        let leader = world.leader().unwrap();
        assert!(world.leader_replica().integrity().scrub_passes() > 0);
        world.select_node(leader);
        (0..40).for_each(|flip| world.corrupt_store(region, flip));
        world.wait(Duration::from_secs(10)).unwrap();
        assert_eq!(repairs(&world), 1, "{region:?} {seed}");
        assert_ne!(world.leader(), Some(leader));
        world.inspect_all().unwrap();
    }
}

#[test]
fn two_damaged_members_are_repaired_from_the_third_under_load() {
    for seed in 0..4 {
        let mut world = populated_cluster(seed, None);
        let leader = world.leader().unwrap();
        destroy_index(&mut world, leader);
        destroy_index(&mut world, (leader + 1) % 3);
        world.heal_all().unwrap();
        world.allow_calls(60);
        world.inspect_all().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(repairs(&world), 2);
    }
}

/// The damaged members must refuse their votes to the intact one, which lacks committed entries.
#[test]
fn damaged_members_hand_their_entries_to_an_intact_member_that_is_behind() {
    for seed in 0..4 {
        let mut world = cluster::without_faults(seed);
        world.heal_all().unwrap();
        world.converge().unwrap();
        let leader = world.leader().unwrap();
        world.select_node((leader + 2) % 3);
        world.kill();
        world.allow_calls(5);
        world.run_until_idle().unwrap();
        destroy_index(&mut world, leader);
        destroy_index(&mut world, (leader + 1) % 3);
        world.heal_all().unwrap();
        world.inspect_all().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(repairs(&world), 2);
    }
}

#[test]
fn quarantined_files_stay_unchanged_while_no_member_is_intact() {
    let mut world = populated_cluster(1, None);
    (0..3).for_each(|node| destroy_index(&mut world, node));
    let store_files = |world: &mut World| {
        world.select_node(0);
        let files = world.disk_mut().list().unwrap().into_iter().map(|(file, _)| file);
        let files = files.filter(|file| matches!(file, FileName::Index | FileName::History(_)));
        files.map(|file| (file, world.disk().content(file).unwrap().to_vec())).collect::<Vec<_>>()
    };
    let before = store_files(&mut world);
    world.heal_all().unwrap();
    world.wait(Duration::from_secs(30)).unwrap();
    assert!((0..3).all(|node| world.is_quarantined(node)));
    assert_eq!(world.leader(), None);
    assert!(before.len() > 1 && store_files(&mut world) == before);
}

#[test]
fn repair_survives_a_power_cut_at_every_disk_operation() {
    for operation in 0.. {
        let mut world = cluster::without_faults(2);
        world.heal_all().unwrap();
        world.allow_calls(10);
        world.converge().unwrap();
        let node = (world.leader().unwrap() + 1) % 3;
        destroy_index(&mut world, node);
        let cut_at = world.disk().operations() + operation;
        world.disk_mut().inject(cut_at, Fault::PowerCut);
        let mut is_powered = world.start().is_ok() && world.disk().operations() <= cut_at;
        while is_powered && repairs(&world) == 0 {
            let stepped = world.step();
            world.select_node(node);
            is_powered = stepped.is_ok() && world.disk().operations() <= cut_at;
        }
        if is_powered {
            return assert!(operation > 30, "the repair took only {operation} operations");
        }
        assert!(world.disk().operations() > cut_at, "operation {operation}: failed before the power cut");
        world.cut_power();
        world.start().unwrap_or_else(|error| panic!("operation {operation}: {error}"));
        world.inspect_all().unwrap_or_else(|error| panic!("operation {operation}: {error}"));
    }
}

#[test]
fn member_that_is_damaged_again_after_three_repairs_does_not_start() {
    let mut world = populated_cluster(3, None);
    let node = (world.leader().unwrap() + 1) % 3;
    for _ in 0..3 {
        destroy_index(&mut world, node);
        world.start().unwrap();
        world.converge().unwrap();
    }
    destroy_index(&mut world, node);
    let started = world.start();
    assert!(matches!(started, Err(RunError::Open(open::Error::TooManyRepairs { repairs: 3, .. }))));
}

#[test]
fn single_member_reports_damage_and_quarantines_nothing() {
    let mut world = World::new(1);
    world.open().unwrap();
    world.allow_calls(20);
    world.shut_down().unwrap();
    world.open().unwrap();
    destroy_index(&mut world, 0);
    assert!(matches!(world.open(), Err(RunError::Open(error)) if error.is_damage()));
    assert!(world.disk().content(FileName::Quarantine).is_none());
}
