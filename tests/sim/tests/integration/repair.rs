//! Scripted cases in which members of a cluster repair a damaged index or history.

use std::time::Duration;

use engine::membership::MemberChange;
use engine::replica::message::Message;
use engine::replica::{Notice, open};
use sim::cluster;
use sim::coverage::CoveragePoint;
use sim::directed::script::{Script, id, put};
use sim::faults::bit_rot::Region;
use sim::world::members::member_of;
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

/// Returns a converged cluster of `voters` voters and then `learners` learners, which write a checkpoint after
/// every entry and retain their WAL.
fn checkpointing_cluster(seed: u64, voters: usize, learners: usize) -> World {
    let mut world = cluster::without_faults(seed);
    world.membership.enabled = true;
    let settings = world.settings_mut();
    settings.checkpoint_every_entry();
    settings.serve_followers_from_the_wal();
    settings.use_fast_disks();
    world.heal_all().unwrap();
    world.converge().unwrap();
    for node in voters..3 {
        change(&mut world, MemberChange::Remove(id(node)));
        world.decommission(node);
        world.converge().unwrap();
    }
    for is_learner in (3..voters).map(|_| false).chain((0..learners).map(|_| true)) {
        let node = world.add_node();
        change(&mut world, MemberChange::Add(member_of(node, is_learner)));
        world.heal_all().unwrap();
        world.converge().unwrap();
    }
    write(&mut world, 0..3);
    world.converge().unwrap();
    world
}

/// Makes `change` through node 0.
fn change(world: &mut World, change: MemberChange) {
    world.select_node(0);
    let number = world.request_change(change).unwrap();
    world.run_until(|world| world.change_response(number).is_some()).unwrap();
    assert!(matches!(world.change_response(number), Some(Ok(_))), "{:?}", world.change_response(number));
}

/// Makes one put for each of `numbers` through node 0.
fn write(world: &mut World, numbers: std::ops::Range<u32>) {
    let mut script = Script { world };
    numbers.for_each(|number| script.call(0, put(number)).unwrap());
}

/// Kills the `intact` nodes, and makes `count` puts without them, which the checkpoints of the others include.
fn leave_behind(world: &mut World, intact: &[usize], count: u32) {
    for node in intact {
        world.select_node(*node);
        world.kill();
    }
    world.wait(Duration::from_secs(5)).unwrap();
    write(world, 100..100 + count);
    world.wait(Duration::from_secs(3)).unwrap();
}

/// Stops `node` and empties its history files. Its checkpoint stays readable.
fn destroy_history(world: &mut World, node: usize) {
    world.select_node(node);
    world.kill();
    world.corrupt_store(Region::History, 0);
    for (file, _) in world.disk_mut().list().unwrap() {
        if matches!(file, FileName::History(_)) {
            world.disk_mut().put(file, Vec::new());
        }
    }
}

#[test]
fn intact_member_behind_the_damaged_checkpoints_repairs_the_others() {
    // The voters, the learners, the intact nodes, and the number of writes that these lack.
    let cases: [(usize, usize, &[usize], u32); 6] = [
        (3, 0, &[2], 3),
        (3, 0, &[2], 80),
        (5, 0, &[3, 4], 5),
        (5, 0, &[4], 5),
        (3, 1, &[3], 5),
        (1, 1, &[3], 5),
    ];
    for (seed, (voters, learners, intact, behind)) in (0..).zip(cases) {
        let mut world = checkpointing_cluster(seed, voters, learners);
        leave_behind(&mut world, intact, behind);
        let damaged = world.running_members();
        for &node in &damaged {
            // The only voter would rebuild its history from the WAL.
            if voters == 1 { destroy_index(&mut world, node) } else { destroy_history(&mut world, node) }
        }
        world.heal_all().unwrap();
        world.inspect_all().unwrap_or_else(|error| panic!("case {seed}: {error}"));
        assert_eq!(repairs(&world), damaged.len() as u64, "case {seed}");
    }
}

#[test]
fn members_that_were_restarted_before_the_damage_keep_the_entries_that_an_intact_member_lacks() {
    let mut world = checkpointing_cluster(1, 3, 0);
    leave_behind(&mut world, &[2], 80);
    for round in 0..3 {
        for node in 0..2 {
            world.select_node(node);
            world.shut_down().unwrap();
            world.start().unwrap();
        }
        world.wait(Duration::from_secs(5)).unwrap();
        write(&mut world, 200 + 10 * round..205 + 10 * round);
    }
    (0..2).for_each(|node| destroy_history(&mut world, node));
    world.heal_all().unwrap();
    world.inspect_all().unwrap();
    assert_eq!(repairs(&world), 2);
}

#[test]
fn intact_member_that_has_missed_a_membership_change_repairs_the_others() {
    let mut world = checkpointing_cluster(1, 3, 1);
    leave_behind(&mut world, &[3], 2);
    change(&mut world, MemberChange::Remove(id(2)));
    world.decommission(2);
    leave_behind(&mut world, &[], 3);
    (0..2).for_each(|node| destroy_history(&mut world, node));
    world.heal_all().unwrap();
    world.inspect_all().unwrap();
    assert_eq!(repairs(&world), 2);
}

#[test]
fn repair_without_a_leader_survives_a_power_cut_of_any_member() {
    for cut in 0..24 {
        let mut world = checkpointing_cluster(cut, 3, (cut % 2) as usize);
        let intact = 2 + (cut % 2) as usize;
        leave_behind(&mut world, &[intact], 4);
        (0..intact).for_each(|node| destroy_history(&mut world, node));
        world.heal_all().unwrap();
        let is_receiving = |world: &World| {
            (0..intact).any(|node| {
                world.replica_of(node).is_some_and(|replica| replica.mode().is_installing())
                    || repairs(world) > 0
            })
        };
        match cut % 4 {
            0 | 1 => world.run_until(is_receiving).unwrap(),
            _ => world.wait(Duration::from_millis(2900 + 50 * cut)).unwrap(),
        }
        (0..cut * 3).for_each(|_| _ = world.step().unwrap());
        world.select_node((cut / 4) as usize % (intact + 1));
        world.cut_power();
        world.heal_all().unwrap();
        world.inspect_all().unwrap_or_else(|error| panic!("cut {cut}: {error}"));
    }
}

#[test]
fn intact_member_behind_the_retained_wal_is_reported_and_replaces_nothing() {
    let mut world = cluster::without_faults(1);
    let settings = world.settings_mut();
    settings.checkpoint_every_entry();
    settings.retain_no_entries();
    settings.use_fast_disks();
    world.heal_all().unwrap();
    write(&mut world, 0..3);
    world.converge().unwrap();
    leave_behind(&mut world, &[2], 100);
    (0..2).for_each(|node| destroy_history(&mut world, node));
    world.heal_all().unwrap();
    world.wait(Duration::from_secs(30)).unwrap();
    assert!(world.is_quarantined(0) && world.is_quarantined(1));
    assert_eq!(repairs(&world), 0);
    let is_advice = |notice: &Notice| match notice {
        Notice::IntactMemberTooFarBehind { member, .. } => *member == id(2),
        _ => false,
    };
    assert!((0..2).all(|node| world.take_notices(node).iter().any(is_advice)));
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

#[test]
fn quarantined_member_holds_no_committed_entries_in_memory() {
    let mut world = checkpointing_cluster(1, 3, 0);
    let requests = world.hold(|message| matches!(message, Message::SnapshotRequest { .. }));
    destroy_history(&mut world, 2);
    world.start().unwrap();
    leave_behind(&mut world, &[], 50);
    let replica = world.replica_of(2).unwrap();
    assert!(replica.mode().is_quarantined());
    assert_eq!(replica.raft().commit_index(), world.leader_replica().raft().commit_index());
    assert_eq!(replica.stats().catch_up.memory_bytes, 0);
    world.release(requests);
    world.inspect_all().unwrap();
    assert_eq!(repairs(&world), 1);
}

#[test]
fn verification_reads_again_at_once_after_a_timeout() {
    cluster::run_with_disk_faults(30_015_000_078).unwrap();
}
