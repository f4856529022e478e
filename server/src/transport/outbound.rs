//! Connections to other members: connecting, queueing, sending and reconnecting.
//!
//! An [`OutboundConn`] is one lane to one member. The event loop queues messages on it and writes them
//! directly to the socket. A background task, run by [`PeerConnector`], establishes the connection, sends
//! whatever the socket did not accept at once, and reconnects after a failure.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use engine::replica::handshake::PeerState;
use engine::types::MemberId;
use futures_io::{AsyncRead, AsyncWrite};
use net::gocompat::url::{Scheme, Url};
use peer::{HandshakeError, HelloResponse, Lane, decode_hello_response};

use super::dns_cache::DnsCache;
use super::local_peer::LocalPeer;
use super::sink::{PeerSink, wait_for_handshake_state};
use crate::runtime::dial::{self, Address};
use crate::runtime::{LocalNotify, Runtime, Stream};
use crate::telemetry::logging::Logger;
use crate::telemetry::metrics::{PeerMetrics, PeerSeries};
use crate::telemetry::rate_limit::LogRateLimiter;
use crate::tls::TlsConnector;

/// Queue size at which an established connection drops new messages. The window of a snapshot transfer is
/// smaller than this.
const QUEUE_BYTES_MAX: usize = 64 << 20;

/// Queue size at which a connection that is not established drops new messages. It is meant to hold votes and
/// small requests, not entries.
const DISCONNECTED_QUEUE_BYTES_MAX: usize = 256 << 10;

/// Chunks up to this size are copied into one buffer, so that they share a send.
const COALESCE_BYTES_MAX: usize = 16 << 10;

/// Lower bound of the timeout for connecting and completing the handshake.
const CONNECT_TIMEOUT_MIN: Duration = Duration::from_millis(250);

/// Upper bound of the timeout for connecting and completing the handshake.
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// Initial time between the starts of two connection attempts. It doubles after each attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(50);

/// Maximum time between the starts of two connection attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// A connection that lasted this long resets the backoff. A shorter one does not, because a peer may accept
/// connections and close them again repeatedly.
const STABLE_CONNECTION_MIN: Duration = Duration::from_secs(1);

/// Maximum number of different connection errors that are logged per peer and minute.
const LOGGED_ERRORS_MAX: usize = 8;

/// Time between two samples of the round-trip time.
const ROUND_TRIP_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Encoded messages that are waiting to be sent.
#[derive(Default)]
struct SendBuffer {
    chunks: VecDeque<Bytes>,
    /// Small chunks that have been copied together. They come after everything in `chunks`.
    coalesced: BytesMut,
    len_bytes: usize,
}

impl SendBuffer {
    fn push(&mut self, chunk: Bytes) {
        self.len_bytes += chunk.len();
        if chunk.len() <= COALESCE_BYTES_MAX {
            return self.coalesced.extend_from_slice(&chunk);
        }
        self.seal_coalesced();
        self.chunks.push_back(chunk);
    }

    /// Moves the coalesced bytes to the end of `chunks`.
    fn seal_coalesced(&mut self) {
        if !self.coalesced.is_empty() {
            self.chunks.push_back(self.coalesced.split().freeze());
        }
    }
}

/// One lane to one member. It outlives the individual sockets that carry it.
pub(super) struct OutboundConn {
    to: MemberId,
    lane: Lane,
    urls: RefCell<Vec<String>>,
    queue: RefCell<SendBuffer>,
    /// The socket, from the end of the handshake until the connection is lost.
    stream: RefCell<Option<Stream>>,
    /// The state that the peer sent in the last handshake.
    peer_state: Cell<PeerState>,
    /// Notified when a flush could not send everything, or when the lane is closed.
    needs_attention: LocalNotify,
    /// Notified to end the backoff early.
    retry: LocalNotify,
    is_closed: Cell<bool>,
    metrics: Rc<PeerSeries>,
    round_trip_sampled_at: Cell<Option<Instant>>,
}

impl OutboundConn {
    /// Sets the URLs for future connection attempts. An established connection is not affected.
    pub fn set_urls(&self, urls: &[String]) {
        if *self.urls.borrow() != urls {
            *self.urls.borrow_mut() = urls.to_vec();
        }
    }

    /// Shortens the current or next backoff to the minimum, because the peer is known to be running.
    pub fn retry_now(&self) {
        self.retry.notify();
    }

    /// Closes the lane permanently and makes its task exit.
    pub fn close(&self) {
        self.is_closed.set(true);
        self.needs_attention.notify();
    }

    /// Returns the state that the peer sent in the handshake, if the lane is connected.
    pub fn peer_state(&self) -> Option<PeerState> {
        self.is_connected().then(|| self.peer_state.get())
    }

    fn is_connected(&self) -> bool {
        self.stream.borrow().is_some()
    }

    /// Returns whether another message may be queued.
    pub fn has_capacity(&self) -> bool {
        let max = if self.is_connected() { QUEUE_BYTES_MAX } else { DISCONNECTED_QUEUE_BYTES_MAX };
        self.queue.borrow().len_bytes < max
    }

    /// Queues all chunks of one encoded message.
    pub fn push(&self, chunks: impl Iterator<Item = Bytes>) {
        let mut queue = self.queue.borrow_mut();
        chunks.for_each(|chunk| queue.push(chunk));
    }

    /// Sends as much as the socket accepts without blocking. The lane's task sends the rest.
    pub fn flush(&self) {
        if self.queue.borrow().len_bytes > 0
            && self.is_connected()
            && !matches!(self.poll_send(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(())))
        {
            self.needs_attention.notify();
        }
    }

    /// Sends until the queue is empty.
    fn poll_send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let (mut queue, mut stream) = (self.queue.borrow_mut(), self.stream.borrow_mut());
        let Some(stream) = stream.as_mut() else { return Poll::Ready(Ok(())) };
        queue.seal_coalesced();
        while let Some(chunk) = queue.chunks.front_mut() {
            let sent = ready!(Pin::new(&mut *stream).poll_write(context, chunk))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            chunk.advance(sent);
            if chunk.is_empty() {
                queue.chunks.pop_front();
            }
            queue.len_bytes -= sent;
            self.metrics.sent_bytes.inc_by(sent as u64);
        }
        self.sample_round_trip(stream);
        Pin::new(stream).poll_flush(context)
    }

    /// Records the kernel's round-trip estimate if a sample is due. Only the urgent lane is sampled, because
    /// large messages do not delay it.
    fn sample_round_trip(&self, stream: &Stream) {
        let now = Instant::now();
        let is_due = self.round_trip_sampled_at.get().is_none_or(|at| now >= at + ROUND_TRIP_SAMPLE_INTERVAL);
        if self.lane == Lane::Urgent && is_due {
            self.round_trip_sampled_at.set(Some(now));
            if let Some(round_trip) = stream.round_trip() {
                self.metrics.round_trip.observe(round_trip.as_secs_f64());
            }
        }
    }

    /// Uses `stream` for this lane until the connection fails (an error) or the lane is closed (`Ok`).
    async fn run_connected(&self, stream: Stream) -> io::Result<()> {
        *self.stream.borrow_mut() = Some(stream);
        let outcome = loop {
            let mut notified = pin!(self.needs_attention.wait());
            let polled = poll_fn(|context| match self.poll_connection(context) {
                Poll::Ready(outcome) => Poll::Ready(Some(outcome)),
                Poll::Pending => notified.as_mut().poll(context).map(|()| None),
            });
            if let Some(outcome) = polled.await {
                break outcome;
            }
        };
        *self.stream.borrow_mut() = None;
        outcome
    }

    /// Sends queued data and watches for the end of the connection. Completes only when it has ended.
    fn poll_connection(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_closed.get() {
            return Poll::Ready(Ok(()));
        }
        if let Poll::Ready(Err(error)) = self.poll_send(context) {
            return Poll::Ready(Err(error));
        }
        // The peer sends nothing after the handshake. Reading only serves to detect that it has disconnected.
        let mut stream = self.stream.borrow_mut();
        let stream = stream.as_mut().expect("the stream is set while the connection is polled");
        Poll::Ready(Err(match ready!(Pin::new(stream).poll_read(context, &mut [0; 16])) {
            Ok(0) => io::ErrorKind::ConnectionReset.into(),
            Ok(_) => io::Error::other("peer sent unexpected data on a send-only connection"),
            Err(error) => error,
        }))
    }
}

/// Opens outbound connections and keeps them connected.
pub(super) struct PeerConnector<P> {
    pub runtime: Runtime,
    pub log: Logger,
    pub metrics: Rc<PeerMetrics>,
    pub local: Rc<LocalPeer>,
    pub tls: TlsConnector,
    pub dns: DnsCache,
    /// A connection is closed if data that it has sent stays unacknowledged for this long.
    pub ack_timeout: Duration,
    pub sink: Rc<P>,
}

impl<P: PeerSink> PeerConnector<P> {
    /// Creates a lane to member `to` and spawns its task. The caller must set its URLs before yielding.
    pub fn open(self: &Rc<Self>, to: MemberId, lane: Lane) -> Rc<OutboundConn> {
        let conn = Rc::new(OutboundConn {
            to,
            lane,
            urls: RefCell::default(),
            queue: RefCell::default(),
            stream: RefCell::default(),
            peer_state: Cell::default(),
            needs_attention: LocalNotify::default(),
            retry: LocalNotify::default(),
            is_closed: Cell::new(false),
            metrics: self.metrics.series(to),
            round_trip_sampled_at: Cell::default(),
        });
        self.runtime.spawn_local(Rc::clone(self).keep_connected(Rc::clone(&conn)));
        conn
    }

    /// Connects, and reconnects with exponential backoff, until the lane is closed.
    async fn keep_connected(self: Rc<Self>, conn: Rc<OutboundConn>) {
        let (mut backoff, mut failures, mut timeout) = (BACKOFF_MIN, 0, ConnectTimeout::new());
        let mut status_log = ConnectionLog::new();
        while !conn.is_closed.get() {
            let started_at = Instant::now();
            let connected = self.runtime.timeout(timeout.0, self.connect(&conn, failures)).await;
            let outcome = match connected.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into())) {
                Ok(stream) => {
                    timeout.on_connected(started_at.elapsed());
                    status_log.on_connected(&self.log, &conn);
                    let connected_at = Instant::now();
                    if conn.lane == Lane::Urgent {
                        self.metrics.on_connected(self.local.member_id, conn.to);
                    }
                    let outcome = conn.run_connected(stream).await;
                    if conn.lane == Lane::Urgent {
                        self.metrics.on_disconnected(self.local.member_id, conn.to);
                    }
                    if connected_at.elapsed() >= STABLE_CONNECTION_MIN {
                        backoff = BACKOFF_MIN;
                    }
                    outcome
                }
                Err(error) => {
                    failures += 1;
                    timeout.on_failed();
                    Err(error)
                }
            };
            // The first queued message may have been sent in part, and the others would be stale by the time
            // the next connection is established.
            conn.queue.take();
            if conn.is_closed.get() {
                return;
            }
            if conn.lane == Lane::Bulk {
                self.metrics.on_send_failure(conn.to);
                self.sink.on_unreachable(conn.to);
            }
            if let Err(error) = outcome {
                status_log.on_error(&self.log, &self.local, &conn, &error);
            }
            // The minimum backoff cannot be cut short. Otherwise two members that keep accepting and dropping
            // each other's connections would trigger each other in a busy loop.
            self.runtime.sleep(BACKOFF_MIN.saturating_sub(started_at.elapsed())).await;
            self.runtime.timeout(backoff.saturating_sub(started_at.elapsed()), conn.retry.wait()).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Makes one connection attempt, including the handshake. Each failure moves on to the peer's next URL,
    /// and each pass through the URLs moves on to the next address of their host names.
    async fn connect(&self, conn: &OutboundConn, failures: usize) -> io::Result<Stream> {
        let (url, pass) = {
            let urls = conn.urls.borrow();
            let count = urls.len().max(1);
            let url = urls.get(failures % count).cloned();
            (url.ok_or_else(|| io::Error::other("the member has no peer URL"))?, failures / count)
        };
        let url = Url::parse(&url).map_err(io::Error::other)?;
        let address = self.resolve(&url, pass).await?;
        let is_stale = self.dns.is_stale(url.address());
        let mut stream = self.runtime.dial(dial::dial(&address, self.ack_timeout)?)?;
        if url.scheme().is_secure() {
            stream = self.tls.connect(stream, url.host()).await?;
        }
        match self.handshake(&mut stream, conn, &url).await {
            Ok(()) => Ok(stream),
            // Another host may have taken over the address, so a rejection says nothing about this member.
            Err(error) if is_stale => Err(io::Error::other(format!("at the last known address: {error}"))),
            Err(error) => Err(error),
        }
    }

    async fn resolve(&self, url: &Url, pass: usize) -> io::Result<Address> {
        if matches!(url.scheme(), Scheme::Unix | Scheme::Unixs) {
            return Ok(Address::Unix(url.address().into()));
        }
        if let (Ok(ip), Ok(port)) = (url.host().parse::<IpAddr>(), url.port().parse()) {
            return Ok(Address::Tcp(SocketAddr::new(ip, port)));
        }
        self.dns.resolve(self.runtime, url.address(), pass).await.map(Address::Tcp)
    }

    /// Sends this member's hello and waits for the peer to accept it.
    async fn handshake(&self, stream: &mut Stream, conn: &OutboundConn, url: &Url) -> io::Result<()> {
        let state = wait_for_handshake_state(self.runtime, &*self.sink, conn.to).await;
        stream.send(&self.local.hello(conn.to, url.as_str(), conn.lane, state).encode()).await?;
        let mut response = Vec::new();
        loop {
            let mut chunk = [0; 512];
            let len = stream.receive(&mut chunk).await?;
            if len == 0 {
                return Err(io::Error::other(
                    "peer closed the connection during the handshake; check that the URL belongs to a \
                     Kontiki member",
                ));
            }
            response.extend_from_slice(&chunk[..len]);
            match decode_hello_response(&response).map_err(|error| io::Error::other(error.to_string()))? {
                None => {}
                // The replica that began this handshake may have been replaced.
                Some(_) if conn.is_closed.get() => return Err(io::ErrorKind::ConnectionAborted.into()),
                Some((HelloResponse::Accepted { state, .. }, _)) => {
                    if let Some(theirs) = state.founding.filter(|_| self.sink.is_of_other_founding(&state)) {
                        return Err(io::Error::other(HandshakeError::Founding { theirs }));
                    }
                    conn.peer_state.set(state);
                    self.sink.on_handshake(conn.to, &state);
                    return Ok(());
                }
                Some((HelloResponse::Rejected { reason }, _)) => {
                    match reason {
                        HandshakeError::Removed => self.sink.on_local_member_removed(),
                        HandshakeError::TooOld { cluster } => self.sink.on_local_member_too_old(cluster),
                        _ => {}
                    }
                    return Err(io::Error::other(reason));
                }
            }
        }
    }
}

/// The timeout for the next connection attempt, adapted to how long the last successful one took.
///
/// The packet loss that broke a connection often drops the SYN of the next one as well. The kernel
/// retransmits a SYN only after one second, which is a whole election timeout. Starting a new attempt is
/// faster.
struct ConnectTimeout(Duration);

impl ConnectTimeout {
    fn new() -> ConnectTimeout {
        ConnectTimeout(CONNECT_TIMEOUT_MAX)
    }

    /// Sets the timeout to a multiple of `took`, so that distant members get more time.
    fn on_connected(&mut self, took: Duration) {
        self.0 = (took * 4).clamp(CONNECT_TIMEOUT_MIN, CONNECT_TIMEOUT_MAX);
    }

    /// Raises the timeout only slightly, because a failure more often means packet loss than higher latency.
    fn on_failed(&mut self) {
        self.0 = (self.0 * 5 / 4).min(CONNECT_TIMEOUT_MAX);
    }
}

/// Logs when the connection to a peer is lost and restored. Only the urgent lane logs, on behalf of both
/// lanes.
struct ConnectionLog {
    /// Keyed by error text, because a peer with several addresses can alternate between different errors.
    errors: LogRateLimiter<String>,
    /// Whether the most recent message said that the connection was established.
    logged_as_connected: bool,
}

impl ConnectionLog {
    fn new() -> ConnectionLog {
        ConnectionLog { errors: LogRateLimiter::new(LOGGED_ERRORS_MAX), logged_as_connected: false }
    }

    fn should_log_error(&mut self, now: Instant, error: &str) -> bool {
        self.errors.check(now, error.to_owned()).is_some()
    }

    fn on_error(&mut self, log: &Logger, local: &LocalPeer, conn: &OutboundConn, error: &io::Error) {
        let rejection = error.get_ref().and_then(|cause| cause.downcast_ref::<HandshakeError>());
        let error = error.to_string();
        if conn.lane == Lane::Urgent && self.should_log_error(Instant::now(), &error) {
            self.logged_as_connected = false;
            let (peer, urls) = (format!("{:x}", conn.to), conn.urls.borrow().join(","));
            if let Some(HandshakeError::Cluster { theirs }) = rejection {
                // Start scripts delete this member's data when they see this `error` field. As in etcd, only
                // the member whose connection was rejected logs it, and only if the cluster IDs differ.
                log.warn(
                    "request sent was ignored by remote peer due to cluster ID mismatch",
                    &[
                        ("remote-peer-id", &peer),
                        ("remote-peer-cluster-id", &format!("{theirs:x}")),
                        ("local-member-id", &format!("{:x}", local.member_id)),
                        ("local-member-cluster-id", &format!("{:x}", local.cluster_id)),
                        ("error", &"cluster ID mismatch"),
                    ],
                );
            }
            log.warn(
                "lost TCP streaming connection with remote peer",
                &[("remote-peer-id", &peer), ("remote-peer-urls", &urls), ("error", &error)],
            );
        }
    }

    fn on_connected(&mut self, log: &Logger, conn: &OutboundConn) {
        if conn.lane == Lane::Urgent && !std::mem::replace(&mut self.logged_as_connected, true) {
            let peer = format!("{:x}", conn.to);
            log.announce(
                "established TCP streaming connection with remote peer",
                &[("remote-peer-id", &peer)],
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: 60 ms of packet loss disconnected members for one to two seconds.
    #[test]
    fn nearby_peer_is_retried_before_the_kernel_retransmits() {
        for (took, expected) in [(1, [250, 312, 390, 488]), (300, [1200, 1500, 1875, 2000])] {
            let mut timeout = ConnectTimeout::new();
            timeout.on_connected(Duration::from_millis(took));
            for millis in expected {
                assert_eq!(timeout.0.as_millis(), millis, "the last connection took {took} ms");
                timeout.on_failed();
            }
        }
    }

    #[test]
    fn alternating_errors_are_each_logged_once_a_minute() {
        let (mut status_log, start) = (ConnectionLog::new(), Instant::now());
        let mut is_logged = |second| {
            let error = ["timed out", "connection refused"][second as usize % 2];
            status_log.should_log_error(start + Duration::from_secs(second), error)
        };
        let seconds = (0..120).filter(|second| is_logged(*second)).collect::<Vec<u64>>();
        assert_eq!(seconds, [0, 1, 60, 61]);
    }
}
