//! The connections of one thread: their protocol state, their pending output and the memory that they hold.
//!
//! A *connection* is an HTTP/2 connection, a single [local call](LocalCaller), or a frontend thread as the
//! replica thread sees it. This module knows nothing about the methods that are called on them.

mod admission;
mod connection;
mod http;
mod local;
mod member_call;
mod transport;
pub(crate) mod turn;
mod uploads;

use core::net::SocketAddr;
use std::rc::Rc;
use std::time::Instant;

use net::grpc::local::{LocalCall, LocalServer};
use net::grpc::{self, Status, metadata};
use net::tls::names::CertNames;
use net::usage::ClientInfo;
use storage::seeded;

use crate::config::Config;
use crate::forward::{FrontendServer, ResponseBatch};
use crate::ids::{ClientId, ConnId, Key, Source};
use crate::limits::cpu::InputTurn;
pub use admission::Admission;
pub(crate) use admission::Victims;
pub(crate) use connection::ServedConnection;
use connection::{Input, Table};
pub use http::HttpConnection;
pub use local::{Delegation, LocalCaller, LocalCalls};
pub use member_call::MemberCall;
pub(crate) use transport::Transport;

/// The kinds of request that an HTTP/2 connection may carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnKind {
    /// Only gRPC. On such a listener, non-gRPC HTTP requests must use HTTP/1.
    Grpc,
    /// Both gRPC and other HTTP requests. Used on TLS client listeners.
    GrpcAndHttp,
    /// Only non-gRPC HTTP requests. Used on TLS listeners that do not serve gRPC.
    Http,
}

/// The connections of one [`Dispatcher`](crate::Dispatcher).
///
/// The event loop uses the public methods for everything that does not involve a call or the store. Methods
/// that take a [`ConnId`] ignore that of a closed connection.
#[derive(Debug)]
pub struct Connections {
    grpc: grpc::Config,
    /// Whether the common name of a client certificate identifies the user.
    client_cert_auth: bool,
    conns: Table,
    /// HTTP/2 connections that may have output to send.
    dirty: Vec<ConnId>,
    local: LocalCalls,
    admission: Admission,
    call_stats: Rc<grpc::CallStats>,
}

impl Connections {
    pub(crate) fn new(config: &Config) -> Connections {
        Connections {
            grpc: config.grpc,
            client_cert_auth: config.client_cert_auth,
            conns: Table::with_key(),
            dirty: Vec::new(),
            local: LocalCalls::default(),
            admission: Admission::new(config),
            call_stats: Rc::default(),
        }
    }

    /// Registers a newly accepted connection that has been identified as HTTP/2. `remote` is the address of
    /// its client, or `None` for a Unix socket.
    pub fn accept(&mut self, now: Instant, kind: ConnKind, remote: Option<SocketAddr>) -> ConnId {
        let mut config = self.grpc;
        config.http.serves_http = matches!(kind, ConnKind::GrpcAndHttp | ConnKind::Http);
        if kind == ConnKind::Http {
            config.route = |_, _| grpc::Lookup::UnknownService;
        }
        let mut server = grpc::Server::with_stats(config, now, Rc::clone(&self.call_stats));
        server.update_client(|client| client.address = remote);
        let mut connection = Box::new(ServedConnection::new(Transport::Http2(server), false, remote));
        connection.serves_grpc = kind != ConnKind::Http;
        self.admission.on_opened(&mut connection);
        ConnId(self.conns.insert(connection))
    }

    /// Starts the graceful shutdown of all connections that may carry gRPC calls.
    pub(crate) fn shut_down_grpc(&mut self, now: Instant) {
        seeded!(ShedWithoutGoAway, return);
        let conns = self.iter().filter(|(_, connection)| connection.serves_grpc);
        let conns: Vec<ConnId> = conns.map(|(conn, _)| conn).collect();
        conns.into_iter().for_each(|conn| self.shutdown(now, conn));
    }

    /// Returns whether `conn` is a local call that the member makes on its own behalf.
    pub(crate) fn is_member_call(&self, conn: ConnId) -> bool {
        self.conns.get(conn.0).is_some_and(|connection| connection.is_member)
    }

    /// Returns whether `conn` is a local call that is a step of another call, or that the member makes on its own behalf.
    pub(crate) fn is_internal_call(&self, conn: ConnId) -> bool {
        self.conns.get(conn.0).is_some_and(|connection| {
            connection.is_internal && matches!(connection.server, Transport::Local(..))
        })
    }

    /// Registers a frontend thread with the replica thread, and returns the ID under which its batches are
    /// exchanged. [`Dispatcher::close`](crate::Dispatcher::close) cancels all of its calls.
    pub fn accept_frontend(&mut self) -> ConnId {
        let server = Transport::Frontend(FrontendServer::new());
        ConnId(self.conns.insert(Box::new(ServedConnection::new(server, true, None))))
    }

    /// Opens a call of the method at `path`, such as `/etcdserverpb.KV/Range`, without a connection. The
    /// caller sends the request through the result, and cancels the call by dropping it.
    ///
    /// # Errors
    ///
    /// Returns `Unimplemented` if there is no such method.
    pub fn call_local(&mut self, now: Instant, path: &str, caller: LocalCaller) -> Result<LocalCall, Status> {
        self.open_local(now, path, caller).map(|(_, call)| call)
    }

    /// Does the work of [`Connections::call_local`], and also returns the call's entry in the table.
    pub(crate) fn open_local(
        &mut self,
        now: Instant,
        path: &str,
        caller: LocalCaller,
    ) -> Result<(ConnId, LocalCall), Status> {
        let method = metadata::lookup_path(path, self.grpc.route)?;
        let (is_member, is_internal) =
            (matches!(caller, LocalCaller::Member), !matches!(caller, LocalCaller::Client(..)));
        let stats = if is_internal { Rc::default() } else { Rc::clone(&self.call_stats) };
        let (metadata, Delegation { user, source, .. }) = match caller {
            LocalCaller::Client(metadata, remote) => {
                let source = Source { client: ClientId::at(remote), remote };
                (metadata, Delegation { source, ..Delegation::default() })
            }
            LocalCaller::Delegated(delegation) => (delegation.metadata(), delegation),
            LocalCaller::Member => Default::default(),
        };
        let (delays_shutdown, mut opened) = (!is_member, None);
        let key = self.conns.insert_with_key(|key| {
            let (ready, key, len_max) = (self.local.ready_calls(), key.to_u64(), self.grpc.message_len_max);
            let (mut server, call) = LocalServer::open(now, method, metadata, len_max, stats, ready, key);
            self.local.on_opened(key, server.deadline(), delays_shutdown);
            opened = Some(call);
            if !is_internal {
                server.delay_large_responses();
            }
            if let Some(origin) = server.origin() {
                Rc::make_mut(&mut origin.client).address = source.remote;
            }
            let connection =
                ServedConnection::new(Transport::Local(server, source.client), is_internal, source.remote);
            let mut connection = Box::new(ServedConnection {
                common_name: user.map(Into::into),
                is_member,
                delays_shutdown,
                base_client: source.client,
                ..connection
            });
            seeded!(UnchargedLockSteps && is_internal, return connection);
            if !is_member {
                self.admission.on_opened(&mut connection);
            }
            connection
        });
        // The caller may wait for its client without ever using the call.
        self.account(ConnId(key));
        Ok((ConnId(key), opened.expect("the slot map has called the closure")))
    }

    /// Registers an HTTP request from `remote`. The result calls no method, but charges the memory and the work of the
    /// request to its client until it is dropped.
    pub fn open_http_request(&mut self, remote: Option<SocketAddr>) -> LocalCall {
        let mut opened = None;
        self.conns.insert_with_key(|key| {
            let (server, call) =
                LocalServer::for_charges(Rc::clone(&self.call_stats), self.local.ready_calls(), key.to_u64());
            opened = Some(call);
            let mut connection = Box::new(ServedConnection::new(
                Transport::Local(server, ClientId::at(remote)),
                false,
                remote,
            ));
            self.admission.on_opened(&mut connection);
            connection
        });
        opened.expect("the slot map has called the closure")
    }

    /// Returns the local calls, through which the event loop installs its waker and counts them.
    pub fn local(&self) -> &LocalCalls {
        &self.local
    }

    pub(crate) fn local_mut(&mut self) -> &mut LocalCalls {
        &mut self.local
    }

    /// Records the DER-encoded certificate that the client presented in the TLS handshake.
    ///
    /// The certificate must already have been verified. If client certificate authentication is enabled, its
    /// common name identifies the user of calls that carry no token.
    pub fn set_client_cert(&mut self, conn: ConnId, certificate: &[u8]) {
        let Some(connection) = self.conns.get_mut(conn.0) else { return };
        let common_name = CertNames::of(certificate).common_name;
        if let Some(server) = connection.server.http2() {
            server.update_client(|client| client.certificate_name = ClientInfo::name(common_name.as_bytes()));
        }
        if !common_name.is_empty() {
            connection.base_client = ClientId::named(&common_name);
            self.admission.update_owner(conn, connection);
        }
        connection.common_name = self.client_cert_auth.then(|| common_name.into());
    }

    /// Returns the user that a verified, DER-encoded client certificate identifies, or `None` if client
    /// certificate authentication is disabled.
    pub fn certificate_user(&self, certificate: &[u8]) -> Option<String> {
        self.client_cert_auth.then(|| CertNames::of(certificate).common_name)
    }

    /// Returns the user that [`Connections::set_client_cert`] has recorded for `conn`.
    pub fn user(&self, conn: ConnId) -> Option<&str> {
        self.conns.get(conn.0)?.common_name.as_deref()
    }

    /// Returns the gRPC statistics of all client connections. A forwarded call is counted on its frontend
    /// thread.
    pub fn call_stats(&self) -> &grpc::CallStats {
        &self.call_stats
    }

    /// Returns a shared reference to the [`Connections::call_stats`].
    pub(crate) fn shared_call_stats(&self) -> Rc<grpc::CallStats> {
        Rc::clone(&self.call_stats)
    }

    /// Returns the means to serve the HTTP requests of `conn` that are not gRPC calls.
    pub fn http(&mut self, conn: ConnId) -> HttpConnection<'_> {
        HttpConnection { connections: self, conn }
    }

    /// Returns whether the connection accepts more input now. If it does not, either its pending output must
    /// be sent first, or [`Admission::poll_resumed`] will return it.
    pub fn wants_input(&self, conn: ConnId) -> bool {
        self.conns.get(conn.0).is_some_and(|connection| {
            connection.server.wants_input()
                && matches!(connection.share.input, Input::Open | Input::HasTurn(_))
        })
    }

    /// Returns the time at which [`Dispatcher::handle_timeout`](crate::Dispatcher::handle_timeout) must next
    /// be called for the connection.
    pub fn next_timeout(&mut self, conn: ConnId) -> Option<Instant> {
        self.http2(conn)?.next_timeout()
    }

    /// Returns the next connection that may have output to send. A connection is returned once, and again
    /// only after further activity on it.
    pub fn poll_dirty(&mut self) -> Option<ConnId> {
        let conn = self.dirty.pop()?;
        if let Some(connection) = self.conns.get_mut(conn.0) {
            connection.is_dirty = false;
        }
        Some(conn)
    }

    /// Returns the next local call or frontend thread that may be able to continue a streamed response.
    pub(crate) fn poll_dirty_local(&mut self) -> Option<ConnId> {
        loop {
            let conn = self.local.dirty.pop_front()?;
            if let Some(connection) = self.conns.get_mut(conn.0) {
                connection.is_dirty = false;
                return Some(conn);
            }
        }
    }

    /// Returns whether a connection may have output to send.
    pub(crate) fn has_pending_work(&self) -> bool {
        !self.dirty.is_empty() || self.local.has_pending_work()
    }

    /// Discards the first `bytes` bytes of the connection's output after they have been written to the
    /// socket.
    pub fn consume_output(&mut self, now: Instant, conn: ConnId, bytes: usize) {
        if let Some(server) = self.http2(conn) {
            server.consume_output(now, bytes);
            self.account(conn);
        }
    }

    /// Returns whether [`Connections::poll_responses`] would return a batch.
    pub fn has_responses(&self, frontend: ConnId) -> bool {
        let server = self.conns.get(frontend.0).map(|connection| &connection.server);
        matches!(server, Some(Transport::Frontend(server)) if server.has_responses())
    }

    /// Exchanges the empty `batch` for the next one that must be passed to
    /// [`Dispatcher::handle_responses`](crate::Dispatcher::handle_responses) on a frontend thread. Returns
    /// `false` if there is none.
    ///
    /// # Panics
    ///
    /// Panics if `batch` is not empty, or if `frontend` is the ID of a client's connection.
    pub fn poll_responses(&mut self, frontend: ConnId, batch: &mut ResponseBatch) -> bool {
        let has_waiting = self.server(frontend).and_then(|server| server.frontend().poll_responses(batch));
        if has_waiting == Some(true) {
            self.mark_dirty(frontend);
        }
        has_waiting.is_some()
    }

    /// Starts the graceful shutdown of one connection.
    pub fn shutdown(&mut self, now: Instant, conn: ConnId) {
        if let Some(server) = self.http2(conn) {
            server.shutdown(now);
        }
        self.mark_dirty(conn);
    }

    /// Returns whether the connection can be closed: it has been shut down and has no calls in progress. Also
    /// returns `true` for a closed connection.
    pub fn is_drained(&mut self, conn: ConnId) -> bool {
        self.http2(conn).is_none_or(|server| server.is_drained())
    }

    /// Returns the bytes that a connection holds now.
    pub fn held_bytes(&self, conn: ConnId) -> usize {
        self.conns.get(conn.0).map_or(0, |connection| connection.server.memory_bytes())
    }

    /// Returns the client of each HTTP/2 connection and local call, with the bytes that it holds now. It
    /// leaves out the member's own calls, exempt scrapes and the connections that have been evicted or closed.
    pub fn holdings(&self) -> impl Iterator<Item = (ClientId, usize)> {
        let is_held = |connection: &&ServedConnection| {
            !(connection.is_member
                || connection.share.is_released
                || connection.share.is_exempt && connection.share.memory_bytes == 0
                || matches!(connection.server, Transport::Frontend(_)))
        };
        self.iter().map(|(_, connection)| connection).filter(is_held).map(|connection| {
            let client = self.admission.client_of(connection).unwrap_or(connection.base_client);
            (client, connection.server.memory_bytes())
        })
    }

    /// Returns the memory of this thread's silent uploads in bytes, as the other threads know it.
    pub fn silent_upload_bytes(&self) -> usize {
        self.admission.silent_upload_bytes()
    }

    /// Returns the client to which a connection is charged, or `None` if it is closed or not charged.
    pub fn client(&self, conn: ConnId) -> Option<ClientId> {
        self.admission.client_of(self.conns.get(conn.0)?)
    }

    /// Returns the client to which a local call of this dispatcher is charged, or `None` if it is not charged.
    pub fn client_of_local(&self, call: &LocalCall) -> Option<ClientId> {
        self.client(ConnId(Key::from_u64(call.key())))
    }

    /// Returns the shares of the clients.
    pub(crate) fn admission(&self) -> &Admission {
        &self.admission
    }

    /// Returns the shares of the clients, from which the event loop takes the resumed and the evicted
    /// connections.
    pub fn admission_mut(&mut self) -> &mut Admission {
        &mut self.admission
    }

    /// Begins an event-loop iteration. If `is_congested` is set, the clients get no new shares of its time.
    #[inline]
    pub(crate) fn begin_iteration(&mut self, now: Instant, is_congested: bool) {
        self.call_stats.advance(now);
        self.admission.begin_iteration(now, is_congested, &mut self.conns);
    }

    /// Returns the turn in which a connection may handle `input`, or `None` if the input must wait or the connection has
    /// been removed. Input that waits still stops the output of the streams that it cancels.
    #[inline]
    pub(crate) fn begin_input(&mut self, conn: ConnId, input: &[u8]) -> Option<InputTurn> {
        let connection = self.conns.get_mut(conn.0)?;
        let turn = self.admission.begin_input(conn, connection, input.len());
        if turn.is_none() {
            if let Some(server) = connection.server.http2() {
                server.http().look_ahead(input);
            }
            self.admission.account(conn, connection);
        }
        turn
    }

    /// Gives a paused connection its `turn`.
    pub(crate) fn resume_input(&mut self, conn: ConnId, turn: InputTurn) {
        let Some(connection) = self.conns.get_mut(conn.0) else {
            return self.admission.cpu.end_input(turn, 0);
        };
        assert_eq!(connection.share.input, Input::AwaitsTurn, "{conn:?} was resumed without being paused");
        connection.share.input = Input::HasTurn(turn);
        match connection.server {
            Transport::Local(..) => self.local.resume(conn),
            _ => self.admission.resume(conn),
        }
    }

    /// Lets the JSON gateway build the large responses that need not wait any longer.
    #[inline]
    pub(crate) fn allow_large_responses(&mut self) {
        self.admission.allow_large_responses(&mut self.conns);
    }

    /// Iterates over all connections.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ConnId, &ServedConnection)> {
        self.conns.iter().map(|(key, connection)| (ConnId(key), &**connection))
    }

    /// Returns the transport of a connection. Unlike [`Connections::update`], this does not charge it afterwards.
    #[inline]
    pub(crate) fn server(&mut self, conn: ConnId) -> Option<&mut Transport> {
        self.conns.get_mut(conn.0).map(|connection| &mut connection.server)
    }

    /// Returns the gRPC server of an HTTP/2 connection.
    #[inline]
    pub fn http2(&mut self, conn: ConnId) -> Option<&mut grpc::Server> {
        self.server(conn)?.http2()
    }

    /// Runs `work` with a connection and with the shares of the clients, and then charges the connection for what it holds.
    /// Returns `None` if the connection has been removed.
    #[inline]
    pub(crate) fn update<T>(
        &mut self,
        conn: ConnId,
        work: impl FnOnce(&mut ServedConnection, &mut Admission) -> T,
    ) -> Option<T> {
        let connection = self.conns.get_mut(conn.0)?;
        let outcome = work(connection, &mut self.admission);
        self.admission.account(conn, connection);
        Some(outcome)
    }

    /// Stops charging a connection that has closed.
    pub(crate) fn on_closed(&mut self, conn: ConnId) {
        if let Some(closed) = self.conns.get_mut(conn.0) {
            self.admission.on_closed(conn, closed);
        }
    }

    /// Removes a connection after [`Connections::on_closed`].
    pub(crate) fn remove(&mut self, conn: ConnId) {
        let Some(mut closed) = self.conns.remove(conn.0) else { return };
        if let Transport::Local(server, _) = &mut closed.server {
            server.on_closed();
            self.local.on_closed(conn.0.to_u64(), server.deadline(), closed.delays_shutdown);
        }
    }

    /// Charges a connection for what it holds now.
    #[inline]
    fn account(&mut self, conn: ConnId) {
        if let Some(connection) = self.conns.get_mut(conn.0) {
            self.admission.account(conn, connection);
        }
    }

    /// Records that a connection may have output to send.
    #[inline]
    pub(crate) fn mark_dirty(&mut self, conn: ConnId) {
        if let Some(connection) = self.conns.get_mut(conn.0)
            && !connection.is_dirty
        {
            connection.is_dirty = true;
            match connection.server {
                Transport::Http2(_) => self.dirty.push(conn),
                Transport::Local(..) | Transport::Frontend(_) => self.local.dirty.push_back(conn),
            }
        }
    }

    /// Returns the connections that must give up memory next, if there are any.
    #[inline]
    pub(crate) fn choose_victims(&mut self) -> Option<Victims> {
        self.admission.choose_victims(&mut self.conns)
    }
}
