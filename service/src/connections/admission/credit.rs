//! Shares the memory for large requests between clients, by deciding which gets flow-control credit.
//!
//! A request that does not arrive in one frame needs a *reservation* for its whole length, which lasts until its
//! response begins (see [`manage_credit`](net::h2::Connection::manage_credit)). A quarter of the memory limit is
//! divided equally among the threads for this purpose. One client may reserve half of its thread's pool, and one
//! connection half of that. Each limit may be exceeded by one request, so that a request of any size can be
//! received. Further requests wait on their client's host, and the clients take turns as reservations end.

use std::time::{Duration, Instant};

use super::clients::{Client, Clients};
use crate::connections::connection::{Connection, Share, Table};
use crate::fair_queue::FairQueue;
use crate::ids::ConnId;
use crate::memory::MemoryAccount;

/// The most that one connection may reserve, in bytes. It is well below the limit on a connection's memory.
const CONNECTION_BYTES_MAX: usize = 16 << 20;

/// If no credit has been granted for this long, every waiting client without a reservation gets one. Clients
/// that reserve memory and then stall can therefore not shut the others out.
const STALL_TIME: Duration = Duration::from_secs(1);

/// The reservations of one thread, and the connections that wait for one.
#[derive(Debug)]
pub struct CreditPool {
    /// The memory limit of all threads together, in bytes.
    limit_bytes: usize,
    reserved_bytes: usize,
    /// The connections that need credit. Some of them may have closed, or no longer need it.
    waiting: FairQueue<ConnId>,
    /// Whether anything has changed since no waiting connection could be granted credit.
    has_changed: bool,
    /// The time since which connections have been waiting without any grant.
    stalled_since: Option<Instant>,
    /// Whether that has lasted for [`STALL_TIME`].
    is_stalled: bool,
}

impl CreditPool {
    pub fn new(limit_bytes: usize) -> CreditPool {
        CreditPool {
            limit_bytes,
            reserved_bytes: 0,
            waiting: FairQueue::default(),
            has_changed: false,
            stalled_since: None,
            is_stalled: false,
        }
    }

    /// Returns whether [`CreditPool::grant_next`] may succeed.
    pub fn may_grant(&self) -> bool {
        self.has_changed && !self.waiting.is_empty()
    }

    /// Records that the connection with `share` now has reservations of `bytes` bytes.
    #[inline]
    pub fn record(&mut self, share: &mut Share, client: &mut Client, bytes: usize) {
        let old = std::mem::replace(&mut share.reserved_bytes, bytes);
        if old != bytes {
            assert!(
                old <= client.reserved_bytes && client.reserved_bytes <= self.reserved_bytes,
                "{old} bytes of {client:?}"
            );
            client.reserved_bytes = client.reserved_bytes - old + bytes;
            self.reserved_bytes = self.reserved_bytes - old + bytes;
            self.has_changed |= bytes < old;
        }
    }

    /// Grants the credit that a connection's input has asked for if that overtakes no client, and otherwise
    /// throttles the connection.
    #[inline]
    pub fn on_input(
        &mut self,
        now: Instant,
        connection: &mut Connection,
        clients: &mut Clients,
        memory: &MemoryAccount,
    ) {
        let Some(client) = connection.share.client.map(|client| &mut clients[client]) else { return };
        let mut is_waiting = false;
        while !is_waiting && connection.server.received_of_next_request().is_some() {
            self.record(&mut connection.share, client, connection.server.reserved_bytes());
            is_waiting = self.may_grant()
                || self.waiting.contains(client.id)
                || !self.has_room(client, memory)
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
    pub fn update_queue(&mut self, conn: ConnId, connection: &mut Connection, clients: &Clients) -> bool {
        let (received, share) = (connection.server.received_of_next_request(), &mut connection.share);
        if let (Some(received), Some(client)) = (received, share.client)
            && !share.is_credit_queued
            && share.reserved_bytes < share.reserved_bytes_max
        {
            (share.is_credit_queued, self.has_changed) = (true, true);
            // What arrived before the connection was throttled already takes memory, so it is completed first.
            match received > 2 * net::h2::THROTTLED_WINDOW_BYTES {
                true => self.waiting.push_front(clients[client].id, conn),
                false => self.waiting.push(clients[client].id, conn),
            }
        }
        (received.is_none() || share.reserved_bytes > 0) && std::mem::take(&mut share.awaits_credit)
    }

    /// Notes whether the waiting connections have made progress. It is called in every iteration.
    #[inline]
    pub fn check_progress(&mut self, now: Instant) {
        if self.waiting.is_empty() {
            (self.stalled_since, self.is_stalled) = (None, false);
        } else if now >= *self.stalled_since.get_or_insert(now) + STALL_TIME {
            (self.stalled_since, self.is_stalled, self.has_changed) = (Some(now), true, true);
        }
    }

    /// Grants credit to the next waiting connection that may have some, and returns that connection.
    #[inline]
    pub fn grant_next(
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
            && (self.is_stalled || self.reserved_bytes < self.pool_bytes(memory))
            && let Some(id) = self.waiting.current()
        {
            let is_due = |client: &mut Client| {
                self.has_room(client, memory) || self.is_stalled && client.reserved_bytes == 0
            };
            if !clients.find(id).is_none_or(is_due) {
                self.waiting.end_turn(id);
                skipped += 1;
                continue;
            }
            let conn = self.waiting.pop()?;
            let Some(connection) = table.get_mut(conn.0) else { continue };
            assert!(
                std::mem::take(&mut connection.share.is_credit_queued),
                "{conn:?} did not wait for credit"
            );
            connection.share.reserved_bytes_max = self.connection_bytes_max(memory);
            if connection.share.reserved_bytes < connection.share.reserved_bytes_max {
                connection.server.grant_credit(true);
                self.stalled_since = None;
            }
            return Some(conn);
        }
        (self.has_changed, self.is_stalled) = (false, false);
        None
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
