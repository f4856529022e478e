//! Connections to other members: opening sockets, the handshake, queueing and sending.
//!
//! An [`OutboundConn`] is one lane to one member. The event loop queues messages on it and writes them
//! directly to the socket. Each socket also has a task, which runs the steps of [`PeerConnector`]: it
//! establishes the connection, and sends whatever the socket did not accept at once.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use engine::replica::handshake::PeerState;
use engine::types::MemberId;
use futures_io::{AsyncRead, AsyncWrite};
use net::gocompat::url::{Scheme, Url};
use peer::connections::{Dial, PeerUrl, Timeouts};
use peer::{
    DIALER_KEEPALIVE, HandshakeError, HelloResponse, LISTENER_KEEPALIVE, Lane, Liveness,
    decode_hello_response,
};

use super::local_peer::LocalPeer;
use super::signals::SocketSignals;
use super::sink::{PeerSink, wait_for_handshake_state};
use crate::runtime::dial::{self, Address};
use crate::runtime::{Runtime, Stream};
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

/// A peer that has this many keepalives waiting to be read is flooding the connection, which is then closed.
const KEEPALIVES_PENDING_MAX: usize = 1 << 10;

/// Maximum number of different connection errors that are logged per peer and minute.
const LOGGED_ERRORS_MAX: usize = 8;

/// The loss of a connection that has lasted this long is logged even if the same error was logged recently.
const NEW_OUTAGE_AFTER: Duration = Duration::from_secs(2);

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
    /// The socket and the signals of its task, from the end of the handshake until the connection is lost.
    stream: RefCell<Option<(Stream, Rc<SocketSignals>)>>,
    /// The state that the peer sent in the last handshake.
    peer_state: Cell<PeerState>,
    status_log: RefCell<ConnectionLog>,
    metrics: Rc<PeerSeries>,
    round_trip_sampled_at: Cell<Option<Instant>>,
}

impl OutboundConn {
    /// Sets the URLs that log messages about this lane show.
    pub(super) fn set_urls(&self, urls: &[String]) {
        self.urls.replace(urls.to_vec());
    }

    /// Returns the state that the peer sent in the handshake, if the lane is connected.
    pub(super) fn peer_state(&self) -> Option<PeerState> {
        self.is_connected().then(|| self.peer_state.get())
    }

    fn is_connected(&self) -> bool {
        self.stream.borrow().is_some()
    }

    /// Returns whether another message may be queued.
    pub(super) fn has_capacity(&self) -> bool {
        let max = if self.is_connected() { QUEUE_BYTES_MAX } else { DISCONNECTED_QUEUE_BYTES_MAX };
        self.queue.borrow().len_bytes < max
    }

    /// Queues all chunks of one encoded message.
    pub(super) fn push(&self, chunks: impl Iterator<Item = Bytes>) {
        let mut queue = self.queue.borrow_mut();
        chunks.for_each(|chunk| queue.push(chunk));
    }

    /// Sends as much as the socket accepts without blocking. The socket's task sends the rest.
    pub(super) fn flush(&self) {
        if self.queue.borrow().len_bytes > 0
            && self.is_connected()
            && !matches!(self.poll_send(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(())))
        {
            self.stream.borrow().iter().for_each(|(_, signals)| signals.wake());
        }
    }

    /// Sends until the queue is empty.
    fn poll_send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let (mut queue, mut stream) = (self.queue.borrow_mut(), self.stream.borrow_mut());
        let Some((stream, _)) = stream.as_mut() else { return Poll::Ready(Ok(())) };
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

    /// Sends queued data and receives keepalives. Completes only when the connection has ended.
    fn poll_connection(
        &self,
        context: &mut Context<'_>,
        signals: &SocketSignals,
        on_received: impl Fn(usize),
    ) -> Poll<io::Result<Infallible>> {
        if signals.take_keepalive() && self.queue.borrow().len_bytes == 0 {
            self.queue.borrow_mut().push(Bytes::from_static(&DIALER_KEEPALIVE));
        }
        if let Poll::Ready(Err(error)) = self.poll_send(context) {
            return Poll::Ready(Err(error));
        }
        let mut stream = self.stream.borrow_mut();
        let (stream, _) = stream.as_mut().expect("the stream is set while the connection is polled");
        let mut buffer = [0; KEEPALIVES_PENDING_MAX];
        let mut received_len = 0;
        while received_len < KEEPALIVES_PENDING_MAX {
            let len = ready!(Pin::new(&mut *stream).poll_read(context, &mut buffer))?;
            if len == 0 {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            }
            if buffer[..len].iter().any(|byte| [*byte] != LISTENER_KEEPALIVE) {
                break;
            }
            received_len += len;
            on_received(len);
        }
        Poll::Ready(Err(io::Error::other("peer sent unexpected data on a send-only connection")))
    }
}

/// The two outbound connections to one member.
pub(super) struct Lanes {
    urgent: Rc<OutboundConn>,
    bulk: Rc<OutboundConn>,
}

impl Lanes {
    pub(super) fn new(to: MemberId, metrics: &PeerMetrics) -> Lanes {
        let [urgent, bulk] = [Lane::Urgent, Lane::Bulk].map(|lane| {
            Rc::new(OutboundConn {
                to,
                lane,
                urls: RefCell::default(),
                queue: RefCell::default(),
                stream: RefCell::default(),
                peer_state: Cell::default(),
                status_log: RefCell::new(ConnectionLog::new()),
                metrics: metrics.series(to),
                round_trip_sampled_at: Cell::default(),
            })
        });
        Lanes { urgent, bulk }
    }

    pub(super) fn both(&self) -> [&OutboundConn; 2] {
        [&self.urgent, &self.bulk]
    }

    pub(super) fn get(&self, lane: Lane) -> &Rc<OutboundConn> {
        match lane {
            Lane::Urgent => &self.urgent,
            Lane::Bulk => &self.bulk,
        }
    }
}

/// Returns the address in `url`, or `None` if it has a host name instead.
fn literal_address(url: &Url) -> Option<Address> {
    if matches!(url.scheme(), Scheme::Unix | Scheme::Unixs) {
        return Some(Address::Unix(url.address().into()));
    }
    Some(Address::Tcp(SocketAddr::new(url.host().parse().ok()?, url.port().parse().ok()?)))
}

/// Finds the host name in the URL `text`. An invalid URL has none, and fails when it is dialled.
pub(super) fn peer_url(text: &str) -> PeerUrl {
    let url = Url::parse(text).ok().filter(|url| literal_address(url).is_none());
    PeerUrl { text: text.to_owned(), name: url.map(|url| url.address().to_owned()) }
}

/// Performs the steps in the life of an outbound socket. None of them has a time limit of its own.
pub(super) struct PeerConnector<P> {
    pub runtime: Runtime,
    pub log: Logger,
    pub metrics: Rc<PeerMetrics>,
    pub local: Rc<LocalPeer>,
    pub tls: TlsConnector,
    pub timeouts: Timeouts,
    pub sink: Rc<P>,
}

impl<P: PeerSink> PeerConnector<P> {
    /// Opens the socket of `attempt` and waits until it is connected.
    pub(super) async fn dial(&self, attempt: &Dial) -> io::Result<(Stream, Url)> {
        let url = Url::parse(&attempt.url).map_err(io::Error::other)?;
        let address = attempt.address.map(Address::Tcp).or_else(|| literal_address(&url));
        let address = address.expect("a URL with a host name is dialled only after a lookup");
        let mut stream = self.runtime.dial(dial::dial(&address)?)?;
        poll_fn(|context| Pin::new(&mut stream).poll_write(context, &[])).await?;
        Ok((stream, url))
    }

    /// Performs TLS if `url` asks for it, and then the handshake. `is_stale` is whether the address comes
    /// from an earlier lookup.
    pub(super) async fn handshake(
        &self,
        mut stream: Stream,
        conn: &OutboundConn,
        url: &Url,
        is_stale: bool,
    ) -> io::Result<(Stream, Liveness)> {
        if url.scheme().is_secure() {
            stream = self.tls.connect(stream, url.host()).await?;
        }
        let liveness = self.exchange_hello(&mut stream, conn, url).await.map_err(|error| match is_stale {
            // Another host may have taken over the address, so a rejection says nothing about this member.
            true => io::Error::other(format!("at the last known address: {error}")),
            false => error,
        })?;
        Ok((stream, liveness))
    }

    /// Sends this member's hello and waits for the peer to accept it.
    async fn exchange_hello(
        &self,
        stream: &mut Stream,
        conn: &OutboundConn,
        url: &Url,
    ) -> io::Result<Liveness> {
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
                Some((HelloResponse::Accepted { state, liveness, .. }, _)) => {
                    if let Some(theirs) = state.founding.filter(|_| self.sink.is_of_other_founding(&state)) {
                        return Err(io::Error::other(HandshakeError::Founding { theirs }));
                    }
                    conn.peer_state.set(state);
                    self.sink.on_handshake(conn.to, &state);
                    return Ok(liveness);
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

    /// Uses `stream` for `conn` until it fails or is closed, and returns the reason. `on_received` is called
    /// with the number of bytes whenever keepalives arrive.
    pub(super) async fn run_connected(
        &self,
        conn: &OutboundConn,
        stream: Stream,
        signals: &Rc<SocketSignals>,
        on_received: impl Fn(usize),
    ) -> io::Error {
        conn.status_log.borrow_mut().on_connected(&self.log, conn);
        if conn.lane == Lane::Urgent {
            self.metrics.on_connected(self.local.member_id, conn.to);
        }
        conn.stream.replace(Some((stream, Rc::clone(signals))));
        let connection = poll_fn(|context| conn.poll_connection(context, signals, &on_received));
        let Err(error) = signals.until_closed(connection).await;
        conn.stream.take();
        if conn.lane == Lane::Urgent {
            self.metrics.on_disconnected(self.local.member_id, conn.to);
        }
        error
    }

    /// Reports that an attempt to connect `conn` has failed, or that its connection has ended.
    pub(super) fn on_failed(&self, conn: &OutboundConn, error: &io::Error) {
        // The first queued message may have been sent in part, and the others would be stale by the time the
        // next connection is established.
        conn.queue.take();
        if conn.lane == Lane::Bulk {
            self.metrics.on_send_failure(conn.to);
            self.sink.on_unreachable(conn.to);
        }
        conn.status_log.borrow_mut().on_error(&self.log, &self.local, conn, error);
    }
}

/// Logs when the connection to a peer is lost and restored. Only the urgent lane logs, on behalf of both
/// lanes.
struct ConnectionLog {
    /// Keyed by error text, because a peer with several addresses can alternate between different errors.
    errors: LogRateLimiter<String>,
    /// Whether the most recent message said that the connection was established.
    logged_as_connected: bool,
    /// The time at which the current connection was established, if there is one.
    connected_at: Option<Instant>,
}

impl ConnectionLog {
    fn new() -> ConnectionLog {
        let errors = LogRateLimiter::new(LOGGED_ERRORS_MAX);
        ConnectionLog { errors, logged_as_connected: false, connected_at: None }
    }

    fn should_log_error(&mut self, now: Instant, error: &str) -> bool {
        let is_new_outage = self.connected_at.take().is_some_and(|at| now >= at + NEW_OUTAGE_AFTER);
        self.errors.check(now, error.to_owned()).is_some() || is_new_outage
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
        self.connected_at = Some(Instant::now());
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

    #[test]
    fn only_host_names_are_looked_up() {
        for url in ["http://10.0.0.1:2380", "https://[::1]:2380", "unix://member:2380", "invalid"] {
            assert_eq!(peer_url(url).name, None, "{url}");
        }
        assert_eq!(peer_url("https://member.test:2380").name.as_deref(), Some("member.test:2380"));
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

    #[test]
    fn each_outage_is_logged_unless_the_connection_is_flapping() {
        let (mut status_log, start) = (ConnectionLog::new(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        let is_logged = [(0, 1), (2, 3), (4, 20), (21, 22)].map(|(connected, lost)| {
            status_log.connected_at = Some(at(connected));
            status_log.should_log_error(at(lost), "connection reset")
        });
        assert_eq!(is_logged, [true, false, true, false]);
    }
}
