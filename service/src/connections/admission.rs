//! Applies the [limits](crate::limits) on time and memory to connections.
//!
//! Every call arrives on a connection: gRPC on an HTTP/2 connection, and HTTP requests, WebSockets and the
//! steps of locks on a local call. A connection belongs to one [client](ClientId), which [`Admission`] charges for it.
//!
//! The connection of a frontend thread and the member's own calls belong to no client. Forwarded calls are
//! charged on their frontend thread.

use core::net::SocketAddr;
use std::cmp::Reverse;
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
use super::uploads::{Uploads, silent_uploads};
use crate::config::Config;
use crate::ids::{ClientId, ConnId};
use crate::limits::clients::Clients;
use crate::limits::cpu::{CpuShares, InputTurn};
use crate::limits::large_responses::{LargeResponses, peak_bytes};
use crate::limits::memory::{Holder, MemoryAccount, SILENCE_TIME};

/// The message of a call that is ended to free memory.
const LIMIT_MESSAGE: &str = "etcdserver: clients hold too much memory, and this client holds the most; \
    reduce its watchers and concurrent requests, or give the member more memory (see \
    --kontiki-client-memory-bytes); a write may still take effect";

/// The message of a call that is ended to free memory because its upload is silent.
const SILENT_MESSAGE: &str = "etcdserver: clients hold too much memory, and the rest of this request has not \
    arrived; retry it";

/// The memory of this many of the newest scrapes of a thread does not count towards the limit, so they are never ended.
/// Older ones count, because a client could otherwise leave any number unread. A scrape over HTTP/2 takes two places.
const EXEMPT_SCRAPES_MAX: usize = 16;

/// The HTTP/2 connection of a scrape is exempt only while it holds at most this many bytes, as one that does nothing else.
const EXEMPT_CONNECTION_BYTES_MAX: usize = 256 << 10;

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

/// The connections that must give up memory next.
#[derive(Debug)]
pub(crate) enum Victims {
    /// A connection that must [end silent uploads](Admission::end_silent_uploads).
    Silent(ConnId),
    /// Connections of the largest client, which must [shrink](Admission::shrink).
    Largest(Vec<ConnId>),
}

impl Victims {
    pub(crate) fn conns(&self) -> &[ConnId] {
        match self {
            Victims::Silent(conn) => std::slice::from_ref(conn),
            Victims::Largest(conns) => conns,
        }
    }
}

/// The shares of the clients of one thread.
#[derive(Debug)]
pub struct Admission {
    clients: Clients,
    memory: MemoryAccount,
    pub(crate) cpu: CpuShares,
    large_responses: LargeResponses,
    uploads: Uploads,
    /// The exempt scrapes with their memory in bytes, oldest first.
    exempt_scrapes: VecDeque<(ConnId, usize)>,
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
        let memory = MemoryAccount::new(Arc::clone(&config.client_memory));
        Admission {
            clients: Clients::default(),
            cpu: CpuShares::new(config.input_units),
            large_responses: LargeResponses::new(
                Arc::clone(&config.client_memory.large_responses),
                memory.thread(),
            ),
            memory,
            uploads: Uploads::default(),
            exempt_scrapes: VecDeque::new(),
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
        self.memory.bytes() + self.exempt_scrapes.iter().map(|(_, bytes)| bytes).sum::<usize>()
    }

    /// Returns the memory of this thread's silent uploads in bytes.
    pub(super) fn silent_upload_bytes(&self) -> usize {
        self.uploads.silent_bytes()
    }

    /// Returns when the next iteration is needed, even if nothing happens. This leaves out the shares of time.
    #[inline]
    pub(crate) fn next_wakeup(&self) -> Wakeup {
        self.large_responses
            .next_wakeup(self.now)
            .or_now(!self.resumed.is_empty() || self.evictions_left == 0)
    }

    /// Returns whether there are uploads, of whose silence the other threads must learn.
    pub(crate) fn needs_ticks(&self) -> bool {
        !self.uploads.is_empty()
    }

    /// Begins an event-loop iteration. If `is_congested` is set, the clients get no new shares of its time.
    #[inline]
    pub(super) fn begin_iteration(&mut self, now: Instant, is_congested: bool, table: &mut Table) {
        self.now = now;
        self.evictions_left = EVICTED_CALLS_MAX;
        if !is_congested {
            self.cpu.begin_iteration();
        }
        if !self.uploads.is_empty() {
            self.check_uploads(table);
        }
        while self.exempt_scrapes.len() > EXEMPT_SCRAPES_MAX
            && let Some((conn, _)) = self.exempt_scrapes.pop_front()
        {
            let connection = &mut table[conn.0];
            connection.share.is_exempt = false;
            self.account(conn, connection);
        }
    }

    fn check_uploads(&mut self, table: &mut Table) {
        self.uploads.check(self.now, table);
        self.memory.report_silent(self.uploads.silent_bytes());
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
    pub(super) fn begin_input(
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
        if connection.share.input != Input::Open {
            connection.share.resumed_at = Some(now);
        }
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
        self.uploads.update(conn, connection);
        let unanswered_bytes = match &connection.server {
            Transport::Http2(server) => server.unanswered_bytes(),
            Transport::Local(..) => return self.account_local(conn, connection),
            Transport::Frontend(_) => return,
        };
        let bytes = connection.server.memory_bytes();
        let counted_bytes = self.counted_bytes(conn, connection, bytes, EXEMPT_CONNECTION_BYTES_MAX);
        self.record(connection, counted_bytes, unanswered_bytes);
        if connection.share.input == Input::AwaitsAnswers && !self.must_answer_first(connection) {
            connection.share.input = Input::Open;
            self.pause(conn, connection, TURN_UNITS_MIN);
        }
    }

    /// Makes a connection the newest of the exempt scrapes.
    pub(super) fn exempt_scrape(&mut self, conn: ConnId, connection: &mut ServedConnection) {
        if std::mem::replace(&mut connection.share.is_exempt, !connection.share.is_released) {
            self.exempt_scrapes.retain(|(scrape, _)| *scrape != conn);
        }
        if connection.share.is_exempt {
            self.exempt_scrapes.push_back((conn, 0));
        }
    }

    /// Returns the part of the `bytes` of a connection that counts towards the limit. That is nothing for an exempt
    /// scrape that holds at most `exempt_bytes_max`.
    #[inline]
    fn counted_bytes(
        &mut self,
        conn: ConnId,
        connection: &ServedConnection,
        bytes: usize,
        exempt_bytes_max: usize,
    ) -> usize {
        if !connection.share.is_exempt {
            return bytes;
        }
        let exempt_bytes = if bytes <= exempt_bytes_max { bytes } else { 0 };
        let entry = self.exempt_scrapes.iter_mut().rfind(|(scrape, _)| *scrape == conn);
        entry.expect("an exempt scrape is in the list").1 = exempt_bytes;
        bytes - exempt_bytes
    }

    /// Charges the memory of a local call, and records the stage of its large response. A new one is allowed or made to
    /// wait.
    fn account_local(&mut self, conn: ConnId, connection: &mut ServedConnection) {
        let Some(client) = self.client_of(connection) else { return };
        let bytes = connection.server.memory_bytes();
        let ServedConnection { server: Transport::Local(server, _), share, .. } = connection else { return };
        let (is_scrape, is_converted) = (server.take_scrape_mark(), server.awaits_reader());
        let (stage, active_at) = (server.large_response(), share.active_at.unwrap_or(self.now));
        if is_scrape {
            self.exempt_scrape(conn, connection);
        }
        // Other threads must see the charge before its reservation is lowered.
        let counted_bytes = self.counted_bytes(conn, connection, bytes, usize::MAX);
        self.record(connection, counted_bytes, 0);
        let share = &mut connection.share;
        match stage {
            Some(LargeResponse::Building { is_streamed }) => {
                share.has_large_response = true;
                self.large_responses.on_building(self.now, conn, bytes, is_streamed);
            }
            Some(LargeResponse::Sending) => {
                share.has_large_response = true;
                self.large_responses.on_sending(active_at, conn, bytes, is_converted);
            }
            _ if std::mem::take(&mut share.has_large_response) => self.large_responses.remove(conn),
            _ => {}
        }
        if let Some(LargeResponse::Delayed { len, pair_count }) = stage
            && !share.awaits_memory
        {
            let peak_bytes = peak_bytes(len, pair_count);
            if self.large_responses.start(self.now, client, conn, peak_bytes, || self.memory.free()) {
                self.allow_response(conn, connection, false);
            } else {
                share.awaits_memory = true;
            }
        }
    }

    /// Lets the large responses be built that need not wait any longer.
    #[inline]
    pub(super) fn allow_large_responses(&mut self, table: &mut Table) {
        while self.large_responses.has_waiting() {
            let is_open = |conn| is_charged(table, conn);
            let Some(conn) = self.large_responses.pop(self.now, is_open, || self.memory.free()) else {
                break;
            };
            self.allow_response(conn, &mut table[conn.0], true);
        }
    }

    fn allow_response(&mut self, conn: ConnId, connection: &mut ServedConnection, has_waited: bool) {
        let Transport::Local(server, _) = &mut connection.server else {
            unreachable!("only the response of a local call is delayed")
        };
        server.allow_response(has_waited);
        connection.share.awaits_memory = false;
        connection.share.has_large_response = true;
        self.account(conn, connection);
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
        if std::mem::take(&mut connection.share.has_large_response) {
            self.large_responses.remove(conn);
        }
        if std::mem::take(&mut connection.share.is_exempt) {
            self.exempt_scrapes.retain(|(scrape, _)| *scrape != conn);
        }
    }

    /// If the memory limit is exceeded and this thread must act, returns the connections that must give up memory next.
    #[inline]
    pub(super) fn choose_victims(&mut self, table: &mut Table) -> Option<Victims> {
        if !self.memory.is_exceeded() || self.evictions_left == 0 {
            return None;
        }
        seeded!(IgnoreMemoryLimit, return None);
        self.check_uploads(table);
        let silent = std::iter::from_fn(|| self.uploads.pop_silent()).find(|conn| is_charged(table, *conn));
        if let Some(conn) = silent {
            return Some(Victims::Silent(conn));
        }
        self.memory.report_silent(0);
        let largest =
            self.memory.choose_client(self.clients.iter().map(|client| (client.id, &client.memory)))?;
        let holders = table.iter().filter(|(_, connection)| connection.share.memory_bytes > 0);
        let holders = holders.filter_map(|(id, connection)| {
            let bytes = connection.share.memory_bytes;
            seeded!(ShrinkAnyConnection, return Some(Holder { is_silent: false, bytes: usize::MAX, id }));
            seeded!(ShrinkLargestConnection, return Some(Holder { is_silent: false, bytes, id }));
            (self.client_of(connection) == Some(largest)).then(|| Holder {
                is_silent: self.is_unread(connection),
                bytes,
                id,
            })
        });
        let victims = self.memory.choose_victims(holders);
        assert!(!victims.is_empty(), "{largest:?} holds memory, but none of its connections does");
        Some(Victims::Largest(victims.into_iter().map(ConnId).collect()))
    }

    /// Returns whether a connection holds a JSON response that its client has stopped reading.
    fn is_unread(&self, connection: &ServedConnection) -> bool {
        let share = &connection.share;
        share.input == Input::Open
            && share.active_at.is_some_and(|at| self.now >= at + SILENCE_TIME)
            && matches!(&connection.server, Transport::Local(server, _) if server.awaits_reader())
    }

    /// Frees a part of the memory of a connection by ending the uploads that have been silent for the longest time. The
    /// caller must release the aborted calls.
    pub(crate) fn end_silent_uploads(&mut self, conn: ConnId, connection: &mut ServedConnection) {
        let mut uploads = silent_uploads(self.now, connection);
        uploads.sort_by_key(|(since, ..)| Reverse(*since));
        if let Transport::Http2(server) = &mut connection.server {
            let status = Status::new(Code::ResourceExhausted, SILENT_MESSAGE);
            let mut wanted_bytes = connection.share.memory_bytes.div_ceil(SHRINK_DIVISOR);
            while wanted_bytes > 0
                && self.evictions_left > 0
                && let Some((_, bytes, call)) = uploads.pop()
            {
                server.abort_upload(call, &status);
                wanted_bytes = wanted_bytes.saturating_sub(bytes);
                self.evictions_left -= 1;
            }
        } else if uploads.pop().is_some() {
            self.evict(conn, connection);
        }
        // Other threads must see that the memory is free before they stop counting on it.
        self.account(conn, connection);
        if let Some(&(since, ..)) = uploads.last() {
            self.uploads.push_silent(conn, since, uploads.iter().map(|(_, bytes, _)| bytes).sum());
        }
        self.memory.report_silent(self.uploads.silent_bytes());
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
            self.evict(conn, connection);
        }
    }

    /// Ends all calls of a connection.
    fn evict(&mut self, conn: ConnId, connection: &mut ServedConnection) {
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

    /// Returns the client to which a connection is charged.
    #[inline]
    pub(super) fn client_of(&self, connection: &ServedConnection) -> Option<ClientId> {
        connection.share.client.map(|client| self.clients[client].id)
    }
}

/// Returns whether a connection has been neither closed nor evicted.
fn is_charged(table: &Table, conn: ConnId) -> bool {
    table.get(conn.0).is_some_and(|connection| !connection.share.is_released)
}
