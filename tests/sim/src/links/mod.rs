//! Runs the connection state machines of a cluster over slow, distant and proxied links.
//!
//! A run has no replicas and no messages, only sockets, name lookups and amounts of data. It alternates
//! between a fault, after which all running members must connect again, and a burden that is no fault, during
//! which no connection may be closed and no message may be lost. Firewalls may leave one member able only to
//! dial, or only to be dialled, and they stay in place during the faults and burdens that follow.
//!
//! [`twins`] runs replicas on the same network.

mod network;
pub mod twins;

use std::time::Duration;

use peer::connections::Timeouts;
use storage::disk::pcg::Pcg;

use crate::outcome::Outcome;
use crate::trace::Trace;
use crate::world::RunError;
use network::{Host, LOOKUP_TIMEOUT, Links, Network};

/// The number of faults in a run.
const FAULTS: usize = 6;

/// The number of election timeouts within which members must connect. The limits grow several times before
/// they suit the most distant link.
const CONNECT_TIMEOUTS_MAX: u32 = 40;

/// The amount of bulk data that arrives at a time, which is one TLS record.
const SEGMENT_BYTES: usize = 16 << 10;

/// Runs `seed`, and records its events in `trace`.
///
/// # Errors
///
/// Returns the message of the first check that fails, or of a panic.
pub fn run(seed: u64, trace: &mut Trace) -> Result<(), String> {
    Outcome::run_strict(|| Scenario::new(seed, trace).run().map_err(RunError::Violation)).into_result()
}

struct Scenario<'a> {
    rng: Pcg,
    network: Network<'a>,
    /// The election timeout of most members. The others have twice as much.
    election_timeout: Duration,
}

impl Scenario<'_> {
    fn new(seed: u64, trace: &mut Trace) -> Scenario<'_> {
        let mut rng = Pcg::new(seed);
        let election_timeout = Duration::from_secs([1, 1, 5][rng.below(3) as usize]);
        let count = if rng.one_in(4) { 5 } else { 3 };
        let hosts = (0..count).map(|member| {
            let timeouts = Timeouts::new(election_timeout * if rng.one_in(5) { 2 } else { 1 });
            Host::new(member, timeouts)
        });
        let network = Network::new(hosts.collect(), trace);
        Scenario { rng, network, election_timeout }
    }

    fn run(&mut self) -> Result<(), String> {
        self.choose_links();
        self.network.choose_firewalls(&mut self.rng);
        (0..self.network.hosts.len()).for_each(|host| self.network.start(host));
        self.wait_until_connected(Duration::ZERO)?;
        (0..FAULTS).try_for_each(|_| self.inject_fault().and_then(|()| self.apply_burden()))
    }

    fn choose_links(&mut self) {
        let round_trip_per_mille = [1, 40, 700, 1400][self.rng.below(4) as usize];
        self.network.links = Links {
            delay: self.election_timeout * round_trip_per_mille / 2000,
            bytes_per_second: [32 << 10, 128 << 10, 512 << 10][self.rng.below(3) as usize],
            tls_round_trips: self.rng.below(3) as u32,
            is_proxied: self.rng.one_in(2),
        };
        self.network.trace.record(format_args!("{:?}\n", self.network.links));
    }

    fn inject_fault(&mut self) -> Result<(), String> {
        let count = self.network.hosts.len();
        let victim = self.rng.below(count as u64) as usize;
        match self.rng.below(6) {
            0 => {
                self.note("a proxy stops delivering on some connections");
                self.network.sockets.values_mut().for_each(|socket| socket.is_dead |= self.rng.one_in(3));
                let silence = self.network.hosts.iter().map(|host| host.timeouts.silence_max()).max();
                self.network.run_for(silence.unwrap_or_default() + 3 * self.election_timeout)?;
                if let Some(socket) =
                    self.network.sockets.values().find(|socket| socket.is_dead && !socket.is_blocked)
                {
                    return Err(format!("a silent connection is still open: {socket:?}"));
                }
            }
            1 => {
                self.note("a member moves");
                self.network.stop(victim, true);
                let downtime_ms = [100, 2000, 60_000][self.rng.below(3) as usize];
                self.network.run_for(Duration::from_millis(downtime_ms))?;
                self.network.start(victim);
            }
            2 => {
                self.note("a member is lost, its name times out, and the others restart");
                self.network.hosts[victim].name_times_out = true;
                (0..count).for_each(|host| self.network.stop(host, false));
                (0..count).filter(|host| *host != victim).for_each(|host| self.network.start(host));
                self.wait_until_connected(Duration::ZERO)?;
                self.network.hosts[victim].name_times_out = false;
                self.network.start(victim);
                return self.wait_until_connected(LOOKUP_TIMEOUT);
            }
            3 => {
                self.note("DNS is down, and all connections are reset");
                self.network.hosts.iter_mut().for_each(|host| host.name_times_out = true);
                self.network.reset_all();
                self.wait_until_connected(Duration::ZERO)?;
                self.network.hosts.iter_mut().for_each(|host| host.name_times_out = false);
                return self.network.run_for(LOOKUP_TIMEOUT);
            }
            4 => {
                self.note("the firewalls open, and then they change and all connections are reset");
                self.network.firewalls.clear();
                self.wait_until_connected(Duration::ZERO)?;
                self.network.choose_firewalls(&mut self.rng);
                self.network.reset_all();
            }
            _ => {
                self.note("the links change, and all connections are reset");
                self.choose_links();
                self.network.reset_all();
            }
        }
        self.wait_until_connected(Duration::ZERO)
    }

    fn apply_burden(&mut self) -> Result<(), String> {
        let (closures, losses, count) =
            (self.network.closures, self.network.losses, self.network.hosts.len());
        let host = self.rng.below(count as u64) as usize;
        match self.rng.below(3) {
            0 => {
                self.note("a transfer fills a link for longer than a connection may be silent");
                let bytes = self.network.links.bytes_per_second * 8 * self.election_timeout.as_secs();
                self.network.send_bulk(
                    [host, (host + 1) % count],
                    bytes / SEGMENT_BYTES as u64,
                    SEGMENT_BYTES,
                );
            }
            1 => {
                self.note("a member applies backpressure");
                self.network.hosts[host].is_paused = true;
            }
            _ => {
                self.note("all members stall");
                self.network.time += 100 * self.election_timeout;
            }
        }
        self.network.run_for(12 * self.election_timeout)?;
        self.network.hosts[host].is_paused = false;
        if self.network.closures != closures {
            return Err("a healthy connection was closed".to_owned());
        }
        if self.network.losses != losses {
            return Err("messages were reported as lost on a healthy lane".to_owned());
        }
        Ok(())
    }

    /// Runs until every running member can send to every other, and has dialled both lanes unless a firewall
    /// prevents that. That may take `extra` longer.
    fn wait_until_connected(&mut self, extra: Duration) -> Result<(), String> {
        let hosts = &self.network.hosts;
        // A member that cannot dial a new process admits it only after the time that a handshake may take.
        let waits = self.network.firewalls.keys().map(|[from, _]| hosts[*from].timeouts.handshake_max());
        let extra = extra + waits.max().unwrap_or_default();
        let deadline = self.network.time + extra + CONNECT_TIMEOUTS_MAX * self.election_timeout;
        let running = || (0..hosts.len()).filter(|host| hosts[*host].process.is_some());
        let pairs =
            running().flat_map(|from| running().filter(move |to| *to != from).map(move |to| [from, to]));
        let pairs: Vec<[usize; 2]> = pairs.collect();
        let open_count = pairs.iter().filter(|pair| !self.network.firewalls.contains_key(*pair)).count();
        while self.network.time < deadline {
            self.network.run_for(self.election_timeout)?;
            if self.network.sockets.values().filter(|socket| socket.is_working()).count() == 2 * open_count
                && pairs.iter().all(|[from, to]| self.network.can_send(*from, *to))
            {
                return Ok(());
            }
        }
        Err(format!("the members did not connect over {:?}", self.network.links))
    }

    fn note(&mut self, text: &str) {
        self.network.trace.record(format_args!("{:?} {text}\n", self.network.time));
    }
}
