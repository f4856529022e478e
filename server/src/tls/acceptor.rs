//! The server side of TLS: runs the handshake on accepted connections and logs the ones that are rejected.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use net::tls::connected::FaultyClient;
use net::tls::expiry::CertificateExpiry;
use net::tls::names::CertNames;
use rustls::pki_types::UnixTime;

use super::handshake::{self, HANDSHAKE_TIMEOUT, HandshakeFailure, timed_out};
use super::san_check;
use super::state::{ConnectionKind, SharedConfigs, TlsState};
use crate::runtime::{Runtime, Stream};
use crate::telemetry::logging::{Logger, Value};

/// The time limit for the DNS lookups that match a peer's address to its certificate. It is about as long as
/// the system resolver waits for a name server that is down.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Performs the TLS handshake on accepted connections, or passes them through if TLS is not configured. It is
/// cheap to clone.
#[derive(Clone)]
pub struct TlsAcceptor {
    state: Option<Rc<TlsState>>,
}

impl TlsAcceptor {
    /// Creates an acceptor that returns connections unchanged.
    pub fn plain() -> TlsAcceptor {
        TlsAcceptor { state: None }
    }

    pub(super) fn with_tls(state: &Rc<TlsState>) -> TlsAcceptor {
        TlsAcceptor { state: Some(Rc::clone(state)) }
    }

    /// Returns the configurations for [`TlsAcceptor::for_frontend`], or `None` if TLS is not configured.
    pub fn configs(&self) -> Option<SharedConfigs> {
        self.state.as_ref().map(|tls| tls.configs.clone())
    }

    /// Creates the acceptor of client connections for the calling thread. It uses the `configs` of another thread's
    /// acceptor, and that thread reloads the files for both.
    pub fn for_frontend(runtime: Runtime, log: &Logger, configs: Option<SharedConfigs>) -> TlsAcceptor {
        let open =
            |configs| TlsState::new(runtime, log.clone(), ConnectionKind::Client, configs, HANDSHAKE_TIMEOUT);
        TlsAcceptor { state: configs.map(open).map(Rc::new) }
    }

    /// Returns the expiry of each certificate file that new connections use.
    pub fn expiries(&self) -> Vec<CertificateExpiry> {
        self.state.as_ref().map(|tls| tls.configs.current().expiries.clone()).unwrap_or_default()
    }

    /// Returns the connected clients of all threads whose certificates need attention, or `None` if clients need no
    /// certificate. Only one task may call this, and it must do so regularly, because closed connections are forgotten here.
    pub async fn faulty_clients(&self) -> Option<Vec<FaultyClient>> {
        let tls = self.state.as_ref()?;
        let verifier = Arc::clone(tls.configs.current().server.as_ref()?.client_verifier()?);
        let clients = Arc::clone(&tls.configs.clients);
        if clients.is_empty() {
            return Some(Vec::new());
        }
        Some(tls.runtime.spawn_blocking(move || clients.check(&verifier, UnixTime::now())).await)
    }

    /// Returns why the files on disk cannot be reloaded, if new connections use earlier ones for that reason. The
    /// acceptor of a frontend thread does not know that.
    pub fn reload_error(&self) -> Option<String> {
        self.state.as_ref()?.reload_error.borrow().clone()
    }

    /// Runs the handshake on `stream` and returns the stream to use from now on. `head` is the start of the
    /// first TLS record, if that has already been read from `stream`.
    ///
    /// # Errors
    ///
    /// Fails if the handshake fails or times out, or if a peer's address does not match its certificate. The
    /// rejection has already been logged, so the caller does not need to report it.
    pub async fn accept(&self, stream: Stream, head: &[u8]) -> io::Result<Stream> {
        let Some(tls) = &self.state else { return Ok(stream) };
        stream.set_nodelay();
        let remote = stream.peer_addr();
        let accept_and_verify = async {
            let handshake = handshake::accept(tls, stream, head);
            let result = tls.runtime.timeout(tls.handshake_timeout, handshake).await;
            let stream = result.ok_or_else(timed_out)??;
            check_address(tls, &stream, remote).await?;
            Ok(stream)
        };
        accept_and_verify.await.map_err(|failure: HandshakeFailure| {
            log_rejection(tls, remote, &failure);
            io::Error::other(failure.message)
        })
    }
}

/// Checks that the remote address matches the subject alternative names in the client certificate. The check
/// applies only to TCP connections from peers that presented a certificate.
async fn check_address(
    tls: &TlsState,
    stream: &Stream,
    remote: Option<SocketAddr>,
) -> Result<(), HandshakeFailure> {
    let (true, Some(remote), Some(certificate)) =
        (tls.configs.checks_addresses, remote, stream.peer_certificate())
    else {
        return Ok(());
    };
    let (names, peer) = (CertNames::of(certificate), remote.ip());
    let checked = match san_check::check_without_dns(&names, peer) {
        Some(result) => result,
        None => {
            let check = tls.san_checker.check(&names.dns, peer);
            tls.runtime.timeout(LOOKUP_TIMEOUT, check).await.ok_or_else(timed_out)?
        }
    };
    checked.map_err(|error| HandshakeFailure {
        message: error.to_string(),
        is_eof: false,
        server_name: String::new(),
        names: Some(Box::new(names)),
    })
}

/// Logs a rejected connection with etcd's message, at most once a minute for each source address. A client
/// that merely disconnected is logged at debug level.
fn log_rejection(tls: &TlsState, remote: Option<SocketAddr>, failure: &HandshakeFailure) {
    let msg = match tls.kind {
        ConnectionKind::Client => "rejected connection on client endpoint",
        ConnectionKind::Peer => "rejected connection on peer endpoint",
    };
    let from = remote.map_or_else(String::new, |remote| remote.to_string());
    let addresses: Vec<String>;
    let mut fields: Vec<(&str, &dyn Value)> =
        vec![("remote-addr", &from), ("server-name", &failure.server_name)];
    if let Some(names) = &failure.names {
        addresses = names.addresses.iter().map(|address| address.to_string()).collect();
        fields.push(("ip-addresses", &addresses));
        fields.push(("dns-names", &names.dns));
    }
    fields.push(("error", &failure.message));
    if failure.is_eof {
        return tls.log.debug(msg, &fields);
    }
    let suppressed = tls.rejections.borrow_mut().check(Instant::now(), remote.map(|remote| remote.ip()));
    if let Some(suppressed) = suppressed {
        fields.push(("suppressed", &suppressed));
        tls.log.warn(msg, &fields);
    }
}
