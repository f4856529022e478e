//! The socket of one HTTP/2 connection, with the state of its output.
//!
//! The protocol state is in the dispatcher. `http2` reads from the socket, and `flush` decides when it sends
//! and how much.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use engine::replica::Fatal;
use engine::replica::view::StoreHandle;
use futures_io::{AsyncRead, AsyncWrite};
use net::service::ConnId;

use crate::context::LoopState;
use crate::runtime::{LocalNotify, Stream};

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
    /// Whether a task is waiting for the socket to become writable.
    pub is_blocked: Cell<bool>,
    /// Whether the connection is in the send queue.
    pub is_queued: Cell<bool>,
    /// Whether output is left over from a time when the socket was full. It is sent from the send queue.
    pub has_leftover_output: Cell<bool>,
    stream: RefCell<Stream>,
    /// The unused part of the send quantum in bytes, and the iteration in which it was granted.
    quantum_left: Cell<(usize, u64)>,
    has_more_output: Cell<bool>,
    /// Bytes that the stream has accepted but not flushed. Only a TLS stream buffers output.
    unflushed_bytes: Cell<usize>,
    /// Whether the connection closes once its output has been sent.
    is_closing: Cell<bool>,
    is_shut_down: Cell<bool>,
    /// Notified when all output has been sent or the socket is shut down.
    output_drained: LocalNotify,
}

impl Http2Socket {
    pub fn new(id: ConnId, stream: Stream, remote: Option<SocketAddr>) -> Http2Socket {
        Http2Socket {
            id,
            remote,
            is_blocked: Cell::new(false),
            is_queued: Cell::new(false),
            has_leftover_output: Cell::new(false),
            stream: RefCell::new(stream),
            quantum_left: Cell::default(),
            has_more_output: Cell::new(false),
            unflushed_bytes: Cell::new(0),
            is_closing: Cell::new(false),
            is_shut_down: Cell::new(false),
            output_drained: LocalNotify::default(),
        }
    }

    pub fn poll_read(&self, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream.borrow_mut()).poll_read(context, buffer)
    }

    /// Returns whether the last send ended with no quantum left, so that streamed responses may have more
    /// data.
    pub fn has_more_output(&self) -> bool {
        self.has_more_output.get()
    }

    /// Returns the number of bytes of the quantum that the last send did not use.
    pub fn quantum_left(&self) -> usize {
        self.quantum_left.get().0
    }

    /// Sends the dispatcher's output for this connection until there is none left or the socket is full.
    ///
    /// Streamed responses may produce up to `quantum` new bytes, plus whatever they left unused earlier in
    /// the same `iteration`. Other output is not limited. A socket error shuts the connection down.
    ///
    /// # Errors
    ///
    /// Returns a storage error that occurred while a streamed response was being produced.
    pub fn send<S: StoreHandle>(
        &self,
        context: &mut Context<'_>,
        state: &mut LoopState<S>,
        iteration: u64,
        quantum: usize,
    ) -> Result<SendOutcome, Fatal> {
        let LoopState { store, dispatcher } = state;
        let (unused, granted_in) = self.quantum_left.get();
        let mut quantum = quantum + if granted_in == iteration { unused } else { 0 };
        loop {
            let output = dispatcher.output(self.id, &mut store.pin(), &mut quantum)?;
            self.quantum_left.set((quantum, iteration));
            self.has_more_output.set(quantum == 0);
            if output.is_empty() {
                self.has_leftover_output.set(false);
                self.output_drained.notify();
                return Ok(SendOutcome::Done);
            }
            let written = self.poll_write(context, output);
            match written {
                Poll::Ready(Ok(sent)) => dispatcher.consume_output(Instant::now(), self.id, sent),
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

    /// Waits until all output has been sent. Returns `false` if the connection has been shut down.
    pub async fn wait_until_drained(&self) -> bool {
        self.output_drained.wait().await;
        !self.is_shut_down.get()
    }

    /// Returns whether the connection should be shut down as soon as its output has been sent.
    pub fn is_closing(&self) -> bool {
        self.is_closing.get()
    }

    /// Closes the connection after the next flush, or immediately if the client is not reading its output.
    pub fn close_after_flush(&self) {
        self.is_closing.set(true);
        if self.is_blocked.get() {
            self.shutdown();
        }
    }

    /// Shuts down both directions, which makes the reading task exit.
    pub fn shutdown(&self) {
        self.is_closing.set(true);
        self.is_shut_down.set(true);
        self.output_drained.notify();
        self.stream.borrow_mut().shutdown();
    }
}
