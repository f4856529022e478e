//! The one place at which connections are charged for memory and for work, and at which their clients are
//! slowed down.
//!
//! Every call arrives on a connection: gRPC on an HTTP/2 connection, and HTTP requests, WebSockets and the
//! steps of locks on a local call. A connection belongs to one [client](ClientId), and [`Admission`] shares
//! three resources between the clients of a thread:
//!
//! | Resource | A client that wants more than its share | Module |
//! |---|---|---|
//! | The time of the event loop | has its input paused until a later iteration | `turns` |
//! | The memory for large requests | is given no flow-control credit until earlier ones are answered | `credit` |
//! | All memory held for clients | loses calls if it is the largest when the limit is exceeded | this one |
//!
//! The connection of a frontend thread and the member's own calls belong to no client. Forwarded calls are
//! charged on their frontend thread.

mod clients;
mod credit;
mod turns;

use core::net::SocketAddr;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use net::grpc::{Code, Status};
use net::h2::abuse;
use storage::seeded;

use super::connection::{Connection, Table};
use super::transport::Transport;
use crate::config::Config;
use crate::ids::{ClientId, ConnId};
use crate::memory::MemoryAccount;
use clients::Clients;
use credit::CreditPool;
use turns::InputTurns;

/// The message of a call that is ended to free memory.
const LIMIT_MESSAGE: &str = "etcdserver: clients hold too much memory, and this client holds the most; \
    reduce its watchers and concurrent requests, or raise --kontiki-client-memory-bytes; a write may still \
    take effect";

/// Maximum number of rejections that are kept for the log between two timer ticks.
const REJECTIONS_MAX: usize = 1024;

/// The shares of the clients of one thread.
#[derive(Debug)]
pub struct Admission {
    clients: Clients,
    memory: MemoryAccount,
    turns: InputTurns,
    /// The units of work that all input has taken.
    input_units: u64,
    credit: CreditPool,
    /// HTTP/2 connections whose input may continue and that the event loop has not taken yet.
    resumed: VecDeque<ConnId>,
    /// HTTP/2 connections that were evicted and that the event loop has not taken yet.
    evicted: VecDeque<ConnId>,
    /// The limits that calls have exceeded since the last timer tick, with the addresses of their clients.
    rejections: Vec<(&'static str, Option<SocketAddr>)>,
}

impl Admission {
    pub(super) fn new(config: &Config) -> Admission {
        Admission {
            clients: Clients::default(),
            memory: MemoryAccount::new(Arc::clone(&config.client_memory)),
            turns: InputTurns::new(config.input_units),
            input_units: 0,
            credit: CreditPool::new(config.client_memory.limit_bytes()),
            resumed: VecDeque::new(),
            evicted: VecDeque::new(),
            rejections: Vec::new(),
        }
    }

    /// Returns the next HTTP/2 connection whose input was paused and may continue. The event loop must then
    /// call [`Dispatcher::handle_input`](crate::Dispatcher::handle_input) for it, even if no bytes are left.
    pub fn poll_resumed(&mut self) -> Option<ConnId> {
        self.resumed.pop_front()
    }

    /// Returns the next connection that was evicted because all clients together used too much memory. The
    /// event loop must send its remaining output and then close it.
    pub fn poll_evicted(&mut self) -> Option<ConnId> {
        self.evicted.pop_front()
    }

    /// Returns the limits in [`abuse`] that local and forwarded calls have exceeded since the previous call
    /// of this method, each with the address of the client. The event loop logs them on every timer tick.
    pub fn take_rejections(&mut self) -> Vec<(&'static str, Option<SocketAddr>)> {
        std::mem::take(&mut self.rejections)
    }

    /// Records for the log that a call from `remote` has exceeded `limit`.
    pub(crate) fn record_rejection(&mut self, limit: &'static str, remote: Option<SocketAddr>) {
        if self.rejections.len() < REJECTIONS_MAX {
            self.rejections.push((limit, remote));
        }
    }

    /// Returns the units of work that the input of all connections has taken so far.
    pub fn input_units(&self) -> u64 {
        self.input_units
    }

    /// Returns the exact number of bytes that are charged to the clients of this thread.
    pub(crate) fn accounted_bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// Returns whether the input of a connection waits for the next iteration.
    pub(crate) fn has_paused(&self) -> bool {
        self.turns.has_paused()
    }

    /// Returns whether the event loop has yet to act on a resumed connection or on free credit.
    pub(super) fn has_pending_work(&self) -> bool {
        !self.resumed.is_empty() || self.credit.may_grant()
    }

    /// Makes a new connection one of its client.
    pub(super) fn on_opened(&mut self, connection: &mut Connection) {
        connection.share.client = Some(self.clients.join(connection.owner()));
        if let Some(server) = connection.server.http2() {
            server.http().manage_credit(self.memory.limit_bytes() / 16);
        }
    }

    /// Releases the share of a closed connection.
    pub(super) fn on_closed(&mut self, connection: &mut Connection) {
        seeded!(LeakClosedConnection, return);
        self.record(connection, 0, 0);
        if let Some(client) = connection.share.client.take() {
            self.clients.leave(client);
        }
    }

    /// Sets the work that a connection may now spend on its input, of which `input_len` bytes are at hand,
    /// and returns it in units. Returns `None` if the input must wait.
    #[inline]
    pub(crate) fn begin_input(
        &mut self,
        conn: ConnId,
        connection: &mut Connection,
        input_len: usize,
    ) -> Option<i64> {
        if connection.share.is_blocked() {
            return None;
        }
        let units = self.turns.begin(conn, connection, input_len, &mut self.clients)?;
        connection.server.begin_input(units);
        Some(units)
    }

    /// Charges the work that a connection has spent of the `units` from [`Admission::begin_input`], and
    /// pauses it if none is left. Also grants or withholds the credit that it has asked for. Returns whether
    /// such a request has interrupted the input, which must then be begun again.
    #[inline]
    pub(crate) fn end_input(
        &mut self,
        now: Instant,
        conn: ConnId,
        connection: &mut Connection,
        units: i64,
    ) -> bool {
        let left = connection.server.work_left().map_or(units, |left| *left);
        self.input_units += (units - left) as u64;
        self.turns.end(connection, units - left, &mut self.clients);
        self.update_owner(connection);
        if left <= 0 {
            self.turns.pause(conn, connection, i64::MAX, &self.clients);
        }
        let was_interrupted =
            connection.server.http2().is_some_and(|server| server.http().take_new_credit_request());
        self.credit.on_input(now, connection, &mut self.clients, &self.memory);
        was_interrupted
    }

    /// Moves a connection to the client that it now belongs to, unless it waits in a queue of the previous
    /// one.
    #[inline]
    pub(super) fn update_owner(&mut self, connection: &mut Connection) {
        let Some(previous) = connection.share.client else { return };
        if self.clients[previous].id == connection.owner() || connection.share.is_queued() {
            return;
        }
        let (memory_bytes, reserved_bytes) = (connection.share.memory_bytes, connection.share.reserved_bytes);
        self.record(connection, 0, 0);
        self.clients.leave(previous);
        connection.share.client = Some(self.clients.join(connection.owner()));
        self.record(connection, memory_bytes, reserved_bytes);
    }

    /// Charges the memory that a connection holds now, and queues it if it needs credit.
    #[inline]
    pub(super) fn account(&mut self, conn: ConnId, connection: &mut Connection) {
        if connection.share.client.is_none() || connection.share.is_evicted {
            return;
        }
        let charges = (connection.server.memory_bytes(), connection.server.reserved_bytes());
        if charges != (connection.share.memory_bytes, connection.share.reserved_bytes) {
            self.record(connection, charges.0, charges.1);
        }
        if self.credit.update_queue(conn, connection, &self.clients) {
            self.resumed.push_back(conn);
        }
    }

    #[inline]
    fn record(&mut self, connection: &mut Connection, memory_bytes: usize, reserved_bytes: usize) {
        let share = &mut connection.share;
        let Some(client) = share.client.map(|client| &mut self.clients[client]) else { return };
        let old = std::mem::replace(&mut share.memory_bytes, memory_bytes);
        self.memory.record(client.id, &mut client.memory, old, memory_bytes);
        self.credit.record(share, client, reserved_bytes);
    }

    /// Begins an event-loop iteration, and gives turns to the paused connections unless `is_congested` is
    /// set. `resume_local` receives the local calls among them.
    #[inline]
    pub(super) fn begin_iteration(
        &mut self,
        now: Instant,
        is_congested: bool,
        table: &mut Table,
        mut resume_local: impl FnMut(ConnId),
    ) {
        self.credit.check_progress(now);
        if !is_congested {
            self.turns.begin_round(table, &mut self.clients, |conn, connection| match connection.server {
                Transport::Local(..) => resume_local(conn),
                _ => self.resumed.push_back(conn),
            });
        }
    }

    /// Grants credit to the next waiting connection that may have some, and returns that connection. The
    /// caller must account it and send its output.
    #[inline]
    pub(super) fn grant_credit(&mut self, table: &mut Table) -> Option<ConnId> {
        self.credit.grant_next(table, &mut self.clients, &self.memory)
    }

    /// If the memory limit is exceeded and this thread must act, frees at least half of the memory of the
    /// largest connection of the largest client. It ends the largest calls of that connection, or else evicts
    /// it.
    ///
    /// Returns the connection, whose aborted calls the caller must release.
    #[inline]
    pub(super) fn shrink_largest(&mut self, table: &mut Table) -> Option<ConnId> {
        if self.memory.used_bytes() <= self.memory.limit_bytes() {
            return None;
        }
        seeded!(IgnoreMemoryLimit, return None);
        let largest =
            self.memory.choose_client(self.clients.iter().map(|client| (client.id, &client.memory)))?;
        let (key, connection) = table.iter_mut().max_by_key(|(_, connection)| {
            let share = &connection.share;
            seeded!(ShrinkAnyConnection, return (true, share.memory_bytes.min(1)));
            seeded!(ShrinkLargestConnection, return (true, share.memory_bytes));
            (self.client_of(connection) == Some(largest), share.memory_bytes)
        })?;
        assert!(connection.share.memory_bytes > 0, "{largest:?} holds memory on a connection that is in use");
        let target_bytes = connection.share.memory_bytes / 2;
        match &mut connection.server {
            Transport::Http2(server) => {
                server.abort_largest_calls(target_bytes, &Status::new(Code::ResourceExhausted, LIMIT_MESSAGE));
            }
            // A contender must learn whether it has created its key. The writes in flight have their own limit.
            Transport::Local(step, _) if connection.is_internal => step.uncharge_if_proposed(),
            Transport::Local(..) | Transport::Frontend(_) => {}
        }
        if connection.server.memory_bytes() > target_bytes {
            // The bytes are subtracted before the event loop closes the connection, so that no other client
            // suffers for them.
            self.record(connection, 0, 0);
            connection.share.is_evicted = true;
            connection.server.evict();
            match connection.server {
                Transport::Local(..) => self.record_rejection(abuse::MEMORY_FULL_ALL, connection.remote),
                _ => self.evicted.push_back(ConnId(key)),
            }
        }
        Some(ConnId(key))
    }

    /// Returns the client to which a connection is charged.
    pub(super) fn client_of(&self, connection: &Connection) -> Option<ClientId> {
        connection.share.client.map(|client| self.clients[client].id)
    }
}
