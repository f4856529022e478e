//! Shares the memory for large requests between clients, by deciding which gets flow-control credit.
//!
//! A request that does not arrive in one frame needs a *reservation* for its whole length, which lasts until
//! its response begins (see [`manage_credit`](net::h2::Connection::manage_credit)). A quarter of the memory
//! limit is divided equally among the threads for this purpose. One client may reserve half of its thread's
//! pool, and one connection half of that. Each limit may be exceeded by one request, so that a request of any
//! size can be received. Further requests wait on their client's host, and the clients take turns as
//! reservations end.
//!
//! Slow uploads can keep the pool full for a long time. A client may therefore always reserve an *equal
//! part*: the size of the pool divided by one more than the number of clients that have reservations.

use std::time::{Duration, Instant};

use super::clients::{Client, Clients};
use crate::connections::connection::{Connection, Share, Table};
use crate::fair_queue::FairQueue;
use crate::ids::ConnId;
use crate::memory::MemoryAccount;

/// The most that one connection may reserve, in bytes. It is well below the limit on a connection's memory.
const CONNECTION_BYTES_MAX: usize = 16 << 20;

/// If the pool has had no room for this long, each waiting client may get one reservation beyond it. Requests
/// that reserve memory and then stall can therefore not shut out those that are larger than an equal part.
const STALL_TIME: Duration = Duration::from_secs(1);

/// The reservations of one thread, and the connections that wait for one.
#[derive(Debug)]
pub(super) struct CreditPool {
    /// The memory limit of all threads together, in bytes.
    limit_bytes: usize,
    reserved_bytes: usize,
    /// The number of clients that have reservations.
    holders: usize,
    /// The connections that need credit. Some of them may have closed, or no longer need it.
    waiting: FairQueue<ConnId>,
    /// Whether anything has changed since no waiting connection could be granted credit.
    has_changed: bool,
    /// The time since which connections have been waiting without any grant from the pool.
    stalled_since: Option<Instant>,
    /// After that has lasted for [`STALL_TIME`], the number of waiting clients that have yet to be
    /// considered.
    stall_turns: usize,
}

impl CreditPool {
    pub(super) fn new(limit_bytes: usize) -> CreditPool {
        CreditPool {
            limit_bytes,
            reserved_bytes: 0,
            holders: 0,
            waiting: FairQueue::default(),
            has_changed: false,
            stalled_since: None,
            stall_turns: 0,
        }
    }

    /// Returns whether [`CreditPool::grant_next`] may succeed.
    pub(super) fn may_grant(&self) -> bool {
        self.has_changed && !self.waiting.is_empty()
    }

    /// Records that the connection with `share` now has reservations of `bytes` bytes.
    #[inline]
    pub(super) fn record(&mut self, share: &mut Share, client: &mut Client, bytes: usize) {
        let old = std::mem::replace(&mut share.reserved_bytes, bytes);
        if old != bytes {
            assert!(
                old <= client.reserved_bytes && client.reserved_bytes <= self.reserved_bytes,
                "{old} bytes of {client:?}"
            );
            self.holders -= usize::from(client.reserved_bytes > 0);
            client.reserved_bytes = client.reserved_bytes - old + bytes;
            self.holders += usize::from(client.reserved_bytes > 0);
            self.reserved_bytes = self.reserved_bytes - old + bytes;
            self.has_changed |= bytes < old;
        }
    }

    /// Grants the credit that a connection's input has asked for if that is within its client's equal part or
    /// overtakes no client. Otherwise it throttles the connection.
    #[inline]
    pub(super) fn on_input(
        &mut self,
        now: Instant,
        connection: &mut Connection,
        clients: &mut Clients,
        memory: &MemoryAccount,
    ) {
        let Some(client) = connection.share.client.map(|client| &mut clients[client]) else { return };
        let mut is_waiting = false;
        while !is_waiting && let Some(request) = connection.server.next_credit_request() {
            self.record(&mut connection.share, client, connection.server.reserved_bytes());
            let is_due = self.is_within_equal_part(client, request.message_bytes, memory)
                || !self.may_grant() && self.has_room(client, memory);
            is_waiting = !is_due
                || self.waiting.contains(client.id)
                || connection.share.reserved_bytes >= self.connection_bytes_max(memory);
            if !is_waiting {
                connection.server.grant_credit(false);
            }
        }
        let Some(server) = connection.server.http2() else { return };
        // Requests that fit in one frame need no reservation until the connection is throttled.
        let holds_much = server.http().held_bytes() > (self.limit_bytes / 16).min(CONNECTION_BYTES_MAX)
            || client.memory.held() > self.limit_bytes / 4;
        if is_waiting || holds_much {
            let http = server.http();
            http.throttle(now);
            // Until the client has seen that, it may fill the old windows. If memory is short, what it has
            // already sent stays in the socket.
            connection.share.awaits_credit = is_waiting
                && http.window_slack() > 0
                && http.reserved_bytes() == 0
                && memory.used_bytes() > self.limit_bytes / 4;
        }
    }

    /// Queues a connection if it needs credit. Returns whether its input has stopped waiting for credit.
    #[inline]
    pub(super) fn update_queue(
        &mut self,
        conn: ConnId,
        connection: &mut Connection,
        clients: &Clients,
    ) -> bool {
        let (request, share) = (connection.server.next_credit_request(), &mut connection.share);
        if let (Some(request), Some(client)) = (request, share.client)
            && !share.is_credit_queued
            && share.reserved_bytes < share.reserved_bytes_max
        {
            (share.is_credit_queued, self.has_changed) = (true, true);
            // What arrived before the connection was throttled already takes memory, so it is completed
            // first.
            match request.received_bytes > 2 * net::h2::THROTTLED_WINDOW_BYTES {
                true => self.waiting.push_front(clients[client].id, conn),
                false => self.waiting.push(clients[client].id, conn),
            }
        }
        (request.is_none() || share.reserved_bytes > 0) && std::mem::take(&mut share.awaits_credit)
    }

    /// Notes whether the waiting connections have made progress. It is called in every iteration.
    #[inline]
    pub(super) fn check_progress(&mut self, now: Instant) {
        if self.waiting.is_empty() {
            (self.stalled_since, self.stall_turns) = (None, 0);
        } else if now >= *self.stalled_since.get_or_insert(now) + STALL_TIME {
            (self.stalled_since, self.has_changed) = (Some(now), true);
            self.stall_turns = self.waiting.client_count();
        }
    }

    /// Grants credit to the next waiting connection that may have some, and returns that connection.
    #[inline]
    pub(super) fn grant_next(
        &mut self,
        table: &mut Table,
        clients: &mut Clients,
        memory: &MemoryAccount,
    ) -> Option<ConnId> {
        if !self.may_grant() {
            return None;
        }
        let mut skipped = 0;
        while skipped < self.waiting.client_count()
            && let Some((id, &conn)) = self.waiting.peek()
        {
            let Some(connection) = table.get_mut(conn.0) else {
                self.waiting.take();
                continue;
            };
            assert!(connection.share.is_credit_queued, "{conn:?} did not wait for credit");
            connection.share.reserved_bytes_max = self.connection_bytes_max(memory);
            let is_full = connection.share.reserved_bytes >= connection.share.reserved_bytes_max;
            if let Some(request) = connection.server.next_credit_request().filter(|_| !is_full) {
                let is_due = self.take_turn(clients.find(id).as_deref(), request.message_bytes, memory);
                if !is_due {
                    self.waiting.end_turn(id);
                    skipped += 1;
                    continue;
                }
                connection.server.grant_credit(true);
                self.waiting.pop();
            } else {
                self.waiting.take();
            }
            connection.share.is_credit_queued = false;
            return Some(conn);
        }
        (self.has_changed, self.stall_turns) = (false, 0);
        None
    }

    /// Returns whether the client whose turn it is may reserve `bytes` more bytes.
    fn take_turn(&mut self, client: Option<&Client>, bytes: usize, memory: &MemoryAccount) -> bool {
        let is_stalled = self.stall_turns > 0;
        self.stall_turns -= usize::from(is_stalled);
        let Some(client) = client.filter(|client| !self.has_room(client, memory)) else {
            self.stalled_since = None;
            return true;
        };
        // Reservations take no memory until their requests arrive, so stalled ones leave room for more.
        let has_spare_memory =
            memory.used_bytes() < self.limit_bytes / 4 && client.reserved_bytes < 2 * self.pool_bytes(memory);
        self.is_within_equal_part(client, bytes, memory)
            || is_stalled && (client.reserved_bytes == 0 || has_spare_memory)
    }

    fn is_within_equal_part(&self, client: &Client, bytes: usize, memory: &MemoryAccount) -> bool {
        let part_bytes = self.pool_bytes(memory) / (self.holders + 1).max(2);
        client.reserved_bytes + bytes <= part_bytes.min(2 * self.connection_bytes_max(memory))
    }

    fn pool_bytes(&self, memory: &MemoryAccount) -> usize {
        (self.limit_bytes / 4 / memory.threads()).max(4)
    }

    fn connection_bytes_max(&self, memory: &MemoryAccount) -> usize {
        (self.pool_bytes(memory) / 4).min(CONNECTION_BYTES_MAX)
    }

    fn has_room(&self, client: &Client, memory: &MemoryAccount) -> bool {
        self.reserved_bytes < self.pool_bytes(memory)
            && client.reserved_bytes < 2 * self.connection_bytes_max(memory)
    }
}
