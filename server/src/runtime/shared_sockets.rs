//! Lets one thread shut down the sockets of another, without a second descriptor for each of them.
#![expect(unsafe_code, reason = "the descriptors belong to another thread, and so cannot be borrowed")]

use std::collections::HashSet;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::stream::Stream;

/// The descriptors of some open sockets. Clones share the set.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedSockets(Arc<Mutex<HashSet<RawFd>>>);

/// Keeps a socket in its [`SharedSockets`].
#[derive(Debug)]
pub(crate) struct SharedSocket {
    sockets: SharedSockets,
    descriptor: RawFd,
}

impl SharedSockets {
    /// Adds the socket of `stream`. The result must be dropped before `stream`, whose descriptor may be reused.
    pub(crate) fn add(&self, stream: &Stream) -> SharedSocket {
        let descriptor = stream.descriptor().as_raw_fd();
        self.lock().insert(descriptor);
        SharedSocket { sockets: self.clone(), descriptor }
    }

    /// Shuts down and removes all sockets, and returns their number. Their owner later reads the end of each stream.
    pub(crate) fn shut_down_all(&self) -> usize {
        let mut descriptors = self.lock();
        let count = descriptors.len();
        for descriptor in descriptors.drain() {
            // SAFETY: The call accesses no memory, and the lock keeps the owner from closing the descriptor. An error
            // only means that the peer has already closed the connection.
            unsafe { libc::shutdown(descriptor, libc::SHUT_RDWR) };
        }
        count
    }

    fn lock(&self) -> MutexGuard<'_, HashSet<RawFd>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for SharedSocket {
    fn drop(&mut self) {
        self.sockets.lock().remove(&self.descriptor);
    }
}
