//! Makes one disk operation fail with an I/O error, and checks that no acknowledged write is lost.

use std::io::ErrorKind;

use storage::disk::mem::Fault;
use storage::disk::{FileName, Op};

use super::CALLS;
use crate::outcome::{Outcome, Summary};
use crate::world::{RunError, World};

/// Fails each disk operation of a few workloads in turn, up to a total of `cases` operations.
///
/// The process normally exits. Each operation is tested with four different continuations, and the result has
/// one summary for each.
pub fn failing_operations(cases: u64) -> Vec<Summary> {
    let names = [
        "I/O error, restart",
        "I/O error, power cut",
        "I/O error, restart, later power cut",
        "I/O error, frequent checkpoints, later power cut",
    ];
    let mut summaries = names.map(Summary::new);
    let mut remaining = cases;
    for seed in 0.. {
        for at in 0.. {
            if remaining == 0 {
                return summaries.into();
            }
            let mut reached = false;
            for (scenario, summary) in summaries.iter_mut().enumerate() {
                let mut exit_error = None;
                let mut was_reached = true;
                let outcome = Outcome::run(|| {
                    fail_once(seed, at, scenario, &mut exit_error).map(|reached| was_reached = reached)
                });
                reached |= was_reached;
                let outcome = match (outcome, exit_error) {
                    (Outcome::Passed, Some(error)) => Outcome::Detected(error),
                    (outcome, _) => outcome,
                };
                summary.add(format!("seed {seed} operation {at}"), outcome);
            }
            remaining -= 1;
            if !reached {
                break;
            }
        }
    }
    unreachable!("the loop over seeds only ends by returning")
}

/// Fails disk operation number `at` and then runs the continuation `scenario`, an index into the names above.
///
/// Returns whether the workload reached that operation. If the process exited, its error is stored in
/// `exit_error`.
fn fail_once(seed: u64, at: u64, scenario: usize, exit_error: &mut Option<String>) -> Result<bool, RunError> {
    let mut world = World::new(seed);
    if scenario == 3 {
        // With a checkpoint after every entry, the next process reuses the page slots that the failed
        // checkpoint refers to.
        world.settings_mut().checkpoint_every_entry();
    }
    world.inject(at, Fault::Fail(ErrorKind::Other));
    let mut run_workload = || {
        world.open()?;
        world.allow_calls(CALLS);
        world.run_until_idle()?;
        world.inspect()
    };
    match run_workload() {
        Ok(()) if world.disk().operations() <= at => return Ok(false),
        // The process tolerated the failure.
        Ok(()) => {}
        Err(RunError::Violation(message)) => return Err(RunError::Violation(message)),
        Err(error) => *exit_error = Some(error.to_string()),
    }
    let failed = world.injected().map(Op::to_string).unwrap_or_default();
    let to_violation =
        |error: RunError| RunError::Violation(format!("after the failure of {failed}: {error}"));
    if scenario == 1 {
        world.cut_power();
    } else {
        world.kill();
    }
    world.open().map_err(to_violation)?;
    // The real WAL bypasses the page cache, so a failed sync cannot leave blocks that are marked clean but
    // were never written, and the next sync is reliable. The simulated disk does not model this, so the later
    // power cut is skipped after a failed WAL sync.
    let is_wal_sync = matches!(world.injected(), Some(Op::Sync { file: FileName::Wal(_) }));
    if scenario >= 2 && !is_wal_sync {
        world.allow_calls(12);
        for _ in 0..world.rng.below(80) {
            world.step().map_err(to_violation)?;
        }
        world.cut_power();
        world.open().map_err(to_violation)?;
    }
    world.inspect().map_err(to_violation)?;
    Ok(true)
}
