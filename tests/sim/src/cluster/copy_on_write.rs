//! Cluster runs in which copy-on-write disks fill up, so that any write of any file can be refused.
//!
//! The members are also killed, lose power and are cut off. No member may exit, no acknowledged write may be lost, and
//! every member must serve again once its disk has room.

use std::time::Duration;

use super::{CALLS_MAX, FAULT_PHASES_MAX, inject_fault};
use crate::outcome::Outcome;
use crate::world::{RunError, World};

/// The maximum number of times that a disk loses its free space or another fault strikes, in one fault phase.
const FAULTS_MAX: u64 = 12;

/// Creates the cluster for `seed` without starting its members.
pub fn world(seed: u64) -> World {
    let mut world = super::world(seed, false);
    world.use_copy_on_write_disks(seed);
    world
}

/// Runs the scenario for `seed`, without a trace.
///
/// # Errors
///
/// Returns the failure message if a check fails, a replica reports an error, or the code panics.
pub fn run(seed: u64) -> Result<(), String> {
    let mut world = world(seed);
    world.trace.is_disabled = true;
    Outcome::run_strict(|| run_in(&mut world)).into_result()
}

/// Runs the scenario in `world`, so that the caller can examine the trace afterwards.
///
/// # Errors
///
/// Returns the first violation or replica error.
pub fn run_in(world: &mut World) -> Result<(), RunError> {
    world.heal_all()?;
    for _ in 0..1 + world.rng.below(FAULT_PHASES_MAX) {
        for _ in 0..1 + world.rng.below(FAULTS_MAX) {
            let calls = 1 + world.rng.below(CALLS_MAX);
            world.allow_calls(calls);
            for _ in 0..world.rng.below(20 * calls) {
                world.step()?;
            }
            if world.rng.one_in(2) {
                inject_fault(world)?
            } else {
                change_free_space(world)
            }
            let millis = world.rng.below(2) * world.rng.below(1_500);
            world.wait(Duration::from_millis(millis))?;
        }
        world.heal_all()?;
        world.inspect_all()?;
    }
    Ok(())
}

/// Leaves a random disk with no free space or a little.
fn change_free_space(world: &mut World) {
    // The disk of node 0 never fills up, because clients use its member ID for their own alarms.
    let node = 1 + world.rng.below(world.nodes() as u64 - 1) as usize;
    let free_bytes = world.rng.below(2) * world.rng.below(40 << 10);
    world.select_node(node);
    world.fill_disk(free_bytes);
}
