//! Listening and connected sockets that work on either I/O backend.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use futures_io::{AsyncRead, AsyncWrite};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use socket2::SockRef;
use tokio::io::{AsyncWrite as _, ReadBuf};

use super::tls_stream::TlsStream;
use super::uring;
use crate::runtime::dial;
use crate::runtime::listen;

/// Size of the read buffer that the connections of a thread share, and therefore the most that one read returns.
pub(crate) const READ_BUFFER_BYTES: usize = 256 << 10;

/// A listening socket.
#[derive(Debug)]
pub enum Listener {
    /// A TCP or Unix socket on the io_uring backend.
    Uring(uring::Socket),
    /// A TCP or Unix socket on the epoll backend.
    Epoll(socket2::Socket),
}

impl Listener {
    /// Waits for the next incoming connection.
    ///
    /// # Errors
    ///
    /// Returns the error of `accept(2)`, for example when the process has no free file descriptors.
    pub async fn accept(&self) -> io::Result<Stream> {
        match self {
            Listener::Uring(listener) => {
                Ok(Stream::Uring(poll_fn(|context| listener.poll_accept(context)).await?))
            }
            Listener::Epoll(listener) => accept_with_epoll(listener).await,
        }
    }

    /// Returns whether a connection waits to be accepted.
    pub fn has_connection(&self) -> bool {
        listen::has_queued_connections(match self {
            Listener::Uring(listener) => listener.inner(),
            Listener::Epoll(listener) => listener,
        })
    }

    /// Waits until a connection may have arrived, without accepting it.
    pub async fn wait_for_connection(&self) {
        // An error only ends the wait early.
        let _ = match self {
            Listener::Uring(listener) => {
                let check = || if self.has_connection() { Ok(()) } else { Err(Errno::AGAIN) };
                poll_fn(|context| listener.poll_input(context, check)).await
            }
            Listener::Epoll(listener) => listen::wait_with_epoll(listener).await,
        };
    }
}

async fn accept_with_epoll(listener: &socket2::Socket) -> io::Result<Stream> {
    loop {
        match listener.accept4(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK) {
            Ok((socket, remote)) if remote.is_unix() => {
                return tokio::net::UnixStream::from_std(socket.into()).map(Stream::EpollUnix);
            }
            Ok((socket, _)) => return tokio::net::TcpStream::from_std(socket.into()).map(Stream::Epoll),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                listen::wait_with_epoll(listener).await?;
            }
            Err(error) => return Err(error),
        }
    }
}

/// A connected socket, optionally wrapped in TLS.
///
/// Reads and writes go directly to the socket and wait only when it would block. With TLS, written data is
/// buffered until the stream is flushed.
#[derive(Debug)]
pub enum Stream {
    /// A TCP or Unix socket on the io_uring backend.
    Uring(uring::Socket),
    /// A TCP socket on the epoll backend.
    Epoll(tokio::net::TcpStream),
    /// A Unix socket on the epoll backend.
    EpollUnix(tokio::net::UnixStream),
    /// A TLS session on top of one of the other variants.
    Tls(Box<TlsStream<Stream>>),
}

impl Stream {
    /// Sets `TCP_NODELAY`, so that small writes are sent immediately.
    pub fn set_nodelay(&self) {
        // Errors are ignored: the option does not apply to Unix sockets, and the first read detects a
        // connection that is already closed.
        let _ = SockRef::from(&self.descriptor()).set_tcp_nodelay(true);
    }

    /// Returns the remote address, or `None` for a Unix socket. An IPv4 client has an IPv4 address even if
    /// the listener accepts both families.
    pub fn peer_addr(&self) -> Option<SocketAddr> {
        SockRef::from(&self.descriptor()).peer_addr().ok()?.as_socket().map(listen::canonical)
    }

    pub(super) fn descriptor(&self) -> BorrowedFd<'_> {
        match self {
            Stream::Uring(stream) => stream.inner().as_fd(),
            Stream::Epoll(stream) => stream.as_fd(),
            Stream::EpollUnix(stream) => stream.as_fd(),
            Stream::Tls(tls) => tls.socket.descriptor(),
        }
    }

    /// Returns whether the other side has closed or reset the connection, even if some input is still unread.
    pub fn has_disconnected(&self) -> bool {
        let socket = self.descriptor();
        // The kernel also reports errors and resets, without being asked.
        poll(&mut [PollFd::new(&socket, PollFlags::RDHUP)], Some(&Timespec::default())) == Ok(1)
    }

    /// Returns the kernel's estimate of the round-trip time, or `None` if there is none.
    pub fn round_trip(&self) -> Option<Duration> {
        dial::round_trip(&self.descriptor())
    }

    /// Returns the peer's verified certificate in DER form, or `None` if the stream does not use TLS or the
    /// peer presented no certificate.
    pub fn peer_certificate(&self) -> Option<&[u8]> {
        match self {
            Stream::Tls(tls) => tls.peer_certificate(),
            _ => None,
        }
    }

    /// Shuts down both directions. A task that is reading from this stream then sees the end of the stream.
    pub fn shutdown(&mut self) {
        self.shut_down(Shutdown::Both);
    }

    /// Shuts down the sending direction. The other side sees the end of the stream after all data sent so far.
    pub fn shutdown_write(&mut self) {
        self.shut_down(Shutdown::Write);
    }

    fn shut_down(&mut self, how: Shutdown) {
        if let Stream::Tls(tls) = self {
            tls.send_close_notify();
        }
        // An error only means that the peer has already closed the connection.
        let _ = SockRef::from(&self.descriptor()).shutdown(how);
    }
}

impl Stream {
    /// Reads once into `buffer` and returns the number of bytes read, which is 0 at the end of the stream.
    ///
    /// # Errors
    ///
    /// Returns socket errors and TLS protocol errors.
    pub async fn receive(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        poll_fn(|context| Pin::new(&mut *self).poll_read(context, buffer)).await
    }

    /// Reads once through `buffer`, and appends the bytes to `out`. Returns their number, which is 0 at the end of the
    /// stream.
    ///
    /// # Errors
    ///
    /// Returns socket errors and TLS protocol errors.
    pub fn poll_append(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
        out: &mut BytesMut,
    ) -> Poll<io::Result<usize>> {
        if let Stream::Tls(tls) = self {
            return tls.poll_append(context, buffer, out);
        }
        let len = ready!(Pin::new(self).poll_read(context, buffer))?;
        out.extend_from_slice(&buffer[..len]);
        Poll::Ready(Ok(len))
    }

    /// Writes all of `bytes` and flushes the stream.
    ///
    /// # Errors
    ///
    /// Returns socket errors. Some of the bytes may have been sent in that case.
    pub async fn send(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let sent = poll_fn(|context| Pin::new(&mut *self).poll_write(context, bytes)).await?;
            bytes = &bytes[sent..];
        }
        poll_fn(|context| Pin::new(&mut *self).poll_flush(context)).await
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor()
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Uring(stream) => stream.poll_read(context, buffer),
            Stream::Epoll(stream) => poll_read(stream, context, buffer),
            Stream::EpollUnix(stream) => poll_read(stream, context, buffer),
            Stream::Tls(tls) => tls.poll_read(context, buffer),
        }
    }
}

/// Adapts tokio's `AsyncRead` to the signature of the `futures` trait.
fn poll_read<S: tokio::io::AsyncRead + Unpin>(
    stream: &mut S,
    context: &mut Context<'_>,
    buffer: &mut [u8],
) -> Poll<io::Result<usize>> {
    let mut buffer = ReadBuf::new(buffer);
    ready!(Pin::new(stream).poll_read(context, &mut buffer))?;
    Poll::Ready(Ok(buffer.filled().len()))
}

/// Writes to one of tokio's sockets. For a single segment, `send` costs the kernel less than `writev`.
fn poll_write<S: tokio::io::AsyncWrite + Unpin>(
    stream: &mut S,
    context: &mut Context<'_>,
    segments: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    match segments {
        [bytes] => Pin::new(stream).poll_write(context, bytes),
        _ => Pin::new(stream).poll_write_vectored(context, segments),
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        segments: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Uring(stream) => stream.poll_write(context, segments),
            Stream::Epoll(stream) => poll_write(stream, context, segments),
            Stream::EpollUnix(stream) => poll_write(stream, context, segments),
            Stream::Tls(tls) => tls.poll_write(context, segments),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Uring(_) => Poll::Ready(Ok(())),
            Stream::Epoll(stream) => Pin::new(stream).poll_flush(context),
            Stream::EpollUnix(stream) => Pin::new(stream).poll_flush(context),
            Stream::Tls(tls) => tls.poll_flush(context),
        }
    }

    fn poll_close(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Uring(stream) => Poll::Ready(stream.inner().shutdown(Shutdown::Write)),
            Stream::Epoll(stream) => Pin::new(stream).poll_shutdown(context),
            Stream::EpollUnix(stream) => Pin::new(stream).poll_shutdown(context),
            Stream::Tls(tls) => tls.poll_close(context),
        }
    }
}
