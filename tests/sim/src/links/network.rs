//! Carries out the actions of each member's connection state machine on simulated sockets and name servers.
//!
//! A host may also run a replica, which then takes part in the handshakes and receives the messages and the events
//! of the connections, as it does in the server. The scenario runs the replica's iterations.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use engine::replica::handshake::PeerState;
use engine::replica::message::Message;
use engine::types::MemberId;
use peer::connections::{self, Action, Connections, Dial, PeerUrl, SocketId, Timeouts};
use peer::{KEEPALIVE, Lane, Liveness, NotAdmitted};
use storage::disk::pcg::Pcg;

use crate::operator::host::{Host as Machine, id_of};
use crate::trace::Trace;

/// The time after which the lookup of a name without an answer fails.
pub(super) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The size that every handshake response, closure and message is assumed to have.
const PACKET_BYTES: usize = 100;

// The indexes of the two ends of a socket.
const DIALER: usize = 0;
const LISTENER: usize = 1;

/// The properties that all links share. Each direction between two members has its own queue.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Links {
    pub delay: Duration,
    pub bytes_per_second: u64,
    /// The round trips of TLS, which are 0 without it.
    pub tls_round_trips: u32,
    /// Whether a proxy accepts every connection at once, even if it then delivers nothing.
    pub is_proxied: bool,
}

/// The response of a firewall to an attempt to open a connection.
#[derive(Clone, Copy, Debug)]
pub(super) enum Firewall {
    Refuses,
    Drops,
}

pub(super) struct Host {
    /// The index of the host at the peer URL of this host's member ID. Only for a twin is that another host.
    pub member: usize,
    /// The disk and the replica, which only twin runs use.
    pub machine: Machine,
    /// The time that packets to and from this host take in addition to [`Links::delay`].
    pub extra_delay: Duration,
    pub timeouts: Timeouts,
    pub name_times_out: bool,
    /// Whether backpressure keeps the host from reading its bulk connections.
    pub is_paused: bool,
    pub process: Option<Connections>,
    /// The time at which the timers of `process` are due.
    timer: Option<Duration>,
    /// The number of starts so far. The host moves to a new address at each.
    starts: u16,
    lookups: BTreeSet<String>,
    /// The socket on which the process sends each lane to each other member.
    carriers: BTreeMap<(usize, Lane), SocketId>,
    /// The messages of the lanes that have no carrier.
    waiting: BTreeMap<(usize, Lane), Vec<Message>>,
    /// The members that the process has reported as connected.
    connected: BTreeSet<usize>,
}

impl Host {
    pub(super) fn new(member: usize, timeouts: Timeouts) -> Host {
        let (lookups, carriers, connected) = Default::default();
        Host {
            member,
            machine: Machine::default(),
            extra_delay: Duration::ZERO,
            timer: None,
            waiting: BTreeMap::new(),
            timeouts,
            name_times_out: false,
            is_paused: false,
            process: None,
            starts: 0,
            lookups,
            carriers,
            connected,
        }
    }

    /// Returns the handshake for `peer`, or `None` if the host is not ready for one.
    fn handshake(&self, peer: MemberId) -> Option<Handshake> {
        let state = match self.machine.replica() {
            Some(replica) => Some(replica.peers().handshake_state(peer)?),
            None => None,
        };
        Some(Handshake { liveness: self.process.as_ref()?.liveness(), state })
    }

    /// Lets the replica, if there is one, check the handshake of an admitted `peer`. Returns whether it accepts.
    fn check_handshake(&mut self, peer: MemberId, theirs: &Handshake) -> bool {
        let (Some(replica), Some(state)) = (self.machine.replica_mut(), &theirs.state) else { return true };
        if replica.peers_mut().check(peer, state).is_err() {
            return false;
        }
        if replica.peers().reveals_data_loss(state) {
            replica.peers_mut().report_data_loss().expect("the cluster has other voters");
        }
        true
    }

    /// Passes `event` to the replica, if there is one.
    fn notify_replica(&mut self, now: Instant, event: &connections::Event) {
        let Some(replica) = self.machine.replica_mut() else { return };
        match *event {
            connections::Event::Connected(peer, _) => {
                let version = replica.config().versions.latest;
                replica.peers_mut().on_connected(now, peer);
                replica.peers_mut().on_peer_version(peer, version);
            }
            connections::Event::Disconnected(peer) => replica.peers_mut().on_disconnected(peer),
            connections::Event::Stopped(peer) => replica.peers_mut().on_stopped(peer),
            connections::Event::MessagesLost(peer, lane) => {
                self.waiting.remove(&(index_of(peer), lane));
                if lane == Lane::Bulk {
                    replica.on_unreachable(peer);
                }
            }
        }
    }
}

/// Returns the index of the host at the peer URL of `member`.
pub(super) fn index_of(member: MemberId) -> usize {
    (member.0 - id_of(0)) as usize
}

#[derive(Debug)]
pub(super) struct Socket {
    /// The dialer and the listener.
    pub hosts: [usize; 2],
    pub lane: Lane,
    /// Whether the socket delivers nothing any more, not even its closure.
    pub is_dead: bool,
    /// Whether a firewall has kept the socket from being opened.
    pub is_blocked: bool,
    pub is_established: bool,
    /// The identifier at each end that has the socket open.
    pub ids: [Option<SocketId>; 2],
    /// The start of each host to which the socket belongs.
    starts: [u16; 2],
}

impl Socket {
    pub(super) fn is_working(&self) -> bool {
        self.is_established && !self.is_dead && !self.ids.contains(&None)
    }
}

/// A hello, or the response that accepts it.
#[derive(Debug)]
struct Handshake {
    liveness: Liveness,
    /// The state of the sender's replica, if it has one.
    state: Option<PeerState>,
}

#[derive(Debug)]
enum Packet {
    Dialled,
    Handshake(Handshake),
    /// The listener, which has this incarnation, has not admitted the dialer and has closed the socket.
    Rejection(u64, NotAdmitted),
    Message(Box<Message>),
    Data(usize),
    Closed,
}

#[derive(Debug)]
enum Event {
    Resolved { host: usize, start: u16, name: String, address: Option<SocketAddr> },
    Arrival { socket: u64, end: usize, packet: Packet },
}

/// The members, and everything between them.
pub(super) struct Network<'a> {
    pub hosts: Vec<Host>,
    pub links: Links,
    /// The firewalls, by the host that dials and the host that listens. They do not affect open connections.
    pub firewalls: BTreeMap<[usize; 2], Firewall>,
    pub sockets: BTreeMap<u64, Socket>,
    pub trace: &'a mut Trace,
    pub time: Duration,
    /// The number of sockets that a state machine has closed, apart from those that a firewall has blocked.
    pub closures: u64,
    /// The number of times that a state machine has reported lost messages.
    pub losses: u64,
    epoch: Instant,
    events: BTreeMap<(Duration, u64), Event>,
    last_number: u64,
    /// The time at which the queue from one host to another is empty.
    idle_at: BTreeMap<(usize, usize), Duration>,
}

impl Network<'_> {
    pub(super) fn new(hosts: Vec<Host>, trace: &mut Trace) -> Network<'_> {
        Network {
            hosts,
            links: Links::default(),
            firewalls: BTreeMap::new(),
            sockets: BTreeMap::new(),
            trace,
            time: Duration::ZERO,
            closures: 0,
            losses: 0,
            epoch: Instant::now(),
            events: BTreeMap::new(),
            last_number: 0,
            idle_at: BTreeMap::new(),
        }
    }

    pub(super) fn now(&self) -> Instant {
        self.epoch + self.time
    }

    /// Returns the hosts that are at the peer URLs of the member list.
    fn members(&self) -> impl Iterator<Item = usize> {
        (0..self.hosts.len()).filter(|host| self.hosts[*host].member == *host)
    }

    /// Starts a new process on `host`, at a new address.
    pub(super) fn start(&mut self, host: usize) {
        self.hosts[host].starts += 1;
        self.last_number += 1;
        let incarnation = NonZeroU64::MIN.saturating_add(self.last_number);
        let mut process = Connections::new(self.now(), self.hosts[host].timeouts, incarnation);
        for peer in self.members().filter(|peer| *peer != self.hosts[host].member) {
            let url =
                PeerUrl { text: format!("http://m{peer}"), name: Some(peer.to_string()), is_listed: true };
            process.set_peer(self.now(), MemberId(id_of(peer)), &[url]);
        }
        self.hosts[host].process = Some(process);
        self.hosts[host].timer = Some(self.time);
    }

    /// Ends the process of `host`. The other ends of its sockets are told unless it `is_silent`.
    pub(super) fn stop(&mut self, host: usize, is_silent: bool) {
        self.hosts[host].process = None;
        self.hosts[host].timer = None;
        self.hosts[host].machine.process = None;
        self.hosts[host].waiting.clear();
        self.hosts[host].lookups.clear();
        self.hosts[host].carriers.clear();
        self.hosts[host].connected.clear();
        for number in Vec::from_iter(self.sockets.keys().copied()) {
            let socket = self.sockets.get_mut(&number).expect("the socket was just listed");
            if let Some(end) = socket.hosts.iter().position(|other| *other == host) {
                socket.is_dead |= is_silent;
                self.close(number, end);
            }
        }
    }

    /// Resets every socket at both ends.
    pub(super) fn reset_all(&mut self) {
        for socket in Vec::from_iter(self.sockets.keys().copied()) {
            for end in [DIALER, LISTENER] {
                self.schedule(self.time, Event::Arrival { socket, end, packet: Packet::Closed });
            }
        }
    }

    /// Queues `count` segments of `len` bytes on the bulk lane from one host to another.
    pub(super) fn send_bulk(&mut self, [from, to]: [usize; 2], count: u64, len: usize) {
        if let Some((number, end)) = self.carrier(from, to, Lane::Bulk) {
            (0..count).for_each(|_| self.send(number, end, Packet::Data(len)));
        }
    }

    /// Sends a message of the replica on `from`, or keeps it until its lane has a carrier.
    pub(super) fn send_message(&mut self, from: usize, message: Message) {
        let (to, lane) = (index_of(message.to()), Lane::of(&message));
        match self.carrier(from, to, lane) {
            Some((number, end)) => self.send(number, end, Packet::Message(Box::new(message))),
            None => self.hosts[from].waiting.entry((to, lane)).or_default().push(message),
        }
    }

    /// Removes all firewalls, and half of the time blocks the dials to or from one member.
    pub(super) fn choose_firewalls(&mut self, rng: &mut Pcg) {
        self.firewalls.clear();
        if rng.one_in(2) {
            let count = self.members().count();
            let (victim, can_dial) = (rng.below(count as u64) as usize, rng.one_in(2));
            let firewall = if rng.one_in(2) { Firewall::Refuses } else { Firewall::Drops };
            for other in (0..count).filter(|other| *other != victim) {
                self.firewalls.insert(if can_dial { [other, victim] } else { [victim, other] }, firewall);
            }
        }
        self.trace.record(format_args!("{:?}\n", self.firewalls));
    }

    /// Returns whether `from` has reported `to` as connected, and sends both lanes on sockets that lead there.
    pub(super) fn can_send(&self, from: usize, to: usize) -> bool {
        let is_carried = |lane| {
            self.carrier(from, to, lane).is_some_and(|(number, end)| {
                let socket = &self.sockets[&number];
                socket.is_working() && (socket.hosts[1 - end], socket.lane) == (to, lane)
            })
        };
        self.hosts[from].connected.contains(&to) && Lane::ALL.into_iter().all(is_carried)
    }

    fn carrier(&self, from: usize, to: usize, lane: Lane) -> Option<(u64, usize)> {
        self.find(from, *self.hosts[from].carriers.get(&(to, lane))?).ok()
    }

    /// Runs the timers and delivers the packets of the next `span`.
    pub(super) fn run_for(&mut self, span: Duration) -> Result<(), String> {
        let end = self.time + span;
        loop {
            let timers =
                self.hosts.iter().enumerate().filter_map(|(index, host)| Some((host.timer?, Some(index))));
            let event = self.events.keys().next().map(|(due, _)| (*due, None));
            let Some((due, host)) = timers.chain(event).min().filter(|(due, _)| *due <= end) else { break };
            self.time = self.time.max(due);
            match host {
                Some(host) => self.handle_timeout(host)?,
                None => match self.events.pop_first().expect("an event is due").1 {
                    Event::Resolved { host, start, name, address } if self.hosts[host].starts == start => {
                        self.hosts[host].lookups.remove(&name);
                        let outcome = address.map(|address| vec![address]).ok_or("timed out".to_owned());
                        self.update(host, |process, now| process.on_resolved(now, &name, outcome))?;
                    }
                    Event::Resolved { .. } => {}
                    Event::Arrival { socket, end, packet } => self.deliver(socket, end, packet)?,
                },
            }
        }
        self.time = end;
        self.sockets.retain(|_, socket| socket.ids != [None, None]);
        Ok(())
    }

    fn handle_timeout(&mut self, host: usize) -> Result<(), String> {
        let paused = self.sockets.values().filter(|socket| self.is_paused(socket, host));
        let paused =
            paused.filter_map(|socket| socket.ids[socket.hosts.iter().position(|end| *end == host)?]);
        let paused: Vec<SocketId> = paused.collect();
        self.update(host, |process, now| {
            paused.into_iter().for_each(|id| process.on_paused(id));
            process.handle_timeout(now);
        })
    }

    fn is_paused(&self, socket: &Socket, host: usize) -> bool {
        socket.lane == Lane::Bulk && self.hosts[host].is_paused
    }

    /// Passes an event to the process of `host`, if it has one, and carries out the actions that result.
    fn update(&mut self, host: usize, event: impl FnOnce(&mut Connections, Instant)) -> Result<(), String> {
        let Some(process) = &mut self.hosts[host].process else { return Ok(()) };
        event(process, self.epoch + self.time);
        let events = Vec::from_iter(std::iter::from_fn(|| process.poll_event()));
        let actions = Vec::from_iter(std::iter::from_fn(|| process.poll_action()));
        self.hosts[host].timer = process.next_timeout().map(|due| due - self.epoch);
        for action in actions {
            if !matches!(action, Action::SendKeepalive(_)) {
                self.trace.record(format_args!("{:?} m{host}: {action:?}\n", self.time));
            }
            match action {
                Action::LookUp(name) => self.look_up(host, name)?,
                Action::Dial(dial) => self.dial(host, &dial),
                Action::SendKeepalive(id) => {
                    let (number, end) = self.find(host, id)?;
                    self.send(number, end, Packet::Data(KEEPALIVE.len()));
                }
                Action::Close(id, _) => {
                    let (number, end) = self.find(host, id)?;
                    self.closures += u64::from(!self.sockets[&number].is_blocked);
                    self.close(number, end);
                }
                Action::SetCarrier { to, lane, socket } => {
                    if self.carrier(host, index_of(to), lane).is_some() {
                        return Err(format!(
                            "m{host} moved the {lane:?} lane to m{} off an open socket",
                            index_of(to)
                        ));
                    }
                    let (carriers, key) = (&mut self.hosts[host].carriers, (index_of(to), lane));
                    carriers.remove(&key);
                    carriers.extend(socket.map(|socket| (key, socket)));
                    for message in self.hosts[host].waiting.remove(&key).unwrap_or_default() {
                        self.send_message(host, message);
                    }
                }
                Action::ReportUnresolved { .. } => {}
            }
        }
        events.into_iter().try_for_each(|event| self.record_event(host, event))
    }

    /// Records what the process of `host` reports, and checks that connections and disconnections alternate.
    fn record_event(&mut self, host: usize, event: connections::Event) -> Result<(), String> {
        self.trace.record(format_args!("{:?} m{host}: {event:?}\n", self.time));
        self.hosts[host].notify_replica(self.epoch + self.time, &event);
        let connected = &mut self.hosts[host].connected;
        let is_change = match event {
            connections::Event::Connected(peer, _) => connected.insert(index_of(peer)),
            connections::Event::Disconnected(peer) => connected.remove(&index_of(peer)),
            connections::Event::Stopped(peer) => !connected.contains(&index_of(peer)),
            connections::Event::MessagesLost(..) => {
                self.losses += 1;
                true
            }
        };
        if is_change { Ok(()) } else { Err(format!("m{host} reported {event:?} twice in a row")) }
    }

    fn find(&self, host: usize, id: SocketId) -> Result<(u64, usize), String> {
        let found = self.sockets.iter().find_map(|(number, socket)| {
            let end = (0..2).find(|end| socket.hosts[*end] == host && socket.ids[*end] == Some(id))?;
            Some((*number, end))
        });
        found.ok_or_else(|| format!("m{host} used {id:?}, which is not open"))
    }

    fn look_up(&mut self, host: usize, name: String) -> Result<(), String> {
        if !self.hosts[host].lookups.insert(name.clone()) {
            return Err(format!("m{host} has two lookups in flight for the name of m{name}"));
        }
        let target = &self.hosts[name.parse::<usize>().expect("a name is the number of its host")];
        let address = (!target.name_times_out).then(|| SocketAddr::from(([10, 0, 0, 1], target.starts)));
        let due = self.time + if address.is_some() { 2 * self.links.delay } else { LOOKUP_TIMEOUT };
        self.schedule(due, Event::Resolved { host, start: self.hosts[host].starts, name, address });
        Ok(())
    }

    fn dial(&mut self, host: usize, dial: &Dial) {
        let (to, port) = (index_of(dial.to), dial.address.map_or(0, |address| address.port()));
        let firewall = self.firewalls.get(&[host, to]).copied();
        let is_blocked = firewall.is_some();
        let is_dead = is_blocked || self.hosts[to].process.is_none() || self.hosts[to].starts != port;
        let (hosts, starts, ids) = ([host, to], [self.hosts[host].starts, port], [Some(dial.socket), None]);
        self.last_number += 1;
        let socket = self.last_number;
        self.sockets.insert(
            socket,
            Socket { hosts, lane: dial.lane, is_dead, is_blocked, is_established: false, ids, starts },
        );
        if self.links.is_proxied || !is_dead {
            let due = self.time + self.delay(hosts) * if self.links.is_proxied { 0 } else { 2 };
            self.schedule(due, Event::Arrival { socket, end: DIALER, packet: Packet::Dialled });
        }
        if matches!(firewall, Some(Firewall::Refuses)) {
            let due = self.time + 2 * self.delay(hosts);
            self.schedule(due, Event::Arrival { socket, end: DIALER, packet: Packet::Closed });
        }
    }

    fn close(&mut self, number: u64, end: usize) {
        if self.sockets.get_mut(&number).and_then(|socket| socket.ids[end].take()).is_some() {
            self.send(number, end, Packet::Closed);
        }
    }

    fn send(&mut self, number: u64, from: usize, packet: Packet) {
        let (socket, links) = (&self.sockets[&number], self.links);
        if socket.is_dead {
            return;
        }
        let (len, round_trips) = match packet {
            Packet::Data(len) => (len as u64, 0),
            // TLS, and the connection that a proxy opens, come before the hello.
            Packet::Handshake(_) if from == DIALER => {
                (200, links.tls_round_trips + u32::from(links.is_proxied))
            }
            _ => (PACKET_BYTES as u64, 0),
        };
        let idle_at = self.idle_at.entry((socket.hosts[from], socket.hosts[1 - from])).or_default();
        *idle_at = self.time.max(*idle_at) + Duration::from_micros(len * 1_000_000 / links.bytes_per_second);
        let due = *idle_at + self.delay(socket.hosts) * (1 + 2 * round_trips);
        self.schedule(due, Event::Arrival { socket: number, end: 1 - from, packet });
    }

    fn schedule(&mut self, due: Duration, event: Event) {
        self.last_number += 1;
        self.events.insert((due, self.last_number), event);
    }

    fn delay(&self, [from, to]: [usize; 2]) -> Duration {
        self.links.delay + self.hosts[from].extra_delay + self.hosts[to].extra_delay
    }

    /// Returns the host at one end of a socket, and the member ID that the other end claims.
    fn ends(&self, number: u64, end: usize) -> (usize, MemberId) {
        let hosts = self.sockets[&number].hosts;
        (hosts[end], MemberId(id_of(self.hosts[hosts[1 - end]].member)))
    }

    fn deliver(&mut self, number: u64, end: usize, packet: Packet) -> Result<(), String> {
        let Some(socket) = self.sockets.get(&number) else { return Ok(()) };
        let (host, peer) = self.ends(number, end);
        let is_unread = self.is_paused(socket, host);
        let is_usable = !socket.is_dead && socket.ids[DIALER].is_some();
        match (packet, socket.ids[end]) {
            (Packet::Dialled, Some(id)) => {
                let Some(hello) = self.hosts[host].handshake(peer) else {
                    return self.deliver(number, end, Packet::Closed);
                };
                self.send(number, DIALER, Packet::Handshake(hello));
                self.update(host, |process, now| process.on_dialled(now, id))
            }
            (Packet::Handshake(theirs), None) if end == LISTENER && is_usable => {
                self.on_hello(number, &theirs)
            }
            (Packet::Handshake(theirs), Some(id)) if is_usable => self.on_acceptance(number, id, &theirs),
            (Packet::Rejection(incarnation, reason), Some(id)) if is_usable => {
                self.update(host, |process, now| {
                    // The socket ends, whether or not the listener is admitted.
                    let _ = process.on_answered(now, id, incarnation);
                    if matches!(reason, NotAdmitted::Pending) {
                        process.on_deferred(id);
                    }
                })?;
                self.deliver(number, end, Packet::Closed)
            }
            (Packet::Message(message), Some(id)) => {
                let Host { process, machine, .. } = &mut self.hosts[host];
                process.as_mut().expect("it has a socket").on_received(id, PACKET_BYTES);
                // The replica may reject a stale message. That is not a failure.
                let _ =
                    machine.replica_mut().expect("it has a socket").step(self.epoch + self.time, *message);
                Ok(())
            }
            (Packet::Data(len), Some(id)) if !is_unread => {
                self.update(host, |process, _| process.on_received(id, len))
            }
            (Packet::Closed, Some(id)) => {
                self.close(number, end);
                self.update(host, |process, now| process.on_closed(now, id))
            }
            _ => Ok(()),
        }
    }

    /// Lets the listener of a socket respond to the dialer's hello.
    fn on_hello(&mut self, number: u64, theirs: &Handshake) -> Result<(), String> {
        let (host, peer) = self.ends(number, LISTENER);
        let Socket { hosts, lane, starts, .. } = self.sockets[&number];
        let (now, this) = (self.now(), &mut self.hosts[host]);
        let ours = this.handshake(peer).ok_or(NotAdmitted::Pending);
        let Some(process) = this.process.as_mut().filter(|_| this.starts == starts[LISTENER]) else {
            self.send(number, LISTENER, Packet::Closed);
            return Ok(());
        };
        let response = match process.admit(now, peer, theirs.liveness.incarnation).and(ours) {
            Err(reason) => {
                self.trace
                    .record(format_args!("{:?} m{host}: m{} is {reason:?}\n", self.time, hosts[DIALER]));
                Packet::Rejection(process.liveness().incarnation, reason)
            }
            Ok(ours) => {
                if this.check_handshake(peer, theirs) {
                    Packet::Handshake(ours)
                } else {
                    Packet::Closed
                }
            }
        };
        let process = this.process.as_mut().filter(|_| matches!(response, Packet::Handshake(_)));
        let id = process.map(|process| process.on_accepted(now, peer, lane, theirs.liveness));
        self.sockets.entry(number).and_modify(|socket| socket.ids[LISTENER] = id);
        // The response must precede the messages that have been waiting for this socket.
        self.send(number, LISTENER, response);
        self.update(host, |_, _| {})?;
        if id.is_some() { self.check_replaced(host, hosts[DIALER], starts[DIALER]) } else { Ok(()) }
    }

    /// Lets the dialer of a socket check the response with which the listener has accepted it.
    fn on_acceptance(&mut self, number: u64, id: SocketId, theirs: &Handshake) -> Result<(), String> {
        let (host, peer) = self.ends(number, DIALER);
        let mut is_admitted = false;
        self.update(host, |process, now| {
            is_admitted = process.on_answered(now, id, theirs.liveness.incarnation).is_ok();
        })?;
        if !is_admitted || !self.hosts[host].check_handshake(peer, theirs) {
            return self.deliver(number, DIALER, Packet::Closed);
        }
        self.sockets.entry(number).and_modify(|socket| socket.is_established = true);
        self.update(host, |process, now| process.on_established(now, id, theirs.liveness))
    }

    /// Checks that `host` has no established socket with a process of `peer` from before its start `start`.
    fn check_replaced(&self, host: usize, peer: usize, start: u16) -> Result<(), String> {
        let is_left = |socket: &&Socket| {
            let is_earlier = |end: usize| socket.hosts[1 - end] == peer && socket.starts[1 - end] < start;
            socket.is_established
                && (0..2).any(|end| socket.hosts[end] == host && socket.ids[end].is_some() && is_earlier(end))
        };
        match self.sockets.values().find(is_left) {
            Some(socket) => Err(format!("m{host} kept a connection with an earlier process: {socket:?}")),
            None => Ok(()),
        }
    }
}
