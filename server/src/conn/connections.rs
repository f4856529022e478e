//! All incoming connections of one thread, as the event loop sees them.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use engine::replica::Fatal;
use engine::replica::view::{ReadStore, StoreHandle};
use net::h2::Reason;
use service::{ConnId, ConnKind};

use super::flush::Flusher;
use super::http1::Http1Timeouts;
use super::limits::{ConnectionBudget, ConnectionHandle, ConnectionLimits, ConnectionPermit, ServedAs};
use super::shares::Verdict;
use super::socket::Http2Socket;
use super::table::ConnTable;
use crate::context::{LoopState, ThreadContext};
use crate::runtime::{SharedSockets, Stream};
use crate::telemetry::rate_limit::TOO_MANY_CONNECTIONS;

/// How long after the last accepted connection a shutdown waits for clients that have not sent anything yet.
const OPENING_GRACE_PERIOD: Duration = Duration::from_millis(250);

/// Held for a client connection from its acceptance until its protocol is known. All clones share the time at
/// which the last connection was accepted.
pub(super) type Opening = Rc<Cell<Instant>>;

/// The incoming connections of one thread, with their limits, timers and pending output.
pub(crate) struct Connections<S> {
    pub context: Rc<ThreadContext<S>>,
    /// The sockets of the HTTP/1 and HTTP/2 connections, which another thread shuts down if this one is blocked.
    pub client_sockets: SharedSockets,
    pub(super) limits: ConnectionLimits,
    pub(super) http1_timeouts: Http1Timeouts,
    pub(super) flusher: Rc<Flusher<S>>,
    table: RefCell<ConnTable>,
    opening: Opening,
    flush_count: Cell<u64>,
}

impl<S: StoreHandle> Connections<S> {
    /// Creates an empty set that admits as many connections as `budget` allows.
    pub(crate) fn new(context: Rc<ThreadContext<S>>, budget: ConnectionBudget) -> Connections<S> {
        Connections {
            flusher: Rc::new(Flusher::new(Rc::clone(&context))),
            context,
            client_sockets: SharedSockets::default(),
            limits: ConnectionLimits::new(budget),
            http1_timeouts: Http1Timeouts::default(),
            table: RefCell::default(),
            opening: Rc::new(Cell::new(Instant::now())),
            flush_count: Cell::new(0),
        }
    }

    /// Returns the number of open connections to the client ports.
    pub(crate) fn client_count(&self) -> u64 {
        self.limits.clients.count() as u64
    }

    /// Records that the handshakes of a connection are complete, and makes room for it if its address is entitled
    /// to that. `is_peer` is whether it is from another member. Returns `false` if it must be closed.
    pub(crate) fn establish(&self, permit: &ConnectionPermit, is_peer: bool) -> bool {
        match permit.establish(is_peer, |served| self.is_idle(served)) {
            Verdict::Admitted => {}
            Verdict::Displaces(other) => self.displace(&other),
            Verdict::Rejected => {
                self.context.rejections.record(TOO_MANY_CONNECTIONS, permit.handle.remote);
                return false;
            }
        }
        true
    }

    fn is_idle(&self, served: &ServedAs) -> bool {
        match served {
            ServedAs::Http1(deadline) => deadline.is_between_requests(),
            ServedAs::Http2(socket) => {
                let dispatcher = &mut self.context.state.borrow_mut().dispatcher;
                dispatcher.connections_mut().http2(socket.id).is_none_or(|server| server.stream_count() == 0)
            }
        }
    }

    /// Makes the task of a connection close it, because another connection has taken its place.
    pub(super) fn displace(&self, handle: &ConnectionHandle) {
        self.context.rejections.record(TOO_MANY_CONNECTIONS, handle.remote);
        handle.displaced.notify();
        let Some(ServedAs::Http2(socket)) = handle.served.take() else { return };
        let mut state = self.context.state.borrow_mut();
        if let Some(server) = state.dispatcher.connections_mut().http2(socket.id) {
            server.close(Reason::EnhanceYourCalm, TOO_MANY_CONNECTIONS.as_bytes());
        }
        // The descriptor is needed now, so the client gets the reason only if the socket accepts it at once.
        if let Err(fatal) = self.flusher.try_send(&socket, &mut state) {
            self.context.exit_fatal(&fatal);
        }
        // The first call makes the reading task discard the input that has already arrived.
        socket.end_output();
        socket.shutdown();
    }

    /// Records that a client connection has been accepted, so that a shutdown waits for its first request.
    pub(super) fn begin_opening(&self) -> Opening {
        self.opening.set(Instant::now());
        Rc::clone(&self.opening)
    }

    /// See [`service::holds_handshake`].
    pub(super) fn holds_handshake(&self, held_for: Duration) -> bool {
        // The event loop releases what the pin takes.
        self.context.wake();
        service::holds_handshake(&self.context.state.borrow_mut().store.pin().status(), held_for)
    }

    /// See [`Dispatcher::looks_gone`](service::Dispatcher::looks_gone).
    pub(crate) fn looks_gone(&self) -> bool {
        self.context.state.borrow().dispatcher.looks_gone()
    }

    /// Registers a new HTTP/2 connection with the dispatcher.
    pub(super) fn open(&self, stream: Stream, remote: Option<SocketAddr>, kind: ConnKind) -> Rc<Http2Socket> {
        let dispatcher = &mut self.context.state.borrow_mut().dispatcher;
        let id = dispatcher.connections_mut().accept(Instant::now(), kind, remote);
        if let Some(certificate) = stream.peer_certificate() {
            dispatcher.connections_mut().set_client_cert(id, certificate);
        }
        if self.context.is_draining.get() {
            dispatcher.connections_mut().shutdown(Instant::now(), id);
        }
        let socket = Rc::new(Http2Socket::new(id, stream, remote, &self.client_sockets));
        self.table.borrow_mut().insert(Rc::clone(&socket));
        socket
    }

    /// Returns the client address of an HTTP/2 connection, or `None` if it is closed or uses a Unix socket.
    pub(crate) fn remote(&self, conn: ConnId) -> Option<SocketAddr> {
        self.table.borrow().get(conn)?.remote
    }

    /// Returns the user that the client certificate of the HTTP/2 connection `conn` identifies.
    pub(crate) fn user(&self, conn: ConnId) -> Option<String> {
        self.context.state.borrow().dispatcher.connections().user(conn).map(str::to_owned)
    }

    /// Returns the user that the client certificate of `stream` identifies.
    pub(crate) fn certificate_user(&self, stream: &Stream) -> Option<String> {
        self.context.state.borrow().dispatcher.connections().certificate_user(stream.peer_certificate()?)
    }

    /// Removes an HTTP/2 connection whose reading task has finished.
    pub(super) fn close(&self, socket: &Http2Socket) {
        if socket.is_blocked.get() {
            // Otherwise the blocked writer would keep the socket open for as long as the client does not
            // read, although it no longer counts against the connection limit.
            socket.shutdown();
        }
        self.context.state.borrow_mut().dispatcher.close(socket.id);
        self.table.borrow_mut().remove(socket.id);
        // The next iteration tells the replica thread about the forwarded calls that have been cancelled,
        // and releases the rest of the calls if they are very many.
        self.context.wake();
    }

    /// Sends the output of all connections. The event loop calls this once per iteration.
    ///
    /// # Errors
    ///
    /// Returns a storage error that occurred while a streamed response was being produced.
    pub(crate) fn flush(&self, state: &mut LoopState<S>) -> Result<(), Fatal> {
        self.flush_count.update(|count| count + 1);
        self.flusher.flush(state, &mut self.table.borrow_mut())
    }

    /// Continues and sends the streamed responses as far as the scheduler allows. The event loop calls this
    /// after [`Connections::flush`].
    ///
    /// # Errors
    ///
    /// Returns a storage error that occurred while a streamed response was being produced.
    pub(crate) fn flush_streams(&self, state: &mut LoopState<S>) -> Result<(), Fatal> {
        // A connection buffers far less than the scheduler grants, so a call can only use its grant if its
        // output is sent between its turns. Every turn is charged, which ends the loop.
        loop {
            state.dispatcher.run_streams(&mut state.store.pin())?;
            self.flusher.flush(state, &mut self.table.borrow_mut())?;
            if !state.dispatcher.can_run_streams(state.store.pin().scheduler()) {
                return Ok(());
            }
        }
    }

    /// Returns the number of calls of [`Connections::flush`] so far.
    pub(crate) fn flush_count(&self) -> u64 {
        self.flush_count.get()
    }

    /// Returns when the earliest timer of an HTTP/2 connection or of a local call is due.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        let local = self.context.state.borrow().dispatcher.connections().local().next_deadline();
        self.table.borrow().next_timer().into_iter().chain(local).min()
    }

    /// Runs the connection timers that are due, and closes the connections that have timed out.
    pub(crate) fn handle_timeouts(&self, now: Instant) {
        let rejections = &self.context.rejections;
        let (mut state, mut table) = (self.context.state.borrow_mut(), self.table.borrow_mut());
        while let Some(socket) = table.pop_expired(now) {
            if let Err(error) = state.dispatcher.handle_timeout(now, socket.id) {
                rejections.record(error.text, socket.remote);
                socket.close_after_flush();
            }
            if let Some(limit) =
                state.dispatcher.connections_mut().http2(socket.id).and_then(|server| server.take_limit())
            {
                rejections.record(limit, socket.remote);
            }
            self.context.wake();
        }
        state.dispatcher.handle_local_timeouts(now);
        for (limit, remote) in state.dispatcher.connections_mut().admission_mut().take_rejections() {
            rejections.record(limit, remote);
        }
        drop((state, table));
        if self.looks_gone() {
            self.http1_timeouts.close_idle_clients();
        }
        self.http1_timeouts.expire(now, |reason, remote| rejections.record(reason, remote));
    }

    /// Returns whether all local calls and all calls on HTTP/2 connections have finished. Used during shutdown.
    pub(crate) fn is_drained(&self) -> bool {
        let dispatcher = &mut self.context.state.borrow_mut().dispatcher;
        (Rc::strong_count(&self.opening) == 1 || self.opening.get().elapsed() >= OPENING_GRACE_PERIOD)
            && dispatcher.connections().local().count() == 0
            && self.table.borrow().ids().all(|conn| dispatcher.connections_mut().is_drained(conn))
    }
}
