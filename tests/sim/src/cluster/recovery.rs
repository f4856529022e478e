//! The recovery scenario: a short cluster run in which one member always loses data.
//!
//! The cluster first serves some calls without faults. One of the [`FAULTS`] then strikes a random member,
//! and a single fault phase follows, so that crashes and partitions can interrupt the repair. Finally the
//! members must converge, and each store is verified against the clients' calls.

use super::run_fault_phase;
use crate::coverage::CoveragePoint;
use crate::network::NetworkProfile;
use crate::outcome::Outcome;
use crate::world::{RunError, World};

/// The maximum number of client calls before the data loss, and again after it.
const CALLS_MAX: u64 = 12;

/// A way in which a member can lose data.
pub struct DataLossFault {
    /// The name of the fault in the report.
    pub name: &'static str,
    /// Injects the fault into the selected node, which is stopped and has a backup.
    inject: fn(&mut World),
}

/// The faults of the scenario. Consecutive seeds take them in turn.
pub const FAULTS: &[DataLossFault] = &[
    DataLossFault { name: "wiped member", inject: World::wipe },
    DataLossFault { name: "rolled-back member", inject: |world| assert!(world.roll_back()) },
    DataLossFault { name: "WAL bit rot", inject: World::corrupt_wal },
    DataLossFault { name: "index or history bit rot", inject: World::damage_store },
    DataLossFault { name: "lost WAL file", inject: |world| world.lose_file(true) },
    DataLossFault { name: "lost index or history file", inject: |world| world.lose_file(false) },
];

/// The coverage points that show that a member has noticed a loss and repaired it from its peers.
const REPAIRS: &[CoveragePoint] = &[CoveragePoint::LogRepaired, CoveragePoint::StoreRepaired];

/// Returns the index in [`FAULTS`] of the fault that `seed` injects.
pub fn fault_of(seed: u64) -> usize {
    (seed % FAULTS.len() as u64) as usize
}

/// Creates the cluster for `seed` without starting its members.
pub fn world(seed: u64) -> World {
    let mut world = super::world(seed, true);
    world.membership.enabled = false;
    // Waiting for leases to expire would take most of the run's time.
    world.settings_mut().idle_periods = false;
    world
}

/// Runs the recovery scenario for `seed`. Returns whether the member repaired itself. If not, the fault
/// destroyed nothing that the member needed.
///
/// # Errors
///
/// Returns the failure message if a check fails, a replica reports an unexpected error, or the code panics.
pub fn run(seed: u64) -> Result<bool, String> {
    let mut world = world(seed);
    Outcome::run_strict(|| run_in(&mut world, seed)).into_result()?;
    Ok(REPAIRS.iter().any(|point| world.coverage().count(*point) > 0))
}

/// Runs the recovery scenario for `seed` in `world`, so that the caller can examine the trace afterwards.
///
/// # Errors
///
/// Returns the first violation or unexpected replica error.
pub fn run_in(world: &mut World, seed: u64) -> Result<(), RunError> {
    world.heal_all()?;
    world.converge()?;
    let victim = world.rng.below(world.nodes() as u64) as usize;
    let calls = 1 + world.rng.below(CALLS_MAX);
    world.allow_calls(calls);
    run_events(world, 10 * calls)?;
    world.select_node(victim);
    world.back_up_disk();
    run_events(world, 60 * calls)?;

    world.select_node(victim);
    world.kill();
    (FAULTS[fault_of(seed)].inject)(world);
    if !world.rng.one_in(4) {
        world.start()?;
    }
    world.network.profile = NetworkProfile::random(&mut world.rng);
    let calls = 1 + world.rng.below(CALLS_MAX);
    world.allow_calls(calls);
    // Faults are more frequent than in the cluster scenario, because the phase is shorter.
    let fault_one_in = 30 + world.rng.below(300);
    run_fault_phase(world, calls, fault_one_in)?;
    world.heal_all()?;
    world.inspect_all()
}

/// Runs a random number of events, fewer than `limit`.
fn run_events(world: &mut World, limit: u64) -> Result<(), RunError> {
    (0..world.rng.below(limit)).try_for_each(|_| world.step().map(drop))
}
