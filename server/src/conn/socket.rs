//! The socket of one HTTP/2 connection, with the state of its output.
//!
//! The protocol state is in the dispatcher. `http2` reads from the socket, and `flush` decides when it sends.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use engine::replica::Fatal;
use engine::replica::view::StoreHandle;
use futures_io::{AsyncRead, AsyncWrite};
use service::ConnId;

use crate::context::LoopState;
use crate::runtime::{LocalNotify, SharedSocket, SharedSockets, Stream};

/// The result of [`Http2Socket::send`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendOutcome {
    /// Nothing more can be sent in this iteration, or the connection has failed.
    Done,
    /// The socket's send buffer is full, and output remains.
    SocketFull,
}

/// An HTTP/2 connection, shared by its reading task and the event loop.
pub(super) struct Http2Socket {
    pub id: ConnId,
    /// The client's address, or `None` for a Unix socket.
    pub remote: Option<SocketAddr>,
    /// Whether the socket was full, and waits to become writable.
    pub is_blocked: Cell<bool>,
    /// This field precedes the stream, so that it is dropped first.
    _shared: SharedSocket,
    stream: RefCell<Stream>,
    /// Bytes that the stream has accepted but not flushed. Only a TLS stream buffers output.
    unflushed_bytes: Cell<usize>,
    /// Whether the connection closes once its output has been sent.
    is_closing: Cell<bool>,
    has_ended_output: Cell<bool>,
    is_shut_down: Cell<bool>,
    /// Notified when all output has been sent, paused input may continue, or the socket is shut down.
    input_unblocked: LocalNotify,
}

impl Http2Socket {
    /// Creates the socket, which is among the `shared` ones for as long as it exists.
    pub(super) fn new(
        id: ConnId,
        stream: Stream,
        remote: Option<SocketAddr>,
        shared: &SharedSockets,
    ) -> Http2Socket {
        Http2Socket {
            id,
            remote,
            is_blocked: Cell::new(false),
            _shared: shared.add(&stream),
            stream: RefCell::new(stream),
            unflushed_bytes: Cell::new(0),
            is_closing: Cell::new(false),
            has_ended_output: Cell::new(false),
            is_shut_down: Cell::new(false),
            input_unblocked: LocalNotify::default(),
        }
    }

    pub(super) fn poll_read(&self, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream.borrow_mut()).poll_read(context, buffer)
    }

    /// Sends the dispatcher's output for this connection until there is none left or the socket is full.
    ///
    /// A socket error shuts the connection down.
    ///
    /// # Errors
    ///
    /// Returns a storage error that occurred while a streamed response was being produced.
    pub(super) fn send<S: StoreHandle>(
        &self,
        context: &mut Context<'_>,
        state: &mut LoopState<S>,
    ) -> Result<SendOutcome, Fatal> {
        let LoopState { store, dispatcher } = state;
        loop {
            let output = dispatcher.output(self.id, &mut store.pin())?;
            if output.is_empty() {
                self.input_unblocked.notify();
                return Ok(SendOutcome::Done);
            }
            let written = self.poll_write(context, output);
            match written {
                Poll::Ready(Ok(sent)) => {
                    dispatcher.connections_mut().consume_output(Instant::now(), self.id, sent)
                }
                Poll::Ready(Err(_)) => {
                    self.shutdown();
                    return Ok(SendOutcome::Done);
                }
                Poll::Pending => return Ok(SendOutcome::SocketFull),
            }
        }
    }

    /// Writes a prefix of `output` and returns its length.
    ///
    /// Bytes that TLS has buffered count as sent only once they have reached the socket. Until then they stay
    /// in the dispatcher, where its memory limits apply to them, and they are not passed to TLS a second
    /// time.
    fn poll_write(&self, context: &mut Context<'_>, output: &[u8]) -> Poll<io::Result<usize>> {
        let mut stream = self.stream.borrow_mut();
        if self.unflushed_bytes.get() == 0 {
            self.unflushed_bytes.set(ready!(Pin::new(&mut *stream).poll_write(context, output))?);
        }
        ready!(Pin::new(&mut *stream).poll_flush(context))?;
        Poll::Ready(Ok(self.unflushed_bytes.take()))
    }

    /// Wakes the reading task, because the dispatcher has resumed the connection's input.
    pub(super) fn resume_input(&self) {
        self.input_unblocked.notify();
    }

    /// Waits until the dispatcher may accept input again. Returns `false` if the connection has been shut
    /// down.
    pub(super) async fn wait_until_unblocked(&self) -> bool {
        self.input_unblocked.wait().await;
        !self.is_shut_down.get()
    }

    /// Returns whether the connection should be shut down as soon as its output has been sent.
    pub(super) fn is_closing(&self) -> bool {
        self.is_closing.get()
    }

    /// Closes the connection after the next flush, or immediately if the client is not reading its output.
    pub(super) fn close_after_flush(&self) {
        self.is_closing.set(true);
        if self.is_blocked.get() {
            self.shutdown();
        }
    }

    /// Ends the server's side of the connection, and leaves it to the client to close the other.
    ///
    /// The kernel may still hold the end of a large response, such as a snapshot. If both directions were shut
    /// down, the client's next frame would reset the connection and discard that data.
    pub(super) fn end_output(&self) {
        if !self.has_ended_output.replace(true) {
            self.stream.borrow_mut().shutdown_write();
        }
    }

    /// Returns whether [`Http2Socket::end_output`] has been called. Further input must then be discarded.
    pub(super) fn has_ended_output(&self) -> bool {
        self.has_ended_output.get()
    }

    /// Shuts down both directions, which makes the reading task exit.
    pub(super) fn shutdown(&self) {
        self.is_closing.set(true);
        self.is_shut_down.set(true);
        self.input_unblocked.notify();
        self.stream.borrow_mut().shutdown();
    }
}
