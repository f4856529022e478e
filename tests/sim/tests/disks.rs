//! One member of three whose disk stalls, is full, or has rotted, one case each. Random ones are in the clusters of
//! `gate.rs`, damaged logs in `recovering.rs`.

use std::time::Duration;

use engine::membership::MemberChange;
use sim::call::MEMBER;
use sim::cluster;
use sim::coverage::Goal;
use sim::faults::bit_rot::Zone;
use sim::world::World;
use sim::world::members::member_of;

/// Three members that were busy for a while, all of whom agree.
fn busy(seed: u64) -> World {
    let mut world = cluster::calm(seed);
    world.coming.on = true;
    world.make_peace().unwrap();
    world.let_clients(80);
    world.agree().unwrap();
    world
}

#[test]
fn a_leader_whose_disk_stalls_goes_on_with_the_disks_of_the_others() {
    let mut world = busy(1);
    let leader = world.leader().unwrap();
    world.stand_at(leader);
    world.stall_disk(Duration::from_secs(3600));
    world.let_clients(50);
    world.wait(Duration::from_secs(30)).unwrap();
    assert!(world.is_quiet(), "calls wait for the leader's disk");
    assert!(world.goals().count(Goal::CommitBeforeOwnDisk) > 0);
    world.make_peace().unwrap();
    world.inspect_all().unwrap();
}

#[test]
fn a_follower_whose_disk_is_full_stops_nobody_and_catches_up_when_there_is_room() {
    let mut world = busy(2);
    let one = (1..3).find(|node| Some(*node) != world.leader()).unwrap();
    world.stand_at(one);
    world.fill_disk(0);
    world.let_clients(400);
    world.run_until_quiet().unwrap();
    world.make_peace().unwrap();
    world.inspect_all().unwrap();
    assert!(world.goals().count(Goal::DiskFull) > 0);
}

/// `process cluster --full` found it: the log had room that was laid out before, so nobody took over, and after a while the
/// leader stopped the writes of all.
#[test]
fn a_leader_whose_disk_is_full_hands_over_and_stops_nobody() {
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
            // It may lead on only as long as it finds room in what was laid out before.
            assert!(!world.leading().lacks_room(), "seed {seed}: it leads on without room");
        }
        assert!(world.leader().is_some_and(|now| now != leader), "seed {seed}: it leads on");
        let raised: Vec<u64> = world.leading().store().alarms().map(|(member, _)| member).collect();
        // Clients raise one in the name of the first member now and then.
        assert!(raised.iter().all(|member| *member == MEMBER), "seed {seed}: {raised:?} stopped all writes");
        world.let_clients(0);
        world.make_peace().unwrap();
        world.inspect_all().unwrap();
    }
}

/// Found by review: nobody raised the alarm, for the leader had room, and nothing was committed any more.
#[test]
fn two_of_three_without_room_raise_the_alarm() {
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
        // Some find all the room they need in what was laid out before.
        raised += world.leading().store().alarms().filter(|(member, _)| *member != MEMBER).count();
        world.let_clients(0);
        world.make_peace().unwrap();
        world.inspect_all().unwrap();
    }
    assert!(raised > 0);
}

/// Found by review: each new leader had waited for room for long, and asked the next one to take over, for ever.
#[test]
fn members_that_all_lack_room_keep_their_leader() {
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
        assert!(term <= before + 4, "seed {seed}: from term {before} to {term}");
        world.let_clients(0);
        world.make_peace().unwrap();
        world.inspect_all().unwrap();
    }
}

#[test]
fn a_member_whose_index_or_history_has_rotted_says_so_and_is_replaced() {
    let (mut found, mut harmless) = (0, 0);
    for (nth, zone) in (0..12).flat_map(|nth| [(nth, Zone::Index), (nth, Zone::History), (nth, Zone::Meta)]) {
        let mut world = busy(nth);
        let one = (world.leader().unwrap() + 1) % 3;
        world.stand_at(one);
        world.kill();
        // Either meta page would do alone.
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
    assert!(found > 5 && harmless > 5, "{found} were found, to {harmless} it was nothing");
}

/// Removes a member that is gone, and adds a new one.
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
fn a_transfer_begins_anew_when_its_receiver_was_started_again() {
    let mut begun_anew = 0;
    // The transfer lies somewhere in these.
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
        // It dies at some moment of the transfer, and comes back.
        for _ in 0..events {
            world.step().unwrap();
        }
        world.stand_at(one);
        world.kill();
        world.open().unwrap();
        world.inspect_all().unwrap_or_else(|stop| panic!("killed after {events} events: {stop}"));
        begun_anew += world.goals().count(Goal::TransferBegunAnew);
    }
    assert!(begun_anew > 5, "{begun_anew} of 50");
}
