//! Shares the memory for large requests between clients, by deciding which gets flow-control credit.
//!
//! A request that does not arrive in one frame needs a *reservation* for its whole length, which lasts until
//! its response begins (see [`manage_credit`](net::h2::Connection::manage_credit)). A quarter of the memory
//! limit is divided equally among the threads for this purpose. One client may reserve half of its thread's
//! pool, and one connection half of that. Each limit may be exceeded by one request, so that a request of any
//! size can be received. The threads take turns at exceeding their pools, because a small limit has no room for one
//! large request on each. Further requests wait on their client's host, and the clients take turns as reservations end.
//!
//! Slow uploads and slow commits can keep the pool full for a long time. A client may therefore always reserve an
//! *equal part*: the size of the pool divided by one more than the number of clients that have reservations.
//!
//! The requests of a [deadlocked](super::deadlocks) connection cannot wait for each other. It *borrows* reservations
//! from the quarter of the limit by which the threads may exceed their pools, until its client has half of all pools
//! together. They take no room in the pool, so other connections keep their turns.

use std::time::{Duration, Instant};

use net::h2::{CreditRequest, THROTTLED_WINDOW_BYTES};
use storage::sched::Wakeup;

use super::clients::{Client, Clients};
use crate::connections::connection::{Connection, Remedy, Share, Table};
use crate::ids::{ClientId, ConnId};
use crate::limits::fair_queue::FairQueue;
use crate::limits::memory::MemoryAccount;

/// The most that one connection may reserve, in bytes. It is well below the limit on a connection's memory.
const CONNECTION_BYTES_MAX: usize = 16 << 20;

/// The part of a connection's memory limit that borrowing leaves for its other calls, in bytes.
const CONNECTION_HEADROOM_BYTES: usize = 4 << 20;

/// If the pool has had no room for this long, one waiting client that has no reservation gets one beyond it.
const FULL_TIME_MAX: Duration = Duration::from_secs(1);

/// How often a thread that waits to exceed its pool looks whether the other threads have made room.
const EXCESS_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The reservations of one thread, and the connections that wait for one.
#[derive(Debug, Default)]
pub(super) struct CreditPool {
    reserved_bytes: usize,
    borrowed_bytes: usize,
    /// The number of clients that have reservations.
    holders: usize,
    /// The connections that need credit. Some of them may have closed, or no longer need it.
    waiting: FairQueue<ConnId>,
    /// Whether anything has changed since no waiting connection could be granted credit.
    has_changed: bool,
    /// The time since which connections have been waiting without any grant from the pool.
    full_since: Option<Instant>,
    /// Whether that has lasted for [`FULL_TIME_MAX`], and no reservation has been granted beyond the pool since.
    is_overdue: bool,
    /// The client for which this thread waits in the line of [`MemoryAccount::try_exceed`].
    exceeding: Option<ClientId>,
}

impl CreditPool {
    /// Returns whether any connection may be waiting for credit.
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns whether [`CreditPool::next_turn`] may succeed.
    pub(super) fn may_grant(&self) -> bool {
        self.has_changed && self.has_waiting()
    }

    /// Returns when to look again at what other threads have reserved.
    pub(super) fn next_wakeup(&self, now: Instant) -> Wakeup {
        self.exceeding.map_or(Wakeup::Never, |_| Wakeup::At(now + EXCESS_POLL_INTERVAL))
    }

    /// Returns the reservations of a connection that count, whether borrowed or not, in bytes.
    pub(super) fn bytes_of(connection: &Connection) -> usize {
        if connection.share.is_stalled() { 0 } else { connection.server.credit_use().reserved_bytes }
    }

    /// Records that the connection with `share` now has reservations of `bytes` bytes.
    pub(super) fn record(
        &mut self,
        share: &mut Share,
        client: &mut Client,
        bytes: usize,
        memory: &mut MemoryAccount,
    ) {
        let borrowed = share.borrowed_bytes.min(bytes);
        let bytes = bytes - borrowed;
        let old_borrowed = std::mem::replace(&mut share.counted_borrowed_bytes, borrowed);
        let old = std::mem::replace(&mut share.reserved_bytes, bytes);
        if (old, old_borrowed) != (bytes, borrowed) {
            assert!(
                old <= client.reserved_bytes && client.reserved_bytes <= self.reserved_bytes,
                "{old} bytes of {client:?}"
            );
            self.holders -= usize::from(client.reserved_bytes > 0);
            client.reserved_bytes = client.reserved_bytes - old + bytes;
            self.holders += usize::from(client.reserved_bytes > 0);
            self.reserved_bytes = self.reserved_bytes - old + bytes;
            self.has_changed |= bytes < old;
            client.borrowed_bytes = client.borrowed_bytes - old_borrowed + borrowed;
            self.borrowed_bytes = self.borrowed_bytes - old_borrowed + borrowed;
            memory.set_excess(self.reserved_bytes.saturating_sub(pool_bytes(memory)) + self.borrowed_bytes);
        }
    }

    /// Applies a connection's [`Remedy`] to its waiting requests. Returns whether it must be polled again.
    pub(super) fn apply_remedy(
        &mut self,
        connection: &mut Connection,
        client: &mut Client,
        memory: &mut MemoryAccount,
    ) -> bool {
        let (remedy, limit_bytes) = (connection.share.deadlock.remedy, memory.limit_bytes());
        let mut has_message = false;
        while remedy != Remedy::Wait
            && let Some(request) = connection.server.next_credit_request()
        {
            let counted_bytes = CreditPool::bytes_of(connection);
            self.record(&mut connection.share, client, counted_bytes, memory);
            let server = connection.server.http2().expect("only an HTTP/2 connection can be deadlocked");
            let bytes = request.message_bytes + server.credit_use().reserved_bytes - counted_bytes;
            if request.message_bytes + CONNECTION_HEADROOM_BYTES <= server.http().unpromised_bytes()
                && client.reserved_bytes + client.borrowed_bytes + bytes <= limit_bytes / 8
                && memory.total_excess() + bytes <= limit_bytes / 4
                && memory.used_bytes() + bytes <= limit_bytes / 4 * 3
            {
                connection.share.borrowed_bytes += request.message_bytes;
                has_message |= server.grant_credit(true);
            } else if remedy == Remedy::BorrowOrRefuse {
                server.refuse_credit();
            } else {
                break;
            }
        }
        has_message
    }

    /// Grants the credit that a connection's input has asked for if that is within its client's equal part or
    /// overtakes no client. Otherwise it throttles the connection. Returns whether a complete message has been
    /// granted credit, for which the connection must be polled again.
    #[inline]
    pub(super) fn on_input(
        &mut self,
        now: Instant,
        connection: &mut Connection,
        clients: &mut Clients,
        memory: &mut MemoryAccount,
    ) -> bool {
        let Some(client) = connection.share.client.map(|client| &mut clients[client]) else { return false };
        let (mut is_waiting, mut has_message) = (false, false);
        while !is_waiting && let Some(request) = connection.server.next_credit_request() {
            let reserved_bytes = CreditPool::bytes_of(connection);
            self.record(&mut connection.share, client, reserved_bytes, memory);
            is_waiting = connection.share.is_stalled()
                || reserved_bytes >= connection_bytes_max(memory)
                || !self.is_due_at_once(client, request.message_bytes, memory);
            has_message |= !is_waiting && connection.server.grant_credit(false);
        }
        has_message |= is_waiting && self.apply_remedy(connection, client, memory);
        let Some(server) = connection.server.http2() else { return false };
        // Requests that fit in one frame need no reservation until the connection is throttled.
        let holds_much = server.http().held_bytes() > (memory.limit_bytes() / 16).min(CONNECTION_BYTES_MAX)
            || client.memory.held() > memory.limit_bytes() / 4;
        if is_waiting || holds_much {
            let http = server.http();
            http.throttle(now);
            // Until the client has seen that, it may fill the old windows. If memory is short, what it has
            // already sent stays in the socket.
            connection.share.awaits_credit = is_waiting
                && http.window_slack() > 0
                && http.credit_use().reserved_bytes == 0
                && memory.is_short();
        }
        has_message
    }

    /// Returns whether the reservations of a stalled connection may count again without a wait.
    pub(super) fn may_readmit(
        &mut self,
        connection: &Connection,
        client: &Client,
        memory: &mut MemoryAccount,
    ) -> bool {
        self.is_due_at_once(client, connection.server.credit_use().reserved_bytes, memory)
    }

    /// Queues a connection of `client` if it needs credit. `stalls` is the number of stalls on this thread so far.
    /// Returns whether the connection's input has stopped waiting for credit.
    pub(super) fn update_queue(
        &mut self,
        conn: ConnId,
        connection: &mut Connection,
        client: ClientId,
        stalls: u64,
    ) -> bool {
        let (demand, has_credit) = (demand_of(connection), CreditPool::bytes_of(connection) > 0);
        let share = &mut connection.share;
        if let Some(demand) = demand
            && !share.is_credit_queued
        {
            (share.is_credit_queued, share.stalls_when_queued, self.has_changed) = (true, stalls, true);
            // What has been read already takes memory, so it is completed before another socket is read.
            let is_unread = share.awaits_credit && !share.is_stalled();
            match demand.received_bytes > 2 * THROTTLED_WINDOW_BYTES && !is_unread {
                true => self.waiting.push_front(client, conn),
                false => self.waiting.push(client, conn),
            }
        }
        (demand.is_none() || has_credit) && std::mem::take(&mut share.awaits_credit)
    }

    /// Notes whether the waiting connections have made progress. It is called in every iteration.
    #[inline]
    pub(super) fn begin_iteration(&mut self, now: Instant, memory: &MemoryAccount) {
        if self.waiting.is_empty() {
            (self.full_since, self.is_overdue) = (None, false);
            self.stop_exceeding(memory);
        } else if now >= *self.full_since.get_or_insert(now) + FULL_TIME_MAX {
            (self.full_since, self.is_overdue, self.has_changed) = (Some(now), true, true);
        }
        self.has_changed |= self.exceeding.is_some();
    }

    /// Returns the next waiting connection that may have credit. The caller must grant it and account the connection.
    #[inline]
    pub(super) fn next_turn(
        &mut self,
        table: &mut Table,
        clients: &mut Clients,
        memory: &mut MemoryAccount,
    ) -> Option<ConnId> {
        if !self.may_grant() {
            return None;
        }
        let (mut skipped, mut keeps_place) = (0, false);
        while skipped < self.waiting.client_count()
            && let Some((id, &conn)) = self.waiting.peek()
        {
            let Some(connection) = table.get_mut(conn.0).filter(|connection| !connection.share.is_evicted)
            else {
                self.waiting.take();
                continue;
            };
            assert!(connection.share.is_credit_queued, "{conn:?} did not wait for credit");
            connection.share.reserved_bytes_max = connection_bytes_max(memory);
            let (Some(demand), Some(client)) = (demand_of(connection), clients.find(id)) else {
                connection.share.is_credit_queued = false;
                self.waiting.take();
                continue;
            };
            if self.take_turn(client, demand.message_bytes, memory) {
                connection.share.is_credit_queued = false;
                if self.exceeding == Some(id) {
                    self.stop_exceeding(memory);
                }
                return self.waiting.pop();
            }
            keeps_place |= self.exceeding == Some(id) && self.has_room(client, memory);
            self.waiting.end_turn(id);
            skipped += 1;
        }
        // If the place is given up, another client may want it.
        (self.has_changed, self.is_overdue) = (!keeps_place && self.stop_exceeding(memory), false);
        None
    }

    /// Returns whether the client whose turn it is may reserve `bytes` more bytes.
    fn take_turn(&mut self, client: &Client, bytes: usize, memory: &mut MemoryAccount) -> bool {
        if self.has_room(client, memory) && self.fits(client.id, bytes, memory) {
            self.full_since = None;
            return true;
        }
        let quarter = memory.limit_bytes() / 4;
        self.is_within_equal_part(client, bytes, memory)
            || self.is_overdue
                && client.reserved_bytes == 0
                && memory.used_bytes() + bytes <= 3 * quarter
                && memory.total_excess() + bytes <= 2 * quarter
                && std::mem::take(&mut self.is_overdue)
    }

    /// Returns whether a client may reserve `bytes` more bytes without joining the queue.
    fn is_due_at_once(&mut self, client: &Client, bytes: usize, memory: &mut MemoryAccount) -> bool {
        !self.waiting.contains(client.id)
            && (self.is_within_equal_part(client, bytes, memory)
                || !self.may_grant() && self.has_room(client, memory) && self.fits(client.id, bytes, memory))
    }

    /// Returns whether `bytes` more bytes fit in the pool, or this thread may exceed it by that much. If not, the
    /// thread waits for that on behalf of one client at a time, so that smaller requests cannot take its place.
    fn fits(&mut self, client: ClientId, bytes: usize, memory: &mut MemoryAccount) -> bool {
        let excess_bytes = (self.reserved_bytes + bytes).saturating_sub(pool_bytes(memory));
        if excess_bytes == 0 || self.exceeding.is_some_and(|other| other != client) {
            return excess_bytes == 0;
        }
        self.exceeding = (!memory.try_exceed(excess_bytes + self.borrowed_bytes)).then_some(client);
        self.exceeding.is_none()
    }

    /// Stops waiting to exceed the pool, and returns whether the thread was waiting.
    #[inline]
    fn stop_exceeding(&mut self, memory: &MemoryAccount) -> bool {
        self.exceeding.take().inspect(|_| memory.stop_waiting()).is_some()
    }

    fn is_within_equal_part(&self, client: &Client, bytes: usize, memory: &MemoryAccount) -> bool {
        let part_bytes = pool_bytes(memory) / (self.holders + 1).max(2);
        client.reserved_bytes + bytes <= part_bytes.min(2 * connection_bytes_max(memory))
    }

    fn has_room(&self, client: &Client, memory: &MemoryAccount) -> bool {
        self.reserved_bytes < pool_bytes(memory) && client.reserved_bytes < 2 * connection_bytes_max(memory)
    }
}

/// Returns what a connection would add to the pool in its next turn, or `None` if it needs no turn. A stalled
/// connection also brings the reservations that it already has.
fn demand_of(connection: &mut Connection) -> Option<CreditRequest> {
    let (reserved_bytes, share) = (connection.server.credit_use().reserved_bytes, &connection.share);
    if share.is_stalled() && share.awaits_credit {
        return Some(CreditRequest { message_bytes: reserved_bytes, received_bytes: reserved_bytes });
    }
    let request =
        connection.server.next_credit_request().filter(|_| reserved_bytes < share.reserved_bytes_max)?;
    let uncounted_bytes = if share.is_stalled() { reserved_bytes } else { 0 };
    Some(CreditRequest { message_bytes: request.message_bytes + uncounted_bytes, ..request })
}

fn pool_bytes(memory: &MemoryAccount) -> usize {
    (memory.limit_bytes() / 4 / memory.threads()).max(4)
}

fn connection_bytes_max(memory: &MemoryAccount) -> usize {
    (pool_bytes(memory) / 4).min(CONNECTION_BYTES_MAX)
}
