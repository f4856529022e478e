//! A limit on the memory that all connections of one thread hold in partial requests and unsent responses.
//!
//! Each connection has its own limit ([`abuse::MEMORY_BYTES_MAX`]). This module protects against many
//! connections that each stay within it. When the total is too large, the connection that holds the most is
//! evicted. A well-behaved client reads its responses and holds almost nothing, so it is not the one chosen.

use std::collections::VecDeque;

use super::{ConnId, Connection, Front};
use crate::h2::{Reason, abuse};

/// Maximum bytes buffered by all connections of a thread. A hundred clients that each upload a message of the
/// maximum size at the same time need about two thirds of this.
pub const WAITING_BYTES_MAX: usize = 256 << 20;

/// The total bytes buffered by client connections, and the connections evicted for exceeding the limit.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    bytes: usize,
    ended: VecDeque<ConnId>,
}

impl Ledger {
    /// Updates the total with the connection's current usage. Returns `true` if the total exceeds the limit.
    pub(super) fn settle(&mut self, connection: &mut Connection) -> bool {
        if connection.is_own {
            // Memory for a forwarded call is accounted on the frontend thread, against the real client.
            return false;
        }
        let bytes = connection.server.waiting_bytes();
        self.note(std::mem::replace(&mut connection.noted_bytes, bytes), bytes)
    }

    /// Records that a connection now holds `new` bytes instead of `old`. Returns `true` if the total exceeds
    /// the limit.
    pub(super) fn note(&mut self, old: usize, new: usize) -> bool {
        debug_assert!(self.bytes >= old, "released {old} bytes, but only {} are accounted", self.bytes);
        self.bytes = self.bytes - old + new;
        self.bytes > WAITING_BYTES_MAX
    }

    pub(super) fn poll_ended(&mut self) -> Option<ConnId> {
        self.ended.pop_front()
    }
}

impl Front {
    /// Evicts the connection that holds the most memory. Its bytes are subtracted immediately, before the
    /// event loop closes it, so that no other connection is evicted for the same bytes.
    pub(super) fn end_largest(&mut self) {
        let conns = self.conns.keys().collect::<Vec<_>>();
        let noted = |front: &mut Front, key| front.conns.get_mut(key).map_or(0, |conn| conn.noted_bytes);
        let Some(key) = conns.into_iter().max_by_key(|key| noted(self, *key)) else { return };
        let Some(connection) = self.conns.get_mut(key) else { return };
        self.ledger.note(std::mem::take(&mut connection.noted_bytes), 0);
        connection.server.close(Reason::EnhanceYourCalm, abuse::MEMORY_FULL_ALL.as_bytes());
        self.ledger.ended.push_back(ConnId(key));
        self.touch(ConnId(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_applies_to_the_total_of_all_connections() {
        let mut ledger = Ledger::default();
        assert!(!ledger.note(0, WAITING_BYTES_MAX));
        assert!(ledger.note(0, 1));
        assert!(!ledger.note(2, 1));
        ledger.note(WAITING_BYTES_MAX, 0);
        assert_eq!(ledger.bytes, 0);
    }
}
