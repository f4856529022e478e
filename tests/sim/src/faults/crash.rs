//! Kills the process or cuts the power at disk events, and checks that recovery loses nothing.
//!
//! A disk event is the submission or completion of an operation. Instead of repeating the workload for each
//! crash point, the campaign copies the disk at every event of one run, and continues from the copy in a
//! forked [`World`].

use storage::disk::mem::{Fault, MemDisk};

use super::CALLS;
use crate::outcome::{Outcome, Summary};
use crate::world::{RunError, World};

/// One in this many disk events is used as a crash point, with an offset that depends on the seed. Sampling
/// spreads the crash points over more workloads.
const SAMPLE_ONE_IN: u64 = 4;

/// Tests `points` crash points and returns one summary for each of four scenarios.
///
/// Each point is tested with one kill and three different power cuts. Every fifth point is also tested with a
/// kill followed by more requests and a power cut, and with repeated power cuts during recovery.
pub fn crash_points(points: u64) -> Vec<Summary> {
    let mut totals = empty_summaries();
    for seed in 0.. {
        let remaining = points - totals[0].cases.min(points);
        if remaining == 0 {
            break;
        }
        for (total, summary) in totals.iter_mut().zip(crash_points_for_seed(seed, remaining)) {
            total.merge(summary);
        }
    }
    totals
}

fn empty_summaries() -> Vec<Summary> {
    let names = ["kill", "power cut", "kill, serve, power cut", "power cut, again during recovery"];
    names.map(Summary::new).into()
}

/// Tests up to `points` crash points in the workload of `seed`. Returns one summary per scenario.
pub fn crash_points_for_seed(seed: u64, points: u64) -> Vec<Summary> {
    let mut summaries = empty_summaries();
    let outcome = Outcome::run_strict(|| {
        let mut world = World::new(seed);
        world.open()?;
        world.allow_calls(CALLS);
        world.record_disk_images();
        let mut event = seed;
        while !world.is_idle() && summaries[0].cases < points {
            world.step()?;
            for disk in world.take_disk_images() {
                event += 1;
                if event.is_multiple_of(SAMPLE_ONE_IN) {
                    test_point(&world, &disk, seed, event, &mut summaries);
                }
            }
        }
        Ok(())
    });
    if outcome != Outcome::Passed {
        summaries[0].add(format!("seed {seed}"), outcome);
    }
    summaries
}

/// Runs the scenarios for one crash point, starting each from a copy of `disk`.
fn test_point(world: &World, disk: &MemDisk, seed: u64, point: u64, summaries: &mut [Summary]) {
    let case = |variant: u64| format!("seed {seed} event {point}.{variant}");
    let fork = |variant: u64| world.fork(disk.clone(), point << 8 | variant);
    let killed = Outcome::run_strict(|| {
        let mut world = fork(0);
        world.kill();
        world.open()?;
        world.inspect()
    });
    summaries[0].add(case(0), killed);
    for variant in 1..=3 {
        let cut = Outcome::run_strict(|| {
            let mut world = fork(variant);
            world.cut_power();
            world.open()?;
            world.inspect()
        });
        summaries[1].add(case(variant), cut);
    }
    if point.is_multiple_of(5) {
        let twice = Outcome::run_strict(|| {
            let mut world = fork(4);
            world.kill();
            world.open()?;
            world.allow_calls(12);
            for _ in 0..world.rng.below(60) {
                world.step()?;
            }
            world.cut_power();
            world.open()?;
            world.inspect()
        });
        summaries[2].add(case(4), twice);
        summaries[3].add(case(5), Outcome::run_strict(|| cut_while_recovering(fork(5))));
    }
}

/// Cuts the power, and then cuts it again during each of up to 24 recoveries, one operation later each time.
fn cut_while_recovering(mut world: World) -> Result<(), RunError> {
    world.cut_power();
    for index in 0..world.rng.below(25) {
        let at = world.disk().operations() + index;
        world.disk_mut().inject(at, Fault::PowerCut);
        match world.open() {
            Err(RunError::Open(_)) if world.disk().operations() > at => {}
            Err(error) => return Err(error),
            Ok(()) => {}
        }
        world.cut_power();
    }
    world.open()?;
    world.inspect()
}
