//! The cluster scenario: three or five members under network, process and disk faults.
//!
//! A run alternates between two phases. In a *fault phase*, the network is unreliable and members are killed,
//! paused and partitioned while clients send requests. In the following *recovery phase*, all faults are
//! repaired. The members must then converge, and each member's store is verified against the clients' calls.
//!
//! In some runs the `changes` module also adds and removes members. One seed determines the whole run.

use std::time::Duration;

use storage::disk::mem::MemDisk;
use storage::disk::pcg::Pcg;

use crate::checker::Checker;
use crate::clock::Clock;
use crate::network::NetworkProfile;
use crate::outcome::Outcome;
use crate::seeds::RunReport;
use crate::settings::Settings;
use crate::world::{RunError, World};

mod changes;
pub mod copy_on_write;
pub mod recovery;

/// The maximum number of fault phases in one run.
const FAULT_PHASES_MAX: u64 = 4;

/// The maximum number of client calls in one fault phase.
const CALLS_MAX: u64 = 150;

/// Creates the cluster for `seed` without starting its members.
///
/// With `disk_faults`, disks also fill up, fail, suffer bit rot and are wiped or rolled back, and clients may
/// give up on slow calls.
pub fn world(seed: u64, disk_faults: bool) -> World {
    let mut rng = Pcg::new(seed ^ 0xc105);
    let settings = Settings::for_cluster(&mut rng, disk_faults);
    let members = if rng.one_in(3) { 5 } else { 3 };
    let mut world = new_cluster(settings, seed, members, || Clock::random(&mut rng));
    changes::configure(&mut world, seed);
    world
}

/// Creates three members with exact clocks, without starting them. Scripted tests use this cluster and inject
/// their own faults.
pub fn without_faults(seed: u64) -> World {
    new_cluster(Settings::new(&mut Pcg::new(seed)), seed, 3, Clock::default)
}

/// Creates `members` members with empty disks, without starting them.
pub(crate) fn new_cluster(
    settings: Settings,
    seed: u64,
    members: u64,
    mut clock: impl FnMut() -> Clock,
) -> World {
    let nodes = (0..members).map(|_| (MemDisk::new(), clock())).collect();
    let mut checker = Checker::default();
    checker.is_cluster = true;
    let mut world = World::with_nodes(settings, seed, nodes, checker);
    world.consensus.initial_member_count = members;
    world
}

/// Runs the cluster scenario for `seed`.
///
/// # Errors
///
/// Returns the failure message if a check fails, a replica reports an unexpected error, or the code panics.
pub fn run(seed: u64) -> Result<RunReport, String> {
    run_world(world(seed, false))
}

/// Works like [`run`], but is faster because it records no trace.
///
/// # Errors
///
/// Returns the same errors as [`run`].
pub fn run_untraced(seed: u64) -> Result<(), String> {
    let mut world = world(seed, false);
    world.trace.is_disabled = true;
    run_world(world).map(drop)
}

/// Runs the cluster scenario for `seed` with disk faults enabled.
///
/// # Errors
///
/// Returns the failure message if a check fails, a replica reports an unexpected error, or the code panics.
pub fn run_with_disk_faults(seed: u64) -> Result<RunReport, String> {
    run_world(world(seed, true))
}

fn run_world(mut world: World) -> Result<RunReport, String> {
    Outcome::run_strict(|| run_in(&mut world)).into_result()?;
    Ok(RunReport::from_world(&world))
}

/// Runs the cluster scenario in `world`, so that the caller can examine the trace afterwards.
///
/// # Errors
///
/// Returns the first violation or unexpected replica error.
pub fn run_in(world: &mut World) -> Result<(), RunError> {
    world.maybe_add_hostile_clients();
    world.heal_all()?;
    for _ in 0..1 + world.rng.below(FAULT_PHASES_MAX) {
        let profile = NetworkProfile::random(&mut world.rng);
        // This may wait for the members to converge, which is only promised on a reliable network.
        changes::before_fault_phase(world)?;
        world.network.profile = profile;
        let calls = 1 + world.rng.below(CALLS_MAX);
        world.allow_calls(calls);
        let fault_one_in = 50 + world.rng.below(2_000);
        run_fault_phase(world, calls, fault_one_in)?;
        world.heal_all()?;
        world.inspect_all()?;
        changes::after_recovery(world);
        world.forget_corrupt_wals();
        world.forget_data_loss();
    }
    world.checker.stats.membership_changes = world.membership.counts();
    world.checker.stats.leaders = world.consensus.leaders();
    world.checker.stats.hashes_compared = world.hashes.compared;
    Ok(())
}

/// Runs a random number of events and injects a fault before one in `fault_one_in` of them.
fn run_fault_phase(world: &mut World, calls: u64, fault_one_in: u64) -> Result<(), RunError> {
    for _ in 0..world.rng.below(120 * calls) {
        if world.rng.one_in(fault_one_in) {
            inject_fault(world)?;
        }
        changes::during_fault_phase(world)?;
        world.step()?;
    }
    Ok(())
}

/// Injects a random fault on a random node, or repairs one by restarting the node or healing the network.
fn inject_fault(world: &mut World) -> Result<(), RunError> {
    let members = world.nodes() as u64;
    let node = world.rng.below(members) as usize;
    world.select_node(node);
    if world.is_decommissioned() {
        return Ok(());
    }
    if world.settings().disk_faults && world.rng.one_in(6) {
        inject_data_loss(world);
        return Ok(());
    }
    match world.rng.below(if world.settings().disk_faults { 15 } else { 9 }) {
        0 if world.is_running() => world.kill(),
        1 if world.is_running() => {
            world.kill();
            world.report_stopped();
        }
        2 | 3 if world.is_running() => world.cut_power(),
        0..=4 if !world.is_running() => world.start()?,
        4 => {
            let millis = 1 + world.rng.below(6_000);
            world.pause(Duration::from_millis(millis));
        }
        5 => isolate(world, node),
        6 => {
            let other = world.rng.below(members) as usize;
            world.network.cut(node, other);
        }
        7 => partition(world),
        8 => {
            let millis = 1 + world.rng.below(6_000);
            world.stall_disk(Duration::from_millis(millis));
        }
        // The disk of node 0 never fills up, because clients use its member ID for their own alarms.
        9 if node > 0 => {
            let free_bytes = world.rng.below(200 << 10);
            world.fill_disk(free_bytes);
        }
        10 => {
            let one_in = 1 + world.rng.below(200);
            world.fail_disk_operations(one_in);
        }
        // A cluster correctly becomes unavailable if two WALs are corrupt, or if one is corrupt and a member
        // is removed. Both cases are avoided here.
        11 if !world.is_running() && !world.membership.enabled && !world.has_corrupt_node() => {
            if world.rng.one_in(2) { world.corrupt_wal() } else { world.lose_file(true) }
        }
        14 if !world.is_running() && !world.membership.enabled && !world.has_corrupt_node() => {
            world.lose_file(false)
        }
        13 | 14 if !world.membership.enabled && !world.has_corrupt_node() => world.damage_store(),
        _ => world.network.heal(),
    }
    Ok(())
}

/// Backs up the disk of the selected node, rolls it back or wipes it. As with a corrupt WAL, only one member
/// loses data at a time, and no member is removed meanwhile.
fn inject_data_loss(world: &mut World) {
    if world.membership.enabled || world.has_corrupt_node() {
        return;
    }
    if world.rng.one_in(6) {
        world.wipe();
    } else if !world.roll_back() {
        world.back_up_disk();
    }
}

/// Cuts the incoming links of `node`, its outgoing links, or both.
fn isolate(world: &mut World, node: usize) {
    let direction = world.rng.below(3);
    for other in 0..world.nodes() {
        if direction != 0 {
            world.network.cut(node, other);
        }
        if direction != 1 {
            world.network.cut(other, node);
        }
    }
}

/// Splits the nodes into two random sides that cannot communicate.
fn partition(world: &mut World) {
    let side: Vec<bool> = (0..world.nodes()).map(|_| world.rng.one_in(2)).collect();
    for from in 0..side.len() {
        for to in 0..side.len() {
            if side[from] != side[to] {
                world.network.cut(from, to);
            }
        }
    }
}
