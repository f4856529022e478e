//! An established connection with another member, which works the same whichever end has dialled it.
//!
//! The event loop queues messages on a [`PeerSocket`] and writes them directly. Each socket also has a task,
//! which delivers what arrives and sends whatever the socket did not accept at once.
//!
//! The two directions never wait for each other. The task reads while its output is blocked, and sends while
//! backpressure keeps it from reading, so two members that both send and both pause cannot deadlock.

use std::cell::RefCell;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::BytesMut;
use engine::replica::handshake::PeerState;
use engine::types::MemberId;
use futures_io::AsyncWrite;
use peer::connections::{Connections, SocketId};
use peer::{KEEPALIVE, Lane, SendBuffer};

use super::context::SocketContext;
use super::signals::SocketSignals;
use super::sink::PeerSink;
use crate::runtime::Stream;
use crate::telemetry::metrics::PeerSeries;

/// Allocation size of a connection's input buffer. Decoded Raft entries point into that memory, and keep it
/// allocated for as long as they are retained.
const INPUT_BUFFER_BYTES: usize = 64 << 10;

/// How often a paused bulk connection checks whether the replica can accept more data.
const BACKPRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The other end of a connection, as its handshake has shown it.
#[derive(Clone, Copy, Debug)]
pub(super) struct RemotePeer {
    pub id: MemberId,
    pub lane: Lane,
    pub state: PeerState,
    /// The address of the other end, or `None` for a Unix socket.
    pub address: Option<SocketAddr>,
}

/// A socket whose handshake has succeeded.
pub(super) struct PeerSocket {
    pub remote: RemotePeer,
    stream: RefCell<Stream>,
    /// The output of this socket. It may begin in the middle of a frame, so it never moves to another socket.
    queue: RefCell<SendBuffer>,
    signals: Rc<SocketSignals>,
    series: Rc<PeerSeries>,
}

impl PeerSocket {
    pub(super) fn new(
        remote: RemotePeer,
        stream: Stream,
        signals: Rc<SocketSignals>,
        series: Rc<PeerSeries>,
    ) -> PeerSocket {
        PeerSocket { remote, stream: RefCell::new(stream), queue: RefCell::default(), signals, series }
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.queue.borrow().len_bytes()
    }

    /// Lets `append` add whole messages to the queue.
    pub(super) fn append(&self, append: impl FnOnce(&mut SendBuffer)) {
        append(&mut self.queue.borrow_mut());
    }

    /// Sends as much as the socket accepts without blocking. The socket's task sends the rest.
    pub(super) fn flush(&self) {
        if !matches!(self.poll_send(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(()))) {
            self.signals.wake();
        }
    }

    /// Records the kernel's estimate of the round-trip time, if it has one.
    pub(super) fn sample_round_trip(&self) {
        if let Some(round_trip) = self.stream.borrow().round_trip() {
            self.series.round_trip.observe(round_trip.as_secs_f64());
        }
    }

    /// Sends and receives until the connection fails or is closed, and returns the reason. `connections` knows
    /// the socket as `id`, and `head` holds the bytes that have arrived after the handshake.
    pub(super) async fn run<P: PeerSink>(
        &self,
        shared: &SocketContext<P>,
        connections: &RefCell<Connections>,
        id: SocketId,
        head: &[u8],
    ) -> io::Error {
        let mut input = BytesMut::with_capacity(INPUT_BUFFER_BYTES);
        input.extend_from_slice(head);
        self.flush();
        let Err(error) = self.signals.until_closed(self.exchange(shared, connections, id, input)).await;
        error
    }

    async fn exchange<P: PeerSink>(
        &self,
        shared: &SocketContext<P>,
        connections: &RefCell<Connections>,
        id: SocketId,
        mut input: BytesMut,
    ) -> io::Result<Infallible> {
        loop {
            self.deliver(shared, &mut input)
                .inspect_err(|_| shared.metrics.on_receive_failure(self.remote.id))?;
            while self.remote.lane == Lane::Bulk && shared.sink.needs_backpressure() {
                connections.borrow_mut().on_paused(id);
                let failure = poll_fn(|context| match self.poll_send(context) {
                    Poll::Ready(Err(error)) => Poll::Ready(error),
                    Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
                });
                if let Some(error) = shared.runtime.timeout(BACKPRESSURE_POLL_INTERVAL, failure).await {
                    return Err(error);
                }
            }
            let read = poll_fn(|context| {
                // An error is left for a read to find, because the peer's last messages may still be unread.
                let _ = self.poll_send(context);
                self.poll_read(context, &mut shared.read_buffer.borrow_mut(), &mut input)
            });
            let len = read.await?;
            connections.borrow_mut().on_received(id, len);
            self.series.received_bytes.inc_by(len as u64);
        }
    }

    /// Delivers all complete messages in `input`. Fails at the first one that is not acceptable.
    fn deliver<P: PeerSink>(&self, shared: &SocketContext<P>, input: &mut BytesMut) -> io::Result<()> {
        let (RemotePeer { id, lane, state, address }, sink) = (&self.remote, &shared.sink);
        while let Some(message) = peer::decode(input).map_err(|error| shared.reject(error, *address))? {
            if message.from() != *id {
                return Err(io::Error::other("peer sent a message with another member's ID as the sender"));
            }
            if sink.check_peer(*id, state).is_err() {
                // Since the handshake, the peer was removed, or this member has learnt its founding or a new
                // cluster version. The peer gets the reason when it reconnects.
                return Err(io::Error::other("peer no longer belongs to the cluster"));
            }
            sink.on_message(message);
        }
        if *lane == Lane::Bulk && !input.is_empty() {
            sink.on_partial_message(*id, input.len());
        }
        Ok(())
    }

    /// Sends until the queue is empty. A keepalive that is due is sent only if nothing else is queued.
    fn poll_send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let (mut queue, mut stream) = (self.queue.borrow_mut(), self.stream.borrow_mut());
        if self.signals.take_keepalive() && queue.len_bytes() == 0 {
            queue.extend(&KEEPALIVE);
        }
        ready!(queue.poll_drain(|segments| {
            let sent = ready!(Pin::new(&mut *stream).poll_write_vectored(context, segments))?;
            self.series.sent_bytes.inc_by(sent as u64);
            Poll::Ready(Ok(sent))
        }))?;
        Pin::new(&mut *stream).poll_flush(context)
    }

    /// Reads once through `buffer`, and appends the bytes to `input`. Returns their number. The end of the
    /// stream is an error.
    fn poll_read(
        &self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
        input: &mut BytesMut,
    ) -> Poll<io::Result<usize>> {
        let len = ready!(self.stream.borrow_mut().poll_append(context, buffer, input))?;
        Poll::Ready(if len == 0 { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(len) })
    }
}
