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
    /// The descriptor, unless the socket has been closed during [`SharedSocket::guard`].
    descriptor: Option<RawFd>,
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
        SharedSocket { sockets: SharedSockets(Arc::clone(&self.0)), descriptor: Some(descriptor) }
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

impl<L> SharedSocket<L> {
    /// Runs `convert`, which closes the socket if it fails. The socket then leaves the set before another thread can
    /// shut down its descriptor, which may already have been reused.
    pub(crate) fn guard<T, E>(&mut self, convert: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        let mut descriptors = self.sockets.lock();
        convert().inspect_err(|_| {
            if let Some(descriptor) = self.descriptor.take() {
                descriptors.remove(&descriptor);
            }
        })
    }
}

impl<L> Drop for SharedSocket<L> {
    fn drop(&mut self) {
        if let Some(descriptor) = self.descriptor {
            self.sockets.lock().remove(&descriptor);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn only_a_failed_conversion_removes_a_socket_and_spares_the_next_owner_of_its_descriptor() {
        let (sockets, (stream, _peer)) = (SharedSockets::default(), UnixStream::pair().unwrap());
        let mut first = sockets.add(&stream);
        assert_eq!(first.guard(|| Ok::<_, ()>(7)), Ok(7));
        assert_eq!(sockets.lock().len(), 1);
        assert_eq!(first.guard(|| Err::<(), _>(7)), Err(7));
        assert_eq!(sockets.shut_down_all(), 0);
        let _second = sockets.add(&stream);
        drop(first);
        assert_eq!(sockets.shut_down_all(), 1);
    }
}
