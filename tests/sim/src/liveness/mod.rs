//! The liveness scenario: faults stay in place, and the healthy members must serve the clients all the same.
//!
//! The other cluster runs require progress only after every fault has been repaired. This one follows
//! TigerBeetle's liveness mode. It also has runs in which no member could do better than another, because a
//! majority is faulty or because the cluster is only slow. No member may then shed clients or move the leadership.
//!
//! | module | responsibility |
//! |---|---|
//! | `scenarios` | decide what happens in each kind of run |
//! | `run` | drive the world and everything below |
//! | `faults`, `lanes` | inject the faults, and carry the members' messages as TCP would |
//! | `client`, `balancer` | behave like etcd's Go client |
//! | `service_checker` | check that the clients are served |
//! | `health_checker` | check the members' reports, their shedding of clients, and the changes of leader |
//!
//! The checks that [`World`] makes after every event apply as usual. The model does not see these runs.

mod balancer;
mod client;
mod faults;
mod health_checker;
mod lanes;
mod run;
mod scenarios;
mod service_checker;

use std::time::Duration;

use storage::disk::pcg::Pcg;

use crate::clock::Clock;
use crate::cluster;
use crate::outcome::Outcome;
use crate::settings::Settings;
use crate::world::{RunError, World};
use run::Run;
pub use service_checker::RECOVERY_TIME;

type Scenario = fn(&mut Run<'_>) -> Result<(), RunError>;

/// The position of the scenario that needs the server's limits on unwritten data.
const STALLED_FOLLOWER: usize = 15;

/// The scenarios of consecutive seeds.
const SCENARIOS: [Scenario; 16] = {
    use scenarios::{busy, catching_up, faulty_majority, faulty_minority, idle, slow_disks, slow_links};
    let mut all: [Scenario; 16] = [faulty_minority; 16];
    all[1] = faulty_majority;
    all[3] = slow_disks;
    all[5] = slow_links;
    all[7] = catching_up;
    all[9] = faulty_majority;
    all[11] = busy;
    all[13] = idle;
    all[STALLED_FOLLOWER] = scenarios::stalled_follower;
    all
};

/// One in this many seeds has a sole member. They are among the seeds with a faulty majority.
const SOLE_MEMBER_PERIOD: u64 = 2 * SCENARIOS.len() as u64;

/// The result of a run in which all checks passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Report {
    /// The longest time that the clients had to wait for service after a fault. It is below [`RECOVERY_TIME`].
    pub recovery_time: Duration,
}

/// Creates the members for `seed` without starting them.
pub fn world(seed: u64) -> World {
    let mut rng = Pcg::new(seed ^ 0x11fe);
    let mut settings = Settings::for_cluster(&mut rng, false);
    settings.use_for_liveness(&mut rng);
    if seed as usize % SCENARIOS.len() == STALLED_FOLLOWER {
        settings.use_default_backlogs();
    }
    let members = match seed % SOLE_MEMBER_PERIOD {
        9 => 1,
        _ if rng.one_in(3) => 5,
        _ => 3,
    };
    let mut world = cluster::new_cluster(settings, seed, members, || Clock::random(&mut rng));
    world.membership.enabled = true;
    world.membership.strict = true;
    world
}

/// Runs the liveness scenario for `seed`, without a trace.
///
/// # Errors
///
/// Returns the failure message if a check fails, a replica reports an error, or the code panics.
pub fn run(seed: u64) -> Result<Report, String> {
    let (mut world, mut report) = (world(seed), None);
    world.trace.is_disabled = true;
    Outcome::run_strict(|| run_in(&mut world, seed).map(|passed| report = Some(passed))).into_result()?;
    Ok(report.expect("a run that has passed has a report"))
}

/// Runs the liveness scenario in the [`world()`] of `seed`, so that the caller can examine the trace afterwards.
///
/// # Errors
///
/// Returns the first violation or replica error.
pub fn run_in(world: &mut World, seed: u64) -> Result<Report, RunError> {
    let has_learner = world.nodes() > 1 && world.rng.one_in(6);
    let mut run = Run::start(world, has_learner)?;
    SCENARIOS[seed as usize % SCENARIOS.len()](&mut run)?;
    Ok(Report { recovery_time: run.service.recovery_time() })
}
