//! Fault campaigns for a single member. Each campaign injects one kind of fault at many different points.
//!
//! - [`crash`] kills the process or cuts the power at disk events.
//! - [`bit_rot`] flips bits in the files of a stopped member.
//! - [`lost_files`] deletes, truncates or zeroes a file of a stopped member.
//! - [`lost_writes`] makes the disk drop or misdirect an operation while reporting success.
//! - [`disk_full`] limits the capacity of the disk.
//! - [`io_error`] makes one disk operation fail.

pub mod bit_rot;
pub mod crash;
pub mod disk_full;
pub mod io_error;
pub mod lost_files;
pub mod lost_writes;

use crate::outcome::Summary;
use crate::world::{RunError, World};

/// Runs a campaign with about the given number of injection points, and returns one summary per scenario.
pub type Campaign = fn(u64) -> Vec<Summary>;

/// All campaigns, each with the default number of injection points, which CI uses.
pub const CAMPAIGNS: &[(u64, Campaign)] = &[
    (2_000, crash::crash_points),
    (200, bit_rot::bit_flips),
    (400, lost_files::lost_files),
    (200, lost_writes::lost_and_misdirected),
    (300, disk_full::full_disk),
    (1_000, io_error::failing_operations),
];

/// The number of client calls in the workload that crashes and I/O errors are injected into.
const CALLS: u64 = 60;

/// The number of client calls with which [`populate_and_kill`] puts data on the disk.
const POPULATE_CALLS: u64 = 150;

/// The exclusive upper bound on the random number of events that [`populate_and_kill`] processes after the
/// workload, so that the moment of the kill varies between seeds.
const EVENTS_BEFORE_KILL_LIMIT: u64 = 40;

/// Runs a workload to put data on the disk, verifies the store, and kills the process.
fn populate_and_kill(world: &mut World) -> Result<(), RunError> {
    world.open()?;
    world.allow_calls(POPULATE_CALLS);
    world.run_until_idle()?;
    world.inspect()?;
    for _ in 0..world.rng.below(EVENTS_BEFORE_KILL_LIMIT) {
        world.step()?;
    }
    world.kill();
    Ok(())
}

/// Returns whether a failure message reports only that the most recent writes are missing. The phrases must
/// match the messages of the checkers.
fn is_tail_loss(message: &str) -> bool {
    [
        "acknowledged write was lost",
        "the store ends at",
        "was stored earlier",
        "compaction revision is",
        "an alarm was lost",
        "is committed there",
        "entries are committed",
    ]
    .iter()
    .any(|phrase| message.contains(phrase))
}
