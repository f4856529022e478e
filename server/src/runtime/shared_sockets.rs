//! Lets one thread shut down the sockets of another, without a second descriptor for each of them.
#![expect(unsafe_code, reason = "the descriptors belong to another thread, and so cannot be borrowed")]

use std::collections::HashMap;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The descriptors of some open sockets, each with a label by which it can be selected. Clones share the set.
#[derive(Clone, Debug)]
pub(crate) struct SharedSockets<L = ()>(Arc<Mutex<HashMap<RawFd, L>>>);

/// Keeps a socket in its [`SharedSockets`].
#[derive(Debug)]
pub(crate) struct SharedSocket<L = ()> {
    sockets: SharedSockets<L>,
    descriptor: RawFd,
}

impl<L> Default for SharedSockets<L> {
    fn default() -> SharedSockets<L> {
        SharedSockets(Arc::default())
    }
}

impl SharedSockets {
    /// Works like [`SharedSockets::add_labelled`] without a label.
    pub(crate) fn add(&self, stream: &impl AsFd) -> SharedSocket {
        self.add_labelled(stream, ())
    }

    /// Works like [`SharedSockets::shut_down_where`] for all sockets.
    pub(crate) fn shut_down_all(&self) -> usize {
        self.shut_down_where(|()| true)
    }
}

impl<L> SharedSockets<L> {
    /// Adds the socket of `stream`. The result must be dropped before `stream`, whose descriptor may be reused.
    pub(crate) fn add_labelled(&self, stream: &impl AsFd, label: L) -> SharedSocket<L> {
        let descriptor = stream.as_fd().as_raw_fd();
        self.lock().insert(descriptor, label);
        SharedSocket { sockets: SharedSockets(Arc::clone(&self.0)), descriptor }
    }

    /// Shuts down and removes the sockets whose labels `select` accepts, and returns their number. Their owner later
    /// reads the end of each stream.
    pub(crate) fn shut_down_where(&self, mut select: impl FnMut(&L) -> bool) -> usize {
        let mut descriptors = self.lock();
        let before = descriptors.len();
        for (descriptor, _) in descriptors.extract_if(|_, label| select(label)) {
            // SAFETY: The call accesses no memory, and the lock keeps the owner from closing the descriptor. An error
            // only means that the peer has already closed the connection.
            unsafe { libc::shutdown(descriptor, libc::SHUT_RDWR) };
        }
        before - descriptors.len()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<RawFd, L>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<L> Drop for SharedSocket<L> {
    fn drop(&mut self) {
        self.sockets.lock().remove(&self.descriptor);
    }
}
