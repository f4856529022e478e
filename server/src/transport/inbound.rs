//! Receives handshakes and messages on connections that other members have opened.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use futures_io::{AsyncRead, AsyncWrite};
use peer::connections::{Connections, SocketId};
use peer::{self, Hello, HelloResponse, LISTENER_KEEPALIVE, Lane, Malformed, decode_hello};

use super::signals::SocketSignals;
use super::sink::PeerSink;
use crate::runtime::{Runtime, Stream};
use crate::telemetry::metrics::PeerMetrics;
use crate::telemetry::rate_limit::{MALFORMED_PEER_MESSAGE, OTHER_FORMAT, RejectionLog};

/// Allocation size of a connection's input buffer. Decoded Raft entries point into that memory, and keep it
/// allocated for as long as they are retained.
const INPUT_BUFFER_BYTES: usize = 64 << 10;

/// How often a paused bulk connection checks whether the replica can accept more data.
const BACKPRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The state that all inbound peer connections share.
pub(super) struct PeerReceiver<P> {
    pub runtime: Runtime,
    pub rejections: RejectionLog,
    pub metrics: Rc<PeerMetrics>,
    pub read_buffer: Rc<RefCell<Vec<u8>>>,
    pub sink: Rc<P>,
}

impl<P> PeerReceiver<P> {
    /// Wraps a new connection. `head` holds the bytes that have already been read from it.
    pub(super) fn accept(
        &self,
        stream: Stream,
        remote: Option<SocketAddr>,
        head: &[u8],
    ) -> InboundConn<'_, P> {
        let mut input = BytesMut::with_capacity(INPUT_BUFFER_BYTES);
        input.extend_from_slice(head);
        InboundConn { receiver: self, stream, remote, input }
    }
}

/// One connection from another member.
pub(super) struct InboundConn<'a, P> {
    receiver: &'a PeerReceiver<P>,
    stream: Stream,
    remote: Option<SocketAddr>,
    /// Bytes that have been received but not decoded.
    input: BytesMut,
}

impl<P: PeerSink> InboundConn<'_, P> {
    /// Reads the peer's handshake. If it uses an unsupported protocol version, this sends the rejection and
    /// returns `None`. The caller limits the wait.
    pub(super) async fn read_hello(&mut self) -> io::Result<Option<Hello>> {
        loop {
            match decode_hello(&self.input) {
                Ok(Some((hello, len))) => {
                    self.input.advance(len);
                    return Ok(Some(hello));
                }
                Ok(None) => {
                    poll_fn(|context| self.poll_read(context)).await?;
                }
                Err(Malformed::Format { theirs }) => {
                    self.receiver.rejections.record(OTHER_FORMAT, self.remote);
                    self.stream.send(&HelloResponse::encode_format_rejection(theirs)).await?;
                    return Ok(None);
                }
                Err(error) => return Err(self.reject(error)),
            }
        }
    }

    /// Sends the response to the handshake. Only keepalives follow it.
    pub(super) async fn reply(&mut self, response: HelloResponse) -> io::Result<()> {
        self.stream.send(&response.encode()).await
    }

    /// Delivers messages to the sink and sends keepalives, until the connection fails. `connections` knows
    /// it as `socket`.
    pub(super) async fn receive_messages(
        &mut self,
        hello: &Hello,
        socket: SocketId,
        signals: &SocketSignals,
        connections: &RefCell<Connections>,
    ) -> io::Result<()> {
        let Hello { from, lane, .. } = *hello;
        let PeerReceiver { runtime, metrics, sink, .. } = self.receiver;
        let series = metrics.series(from);
        loop {
            self.deliver_input(hello).inspect_err(|_| metrics.on_receive_failure(from))?;
            while lane == Lane::Bulk && sink.needs_backpressure() {
                connections.borrow_mut().on_paused(socket);
                self.send_keepalive_if_due(signals);
                runtime.sleep(BACKPRESSURE_POLL_INTERVAL).await;
            }
            let read = poll_fn(|context| {
                self.send_keepalive_if_due(signals);
                self.poll_read(context)
            });
            let len = read.await?;
            connections.borrow_mut().on_received(socket, len);
            series.received_bytes.inc_by(len as u64);
        }
    }

    /// Sends a keepalive if one has been requested and the socket takes it at once.
    ///
    /// A socket that is full holds keepalives already. An error is left for a read to find, because the
    /// peer's last messages may still be unread.
    fn send_keepalive_if_due(&mut self, signals: &SocketSignals) {
        if signals.take_keepalive() {
            let context = &mut Context::from_waker(Waker::noop());
            let _ = Pin::new(&mut self.stream).poll_write(context, &LISTENER_KEEPALIVE);
            let _ = Pin::new(&mut self.stream).poll_flush(context);
        }
    }

    /// Delivers all complete messages that have been received. Fails at the first one that is not acceptable.
    fn deliver_input(&mut self, hello: &Hello) -> io::Result<()> {
        let sink = &self.receiver.sink;
        while let Some(message) = peer::decode(&mut self.input).map_err(|error| self.reject(error))? {
            if message.from() != hello.from {
                return Err(io::Error::other("peer sent a message with another member's ID as the sender"));
            }
            if sink.check_peer(hello.from, &hello.state).is_err() {
                // Since the handshake, the peer was removed, or this member has learnt its founding or a new
                // cluster version. The peer gets the reason when it reconnects.
                return Err(io::Error::other("peer no longer belongs to the cluster"));
            }
            sink.on_message(message);
        }
        if hello.lane == Lane::Bulk && !self.input.is_empty() {
            sink.on_partial_message(hello.from, self.input.len());
        }
        Ok(())
    }

    /// Reads once, through the thread's shared buffer, and appends the bytes to `input`. Returns their
    /// number. The end of the stream is an error.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut buffer = self.receiver.read_buffer.borrow_mut();
        let len = ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer))?;
        self.input.extend_from_slice(&buffer[..len]);
        Poll::Ready(if len == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(len) })
    }

    /// Logs malformed input and returns the error with which the connection is closed.
    fn reject(&self, error: Malformed) -> io::Error {
        self.receiver.rejections.record(MALFORMED_PEER_MESSAGE, self.remote);
        io::Error::other(error)
    }
}
