//! One limit on the memory that all threads hold for their clients.
//!
//! Each connection is charged for its streams, its incomplete and waiting requests, its watchers, the memory
//! in which its responses are computed, and its unsent responses. `service/tests/client_memory` compares these
//! charges with the real heap.
//!
//! When the total exceeds the limit, the connection that holds the most loses its largest
//! calls, which fail with `RESOURCE_EXHAUSTED`. If that frees too little, the client is not reading what has
//! already been sent, and its connection is closed. A well-behaved client holds almost nothing, so it is not
//! the one chosen. A local call counts as a connection of its own.
//!
//! The threads share a [`ClientMemory`], but a request must not pay for writing to it. Each thread therefore
//! keeps exact figures in its own [`MemoryAccount`], and publishes them only when its total has moved by a
//! step. To find the thread with the largest connection, each one also publishes the *size class* of its own
//! largest connection, which is the number of bits in its size.

use core::net::SocketAddr;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use engine::replica::Replica;
use engine::seeded::{self, Bug};
use net::grpc::{Code, Status};

use super::transport::Transport;
use super::{ConnId, Connection, Dispatcher, PendingCall};
use crate::slot_key::Key;

/// Number of size classes. Class 0 means that nothing is held.
const CLASS_COUNT: usize = usize::BITS as usize + 1;

/// Maximum amount by which the published total of a thread may differ from its real total.
const STEP_BYTES_MAX: usize = 256 << 10;

/// The message of a call that is ended to free memory.
const LIMIT_MESSAGE: &str = "etcdserver: clients hold too much memory, and this connection holds the most; \
    reduce its watchers and concurrent requests, or raise --kontiki-client-memory-bytes; a write may still \
    take effect";

/// The limit on the memory held for clients, and the amount in use. All threads of a server share one.
#[derive(Debug)]
pub struct ClientMemory {
    limit_bytes: usize,
    used_bytes: AtomicUsize,
    /// For each size class, the number of threads whose largest connection is in it.
    threads_by_class: [AtomicUsize; CLASS_COUNT],
}

impl ClientMemory {
    /// Creates a limit of `limit_bytes`, of which nothing is in use.
    pub fn new(limit_bytes: usize) -> ClientMemory {
        let threads_by_class = std::array::from_fn(|_| AtomicUsize::new(0));
        ClientMemory { limit_bytes, used_bytes: AtomicUsize::new(0), threads_by_class }
    }

    /// Returns the limit in bytes.
    pub fn limit_bytes(&self) -> usize {
        self.limit_bytes
    }

    /// Returns the bytes held for the clients of all threads. The part of each thread may be wrong by up to
    /// 256 KiB.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Relaxed)
    }
}

/// Everything that one dispatcher holds for its clients. All of it is released after they have disconnected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Bytes that count towards the limit in [`ClientMemory`].
    pub accounted_bytes: usize,
    /// Number of open calls that frontend threads have forwarded to this dispatcher.
    pub forwarded_calls: usize,
    /// Number of calls in the call table.
    pub open_calls: usize,
    /// Number of calls that wait for the replica or for a password job. They may outlast their connection.
    pub waiting_calls: usize,
    /// Number of watchers.
    pub watchers: usize,
    /// Whether a scan or a response keeps a revision from being reclaimed.
    pub has_pins: bool,
}

/// The memory held for the clients of one thread, and the connections that were evicted to free some.
#[derive(Debug)]
pub(super) struct MemoryAccount {
    shared: Arc<ClientMemory>,
    pub(super) bytes: usize,
    /// Number of connections in each size class. The count of class 0 has no meaning.
    conns_by_class: [usize; CLASS_COUNT],
    /// The change of `bytes` at which it is published.
    step_bytes: usize,
    published_bytes: usize,
    published_class: usize,
    evicted: VecDeque<ConnId>,
    /// The client addresses of the local calls that were evicted since the last timer tick.
    evicted_calls: Vec<Option<SocketAddr>>,
}

impl MemoryAccount {
    pub(super) fn new(shared: Arc<ClientMemory>) -> MemoryAccount {
        shared.threads_by_class[0].fetch_add(1, Relaxed);
        MemoryAccount {
            step_bytes: (shared.limit_bytes / 256).min(STEP_BYTES_MAX),
            shared,
            bytes: 0,
            conns_by_class: [0; CLASS_COUNT],
            published_bytes: 0,
            published_class: 0,
            evicted: VecDeque::new(),
            evicted_calls: Vec::new(),
        }
    }

    /// Updates the total with the connection's current usage.
    pub(super) fn update(&mut self, connection: &mut Connection) {
        // Memory for a forwarded call is accounted on the frontend thread, against the real client.
        if !connection.is_internal && !connection.is_evicted {
            let bytes = connection.server.memory_bytes();
            self.record(std::mem::replace(&mut connection.accounted_bytes, bytes), bytes);
        }
    }

    /// Records that a connection now holds `new` bytes instead of `old`.
    pub(super) fn record(&mut self, old: usize, new: usize) {
        debug_assert!(self.bytes >= old, "released {old} bytes, but only {} are accounted", self.bytes);
        self.bytes = self.bytes - old + new;
        self.conns_by_class[size_class(old)] -= usize::from(old > 0);
        self.conns_by_class[size_class(new)] += usize::from(new > 0);
        if self.bytes.abs_diff(self.published_bytes) >= self.step_bytes {
            self.publish();
        }
    }

    fn publish(&mut self) {
        // The addition wraps around, so it also subtracts.
        self.shared.used_bytes.fetch_add(self.bytes.wrapping_sub(self.published_bytes), Relaxed);
        self.published_bytes = self.bytes;
        let class = self.conns_by_class.iter().rposition(|&count| count > 0).unwrap_or(0);
        self.shared.threads_by_class[class].fetch_add(1, Relaxed);
        self.shared.threads_by_class[self.published_class].fetch_sub(1, Relaxed);
        self.published_class = class;
    }

    /// Returns whether the limit is exceeded and this thread is the one that must free memory.
    fn must_free(&mut self) -> bool {
        let limit = self.shared.limit_bytes;
        if self.shared.used_bytes() - self.published_bytes + self.bytes <= limit {
            return false;
        }
        self.publish();
        let larger = &self.shared.threads_by_class[self.published_class + 1..];
        let has_largest = self.bytes > 0 && larger.iter().all(|threads| threads.load(Relaxed) == 0);
        // The second condition keeps a bound while the thread with the largest connection is stalled.
        has_largest || self.bytes > limit
    }

    pub(super) fn poll_evicted(&mut self) -> Option<ConnId> {
        self.evicted.pop_front()
    }
}

impl Drop for MemoryAccount {
    fn drop(&mut self) {
        self.shared.used_bytes.fetch_sub(self.published_bytes, Relaxed);
        self.shared.threads_by_class[self.published_class].fetch_sub(1, Relaxed);
    }
}

fn size_class(bytes: usize) -> usize {
    (usize::BITS - bytes.leading_zeros()) as usize
}

impl Dispatcher {
    /// Returns the limit on the memory held for clients, which all threads share.
    pub fn client_memory(&self) -> &ClientMemory {
        &self.memory.shared
    }

    /// Returns the exact number of bytes that are charged to the clients of this thread.
    pub fn accounted_bytes(&self) -> usize {
        self.memory.bytes
    }

    /// Charges the response of a partly applied write to its call. If the call has ended, for example because
    /// of the limit, the replica stops building the response. The write takes full effect in either case.
    ///
    /// The replica thread calls this in every iteration, after it has advanced the replica.
    pub(super) fn charge_partial_response(&mut self, replica: &mut Replica) {
        let Some((call, bytes)) = replica.partial_response() else { return };
        let Some(&PendingCall::Write(call_key)) = self.pending.get(Key::from_u64(call.0)) else { return };
        self.with_open_call(call_key, |_, server| server.charge_working_memory(call_key.call, bytes));
        self.enforce_memory_limit();
        if self.with_open_call(call_key, |_, _| ()).is_none() {
            replica.drop_partial_response();
        }
    }

    /// Returns what this dispatcher holds for its clients.
    pub fn usage(&self) -> Usage {
        let forwarded_calls = |connection: &Connection| match &connection.server {
            Transport::Frontend(server) => server.call_count(),
            Transport::Http2(_) | Transport::Local(_) => 0,
        };
        Usage {
            accounted_bytes: self.memory.bytes,
            forwarded_calls: self.conns.values().map(|connection| forwarded_calls(connection)).sum(),
            open_calls: self.calls.len(),
            waiting_calls: self.pending.len(),
            watchers: self.watches.watchers.counts().watchers,
            has_pins: self.pins.oldest().is_some(),
        }
    }

    /// Returns the bytes that a connection holds now, or 0 for an unknown connection.
    pub fn held_bytes(&self, conn: ConnId) -> usize {
        self.conns.get(conn.0).map_or(0, |connection| connection.server.memory_bytes())
    }

    /// Frees memory until the total is within the limit, or another thread has a larger connection. Neither a
    /// connection nor the forwarder may be in use.
    pub(super) fn enforce_memory_limit(&mut self) {
        while self.memory.must_free() && !seeded::is(Bug::IgnoreMemoryLimit) {
            let largest = self.conns.iter().max_by_key(|(_, connection)| {
                let bytes = connection.accounted_bytes;
                if seeded::is(Bug::ShrinkAnyConnection) { bytes.min(1) } else { bytes }
            });
            let Some((key, _)) = largest else { return };
            self.shrink_connection(ConnId(key));
        }
    }

    /// Returns the client address of each local call that was evicted since the previous call of this method. The
    /// event loop logs them on every timer tick. The holder of a call learns of its eviction by itself.
    pub fn take_evicted_calls(&mut self) -> Vec<Option<SocketAddr>> {
        std::mem::take(&mut self.memory.evicted_calls)
    }

    /// Frees at least half of a connection's memory, by ending its largest calls or else by evicting it.
    fn shrink_connection(&mut self, conn: ConnId) {
        let Some(mut connection) = self.take_connection(conn) else { return };
        let target_bytes = connection.accounted_bytes / 2;
        let status = Status::new(Code::ResourceExhausted, LIMIT_MESSAGE);
        if let Some(server) = connection.server.http2() {
            server.abort_largest_calls(target_bytes, &status);
        }
        if connection.server.memory_bytes() > target_bytes {
            // The bytes are subtracted before the event loop closes the connection, so that no other client
            // suffers for them.
            self.memory.record(std::mem::take(&mut connection.accounted_bytes), 0);
            connection.is_evicted = true;
            connection.server.evict();
            match connection.server {
                Transport::Local(_) => self.memory.evicted_calls.push(connection.remote),
                _ => self.memory.evicted.push_back(conn),
            }
        }
        self.restore_connection(conn, connection);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_thread_with_the_largest_connection_frees_memory() {
        let shared = Arc::new(ClientMemory::new(1000));
        let [mut one_large, mut many_small] = [(); 2].map(|()| MemoryAccount::new(Arc::clone(&shared)));
        one_large.record(0, 400);
        (0..6).for_each(|_| many_small.record(0, 100));
        assert_eq!((one_large.must_free(), many_small.must_free()), (false, false));
        many_small.record(0, 100);
        assert_eq!((one_large.must_free(), many_small.must_free()), (true, false));
        // If the other thread does not act, this one does so before it alone exceeds the limit further.
        (0..4).for_each(|_| many_small.record(0, 100));
        assert!(many_small.must_free());
        drop(many_small);
        assert_eq!((shared.used_bytes(), one_large.must_free()), (400, false));
        one_large.record(400, 0);
        assert_eq!(shared.used_bytes(), 0);
    }

    #[test]
    fn small_changes_are_not_published() {
        let shared = Arc::new(ClientMemory::new(512 << 20));
        let mut account = MemoryAccount::new(Arc::clone(&shared));
        account.record(0, STEP_BYTES_MAX - 1);
        assert_eq!(shared.used_bytes(), 0);
        account.record(0, 1);
        assert_eq!(shared.used_bytes(), STEP_BYTES_MAX);
    }
}
