//! Scripted cases in which the disks of a three-member cluster stall, fill up or are corrupted.
//!
//! Corrupt WALs are covered in `recovering.rs`, and `sim --disk-faults` injects the same faults at random.

use std::time::Duration;

use engine::membership::MemberChange;
use sim::call::MEMBER;
use sim::cluster;
use sim::coverage::CoveragePoint;
use sim::faults::bit_rot::Zone;
use sim::world::World;
use sim::world::members::member_of;

/// Returns a converged three-member cluster that has served 80 calls.
fn busy(seed: u64) -> World {
    let mut world = cluster::calm(seed);
    world.coming.on = true;
    world.make_peace().unwrap();
    world.let_clients(80);
    world.agree().unwrap();
    world
}

#[test]
fn leader_with_a_stalled_disk_commits_through_its_followers() {
    let mut world = busy(1);
    let leader = world.leader().unwrap();
    world.stand_at(leader);
    world.stall_disk(Duration::from_secs(3600));
    world.let_clients(50);
    world.wait(Duration::from_secs(30)).unwrap();
    assert!(world.is_quiet(), "calls are blocked by the leader's stalled disk");
    assert!(world.coverage().count(CoveragePoint::CommitBeforeOwnDisk) > 0);
    world.make_peace().unwrap();
    world.inspect_all().unwrap();
}

#[test]
fn follower_with_a_full_disk_does_not_block_writes_and_catches_up_later() {
    let mut world = busy(2);
    let one = (1..3).find(|node| Some(*node) != world.leader()).unwrap();
    world.stand_at(one);
    world.fill_disk(0);
    world.let_clients(400);
    world.run_until_quiet().unwrap();
    world.make_peace().unwrap();
    world.inspect_all().unwrap();
    assert!(world.coverage().count(CoveragePoint::DiskFull) > 0);
}

/// A leader with a full disk can still append to its preallocated WAL space. It must transfer leadership
/// anyway, or it eventually raises the NOSPACE alarm and blocks writes for the whole cluster.
#[test]
fn leader_with_a_full_disk_transfers_leadership_without_raising_an_alarm() {
    for seed in 3..23 {
        let mut world = busy(seed);
        let leader = world.leader().unwrap();
        if leader == 0 {
            continue;
        }
        world.stand_at(leader);
        world.fill_disk(0);
        for _ in 0..5 {
            world.let_clients(600);
            world.wait(Duration::from_secs(10)).unwrap();
            if world.leader() != Some(leader) {
                break;
            }
            // The node may remain the leader only while its preallocated space is sufficient.
            assert!(
                !world.leading().lacks_room(),
                "seed {seed}: the node is still leader while out of space"
            );
        }
        assert!(world.leader().is_some_and(|now| now != leader), "seed {seed}: leadership did not move");
        let raised: Vec<u64> = world.leading().store().alarms().map(|(member, _)| member).collect();
        // Clients occasionally raise an alarm with the ID of the first member.
        assert!(
            raised.iter().all(|member| *member == MEMBER),
            "seed {seed}: the alarms of {raised:?} block all writes"
        );
        world.let_clients(0);
        world.make_peace().unwrap();
        world.inspect_all().unwrap();
    }
}

/// If both followers are out of space, nothing can be committed. The alarm must be raised even though the
/// leader has free space.
#[test]
fn full_disks_on_both_followers_raise_the_alarm() {
    let mut raised = 0;
    for seed in 3..13 {
        let mut world = busy(seed);
        let leader = world.leader().unwrap();
        for node in (0..3).filter(|node| *node != leader) {
            world.stand_at(node);
            world.fill_disk(0);
        }
        world.let_clients(600);
        world.wait(Duration::from_secs(60)).unwrap();
        // In some runs the preallocated space is sufficient, and no alarm is needed.
        raised += world.leading().store().alarms().filter(|(member, _)| *member != MEMBER).count();
        world.let_clients(0);
        world.make_peace().unwrap();
        world.inspect_all().unwrap();
    }
    assert!(raised > 0);
}

/// If all members are out of space, each new leader has already been waiting for space for a long time. It
/// must not pass leadership on to the next member indefinitely.
#[test]
fn leadership_is_stable_when_all_disks_are_full() {
    for seed in 3..13 {
        let mut world = busy(seed);
        let before = world.leading().raft().term().0;
        for node in 0..3 {
            world.stand_at(node);
            world.fill_disk(0);
        }
        world.let_clients(600);
        world.wait(Duration::from_secs(60)).unwrap();
        let term = world.leading().raft().term().0;
        assert!(term <= before + 4, "seed {seed}: the term rose from {before} to {term}");
        world.let_clients(0);
        world.make_peace().unwrap();
        world.inspect_all().unwrap();
    }
}

#[test]
fn member_with_a_corrupt_index_or_history_reports_it_and_can_be_replaced() {
    let (mut found, mut harmless) = (0, 0);
    for (nth, zone) in (0..12).flat_map(|nth| [(nth, Zone::Index), (nth, Zone::History), (nth, Zone::Meta)]) {
        let mut world = busy(nth);
        let one = (world.leader().unwrap() + 1) % 3;
        world.stand_at(one);
        world.kill();
        // One intact meta page is enough to recover, so flip enough bits to hit both.
        let places = if zone == Zone::Meta { 40 } else { 1 };
        (0..places).for_each(|place| world.rot_store(zone, nth + place));
        let case = format!("{zone:?} {nth}");
        world.start().unwrap_or_else(|stop| panic!("{case}: {stop}"));
        world.let_clients(20);
        world.inspect_all().unwrap_or_else(|stop| panic!("{case}: {stop}"));
        world.stand_at(one);
        if !world.is_gone() {
            harmless += 1;
            continue;
        }
        found += 1;
        replace(&mut world, one);
        world.inspect_all().unwrap_or_else(|stop| panic!("{case}, replaced: {stop}"));
    }
    assert!(found > 5 && harmless > 5, "corruption was detected {found} times and harmless {harmless} times");
}

/// Removes the decommissioned `node` from the cluster, and adds and starts a new member.
fn replace(world: &mut World, one: usize) {
    let leader = world.leader().unwrap();
    let new = world.add_node();
    for change in [MemberChange::Remove(member_of(one, false).id), MemberChange::Add(member_of(new, false))] {
        world.stand_at(leader);
        let number = world.ask(change).unwrap();
        world.run_until(|world| world.answer(number).is_some()).unwrap();
        assert!(world.answer(number).unwrap().is_ok(), "{:?}", world.answer(number));
    }
    world.coming.lost = None;
    world.stand_at(new);
    world.start().unwrap();
}

#[test]
fn snapshot_transfer_restarts_when_the_receiver_restarts() {
    let mut begun_anew = 0;
    // The transfer takes place somewhere within this range of events.
    for events in 5..55 {
        let mut world = cluster::calm(3);
        world.settings_mut().keep_no_log();
        world.settings_mut().checkpoint_at_once();
        world.make_peace().unwrap();
        world.let_clients(20);
        world.agree().unwrap();
        let one = (world.leader().unwrap() + 1) % 3;
        world.stand_at(one);
        world.kill();
        world.let_clients(200);
        world.run_until_quiet().unwrap();
        world.stand_at(one);
        world.open().unwrap();
        // Kill the receiver at some point of the transfer, and restart it.
        for _ in 0..events {
            world.step().unwrap();
        }
        world.stand_at(one);
        world.kill();
        world.open().unwrap();
        world.inspect_all().unwrap_or_else(|stop| panic!("killed after {events} events: {stop}"));
        begun_anew += world.coverage().count(CoveragePoint::SnapshotRestarted);
    }
    assert!(begun_anew > 5, "only {begun_anew} of 50 runs restarted a transfer");
}
