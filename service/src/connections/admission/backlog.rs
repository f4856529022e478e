//! Stops reading from a client that has too many small writes waiting while memory is short.
//!
//! A request that arrives in one frame needs no credit, so flow control cannot keep a client from sending thousands.
//! While memory is short, such writes therefore count towards the *backlog* of their client until their responses
//! begin. So does the first frame of a large request whose connection is not read until it has credit. The clients that
//! have a backlog divide an eighth of the memory limit equally. Beyond its part, a client's further input stays in its
//! sockets, and its connections take turns as the backlog shrinks.
//!
//! A backlog shrinks without any input from the connections that wait here, so they cannot wait for ever.

use std::collections::VecDeque;

use net::h2::THROTTLED_WINDOW_BYTES;
use net::h2::abuse::STREAM_COST_BYTES;

use super::clients::{Client, Clients};
use crate::connections::connection::{BacklogWait, Connection, Share, Table};
use crate::ids::ConnId;
use crate::limits::fair_queue::FairQueue;
use crate::limits::memory::MemoryAccount;

/// The backlogs of all threads may take this fraction of the memory limit.
const LIMIT_DIVISOR: usize = 8;

/// The number of connections of one client that get a turn in one iteration.
const TURNS_PER_ITERATION: usize = 8;

/// The backlogs of the clients of one thread, and the connections that wait for them to shrink.
#[derive(Debug, Default)]
pub(super) struct Backlogs {
    /// The number of clients that have a backlog.
    holders: usize,
    /// The connections that wait. Some of them may have closed, or no longer wait.
    waiting: FairQueue<ConnId>,
    /// Whether a backlog has shrunk, or connections have had turns, since the queue was last served.
    has_changed: bool,
}

impl Backlogs {
    /// Returns whether [`Backlogs::resume`] may give a turn.
    pub(super) fn may_resume(&self) -> bool {
        self.has_changed && !self.waiting.is_empty()
    }

    /// Returns the part of its client's backlog that a connection has now, in bytes.
    pub(super) fn bytes_of(connection: &mut Connection) -> usize {
        let is_unread = connection.share.awaits_credit && !connection.share.is_stalled();
        let unread = connection.server.next_credit_request().filter(|_| is_unread);
        connection.server.credit_use().unanswered_bytes
            + unread.map_or(0, |request| STREAM_COST_BYTES + request.received_bytes)
    }

    /// Records that the connection with `share` now has a backlog of `bytes` bytes.
    pub(super) fn record(&mut self, share: &mut Share, client: &mut Client, bytes: usize) {
        let old = std::mem::replace(&mut share.backlog_bytes, bytes);
        self.holders -= usize::from(client.backlog_bytes > 0);
        client.backlog_bytes = client.backlog_bytes - old + bytes;
        self.holders += usize::from(client.backlog_bytes > 0);
        self.has_changed |= bytes < old;
    }

    /// Returns whether a connection may continue with `input_len` bytes of input. Otherwise it is made to wait.
    pub(super) fn admits(
        &mut self,
        conn: ConnId,
        connection: &mut Connection,
        input_len: usize,
        client: &Client,
        memory: &MemoryAccount,
    ) -> bool {
        // The client's other connections can still renew their leases, read and watch.
        let is_small =
            input_len == 0 || input_len <= THROTTLED_WINDOW_BYTES && connection.share.backlog_bytes == 0;
        if is_small
            || std::mem::take(&mut connection.share.backlog_wait) == BacklogWait::HasTurn
            || is_exempt(connection)
            || !self.is_full(client, memory)
        {
            return true;
        }
        connection.share.backlog_wait = BacklogWait::Waiting;
        if !std::mem::replace(&mut connection.share.is_backlog_queued, true) {
            self.waiting.push(client.id, conn);
        }
        false
    }

    /// Ends the wait of a connection that must be read so that its reservations can end. Returns whether it did.
    pub(super) fn resume_if_exempt(connection: &mut Connection) -> bool {
        let is_resumed = connection.share.backlog_wait == BacklogWait::Waiting && is_exempt(connection);
        if is_resumed {
            connection.share.backlog_wait = BacklogWait::NotWaiting;
        }
        is_resumed
    }

    /// Gives turns to the connections whose clients have room again, and appends them to `resumed`. It is called in
    /// every iteration.
    #[inline]
    pub(super) fn resume(
        &mut self,
        table: &mut Table,
        clients: &mut Clients,
        memory: &MemoryAccount,
        resumed: &mut VecDeque<ConnId>,
    ) {
        self.has_changed = false;
        for _ in 0..self.waiting.client_count() {
            let Some(id) = self.waiting.current() else { break };
            let is_full = clients.find(id).is_some_and(|client| self.is_full(client, memory));
            for _ in 0..if is_full { 0 } else { TURNS_PER_ITERATION } {
                let Some(conn) =
                    self.waiting.current().filter(|current| *current == id).and_then(|_| self.waiting.take())
                else {
                    break;
                };
                self.has_changed = true;
                let Some(connection) = table.get_mut(conn.0) else { continue };
                connection.share.is_backlog_queued = false;
                if connection.share.backlog_wait == BacklogWait::Waiting {
                    connection.share.backlog_wait = BacklogWait::HasTurn;
                    resumed.push_back(conn);
                }
            }
            self.waiting.end_turn(id);
        }
    }

    fn is_full(&self, client: &Client, memory: &MemoryAccount) -> bool {
        let bytes_max = memory.limit_bytes() / LIMIT_DIVISOR / memory.threads();
        memory.is_short() && client.backlog_bytes * self.holders > bytes_max
    }
}

/// Returns whether a connection has reservations, for which other requests may wait, and no backlog of its own.
fn is_exempt(connection: &Connection) -> bool {
    connection.share.backlog_bytes == 0 && connection.server.credit_use().reserved_bytes > 0
}
