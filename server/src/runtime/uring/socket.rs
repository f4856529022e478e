//! Non-blocking sockets whose readiness the thread's ring reports.
//!
//! Data is received and sent with ordinary system calls. The ring could receive it too, but it would then keep
//! reading from a client that the server has paused, and backpressure relies on leaving such input in the
//! kernel. A request costs one receive and its response one send; the poll is submitted once per connection.

use std::io::{self, IoSlice};
use std::os::fd::AsFd;
use std::rc::Rc;
use std::task::{Context, Poll};

use rustix::io::Errno;
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, SocketFlags, accept_with, recv, send, sendmsg};

use super::current_ring;
use super::ring::{Readiness, Ring};

/// A listening or connected stream socket of any address family. One task at a time may wait to read or accept,
/// and one may wait to write.
#[derive(Debug)]
pub struct Socket {
    socket: socket2::Socket,
    watch: Watch,
}

/// The readiness of a socket. The ring stops watching the socket when this is dropped.
#[derive(Debug)]
struct Watch {
    readiness: Rc<Readiness>,
    ring: Rc<Ring>,
}

impl Socket {
    /// Takes over a non-blocking socket for the current thread.
    pub(in crate::runtime) fn new(socket: socket2::Socket) -> Socket {
        Socket { socket, watch: Watch { readiness: Rc::default(), ring: current_ring() } }
    }

    /// Gives the socket up, so that another thread can take it over.
    pub(in crate::runtime) fn into_inner(self) -> socket2::Socket {
        self.socket
    }

    /// Returns the socket itself, for options and addresses.
    pub(in crate::runtime) fn inner(&self) -> &socket2::Socket {
        &self.socket
    }

    pub(in crate::runtime) fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<Socket>> {
        let accept = || accept_with(&self.socket, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK);
        self.poll_input(context, accept).map_ok(|accepted| Socket::new(accepted.into()))
    }

    pub(in crate::runtime) fn poll_read(
        &self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let capacity = buffer.len();
        self.poll_input(context, || recv(&self.socket, buffer, RecvFlags::empty())).map_ok(|(len, _)| {
            // A short read has emptied the socket, so the next read can wait without asking the kernel first.
            // The end of the stream is reported only once, possibly together with the last data.
            self.watch
                .readiness
                .is_drained
                .set((1..capacity).contains(&len) && !self.watch.readiness.has_ended.get());
            len
        })
    }

    pub(in crate::runtime) fn poll_write(
        &self,
        context: &mut Context<'_>,
        segments: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let sent = match segments {
            [bytes] => send(&self.socket, bytes, SendFlags::NOSIGNAL),
            _ => sendmsg(&self.socket, segments, &mut SendAncillaryBuffer::default(), SendFlags::NOSIGNAL),
        };
        match sent {
            Err(Errno::AGAIN) => {
                self.watch.readiness.writer.set(context.waker());
                self.watch.ring.watch(self.socket.as_fd(), &self.watch.readiness);
                Poll::Pending
            }
            result => Poll::Ready(Ok(result?)),
        }
    }

    /// Calls `read` unless the socket is known to have no input.
    pub(in crate::runtime) fn poll_input<T>(
        &self,
        context: &mut Context<'_>,
        read: impl FnOnce() -> Result<T, Errno>,
    ) -> Poll<io::Result<T>> {
        if !self.watch.readiness.is_drained.get() {
            match read() {
                Err(Errno::AGAIN) => self.watch.readiness.is_drained.set(true),
                result => return Poll::Ready(Ok(result?)),
            }
        }
        self.watch.readiness.reader.set(context.waker());
        self.watch.ring.watch(self.socket.as_fd(), &self.watch.readiness);
        Poll::Pending
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.ring.unwatch(&self.readiness);
    }
}
