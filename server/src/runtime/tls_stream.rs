//! An established TLS session on a socket. The handshake itself is in `crate::tls`.
//!
//! Written data is encrypted immediately, but it is sent only on a flush or once [`WRITE_BUFFER_BYTES_MAX`]
//! bytes are buffered. All output of one event-loop iteration therefore needs a single send. If the caller's
//! read buffer is large, ciphertext is received into that buffer and decrypted from there, so that one read
//! can return as much data as it would without TLS.

use std::io::{self, BufRead, IoSlice, Read, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::BytesMut;
use futures_io::{AsyncRead, AsyncWrite};
use net::tls::connected::PresentedChain;
use net::tls::crl::ChainSerials;
use rustls::Connection;

use super::shared_sockets::SharedSocket;

/// Maximum amount of buffered output. Writes wait while the buffer is full.
const WRITE_BUFFER_BYTES_MAX: usize = 64 << 10;

/// The maximum size of a TLS record, rounded up. A record that an earlier read received in part can add this
/// much plaintext to the next read.
const RECORD_BYTES_MAX: usize = 20 << 10;

/// Minimum size of a read buffer that is also used to receive ciphertext.
const LARGE_BUFFER_BYTES_MIN: usize = 2 * RECORD_BYTES_MAX;

/// A socket together with a TLS session whose handshake is complete.
#[derive(Debug)]
pub struct TlsStream<S> {
    /// Lets a new revocation list end the connection. This field precedes the socket, so that it is dropped first.
    _revocable: Option<SharedSocket<ChainSerials>>,
    /// Counts the connection among those that use the client's certificate.
    _presented: Option<Arc<PresentedChain>>,
    pub(super) socket: S,
    session: Connection,
    /// Whether a writer is waiting for the socket to become writable.
    blocked: bool,
}

impl<S> TlsStream<S> {
    /// Replaces the socket with the result of `convert`, which must keep its descriptor. A blocked writer is forgotten.
    pub(super) fn map_socket<T>(self, convert: impl FnOnce(S) -> io::Result<T>) -> io::Result<TlsStream<T>> {
        let TlsStream { _revocable: mut revocable, _presented, socket, session, blocked: _ } = self;
        let socket = match &mut revocable {
            Some(shared) => shared.guard(|| convert(socket))?,
            None => convert(socket)?,
        };
        Ok(TlsStream { _revocable: revocable, _presented, socket, session, blocked: false })
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> TlsStream<S> {
    /// Wraps `socket` in `session`, which must have completed its handshake on that socket. `revocable` and `presented`
    /// are kept for as long as the socket is open.
    pub(crate) fn new(
        socket: S,
        mut session: Connection,
        revocable: Option<SharedSocket<ChainSerials>>,
        presented: Option<Arc<PresentedChain>>,
    ) -> TlsStream<S> {
        session.set_buffer_limit(Some(WRITE_BUFFER_BYTES_MAX));
        TlsStream { _revocable: revocable, _presented: presented, socket, session, blocked: false }
    }

    /// Returns the peer's certificate in DER form, or `None` if it presented none.
    pub fn peer_certificate(&self) -> Option<&[u8]> {
        self.session.peer_certificates()?.first().map(AsRef::as_ref)
    }

    /// Sends a `close_notify` alert if the socket accepts it without blocking.
    pub fn send_close_notify(&mut self) {
        self.session.send_close_notify();
        self.try_send_control_records();
    }

    pub(super) fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            match self.session.reader().read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // The peer closed the socket without `close_notify`. This is treated as a normal end of
                // stream, because every protocol on top detects truncated messages itself.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Poll::Ready(Ok(0)),
                outcome => return Poll::Ready(outcome),
            }
            let len = if buffer.len() >= LARGE_BUFFER_BYTES_MIN {
                ready!(self.receive_in_place(context, buffer))?
            } else {
                ready!(self.receive(context))?
            };
            if len > 0 {
                return Poll::Ready(Ok(len));
            }
        }
    }

    /// Receives ciphertext into `buffer`, and appends its plaintext to `out`. Returns the length of that, which is 0 at
    /// the end of the stream.
    pub(super) fn poll_append(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
        out: &mut BytesMut,
    ) -> Poll<io::Result<usize>> {
        let (before, mut unread) = (out.len(), 0..0);
        loop {
            let mut reader = self.session.reader();
            match reader.fill_buf() {
                Ok(plaintext @ [_, ..]) => {
                    out.extend_from_slice(plaintext);
                    let len = plaintext.len();
                    reader.consume(len);
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // The stream has ended, with or without `close_notify`.
                Ok([]) | Err(_) => break,
            }
            if unread.is_empty() {
                if out.len() > before {
                    break;
                }
                unread = 0..ready!(Pin::new(&mut self.socket).poll_read(context, buffer))?;
                // Otherwise the caller has made room for the rest of an incomplete message.
                if out.is_empty() {
                    out.reserve(unread.len());
                }
            }
            unread.start += self.session.read_tls(&mut &buffer[unread.clone()])?;
            self.process()?;
        }
        Poll::Ready(Ok(out.len() - before))
    }

    /// Reads ciphertext into the session's own buffer. Always reports 0 bytes of plaintext: the caller
    /// fetches the plaintext from the session afterwards.
    fn receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut socket = SyncAdapter { socket: &mut self.socket, context };
        ready!(would_block_to_pending(self.session.read_tls(&mut socket)))?;
        self.process()?;
        Poll::Ready(Ok(0))
    }

    /// Reads ciphertext into `buffer` at offset [`RECORD_BYTES_MAX`] and decrypts it to the start of
    /// `buffer`. Returns the length of the plaintext.
    fn receive_in_place(&mut self, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let Poll::Ready(received) =
            Pin::new(&mut self.socket).poll_read(context, &mut buffer[RECORD_BYTES_MAX..])?
        else {
            // The session shrinks its own buffer only when it is asked to read.
            let _ = self.session.read_tls(&mut NoInput);
            return Poll::Pending;
        };
        if received == 0 {
            self.session.read_tls(&mut io::empty())?;
            return Poll::Ready(Ok(0));
        }
        let (mut from, end) = (RECORD_BYTES_MAX, RECORD_BYTES_MAX + received);
        let mut filled = 0;
        while from < end {
            let taken = self.session.read_tls(&mut &buffer[from..end])?;
            if taken == 0 {
                // The peer sent data after its `close_notify`. That data is ignored.
                break;
            }
            from += taken;
            self.process()?;
            // The plaintext is never longer than the ciphertext consumed so far plus one partial record, so
            // it cannot overwrite ciphertext that is still to be processed.
            match self.session.reader().read(&mut buffer[filled..from]) {
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        Poll::Ready(Ok(filled))
    }

    fn process(&mut self) -> io::Result<()> {
        let processed = self.session.process_new_packets();
        // A key update needs a reply, and a protocol error needs an alert.
        self.try_send_control_records();
        processed.map(drop).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Sends the session's own records, such as alerts, if the socket accepts them without blocking.
    /// Otherwise they are sent with the next write.
    fn try_send_control_records(&mut self) {
        // Polling with a no-op waker would replace the waker of a blocked writer.
        if self.session.wants_write() && !self.blocked {
            let _ = self.send(&mut Context::from_waker(Waker::noop()));
            self.blocked = false;
        }
    }

    pub(super) fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        segments: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        loop {
            let taken = self.session.writer().write_vectored(segments)?;
            if taken > 0 || segments.iter().all(|bytes| bytes.is_empty()) {
                return Poll::Ready(Ok(taken));
            }
            ready!(self.send(context))?;
        }
    }

    pub(super) fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.send(context))?;
        Pin::new(&mut self.socket).poll_flush(context)
    }

    pub(super) fn poll_close(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // rustls queues the alert only once, however often this function is polled.
        self.session.send_close_notify();
        ready!(self.send(context))?;
        Pin::new(&mut self.socket).poll_close(context)
    }

    /// Sends all buffered records.
    fn send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let sent = send(&mut self.session, &mut self.socket, context);
        self.blocked = sent.is_pending();
        sent
    }
}

/// Writes all records that are buffered in `session` to `socket`.
pub(crate) fn send(
    session: &mut Connection,
    socket: &mut (impl AsyncWrite + Unpin),
    context: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    while session.wants_write() {
        let mut socket = SyncAdapter { socket, context };
        if ready!(would_block_to_pending(session.write_tls(&mut socket)))? == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
    }
    Poll::Ready(Ok(()))
}

/// A reader that never has data.
struct NoInput;

impl Read for NoInput {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::WouldBlock.into())
    }
}

/// Adapts an asynchronous socket to the `Read` and `Write` traits that rustls uses. An operation that would
/// have to wait fails with `WouldBlock`.
pub(crate) struct SyncAdapter<'a, 'c, S> {
    pub socket: &'a mut S,
    pub context: &'a mut Context<'c>,
}

/// Converts a `WouldBlock` error from a [`SyncAdapter`] back to `Poll::Pending`.
pub(crate) fn would_block_to_pending<T>(outcome: io::Result<T>) -> Poll<io::Result<T>> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
        outcome => Poll::Ready(outcome),
    }
}

fn pending_to_would_block<T>(outcome: Poll<io::Result<T>>) -> io::Result<T> {
    match outcome {
        Poll::Ready(outcome) => outcome,
        Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
    }
}

impl<S: AsyncRead + Unpin> Read for SyncAdapter<'_, '_, S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        pending_to_would_block(Pin::new(&mut *self.socket).poll_read(self.context, buffer))
    }
}

impl<S: AsyncWrite + Unpin> Write for SyncAdapter<'_, '_, S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        pending_to_would_block(Pin::new(&mut *self.socket).poll_write(self.context, bytes))
    }

    fn write_vectored(&mut self, records: &[IoSlice<'_>]) -> io::Result<usize> {
        pending_to_would_block(Pin::new(&mut *self.socket).poll_write_vectored(self.context, records))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
