//! Runs the attacks of the hostile clients (see [`crate::hostile`]) while the ordinary clients make calls.

use std::time::Duration;

use storage::disk::pcg::Pcg;

use super::{Event, World};
use crate::hostile::Attack;
use crate::service_thread::ClientId;

/// The maximum number of hostile clients.
const CLIENTS_MAX: u64 = 3;

/// The possible upper bounds on the time between two bursts, in microseconds.
const PAUSE_US_MAX: [u64; 4] = [5, 300, 3_000, 300_000];

/// The hostile clients of a run.
#[derive(Clone, Debug)]
pub(super) struct HostileClients {
    /// A separate generator, so that the attacks do not shift the other random draws.
    rng: Pcg,
    /// For each client: its current attack, and the node and the thread that it targets.
    attacks: Vec<Option<(Attack, usize, usize)>>,
}

impl HostileClients {
    /// Creates the state for a run that has no hostile clients yet.
    pub(super) fn new(seed: u64) -> HostileClients {
        HostileClients { rng: Pcg::new(seed ^ 0xbad), attacks: Vec::new() }
    }

    /// Returns whether the run has hostile clients.
    pub(super) fn is_enabled(&self) -> bool {
        !self.attacks.is_empty()
    }

    /// Returns whether no attack is in progress.
    pub(super) fn is_idle(&self) -> bool {
        self.attacks.iter().all(Option::is_none)
    }

    /// Ends all attacks, because their events have been discarded.
    pub(super) fn stop(&mut self) {
        self.attacks.fill(None);
    }
}

impl World {
    /// Adds hostile clients to one run in four. Each makes one attack after every [`World::allow_calls`].
    /// Call this before any process starts, because it lowers the limit on client memory.
    pub fn maybe_add_hostile_clients(&mut self) {
        let HostileClients { rng, attacks } = &mut self.hostile;
        if rng.one_in(4) {
            attacks.resize(1 + rng.below(CLIENTS_MAX) as usize, None);
            self.settings.limit_client_memory(self.workload.data_bytes());
        }
    }

    /// Starts an attack for each hostile client that is idle.
    pub(super) fn begin_attacks(&mut self) {
        for client in 0..self.hostile.attacks.len() {
            let HostileClients { rng, attacks } = &mut self.hostile;
            if attacks[client].is_none() {
                let node = rng.below(self.nodes.len() as u64) as usize;
                let thread = rng.below(1 + self.settings.frontends as u64) as usize;
                attacks[client] = Some((Attack::new(rng), node, thread));
                self.schedule_burst(client);
            }
        }
    }

    fn schedule_burst(&mut self, client: usize) {
        let rng = &mut self.hostile.rng;
        let us_max = PAUSE_US_MAX[rng.below(PAUSE_US_MAX.len() as u64) as usize];
        let after = Duration::from_micros(rng.below(us_max));
        self.schedule(after, Event::Hostile(client));
    }

    /// Sends a hostile client's next burst, or closes its connections after the last one. Selects the node
    /// under attack, and returns whether a process is running there.
    pub(super) fn continue_attack(&mut self, client: usize) -> bool {
        let (attack, node, thread) = self.hostile.attacks[client].take().expect("the attack is in progress");
        self.selected = node;
        if !self.is_running() {
            return false;
        }
        let (now, mut attack) = (self.now(), attack);
        self.trace.record(format_args!(
            "{} node {node} thread {thread} hostile {client} {:?} {}\n",
            self.now.as_micros(),
            attack.tactic,
            attack.bursts_left
        ));
        let rng = &mut self.hostile.rng;
        let target = &mut self.nodes[node].process.as_mut().expect("the process runs").threads[thread];
        if attack.bursts_left == 0 || rng.one_in(12) {
            (0..=attack.connection).for_each(|number| target.disconnect(ClientId::Hostile(client, number)));
        }
        if attack.bursts_left > 0 {
            attack.connection += usize::from(attack.uses_many_connections);
            let id = ClientId::Hostile(client, attack.connection);
            let connection = target.connection(now, id, || attack.connect());
            attack.send_burst(rng, connection);
            self.hostile.attacks[client] = Some((attack, node, thread));
            self.schedule_burst(client);
        }
        if thread > 0 {
            self.wake_frontend(thread - 1);
        }
        true
    }
}
