//! A simulated server thread that serves clients: the real [`Dispatcher`] and the sockets of its connections.
//!
//! This module moves bytes between the two, as the server's connection tasks do. [`crate::world`] runs the
//! thread's event loop and decides what the clients send.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Instant;

use engine::replica::Fatal;
use engine::replica::view::ReadStore;
use service::{ConnId, ConnKind, Dispatcher};

use crate::connection::Connection;
use crate::scheduler_checker::SchedulerChecker;

/// The DER encoding of a client certificate for the user `root`. Only its name is ever read, so the random
/// key does not affect a run.
static ROOT_CERTIFICATE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, "root");
    let key = rcgen::KeyPair::generate().expect("a key can be generated");
    params.self_signed(&key).expect("the certificate can be signed").der().to_vec()
});

/// Identifies a client. A client has at most one connection to each thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientId {
    /// The key-value client with this index.
    Kv(usize),
    /// The watch client with this index.
    Watch(usize),
    /// The client through which the simulator reads a store that it inspects.
    Inspector,
    /// The hostile client with this index. All other clients are called *ordinary*.
    Hostile(usize),
}

/// Both ends of a connection.
#[derive(Debug)]
pub struct Socket {
    /// The dispatcher's end.
    pub conn: ConnId,
    /// The client's end.
    pub client: Connection,
    /// Whether the server has had a reason to break off a response or a watch stream on this connection:
    /// it has replaced its store, or has had to reclaim space urgently.
    pub may_be_interrupted: bool,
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
}

impl ServiceThread {
    /// Creates a thread without connections.
    pub fn new(config: service::Config) -> ServiceThread {
        ServiceThread {
            dispatcher: Dispatcher::new(config),
            sockets: BTreeMap::new(),
            closed: Vec::new(),
            scheduler_checker: SchedulerChecker::default(),
        }
    }

    /// Returns the connection of `client`. If there is none, it accepts the one that `connect` returns.
    ///
    /// The client presents a certificate for `root`, so it is served whether or not auth is enabled.
    pub fn connection(
        &mut self,
        now: Instant,
        client: ClientId,
        connect: impl FnOnce() -> Connection,
    ) -> &mut Connection {
        let socket = self.sockets.entry(client).or_insert_with(|| {
            let conn = self.dispatcher.connections_mut().accept(now, ConnKind::Grpc, None);
            self.dispatcher.connections_mut().set_client_cert(conn, &ROOT_CERTIFICATE);
            Socket { conn, client: connect(), may_be_interrupted: false }
        });
        &mut socket.client
    }

    /// Closes the connection of `client`, if it has one. Unread bytes are lost in both directions.
    pub fn disconnect(&mut self, client: ClientId) {
        if let Some(socket) = self.sockets.remove(&client) {
            self.dispatcher.close(socket.conn);
        }
    }

    fn close(&mut self, client: ClientId, reason: &'static str) {
        self.disconnect(client);
        self.closed.push((client, reason));
    }

    /// Passes the bytes that clients have sent to the dispatcher.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if a request encounters corrupt data.
    pub fn read_sockets(&mut self, now: Instant, store: &mut impl ReadStore) -> Result<(), Fatal> {
        let mut failed = Vec::new();
        for (client, socket) in &mut self.sockets {
            let mut input = socket.client.sent();
            if input.is_empty() || !self.dispatcher.connections().wants_input(socket.conn) {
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
                self.dispatcher.connections_mut().consume_output(now, conn, accepted);
            }
        }
        while let Some(conn) = self.dispatcher.connections_mut().admission_mut().poll_evicted() {
            if let Some((&client, _)) = self.sockets.iter().find(|(_, socket)| socket.conn == conn) {
                self.close(client, "evicted to free memory");
            }
        }
        Ok(())
    }

    /// Runs the timers of the connections, and closes those that have timed out.
    pub fn handle_timeouts(&mut self, now: Instant) {
        let mut failed = Vec::new();
        for (client, socket) in &self.sockets {
            if self.dispatcher.connections_mut().next_timeout(socket.conn).is_some_and(|due| due <= now)
                && let Err(error) = self.dispatcher.handle_timeout(now, socket.conn)
            {
                failed.push((*client, error.text));
            }
        }
        failed.into_iter().for_each(|(client, reason)| self.close(client, reason));
    }

    /// Returns whether a client has sent bytes that the dispatcher is ready to read.
    pub fn has_input(&mut self) -> bool {
        let mut unread = self.sockets.values().filter(|socket| !socket.client.sent().is_empty());
        unread.any(|socket| self.dispatcher.connections().wants_input(socket.conn))
    }
}
