//! The event loop of a liveness run, which drives the world, the connections, the clients and the checkers.

use std::time::Duration;

use engine::apply::ApplyResult;
use engine::membership::{MemberChange, VersionSupport};
use raft::Term;
use storage::disk::pcg::Pcg;

use super::client::{Client, Load};
use super::faults::{Fault, Faults};
use super::health_checker::{Expectation, HealthChecker, Truth};
use super::lanes::Lanes;
use super::service_checker::{RECOVERY_TIME, ServiceChecker, TURN_INTERVAL};
use crate::directed::script::id;
use crate::world::members::member_of;
use crate::world::{RunError, World};

/// The number of clients that have all endpoints.
const CLIENT_COUNT: usize = 2;

/// The possible one-way delays between two members, in microseconds.
const DELAYS_US: [u64; 3] = [100, 1_000, 10_000];

/// The time within which an awaited condition must come true. It allows for the back-off of a client that has
/// been refused for a whole run.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The time for which a member must have been connected before membership changes rely on it.
const HEALTH_INTERVAL: Duration = Duration::from_secs(6);

/// A running cluster with its clients.
pub(super) struct Run<'w> {
    pub world: &'w mut World,
    pub rng: Pcg,
    pub lanes: Lanes,
    pub faults: Faults,
    pub clients: Vec<Client>,
    /// A client that has only one endpoint, and the node of that endpoint.
    pub single: Option<(Client, usize)>,
    /// The record of what that client has seen.
    pub single_service: ServiceChecker,
    pub load: Load,
    pub service: ServiceChecker,
    pub health: HealthChecker,
    /// The number of voters, which are the first nodes.
    pub voter_count: usize,
    next_turn: Duration,
}

impl<'w> Run<'w> {
    /// Starts the members, adds a learner if `has_learner` is set, and lets the clients write some data.
    pub(super) fn start(world: &'w mut World, has_learner: bool) -> Result<Run<'w>, RunError> {
        let mut rng = Pcg::new(world.rng.next_u64());
        let lanes = Lanes::new(Duration::from_micros(DELAYS_US[rng.below(3) as usize]), rng.one_in(2));
        let load = if rng.one_in(2) { Load::Puts } else { Load::Transactions };
        world.divert_messages();
        let mut run = Run {
            voter_count: world.nodes(),
            world,
            rng,
            lanes,
            faults: Faults::default(),
            clients: Vec::new(),
            single: None,
            single_service: ServiceChecker::default(),
            load,
            service: ServiceChecker::default(),
            // The first election is no change of the leader.
            health: HealthChecker::new(Expectation::HealthyMajority, Term(u64::MAX)),
            next_turn: Duration::ZERO,
        };
        (0..run.voter_count).try_for_each(|node| run.open(node))?;
        run.until("the members have registered", |run| {
            let is_ready = |node| run.world.replica_of(node).is_some_and(|one| one.peers().is_registered());
            (0..run.voter_count).all(is_ready)
        })?;
        if has_learner {
            run.wait(HEALTH_INTERVAL)?;
            let learner = run.world.add_node();
            let added = run.change(run.leader()?, MemberChange::Add(member_of(learner, true)))?;
            added.map_err(|error| RunError::Violation(format!("the learner was not added: {error}")))?;
            run.open(learner)?;
        }
        for index in 0..CLIENT_COUNT {
            run.clients.push(Client::new(index, 0..run.voter_count, run.rng.next_u64(), run.now()));
        }
        let warm_up = Duration::from_millis(1_500 + run.rng.below(1_000));
        run.wait(warm_up)?;
        run.leader()?;
        run.health =
            HealthChecker::new(Expectation::HealthyMajority, run.world.leader_replica().raft().term());
        Ok(run)
    }

    /// Starts the client whose only endpoint is the voter on `node`, and waits until it is served.
    pub(super) fn connect_single(&mut self, node: usize) -> Result<(), RunError> {
        let (now, seed) = (self.now(), self.rng.clone().next_u64());
        self.single = Some((Client::new(CLIENT_COUNT, node..node + 1, seed, now), node));
        self.until("a new client has written", |run| run.single_service.has_written_since(node, now))
    }

    pub(super) fn now(&self) -> Duration {
        self.world.elapsed()
    }

    /// Returns the node of the leader, or a violation if there is none.
    pub(super) fn leader(&self) -> Result<usize, RunError> {
        self.world.leader().ok_or_else(|| RunError::Violation("the cluster has no leader".into()))
    }

    /// Starts a process on `node`, and connects it to the other members.
    pub(super) fn open(&mut self, node: usize) -> Result<(), RunError> {
        self.world.select_node(node);
        self.world.open()?;
        self.world.dismiss_clients(node);
        for peer in self.running_nodes().into_iter().filter(|peer| *peer != node) {
            for (one, other) in [(node, peer), (peer, node)] {
                self.world.with_replica(one, |replica, now| {
                    replica.peers_mut().on_connected(now, id(other));
                    replica.peers_mut().on_peer_version(id(other), VersionSupport::CURRENT.latest);
                });
            }
        }
        Ok(())
    }

    /// Ends the process on `node`, which closes its connections.
    pub(super) fn kill(&mut self, node: usize) {
        self.world.select_node(node);
        self.world.kill();
        for peer in self.running_nodes().into_iter().filter(|peer| !self.lanes.link(node, *peer).is_cut) {
            self.world.report_closed(peer, id(node), true);
        }
    }

    pub(super) fn running_nodes(&self) -> Vec<usize> {
        (0..self.world.nodes()).filter(|node| self.world.replica_of(*node).is_some()).collect()
    }

    pub(super) fn inject(&mut self, node: usize, fault: Fault) {
        self.faults.inject(self.world, &mut self.lanes, node, fault);
    }

    /// Ends all faults, and returns the nodes that had any.
    pub(super) fn repair(&mut self) -> Vec<usize> {
        let repaired = self.faults.repair(self.world, &mut self.lanes);
        let nodes = repaired.iter().map(|(node, _)| *node).collect();
        self.health.on_repaired(self.now(), repaired);
        nodes
    }

    /// Requests `change` on `node`, and waits for the response.
    pub(super) fn change(&mut self, node: usize, change: MemberChange) -> Result<ApplyResult, RunError> {
        self.world.select_node(node);
        let number = self.world.request_change(change)?;
        self.until("a membership change has its response", |run| {
            run.world.change_response(number).is_some()
        })?;
        Ok(self.world.change_response(number).expect("the response was awaited").clone())
    }

    /// Runs for `time`.
    pub(super) fn wait(&mut self, time: Duration) -> Result<(), RunError> {
        let until = self.now() + time;
        self.until("time passes", |run| run.now() >= until)
    }

    /// Runs until the cluster must have recovered, and then for `time`. A new disturbance starts the wait again.
    pub(super) fn wait_beyond_recovery(&mut self, time: Duration) -> Result<(), RunError> {
        self.take_turn()?;
        self.until("the faults have no new effects", |run| run.now() >= run.service.recovered_at() + time)
    }

    /// Runs until `is_true` returns true. `condition` says in words what it tests.
    pub(super) fn until(
        &mut self,
        condition: &str,
        is_true: impl Fn(&Run<'_>) -> bool,
    ) -> Result<(), RunError> {
        let deadline = self.now() + WAIT_MAX;
        while !is_true(self) {
            if self.now() > deadline {
                return Err(RunError::Violation(format!(
                    "the run waited {WAIT_MAX:?} until {condition}, without success"
                )));
            }
            self.take_turn()?;
        }
        Ok(())
    }

    /// Processes the events up to the next turn of the clients and the checkers, and gives them that turn.
    pub(super) fn take_turn(&mut self) -> Result<(), RunError> {
        self.next_turn += TURN_INTERVAL;
        loop {
            let lane_due = self.lanes.poll(self.world).filter(|due| *due <= self.next_turn);
            if self.world.step_until(lane_due.unwrap_or(self.next_turn))? {
                continue;
            }
            match lane_due {
                Some(_) => self.lanes.step(self.world)?,
                None => {
                    return self
                        .check()
                        .map_err(|error| RunError::Violation(format!("{error} (at {:?})", self.now())));
                }
            }
        }
    }

    fn check(&mut self) -> Result<(), String> {
        let Run { world, lanes, faults, clients, service, health, .. } = self;
        let now = world.elapsed();
        service.on_disturbed(faults.poll_onset(world, lanes));
        for node in 0..world.nodes() {
            if world.replica_of(node).is_some_and(|replica| replica.health().shedding().is_some()) {
                service.on_shedding(now, node);
            }
            let is_cut_off = (0..world.nodes()).any(|peer| lanes.link(peer, node).is_cut);
            if is_cut_off && !(Truth { world, lanes, faults, service }).hears_healthy_voter(node) {
                service.allow_silence(node, now + RECOVERY_TIME);
            }
        }
        let mut changes = Vec::new();
        let verdict = health.check(Truth { world, lanes, faults, service }, &mut changes);
        changes.iter().for_each(|change| world.trace.record(format_args!("{} {change}\n", now.as_micros())));
        verdict?;
        clients.iter_mut().try_for_each(|client| client.act(world, self.load, service))?;
        if let Some((client, _)) = &mut self.single {
            let checker = &mut self.single_service;
            let verdict = client.act(world, self.load, checker).and_then(|()| checker.check_leases(now));
            verdict.map_err(|error| format!("with one endpoint, {error}"))?;
        }
        service.check_leases(now)
    }
}
