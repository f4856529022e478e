//! The hosts of a run with joins, their network and their clients.
//!
//! A host finds its ID only by joining, as the server does. Peer messages take one step, over connections whose handshake
//! takes no time. The request of a join takes no time either, and may be lost, as may its response. A twin only sends such
//! requests, because the transport keeps it from the other members, which [`crate::links::twins`] checks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

use engine::membership::join::{JoinAction, JoinReply, JoinRequest, JoinStatus, JoinStep, Joiner};
use engine::membership::{Founding, FoundingId, Origin};
use engine::replica::handshake::Refusal;
use engine::replica::message::Message;
use engine::replica::{CallId, Config, Event, Fatal, Replica, open};
use engine::request::{Put, Write};
use engine::response::Response;
use engine::types::{Member, MemberId};
use storage::disk::pcg::Pcg;
use storage::sched::Policy;

use super::Situation;
use super::witness::Witness;
use crate::operator::host::{Directory, Host, Process, member_of};
use crate::operator::known_data::{KEY_COUNT, KnownData, Version};
use crate::settings::Settings;
use crate::trace::Trace;

/// The simulated time that one step takes.
pub(super) const STEP_TIME: Duration = Duration::from_millis(50);

/// The maximum number of iterations of one replica in one step.
const ITERATIONS_MAX: u32 = 8;

/// The average number of steps between two puts.
const STEPS_PER_PUT: u64 = 16;

/// The time after which a request of a join counts as lost.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A host with the settings of its server.
#[derive(Default)]
pub(super) struct Node {
    pub name: String,
    url: String,
    /// The value of `--kontiki-join`. It is empty until an initial member has been emptied.
    join_urls: Vec<String>,
    pub machine: Host,
    /// The ID in the identity file.
    pub member: Option<MemberId>,
    /// The join of the running process, and the time of its next request.
    join: Option<(Joiner, Instant)>,
    /// The step with which the join of the last process has ended.
    pub ending: Option<JoinStep>,
    /// Whether another host answers at this one's URL.
    pub is_twin: bool,
    /// Whether the host is never started again.
    is_retired: bool,
    frozen_until: Option<Instant>,
    inbox: Vec<Message>,
}

/// The event loop of a run. Hosts are identified by their index in `nodes`.
pub(super) struct Fleet<'a> {
    pub trace: &'a mut Trace,
    pub rng: Pcg,
    pub nodes: Vec<Node>,
    /// The pairs of hosts that cannot reach each other, with the lower index first.
    pub cuts: BTreeSet<[usize; 2]>,
    pub witness: Witness,
    /// The leader and the joiner of the last change that was proposed.
    pub last_proposal: Option<[usize; 2]>,
    pub now: Instant,
    origin: Instant,
    config: Config,
    /// The pairs of hosts that are connected, with the lower index first.
    connections: BTreeSet<[usize; 2]>,
    /// The puts that have no response yet, by their numbers.
    pending: BTreeMap<u64, Version>,
    put_count: u64,
    acknowledged: KnownData,
}

fn pair(host: usize, peer: usize) -> [usize; 2] {
    [host.min(peer), host.max(peer)]
}

impl Fleet<'_> {
    /// Creates the hosts of the initial members. No process is running yet.
    pub(super) fn new(seed: u64, trace: &mut Trace) -> Fleet<'_> {
        let mut rng = Pcg::new(seed ^ 0x701e);
        let mut config = Settings::for_cluster(&mut rng, false).replica_config();
        config.scheduling = Policy::DEFAULT;
        config.heartbeat = 4 * STEP_TIME;
        config.raft.election_ticks = 5;
        config.learners_max = 1 + rng.below(2) as u16;
        config.reserve_bytes = 0;
        config.scrub_interval = None;
        config.checkpoint_idle = Duration::from_secs(5);
        config.trim_interval = Duration::from_secs(5);
        config.initial_members = (0..[1, 3, 3, 3, 5][rng.below(5) as usize]).map(member_of).collect();
        let node = |member: &Member| Node {
            name: member.name.clone(),
            url: member.peer_urls[0].clone(),
            ..Node::default()
        };
        let nodes = config.initial_members.iter().map(node).collect();
        #[allow(clippy::disallowed_methods, reason = "only differences from the origin are used")]
        let origin = Instant::now();
        Fleet {
            trace,
            rng,
            nodes,
            cuts: BTreeSet::new(),
            witness: Witness::default(),
            last_proposal: None,
            now: origin,
            origin,
            config,
            connections: BTreeSet::new(),
            pending: BTreeMap::new(),
            put_count: 0,
            acknowledged: KnownData::default(),
        }
    }

    pub(super) fn note(&mut self, host: usize, text: fmt::Arguments<'_>) {
        self.trace.record(format_args!("{} host {host} {text}\n", (self.now - self.origin).as_millis()));
    }

    /// Adds an empty host with `--kontiki-join`. It has the URL of `original` if that is given.
    pub(super) fn add_node(&mut self, name: String, original: Option<usize>) -> usize {
        let host = self.nodes.len();
        let url = original.map_or_else(|| format!("http://peer:{host}"), |host| self.nodes[host].url.clone());
        self.note(host, format_args!("is {name} at {url}"));
        let join_urls = self.urls_except(host);
        self.nodes.push(Node { name, url, join_urls, is_twin: original.is_some(), ..Node::default() });
        host
    }

    fn urls_except(&self, host: usize) -> Vec<String> {
        let others = self.nodes.iter().enumerate().filter(|(other, node)| *other != host && !node.is_retired);
        others.map(|(_, node)| node.url.clone()).collect()
    }

    /// Returns a random host that has not been retired.
    pub(super) fn pick_host(&mut self) -> usize {
        let hosts: Vec<usize> = (0..self.nodes.len()).filter(|host| !self.nodes[*host].is_retired).collect();
        hosts[self.rng.below(hosts.len() as u64) as usize]
    }

    /// Starts the server on `host`, unless it is running or has been retired or removed.
    pub(super) fn start(&mut self, host: usize) -> Result<(), String> {
        let node = &mut self.nodes[host];
        let is_running = node.machine.process.is_some() || node.join.is_some() || node.ending.is_some();
        if is_running || node.is_retired {
            return Ok(());
        }
        if node.join_urls.is_empty() {
            return self.open(host, member_of(host).id, false);
        }
        let joiner = Joiner::new(node.name.clone(), vec![node.url.clone()], node.join_urls.clone());
        node.join = Some((joiner, self.now));
        node.member.map_or(Ok(()), |member| self.open(host, member, false))
    }

    /// Opens the data directory of `host` as that of `member`.
    fn open(&mut self, host: usize, member: MemberId, has_lost_data: bool) -> Result<(), String> {
        let node = &mut self.nodes[host];
        let founding = Founding { id: FoundingId::new(self.rng.next_u64()), origin: Origin::Bootstrap };
        let is_initial = node.join_urls.is_empty();
        let config = Config {
            member,
            initial_members: if is_initial { self.config.initial_members.clone() } else { Vec::new() },
            has_served: node.member.is_some(),
            has_lost_data,
            founding: Some(founding),
            name: node.name.clone(),
            client_urls: vec![format!("http://client:{host}")],
            raft: raft::Config { id: member, seed: self.rng.next_u64(), ..self.config.raft.clone() },
            ..self.config.clone()
        };
        let nonce = self.rng.next_u64() >> 1;
        let opened = open::open_or_repair(config, &mut node.machine.directory.disk, None, nonce, self.now);
        if node.machine.is_power_off() {
            self.stop(host);
            return Ok(());
        }
        let opened =
            opened.map_err(|error| format!("host {host} cannot open the data directory: {error}"))?;
        node.member = Some(member);
        node.machine.process = Some(Process::new(opened.replica, self.now));
        self.witness.situations.extend(has_lost_data.then_some(Situation::Repaired));
        self.note(host, format_args!("starts as {member:x}"));
        Ok(())
    }

    /// Kills the process on `host`. A power cut that is pending or in effect happens now.
    pub(super) fn stop(&mut self, host: usize) {
        self.close_replica(host);
        let node = &mut self.nodes[host];
        node.join = None;
        node.frozen_until = None;
        node.ending.take_if(|ending| *ending != JoinStep::Removed);
        if node.machine.power_cut_at.take().is_some() {
            node.machine.directory.disk.crash(&mut self.rng);
        }
        if node.member.is_none() {
            // The server deletes what an unfinished first start has left.
            node.machine.directory = Directory::default();
        }
        self.note(host, format_args!("stops"));
    }

    fn close_replica(&mut self, host: usize) {
        (0..self.nodes.len()).for_each(|peer| self.disconnect(host, peer));
        self.nodes[host].machine.process = None;
        self.nodes[host].inbox.clear();
    }

    /// Stops `host` for good.
    pub(super) fn retire(&mut self, host: usize) {
        if !std::mem::replace(&mut self.nodes[host].is_retired, true) {
            self.stop(host);
        }
    }

    /// Stops `host`, deletes its data, and gives it `--kontiki-join`.
    pub(super) fn wipe(&mut self, host: usize) {
        self.note(host, format_args!("is emptied"));
        self.nodes[host].member = None;
        self.stop(host);
        self.nodes[host].ending = None;
        self.nodes[host].join_urls = self.urls_except(host);
    }

    /// Keeps the process on `host` from running for `time`. Its connections stay open.
    pub(super) fn freeze(&mut self, host: usize, time: Duration) {
        self.note(host, format_args!("freezes for {time:?}"));
        self.nodes[host].frozen_until = Some(self.now + time);
        if let Some(replica) = self.nodes[host].machine.replica().filter(|_| time > REQUEST_TIMEOUT) {
            self.witness.observe(self.now, replica, true);
        }
    }

    pub(super) fn cut(&mut self, host: usize, peer: usize) {
        self.note(host, format_args!("is cut off from host {peer}"));
        self.cuts.insert(pair(host, peer));
        self.disconnect(host, peer);
    }

    /// Cuts `host` off from all others, including those that are added later.
    pub(super) fn isolate(&mut self, host: usize) {
        self.note(host, format_args!("is cut off"));
        self.cuts.insert([host, host]);
        (0..self.nodes.len()).for_each(|peer| self.disconnect(host, peer));
    }

    fn is_cut(&self, host: usize, peer: usize) -> bool {
        [pair(host, peer), [host, host], [peer, peer]].iter().any(|pair| self.cuts.contains(pair))
    }

    fn disconnect(&mut self, host: usize, peer: usize) {
        if self.connections.remove(&pair(host, peer)) {
            for (local, remote) in [(host, peer), (peer, host)] {
                let remote = self.replica(remote).member();
                self.replica_mut(local).peers_mut().on_disconnected(remote);
                self.replica_mut(local).on_unreachable(remote);
            }
        }
    }

    /// Returns whether `host` is or may become a voter without a further request.
    pub(super) fn may_vote(&self, host: usize) -> bool {
        let url = &self.nodes[host].url;
        let mut replicas = self.nodes.iter().filter_map(|node| node.machine.replica());
        host < self.config.initial_members.len()
            || self.nodes[host].member.is_some_and(|id| self.witness.promoted.contains(&id))
            || replicas.any(|replica| replica.members().voters().any(|voter| voter.peer_urls.contains(url)))
    }

    fn replica(&self, host: usize) -> &Replica {
        self.nodes[host].machine.replica().expect("it runs")
    }

    fn replica_mut(&mut self, host: usize) -> &mut Replica {
        self.nodes[host].machine.replica_mut().expect("it runs")
    }

    /// Returns whether the replica on `host` runs, and is the one that answers at its URL.
    fn is_serving(&self, host: usize) -> bool {
        let node = &self.nodes[host];
        node.machine.process.is_some() && node.frozen_until.is_none() && !node.is_twin
    }

    /// Advances the time, and lets every host run once.
    pub(super) fn step(&mut self) -> Result<(), String> {
        self.now += STEP_TIME;
        let inboxes: Vec<usize> = self.nodes.iter().map(|node| node.inbox.len()).collect();
        for (host, arrived) in inboxes.into_iter().enumerate() {
            self.nodes[host].frozen_until.take_if(|until| *until <= self.now);
            if self.nodes[host].is_retired || self.nodes[host].frozen_until.is_some() {
                continue;
            }
            self.advance_join(host)?;
            if self.is_serving(host) {
                (0..host).try_for_each(|peer| self.connect(host, peer))?;
                self.run_replica(host, arrived)?;
            }
        }
        let host = self.pick_host();
        if self.rng.one_in(STEPS_PER_PUT) && self.nodes[host].machine.served_founding().is_some() {
            self.put_count += 1;
            let version =
                Version { key: b'a' + self.rng.below(KEY_COUNT.into()) as u8, number: self.put_count };
            let (now, put) =
                (self.now, Put { key: &[version.key], value: &version.value(), ..Put::default() });
            // A write that is rejected has no effect, and a later one takes its place.
            let _ =
                self.replica_mut(host).writes_mut().propose(now, CallId(version.number), &Write::Put(put), 1);
            self.pending.insert(version.number, version);
        }
        Ok(())
    }

    /// Performs the handshake of two hosts, if they are not connected and one knows the other.
    fn connect(&mut self, host: usize, peer: usize) -> Result<(), String> {
        if self.connections.contains(&pair(host, peer)) || !self.is_serving(peer) || self.is_cut(host, peer) {
            return Ok(());
        }
        let ends = [(host, peer), (peer, host)]
            .map(|(local, remote)| (local, remote, self.replica(remote).member()));
        let knows = |(local, _, id): (usize, usize, MemberId)| {
            let replica = self.replica(local);
            replica.members().get(id).is_some()
                || replica.raft().conf_state().members().any(|known| known == id)
        };
        let states = ends.map(|(local, remote, _)| {
            self.replica(remote).peers().handshake_state(self.replica(local).member())
        });
        let (true, [Some(first), Some(second)]) = (ends.into_iter().any(knows), states) else {
            return Ok(());
        };
        let ends = || ends.into_iter().zip([first, second]);
        for ((local, remote, id), state) in ends() {
            match self.replica_mut(local).peers_mut().check(id, &state) {
                Ok(()) => continue,
                Err(Refusal::Removed) => self.replica_mut(remote).peers_mut().mark_removed(),
                Err(Refusal::UnknownPeer) => {}
                Err(refusal) => return Err(format!("host {local} refuses host {remote}: {refusal:?}")),
            }
            return Ok(());
        }
        for ((local, _, id), state) in ends() {
            let (now, replica) = (self.now, self.replica_mut(local));
            if replica.peers().reveals_data_loss(&state) {
                replica.peers_mut().report_data_loss().map_err(|error| format!("host {local}: {error}"))?;
            }
            replica.peers_mut().on_connected(now, id);
            replica.peers_mut().on_peer_version(id, state.supported_version);
        }
        self.connections.insert(pair(host, peer));
        Ok(())
    }

    /// Gives the replica on `host` the first `arrived` messages of its inbox, and runs it.
    fn run_replica(&mut self, host: usize, arrived: usize) -> Result<(), String> {
        let (now, Node { machine, inbox, .. }) = (self.now, &mut self.nodes[host]);
        let process = machine.process.as_mut().expect("it runs");
        for message in inbox.drain(..arrived.min(inbox.len())) {
            self.witness.on_delivered(now, message.to(), message.from());
            process.has_input = true;
            // The replica may reject a stale message. That is not a failure.
            let _ = process.replica.step(now, message);
            self.witness.observe(now, &process.replica, false);
        }
        if now >= process.timer {
            process.timer = process.replica.handle_timeout(now);
        } else if !process.has_input {
            return Ok(());
        }
        let outcome = self.iterate(host);
        if self.nodes[host].machine.is_power_off() {
            self.stop(host);
            return Ok(());
        }
        for event in outcome.map_err(|error| format!("the process exited on host {host}: {error}"))? {
            if let Event::Applied { call, result: Ok(Response::Put(put)), .. } = event
                && let Some(version) = self.pending.remove(&call.0)
            {
                self.acknowledged.record(put.revision.0, version).map_err(|why| lost_write(host, &why))?;
            }
        }
        let replica = self.nodes[host].machine.replica().expect("it runs");
        self.witness.observe(now, replica, false);
        if replica.is_removed() {
            self.nodes[host].ending = Some(JoinStep::Removed);
            self.stop(host);
        } else if replica.needs_reopen() {
            let member = replica.member();
            self.close_replica(host);
            return self.open(host, member, false);
        }
        Ok(())
    }

    /// Runs the replica on `host` until it is idle, and returns its events.
    fn iterate(&mut self, host: usize) -> Result<Vec<Event>, Fatal> {
        let (now, mut events) = (self.now, Vec::new());
        for _ in 0..ITERATIONS_MAX {
            self.replica_mut(host).advance(now)?;
            while let Some(message) = self.replica_mut(host).poll_message() {
                self.send(host, message);
            }
            events.extend(std::iter::from_fn(|| self.replica_mut(host).poll_event()));
            let machine = &mut self.nodes[host].machine;
            let has_worked = machine.run_work()?;
            let is_power_off = machine.is_power_off();
            let process = machine.process.as_mut().expect("it runs");
            process.has_input = has_worked || process.replica.has_more_work();
            if !process.has_input || is_power_off || process.replica.needs_reopen() {
                break;
            }
        }
        Ok(events)
    }

    fn send(&mut self, host: usize, message: Message) {
        let is_recipient = |peer: &usize| {
            self.nodes[*peer].member == Some(message.to()) && self.connections.contains(&pair(host, *peer))
        };
        match (0..self.nodes.len()).find(is_recipient) {
            Some(peer) => self.nodes[peer].inbox.push(message),
            None if message.is_urgent() => {}
            None => self.replica_mut(host).on_unreachable(message.to()),
        }
    }

    /// Does what the server does for the join of `host`.
    fn advance_join(&mut self, host: usize) -> Result<(), String> {
        let (now, node) = (self.now, &mut self.nodes[host]);
        let Some((mut joiner, _)) = node.join.take_if(|(_, due)| *due <= now) else { return Ok(()) };
        if let Some(replica) = node.machine.replica() {
            if replica.raft().conf_state().is_voter(replica.member()) {
                node.ending = Some(JoinStep::Voter);
                return Ok(());
            }
            joiner.on_started(replica.config().cluster, replica.member(), replica.members().members());
        }
        let (url, request) = joiner.request(now);
        let (reply, delay) = self.ask(host, &url, &request)?;
        let action = joiner.on_reply(now + delay, reply);
        let pause = if let JoinAction::Pause(_, pause) = action { pause } else { Duration::ZERO };
        let JoinAction::End(status) = action else {
            self.nodes[host].join = Some((joiner, now + delay + pause));
            let JoinAction::Start { local, .. } = action else { return Ok(()) };
            return self.open(host, local.id, local.has_registered());
        };
        self.note(host, format_args!("ends its join: {status:?}"));
        let JoinStatus::Step(step) = status else { unreachable!("no member declines, but {status:?}") };
        self.nodes[host].ending = Some(step);
        match step {
            JoinStep::Removed => self.stop(host),
            JoinStep::Conflict { .. } => _ = self.witness.situations.insert(Situation::Conflict),
            _ => {}
        }
        Ok(())
    }

    /// Sends the `request` of `host` to `url`. Returns the reply, and the time that it takes.
    fn ask(
        &mut self,
        host: usize,
        url: &str,
        request: &JoinRequest,
    ) -> Result<(JoinReply, Duration), String> {
        let peer = self.nodes.iter().position(|node| node.url == url).expect("every URL has a host");
        if self.is_cut(host, peer) || self.nodes[peer].frozen_until.is_some() {
            return Ok((JoinReply::Failed, REQUEST_TIMEOUT));
        } else if !self.is_serving(peer) {
            return Ok((JoinReply::Failed, Duration::ZERO));
        }
        let now = self.now;
        let (response, change) = self.replica_mut(peer).membership_mut().on_join_request(now, request);
        if let Some(change) = change {
            self.note(peer, format_args!("proposes {change:?} for host {host}"));
            self.witness.check(
                now,
                self.nodes[peer].machine.replica().expect("it runs"),
                request,
                &change,
            )?;
            self.last_proposal = Some([peer, host]);
        }
        if self.rng.one_in(20) {
            return Ok((JoinReply::Failed, REQUEST_TIMEOUT));
        }
        Ok((JoinReply::Response(response), Duration::ZERO))
    }

    /// Returns the leader of the highest term.
    pub(super) fn leader(&self) -> Option<&Replica> {
        let replicas = self.nodes.iter().filter_map(|node| node.machine.replica());
        replicas.filter(|replica| replica.raft().is_leader()).max_by_key(|replica| replica.raft().term())
    }

    /// Returns the hosts of the leader's voters.
    pub(super) fn voter_hosts(&self) -> Vec<usize> {
        let is_voter = |id| self.leader().is_some_and(|leader| leader.raft().conf_state().is_voter(id));
        let is_host = |node: &Node| !node.is_retired && !node.is_twin && node.member.is_some_and(is_voter);
        (0..self.nodes.len()).filter(|host| is_host(&self.nodes[*host])).collect()
    }

    /// Returns whether all voters serve, have registered, and have applied the leader's whole log.
    pub(super) fn is_settled(&self) -> bool {
        let (Some(leader), hosts) = (self.leader(), self.voter_hosts()) else { return false };
        let is_current = |host: &usize| {
            self.is_serving(*host)
                && self.nodes[*host].machine.served_founding().is_some()
                && self.replica(*host).peers().is_registered()
                && self.replica(*host).published().index == leader.raft().last_index().0
        };
        hosts.len() == leader.raft().conf_state().voters.len() && hosts.iter().all(is_current)
    }

    /// Checks that every voter of a settled cluster has every acknowledged write.
    pub(super) fn check_stores(&mut self) -> Result<(), String> {
        self.voter_hosts().into_iter().try_for_each(|host| {
            let read = self.nodes[host].machine.read_store().map_err(|error| error.to_string())?;
            let (_, contents) = read.expect("the power does not fail");
            self.acknowledged.check(&contents?, i64::MAX).map_err(|why| lost_write(host, &why))
        })
    }

    /// Describes the state of every host, for a failure message.
    pub(super) fn describe(&self) -> String {
        let describe = |(host, node): (usize, &Node)| {
            let raft = node.machine.replica().map(Replica::raft);
            let state =
                raft.map(|raft| (raft.role(), raft.term().0, raft.last_index().0, raft.is_recovering()));
            format!("{host} {} {:?} {state:?}", node.name, node.ending)
        };
        let nodes = self.nodes.iter().enumerate().filter(|(_, node)| !node.is_retired);
        nodes.map(describe).collect::<Vec<_>>().join("; ")
    }
}

fn lost_write(host: usize, why: &str) -> String {
    format!("an acknowledged write was lost on host {host}: {why}")
}
