//! Directed scenarios, which steer a cluster into situations that random faults rarely produce.
//!
//! A scenario is a function that gives commands to a [`Script`]: it sends requests, holds messages, cuts
//! links and restarts members. It asserts nothing that the model covers. The simulator's usual checks run after
//! every event, and a recovery phase then verifies each store, exactly as in [`crate::cluster`]. The seed
//! determines the settings, the latencies and the first leader.
//!
//! To add a scenario, write its function and list it in [`SCENARIOS`].

pub mod elections;
pub mod leases;
pub mod membership;
pub mod renewals;
pub mod replication;
pub mod script;
pub mod shortcuts;
pub mod stale_members;

use std::fmt;

use crate::cluster;
use crate::outcome::Outcome;
use crate::world::{RunError, World};
use script::{Script, ScriptError, Step};

/// Every directed scenario.
pub const SCENARIOS: &[Scenario] = &[
    elections::RESTART_BETWEEN_VOTES,
    elections::CAMPAIGN_WITH_STALLED_DISK,
    elections::READ_AT_NEW_LEADER,
    elections::READ_AT_OLD_LEADER,
    replication::ACK_FROM_OLDER_TERM,
    replication::APPEND_BEFORE_CONFLICT,
    replication::POWER_CUT_BEFORE_MARK,
    replication::CATCH_UP_FROM_TRUNCATED_WAL,
    leases::RENEWAL_AFTER_CHECKPOINT,
    leases::EXPIRY_DURING_TRANSFER,
    leases::DEADLINE_OF_OLD_LEADER,
    leases::RENEWAL_AT_OLD_LEADER,
    renewals::PIPELINED_RENEWALS,
    renewals::EXPIRY_BEHIND_RENEWAL,
    membership::LEADER_WITH_LEARNER,
    membership::LEADER_WITH_REMOVED_MEMBER,
    membership::TWO_REMOVALS,
    membership::REPLAY_OF_REMOVAL,
    membership::FOLLOWER_REMOVES_ITSELF,
    shortcuts::READ_IN_MINORITY,
    shortcuts::DELAYED_READ_REQUEST,
    shortcuts::DELAYED_ECHO,
    shortcuts::FORWARD_TO_STALLED_DISK,
    shortcuts::ANNOUNCEMENT_FROM_OLDER_TERM,
    shortcuts::READ_AFTER_FOLLOWER_COMMIT,
    shortcuts::RENEWAL_AFTER_FOLLOWER_COMMIT,
    shortcuts::READ_OF_LOST_ENTRIES,
    stale_members::SNAPSHOT_AFTER_FOLLOWER_COMMIT,
    stale_members::CALLS_AFTER_AUTH_CHANGE,
    stale_members::READ_AT_LAGGING_FOLLOWER,
    stale_members::RENEWAL_OF_REVOKED_LEASE,
    stale_members::FORWARD_BEHIND_BACKLOG,
    stale_members::PROXY_RESTART,
];

/// The lowest number of clients, which is the number of calls that a script may have in flight.
const CLIENTS_MIN: usize = 3;

/// A named sequence of steps.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// The name that `--directed` accepts.
    pub name: &'static str,
    steps: fn(&mut Script<'_>) -> Step,
}

/// How far a scenario came in a run in which no check failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The scenario reached every step.
    Complete,
    /// The scenario stopped because this condition did not come true, so it may have tested nothing.
    Missed(&'static str),
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Progress::Complete => write!(f, "the scenario reached every step"),
            Progress::Missed(condition) => write!(f, "the scenario missed the step in which {condition}"),
        }
    }
}

/// Creates the three members for `seed` without starting them.
pub fn world(seed: u64) -> World {
    let mut world = cluster::without_faults(seed);
    let settings = world.settings_mut();
    settings.clients = settings.clients.max(CLIENTS_MIN);
    settings.use_fast_disks();
    world
}

impl Scenario {
    /// Runs the scenario with `seed`.
    ///
    /// # Errors
    ///
    /// Returns the failure message if a check fails, a replica reports an error, or the code panics.
    pub fn run(self, seed: u64) -> Result<Progress, String> {
        let mut progress = Progress::Complete;
        Outcome::run_strict(|| self.run_in(&mut world(seed)).map(|reached| progress = reached))
            .into_result()?;
        Ok(progress)
    }

    /// Runs the scenario and a recovery phase in `world`, so that the caller can examine the trace.
    ///
    /// # Errors
    ///
    /// Returns the first violation or replica error.
    pub fn run_in(self, world: &mut World) -> Result<Progress, RunError> {
        match (self.steps)(&mut Script { world }) {
            Ok(()) => {}
            Err(ScriptError::Missed(condition)) => return Ok(Progress::Missed(condition)),
            Err(ScriptError::Run(error)) => return Err(error),
        }
        world.heal_all()?;
        world.inspect_all()?;
        Ok(Progress::Complete)
    }
}
