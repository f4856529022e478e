//! The single-member scenario: a random workload with repeated shutdowns, kills and power cuts.
//!
//! One seed determines the whole run. [`crate::cluster`] has the corresponding scenario for several members.

use storage::disk::mem::Fault;

use crate::checker::CheckStats;
use crate::coverage::Coverage;
use crate::outcome::Outcome;
use crate::world::{RunError, World};

/// The result of a run in which all checks passed. Two runs of the same seed must produce equal reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunReport {
    /// The hash of the run's trace. See [`crate::trace::Trace::hash`].
    pub trace: u64,
    /// Counts of what was checked.
    pub stats: CheckStats,
    /// The coverage points that the run reached.
    pub coverage: Coverage,
}

impl RunReport {
    /// Collects the report of a finished run.
    pub fn from_world(world: &World) -> RunReport {
        RunReport { trace: world.trace.hash(), stats: world.checker.stats, coverage: world.coverage() }
    }
}

/// The maximum number of times that the process is stopped or crashed in the main loop of a run.
const RESTARTS_MAX: u64 = 8;

/// The maximum number of client calls between two restarts.
const CALLS_MAX: u64 = 120;

/// Runs the single-member scenario for `seed`.
///
/// # Errors
///
/// Returns the failure message if a check fails, the replica reports an error, or the code panics.
pub fn run(seed: u64) -> Result<RunReport, String> {
    let mut world = World::new(seed);
    Outcome::run_strict(|| run_in(&mut world)).into_result()?;
    Ok(RunReport::from_world(&world))
}

/// Runs the single-member scenario twice to check that it is deterministic, which is what makes failures
/// reproducible.
///
/// # Errors
///
/// Returns a message if a run fails or the two runs differ.
pub fn run_twice(seed: u64) -> Result<RunReport, String> {
    check_deterministic(seed, run)
}

/// Calls `run` twice with `seed` and checks that both reports are equal.
///
/// # Errors
///
/// Returns a message if a run fails or the two runs differ.
pub fn check_deterministic(
    seed: u64,
    run: fn(u64) -> Result<RunReport, String>,
) -> Result<RunReport, String> {
    let first = run(seed)?;
    let second = run(seed)?;
    if first == second {
        return Ok(first);
    }
    Err(format!("the run is not deterministic: the first result was {first:?}, the second {second:?}"))
}

/// Runs the single-member scenario in `world`, so that the caller can examine the trace afterwards.
///
/// # Errors
///
/// Returns the first violation or replica error.
pub fn run_in(world: &mut World) -> Result<(), RunError> {
    world.maybe_add_hostile_clients();
    world.open()?;
    let restarts = 2 + world.rng.below(RESTARTS_MAX - 1);
    for _ in 0..restarts {
        let calls = 1 + world.rng.below(CALLS_MAX);
        world.allow_calls(calls);
        end_process(world, calls)?;
        reopen(world)?;
        if world.rng.one_in(2) {
            world.inspect()?;
        }
        if world.rng.one_in(8) {
            world.inspect()?;
            world.wait_for_reclaim()?;
        }
    }
    world.inspect()?;
    world.wait_for_reclaim()?;
    world.check_purge()?;
    world.inspect()?;
    world.shut_down()?;
    world.open()?;
    world.inspect()
}

/// Runs some events and then ends the process by a graceful shutdown, a kill or a power cut.
fn end_process(world: &mut World, calls: u64) -> Result<(), RunError> {
    if world.rng.one_in(6) {
        return world.shut_down();
    }
    // A call takes about five events, so most crashes happen while calls are in flight.
    for _ in 0..world.rng.below(7 * calls) {
        if world.rng.one_in(50) {
            let events = world.rng.below(40);
            world.check_pinned_version(events)?;
            world.check_read_index()?;
        }
        world.step()?;
    }
    if world.rng.one_in(3) {
        world.kill()
    } else {
        world.cut_power()
    }
    Ok(())
}

/// Restarts the process, sometimes with one or more power cuts during recovery.
fn reopen(world: &mut World) -> Result<(), RunError> {
    while world.rng.one_in(4) {
        let at = world.disk().operations() + world.rng.below(30);
        world.disk_mut().inject(at, Fault::PowerCut);
        match world.open() {
            Ok(()) => {}
            Err(RunError::Open(_)) if world.disk().operations() > at => {}
            Err(error) => return Err(error),
        }
        world.cut_power();
    }
    world.open()
}
