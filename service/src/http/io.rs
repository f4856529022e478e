//! Stream adapters for `hyper`. [`Stream`] adapts a `futures` stream to hyper's I/O
//! traits. [`Rewind`] replays bytes that were read to detect the protocol.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures_io::{AsyncRead, AsyncWrite};
use hyper::rt::{Read, ReadBufCursor, Write};

/// Maximum number of bytes per read. Most HTTP requests to this server are small.
const READ_LEN: usize = 4096;

/// Implements hyper's I/O traits for a stream that implements `AsyncRead` and `AsyncWrite`.
#[derive(Debug)]
pub struct Stream<S>(pub S);

impl<S: AsyncRead + Unpin> Read for Stream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        mut buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        // Reading directly into the cursor would need `unsafe`, because its memory may be uninitialized. The
        // extra copy is cheap.
        let mut chunk = [0; READ_LEN];
        let capacity = buffer.remaining().min(READ_LEN);
        let len = ready!(Pin::new(&mut self.0).poll_read(context, &mut chunk[..capacity]))?;
        buffer.put_slice(&chunk[..len]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> Write for Stream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_close(context)
    }
}

/// A stream that first returns bytes which were already read from it, and then continues with the stream
/// itself.
#[derive(Debug)]
pub struct Rewind<I> {
    head: Bytes,
    io: I,
}

impl<I> Rewind<I> {
    /// Wraps `io` so that reads return `head` first.
    pub fn new(head: Bytes, io: I) -> Rewind<I> {
        Rewind { head, io }
    }
}

impl<I: Read + Unpin> Read for Rewind<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        mut buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        if self.head.is_empty() {
            return Pin::new(&mut self.io).poll_read(context, buffer);
        }
        let len = self.head.len().min(buffer.remaining());
        buffer.put_slice(&self.head[..len]);
        self.head.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl<I: Write + Unpin> Write for Rewind<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
