//! The state that the acceptor and the connector of one thread share, and the task that reloads the files for all
//! threads. That task also ends the connections whose certificates a new revocation list names.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use net::tls::connected::{ConnectedClients, PresentedChain};
use net::tls::crl::{ChainSerials, CrlError};
use rustls::pki_types::CertificateDer;

use super::reload::{TlsConfigs, TlsFiles};
use super::san_check::SanChecker;
use crate::runtime::{JobKind, Runtime, SharedSocket, SharedSockets, Stream};
use crate::telemetry::logging::Logger;
use crate::telemetry::rate_limit::LogRateLimiter;

/// The interval at which the TLS files are polled. A change applies to new connections within two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The kind of connection that a TLS configuration applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionKind {
    /// Incoming connections from clients.
    Client,
    /// Incoming and outgoing connections between members.
    Peer,
}

/// The configurations for new connections of one kind. Clones share them, also between threads.
#[derive(Clone, Debug)]
pub struct SharedConfigs {
    current: Arc<RwLock<TlsConfigs>>,
    /// The open connections of all threads to which the revocation list applies.
    revocable: SharedSockets<ChainSerials>,
    /// The certificates of the open connections of all threads. It stays empty for peers.
    pub(super) clients: Arc<ConnectedClients>,
    /// Whether the address of an incoming connection must match its certificate.
    pub(super) checks_addresses: bool,
}

impl SharedConfigs {
    pub(super) fn new(configs: TlsConfigs, checks_addresses: bool) -> SharedConfigs {
        SharedConfigs {
            current: Arc::new(RwLock::new(configs)),
            revocable: SharedSockets::default(),
            clients: Arc::default(),
            checks_addresses,
        }
    }

    /// Returns the configurations that were last loaded. The result must not be held across an `await`.
    pub(crate) fn current(&self) -> RwLockReadGuard<'_, TlsConfigs> {
        self.current.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Installs `configs`, and shuts down the connections whose certificates they revoke. Returns their number.
    pub(super) fn replace(&self, configs: TlsConfigs) -> usize {
        let revoked = configs.revoked.clone();
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = configs;
        revoked.map_or(0, |list| self.revocable.shut_down_where(|chain| list.check_serials(chain).is_err()))
    }

    /// Makes later revocation lists apply to `socket`, whose handshake has verified `chain`, until the result is dropped.
    /// That must happen before the socket is closed. Returns `None` if no list is configured.
    ///
    /// # Errors
    ///
    /// Fails if a list that was loaded during the handshake revokes the chain.
    pub(super) fn make_revocable(
        &self,
        socket: &Stream,
        chain: &[CertificateDer<'_>],
    ) -> Result<Option<SharedSocket<ChainSerials>>, CrlError> {
        // The lock is held until the socket has been added, so either this check or `replace` applies each new list.
        let current = self.current();
        let Some(list) = &current.revoked else { return Ok(None) };
        let serials = ChainSerials::of(chain)?;
        list.check_serials(&serials)?;
        Ok(Some(self.revocable.add_labelled(socket, serials)))
    }
}

/// The TLS state of one kind of connection on one thread.
pub(super) struct TlsState {
    pub runtime: Runtime,
    pub log: Logger,
    pub kind: ConnectionKind,
    pub configs: SharedConfigs,
    /// The time limit for one handshake, incoming or outgoing.
    pub handshake_timeout: Duration,
    /// The kind of job that a step of a handshake is.
    pub step_kind: JobKind,
    pub san_checker: Rc<SanChecker>,
    pub rejections: RefCell<LogRateLimiter<Option<std::net::IpAddr>>>,
    /// The reason why the files cannot be reloaded. It is set only on the thread that polls them.
    pub reload_error: RefCell<Option<String>>,
}

impl TlsState {
    pub(super) fn new(
        runtime: Runtime,
        log: Logger,
        kind: ConnectionKind,
        configs: SharedConfigs,
        handshake_timeout: Duration,
    ) -> TlsState {
        TlsState {
            runtime,
            log,
            kind,
            configs,
            handshake_timeout,
            step_kind: match kind {
                ConnectionKind::Client => JobKind::ClientHandshake,
                ConnectionKind::Peer => JobKind::PeerHandshake,
            },
            san_checker: SanChecker::new(runtime),
            rejections: RefCell::default(),
            reload_error: RefCell::default(),
        }
    }

    /// Records that the client on `socket` has presented `chain`, until the result is dropped. Peers are left out, because
    /// each of them reloads its own files, and reports on them.
    pub(super) fn add_client(
        &self,
        socket: &Stream,
        chain: &[CertificateDer<'static>],
    ) -> Option<Arc<PresentedChain>> {
        if self.kind == ConnectionKind::Peer || chain.is_empty() {
            return None;
        }
        self.configs.clients.add(socket.peer_addr().map(|address| address.ip().to_canonical()), chain)
    }

    /// Polls `files` on a background thread, and installs each new valid configuration. Never returns.
    pub(super) async fn reload_forever(self: Rc<TlsState>, mut files: TlsFiles) {
        loop {
            self.runtime.sleep(POLL_INTERVAL).await;
            let poll = move || {
                let reloaded = files.reload_if_changed();
                (files, reloaded)
            };
            let reloaded;
            (files, reloaded) = self.runtime.spawn_blocking(poll).await;
            self.reload_error.replace(files.error().map(str::to_owned));
            match reloaded {
                None => {}
                Some(Ok(configs)) => {
                    let closed = self.configs.replace(configs);
                    let msg = "reloaded the TLS files; new connections use them";
                    self.log.info(msg, &[("tls-info", &files.to_string())]);
                    if closed > 0 {
                        let msg = "closed the connections whose certificates have been revoked";
                        self.log.warn(msg, &[("tls-info", &files.to_string()), ("connections", &closed)]);
                    }
                }
                Some(Err(error)) => {
                    let msg = "failed to reload the TLS files; new connections still use the previous ones";
                    self.log.warn(msg, &[("tls-info", &files.to_string()), ("error", &error.to_string())]);
                }
            }
        }
    }
}
