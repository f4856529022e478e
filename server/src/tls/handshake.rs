//! Drives a TLS handshake over a socket.
//!
//! rustls does no I/O, so this module moves bytes between the rustls session and the socket. The steps that
//! involve cryptography run on a background thread. No step starts after the time limit of its handshake, or
//! for a client that has disconnected.
//!
//! The expensive step of a server is its signature. The steps after it go before the signatures for other clients, so
//! that a client does not give up when that work is already done. They stay off the event loop all the same, because
//! the client chooses how many certificates they verify.

use std::future::poll_fn;
use std::io;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use futures_lite::future;
use net::gocompat::tls_errors;
use net::tls::names::CertNames;
use rustls::server::Acceptor;
use rustls::{Connection, Error, HandshakeKind};
use service::ClientId;

use super::state::TlsState;
use crate::runtime::tls_stream::{SyncAdapter, send, would_block_to_pending};
use crate::runtime::{BlockingPool, Stage, Stream, TlsStream};

/// The time limit for a handshake with a client, as in etcd.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a step that waits for a slot checks whether its client is still connected.
const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The number of bytes after the `ClientHello` that are processed on the event loop. They can hold an alert,
/// but no key and no certificate. A client that rejects the server sends an alert and disconnects at once,
/// and the log must still show its reason.
const ALERT_BYTES_MAX: usize = 32;

/// The details of a failed handshake, as needed for etcd's `rejected connection` log message.
#[derive(Debug)]
pub(super) struct HandshakeFailure {
    /// The error message, worded as in Go's `crypto/tls`.
    pub message: String,
    /// Whether the other side simply closed or reset the connection.
    pub is_eof: bool,
    /// The server name (SNI) that the client requested. It is empty if unknown.
    pub server_name: String,
    /// The names in the other side's certificate, if that certificate was the reason for the rejection.
    pub names: Option<Box<CertNames>>,
}

impl From<io::Error> for HandshakeFailure {
    fn from(error: io::Error) -> HandshakeFailure {
        let is_eof = matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset);
        let message = if is_eof { "EOF".to_owned() } else { error.to_string() };
        HandshakeFailure { message, is_eof, server_name: String::new(), names: None }
    }
}

impl From<Error> for HandshakeFailure {
    fn from(error: Error) -> HandshakeFailure {
        let names = tls_errors::cert_error(&error).map(|rejection| rejection.names.clone());
        HandshakeFailure {
            message: tls_errors::describe(&error),
            is_eof: false,
            server_name: String::new(),
            names: names.map(Box::new),
        }
    }
}

/// Returns the failure of a handshake whose time is up.
pub(super) fn timed_out() -> HandshakeFailure {
    io::Error::new(io::ErrorKind::TimedOut, "i/o timeout").into()
}

/// Runs the CPU-intensive steps of one handshake.
struct Steps<'a> {
    tls: &'a TlsState,
    deadline: Instant,
    /// Whether this member has accepted the connection. Otherwise it has opened it, and wants to read the
    /// reason for which the other side may have closed it.
    is_incoming: bool,
}

impl Steps<'_> {
    fn new(tls: &TlsState, is_incoming: bool) -> Steps<'_> {
        Steps { tls, deadline: Instant::now() + tls.handshake_timeout, is_incoming }
    }

    /// Waits for a slot and runs `work` on a background thread, unless the handshake has become pointless.
    async fn run<T: Send + 'static>(
        &self,
        socket: &Stream,
        stage: Stage,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, HandshakeFailure> {
        let check = || -> Result<(), HandshakeFailure> {
            if self.is_incoming && socket.has_disconnected() {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
            if Instant::now() < self.deadline { Ok(()) } else { Err(timed_out()) }
        };
        let client = ClientId::at(socket.peer_addr());
        let reserved = async { Ok(BlockingPool::reserve_in_stage(self.tls.step_kind, client, stage).await) };
        let abandoned = async {
            loop {
                self.tls.runtime.sleep(DISCONNECT_POLL_INTERVAL).await;
                check()?;
            }
        };
        let reserved: Result<_, HandshakeFailure> = future::or(reserved, abandoned).await;
        let slot = reserved?;
        check()?;
        Ok(slot.run(self.tls.runtime, work).await)
    }
}

/// Runs the server side of the handshake, including verification of the client certificate. `head` holds at
/// most a record header that has already been read from `socket`.
pub(super) async fn accept(
    tls: &TlsState,
    mut socket: Stream,
    mut head: &[u8],
) -> Result<Stream, HandshakeFailure> {
    let steps = Steps::new(tls, true);
    let mut acceptor = Acceptor::default();
    if !head.is_empty() {
        acceptor.read_tls(&mut head)?;
    }
    let accepted = loop {
        let received = poll_fn(|context| {
            would_block_to_pending(acceptor.read_tls(&mut SyncAdapter { socket: &mut socket, context }))
        });
        if received.await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        match acceptor.accept() {
            Ok(Some(accepted)) => break accepted,
            Ok(None) => {}
            Err((error, mut alert)) => {
                // Like Go, send no alert to a client that is not using TLS at all.
                if !tls_errors::is_not_tls(&error) {
                    send_alert(&mut socket, |out| alert.write(out));
                }
                return Err(error.into());
            }
        }
    };
    let hello = accepted.client_hello();
    let server_name = hello.server_name().unwrap_or_default().to_owned();
    let config = tls.configs.current().server.as_ref().map(|server| server.config_for(&hello));
    let config = config
        .expect("a TLS listener always has a server certificate, because a failed reload keeps the old one");
    let outcome = match steps.run(&socket, Stage::Beginning, move || accepted.into_connection(config)).await {
        Ok(Ok(session)) => finish(&steps, socket, Connection::Server(session)).await,
        Err(failure) => Err(failure),
        Ok(Err((error, mut alert))) => {
            send_alert(&mut socket, |out| alert.write(out));
            Err(error.into())
        }
    };
    outcome.map_err(|failure| HandshakeFailure { server_name, ..failure })
}

/// Runs the client side of the handshake with the server `host`.
pub(super) async fn connect(tls: &TlsState, socket: Stream, host: &str) -> Result<Stream, HandshakeFailure> {
    let session = tls.configs.current().client.connect(host).map_err(io::Error::other)?;
    finish(&Steps::new(tls, false), socket, Connection::Client(session)).await
}

/// Exchanges handshake messages until the handshake is complete.
async fn finish(
    steps: &Steps<'_>,
    mut socket: Stream,
    mut session: Connection,
) -> Result<Stream, HandshakeFailure> {
    let mut received_bytes = 0;
    loop {
        poll_fn(|context| send(&mut session, &mut socket, context)).await?;
        if !session.is_handshaking() {
            let chain = session.peer_certificates().unwrap_or_default();
            let revocable = steps.tls.configs.make_revocable(&socket, chain).map_err(io::Error::other)?;
            let presented = steps.tls.add_client(&socket, chain);
            return Ok(Stream::Tls(Box::new(TlsStream::new(socket, session, revocable, presented))));
        }
        let received = poll_fn(|context| {
            would_block_to_pending(session.read_tls(&mut SyncAdapter { socket: &mut socket, context }))
        });
        match received.await? {
            0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            len => received_bytes += len,
        }
        let stage = next_stage(&session);
        let process = move || {
            let processed = session.process_new_packets();
            (session, processed)
        };
        let processed;
        (session, processed) = if steps.is_incoming && received_bytes <= ALERT_BYTES_MAX {
            process()
        } else {
            steps.run(&socket, stage, process).await?
        };
        if let Err(error) = processed {
            send_alert(&mut socket, |out| session.write_tls(out));
            return Err(error.into());
        }
    }
}

/// Returns the stage of the next step of a handshake whose first `ClientHello` has been processed.
fn next_stage(session: &Connection) -> Stage {
    // A server that has asked for another key share signs only when it has the second `ClientHello`.
    let awaits_hello = session.handshake_kind() == Some(HandshakeKind::FullWithHelloRetryRequest)
        && session.negotiated_key_exchange_group().is_none();
    if awaits_hello { Stage::Beginning } else { Stage::Continuing }
}

/// Sends a TLS alert if the socket accepts it without blocking. Errors are ignored.
fn send_alert(socket: &mut Stream, write: impl FnOnce(&mut dyn io::Write) -> io::Result<usize>) {
    let context = &mut Context::from_waker(Waker::noop());
    let _ = write(&mut SyncAdapter { socket, context });
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::crypto::CryptoProvider;
    use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
    use rustls::pki_types::PrivateKeyDer;
    use rustls::version::{TLS12, TLS13};
    use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};

    use super::*;

    fn deliver(sender: &mut Connection, receiver: &mut Connection) {
        let mut flight = Vec::new();
        while sender.wants_write() {
            sender.write_tls(&mut flight).unwrap();
        }
        let mut unread = &flight[..];
        while !unread.is_empty() {
            receiver.read_tls(&mut unread).unwrap();
            receiver.process_new_packets().unwrap();
        }
    }

    #[test]
    fn only_steps_after_the_signature_go_first() {
        let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(own.cert.der().clone()).unwrap();
        let provider = |kx_groups| Arc::new(CryptoProvider { kx_groups, ..default_provider() });
        // The client sends a key share only for its first group.
        let client_groups = vec![kx_group::X25519, kx_group::SECP256R1];
        for (version, server_group, expected) in [
            (&TLS12, kx_group::X25519, &[Stage::Continuing][..]),
            (&TLS13, kx_group::X25519, &[Stage::Continuing]),
            (&TLS13, kx_group::SECP256R1, &[Stage::Beginning, Stage::Continuing]),
        ] {
            let client = ClientConfig::builder_with_provider(provider(client_groups.clone()))
                .with_protocol_versions(&[version])
                .unwrap()
                .with_root_certificates(roots.clone())
                .with_no_client_auth();
            let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
            let server = ServerConfig::builder_with_provider(provider(vec![server_group]))
                .with_protocol_versions(&[version])
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(vec![own.cert.der().clone()], key)
                .unwrap();
            let name = "localhost".try_into().unwrap();
            let mut client = Connection::from(ClientConnection::new(Arc::new(client), name).unwrap());
            let mut server = Connection::from(ServerConnection::new(Arc::new(server)).unwrap());
            deliver(&mut client, &mut server);
            for stage in expected {
                assert_eq!(next_stage(&server), *stage, "{version:?} with {server_group:?}");
                deliver(&mut server, &mut client);
                deliver(&mut client, &mut server);
            }
            assert!(!server.is_handshaking());
        }
    }
}
