//! A simulated server thread that serves clients: the real [`Dispatcher`] and the sockets of its connections.
//!
//! This module moves bytes between the two, as the server's connection tasks do, and runs the thread's
//! [`Tasks`]. [`crate::world`] runs the thread's event loop and decides what the clients send.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Instant;

use engine::replica::Fatal;
use engine::replica::view::ReadStore;
use service::{ConnId, ConnKind, Dispatcher};

use crate::connection::SimulatedConnection;
use crate::http::{self, HttpConnection};
use crate::scheduler_checker::SchedulerChecker;
use crate::sleep_checker::SleepChecker;
use crate::tasks::Tasks;

/// The DER encoding of a client certificate for the user `root`. Only its name is ever read, so the random
/// key does not affect a run.
static ROOT_CERTIFICATE: LazyLock<Vec<u8>> = LazyLock::new(|| certificate("root"));

/// The DER encoding of a client certificate for a user that never exists.
static UNKNOWN_CERTIFICATE: LazyLock<Vec<u8>> = LazyLock::new(|| certificate("unknown"));

fn certificate(user: &str) -> Vec<u8> {
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, user);
    let key = rcgen::KeyPair::generate().expect("a key can be generated");
    params.self_signed(&key).expect("the certificate can be signed").der().to_vec()
}

/// Identifies the connection of a client to a thread. Most clients have only one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientId {
    /// The key-value client with this index.
    Kv(usize),
    /// The watch client with this index.
    Watch(usize),
    /// The client through which the simulator reads a store that it inspects.
    Inspector,
    /// The well-behaved client with this index in a [fairness run](crate::fairness).
    Scripted(usize),
    /// A client of a directed scenario that never has a certificate.
    Anonymous,
    /// A connection of a client in a [liveness run](crate::liveness). The fields are the index of the client and
    /// the number of the connection.
    Balanced(usize, usize),
    /// A connection of a hostile client. The fields are the index of the client and the number of the
    /// connection. All other clients are called *ordinary*.
    Hostile(usize, usize),
}

impl ClientId {
    /// Returns the address of the client. Each client has its own host.
    fn address(self) -> SocketAddr {
        let (kind, index) = match self {
            ClientId::Kv(index) => (0, index),
            ClientId::Watch(index) => (1, index),
            ClientId::Inspector => (2, 0),
            ClientId::Scripted(index) => (3, index),
            ClientId::Anonymous => (6, 0),
            ClientId::Hostile(index, _) => (4, index),
            ClientId::Balanced(index, _) => (5, index),
        };
        ([10, 0, kind, u8::try_from(index).expect("a run has few clients")], 5000).into()
    }
}

/// Both ends of a connection.
#[derive(Debug)]
pub struct Socket {
    /// The dispatcher's end.
    pub conn: ConnId,
    /// The client's end.
    pub client: SimulatedConnection,
    /// Whether the thread has run since the client connected. A paused process accepts nothing, so no timer applies
    /// before that.
    is_accepted: bool,
    /// Whether the server has had a reason to break off a response or a watch stream on this connection:
    /// it has replaced its store, or has had to reclaim space urgently.
    pub may_be_interrupted: bool,
    /// Whether the member has shed its clients while this connection was open.
    pub is_shed: bool,
    /// Whether the dispatcher must be called even if the client has sent nothing more.
    is_resumed: bool,
}

/// The replica thread or a frontend thread of one process.
#[derive(Debug)]
pub struct ServiceThread {
    /// The real service layer.
    pub dispatcher: Dispatcher,
    /// The open connections.
    pub sockets: BTreeMap<ClientId, Socket>,
    /// The clients whose connections the server has closed, each with the reason.
    pub closed: Vec<(ClientId, &'static str)>,
    /// Checks the work in the thread's iterations.
    pub scheduler_checker: SchedulerChecker,
    /// Checks that the thread sleeps only when it has nothing to do.
    pub sleep_checker: SleepChecker,
    /// The tasks that serve Lock calls, Election calls and HTTP/1 connections.
    pub tasks: Tasks,
    /// The number of password jobs that have completed.
    pub password_jobs: u64,
    /// Whether ordinary clients present a certificate for `root`.
    uses_root_certificate: bool,
    /// Whether the member was shedding its clients in this thread's last iteration.
    was_shedding: bool,
}

impl ServiceThread {
    /// Creates a thread without connections.
    ///
    /// If `uses_root_certificate` is set, the ordinary clients present a certificate for `root`. They are
    /// then served whether or not auth is enabled, but count as one client.
    pub fn new(config: service::Config, uses_root_certificate: bool) -> ServiceThread {
        ServiceThread {
            tasks: Tasks::new(&config),
            password_jobs: 0,
            was_shedding: false,
            uses_root_certificate,
            dispatcher: Dispatcher::new(config),
            sockets: BTreeMap::new(),
            closed: Vec::new(),
            scheduler_checker: SchedulerChecker::default(),
            sleep_checker: SleepChecker::default(),
        }
    }

    /// Returns whether the thread may refuse calls, because the member sheds its clients or has an unverified import.
    pub fn refuses_calls(&self, store: &impl ReadStore) -> bool {
        self.was_shedding || store.status().shedding.is_some() || store.status().is_unverified
    }

    /// Returns the connection of `client`. If there is none, it accepts the one that `connect` returns.
    pub fn connection(
        &mut self,
        now: Instant,
        client: ClientId,
        connect: impl FnOnce() -> SimulatedConnection,
    ) -> &mut SimulatedConnection {
        let socket = self.sockets.entry(client).or_insert_with(|| {
            let connections = self.dispatcher.connections_mut();
            let conn = connections.accept(now, ConnKind::Grpc, Some(client.address()));
            if self.uses_root_certificate && !matches!(client, ClientId::Hostile(..) | ClientId::Anonymous) {
                connections.set_client_cert(conn, &ROOT_CERTIFICATE);
            }
            let (client, is_accepted) = (connect(), false);
            Socket { conn, client, is_accepted, may_be_interrupted: false, is_shed: false, is_resumed: false }
        });
        &mut socket.client
    }

    /// Gives the new connection of `client` a certificate for a user that does not exist.
    ///
    /// # Panics
    ///
    /// Panics if the client has no connection.
    pub fn present_unknown_certificate(&mut self, client: ClientId) {
        self.dispatcher.connections_mut().set_client_cert(self.sockets[&client].conn, &UNKNOWN_CERTIFICATE);
    }

    /// Accepts an HTTP/1 connection on which `client` has sent `request`, and returns the client's end.
    /// Unless `reads` is set, the client never reads the response.
    pub fn connect_http(&mut self, client: ClientId, request: Vec<u8>, reads: bool) -> HttpConnection {
        let (connection, task) = http::connect(self.tasks.host(), client.address(), request, reads);
        self.tasks.spawn(task);
        connection
    }

    /// Returns the units of work that input has taken so far.
    pub fn input_units(&mut self) -> u64 {
        self.dispatcher.connections_mut().admission_mut().input_units()
    }

    /// Returns the part of [`ServiceThread::input_units`] by which single requests have exceeded their turns.
    pub fn excess_units(&mut self) -> u64 {
        self.dispatcher.connections_mut().admission_mut().excess_units()
    }

    /// Returns the units of all work so far: input, the tasks of the scheduler, and every decoding of a request.
    /// The last part does not depend on what clients are charged. The first decoding of input counts twice.
    pub fn work_units(&mut self) -> u64 {
        self.input_units() + self.scheduler_checker.work_units() + self.dispatcher.decoded_units()
    }

    /// Closes the connection of `client`, if it has one. Unread bytes are lost in both directions.
    pub fn disconnect(&mut self, client: ClientId) {
        if let Some(socket) = self.sockets.remove(&client) {
            self.dispatcher.close(socket.conn);
        }
    }

    /// Closes the connections of ordinary clients that have received GOAWAY and have no calls left. A client in a
    /// liveness run does that by itself.
    pub fn disconnect_drained(&mut self) {
        let is_drained = |(client, socket): &(&ClientId, &Socket)| {
            matches!(client, ClientId::Kv(_) | ClientId::Inspector)
                && socket.client.is_going_away()
                && !socket.client.has_calls()
        };
        while let Some((&client, _)) = self.sockets.iter().find(is_drained) {
            self.disconnect(client);
        }
    }

    fn close(&mut self, client: ClientId, reason: &'static str) {
        self.disconnect(client);
        self.closed.push((client, reason));
    }

    /// Runs the tasks that are ready, and passes the bytes that clients have sent to the dispatcher.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if a request encounters corrupt data.
    pub fn read_sockets(&mut self, now: Instant, store: &mut impl ReadStore) -> Result<(), Fatal> {
        self.tasks.run(now, &mut self.dispatcher);
        // The dispatcher may stop shedding later in this iteration.
        if self.refuses_calls(store) {
            self.sockets.values_mut().for_each(|socket| socket.is_shed = true);
        }
        while let Some(conn) = self.dispatcher.connections_mut().admission_mut().poll_resumed() {
            self.sockets.values_mut().for_each(|socket| socket.is_resumed |= socket.conn == conn);
        }
        let mut failed = Vec::new();
        for (client, socket) in &mut self.sockets {
            socket.is_accepted = true;
            let mut input = socket.client.sent();
            let is_readable = !input.is_empty() && self.dispatcher.connections().wants_input(socket.conn);
            if !std::mem::take(&mut socket.is_resumed) && !is_readable {
                continue;
            }
            if let Err(error) = self.dispatcher.handle_input(now, socket.conn, &mut input, store)? {
                failed.push((*client, error.text));
            }
            let consumed = socket.client.sent().len() - input.len();
            socket.client.consume_sent(consumed);
        }
        failed.into_iter().for_each(|(client, reason)| self.close(client, reason));
        Ok(())
    }

    /// Sends the small responses, gives the streamed responses their turns, and sends what these produce.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if a response encounters corrupt data.
    pub fn write_sockets(&mut self, now: Instant, store: &mut impl ReadStore) -> Result<(), Fatal> {
        self.was_shedding = store.status().shedding.is_some();
        while let Some(call) = self.dispatcher.poll_concurrency_call() {
            self.sleep_checker.on_output(format_args!("a lock or election call"));
            self.tasks.spawn_concurrency_call(call);
        }
        self.flush(now, store)?;
        loop {
            self.dispatcher.run_streams(store)?;
            self.flush(now, store)?;
            if !self.dispatcher.can_run_streams(store.scheduler()) {
                return Ok(());
            }
        }
    }

    /// Sends the output of the connections that the dispatcher reports, and closes those that it has evicted.
    fn flush(&mut self, now: Instant, store: &mut impl ReadStore) -> Result<(), Fatal> {
        if self.dispatcher.is_suspended() || store.status().urgent_compaction.is_some() {
            self.sockets.values_mut().for_each(|socket| socket.may_be_interrupted = true);
        }
        let dirty: Vec<ConnId> =
            std::iter::from_fn(|| self.dispatcher.connections_mut().poll_dirty()).collect();
        for conn in dirty {
            let Some(socket) = self.sockets.values_mut().find(|socket| socket.conn == conn) else { continue };
            while let accepted @ 1.. = socket.client.receive(self.dispatcher.output(conn, store)?) {
                self.sleep_checker.on_output(format_args!("{accepted} bytes for a client"));
                self.dispatcher.connections_mut().consume_output(now, conn, accepted);
            }
        }
        while let Some(conn) = self.dispatcher.connections_mut().admission_mut().poll_evicted() {
            self.sleep_checker.on_output(format_args!("an eviction"));
            if let Some((&client, _)) = self.sockets.iter().find(|(_, socket)| socket.conn == conn) {
                self.close(client, "evicted to free memory");
            }
        }
        Ok(())
    }

    /// Runs the timers of the connections, and closes those that have timed out.
    pub fn handle_timeouts(&mut self, now: Instant) {
        self.dispatcher.handle_local_timeouts(now);
        let mut failed = Vec::new();
        for (client, socket) in self.sockets.iter().filter(|(_, socket)| socket.is_accepted) {
            if self.dispatcher.connections_mut().next_timeout(socket.conn).is_some_and(|due| due <= now)
                && let Err(error) = self.dispatcher.handle_timeout(now, socket.conn)
            {
                failed.push((*client, error.text));
            }
        }
        failed.into_iter().for_each(|(client, reason)| self.close(client, reason));
    }

    /// Returns whether a task is ready, or a client has sent bytes that the dispatcher is ready to read.
    pub fn has_input(&mut self) -> bool {
        let mut unread = self.sockets.values().filter(|socket| !socket.client.sent().is_empty());
        self.tasks.has_ready() || unread.any(|socket| self.dispatcher.connections().wants_input(socket.conn))
    }
}
