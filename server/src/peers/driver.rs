//! Runs the connection state machine: gives it the time, and turns its actions into tasks and signals.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::rc::Rc;
use std::time::Instant;

use engine::replica::handshake::PeerState;
use engine::types::MemberId;
use peer::connections::{Action, Connections, Dial, Event, Reachability, SocketId};
use peer::{HandshakeError, Hello, HelloResponse, Lane, Liveness, NotAdmitted};

use super::context::SocketContext;
use super::handshake::{self, Handshake};
use super::lanes::Lanes;
use super::signals::SocketSignals;
use super::sink::PeerSink;
use super::socket::{PeerSocket, RemotePeer};
use crate::runtime::{BlockingPool, JobKind, LocalNotify, Stream};

/// The connection state machine, with the lanes and the sockets that it decides about.
pub(super) struct Driver<P> {
    pub shared: SocketContext<P>,
    /// The lanes to each member that the state machine has as a peer.
    pub lanes: RefCell<BTreeMap<MemberId, Lanes>>,
    /// A call that can cause an action must go through [`Driver::update`].
    connections: RefCell<Connections>,
    /// The signals of each socket that has a task.
    signals: RefCell<BTreeMap<SocketId, Rc<SocketSignals>>>,
    /// The sockets whose handshake has succeeded.
    established: RefCell<BTreeMap<SocketId, Rc<PeerSocket>>>,
    /// Notified when the next timeout may have moved, or events may be waiting.
    timer: LocalNotify,
}

impl<P: PeerSink> Driver<P> {
    /// Creates the driver and spawns its timer task.
    pub(super) fn start(shared: SocketContext<P>, connections: Connections) -> Rc<Driver<P>> {
        let driver = Rc::new(Driver {
            shared,
            lanes: RefCell::default(),
            connections: RefCell::new(connections),
            signals: RefCell::default(),
            established: RefCell::default(),
            timer: LocalNotify::default(),
        });
        driver.shared.runtime.spawn_local(Rc::clone(&driver).run_timer());
        driver
    }

    async fn run_timer(self: Rc<Self>) {
        loop {
            self.connections.borrow_mut().handle_timeout(Instant::now());
            self.start_actions();
            self.report_events();
            let due = self.connections.borrow().next_timeout();
            match due.map(|due| due.saturating_duration_since(Instant::now())) {
                Some(wait) => self.shared.runtime.timeout(wait, self.timer.wait()).await.unwrap_or(()),
                None => self.timer.wait().await,
            }
        }
    }

    /// Passes an input to the state machine, and starts the actions that result. This does not call the sink,
    /// so the caller may have borrowed the replica.
    pub(super) fn update<T>(self: &Rc<Self>, input: impl FnOnce(&mut Connections, Instant) -> T) -> T {
        let outcome = input(&mut self.connections.borrow_mut(), Instant::now());
        self.start_actions();
        self.timer.notify();
        outcome
    }

    /// Returns the members that have an open connection, and whose state in its handshake satisfies `select`.
    pub(super) fn select_peers(&self, select: impl Fn(&PeerState) -> bool) -> Vec<MemberId> {
        let established = self.established.borrow();
        let selected = established.values().filter(|socket| select(&socket.remote.state));
        selected.map(|socket| socket.remote.id).collect()
    }

    fn start_actions(self: &Rc<Self>) {
        let runtime = self.shared.runtime;
        for action in std::iter::from_fn(|| self.connections.borrow_mut().poll_action()) {
            match action {
                Action::LookUp(name) => runtime.spawn_local(Rc::clone(self).look_up(name)),
                Action::Dial(dial) => {
                    let signals = self.signals_of(dial.socket);
                    runtime.spawn_local(Rc::clone(self).run_dialled(dial, signals));
                }
                Action::SendKeepalive(socket) => self.signals.borrow()[&socket].request_keepalive(),
                Action::Close(socket, reason) => self.signals.borrow()[&socket].close(reason),
                Action::SetCarrier { to, lane, socket } => self.with_lanes(to, |lanes| {
                    let socket = socket.map(|socket| Rc::clone(&self.established.borrow()[&socket]));
                    if lane == Lane::Urgent && socket.is_some() {
                        lanes.log.on_connected(&self.shared.log);
                    }
                    lanes.get_mut(lane).set_carrier(socket);
                }),
                Action::ReportUnresolved { to, lane, error } => {
                    self.log_error(to, lane, &io::Error::other(error))
                }
            }
        }
    }

    /// Passes the events of the state machine to the sink. Only the transport's own tasks may call this.
    fn report_events(&self) {
        let SocketContext { metrics, local, sink, .. } = &self.shared;
        for event in std::iter::from_fn(|| self.connections.borrow_mut().poll_event()) {
            match event {
                Event::Connected(peer, socket) => {
                    // The task of the socket reports this event before it first waits, so it has not ended.
                    let supported = self.established.borrow()[&socket].remote.state.supported_version;
                    metrics.on_connected(local.member_id, peer);
                    sink.on_connected(peer, supported);
                }
                Event::Disconnected(peer) => {
                    metrics.on_disconnected(local.member_id, peer);
                    sink.on_disconnected(peer);
                }
                Event::Stopped(peer) => sink.on_stopped(peer),
                Event::MessagesLost(to, lane) => {
                    self.with_lanes(to, |lanes| lanes.get_mut(lane).discard_waiting());
                    if lane == Lane::Bulk {
                        self.with_lanes(to, |lanes| lanes.log.on_bulk_loss());
                        metrics.on_send_failure(to);
                        sink.on_unreachable(to);
                    }
                }
            }
        }
    }

    /// Calls `visit` with the lanes to `member`, if it is a peer.
    fn with_lanes(&self, member: MemberId, visit: impl FnOnce(&mut Lanes)) {
        if let Some(lanes) = self.lanes.borrow_mut().get_mut(&member) {
            visit(lanes);
        }
    }

    fn log_error(&self, peer: MemberId, lane: Lane, error: &io::Error) {
        // A pending admission is no fault, and a twin has its own message.
        if let Some(HandshakeError::NotAdmitted { .. }) =
            error.get_ref().and_then(|cause| cause.downcast_ref())
        {
            return;
        }
        if lane == Lane::Urgent {
            let reachability = self.connections.borrow().reachability(Instant::now(), peer);
            let SocketContext { log, local, metrics, .. } = &self.shared;
            if reachability == Reachability::Disconnected && handshake::shows_other_founding(error) {
                metrics.on_other_founding(Instant::now(), peer);
            }
            self.with_lanes(peer, |lanes| lanes.log.on_error(log, local, error, reachability));
        } else {
            self.with_lanes(peer, |lanes| lanes.log.on_bulk_error(&self.shared.log, error));
        }
    }

    /// Returns the signals of `socket`, and creates them if it is new.
    fn signals_of(&self, socket: SocketId) -> Rc<SocketSignals> {
        Rc::clone(self.signals.borrow_mut().entry(socket).or_default())
    }

    /// Records that the handshake on `stream` has succeeded. The actions that follow may refer to it as `id`.
    fn add_established(&self, id: SocketId, remote: RemotePeer, stream: Stream) -> Rc<PeerSocket> {
        let series = self.shared.metrics.series(remote.id);
        let peer_thread = self.shared.peer_thread.clone().filter(|_| remote.lane == Lane::Bulk);
        let socket = Rc::new(PeerSocket::new(remote, stream, self.signals_of(id), series, peer_thread));
        self.established.borrow_mut().insert(id, Rc::clone(&socket));
        socket
    }

    async fn look_up(self: Rc<Self>, name: String) {
        let host_and_port = name.clone();
        let lookup = move || host_and_port.to_socket_addrs().map(Vec::from_iter);
        let outcome = BlockingPool::look_up(self.shared.runtime, JobKind::PeerLookup, lookup).await;
        let outcome = outcome.map_err(|error| error.to_string());
        self.update(|connections, now| connections.on_resolved(now, &name, outcome));
    }

    /// Runs a socket that this member dials, from its opening to its end.
    async fn run_dialled(self: Rc<Self>, dial: Dial, signals: Rc<SocketSignals>) {
        let error = match signals.until_closed(self.connect(&dial)).await {
            Ok((socket, head)) => self.run_established(dial.socket, &socket, &head).await,
            Err(error) => error,
        };
        self.on_ended(dial.socket, dial.to, dial.lane, &error);
    }

    /// Establishes the socket of `dial`. Returns it with the bytes that have arrived after the handshake.
    async fn connect(self: &Rc<Self>, dial: &Dial) -> io::Result<(Rc<PeerSocket>, Vec<u8>)> {
        let (mut stream, url) = handshake::open(self.shared.runtime, dial).await?;
        self.update(|connections, now| connections.on_dialled(now, dial.socket));
        if url.scheme().is_secure() {
            stream = self.shared.tls.connect(stream, url.host()).await?;
        }
        let mut handshake = Handshake { stream, input: Vec::new() };
        let address = handshake.stream.peer_addr();
        let response = handshake.send_hello(&self.shared, dial, &url).await;
        let (state, liveness) =
            match response.and_then(|response| self.check_response(dial, address, response)) {
                // Another host may have taken over the address, so a rejection says nothing about this member.
                Err(error) if dial.is_stale => {
                    Err(io::Error::other(format!("at the last known address: {error}")))
                }
                outcome => outcome,
            }?;
        let remote = RemotePeer { id: dial.to, lane: dial.lane, state, address };
        self.shared.sink.on_handshake(dial.to, &state);
        let socket = self.add_established(dial.socket, remote, handshake.stream);
        self.update(|connections, now| connections.on_established(now, dial.socket, liveness));
        if dial.lane == Lane::Urgent {
            self.with_lanes(dial.to, |lanes| lanes.log.on_dialled(&self.shared.log));
        }
        Ok((socket, handshake.input))
    }

    /// Returns what the listener of `dial` at `address` has said about itself, if both ends accept each other.
    fn check_response(
        self: &Rc<Self>,
        dial: &Dial,
        address: Option<SocketAddr>,
        response: HelloResponse,
    ) -> io::Result<(PeerState, Liveness)> {
        let SocketContext { sink, local, .. } = &self.shared;
        let admit = |incarnation| {
            self.update(|connections, now| connections.on_answered(now, dial.socket, incarnation))
                .map_err(|reason| io::Error::other(self.report_refusal(dial.to, address, reason)))
        };
        let rejection = match response {
            HelloResponse::Accepted { state, liveness, settings, .. } => {
                admit(liveness.incarnation)?;
                sink.check_peer(dial.to, &state).map_err(|refusal| handshake::dial_error(refusal, &state))?;
                self.shared.settings.set_peer(dial.to, settings);
                return Ok((state, liveness));
            }
            HelloResponse::Rejected { reason } => reason,
        };
        let reachability = self.connections.borrow().reachability(Instant::now(), dial.to);
        match rejection {
            HandshakeError::NotAdmitted { reason, incarnation, ref text } => {
                admit(incarnation)?;
                match reason {
                    NotAdmitted::Pending => self.connections.borrow_mut().on_deferred(dial.socket),
                    NotAdmitted::Twin => {
                        self.with_lanes(dial.to, |lanes| lanes.log.on_twin(&self.shared.log, local, text));
                    }
                }
            }
            // The member itself would have closed its connections, so the rejection may come from a twin.
            _ if reachability != Reachability::Disconnected => {}
            HandshakeError::Removed => sink.on_local_member_removed(),
            HandshakeError::TooOld { cluster } => sink.on_local_member_too_old(cluster),
            HandshakeError::Listed(listing) => sink.on_local_member_listed(listing),
            _ => {}
        }
        Err(io::Error::other(rejection))
    }

    /// Returns the rejection for the process at `address` that is not admitted as `member`. A twin is also logged and
    /// counted.
    pub(super) fn report_refusal(
        &self,
        member: MemberId,
        address: Option<SocketAddr>,
        reason: NotAdmitted,
    ) -> HandshakeError {
        let SocketContext { log, local, metrics, .. } = &self.shared;
        let mut text = reason.to_string();
        if reason == NotAdmitted::Twin {
            metrics.on_twin_refused();
            self.with_lanes(member, |lanes| text = lanes.log.on_twin_refused(log, address));
        }
        HandshakeError::NotAdmitted { reason, incarnation: local.liveness.incarnation, text }
    }

    /// Runs a socket from `address`, whose `hello` this member accepts with `response`, and returns the reason
    /// for its end.
    pub(super) async fn run_accepted(
        self: &Rc<Self>,
        handshake: Handshake,
        address: Option<SocketAddr>,
        hello: &Hello,
        response: &HelloResponse,
    ) -> io::Error {
        let remote = RemotePeer { id: hello.from, lane: hello.lane, state: hello.state, address };
        self.shared.sink.on_handshake(hello.from, &hello.state);
        let (id, socket) = self.update(|connections, now| {
            let id = connections.on_accepted(now, hello.from, hello.lane, hello.liveness);
            let socket = self.add_established(id, remote, handshake.stream);
            // The response must be queued before the actions make the socket the carrier of its lane.
            socket.append(|queue| queue.extend(&response.encode()));
            (id, socket)
        });
        let error = self.run_established(id, &socket, &handshake.input).await;
        self.on_ended(id, hello.from, hello.lane, &error);
        error
    }

    async fn run_established(&self, id: SocketId, socket: &PeerSocket, head: &[u8]) -> io::Error {
        self.report_events();
        socket.run(&self.shared, &self.connections, id, head).await
    }

    /// Records that the task of `socket` has ended with `error`.
    fn on_ended(self: &Rc<Self>, socket: SocketId, peer: MemberId, lane: Lane, error: &io::Error) {
        self.update(|connections, now| {
            if error.kind() == io::ErrorKind::ConnectionRefused {
                connections.on_refused(socket);
            }
            connections.on_closed(now, socket);
        });
        self.report_events();
        self.established.borrow_mut().remove(&socket);
        if self.signals.borrow_mut().remove(&socket).is_some_and(|signals| !signals.is_unwanted()) {
            self.log_error(peer, lane, error);
        }
    }
}
