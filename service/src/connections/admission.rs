//! Applies the [limits](crate::limits) on time and memory to connections.
//!
//! Every call arrives on a connection: gRPC on an HTTP/2 connection, and HTTP requests, WebSockets and the
//! steps of locks on a local call. A connection belongs to one [client](ClientId), which [`Admission`] charges for it.
//!
//! The connection of a frontend thread and the member's own calls belong to no client. Forwarded calls are
//! charged on their frontend thread.

use core::net::SocketAddr;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use net::grpc::local::LargeResponse;
use net::grpc::stats::Resource;
use net::grpc::{Code, Status};
use net::h2::abuse;
use storage::sched::Wakeup;
use storage::seeded;

use super::connection::{Input, ServedConnection, Table};
use super::transport::Transport;
use crate::config::Config;
use crate::ids::{ClientId, ConnId};
use crate::limits::clients::Clients;
use crate::limits::cpu::{CpuShares, InputTurn};
use crate::limits::large_responses::LargeResponses;
use crate::limits::memory::{Holder, MemoryAccount, SILENCE_TIME};

/// The message of a call that is ended to free memory.
const LIMIT_MESSAGE: &str = "etcdserver: clients hold too much memory, and this client holds the most; \
    reduce its watchers and concurrent requests, or give the member more memory (see \
    --kontiki-client-memory-bytes); a write may still take effect";

/// Maximum number of rejections that are kept for the log between two timer ticks.
const REJECTIONS_MAX: usize = 1024;

/// The number of HTTP/2 calls that one iteration may end to free memory. The input of an iteration starts fewer.
const EVICTED_CALLS_MAX: usize = 16 << 10;

/// A connection gives up its memory divided by this number at a time, because each step visits all of its calls.
const SHRINK_DIVISOR: usize = 16;

/// Input beyond this length is more than lease renewals.
const RENEWAL_INPUT_BYTES_MAX: usize = 8 << 10;

/// The units of work for which a paused connection asks at least.
const TURN_UNITS_MIN: u64 = 32;

/// The number of bytes of input for which it asks for one more unit. Small requests are the most expensive.
const INPUT_BYTES_PER_UNIT: usize = 4;

/// The shares of the clients of one thread.
#[derive(Debug)]
pub struct Admission {
    clients: Clients,
    memory: MemoryAccount,
    pub(crate) cpu: CpuShares,
    large_responses: LargeResponses,
    /// The units of work that all input has taken.
    input_units: u64,
    /// The part of them by which requests, which cannot be divided, have exceeded a turn.
    excess_units: u64,
    /// The number of HTTP/2 calls that this iteration may still end to free memory.
    evictions_left: usize,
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
            cpu: CpuShares::new(config.input_units),
            large_responses: LargeResponses::default(),
            input_units: 0,
            excess_units: 0,
            evictions_left: EVICTED_CALLS_MAX,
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

    /// Returns when the next iteration is needed, even if nothing happens. This leaves out the shares of time.
    #[inline]
    pub(crate) fn next_wakeup(&self) -> Wakeup {
        self.large_responses
            .next_wakeup(self.now)
            .or_now(!self.resumed.is_empty() || self.evictions_left == 0)
    }

    /// Returns whether responses wait for memory, which other threads may free.
    pub(crate) fn needs_ticks(&self) -> bool {
        self.large_responses.has_waiting()
    }

    /// Begins an event-loop iteration. If `is_congested` is set, the clients get no new shares of its time.
    #[inline]
    pub(super) fn begin_iteration(&mut self, now: Instant, is_congested: bool) {
        self.now = now;
        self.evictions_left = EVICTED_CALLS_MAX;
        if !is_congested {
            self.cpu.begin_iteration();
        }
    }

    /// Makes a new connection one of its client.
    pub(super) fn on_opened(&mut self, connection: &mut ServedConnection) {
        connection.share.client = Some(self.clients.join(connection.owner()));
    }

    /// Releases the share of a closed connection.
    pub(super) fn on_closed(&mut self, conn: ConnId, connection: &mut ServedConnection) {
        seeded!(LeakClosedConnection, return);
        self.release(conn, connection);
        connection.share.is_released = true;
        if let Some(client) = connection.share.client.take() {
            self.clients.leave(client);
        }
    }

    /// Sets the work that a connection may now spend on its input, of which `input_len` bytes are at hand.
    /// Returns `None` if the input must wait.
    #[inline]
    pub(crate) fn begin_input(
        &mut self,
        conn: ConnId,
        connection: &mut ServedConnection,
        input_len: usize,
    ) -> Option<InputTurn> {
        let turn = match (connection.share.input, self.client_of(connection)) {
            (Input::AwaitsTurn | Input::AwaitsAnswers, _) => return None,
            (Input::HasTurn(turn), _) => turn,
            (Input::Open, None) => InputTurn::UNLIMITED,
            (Input::Open, Some(client)) => {
                let may_be_renewal = connection.renews_leases && input_len <= RENEWAL_INPUT_BYTES_MAX;
                let Some(turn) = self.cpu.begin_input(client, may_be_renewal) else {
                    // The caller of a local call does the work that it has charged as soon as its turn has begun.
                    let units = (input_len / INPUT_BYTES_PER_UNIT) as u64
                        + u64::from(connection.server.caller_work());
                    self.pause(conn, connection, TURN_UNITS_MIN + units);
                    return None;
                };
                turn
            }
        };
        if self.must_answer_first(connection) {
            self.cpu.end_input(turn, 0);
            connection.share.input = Input::AwaitsAnswers;
            connection.share.slowed_by = Some(Resource::Memory);
            return None;
        }
        connection.server.begin_input(turn.units);
        Some(turn)
    }

    /// Returns whether a connection must wait for the answers to its writes. The client's connections without any can
    /// still read, watch and renew leases.
    #[inline]
    fn must_answer_first(&self, connection: &ServedConnection) -> bool {
        let share = &connection.share;
        share.unanswered_bytes > 0
            && share
                .client
                .is_some_and(|client| self.memory.must_answer_first(self.clients[client].unanswered_bytes))
    }

    /// Charges the work that a connection has spent in its `turn`, and pauses it if none is left.
    #[inline]
    pub(crate) fn end_input(
        &mut self,
        now: Instant,
        conn: ConnId,
        connection: &mut ServedConnection,
        turn: InputTurn,
    ) {
        self.now = now;
        connection.share.active_at = Some(now);
        connection.share.input = Input::Open;
        connection.share.slowed_by = None;
        let left = connection.server.work_left().map_or(turn.units, |left| *left);
        let units = (turn.units - left) as u64;
        self.input_units += units;
        self.cpu.end_input(turn, units);
        self.update_owner(conn, connection);
        if left <= 0 {
            self.excess_units += left.unsigned_abs();
            self.pause(conn, connection, u64::MAX);
        }
    }

    fn pause(&mut self, conn: ConnId, connection: &mut ServedConnection, wanted_units: u64) {
        let client = self.client_of(connection).expect("only the connection of a client runs out of units");
        assert_eq!(connection.share.input, Input::Open, "{conn:?} is paused twice");
        connection.share.input = Input::AwaitsTurn;
        connection.share.slowed_by.get_or_insert(Resource::EventLoop);
        self.cpu.pause(client, conn, wanted_units);
    }

    /// Has the event loop pass the input of an HTTP/2 connection again.
    pub(super) fn resume(&mut self, conn: ConnId) {
        self.resumed.push_back(conn);
    }

    /// Moves a connection to the client that it now belongs to.
    #[inline]
    pub(super) fn update_owner(&mut self, conn: ConnId, connection: &mut ServedConnection) {
        let Some(previous) = connection.share.client else { return };
        if self.clients[previous].id != connection.owner() {
            self.release(conn, connection);
            self.clients.leave(previous);
            self.on_opened(connection);
            self.account(conn, connection);
        }
    }

    /// Charges the memory that a connection holds now.
    #[inline]
    pub(super) fn account(&mut self, conn: ConnId, connection: &mut ServedConnection) {
        if connection.share.is_released {
            return;
        }
        let unanswered_bytes = match &connection.server {
            Transport::Http2(server) => server.unanswered_bytes(),
            Transport::Local(..) => {
                self.account_large_response(conn, connection);
                0
            }
            Transport::Frontend(_) => return,
        };
        self.record(connection, connection.server.memory_bytes(), unanswered_bytes);
        if connection.share.input == Input::AwaitsAnswers && !self.must_answer_first(connection) {
            connection.share.input = Input::Open;
            self.pause(conn, connection, TURN_UNITS_MIN);
        }
    }

    /// Records the stage of a local call's large response. A new one is allowed or made to wait.
    fn account_large_response(&mut self, conn: ConnId, connection: &mut ServedConnection) {
        let Some(client) = self.client_of(connection) else { return };
        let ServedConnection { server: Transport::Local(server, _), share, .. } = connection else { return };
        let (stage, active_at) = (server.large_response(), share.active_at.unwrap_or(self.now));
        self.large_responses.record(self.now, client, conn, stage, active_at);
        if let Some(LargeResponse::Delayed(len)) = stage
            && !share.awaits_memory
        {
            if self.large_responses.start(self.now, client, conn, len, self.memory.free()) {
                server.allow_response(false);
                self.large_responses.record(self.now, client, conn, server.large_response(), active_at);
            } else {
                share.awaits_memory = true;
            }
        }
    }

    /// Lets the large responses be built that need not wait any longer.
    #[inline]
    pub(super) fn allow_large_responses(&mut self, table: &mut Table) {
        while self.large_responses.has_waiting()
            && let Some(conn) = self.large_responses.pop(self.now, self.memory.free())
        {
            if let Some(connection) = table.get_mut(conn.0)
                && let Transport::Local(server, _) = &mut connection.server
            {
                server.allow_response(true);
                connection.share.awaits_memory = false;
                self.account(conn, connection);
            }
        }
    }

    #[inline]
    fn record(&mut self, connection: &mut ServedConnection, memory_bytes: usize, unanswered_bytes: usize) {
        let share = &mut connection.share;
        if memory_bytes == share.memory_bytes && unanswered_bytes == share.unanswered_bytes {
            return;
        }
        let Some(client) = share.client.map(|client| &mut self.clients[client]) else { return };
        self.memory.record(client.id, &mut client.memory, share.memory_bytes, memory_bytes);
        client.unanswered_bytes = client.unanswered_bytes - share.unanswered_bytes + unanswered_bytes;
        share.memory_bytes = memory_bytes;
        share.unanswered_bytes = unanswered_bytes;
    }

    /// Sets all charges of a connection to zero.
    fn release(&mut self, conn: ConnId, connection: &mut ServedConnection) {
        self.record(connection, 0, 0);
        if let Some(client) = self.client_of(connection) {
            self.large_responses.record(self.now, client, conn, None, self.now);
        }
    }

    /// If the memory limit is exceeded and this thread must act, returns the connections of the largest client that
    /// must [shrink](Admission::shrink) next.
    #[inline]
    pub(super) fn choose_victims(&mut self, table: &Table) -> Option<Vec<ConnId>> {
        if !self.memory.is_exceeded() || self.evictions_left == 0 {
            return None;
        }
        seeded!(IgnoreMemoryLimit, return None);
        let largest =
            self.memory.choose_client(self.clients.iter().map(|client| (client.id, &client.memory)))?;
        let holders = table.iter().filter(|(_, connection)| connection.share.memory_bytes > 0);
        let holders = holders.filter_map(|(id, connection)| {
            let bytes = connection.share.memory_bytes;
            seeded!(ShrinkAnyConnection, return Some(Holder { is_silent: false, bytes: usize::MAX, id }));
            seeded!(ShrinkLargestConnection, return Some(Holder { is_silent: false, bytes, id }));
            (self.client_of(connection) == Some(largest)).then(|| Holder {
                is_silent: self.is_silent(connection),
                bytes,
                id,
            })
        });
        let victims = self.memory.choose_victims(holders);
        assert!(!victims.is_empty(), "{largest:?} holds memory on a connection that is in use");
        Some(victims.into_iter().map(ConnId).collect())
    }

    fn is_silent(&self, connection: &ServedConnection) -> bool {
        let share = &connection.share;
        share.input == Input::Open
            && share.active_at.is_some_and(|at| self.now >= at + SILENCE_TIME)
            && connection.server.awaits_client()
    }

    /// Frees a part of the memory of a connection by ending its largest calls, or else evicts it. The caller must release
    /// the aborted calls.
    pub(crate) fn shrink(&mut self, conn: ConnId, connection: &mut ServedConnection) {
        let held_bytes = connection.share.memory_bytes;
        let target_bytes = held_bytes - held_bytes.div_ceil(SHRINK_DIVISOR);
        match &mut connection.server {
            Transport::Http2(server) => {
                let status = Status::new(Code::ResourceExhausted, LIMIT_MESSAGE);
                self.evictions_left -= server.abort_largest_calls(target_bytes, self.evictions_left, &status);
                if self.evictions_left == 0 {
                    return;
                }
            }
            // A contender must learn whether it has created its key. The writes in flight have their own limit.
            Transport::Local(step, _) if connection.is_internal => step.uncharge_if_proposed(),
            Transport::Local(..) | Transport::Frontend(_) => {}
        }
        if connection.server.memory_bytes() > target_bytes {
            // The bytes are subtracted before the event loop closes the connection, so that no other client
            // suffers for them.
            self.release(conn, connection);
            connection.share.is_released = true;
            connection.server.evict();
            match connection.server {
                Transport::Local(..) => self.record_rejection(abuse::MEMORY_FULL_ALL, connection.remote),
                _ => self.evicted.push_back(conn),
            }
        }
    }

    /// Returns the client to which a connection is charged.
    #[inline]
    pub(super) fn client_of(&self, connection: &ServedConnection) -> Option<ClientId> {
        connection.share.client.map(|client| self.clients[client].id)
    }
}
