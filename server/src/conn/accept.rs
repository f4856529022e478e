//! Accepts connections and routes each one according to its protocol.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use service::ConnKind;
use service::http::endpoints::{Port, Traffic};
use service::http::sniff::{LINE_LEN_MAX, Protocol, awaits_settings, reconnect_frames, sniff};

use super::connections::Opening;
use super::handler::{ConnectionHandler, SniffedConn};
use super::http2;
use super::limits::{ConnectionPermit, ServedAs};
use super::role::{ListenerRole, Schemes};
use crate::runtime::{Listener, Stream};
use crate::telemetry::rate_limit::UNKNOWN_PROTOCOL;
use crate::tls::TlsAcceptor;

/// Delay after a failed `accept`. Without it, a persistent error would keep the thread busy.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Delay between two checks of whether a held HTTP/2 handshake may be answered.
const HOLD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time after which a client whose handshake is still held is told to connect again. gRPC would give up after 20
/// seconds, and pause for longer after each such failure, up to two minutes.
const HOLD_TIME_MAX: Duration = Duration::from_secs(10);

/// Time for which that client's input is then discarded. A close with unread input would reset the connection, which can
/// destroy the frames.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(2);

/// Number of connections after which the accepting task yields, so that a flood of them cannot occupy the thread.
const ACCEPTS_BEFORE_YIELD: usize = 32;

/// The accepting task also yields while this many displaced connections still have their descriptors.
const CLOSING_BEFORE_YIELD: usize = 4;

/// The first byte of a TLS connection, which is the record type of a handshake. No plain protocol starts so.
const TLS_HANDSHAKE_RECORD: u8 = 22;

/// Accepts connections on `listener` whenever it is listening, and spawns a task for each. `acceptor`
/// performs the TLS handshake of the connections that use TLS.
pub(crate) async fn accept<H: ConnectionHandler>(
    handler: Rc<H>,
    listener: Listener,
    acceptor: TlsAcceptor,
    role: ListenerRole,
) {
    let is_for_clients = role.is_for_clients();
    let (schemes, ports) = (role.schemes, [role.plain, role.tls].map(Rc::new));
    let connections = handler.connections();
    let context = &connections.context;
    let (limit, mut accepts_since_yield) = (connections.limits.of(&ports[0]), 0);
    loop {
        if accepts_since_yield >= ACCEPTS_BEFORE_YIELD || limit.closing_count() >= CLOSING_BEFORE_YIELD {
            context.runtime.yield_to_io().await;
            accepts_since_yield = 0;
        }
        handler.wait_to_accept(&listener).await;
        match listener.accept().await {
            Ok(stream) => {
                let remote = stream.peer_addr();
                accepts_since_yield += 1;
                let (permit, displaced) = limit.open(remote);
                if let Some(displaced) = displaced {
                    connections.displace(&displaced);
                }
                let opening = is_for_clients.then(|| connections.begin_opening());
                let (handler, acceptor, [plain, tls]) =
                    (Rc::clone(&handler), acceptor.clone(), ports.clone());
                context.runtime.spawn_local(async move {
                    // An error means that the client disconnected or violated the protocol. Anything worth
                    // reporting has been reported where it was detected.
                    // A task is as large as its largest state, so the large, short-lived ones are boxed.
                    let secured = Box::pin(secure(&*handler, stream, remote, schemes, &acceptor));
                    if let Some(Ok((stream, head))) = permit.unless_displaced(secured).await {
                        let port = if matches!(stream, Stream::Tls(_)) { tls } else { plain };
                        let _ = serve_stream(handler, stream, head, &permit, port, opening).await;
                    }
                });
            }
            // The listener has stopped, because the server is shutting down or looks gone.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                context.runtime.sleep(ACCEPT_RETRY_DELAY).await
            }
            Err(error) => {
                context.log.warn("failed to accept a client connection", &[("error", &error.to_string())]);
                context.runtime.sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Runs the TLS handshake if `stream` uses TLS. Returns the stream to use from now on, and the plaintext that
/// has already been read from it.
///
/// # Errors
///
/// Fails if the handshake fails, or if the client disconnects or times out before it has sent anything.
async fn secure<H: ConnectionHandler>(
    handler: &H,
    mut stream: Stream,
    remote: Option<SocketAddr>,
    schemes: Schemes,
    acceptor: &TlsAcceptor,
) -> io::Result<(Stream, Vec<u8>)> {
    match schemes {
        Schemes::Plain => Ok((stream, Vec::new())),
        Schemes::Tls => Ok((acceptor.accept(stream, &[]).await?, Vec::new())),
        Schemes::Both => {
            let deadline = handler.connections().http1_timeouts.register(Instant::now(), remote);
            let mut first = [0];
            if deadline.timeout(stream.receive(&mut first)).await.transpose()? != Some(first.len()) {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            drop(deadline);
            match first {
                [TLS_HANDSHAKE_RECORD] => Ok((acceptor.accept(stream, &first).await?, Vec::new())),
                _ => Ok((stream, first.to_vec())),
            }
        }
    }
}

/// Detects the protocol of `stream`, from which `head` has already been read, and serves the connection until
/// it closes. A protocol that `port` does not serve is logged, and the connection is closed.
///
/// # Errors
///
/// Returns socket errors and protocol violations by the client.
async fn serve_stream<H: ConnectionHandler>(
    handler: Rc<H>,
    mut stream: Stream,
    mut head: Vec<u8>,
    permit: &ConnectionPermit,
    port: Rc<Port>,
    opening: Option<Opening>,
) -> io::Result<()> {
    stream.set_nodelay();
    let remote = permit.handle.remote;
    let deadline = handler.connections().http1_timeouts.register(Instant::now(), remote);
    let sniffed = Box::pin(deadline.timeout(read_head(&mut stream, &mut head)));
    let protocol = match permit.unless_displaced(sniffed).await.flatten().transpose()? {
        // The connection was displaced, its deadline passed, or the client disconnected before the protocol was clear.
        None | Some(Protocol::Undecided) => return Ok(()),
        Some(protocol) => protocol,
    };
    let is_for_clients = opening.is_some();
    drop(opening);
    // The connection was accepted just before the listener stopped, or it uses a Unix socket, which keeps listening.
    if is_for_clients && handler.connections().looks_gone() {
        return Ok(());
    }
    let reject = || {
        handler.connections().context.rejections.record(UNKNOWN_PROTOCOL, remote);
        Ok(())
    };
    match (protocol, http2_kind(&port, matches!(stream, Stream::Tls(_)))) {
        (Protocol::Http2, Some(_)) if !handler.connections().establish(permit, false) => Ok(()),
        (Protocol::Http2, Some(kind)) => {
            // The dispatcher enforces the timeouts of HTTP/2 connections.
            drop(deadline);
            let held = Box::pin(hold_handshake(&*handler, &mut stream, &mut head));
            if permit.unless_displaced(held).await.transpose()? != Some(HoldEnd::Serve) {
                return Ok(());
            }
            http2::serve(handler, stream, permit, port, kind, head).await
        }
        (Protocol::Peer, _) if *port != Port::Peer => reject(),
        (Protocol::Http1, _) if matches!(*port, Port::Client(_, Traffic::Grpc)) => reject(),
        (Protocol::Http1, _) if !handler.connections().establish(permit, false) => Ok(()),
        (Protocol::Http1, _) => {
            deadline.is_for_clients.set(is_for_clients);
            permit.handle.served.replace(Some(ServedAs::Http1(Rc::clone(&deadline))));
            let served = Box::pin(handler.serve_http1(SniffedConn { stream, remote, port, head, deadline }));
            permit.unless_displaced(served).await.unwrap_or(Ok(()))
        }
        (Protocol::Peer, _) => {
            Box::pin(handler.serve_peer(SniffedConn { stream, remote, port, head, deadline }, permit)).await
        }
        (Protocol::Unknown | Protocol::Http2 | Protocol::Undecided, _) => reject(),
    }
}

/// The next step for a connection whose handshake is no longer held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HoldEnd {
    Serve,
    /// The client has been told to connect again.
    Close,
}

/// Leaves the handshake of a gRPC client unanswered while the member is [not ready](service::holds_handshake) for it.
/// A request ends the wait, and so does [`HOLD_TIME_MAX`]. Further input is appended to `head`.
async fn hold_handshake(
    handler: &impl ConnectionHandler,
    stream: &mut Stream,
    head: &mut Vec<u8>,
) -> io::Result<HoldEnd> {
    let connections = handler.connections();
    let began_at = Instant::now();
    while connections.holds_handshake(began_at.elapsed()) && awaits_settings(head) {
        let mut chunk = [0; LINE_LEN_MAX];
        if began_at.elapsed() >= HOLD_TIME_MAX {
            let send_and_drain = async {
                stream.send(&reconnect_frames()).await?;
                while stream.receive(&mut chunk).await? > 0 {}
                io::Result::Ok(())
            };
            connections.context.runtime.timeout(DRAIN_TIME_MAX, send_and_drain).await.transpose()?;
            return Ok(HoldEnd::Close);
        }
        let read = connections.context.runtime.timeout(HOLD_POLL_INTERVAL, stream.receive(&mut chunk));
        match read.await.transpose()? {
            Some(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            len => head.extend_from_slice(&chunk[..len.unwrap_or(0)]),
        }
    }
    Ok(HoldEnd::Serve)
}

/// Returns what an HTTP/2 connection on `port` may carry, or `None` if HTTP/2 is not allowed. Non-gRPC HTTP
/// requests over HTTP/2 are served only with TLS.
fn http2_kind(port: &Port, is_tls: bool) -> Option<ConnKind> {
    match port {
        Port::Client(_, Traffic::Both) if is_tls => Some(ConnKind::GrpcAndHttp),
        Port::Client(_, Traffic::Both | Traffic::Grpc) => Some(ConnKind::Grpc),
        Port::Client(_, Traffic::Http) | Port::Metrics | Port::Peer => is_tls.then_some(ConnKind::Http),
    }
}

/// Reads into `head` until the protocol can be identified. If the connection closes first, the result is
/// still the undecided value of [`Protocol`].
async fn read_head(stream: &mut Stream, head: &mut Vec<u8>) -> io::Result<Protocol> {
    loop {
        let mut chunk = [0; LINE_LEN_MAX];
        let len = stream.receive(&mut chunk).await?;
        head.extend_from_slice(&chunk[..len]);
        let protocol = sniff(head);
        if protocol != Protocol::Undecided || len == 0 {
            return Ok(protocol);
        }
    }
}
