//! The cluster scenario: three or five members under network, process and disk faults.
//!
//! A run alternates between two phases. In a *fault phase*, the network is unreliable and members are killed,
//! paused and partitioned while clients send requests. In the following *recovery phase*, all faults are
//! repaired. The members must then converge, and each member's store is verified against the clients' calls.
//!
//! In some runs the `changes` module also adds and removes members. One seed determines the whole run.

use std::time::Duration;

use engine::disk::mem::MemDisk;
use engine::disk::pcg::Pcg;

use crate::checker::Judge;
use crate::clock::Clock;
use crate::network::Weather;
use crate::outcome::Outcome;
use crate::seeds::Passed;
use crate::settings::Settings;
use crate::world::{Stop, World};

mod changes;

/// The maximum number of fault phases in one run.
const STRETCHES_MAX: u64 = 4;

/// The maximum number of client calls in one fault phase.
const CALLS_MAX: u64 = 150;

/// Creates the cluster for `seed` without starting its members.
///
/// With `disk_faults`, disks also fill up, fail and suffer bit rot, and clients may give up on slow calls.
pub fn world(seed: u64, rough: bool) -> World {
    let mut pcg = Pcg::new(seed ^ 0xc105);
    let settings = Settings::of_group(&mut pcg, rough);
    let members = if pcg.one_in(3) { 5 } else { 3 };
    let mut world = group(settings, seed, members, || Clock::any(&mut pcg));
    changes::settle_whether(&mut world, seed);
    world
}

/// Creates three members with exact clocks, without starting them. Scripted tests use this cluster and inject
/// their own faults.
pub fn calm(seed: u64) -> World {
    group(Settings::new(&mut Pcg::new(seed)), seed, 3, Clock::default)
}

fn group(settings: Settings, seed: u64, members: u64, mut clock: impl FnMut() -> Clock) -> World {
    let nodes = (0..members).map(|_| (MemDisk::new(), clock())).collect();
    let mut judge = Judge::default();
    judge.of_group = true;
    let mut world = World::of_nodes(settings, seed, nodes, judge);
    world.consensus.founders = members;
    world
}

/// Runs the cluster scenario for `seed`.
///
/// # Errors
///
/// Returns the failure message if a check fails, a replica reports an unexpected error, or the code panics.
pub fn run(seed: u64) -> Result<Passed, String> {
    run_of(world(seed, false))
}

/// Runs the cluster scenario for `seed` with disk faults enabled.
///
/// # Errors
///
/// Returns the failure message if a check fails, a replica reports an unexpected error, or the code panics.
pub fn run_rough(seed: u64) -> Result<Passed, String> {
    run_of(world(seed, true))
}

fn run_of(mut world: World) -> Result<Passed, String> {
    Outcome::of_sound(|| run_in(&mut world)).into_result()?;
    Ok(Passed::of(&world))
}

/// Runs the cluster scenario in `world`, so that the caller can examine the trace afterwards.
///
/// # Errors
///
/// Returns the first violation or unexpected replica error.
pub fn run_in(world: &mut World) -> Result<(), Stop> {
    world.make_peace()?;
    for _ in 0..1 + world.pcg.below(STRETCHES_MAX) {
        world.network.weather = Weather::any(&mut world.pcg);
        changes::before_trouble(world)?;
        let calls = 1 + world.pcg.below(CALLS_MAX);
        world.let_clients(calls);
        trouble(world, calls)?;
        world.make_peace()?;
        world.inspect_all()?;
        changes::after_peace(world);
        world.replace_rotten();
    }
    world.judge.tally.changes = world.coming.counts();
    world.judge.tally.leaders = world.consensus.leaders();
    world.judge.tally.hashes = world.hashes.compared;
    Ok(())
}

/// Runs a random number of events and injects a fault from time to time.
fn trouble(world: &mut World, calls: u64) -> Result<(), Stop> {
    let blows_every = 50 + world.pcg.below(2_000);
    for _ in 0..world.pcg.below(120 * calls) {
        if world.pcg.one_in(blows_every) {
            blow(world)?;
        }
        changes::in_trouble(world)?;
        world.step()?;
    }
    Ok(())
}

/// Injects a random fault on a random node, or repairs one by restarting the node or healing the network.
fn blow(world: &mut World) -> Result<(), Stop> {
    let members = world.nodes() as u64;
    let one = world.pcg.below(members) as usize;
    world.stand_at(one);
    if world.is_gone() {
        return Ok(());
    }
    match world.pcg.below(if world.settings().rough { 13 } else { 9 }) {
        0 | 1 if world.is_running() => world.kill(),
        2 | 3 if world.is_running() => world.cut_power(),
        0..=4 if !world.is_running() => world.start()?,
        4 => {
            let millis = 1 + world.pcg.below(6_000);
            world.pause(Duration::from_millis(millis));
        }
        5 => isolate(world, one),
        6 => {
            let other = world.pcg.below(members) as usize;
            world.network.cut(one, other);
        }
        7 => split(world),
        8 => {
            let millis = 1 + world.pcg.below(6_000);
            world.stall_disk(Duration::from_millis(millis));
        }
        // The disk of node 0 never fills up, because clients use its member ID for their own alarms.
        9 if one > 0 => {
            let room = world.pcg.below(200 << 10);
            world.fill_disk(room);
        }
        10 => {
            let one_in = 1 + world.pcg.below(200);
            world.break_disk(one_in);
        }
        // A cluster correctly becomes unavailable if two WALs are corrupt, or if one is corrupt and a member
        // is removed. Both cases are avoided here.
        11 if !world.is_running() && !world.coming.on && !world.has_rotten() => world.rot_log(),
        _ => world.network.mend(),
    }
    Ok(())
}

/// Cuts the incoming links of `node`, its outgoing links, or both.
fn isolate(world: &mut World, one: usize) {
    let how = world.pcg.below(3);
    for other in 0..world.nodes() {
        if how != 0 {
            world.network.cut(one, other);
        }
        if how != 1 {
            world.network.cut(other, one);
        }
    }
}

/// Splits the nodes into two random sides that cannot communicate.
fn split(world: &mut World) {
    let side: Vec<bool> = (0..world.nodes()).map(|_| world.pcg.one_in(2)).collect();
    for from in 0..side.len() {
        for to in 0..side.len() {
            if side[from] != side[to] {
                world.network.cut(from, to);
            }
        }
    }
}
