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

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Number of size classes. Class 0 means that nothing is held.
const CLASS_COUNT: usize = usize::BITS as usize + 1;

/// Maximum amount by which the published total of a thread may differ from its real total.
const STEP_BYTES_MAX: usize = 256 << 10;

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

/// The memory held for the clients of one thread.
#[derive(Debug)]
pub struct MemoryAccount {
    shared: Arc<ClientMemory>,
    bytes: usize,
    /// Number of connections in each size class. The count of class 0 has no meaning.
    conns_by_class: [usize; CLASS_COUNT],
    /// The change of `bytes` at which it is published.
    step_bytes: usize,
    published_bytes: usize,
    published_class: usize,
}

impl MemoryAccount {
    pub fn new(shared: Arc<ClientMemory>) -> MemoryAccount {
        shared.threads_by_class[0].fetch_add(1, Relaxed);
        MemoryAccount {
            step_bytes: (shared.limit_bytes / 256).min(STEP_BYTES_MAX),
            shared,
            bytes: 0,
            conns_by_class: [0; CLASS_COUNT],
            published_bytes: 0,
            published_class: 0,
        }
    }

    /// Returns the exact number of bytes that are charged to the clients of this thread.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that a connection now holds `new` bytes instead of `old`.
    pub fn record(&mut self, old: usize, new: usize) {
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
    pub fn must_free(&mut self) -> bool {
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
