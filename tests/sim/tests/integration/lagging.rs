//! Scripted cases in which a follower lags behind by more than the leader holds in memory.

use std::time::Duration;

use engine::replica::Notice;
use engine::replica::message::{Message, SnapshotBody};
use raft::Payload;
use sim::cluster;
use sim::coverage::CoveragePoint;
use sim::directed::script::{Script, id, put};
use sim::world::World;

/// Returns a cluster that writes a checkpoint after every entry and keeps no entries in memory, with its
/// leader and a follower.
fn cluster(seed: u64, budget_bytes: u64) -> (World, usize, usize) {
    let mut world = cluster::without_faults(seed);
    let settings = world.settings_mut();
    settings.retain_no_entries();
    settings.checkpoint_every_entry();
    settings.use_fast_disks();
    settings.log_memory_bytes = 0;
    settings.catch_up_wal_bytes = budget_bytes;
    settings.idle_periods = false;
    world.heal_all().unwrap();
    world.converge().unwrap();
    let leader = world.leader().unwrap();
    (world, leader, (leader + 1) % 3)
}

/// Makes one put for each of `numbers` through `leader`. Each takes a block of the WAL.
fn write(world: &mut World, leader: usize, numbers: std::ops::Range<u32>) {
    let mut script = Script { world };
    numbers.for_each(|number| script.call(leader, put(number)).unwrap());
}

fn kept_bytes(world: &World, node: usize) -> u64 {
    world.replica_of(node).unwrap().stats().catch_up.kept_bytes
}

/// Makes `follower` need a snapshot, and writes while its transfer cannot proceed. Returns the WAL that the
/// leader kept for it, and the number of snapshots that the follower installed in order to catch up.
fn write_during_a_transfer(budget_bytes: u64) -> (u64, u64) {
    let (mut world, leader, follower) = cluster(1, budget_bytes);
    world.select_node(follower);
    world.kill();
    write(&mut world, leader, 0..5);
    world.wait(Duration::from_secs(2)).unwrap();
    let chunks = world.hold(|message| {
        matches!(
            message,
            Message::Snapshot { body: SnapshotBody::Chunk { .. } | SnapshotBody::Probe { .. }, .. }
        )
    });
    world.select_node(follower);
    world.open().unwrap();
    world.run_until(|world| world.has_held(chunks)).unwrap();
    write(&mut world, leader, 5..150);
    let kept = kept_bytes(&world, leader);
    let names_follower = |notice: &Notice| match notice {
        Notice::WalBudgetExceeded { follower: named, .. } => *named == id(follower),
        _ => false,
    };
    assert_eq!(world.take_notices(leader).iter().any(names_follower), budget_bytes < u64::MAX);
    world.release(chunks);
    world.inspect_all().unwrap();
    world.wait(Duration::from_secs(1)).unwrap();
    assert_eq!(kept_bytes(&world, leader), 0, "the WAL is still kept after the follower has caught up");
    (kept, world.checker.stats.snapshots_installed)
}

#[test]
fn one_snapshot_is_enough_if_the_writes_during_its_transfer_fit_in_the_budget() {
    let (kept, snapshots) = write_during_a_transfer(u64::MAX);
    assert!(
        kept > 256 << 10 && snapshots == 1,
        "{kept} bytes were kept, and {snapshots} snapshots installed"
    );
    let (kept, snapshots) = write_during_a_transfer(128 << 10);
    assert!(
        kept <= 128 << 10 && snapshots == 2,
        "{kept} bytes were kept, and {snapshots} snapshots installed"
    );
}

#[test]
fn responsive_follower_catches_up_from_the_wal_unless_reads_fail_or_the_disk_is_short() {
    for (is_damaged, is_short) in [(false, false), (true, false), (false, true)] {
        let (mut world, leader, follower) = cluster(2, u64::MAX);
        let appends = world.hold(move |message| match message {
            Message::Raft(raft::Message { to, payload: Payload::Append { .. }, .. }) => *to == id(follower),
            _ => false,
        });
        write(&mut world, leader, 0..150);
        let kept = kept_bytes(&world, leader);
        assert!(kept > 256 << 10, "only {kept} bytes were kept");
        world.settings_mut().wal_read_fault_one_in = u64::from(is_damaged);
        if is_short {
            world.select_node(leader);
            world.fill_disk(128 << 10);
            world.wait(Duration::from_secs(1)).unwrap();
            assert_eq!(kept_bytes(&world, leader), 0);
        }
        world.discard(appends);
        world.heal_all().unwrap();
        world.inspect_all().unwrap();
        let has_read = world.coverage().count(CoveragePoint::WalRead) > 0;
        let has_installed = world.checker.stats.snapshots_installed > 0;
        assert!(has_read || is_short);
        assert_eq!(has_installed, is_damaged || is_short, "damaged: {is_damaged}, short: {is_short}");
    }
}

#[test]
fn member_that_stopped_first_needs_no_snapshot_after_a_restart_of_the_cluster() {
    for (seed, behind) in [(1, 1), (2, 40)] {
        let mut world = cluster::without_faults(seed);
        let settings = world.settings_mut();
        settings.checkpoint_every_entry();
        settings.serve_followers_from_the_wal();
        settings.use_fast_disks();
        let [leader, first, second] = Script { world: &mut world }.start().unwrap();
        for node in [first, second, leader] {
            world.select_node(node);
            world.shut_down().unwrap();
            if node == first {
                write(&mut world, leader, 0..behind);
            }
        }
        world.heal_all().unwrap();
        world.inspect_all().unwrap();
        assert_eq!(world.checker.stats.snapshots_installed, 0, "{behind} entries behind");
        assert_eq!(world.leader_replica().stats().catch_up.failed_reads, 0);
    }
}

#[test]
fn reads_continue_at_once_if_the_first_message_of_a_leader_is_a_snapshot() {
    cluster::run(30_013_000_000).unwrap();
}
