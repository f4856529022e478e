//! The writer scenario: hostile clients flood a member with writes, and work takes simulated time.
//!
//! A *writer run* has one healthy member or three, with up to two frontend threads and with small limits on
//! requests. Its replica threads are slow, so an iteration that is too long holds up heartbeats as it would on a
//! real host. In each *episode*, hostile clients send one kind of flood (`writes`) with one kind of credentials,
//! while well-behaved clients run their scripts. These checks apply:
//!
//! - No member starts an election.
//! - No iteration of a replica thread exceeds `ITERATION_UNITS_MAX`.
//! - No well-behaved call fails or exceeds its bound (`client`). Like the bound on an iteration, that is a small
//!   multiple of the largest request, and a fraction of a flood.
//! - If the hostile clients have no valid credentials, the log grows only by the well-behaved writes.

use std::time::Duration;

use net::pb::etcdserverpb as pb;
use raft::{LogIndex, Term};

use super::client::{Bound, Client};
use super::writes::{self, Flood, LARGEST_REQUEST_UNITS};
use super::{Place, Run, attacker, ensure, run_script, scripts};
use crate::cluster;
use crate::connection::{Reading, SimulatedConnection};
use crate::network::NetworkProfile;
use crate::outcome::Outcome;
use crate::seeds::RunReport;
use crate::service_thread::ClientId;
use crate::world::{RunError, World};

/// The maximum number of hostile clients in an episode.
const WRITERS_MAX: usize = 2;

/// The simulated time that a unit of work takes on a replica thread. The thread is 80 times slower than a real
/// one, so that a flood of small requests is worth several election timeouts.
const UNIT_TIME: Duration = Duration::from_micros(8);

/// The most work in one iteration of a replica thread, in units.
const ITERATION_UNITS_MAX: u64 = 4 * LARGEST_REQUEST_UNITS;

/// The time for which the log must stand still before an episode counts as over.
const QUIET_TIME: Duration = Duration::from_millis(200);

/// The number of times that a run waits for [`QUIET_TIME`] before it reports that the log keeps growing.
const QUIET_CHECKS_MAX: u32 = 100;

/// The way in which the hostile clients of an episode identify themselves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Credentials {
    /// Each has the token of its own user, which may write the hostile keys.
    Valid,
    /// They present nothing, although auth is enabled.
    Missing,
    /// They present the token of a user that has been deleted.
    DeletedToken,
    /// They present a certificate for a user that does not exist.
    UnknownCertificate,
    /// They present nothing, and auth has been disabled.
    Unneeded,
}

impl Credentials {
    fn may_write(self) -> bool {
        matches!(self, Credentials::Valid | Credentials::Unneeded)
    }
}

/// Creates the members for `seed` without starting them. Six consecutive seeds have every combination of one or
/// three members with no, one or two frontend threads.
pub fn world(seed: u64) -> World {
    let mut world = if seed.is_multiple_of(2) { cluster::without_faults(seed) } else { World::new(seed) };
    let settings = world.settings_mut();
    settings.use_for_writers(UNIT_TIME, writes::REQUEST_BYTES_MAX, writes::TXN_OPS_MAX);
    settings.frontends = 2 - (seed % 3) as usize;
    world.network.profile = NetworkProfile { delay_us: 2, ..NetworkProfile::reliable() };
    world
}

/// Runs the writer scenario for `seed`.
///
/// # Errors
///
/// Returns the failure message if a check fails, a replica reports an error, or the code panics.
pub fn run(seed: u64) -> Result<RunReport, String> {
    let mut world = world(seed);
    Outcome::run_strict(|| run_in(&mut world)).into_result()?;
    Ok(RunReport::from_world(&world))
}

/// Runs the writer scenario in a world from [`world()`], so that the caller can examine the trace afterwards.
///
/// # Errors
///
/// Returns the first violation or replica error.
pub fn run_in(world: &mut World) -> Result<(), RunError> {
    run_script(world, run_episodes)
}

async fn run_episodes(run: &Run<'_>) -> Result<(), RunError> {
    // The last hostile user is the one that is deleted.
    let (clients, tokens) = scripts::set_up(run, WRITERS_MAX + 1).await?;
    let (mut root, place) = (Client { run, index: scripts::CLIENTS, token: None }, run.random_place());
    root.token = Some(scripts::log_in(&root, place, "root".into()).await?);
    for txn in writes::kept_keys() {
        root.call::<()>(place, "/etcdserverpb.KV/Txn", &txn, Bound::Time).await?;
    }
    let delete = pb::AuthUserDeleteRequest { name: attacker::user_name(WRITERS_MAX) };
    root.call::<()>(place, "/etcdserverpb.Auth/UserDelete", &delete, Bound::Time).await?;

    let invalid = [Credentials::Missing, Credentials::DeletedToken, Credentials::UnknownCertificate];
    let floods = [Flood::Scans, Flood::Oversized, Flood::Churn, Flood::Malformed];
    let mut episodes = Vec::new();
    for flood in floods {
        episodes.extend([(flood, Credentials::Valid), (flood, invalid[run.below(3) as usize])]);
    }
    episodes.extend(invalid.map(|credentials| (Flood::EveryMethod, credentials)));
    episodes.extend(
        [Flood::Scans, floods[1 + run.below(3) as usize]].map(|flood| (flood, Credentials::Unneeded)),
    );
    let mut is_auth_enabled = true;
    for (number, (flood, credentials)) in episodes.into_iter().enumerate() {
        if credentials == Credentials::Unneeded && std::mem::take(&mut is_auth_enabled) {
            root.call::<()>(place, "/etcdserverpb.Auth/AuthDisable", &(), Bound::Time).await?;
        }
        Episode { run, number, flood, credentials, tokens: &tokens }.run(&clients).await?;
    }
    Ok(())
}

/// One flood of each hostile client, and the checks that go with it.
struct Episode<'r, 'w> {
    run: &'r Run<'w>,
    number: usize,
    flood: Flood,
    credentials: Credentials,
    /// The tokens of the hostile users, followed by that of the deleted user.
    tokens: &'r [String],
}

impl Episode<'_, '_> {
    async fn run(&self, clients: &[Client<'_, '_>]) -> Result<(), RunError> {
        let Episode { run, flood, credentials, .. } = *self;
        let (first_index, term) = (wait_for_quiet_log(run).await?, highest_term(&run.world()));
        let target = run.random_place();
        let connections: Vec<_> =
            (0..=run.below(WRITERS_MAX as u64)).flat_map(|index| self.send(index as usize, target)).collect();
        let served = scripts::run_beside_writers(clients, target, self.number).await;

        // An election or a long iteration is the cause of whatever the clients have seen.
        let during = format!("during {flood:?} with {credentials:?} credentials");
        let new_term = highest_term(&run.world());
        let units = run.world().take_longest_iteration_units();
        run.record(format_args!("the longest iteration took {units} units {during}"));
        ensure(new_term == term, || {
            format!("hostile writes caused an election for term {new_term} {during}")
        })?;
        ensure(units <= ITERATION_UNITS_MAX, || {
            format!("an iteration exceeded its budget: it took {units} units {during}")
        })?;
        let write_count = served?;

        if !credentials.may_write() {
            let entry_count = wait_for_quiet_log(run).await?.since(first_index);
            ensure(entry_count == write_count, || {
                format!(
                    "a write without valid credentials was proposed: the log has grown by {entry_count} \
                     entries for {write_count} valid writes {during}"
                )
            })?;
        }
        for (place, id) in connections {
            run.world().wake_thread(place.node, place.thread).0.disconnect(id);
        }
        Ok(())
    }

    /// Sends the flood of the hostile client `index` to the member of `target`, and returns its connections. It
    /// has one to each frontend thread, or to the replica thread if there are none, as on a real server.
    fn send(&self, index: usize, target: Place) -> Vec<(Place, ClientId)> {
        let Episode { run, flood, credentials, tokens, .. } = *self;
        run.record(format_args!("hostile {index} node {} {flood:?} {credentials:?}", target.node));
        // The user is the deleted one, so that no login succeeds.
        let calls = flood.generate(&mut run.rng.borrow_mut(), &attacker::user_name(WRITERS_MAX));
        let token = match credentials {
            Credentials::Valid => Some(tokens[index].as_str()),
            Credentials::DeletedToken => Some(tokens[WRITERS_MAX].as_str()),
            Credentials::Missing | Credentials::UnknownCertificate | Credentials::Unneeded => None,
        };
        let mut world = run.world();
        let frontends = world.settings().frontends;
        let parts = calls.chunks(calls.len().div_ceil(frontends.max(1)));
        let send_part = |(thread_index, part): (usize, &[writes::Call])| {
            let (place, id) =
                (Place { thread: thread_index, ..target }, ClientId::Hostile(index, self.number));
            let (thread, now) = world.wake_thread(place.node, place.thread);
            let connection = thread.connection(now, id, || SimulatedConnection::new(Reading::Eager, 1 << 20));
            connection.set_token(token);
            for (path, message) in part {
                connection.call(path, 0, message);
            }
            if credentials == Credentials::UnknownCertificate {
                thread.present_unknown_certificate(id);
            }
            (place, id)
        };
        (frontends.min(1)..).zip(parts).map(send_part).collect()
    }
}

fn highest_term(world: &World) -> Term {
    let terms = (0..world.nodes()).filter_map(|node| Some(world.replica_of(node)?.raft().term()));
    terms.max().expect("a member runs")
}

/// Waits until all members have applied the same log and it has stopped growing. Returns its last index.
async fn wait_for_quiet_log(run: &Run<'_>) -> Result<LogIndex, RunError> {
    let common_index = || {
        let world = run.world();
        let rafts = (0..world.nodes()).filter_map(|node| Some(world.replica_of(node)?.raft()));
        let mut indexes = rafts.flat_map(|raft| [raft.last_index(), raft.applied_index()]);
        indexes.next().filter(|first| indexes.all(|index| index == *first))
    };
    for _ in 0..QUIET_CHECKS_MAX {
        let before = common_index();
        run.sleep(QUIET_TIME).await;
        if let Some(index) = common_index().filter(|index| Some(*index) == before) {
            return Ok(index);
        }
    }
    Err(RunError::Violation("the members did not converge after the hostile clients had stopped".into()))
}
