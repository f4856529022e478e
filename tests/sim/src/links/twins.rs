//! Starts twins, which are second processes with the IDs of running members, beside a healthy cluster.
//!
//! The replicas run on the machines of [`crate::operator`], and their messages travel over the network of
//! [`crate::links`]. Each member has a second host for its twin, which dials the real members and is never dialled.
//! The checks do not look at which connections are admitted, only at what clients and operators would notice.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use engine::membership::{Founding, FoundingId, Origin};
use engine::replica::{CallId, Config, Event, Fatal, ReadStart, Replica, open};
use engine::request::{Put, Write};
use engine::response::Response;
use peer::connections::Timeouts;
use raft::{MemberId, Term};
use storage::disk::pcg::Pcg;
use storage::sched::Policy;

use super::network::{Firewall, Host, Links, Network, index_of};
use crate::operator::host::{Directory, Process, id_of, member_of};
use crate::operator::known_data::{KEY_COUNT, KnownData, Version};
use crate::outcome::Outcome;
use crate::settings::Settings;
use crate::trace::Trace;
use crate::world::RunError;

/// The number of times that processes are started or stopped in a run.
const EPISODES: usize = 6;

/// The lengths of an episode. The longest outlasts the time after which an unopposed newcomer is admitted.
const EPISODE_LENGTHS_MS: [u64; 4] = [30, 400, 1500, 4500];

/// The time between two iterations of a busy replica.
const STEP_TIME: Duration = Duration::from_millis(5);

/// The average number of steps between two calls.
const STEPS_PER_CALL: u64 = 12;

/// The time within which the members must be ready after a start, and within which the last calls must end.
const WAIT_MAX: Duration = Duration::from_secs(40);

/// Runs `seed`, and records its events in `trace`.
///
/// # Errors
///
/// Returns the message of the first check that fails, or of a panic.
pub fn run(seed: u64, trace: &mut Trace) -> Result<(), String> {
    Outcome::run_strict(|| Scenario::new(seed, trace).run().map_err(RunError::Violation)).into_result()
}

#[derive(Clone, Copy, Debug)]
enum Call {
    Put(Version),
    /// A linearizable read, with the highest revision that was acknowledged before it began.
    Read(i64),
}

struct Scenario<'a> {
    rng: Pcg,
    network: Network<'a>,
    config: Config,
    /// The number of members. The twin of the member on host `n` runs on host `count + n`.
    count: usize,
    /// An earlier copy of each member's directory.
    copies: Vec<Directory>,
    /// The term that must last, once the cluster has formed.
    term: Option<Term>,
    /// The calls that have no response yet, by host and number.
    calls: BTreeMap<(usize, u64), Call>,
    call_count: u64,
    acknowledged: KnownData,
}

impl Scenario<'_> {
    fn new(seed: u64, trace: &mut Trace) -> Scenario<'_> {
        let mut rng = Pcg::new(seed);
        let count = if rng.one_in(4) { 5 } else { 3 };
        let mut config = Settings::new(&mut rng).replica_config();
        config.scheduling = Policy::DEFAULT;
        config.initial_members = (0..count).map(member_of).collect();
        let timeouts = Timeouts::new(config.raft.election_ticks * config.heartbeat);
        let hosts = (0..2 * count).map(|host| Host::new(host % count, timeouts));
        let mut network = Network::new(hosts.collect(), trace);
        network.links = Links {
            delay: Duration::from_micros([100, 2000, 20_000][rng.below(3) as usize]),
            bytes_per_second: 10 << 20,
            tls_round_trips: rng.below(3) as u32,
            is_proxied: rng.one_in(2),
        };
        network.trace.record(format_args!("{:?}\n", network.links));
        network.choose_firewalls(&mut rng);
        for host in &mut network.hosts {
            host.extra_delay = Duration::from_millis([0, 0, 5, 30][rng.below(4) as usize]);
        }
        let (copies, calls, acknowledged) = Default::default();
        Scenario { rng, network, config, count, copies, term: None, calls, call_count: 0, acknowledged }
    }

    fn run(&mut self) -> Result<(), String> {
        (0..self.count).try_for_each(|host| self.start(host))?;
        self.run_until("the members did not connect", Self::is_ready)?;
        self.term = Some(self.replica(0).raft().term());
        self.copies = (0..self.count).map(|host| self.copy_directory(host)).collect();
        self.run_clients(None)?;
        for _ in 0..EPISODES {
            let member = self.rng.below(self.count as u64) as usize;
            match self.rng.below(6) {
                0 => (0..self.count).try_for_each(|member| self.start_twin(member))?,
                1 if self.is_running(self.count + member) => self.stop(self.count + member),
                2 if self.may_restart(member) => self.restart(member)?,
                _ => self.start_twin(member)?,
            }
            self.run_clients(None)?;
        }
        (self.count..2 * self.count).for_each(|twin| self.stop(twin));
        // After the reads of the second round, every member has applied every acknowledged write.
        for is_write in [true, false] {
            (0..self.count).try_for_each(|host| self.call(host, is_write))?;
            self.run_until("a client of a real member got no response", |this| this.calls.is_empty())?;
        }
        (0..self.count).try_for_each(|host| self.check_store(host))
    }

    fn start(&mut self, host: usize) -> Result<(), String> {
        let (now, Host { member, machine, .. }) = (self.network.now(), &mut self.network.hosts[host]);
        let id = MemberId(id_of(*member));
        let has_served = machine.directory.cluster.replace(self.config.cluster).is_some();
        let config = Config {
            member: id,
            has_served,
            // An empty twin may have found its name in a peer's member list, or may take the cluster for a new one.
            has_lost_data: host != *member && !has_served && !self.rng.one_in(4),
            founding: Some(Founding { id: FoundingId::new(self.rng.next_u64()), origin: Origin::Bootstrap }),
            name: member_of(*member).name,
            client_urls: vec![format!("http://client:{host}")],
            raft: raft::Config { id, seed: self.rng.next_u64(), ..self.config.raft.clone() },
            ..self.config.clone()
        };
        let nonce = self.rng.next_u64() >> 1;
        let opened = open::open_or_repair(config, &mut machine.directory.disk, None, nonce, now)
            .map_err(|error| format!("m{host} cannot open the data directory: {error}"))?;
        machine.process = Some(Process::new(opened.replica, now));
        self.network.start(host);
        self.note(host, format_args!("starts"));
        Ok(())
    }

    fn stop(&mut self, host: usize) {
        if self.is_running(host) {
            self.note(host, format_args!("stops"));
            self.network.stop(host, self.rng.one_in(2));
            self.calls.retain(|(callee, _), _| *callee != host);
        }
    }

    /// Starts a twin of `member`, in place of the one that it may have.
    fn start_twin(&mut self, member: usize) -> Result<(), String> {
        let twin = self.count + member;
        self.stop(twin);
        let (kind, directory) = match self.rng.below(3) {
            0 => ("an empty twin", Directory::default()),
            1 => ("an older copy", self.copies[member].clone()),
            _ => {
                self.copies[member] = self.copy_directory(member);
                ("a current copy", self.copies[member].clone())
            }
        };
        self.note(twin, format_args!("is {kind} of m{member}"));
        self.network.hosts[twin].machine.directory = directory;
        self.network.firewalls.retain(|[from, _], _| *from != twin);
        if self.rng.one_in(2) {
            let unreachable = (0..self.count).filter(|_| self.rng.one_in(2));
            self.network.firewalls.extend(unreachable.map(|peer| ([twin, peer], Firewall::Drops)));
        }
        self.start(twin)
    }

    /// Returns whether `member` is a follower that can dial all members. A new process could not tell a member that
    /// it cannot dial from that member's twin.
    fn may_restart(&self, member: usize) -> bool {
        self.replica(member).raft().leader().is_some_and(|leader| index_of(leader) != member)
            && self.network.firewalls.keys().all(|[from, _]| *from != member)
    }

    /// Restarts `member` at a new address. Its twin stops first, because it would rightly take the member's place.
    fn restart(&mut self, member: usize) -> Result<(), String> {
        self.stop(self.count + member);
        self.stop(member);
        self.run_clients(None)?;
        self.start(member)?;
        self.run_clients(Some(member))?;
        self.run_until("the members did not connect after a restart", Self::is_ready)
    }

    /// Returns whether all members are connected and registered, and follow the same leader.
    fn is_ready(&self) -> bool {
        let first = self.replica(0).raft();
        (0..self.count).all(|host| {
            let replica = self.replica(host);
            replica.peers().is_registered()
                && replica.raft().leader().is_some()
                && replica.raft().term() == first.term()
                && self.network.hosts[host].machine.served_founding().is_some()
                && (0..self.count).all(|peer| peer == host || self.network.can_send(host, peer))
        })
    }

    fn run_until(&mut self, failure: &str, is_done: fn(&Self) -> bool) -> Result<(), String> {
        let deadline = self.network.time + WAIT_MAX;
        while !is_done(self) {
            if self.network.time > deadline {
                return Err(failure.to_owned());
            }
            self.step()?;
        }
        Ok(())
    }

    /// Runs for a random time, in which clients call every process except one that is `starting`.
    fn run_clients(&mut self, starting: Option<usize>) -> Result<(), String> {
        let length_ms = EPISODE_LENGTHS_MS[self.rng.below(EPISODE_LENGTHS_MS.len() as u64) as usize];
        let end = self.network.time + Duration::from_millis(length_ms);
        while self.network.time < end {
            let (host, is_write) = (self.rng.below(2 * self.count as u64) as usize, !self.rng.one_in(3));
            if self.rng.one_in(STEPS_PER_CALL) && self.is_running(host) && starting != Some(host) {
                self.call(host, is_write)?;
            }
            self.step()?;
        }
        Ok(())
    }

    fn call(&mut self, host: usize, is_write: bool) -> Result<(), String> {
        self.call_count += 1;
        let (now, call) = (self.network.now(), CallId(self.call_count));
        let replica = self.network.hosts[host].machine.replica_mut().expect("it runs");
        let response = if is_write {
            let version = Version { key: b'a' + self.rng.below(KEY_COUNT.into()) as u8, number: call.0 };
            self.calls.insert((host, call.0), Call::Put(version));
            let put = Put { key: &[version.key], value: &version.value(), ..Put::default() };
            let proposed = replica.writes_mut().propose(now, call, &Write::Put(put), 1);
            proposed.err().map(|error| Event::Failed { call, error })
        } else {
            self.calls.insert((host, call.0), Call::Read(self.acknowledged.last_revision()));
            (replica.read_index(now, call) == ReadStart::Ready).then_some(Event::Resume { call })
        };
        response.map_or(Ok(()), |event| self.check_response(host, &event))
    }

    fn step(&mut self) -> Result<(), String> {
        self.network.run_for(STEP_TIME)?;
        for host in 0..2 * self.count {
            let events =
                self.iterate(host).map_err(|error| format!("the process exited on m{host}: {error}"))?;
            events.iter().try_for_each(|event| self.check_response(host, event))?;
        }
        (0..self.count).try_for_each(|host| self.check_member(host))
    }

    /// Runs one iteration of the replica on `host` if it has something to do, and returns its events.
    fn iterate(&mut self, host: usize) -> Result<Vec<Event>, Fatal> {
        let (now, machine) = (self.network.now(), &mut self.network.hosts[host].machine);
        let Some(process) = &mut machine.process else { return Ok(Vec::new()) };
        if now >= process.timer {
            process.timer = process.replica.handle_timeout(now);
        } else if !process.has_input {
            return Ok(Vec::new());
        }
        process.replica.advance(now)?;
        let has_worked = machine.run_work()?;
        let Process { replica, has_input, .. } = machine.process.as_mut().expect("it runs");
        let events = Vec::from_iter(std::iter::from_fn(|| replica.poll_event()));
        let messages = Vec::from_iter(std::iter::from_fn(|| replica.poll_message()));
        *has_input = has_worked || replica.has_more_work();
        messages.into_iter().for_each(|message| self.network.send_message(host, message));
        Ok(events)
    }

    fn check_response(&mut self, host: usize, event: &Event) -> Result<(), String> {
        let (Event::Applied { call, .. }
        | Event::Resume { call }
        | Event::Lease { call, .. }
        | Event::Failed { call, .. }) = event;
        let Some(call) = self.calls.remove(&(host, call.0)) else { return Ok(()) };
        let is_twin = host >= self.count;
        let revision = match event {
            Event::Applied { result: Ok(Response::Put(put)), .. } => put.revision.0,
            Event::Resume { .. } => self.replica(host).view().revision.0,
            _ if is_twin => return Ok(()),
            _ => return Err(format!("a client of a real member, m{host}, got an error: {event:?}")),
        };
        self.note(host, format_args!("serves {call:?} at revision {revision}"));
        match call {
            _ if is_twin => Err(format!("a twin has served {call:?} on m{host}")),
            Call::Put(version) => {
                self.acknowledged.record(revision, version).map_err(|why| lost_write(host, &why))
            }
            Call::Read(seen) if revision < seen => {
                Err(format!("m{host} gave a stale reply at revision {revision}, after {seen}"))
            }
            Call::Read(_) => Ok(()),
        }
    }

    fn check_member(&self, host: usize) -> Result<(), String> {
        let Some(replica) = self.network.hosts[host].machine.replica() else { return Ok(()) };
        let (raft, stop_reason) = (replica.raft(), replica.peers().stop_reason());
        if self.term.is_some_and(|term| raft.term() > term) {
            Err(format!("a twin has caused an election: m{host} is in {:?}", raft.term()))
        } else if raft.is_recovering() {
            Err(format!("m{host} is recovering, but has lost no data"))
        } else if stop_reason.is_some() || replica.is_removed() || replica.needs_reopen() {
            Err(format!("the process exited on m{host}, or reopens its store: {stop_reason:?}"))
        } else {
            Ok(())
        }
    }

    fn check_store(&mut self, host: usize) -> Result<(), String> {
        let read = self.network.hosts[host].machine.read_store().map_err(|error| error.to_string())?;
        let (_, contents) = read.expect("the power does not fail");
        self.acknowledged.check(&contents?, i64::MAX).map_err(|why| lost_write(host, &why))
    }

    fn copy_directory(&self, host: usize) -> Directory {
        self.network.hosts[host].machine.directory.clone()
    }

    fn is_running(&self, host: usize) -> bool {
        self.network.hosts[host].process.is_some()
    }

    fn replica(&self, host: usize) -> &Replica {
        self.network.hosts[host].machine.replica().expect("it runs")
    }

    fn note(&mut self, host: usize, text: fmt::Arguments<'_>) {
        self.network.trace.record(format_args!("{:?} m{host} {text}\n", self.network.time));
    }
}

fn lost_write(host: usize, why: &str) -> String {
    format!("an acknowledged write was lost on m{host}: {why}")
}
