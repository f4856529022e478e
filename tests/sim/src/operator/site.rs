//! The event loop of the operator scenario, with its clients and its process and network faults.
//!
//! A [`Site`] drives its replicas as the server does, but without the service layer. The mistakes of an
//! operator start new logs and discard acknowledged writes on purpose, which the model of [`crate::world`]
//! cannot express.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use engine::membership::{Founding, FoundingId, Origin};
use engine::quarantine;
use engine::replica::handshake::{Listing, StopReason};
use engine::replica::message::Message;
use engine::replica::{CallId, Config, Direction, Event, Fatal, open};
use engine::request::{Alarm, AlarmAction, AlarmKind, Compact, Put, Write};
use engine::response::Response;
use raft::{MemberId, Payload};
use storage::disk::FileName;
use storage::disk::mem::MemDisk;
use storage::disk::pcg::Pcg;
use storage::sched::Policy;

use super::archive::Archive;
use super::host::{Directory, Host, Process, READ_CALL, id_of, member_of};
use super::known_data::{Contents, KEY_COUNT, KnownFoundings, Version};
use super::links::Link;
use super::markers::{FailedWrites, MarkerCoverage, breaks_rollback};
use super::plan_checks::PlanCoverage;
use crate::settings::Settings;
use crate::trace::Trace;

/// The simulated time that a step takes while messages are in flight.
const STEP_TIME: Duration = Duration::from_millis(4);

/// The maximum number of iterations of one replica in one step.
const ITERATIONS_MAX: u32 = 8;

/// A leader must not offer a snapshot again within this time to a member that had no space for the last one.
const SNAPSHOT_PAUSE_MIN: Duration = Duration::from_secs(2);

/// The hosts of a run, the network between them, and the record of what clients have seen.
pub struct Site {
    /// The trace of the run. It includes messages only if its lines are collected.
    pub trace: Trace,
    pub(super) rng: Pcg,
    pub(super) hosts: Vec<Host>,
    /// The connections by dialer and listener.
    pub(super) links: Vec<Vec<Link>>,
    /// The hosts that the operator runs as members. They are also the value of `--initial-cluster`.
    pub(super) members: Vec<usize>,
    /// One in this many messages is lost. 0 disables the loss.
    pub(super) lost_one_in: u64,
    /// Whether a pre-vote request waits until its connection opens, as it does for a while in the server.
    pub(super) queues_pre_votes: bool,
    /// Whether the stores differ while no majority runs, so that the CORRUPT alarm may be raised.
    pub(super) may_have_corrupt_alarm: bool,
    /// The events of all replicas, in a scenario that has its own clients.
    pub(super) client_events: Option<Vec<Event>>,
    /// Whether the replica that a Raft snapshot installs takes over from the old one, as it does in the server.
    /// Otherwise the installation acts like a restart.
    pub(super) inherits: bool,
    /// The number of Raft snapshots that have been installed.
    pub(super) snapshot_count: u64,
    pub(super) foundings: KnownFoundings,
    /// The cluster ID that a restore or an import gives. In some runs, it differs from that of the flags, as it does
    /// with another token.
    pub(super) restored_cluster: u64,
    pub(super) now: Instant,
    origin: Instant,
    pub(super) config: Config,
    /// The puts that have no response yet, by their numbers.
    pending: BTreeMap<u64, Version>,
    put_count: u64,
    /// The number of puts that have been acknowledged.
    pub(super) acknowledged_count: u64,
    pub(super) archive: Archive,
    /// The counts of what the plans of `kontiki recover` have done in this run.
    pub plans: PlanCoverage,
    markers: MarkerCoverage,
}

impl Site {
    /// Creates three or five hosts with empty disks. No process is running yet.
    pub fn new(seed: u64) -> Site {
        let mut rng = Pcg::new(seed ^ 0x09e7);
        let mut config = Settings::for_cluster(&mut rng, false).replica_config();
        config.scheduling = Policy::DEFAULT;
        config.raft.election_ticks = 4;
        config.repairs_max = 16;
        config.history.segment_bytes = config.history.segment_bytes.min(8 << 10);
        config.history.chunk_bytes = 4 << 10;
        config.wal.segment_bytes = config.wal.segment_bytes_first;
        config.reserve_bytes = 0;
        config.trim_interval = Duration::from_secs(2);
        let count = if rng.one_in(6) { 5 } else { 3 };
        #[allow(clippy::disallowed_methods, reason = "only differences from the origin are used")]
        let origin = Instant::now();
        let new_host = |host: usize| {
            let failed_writes = FailedWrites {
                is_enabled: seed % 2 == 1,
                is_halfway: host % 2 == 1,
                ..FailedWrites::default()
            };
            Host { failed_writes, ..Host::default() }
        };
        Site {
            trace: Trace::default(),
            rng,
            hosts: (0..count).map(new_host).collect(),
            links: (0..count).map(|_| (0..count).map(|_| Link::default()).collect()).collect(),
            members: (0..count).collect(),
            lost_one_in: 0,
            queues_pre_votes: false,
            may_have_corrupt_alarm: false,
            client_events: None,
            inherits: false,
            snapshot_count: 0,
            foundings: KnownFoundings::default(),
            restored_cluster: config.cluster + u64::from(matches!(seed % 8, 3 | 4)),
            now: origin,
            origin,
            config,
            pending: BTreeMap::new(),
            put_count: 0,
            acknowledged_count: 0,
            archive: Archive::default(),
            plans: PlanCoverage::default(),
            markers: MarkerCoverage::default(),
        }
    }

    /// Keeps the members from comparing their stores after a start. A seed that was recorded for another rule then takes
    /// the course for which it was recorded.
    #[must_use]
    pub fn without_startup_check(mut self) -> Site {
        self.config.compares_at_startup = false;
        self
    }

    /// Returns how often the run has exercised the markers.
    pub fn marker_coverage(&self) -> MarkerCoverage {
        let failed_writes = self.hosts.iter().map(|host| host.failed_writes.files.len()).sum();
        MarkerCoverage { failed_writes, ..self.markers }
    }

    pub(super) fn log(&mut self, host: usize, text: fmt::Arguments<'_>) {
        self.trace.record(format_args!("{} host {host} {text}\n", (self.now - self.origin).as_millis()));
    }

    pub(super) fn log_message(&mut self, message: &Message) {
        let Some(lines) = &mut self.trace.lines else { return };
        if let Message::Raft(raft::Message {
            payload: Payload::Heartbeat { .. } | Payload::HeartbeatReply { .. },
            ..
        }) = message
        {
            return;
        }
        lines.push(format!("{}   {:.260}\n", (self.now - self.origin).as_millis(), format!("{message:?}")));
    }

    /// Returns a random member.
    pub(super) fn pick_member(&mut self) -> usize {
        self.members[self.rng.below(self.members.len() as u64) as usize]
    }

    /// Returns all members in a random order.
    pub(super) fn shuffled_members(&mut self) -> Vec<usize> {
        let mut members = self.members.clone();
        (1..members.len()).for_each(|last| members.swap(last, self.rng.below(last as u64 + 1) as usize));
        members
    }

    pub(super) fn nonce(&mut self) -> u64 {
        self.rng.next_u64() >> 1
    }

    /// Returns the configuration with which the server would open the directory of `host`.
    pub(super) fn config(&mut self, host: usize) -> Config {
        let (seed, id) = (self.rng.next_u64(), FoundingId::new(self.rng.next_u64()));
        let directory = &self.hosts[host].directory;
        let listed = if directory.is_started_alone { &[host][..] } else { &self.members };
        let flag = || listed.iter().copied().map(member_of).collect();
        Config {
            cluster: directory.cluster.unwrap_or(self.config.cluster),
            member: MemberId(id_of(host)),
            initial_members: directory.initial_members.clone().unwrap_or_else(flag),
            has_served: directory.initial_members.is_some(),
            founding: Some(Founding { id, origin: Origin::Bootstrap }),
            name: member_of(host).name,
            client_urls: vec![format!("http://client:{host}")],
            raft: raft::Config { id: MemberId(id_of(host)), seed, ..self.config.raft.clone() },
            ..self.config.clone()
        }
    }

    /// Starts the server on `host`, unless it is running. It stays stopped if it refuses to start for a good
    /// reason.
    pub(super) fn start(&mut self, host: usize) -> Result<(), String> {
        self.start_as(host, None)
    }

    /// Works like [`Site::start`]. A `listing` holds the IDs that a peer has revealed to the previous process.
    fn start_as(&mut self, host: usize, listing: Option<Listing>) -> Result<(), String> {
        if self.hosts[host].process.is_some() {
            return Ok(());
        }
        let (mut config, nonce) = (self.config(host), self.nonce());
        // At its first start, the server looks for itself in the member lists of its peers.
        let cluster_of_registration = |peer: &usize| {
            let replica = self.hosts[*peer].replica().filter(|_| !self.links[host][*peer].is_cut)?;
            replica.members().get(MemberId(id_of(host)))?.has_registered().then_some(replica.config().cluster)
        };
        let asks_peers = !config.has_served && !self.hosts[host].directory.is_started_alone;
        let found = self.members.iter().find_map(cluster_of_registration).filter(|_| asks_peers);
        if let Some(cluster) = listing.map(|listing| listing.cluster).or(found) {
            if cluster != config.cluster {
                config.initial_members.clear();
            }
            config.cluster = cluster;
            config.has_lost_data = true;
        }
        let (initial_members, cluster, now) = (config.initial_members.clone(), config.cluster, self.now);
        let opened = open::open_or_repair(config, &mut self.hosts[host].directory.disk, None, nonce, now);
        let opened = match opened {
            _ if self.hosts[host].is_power_off() => {
                self.stop(host);
                return Ok(());
            }
            Err(error) if error.is_full() => return Ok(()),
            Err(open::Error::Refounded) if self.hosts[host].directory.is_started_alone => {
                self.markers.refounded_starts += 1;
                return Ok(());
            }
            Err(error) => return self.accept_refusal(host, &error),
            Ok(opened) => opened,
        };
        let checked = self.markers.on_started(&self.hosts[host].directory.disk, &opened.replica);
        checked.map_err(|reason| format!("host {host} has started, but {reason}"))?;
        let (damage, warnings, raft) = (&opened.damage, &opened.warnings, opened.replica.raft());
        let state = (raft.term(), raft.first_index(), raft.last_index(), raft.recovery_target());
        self.log(host, format_args!("starts with {state:?} {damage:?} {warnings:?}"));
        let Host { directory, process, .. } = &mut self.hosts[host];
        if let Some(damage) = damage.as_ref().filter(|_| !directory.may_be_damaged) {
            return Err(format!("an intact store was quarantined on host {host}: {damage}"));
        }
        directory.initial_members = Some(initial_members);
        directory.cluster = Some(cluster);
        // The files of the old store would damage the one that has replaced it.
        directory.aside.take_if(|(file, _)| {
            opened.was_repaired && matches!(file, FileName::Index | FileName::History(_))
        });
        directory.is_aside_outdated |= directory.aside.is_some() && raft.is_recovering();
        let was_rebuilt = opened.was_repaired && raft.conf_state().voters.len() == 1;
        let replay_end = if was_rebuilt { raft.last_index().0 } else { 0 };
        *process = Some(Process { replay_end, ..Process::new(opened.replica, now) });
        Ok(())
    }

    /// Accepts that `host` does not run because of `error`, provided that its files have been changed.
    pub(super) fn accept_refusal(&mut self, host: usize, error: &dyn fmt::Display) -> Result<(), String> {
        self.log(host, format_args!("refuses to run: {error}"));
        if self.hosts[host].directory.may_be_damaged {
            Ok(())
        } else {
            Err(format!("host {host} cannot open the data directory: {error}"))
        }
    }

    /// Kills the process on `host`, if there is one. A power cut that is pending or in effect happens now.
    pub(super) fn stop(&mut self, host: usize) {
        let Host { directory, process, power_cut_at, .. } = &mut self.hosts[host];
        let (was_running, is_power_cut) = (process.take().is_some(), power_cut_at.take().is_some());
        if is_power_cut {
            directory.disk.crash(&mut self.rng);
        }
        if directory.initial_members.is_none() {
            // The server deletes what an unfinished first start has left.
            directory.disk = MemDisk::new();
        }
        if was_running || is_power_cut {
            self.log(host, format_args!("{}", if is_power_cut { "loses power" } else { "stops" }));
        }
        for peer in 0..self.hosts.len() {
            self.close(host, peer);
            self.close(peer, host);
        }
    }

    /// Advances the time, runs every replica that has input, and moves the messages in flight one hop.
    pub(super) fn step(&mut self) -> Result<(), String> {
        let processes = || self.hosts.iter().flat_map(|host| &host.process);
        let is_busy = self.links.iter().flatten().any(Link::is_busy) || processes().any(|one| one.has_input);
        let timer = processes().map(|process| process.timer).min().filter(|_| !is_busy);
        self.now = timer.unwrap_or(self.now).max(self.now + STEP_TIME);
        for host in 0..self.hosts.len() {
            self.run_host(host)?;
        }
        for from in 0..self.hosts.len() {
            for to in (0..self.hosts.len()).filter(|to| *to != from) {
                self.advance_link(from, to)?;
            }
        }
        Ok(())
    }

    fn run_host(&mut self, host: usize) -> Result<(), String> {
        let (now, Host { directory, process, .. }) = (self.now, &mut self.hosts[host]);
        let Some(process) = process else { return Ok(()) };
        if now >= process.timer {
            process.replica.report_free_space(directory.disk.free_bytes(), None);
            process.timer = process.replica.handle_timeout(now);
        } else if !process.has_input {
            return Ok(());
        }
        for _ in 0..ITERATIONS_MAX {
            let advanced = self.hosts[host].replica_mut().expect("it runs").advance(now);
            // Messages leave before the disk work of the same iteration, as they can in the server.
            if advanced.is_ok() {
                self.drain_outputs(host)?;
            }
            let outcome = advanced.and_then(|()| self.hosts[host].run_work());
            let Some(has_worked) = self.survive(host, outcome)? else { return Ok(()) };
            let Host { directory, process: Some(process), .. } = &mut self.hosts[host] else {
                unreachable!()
            };
            if let Some(StopReason::Listed(listing)) = process.replica.peers().stop_reason() {
                if directory.has_held_data {
                    return Err(format!("host {host} gives up a directory that has held data"));
                }
                self.replace_directory(host, Directory::default(), "starts again under other IDs");
                return self.start_as(host, Some(listing));
            }
            directory.has_held_data |= process.replica.peers().founding().is_some();
            if process.replica.peers().stop_reason().is_some() {
                process.replica.stop();
            }
            if process.replica.is_stopped() || process.replica.is_removed() {
                self.stop(host);
                return Ok(());
            } else if process.replica.needs_reopen() {
                return self.install_snapshot(host);
            }
            process.has_input = has_worked || process.replica.has_more_work();
            if !process.has_input {
                break;
            }
        }
        Ok(())
    }

    /// Opens the directory of `host` again, after its replica has received a Raft snapshot.
    fn install_snapshot(&mut self, host: usize) -> Result<(), String> {
        self.snapshot_count += 1;
        let inherits = self.inherits && self.hosts[host].power_cut_at.is_none();
        let old = self.hosts[host].process.take_if(|_| inherits);
        self.stop(host);
        self.start(host)?;
        if let (Some(mut old), Some(new)) = (old, &mut self.hosts[host].process) {
            new.replica.inherit(self.now, &mut old.replica);
        }
        Ok(())
    }

    /// Does what the server does after `outcome`. Returns `None` if the process on `host` has ended.
    fn survive<T>(&mut self, host: usize, outcome: Result<T, Fatal>) -> Result<Option<T>, String> {
        match outcome {
            _ if self.hosts[host].is_power_off() => self.stop(host),
            Ok(value) => return Ok(Some(value)),
            Err(error) if error.is_damage() && self.hosts[host].directory.may_be_damaged => {
                self.log(host, format_args!("finds damage: {error}"));
                // If the power fails meanwhile, the next process finds the damage again.
                let _ = quarantine::begin(&mut self.hosts[host].directory.disk, &error.to_string());
                self.stop(host);
                self.start(host)?;
            }
            Err(error) if error.is_damage() => {
                return Err(format!("an intact store was quarantined on host {host}: {error}"));
            }
            Err(error) if error.is_divergence() && self.hosts[host].directory.may_diverge => {
                self.log(host, format_args!("has diverged: {error}"));
                self.hosts[host].directory.divergence = Some(error);
                self.stop(host);
            }
            Err(error) => return Err(format!("the process exited on host {host}: {error}")),
        }
        Ok(None)
    }

    fn drain_outputs(&mut self, host: usize) -> Result<(), String> {
        self.close_outdated(host);
        while let Some(message) = self.hosts[host].replica_mut().expect("it runs").poll_message() {
            if breaks_rollback(&self.hosts[host].directory.disk, &message) {
                return Err(format!("host {host} can still be given back to etcd, but sends {message:?}"));
            }
            self.send(host, message);
        }
        // A provisional identifier does not say which log the member follows.
        let founding = self.hosts[host].founding().filter(|founding| !founding.is_provisional());
        let Process { replica, refusals, has_read, .. } = self.hosts[host].process.as_mut().expect("it runs");
        while let Some(event) = replica.poll_event() {
            if let Some(events) = &mut self.client_events {
                events.push(event);
                continue;
            }
            *has_read |= matches!(event, Event::Resume { call: READ_CALL });
            if let Event::Applied { call, result, .. } = event
                && let Some(version) = self.pending.remove(&call.0)
                && let (Ok(Response::Put(put)), Some(founding)) = (result, founding)
            {
                self.acknowledged_count += 1;
                let recorded = self.foundings.of(founding).record(put.revision.0, version);
                recorded.map_err(|message| format!("host {host} acknowledged a put, but {message}"))?;
            }
        }
        while let Some(ended) = replica.poll_ended_transfer() {
            if ended.direction == Direction::Send && ended.shortage.is_some() {
                refusals.retain(|(_, at)| self.now < *at + SNAPSHOT_PAUSE_MIN);
                if refusals.iter().any(|(peer, _)| *peer == ended.peer.0) {
                    return Err(format!("host {host} sends a snapshot again that does not fit: {ended:?}"));
                }
                refusals.push((ended.peer.0, self.now));
            }
        }
        if replica.store().has_alarm(AlarmKind::Corrupt) && !self.may_have_corrupt_alarm {
            Err(format!("host {host} has a corruption alarm"))
        } else {
            Ok(())
        }
    }

    /// Sends a put, or sometimes a compaction, to `host` if it serves clients.
    pub(super) fn write(&mut self, host: usize) {
        if self.hosts[host].served_founding().is_none() {
            return;
        }
        let replica = self.hosts[host].replica_mut().expect("it runs");
        // A write that is rejected has no effect, and a later one takes its place.
        if self.rng.one_in(12) {
            let revision = replica.view().revision.0 - 1 - self.rng.below(4) as i64;
            let compact = Write::Compact(Compact { revision: revision.max(1), physical: false });
            let _ = replica.writes_mut().propose(self.now, CallId::DETACHED, &compact, 1);
        } else {
            self.put(host);
        }
    }

    /// Sends a put to `host`, which must be running.
    pub(super) fn put(&mut self, host: usize) {
        let replica = self.hosts[host].replica_mut().expect("it runs");
        self.put_count += 1;
        let version = Version { key: b'a' + self.rng.below(KEY_COUNT.into()) as u8, number: self.put_count };
        let put = Put { key: &[version.key], value: &version.value(), ..Put::default() };
        let _ = replica.writes_mut().propose(self.now, CallId(version.number), &Write::Put(put), 1);
        self.pending.insert(version.number, version);
    }

    /// Asks `host` to clear the alarms that full disks have raised. Returns whether there are any.
    pub(super) fn disarm(&mut self, host: usize) -> bool {
        let replica = self.hosts[host].replica_mut().expect("it runs");
        let Some((member, kind)) = replica.store().alarms().next() else { return false };
        let alarm = Write::Alarm(Alarm { action: AlarmAction::Deactivate, member, kind });
        let _ = replica.writes_mut().propose(self.now, CallId::DETACHED, &alarm, 1);
        true
    }

    /// Reads the store of `host` if it serves clients, and compares it with the known data of its founding.
    pub(super) fn inspect(&mut self, host: usize) -> Result<Option<Contents>, String> {
        let Some(founding) = self.hosts[host].served_founding() else { return Ok(None) };
        let index = self.hosts[host].replica().expect("it runs").published().index;
        if self.hosts[host].process.as_ref().is_some_and(|process| index < process.replay_end) {
            return Ok(None);
        }
        let outcome = self.hosts[host].read_store();
        let Some((hash, contents)) = self.survive(host, outcome)?.flatten() else { return Ok(None) };
        let known = self.foundings.of(founding);
        let known = if founding.is_provisional() { &mut known.clone() } else { known };
        let checked = contents.and_then(|contents| known.observe(index, hash, &contents).map(|()| contents));
        checked.map(Some).map_err(|message| format!("host {host} serves founding {founding}, but {message}"))
    }

    /// Runs `steps` steps in which clients write and read. `order` holds the stopped members, which are
    /// started one by one. Members crash and restart, messages are lost, and links are cut.
    pub(super) fn run_with_faults(&mut self, steps: u64, mut order: Vec<usize>) -> Result<(), String> {
        self.lost_one_in = [0, 0, 30, 6][self.rng.below(4) as usize];
        let (start_one_in, fault_one_in) = (1 + self.rng.below(50), 10 + self.rng.below(150));
        for _ in 0..steps {
            if self.rng.one_in(start_one_in)
                && let Some(host) = order.pop()
            {
                if self.rng.one_in(6) {
                    let operations = self.rng.below(40);
                    self.hosts[host].schedule_power_cut(operations);
                }
                self.start(host)?;
            }
            let host = self.pick_member();
            if self.rng.one_in(fault_one_in) && !order.contains(&host) {
                self.inject_fault(host)?;
            } else if self.rng.one_in(12) {
                self.write(host);
            } else if self.rng.one_in(12) {
                self.inspect(host)?;
            }
            self.step()?;
        }
        Ok(())
    }

    fn inject_fault(&mut self, host: usize) -> Result<(), String> {
        match self.rng.below(6) {
            _ if self.hosts[host].process.is_none() => return self.start(host),
            0 => self.stop(host),
            1 | 2 => {
                let operations = self.rng.below(12);
                self.hosts[host].schedule_power_cut(operations);
            }
            3 => (0..self.hosts.len()).for_each(|peer| self.cut(host, peer)),
            4 => {
                let peer = self.pick_member();
                self.cut(host, peer);
            }
            _ => self.heal_network(),
        }
        Ok(())
    }

    /// Prevents the connections between two hosts in both directions.
    pub(super) fn cut(&mut self, host: usize, peer: usize) {
        self.log(host, format_args!("is cut off from host {peer}"));
        for (from, to) in [(host, peer), (peer, host)] {
            self.close(from, to);
            self.links[from][to].is_cut = true;
        }
    }

    pub(super) fn heal_network(&mut self) {
        self.trace.record(format_args!("the network heals\n"));
        self.links.iter_mut().flatten().for_each(|link| link.is_cut = false);
    }

    /// Ends all faults of the network and the processes, frees the disks, and starts the members in any
    /// order.
    pub(super) fn heal(&mut self) -> Result<(), String> {
        self.heal_network();
        self.lost_one_in = 0;
        for host in self.shuffled_members() {
            if self.hosts[host].power_cut_at.is_some() {
                self.stop(host);
            }
            self.hosts[host].directory.disk.set_capacity(None);
            self.start(host)?;
        }
        Ok(())
    }

    /// Describes the state of every host, for a failure message.
    pub(super) fn describe(&self) -> String {
        let describe = |host: &Host| {
            let Some(replica) = host.replica() else { return "stopped".to_owned() };
            let raft = replica.raft();
            let log = (raft.role(), raft.term(), replica.published().index, raft.last_index());
            let state =
                (raft.recovery_target(), replica.mode().is_quarantined(), replica.status().rejection());
            format!("{:?} {log:?} {state:?}", host.founding())
        };
        self.hosts.iter().map(describe).collect::<Vec<_>>().join("; ")
    }
}
