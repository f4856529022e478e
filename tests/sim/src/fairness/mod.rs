//! The fairness scenario: hostile clients attack every method, and well-behaved clients must not be hurt.
//!
//! A run has one healthy member or three, with auth enabled and with small limits. It has one *episode* for
//! each row of the route table. In an episode the hostile clients send their attacks (`attacker`), and the
//! well-behaved clients then run their scripts (`scripts`). No call of a script may fail or exceed its bound
//! (`client`).
//!
//! The scripts check their own results, because the model of the other scenarios knows neither locks nor the
//! writes of hostile clients. The checks that [`World`] makes after every event apply as usual.
//!
//! [`writers`] is a second scenario with the same well-behaved clients, in which the hostile ones send costly
//! writes.

mod attacker;
mod client;
mod messages;
mod scripts;
pub mod writers;
mod writes;

use std::cell::{RefCell, RefMut};
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use service::route::ROUTES;
use storage::disk::pcg::Pcg;

use crate::cluster;
use crate::network::NetworkProfile;
use crate::outcome::Outcome;
use crate::seeds::RunReport;
use crate::world::{RunError, World};
use attacker::Attacker;

/// The maximum number of hostile clients.
const ATTACKERS_MAX: u64 = 3;

/// The possible shares of a client in an event-loop iteration, in units of work.
const INPUT_UNITS: [u32; 2] = [64, 200];

/// The possible limits on client memory, in bytes.
const CLIENT_MEMORY_BYTES: [usize; 2] = [1 << 20, 2 << 20];

/// The longest time for which a client waits.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// Creates the members for `seed` without starting them. One seed in three has a cluster.
pub fn world(seed: u64) -> World {
    let mut world = if seed % 3 == 2 { cluster::without_faults(seed) } else { World::new(seed) };
    let mut choose = || world.rng.below(2) as usize;
    let (input_units, memory_bytes) = (INPUT_UNITS[choose()], CLIENT_MEMORY_BYTES[choose()]);
    world.settings_mut().use_for_fairness(input_units, memory_bytes);
    world.network.profile = NetworkProfile { delay_us: 2, ..NetworkProfile::reliable() };
    world
}

/// Runs the fairness scenario for `seed`.
///
/// # Errors
///
/// Returns the failure message if a check fails, a replica reports an error, or the code panics.
pub fn run(seed: u64) -> Result<RunReport, String> {
    let mut world = world(seed);
    Outcome::run_strict(|| run_in(&mut world)).into_result()?;
    Ok(RunReport::from_world(&world))
}

/// Runs the fairness scenario in a world from [`world()`], so that the caller can examine the trace
/// afterwards.
///
/// # Errors
///
/// Returns the first violation or replica error.
pub fn run_in(world: &mut World) -> Result<(), RunError> {
    run_script(world, run_episodes)
}

/// Starts the members, runs `script`, and checks that they hold nothing when all clients have gone.
fn run_script(
    world: &mut World,
    script: impl AsyncFnOnce(&Run<'_>) -> Result<(), RunError>,
) -> Result<(), RunError> {
    for node in 0..world.nodes() {
        world.select_node(node);
        world.open()?;
        world.dismiss_clients(node);
    }
    world.run_until(|world| world.leader().is_some())?;
    world.wait(Duration::from_secs(1))?;
    let rng = Pcg::new(world.rng.next_u64());
    let run = Run { world: RefCell::new(world), rng: RefCell::new(rng) };
    run.block_on(script(&run))?;
    let world = run.world.into_inner();
    for node in 0..world.nodes() {
        world.select_node(node);
        world.disconnect_clients()?;
        // The watch clients have no credentials, so they must not reconnect while the next member is checked.
        world.dismiss_clients(node);
    }
    Ok(())
}

async fn run_episodes(run: &Run<'_>) -> Result<(), RunError> {
    let attacker_count = 1 + run.below(ATTACKERS_MAX) as usize;
    let (clients, attacker_tokens) = scripts::set_up(run, attacker_count).await?;
    let mut attackers: Vec<Attacker> =
        attacker_tokens.into_iter().enumerate().map(|(index, token)| Attacker::new(index, token)).collect();
    let mut rows: Vec<usize> = (0..ROUTES.len()).collect();
    while !rows.is_empty() {
        let (row, target) = (rows.swap_remove(run.below(rows.len() as u64) as usize), run.random_place());
        attackers[0].prove_served(run, target, row).await?;
        attackers[0].attack(run, target, &ROUTES[row]);
        for attacker in &mut attackers[1..] {
            attacker.attack(run, run.place_near(target), &ROUTES[run.below(ROUTES.len() as u64) as usize]);
        }
        scripts::run_all(&clients, target, rows.len()).await?;
        for attacker in attackers.iter_mut().filter(|_| rows.is_empty() || run.below(4) > 0) {
            attacker.disconnect(run);
        }
    }
    Ok(())
}

/// A thread of a member, to which a client can connect.
#[derive(Clone, Copy, Debug)]
struct Place {
    node: usize,
    thread: usize,
}

/// The state that the scripts of a run share. They are futures, which are all polled after every event.
struct Run<'a> {
    world: RefCell<&'a mut World>,
    rng: RefCell<Pcg>,
}

impl Run<'_> {
    /// Processes events until `script` has ended.
    fn block_on(&self, script: impl Future<Output = Result<(), RunError>>) -> Result<(), RunError> {
        let mut script = pin!(script);
        loop {
            if let Poll::Ready(outcome) = script.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return outcome;
            }
            assert!(self.world().step()?, "a running member always has a timer");
        }
    }

    fn world(&self) -> RefMut<'_, World> {
        RefMut::map(self.world.borrow_mut(), |world| &mut **world)
    }

    fn below(&self, bound: u64) -> u64 {
        self.rng.borrow_mut().below(bound)
    }

    fn random_place(&self) -> Place {
        let world = self.world();
        let threads = 1 + world.settings().frontends as u64;
        Place { node: self.below(world.nodes() as u64) as usize, thread: self.below(threads) as usize }
    }

    /// Returns `place` in most cases, and otherwise a random one.
    fn place_near(&self, place: Place) -> Place {
        if self.below(3) > 0 { place } else { self.random_place() }
    }

    fn record(&self, line: std::fmt::Arguments<'_>) {
        let mut world = self.world();
        let now = world.elapsed().as_micros();
        world.trace.record(format_args!("{now} {line}\n"));
    }

    /// Waits until `poll` returns a value. Returns `None` if that takes longer than [`WAIT_MAX`].
    async fn wait_for<T>(&self, mut poll: impl FnMut(&mut World) -> Option<T>) -> Option<T> {
        let deadline = self.world().elapsed() + WAIT_MAX;
        poll_fn(|_| {
            let mut world = self.world();
            match poll(&mut world) {
                None if world.elapsed() <= deadline => Poll::Pending,
                value => Poll::Ready(value),
            }
        })
        .await
    }

    async fn sleep(&self, time: Duration) {
        let due = self.world().elapsed() + time;
        self.world().schedule_wakeup(time);
        self.wait_for(|world| (world.elapsed() >= due).then_some(())).await;
    }
}

/// Returns a violation with the result of `message`, unless `condition` holds.
fn ensure(condition: bool, message: impl FnOnce() -> String) -> Result<(), RunError> {
    if condition { Ok(()) } else { Err(RunError::Violation(message())) }
}
