//! The one place at which connections are charged for memory and for work, and at which their clients are
//! slowed down.
//!
//! Every call arrives on a connection: gRPC on an HTTP/2 connection, and HTTP requests, WebSockets and the
//! steps of locks on a local call. A connection belongs to one [client](ClientId), and [`Admission`] shares
//! these resources between the clients of a thread:
//!
//! | Resource | A client that wants more than its share | Module |
//! |---|---|---|
//! | The time of the event loop | has its input paused until a later iteration | `turns` |
//! | The memory for large requests | is given no credit until earlier ones are answered | `credit`, `stalls`, `deadlocks` |
//! | The memory for small writes | is not read until earlier ones are answered, if memory is short | `backlog` |
//! | All memory held for clients | loses calls if it is the largest when the limit is exceeded | this one |
//!
//! The connection of a frontend thread and the member's own calls belong to no client. Forwarded calls are
//! charged on their frontend thread.

mod backlog;
mod clients;
mod credit;
mod deadlocks;
mod stalls;
mod turns;

use core::net::SocketAddr;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use net::grpc::{Code, Status};
use net::h2::abuse;
use storage::sched::Wakeup;
use storage::seeded;

use super::connection::{Connection, Share, Table};
use super::transport::Transport;
use crate::config::Config;
use crate::ids::{ClientId, ConnId};
use crate::limits::memory::MemoryAccount;
use backlog::Backlogs;
use clients::Clients;
use credit::CreditPool;
use deadlocks::Deadlocks;
use stalls::Stalls;
use turns::InputTurns;

/// The message of a call that is ended to free memory.
const LIMIT_MESSAGE: &str = "etcdserver: clients hold too much memory, and this client holds the most; \
    reduce its watchers and concurrent requests, or raise --kontiki-client-memory-bytes; a write may still \
    take effect";

/// Maximum number of rejections that are kept for the log between two timer ticks.
const REJECTIONS_MAX: usize = 1024;

/// Input is handled in slices, between which the memory is checked. A slice has one unit of work for each this many
/// bytes of the memory limit, so it cannot take more than about a fiftieth of that limit.
const LIMIT_BYTES_PER_SLICE_UNIT: usize = 16 << 10;

/// While memory is short, a slice is smaller by this factor.
const SHORT_SLICE_DIVISOR: usize = 8;

/// The units of work that a slice has at least.
const SLICE_UNITS_MIN: usize = 32;

/// A connection may have this fraction of the memory limit on its way to the server.
const IN_FLIGHT_DIVISOR: usize = 128;

/// The shares of the clients of one thread.
#[derive(Debug)]
pub struct Admission {
    clients: Clients,
    memory: MemoryAccount,
    turns: InputTurns,
    /// The units of work that all input has taken.
    input_units: u64,
    /// The part of them by which requests, which cannot be divided, have exceeded a turn.
    excess_units: u64,
    /// The units that the current input may use beyond its slice.
    later_units: i64,
    credit: CreditPool,
    stalls: Stalls,
    deadlocks: Deadlocks,
    backlogs: Backlogs,
    /// The time of the latest iteration or input.
    now: Instant,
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
            excess_units: 0,
            later_units: 0,
            credit: CreditPool::default(),
            stalls: Stalls::default(),
            deadlocks: Deadlocks::default(),
            backlogs: Backlogs::default(),
            now: config.clock.at,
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

    /// Returns the part of [`Admission::input_units`] by which the last request of a turn has exceeded that turn.
    pub fn excess_units(&self) -> u64 {
        self.excess_units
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
        !self.resumed.is_empty() || self.credit.may_grant() || self.backlogs.may_resume()
    }

    /// Returns when the connections that wait for credit need another iteration, even if nothing happens.
    #[inline]
    pub(crate) fn next_wakeup(&self) -> Wakeup {
        let for_credit = match self.credit.has_waiting() {
            true => self.credit.next_wakeup(self.now).min(self.stalls.next_wakeup()),
            false => Wakeup::Never,
        };
        for_credit.min(self.deadlocks.next_wakeup())
    }

    /// Returns whether an upload is being timed, or whether connections may wait for memory that other threads free.
    pub(crate) fn needs_ticks(&self) -> bool {
        self.stalls.is_measuring() || self.credit.has_waiting() || self.memory.is_short()
    }

    /// Makes a new connection one of its client.
    pub(super) fn on_opened(&mut self, connection: &mut Connection) {
        connection.share.client = Some(self.clients.join(connection.owner()));
        if let Some(server) = connection.server.http2() {
            server.http().manage_credit(self.memory.limit_bytes() / IN_FLIGHT_DIVISOR);
        }
    }

    /// Releases the share of a closed connection.
    pub(super) fn on_closed(&mut self, connection: &mut Connection) {
        seeded!(LeakClosedConnection, return);
        self.release(connection);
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
        let is_short = self.memory.is_short();
        if (is_short || connection.share.is_stalled()) && !self.has_memory_for(conn, connection, input_len) {
            return None;
        }
        let units = self.turns.begin(conn, connection, input_len, &mut self.clients)?;
        self.later_units = 0;
        if let Some(server) = connection.server.http2() {
            server.http().set_counts_unanswered(is_short);
            let slice = self.memory.limit_bytes() / LIMIT_BYTES_PER_SLICE_UNIT;
            let slice = if is_short { slice / SHORT_SLICE_DIVISOR } else { slice };
            self.later_units = (units - slice.max(SLICE_UNITS_MIN) as i64).max(0);
        }
        connection.server.begin_input(units - self.later_units);
        Some(units)
    }

    /// Returns whether a connection may continue with `input_len` bytes although it has stalled or memory is short.
    /// Otherwise it is made to wait.
    fn has_memory_for(&mut self, conn: ConnId, connection: &mut Connection, input_len: usize) -> bool {
        let Some(client) = connection.share.client.map(|client| &mut self.clients[client]) else {
            return true;
        };
        if Stalls::is_resuming(connection, input_len) {
            if self.credit.may_readmit(connection, client, &mut self.memory) {
                self.stalls.resume(self.now, conn, connection);
            } else if self.memory.is_short() {
                connection.share.awaits_credit = true;
                return false;
            }
        }
        self.backlogs.admits(conn, connection, input_len, client, &self.memory)
    }

    /// Charges the work that a connection has spent of the `units` from [`Admission::begin_input`], and
    /// pauses it if none is left. Also grants or withholds the credit that it has asked for. Returns whether
    /// such a request or the end of a slice has interrupted the input, which must then be begun again.
    #[inline]
    pub(crate) fn end_input(
        &mut self,
        now: Instant,
        conn: ConnId,
        connection: &mut Connection,
        units: i64,
    ) -> bool {
        self.now = now;
        let left = connection.server.work_left().map_or(units, |left| *left + self.later_units);
        self.input_units += (units - left) as u64;
        self.turns.end(connection, units - left, &mut self.clients);
        self.update_owner(connection);
        if left <= 0 {
            self.excess_units += left.unsigned_abs();
            self.turns.pause(conn, connection, i64::MAX, &self.clients);
        }
        let was_interrupted =
            connection.server.http2().is_some_and(|server| server.http().take_new_credit_request());
        let has_message = self.credit.on_input(now, connection, &mut self.clients, &mut self.memory);
        was_interrupted || has_message || (1..=self.later_units).contains(&left)
    }

    /// Moves a connection to the client that it now belongs to, unless it waits in a queue of the previous
    /// one.
    #[inline]
    pub(super) fn update_owner(&mut self, connection: &mut Connection) {
        let Some(previous) = connection.share.client else { return };
        if self.clients[previous].id == connection.owner() || connection.share.is_queued() {
            return;
        }
        let Share { memory_bytes, reserved_bytes, counted_borrowed_bytes, backlog_bytes, .. } =
            connection.share;
        self.release(connection);
        self.clients.leave(previous);
        connection.share.client = Some(self.clients.join(connection.owner()));
        self.record_memory(connection, memory_bytes);
        self.record_credit(connection, reserved_bytes + counted_borrowed_bytes, backlog_bytes);
    }

    /// Charges the memory that a connection holds now, and queues it if it needs credit. `resume_local` receives it
    /// if it is a local call whose input may continue.
    #[inline]
    pub(super) fn account(
        &mut self,
        conn: ConnId,
        connection: &mut Connection,
        resume_local: impl FnOnce(ConnId),
    ) {
        if connection.share.client.is_none() || connection.share.is_evicted {
            return;
        }
        let memory_bytes = connection.server.memory_bytes();
        if memory_bytes != connection.share.memory_bytes {
            self.record_memory(connection, memory_bytes);
        }
        if (connection.share.uses_credit || connection.server.uses_credit())
            && self.account_credit(conn, connection)
        {
            match connection.server {
                Transport::Local(..) => resume_local(conn),
                _ => self.resumed.push_back(conn),
            }
        }
    }

    /// Records the reservations and the backlog of a connection. Returns whether its input has stopped waiting.
    fn account_credit(&mut self, conn: ConnId, connection: &mut Connection) -> bool {
        let Some(client) = self.client_of(connection) else { return false };
        self.stalls.update(self.now, conn, connection);
        let has_credit = self.credit.update_queue(conn, connection, client, self.stalls.count());
        self.deadlocks.update(self.now, conn, connection);
        // A reservation that ends is returned to the pool first, because other connections may wait for that.
        connection.share.borrowed_bytes =
            connection.share.borrowed_bytes.min(connection.server.credit_use().reserved_bytes);
        let (reserved_bytes, backlog_bytes) =
            (CreditPool::bytes_of(connection), Backlogs::bytes_of(connection));
        self.record_credit(connection, reserved_bytes, backlog_bytes);
        connection.share.uses_credit = connection.server.uses_credit();
        Backlogs::resume_if_exempt(connection) || has_credit
    }

    #[inline]
    fn record_memory(&mut self, connection: &mut Connection, bytes: usize) {
        let share = &mut connection.share;
        let Some(client) = share.client.map(|client| &mut self.clients[client]) else { return };
        let old = std::mem::replace(&mut share.memory_bytes, bytes);
        self.memory.record(client.id, &mut client.memory, old, bytes);
    }

    fn record_credit(&mut self, connection: &mut Connection, reserved_bytes: usize, backlog_bytes: usize) {
        let share = &mut connection.share;
        let Some(client) = share.client.map(|client| &mut self.clients[client]) else { return };
        self.credit.record(share, client, reserved_bytes, &mut self.memory);
        self.backlogs.record(share, client, backlog_bytes);
    }

    /// Sets all charges of a connection to zero.
    fn release(&mut self, connection: &mut Connection) {
        self.record_memory(connection, 0);
        self.record_credit(connection, 0, 0);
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
        self.now = now;
        for conn in self.stalls.check(now, table) {
            self.account(conn, &mut table[conn.0], &mut resume_local);
        }
        self.credit.begin_iteration(now, &self.memory);
        self.backlogs.resume(table, &mut self.clients, &self.memory, &mut self.resumed);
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
        let conn = self.credit.next_turn(table, &mut self.clients, &mut self.memory)?;
        let connection = &mut *table[conn.0];
        if connection.share.is_stalled() && connection.share.awaits_credit {
            self.stalls.resume(self.now, conn, connection);
        } else {
            self.resumed.extend(connection.server.grant_credit(true).then_some(conn));
            self.stalls.on_granted(self.now, conn, connection);
        }
        Some(conn)
    }

    /// Checks the next connection that may be deadlocked, and returns it. The caller must account it, release its
    /// aborted calls and send its output.
    #[inline]
    pub(super) fn check_deadlock(&mut self, table: &mut Table) -> Option<ConnId> {
        loop {
            let conn = self.deadlocks.poll_due(self.now)?;
            if let Some(connection) = table.get_mut(conn.0).filter(|connection| !connection.share.is_evicted)
                && let Some(client) = connection.share.client
            {
                Deadlocks::check(self.now, connection);
                if self.credit.apply_remedy(connection, &mut self.clients[client], &mut self.memory) {
                    self.resumed.push_back(conn);
                }
                return Some(conn);
            }
        }
    }

    /// If the memory limit is exceeded and this thread must act, frees at least half of the memory of the
    /// largest connection of the largest client, or of its largest stalled one. It ends the largest calls of that
    /// connection, or else evicts it.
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
            seeded!(ShrinkAnyConnection, return (true, false, share.memory_bytes.min(1)));
            seeded!(ShrinkLargestConnection, return (true, false, share.memory_bytes));
            let is_silent = share.is_stalled() && !share.awaits_credit && share.memory_bytes > 0;
            (self.client_of(connection) == Some(largest), is_silent, share.memory_bytes)
        })?;
        assert!(connection.share.memory_bytes > 0, "{largest:?} holds memory on a connection that is in use");
        let target_bytes = connection.share.memory_bytes / 2;
        match &mut connection.server {
            Transport::Http2(server) => {
                server
                    .abort_largest_calls(target_bytes, &Status::new(Code::ResourceExhausted, LIMIT_MESSAGE));
            }
            // A contender must learn whether it has created its key. The writes in flight have their own limit.
            Transport::Local(step, _) if connection.is_internal => step.uncharge_if_proposed(),
            Transport::Local(..) | Transport::Frontend(_) => {}
        }
        if connection.server.memory_bytes() > target_bytes {
            // The bytes are subtracted before the event loop closes the connection, so that no other client
            // suffers for them.
            self.release(connection);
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
