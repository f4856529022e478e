//! Moves bytes between a peer connection and its buffers, on whichever thread has the connection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use futures_io::AsyncWrite;
use peer::SendBuffer;

use crate::runtime::Stream;

/// Sends until `queue` is empty. `on_sent` is called with the length of each write, in bytes.
pub(super) fn poll_send(
    context: &mut Context<'_>,
    stream: &mut Stream,
    queue: &mut SendBuffer,
    on_sent: impl Fn(usize),
) -> Poll<io::Result<()>> {
    ready!(queue.poll_drain(|segments| {
        let sent = ready!(Pin::new(&mut *stream).poll_write_vectored(context, segments))?;
        on_sent(sent);
        Poll::Ready(Ok(sent))
    }))?;
    Pin::new(stream).poll_flush(context)
}

/// Reads once through `buffer`, and appends the bytes to `input`. Returns their number. The end of the stream is an
/// error.
pub(super) fn poll_read(
    context: &mut Context<'_>,
    stream: &mut Stream,
    buffer: &mut [u8],
    input: &mut BytesMut,
) -> Poll<io::Result<usize>> {
    let len = ready!(stream.poll_append(context, buffer, input))?;
    Poll::Ready(if len == 0 { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(len) })
}
