//! A limit on the memory that all connections of one thread hold in partial requests and unsent responses.
//!
//! Each connection has its own limit (`abuse::MEMORY_BYTES_MAX`). This module protects against many
//! connections that each stay within it. When the total is too large, the connection that holds the most is
//! evicted. A well-behaved client reads its responses and holds almost nothing, so it is not the one chosen.

use std::collections::VecDeque;

use super::{ConnId, Connection, Dispatcher};

/// Maximum bytes buffered by all connections of a thread. A hundred clients that each upload a message of the
/// maximum size at the same time need about two thirds of this.
pub const BUFFERED_BYTES_MAX: usize = 256 << 20;

/// The total bytes buffered by client connections, and the connections evicted for exceeding the limit.
#[derive(Debug, Default)]
pub(super) struct MemoryAccount {
    pub(super) bytes: usize,
    evicted: VecDeque<ConnId>,
}

impl MemoryAccount {
    /// Updates the total with the connection's current usage. Returns `true` if the total exceeds the limit.
    pub(super) fn update(&mut self, connection: &mut Connection) -> bool {
        if connection.is_internal {
            // Memory for a forwarded call is accounted on the frontend thread, against the real client.
            return false;
        }
        let bytes = connection.server.buffered_bytes();
        self.record(std::mem::replace(&mut connection.accounted_bytes, bytes), bytes)
    }

    /// Records that a connection now holds `new` bytes instead of `old`. Returns `true` if the total exceeds
    /// the limit.
    pub(super) fn record(&mut self, old: usize, new: usize) -> bool {
        debug_assert!(self.bytes >= old, "released {old} bytes, but only {} are accounted", self.bytes);
        self.bytes = self.bytes - old + new;
        self.bytes > BUFFERED_BYTES_MAX
    }

    pub(super) fn poll_evicted(&mut self) -> Option<ConnId> {
        self.evicted.pop_front()
    }
}

impl Dispatcher {
    /// Evicts the connection that holds the most memory. Its bytes are subtracted immediately, before the
    /// event loop closes it, so that no other connection is evicted for the same bytes.
    pub(super) fn evict_largest(&mut self) {
        let conns = self.conns.keys().collect::<Vec<_>>();
        let accounted = |dispatcher: &mut Dispatcher, key| {
            dispatcher.conns.get_mut(key).map_or(0, |conn| conn.accounted_bytes)
        };
        let Some(key) = conns.into_iter().max_by_key(|key| accounted(self, *key)) else { return };
        let Some(connection) = self.conns.get_mut(key) else { return };
        self.memory.record(std::mem::take(&mut connection.accounted_bytes), 0);
        connection.server.evict();
        self.memory.evicted.push_back(ConnId(key));
        self.mark_dirty(ConnId(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_applies_to_the_total_of_all_connections() {
        let mut account = MemoryAccount::default();
        assert!(!account.record(0, BUFFERED_BYTES_MAX));
        assert!(account.record(0, 1));
        assert!(!account.record(2, 1));
        account.record(BUFFERED_BYTES_MAX, 0);
        assert_eq!(account.bytes, 0);
    }
}
