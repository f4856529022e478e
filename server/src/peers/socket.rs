//! An established connection with another member, which works the same whichever end has dialled it.
//!
//! The event loop queues messages on a [`PeerSocket`] and writes them directly. Each socket also has a task,
//! which delivers what arrives and sends whatever the socket did not accept at once.
//!
//! The two directions never wait for each other. The task reads while its output is blocked, and sends while
//! backpressure keeps it from reading, so two members that both send and both pause cannot deadlock.
//!
//! While its [`BatchMeter`] shows load, the task lends the connection to the [`PeerThread`], and only passes messages to
//! and from that thread.

use std::cell::RefCell;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::BytesMut;
use engine::replica::handshake::PeerState;
use engine::replica::message::Message;
use engine::types::MemberId;
use peer::connections::{Connections, SocketId};
use peer::{BatchMeter, Encoder, KEEPALIVE, Lane, Malformed, SendBuffer};
use tokio::sync::mpsc;

use super::context::SocketContext;
use super::peer_thread::{Lender, LoanCounts, LoanError, MovedConnection, Outgoing, PeerThread};
use super::signals::SocketSignals;
use super::sink::PeerSink;
use super::transfer;
use crate::runtime::Stream;
use crate::telemetry::metrics::PeerSeries;

/// Allocation size of a connection's input buffer. Decoded Raft entries point into that memory, and keep it
/// allocated for as long as they are retained.
const INPUT_BUFFER_BYTES: usize = 64 << 10;

/// How often a paused bulk connection checks whether the replica can accept more data.
const BACKPRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How often a lent connection that receives no message reports its counts, and checks whether it has become idle.
/// The pauses of a member that is waiting for a slow disk are shorter.
const LOAN_TICK_INTERVAL: Duration = Duration::from_millis(200);

/// The other end of a connection, as its handshake has shown it.
#[derive(Clone, Copy, Debug)]
pub(super) struct RemotePeer {
    pub id: MemberId,
    pub lane: Lane,
    pub state: PeerState,
    /// The address of the other end, or `None` for a Unix socket.
    pub address: Option<SocketAddr>,
}

/// The thread that has a connection.
enum Place {
    /// The replica thread.
    Local(Stream),
    /// The peer thread, which takes its output through this channel.
    Lent(mpsc::Sender<Outgoing>, Arc<LoanCounts>),
    /// Neither, because the connection is on its way back or has failed. Output stays in the queue.
    Returning,
}

/// A socket whose handshake has succeeded.
pub(super) struct PeerSocket {
    pub remote: RemotePeer,
    place: RefCell<Place>,
    /// The output of this socket. It may begin in the middle of a frame, so it never moves to another socket.
    queue: RefCell<SendBuffer>,
    signals: Rc<SocketSignals>,
    series: Rc<PeerSeries>,
    /// The thread to which the connection may be lent.
    peer_thread: Option<PeerThread>,
    meter: RefCell<BatchMeter>,
}

/// The task of one socket.
struct SocketTask<'a, P> {
    socket: &'a PeerSocket,
    shared: &'a SocketContext<P>,
    connections: &'a RefCell<Connections>,
    /// The socket's ID in `connections`.
    id: SocketId,
}

impl PeerSocket {
    pub(super) fn new(
        remote: RemotePeer,
        stream: Stream,
        signals: Rc<SocketSignals>,
        series: Rc<PeerSeries>,
        peer_thread: Option<PeerThread>,
    ) -> PeerSocket {
        let (place, queue, meter) =
            (RefCell::new(Place::Local(stream)), RefCell::default(), RefCell::default());
        PeerSocket { remote, place, queue, signals, series, peer_thread, meter }
    }

    pub(super) fn queued_bytes(&self) -> usize {
        let lent_bytes = match &*self.place.borrow() {
            Place::Lent(_, counts) => counts.queued_bytes.load(Relaxed),
            Place::Local(_) | Place::Returning => 0,
        };
        self.queue.borrow().len_bytes() + lent_bytes
    }

    /// Lets `append` add whole frames to the queue.
    pub(super) fn append(&self, append: impl FnOnce(&mut SendBuffer)) {
        append(&mut self.queue.borrow_mut());
    }

    /// Queues `message` for the next [`PeerSocket::flush`], or passes it to the peer thread. Returns `false` if it was
    /// dropped because that thread is too far behind.
    pub(super) fn send(&self, message: Message, encoder: &mut Encoder) -> bool {
        self.measure(&message);
        let mut queue = self.queue.borrow_mut();
        match &*self.place.borrow() {
            // A message must not overtake the frames in the queue.
            Place::Lent(outgoing, _) if queue.len_bytes() == 0 => {
                outgoing.try_send(Outgoing::Message(message)).is_ok()
            }
            _ => {
                encoder.encode(&message, &mut queue);
                true
            }
        }
    }

    /// Sends as much as the socket accepts without blocking. The socket's task sends the rest.
    pub(super) fn flush(&self) {
        if !matches!(self.poll_send(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(()))) {
            self.signals.wake();
        }
    }

    /// Records the kernel's estimate of the round-trip time, if it has one.
    pub(super) fn sample_round_trip(&self) {
        if let Place::Local(stream) = &*self.place.borrow()
            && let Some(round_trip) = stream.round_trip()
        {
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
        let task = SocketTask { socket: self, shared, connections, id };
        let Err(error) = self.signals.until_closed(task.exchange(input)).await;
        error
    }

    /// Counts the writes in `message`, and wakes the task if the connection should move because of them.
    fn measure(&self, message: &Message) {
        if self.peer_thread.is_some() {
            let mut meter = self.meter.borrow_mut();
            let was_loaded = meter.is_loaded();
            meter.record(message);
            if meter.is_loaded() != was_loaded {
                self.signals.wake();
            }
        }
    }

    /// Returns the peer thread if that should have the connection.
    fn borrower(&self) -> Option<&PeerThread> {
        self.peer_thread.as_ref().filter(|_| self.meter.borrow().is_loaded())
    }

    /// Sends until the queue is empty. A keepalive that is due is sent only if nothing else is queued.
    fn poll_send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.signals.take_keepalive() && self.queued_bytes() == 0 {
            self.append(|queue| queue.extend(&KEEPALIVE));
        }
        let mut queue = self.queue.borrow_mut();
        match &mut *self.place.borrow_mut() {
            Place::Local(stream) => transfer::poll_send(context, stream, &mut queue, |len| {
                self.series.sent_bytes.inc_by(len as u64)
            }),
            Place::Lent(..) if queue.len_bytes() == 0 => Poll::Ready(Ok(())),
            Place::Lent(outgoing, _) if let Ok(slot) = outgoing.try_reserve() => {
                slot.send(Outgoing::Encoded(std::mem::take(&mut queue)));
                Poll::Ready(Ok(()))
            }
            // The task tries again at its next tick, or when it has the connection back.
            Place::Lent(..) | Place::Returning => Poll::Pending,
        }
    }
}

impl<P: PeerSink> SocketTask<'_, P> {
    async fn exchange(&self, mut input: BytesMut) -> io::Result<Infallible> {
        loop {
            while let Some(message) = peer::decode(&mut input).map_err(|error| self.reject(error))? {
                self.deliver(message)?;
            }
            self.on_incomplete(input.len());
            self.wait_for_capacity().await?;
            match self.socket.borrower() {
                Some(thread) => input = self.lend(thread, input).await?,
                None => self.read(&mut input).await?,
            }
        }
    }

    /// Reads once, and sends in the meantime. It returns early if the connection should be lent.
    async fn read(&self, input: &mut BytesMut) -> io::Result<()> {
        poll_fn(|context| {
            // An error is left for a read to find, because the peer's last messages may still be unread.
            let _ = self.socket.poll_send(context);
            match &mut *self.socket.place.borrow_mut() {
                Place::Local(stream) if self.socket.borrower().is_none() => {
                    transfer::poll_read(context, stream, &mut self.shared.read_buffer.borrow_mut(), input)
                        .map_ok(|len| self.on_received(len))
                }
                _ => Poll::Ready(Ok(())),
            }
        })
        .await
    }

    fn must_pause(&self) -> bool {
        self.socket.remote.lane == Lane::Bulk && self.shared.sink.needs_backpressure()
    }

    /// Only sends for as long as the replica cannot accept more data.
    async fn wait_for_capacity(&self) -> io::Result<()> {
        while self.must_pause() {
            self.connections.borrow_mut().on_paused(self.id);
            let failure = poll_fn(|context| match self.socket.poll_send(context) {
                Poll::Ready(Err(error)) => Poll::Ready(error),
                Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
            });
            if let Some(error) = self.shared.runtime.timeout(BACKPRESSURE_POLL_INTERVAL, failure).await {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Lets `thread` run the connection until the load ends or the replica needs a pause. Returns the input that has not
    /// been decoded then.
    async fn lend(&self, thread: &PeerThread, input: BytesMut) -> io::Result<BytesMut> {
        let PeerSocket { place, queue, .. } = self.socket;
        let Place::Local(stream) = place.replace(Place::Returning) else {
            unreachable!("only the task of a socket moves its connection")
        };
        let Lender { outgoing, mut incoming, counts, outcome } =
            thread.lend(MovedConnection { stream: stream.detach()?, output: queue.take(), input });
        place.replace(Place::Lent(outgoing, Arc::clone(&counts)));
        self.shared.metrics.on_lent();
        self.relay(&mut incoming, &counts).await?;

        place.replace(Place::Returning);
        while let Some(message) = incoming.recv().await {
            self.deliver(message)?;
        }
        self.report(&counts);
        let returned = outcome.await.map_err(io::Error::other)?.map_err(|error| match error {
            LoanError::Io(error) => error,
            LoanError::Malformed(error) => self.reject(error),
        });
        let MovedConnection { stream, mut output, input } = returned?;
        output.append(queue.take());
        queue.replace(output);
        place.replace(Place::Local(stream.attach(self.shared.runtime)?));
        Ok(input)
    }

    /// Delivers the messages of a lent connection until it should be taken back, or has failed.
    async fn relay(&self, incoming: &mut mpsc::Receiver<Message>, counts: &LoanCounts) -> io::Result<()> {
        loop {
            let next = poll_fn(|context| {
                let _ = self.socket.poll_send(context);
                if self.socket.borrower().is_some() { incoming.poll_recv(context) } else { Poll::Ready(None) }
            });
            let next = self.shared.runtime.timeout(LOAN_TICK_INTERVAL, next).await;
            self.report(counts);
            match next {
                Some(Some(message)) => {
                    self.deliver(message)?;
                    if self.must_pause() {
                        return Ok(());
                    }
                }
                Some(None) => return Ok(()),
                None => self.socket.meter.borrow_mut().on_tick(),
            }
        }
    }

    /// Reports the traffic of a lent connection since the last call.
    fn report(&self, counts: &LoanCounts) {
        self.socket.series.sent_bytes.inc_by(counts.sent_bytes.swap(0, Relaxed) as u64);
        if let len @ 1.. = counts.received_bytes.swap(0, Relaxed) {
            self.on_received(len);
            self.on_incomplete(counts.incomplete_bytes.load(Relaxed));
        }
    }

    fn on_received(&self, len: usize) {
        self.connections.borrow_mut().on_received(self.id, len);
        self.socket.series.received_bytes.inc_by(len as u64);
    }

    /// Reports that the input ends with `len` bytes of an incomplete message.
    fn on_incomplete(&self, len: usize) {
        if self.socket.remote.lane == Lane::Bulk && len > 0 {
            self.shared.sink.on_partial_message(self.socket.remote.id, len);
        }
    }

    /// Delivers a message to the replica, or fails if it is not acceptable.
    fn deliver(&self, message: Message) -> io::Result<()> {
        let (RemotePeer { id, state, .. }, sink) = (&self.socket.remote, &self.shared.sink);
        let problem = if message.from() != *id {
            "peer sent a message with another member's ID as the sender"
        } else if sink.check_peer(*id, state).is_err() {
            // Since the handshake, the peer was removed, or this member has learnt its founding or a new
            // cluster version. The peer gets the reason when it reconnects.
            "peer no longer belongs to the cluster"
        } else {
            self.socket.measure(&message);
            sink.on_message(message);
            return Ok(());
        };
        self.shared.metrics.on_receive_failure(*id);
        Err(io::Error::other(problem))
    }

    /// Counts and logs malformed input, and returns the error with which the connection is closed.
    fn reject(&self, error: Malformed) -> io::Error {
        self.shared.metrics.on_receive_failure(self.socket.remote.id);
        self.shared.reject(error, self.socket.remote.address)
    }
}
