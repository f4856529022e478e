//! Runs the connection state machine: gives it the time, and turns its actions into tasks and signals.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::ToSocketAddrs;
use std::rc::Rc;
use std::time::Instant;

use engine::types::MemberId;
use peer::connections::{Action, Connections, Dial, SocketId};
use peer::{Hello, Lane};

use super::outbound::{Lanes, OutboundConn, PeerConnector};
use super::signals::SocketSignals;
use super::sink::PeerSink;
use crate::runtime::{BlockingPool, JobKind, LocalNotify};

/// The connection state machine, with the lanes and the sockets that it decides about.
pub(super) struct Driver<P> {
    pub connector: PeerConnector<P>,
    pub lanes: RefCell<BTreeMap<MemberId, Lanes>>,
    /// A call that can cause an action must go through [`Driver::update`].
    pub connections: RefCell<Connections>,
    sockets: RefCell<BTreeMap<SocketId, Rc<SocketSignals>>>,
    /// Notified when the next timeout may have moved.
    timer: LocalNotify,
}

impl<P: PeerSink> Driver<P> {
    /// Creates the driver and spawns its timer task.
    pub(super) fn start(connector: PeerConnector<P>, connections: Connections) -> Rc<Driver<P>> {
        let driver = Rc::new(Driver {
            connector,
            lanes: RefCell::default(),
            connections: RefCell::new(connections),
            sockets: RefCell::default(),
            timer: LocalNotify::default(),
        });
        driver.connector.runtime.spawn_local(Rc::clone(&driver).run_timer());
        driver
    }

    async fn run_timer(self: Rc<Self>) {
        loop {
            self.connections.borrow_mut().handle_timeout(Instant::now());
            self.start_actions();
            let due = self.connections.borrow().next_timeout();
            match due.map(|due| due.saturating_duration_since(Instant::now())) {
                Some(wait) => self.connector.runtime.timeout(wait, self.timer.wait()).await.unwrap_or(()),
                None => self.timer.wait().await,
            }
        }
    }

    /// Passes an event to the state machine, and starts the actions that result. This does not call the sink,
    /// so the caller may have borrowed the replica.
    pub(super) fn update<T>(self: &Rc<Self>, event: impl FnOnce(&mut Connections, Instant) -> T) -> T {
        let outcome = event(&mut self.connections.borrow_mut(), Instant::now());
        self.start_actions();
        self.timer.notify();
        outcome
    }

    fn start_actions(self: &Rc<Self>) {
        let runtime = self.connector.runtime;
        while let Some(action) = self.connections.borrow_mut().poll_action() {
            let driver = Rc::clone(self);
            match action {
                Action::LookUp(name) => runtime.spawn_local(driver.look_up(name)),
                Action::Dial(dial) => {
                    let (conn, signals) = (self.lane(dial.to, dial.lane), self.add_socket(dial.socket));
                    runtime.spawn_local(driver.run_outbound(dial, conn, signals));
                }
                Action::SendKeepalive(socket) => self.sockets.borrow()[&socket].request_keepalive(),
                Action::Close(socket, reason) => self.sockets.borrow()[&socket].close(reason),
                Action::ReportUnresolved { to, lane, error } => {
                    let conn = self.lane(to, lane);
                    runtime.spawn_local(async move {
                        driver.connector.on_failed(&conn, &io::Error::other(error));
                    });
                }
            }
        }
    }

    fn lane(&self, to: MemberId, lane: Lane) -> Rc<OutboundConn> {
        Rc::clone(self.lanes.borrow()[&to].get(lane))
    }

    fn add_socket(&self, socket: SocketId) -> Rc<SocketSignals> {
        Rc::clone(self.sockets.borrow_mut().entry(socket).or_default())
    }

    /// Registers an inbound socket whose `hello` was accepted. [`Driver::on_closed`] must follow.
    pub(super) fn on_accepted(self: &Rc<Self>, hello: &Hello) -> (SocketId, Rc<SocketSignals>) {
        let socket = self
            .update(|connections, now| connections.on_accepted(now, hello.from, hello.lane, hello.liveness));
        (socket, self.add_socket(socket))
    }

    /// Records that the task of `socket` has ended, for whatever reason.
    pub(super) fn on_closed(self: &Rc<Self>, socket: SocketId) {
        self.update(|connections, now| connections.on_closed(now, socket));
        self.sockets.borrow_mut().remove(&socket);
    }

    async fn look_up(self: Rc<Self>, name: String) {
        let host_and_port = name.clone();
        let lookup = move || host_and_port.to_socket_addrs().map(Vec::from_iter);
        let outcome = BlockingPool::look_up(self.connector.runtime, JobKind::PeerLookup, lookup).await;
        let outcome = outcome.map_err(|error| error.to_string());
        self.update(|connections, now| connections.on_resolved(now, &name, outcome));
    }

    /// Runs one outbound socket from its opening to its end.
    async fn run_outbound(self: Rc<Self>, dial: Dial, conn: Rc<OutboundConn>, signals: Rc<SocketSignals>) {
        let (connector, socket) = (&self.connector, dial.socket);
        let connect = async {
            let (stream, url) = connector.dial(&dial).await?;
            self.update(|connections, now| connections.on_dialled(now, socket));
            let (stream, liveness) = connector.handshake(stream, &conn, &url, dial.is_stale).await?;
            self.update(|connections, now| connections.on_established(now, socket, liveness));
            Ok(stream)
        };
        let error = match signals.until_closed(connect).await {
            Ok(stream) => {
                let on_received = |len| self.connections.borrow_mut().on_received(socket, len);
                connector.run_connected(&conn, stream, &signals, on_received).await
            }
            Err(error) => error,
        };
        self.on_closed(socket);
        if !signals.is_unwanted() {
            connector.on_failed(&conn, &error);
        }
    }
}
