//! Receives handshakes and messages on connections that other members have opened.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};
use engine::types::MemberId;
use futures_io::AsyncRead;
use peer::hello::FORMAT;
use peer::{self, HandshakeError, Hello, HelloResponse, Lane, Malformed, decode_hello};

use super::sink::PeerSink;
use crate::runtime::{Runtime, Stream};
use crate::telemetry::metrics::PeerMetrics;
use crate::telemetry::rate_limit::{MALFORMED_PEER_MESSAGE, RejectionLog};

/// Allocation size of a connection's input buffer. Decoded Raft entries point into that memory, and keep it
/// allocated for as long as they are retained.
const INPUT_BUFFER_BYTES: usize = 64 << 10;

/// Time within which a peer must send its complete handshake.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a paused bulk connection checks whether the replica can accept more data.
const BACKPRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Tracks the newest inbound connection of each member and lane.
///
/// A peer reconnects when it considers a connection dead, and this end can take much longer to notice. When
/// the old connection finally closes, that must not be mistaken for the peer going away.
#[derive(Debug, Default)]
pub(super) struct InboundConns {
    newest: RefCell<BTreeMap<(MemberId, Lane), u64>>,
    /// The sequence number of the most recent connection.
    last_sequence: Cell<u64>,
}

impl InboundConns {
    /// Records a new connection from `member` and returns its sequence number.
    fn on_open(&self, member: MemberId, lane: Lane) -> u64 {
        let sequence = self.last_sequence.get() + 1;
        self.last_sequence.set(sequence);
        self.newest.borrow_mut().insert((member, lane), sequence);
        sequence
    }

    fn is_newest(&self, member: MemberId, lane: Lane, sequence: u64) -> bool {
        self.newest.borrow().get(&(member, lane)) == Some(&sequence)
    }

    /// Records that a connection has closed. Returns `true` if it had not been replaced by a newer one.
    fn on_close(&self, member: MemberId, lane: Lane, sequence: u64) -> bool {
        let is_newest = self.is_newest(member, lane, sequence);
        if is_newest {
            self.newest.borrow_mut().remove(&(member, lane));
        }
        is_newest
    }
}

/// The state that all inbound peer connections share.
pub(super) struct PeerReceiver<P> {
    pub runtime: Runtime,
    pub rejections: RejectionLog,
    pub metrics: Rc<PeerMetrics>,
    pub read_buffer: Rc<RefCell<Vec<u8>>>,
    pub sink: Rc<P>,
    pub conns: InboundConns,
}

impl<P> PeerReceiver<P> {
    /// Wraps a new connection. `head` holds the bytes that have already been read from it.
    pub fn accept(&self, stream: Stream, remote: Option<SocketAddr>, head: &[u8]) -> InboundConn<'_, P> {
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
    /// returns `None`.
    pub async fn read_hello(&mut self) -> io::Result<Option<Hello>> {
        let (runtime, started_at) = (self.receiver.runtime, Instant::now());
        loop {
            match decode_hello(&self.input) {
                Ok(Some((hello, len))) => {
                    self.input.advance(len);
                    return Ok(Some(hello));
                }
                Ok(None) => {
                    let time_left = HELLO_TIMEOUT.saturating_sub(started_at.elapsed());
                    runtime.timeout(time_left, self.read()).await.ok_or(io::ErrorKind::TimedOut)??;
                }
                Err(Malformed::Format { .. }) => {
                    self.reply(HelloResponse::Rejected { reason: HandshakeError::Format { theirs: FORMAT } })
                        .await?;
                    return Ok(None);
                }
                Err(error) => return Err(self.reject(error)),
            }
        }
    }

    /// Sends the response to the handshake, which is the only data sent on an inbound connection.
    pub async fn reply(&mut self, response: HelloResponse) -> io::Result<()> {
        self.stream.send(&response.encode()).await
    }

    /// Delivers messages to the sink until the connection ends, and reports when the peer connects and
    /// disconnects.
    pub async fn receive_messages(&mut self, hello: &Hello) -> io::Result<()> {
        let PeerReceiver { conns, sink, .. } = self.receiver;
        let sequence = conns.on_open(hello.from, hello.lane);
        if hello.lane == Lane::Urgent {
            sink.on_connected(hello.from, hello.state.supported_version);
        }
        let outcome = self.deliver_until_error(hello, sequence).await;
        if conns.on_close(hello.from, hello.lane, sequence) && hello.lane == Lane::Urgent {
            sink.on_disconnected(hello.from);
        }
        outcome
    }

    async fn deliver_until_error(&mut self, hello: &Hello, sequence: u64) -> io::Result<()> {
        let Hello { from, lane, .. } = *hello;
        let PeerReceiver { runtime, metrics, conns, sink, .. } = self.receiver;
        let series = metrics.series(from);
        loop {
            self.deliver_input(hello).inspect_err(|_| metrics.on_receive_failure(from))?;
            while lane == Lane::Bulk && sink.needs_backpressure() {
                runtime.sleep(BACKPRESSURE_POLL_INTERVAL).await;
                if !conns.is_newest(from, lane, sequence) {
                    // A paused connection is not read, so its closure would go unnoticed and replaced
                    // connections would accumulate.
                    return Err(io::Error::other("connection replaced by a newer one from the same peer"));
                }
            }
            let len = self.read().await?;
            series.received_bytes.inc_by(len as u64);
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
        Ok(())
    }

    /// Reads once, through the thread's shared buffer, and appends the bytes to `input`. Returns their
    /// number. The end of the stream is an error.
    async fn read(&mut self) -> io::Result<usize> {
        poll_fn(|context| {
            let mut buffer = self.receiver.read_buffer.borrow_mut();
            let len = ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer))?;
            self.input.extend_from_slice(&buffer[..len]);
            Poll::Ready(if len == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(len) })
        })
        .await
    }

    /// Logs malformed input and returns the error with which the connection is closed.
    fn reject(&self, error: Malformed) -> io::Error {
        self.receiver.rejections.record(MALFORMED_PEER_MESSAGE, self.remote);
        io::Error::other(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: a leader that had reconnected was considered down when its old connection closed.
    #[test]
    fn closing_a_replaced_connection_does_not_disconnect_the_peer() {
        let conns = InboundConns::default();
        let first = conns.on_open(MemberId(7), Lane::Urgent);
        let bulk = conns.on_open(MemberId(7), Lane::Bulk);
        let second = conns.on_open(MemberId(7), Lane::Urgent);
        assert!(
            !conns.is_newest(MemberId(7), Lane::Urgent, first)
                && conns.is_newest(MemberId(7), Lane::Bulk, bulk)
        );
        assert!(!conns.on_close(MemberId(7), Lane::Urgent, first));
        assert!(conns.on_close(MemberId(7), Lane::Urgent, second));
        let third = conns.on_open(MemberId(7), Lane::Urgent);
        assert!(third > second && conns.on_close(MemberId(7), Lane::Urgent, third));
    }
}
