//! Makes one disk operation fail with an I/O error, and checks that no acknowledged write is lost.

use std::io::ErrorKind;

use engine::disk::mem::Fault;
use engine::disk::{FileName, Op};

use super::CALLS;
use crate::outcome::{Outcome, Row};
use crate::world::{Stop, World};

/// Fails each disk operation of a few workloads in turn, up to a total of `cases` operations.
///
/// The process normally exits. Each operation is tested with four different continuations, and the result has
/// one summary for each.
pub fn failing_operations(cases: u64) -> Vec<Row> {
    let names = [
        "I/O error, restart",
        "I/O error, power cut",
        "I/O error, restart, later power cut",
        "I/O error, frequent checkpoints, later power cut",
    ];
    let mut rows = names.map(Row::new);
    let mut left = cases;
    for seed in 0.. {
        for at in 0.. {
            if left == 0 {
                return rows.into();
            }
            let mut reached = false;
            for (cut, row) in rows.iter_mut().enumerate() {
                let mut ended = None;
                let mut came = true;
                let outcome =
                    Outcome::of(|| fail_once(seed, at, cut, &mut ended).map(|reached| came = reached));
                reached |= came;
                let outcome = match (outcome, ended) {
                    (Outcome::Right, Some(stop)) => Outcome::Detected(stop),
                    (outcome, _) => outcome,
                };
                row.add(format!("seed {seed} operation {at}"), outcome);
            }
            left -= 1;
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
fn fail_once(seed: u64, at: u64, cut: usize, ended: &mut Option<String>) -> Result<bool, Stop> {
    let mut world = World::new(seed);
    if cut == 3 {
        // With a checkpoint after every entry, the next process reuses the page slots that the failed
        // checkpoint refers to.
        world.settings_mut().checkpoint_at_once();
    }
    world.inject(at, Fault::Fail(ErrorKind::Other));
    let mut life = || {
        world.open()?;
        world.let_clients(CALLS);
        world.run_until_quiet()?;
        world.inspect()
    };
    match life() {
        Ok(()) if world.disk().operations() <= at => return Ok(false),
        // The process tolerated the failure.
        Ok(()) => {}
        Err(Stop::Violation(what)) => return Err(Stop::Violation(what)),
        Err(stop) => *ended = Some(stop.to_string()),
    }
    let failed = world.injected().map(Op::to_string).unwrap_or_default();
    let sound = |stop: Stop| Stop::Violation(format!("after the failure of {failed}: {stop}"));
    if cut == 1 {
        world.cut_power();
    } else {
        world.kill();
    }
    world.open().map_err(sound)?;
    // The real WAL bypasses the page cache, so a failed sync cannot leave blocks that are marked clean but
    // were never written, and the next sync is reliable. The simulated disk does not model this, so the later
    // power cut is skipped after a failed WAL sync.
    let log_sync = matches!(world.injected(), Some(Op::Sync { file: FileName::Log(_) }));
    if cut >= 2 && !log_sync {
        world.let_clients(12);
        for _ in 0..world.pcg.below(80) {
            world.step().map_err(sound)?;
        }
        world.cut_power();
        world.open().map_err(sound)?;
    }
    world.inspect().map_err(sound)?;
    Ok(true)
}
