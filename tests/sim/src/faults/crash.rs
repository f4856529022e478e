//! Kills the process or cuts the power at disk events, and checks that recovery loses nothing.
//!
//! A disk event is the submission or completion of an operation. Instead of repeating the workload for each
//! crash point, the campaign copies the disk at every event of one run, and continues from the copy in a
//! forked [`World`].

use engine::disk::mem::{Fault, MemDisk};

use super::CALLS;
use crate::outcome::{Outcome, Row};
use crate::world::{Stop, World};

/// One in this many disk events is used as a crash point, with an offset that depends on the seed. Sampling
/// spreads the crash points over more workloads.
const THINNING: u64 = 4;

/// Tests `points` crash points and returns one summary for each of four scenarios.
///
/// Each point is tested with one kill and three different power cuts. Every fifth point is also tested with a
/// kill followed by more requests and a power cut, and with repeated power cuts during recovery.
pub fn crash_points(points: u64) -> Vec<Row> {
    let mut sums = rows();
    for seed in 0.. {
        let left = points - sums[0].cases.min(points);
        if left == 0 {
            break;
        }
        for (sum, row) in sums.iter_mut().zip(points_of(seed, left)) {
            sum.merge(row);
        }
    }
    sums
}

fn rows() -> Vec<Row> {
    let names = ["kill", "power cut", "kill, serve, power cut", "power cut, again during recovery"];
    names.map(Row::new).into()
}

/// Tests up to `points` crash points in the workload of `seed`. Returns one summary per scenario.
pub fn points_of(seed: u64, points: u64) -> Vec<Row> {
    let mut rows = rows();
    let outcome = Outcome::of_sound(|| {
        let mut world = World::new(seed);
        world.open()?;
        world.let_clients(CALLS);
        world.probe_disk();
        let mut event = seed;
        while !world.is_quiet() && rows[0].cases < points {
            world.step()?;
            for disk in world.take_probes() {
                event += 1;
                if event.is_multiple_of(THINNING) {
                    test_point(&world, &disk, seed, event, &mut rows);
                }
            }
        }
        Ok(())
    });
    if outcome != Outcome::Right {
        rows[0].add(format!("seed {seed}"), outcome);
    }
    rows
}

/// Runs the scenarios for one crash point, starting each from a copy of `disk`.
fn test_point(world: &World, disk: &MemDisk, seed: u64, point: u64, rows: &mut [Row]) {
    let case = |variant: u64| format!("seed {seed} event {point}.{variant}");
    let fork = |variant: u64| world.fork(disk.clone(), point << 8 | variant);
    let killed = Outcome::of_sound(|| {
        let mut world = fork(0);
        world.kill();
        world.open()?;
        world.inspect()
    });
    rows[0].add(case(0), killed);
    for variant in 1..=3 {
        let cut = Outcome::of_sound(|| {
            let mut world = fork(variant);
            world.cut_power();
            world.open()?;
            world.inspect()
        });
        rows[1].add(case(variant), cut);
    }
    if point.is_multiple_of(5) {
        let twice = Outcome::of_sound(|| {
            let mut world = fork(4);
            world.kill();
            world.open()?;
            world.let_clients(12);
            for _ in 0..world.pcg.below(60) {
                world.step()?;
            }
            world.cut_power();
            world.open()?;
            world.inspect()
        });
        rows[2].add(case(4), twice);
        rows[3].add(case(5), Outcome::of_sound(|| cut_while_recovering(fork(5))));
    }
}

/// Cuts the power, and then cuts it again during each of up to 24 recoveries, one operation later each time.
fn cut_while_recovering(mut world: World) -> Result<(), Stop> {
    world.cut_power();
    for nth in 0..world.pcg.below(25) {
        let at = world.disk().operations() + nth;
        world.disk_mut().inject(at, Fault::PowerCut);
        match world.open() {
            Err(Stop::Refused(_)) if world.disk().operations() > at => {}
            Err(stop) => return Err(stop),
            Ok(()) => {}
        }
        world.cut_power();
    }
    world.open()?;
    world.inspect()
}
