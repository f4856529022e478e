//! The state that the acceptor, the connector and the reload task of one thread share.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use super::reload::{TlsConfigs, TlsFiles};
use super::san_check::SanChecker;
use crate::runtime::{JobKind, Runtime};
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

/// The TLS state of one kind of connection on one thread.
pub(super) struct TlsState {
    pub runtime: Runtime,
    pub log: Logger,
    pub kind: ConnectionKind,
    /// The configurations for new connections. They are replaced when the files change.
    pub configs: RefCell<TlsConfigs>,
    /// Whether the address of an incoming connection must match its certificate.
    pub checks_addresses: bool,
    /// The time limit for one handshake, incoming or outgoing.
    pub handshake_timeout: Duration,
    /// The kind of job that a step of a handshake is.
    pub step_kind: JobKind,
    pub san_checker: Rc<SanChecker>,
    pub rejections: RefCell<LogRateLimiter<Option<std::net::IpAddr>>>,
}

impl TlsState {
    pub(super) fn new(
        runtime: Runtime,
        log: Logger,
        kind: ConnectionKind,
        configs: TlsConfigs,
        checks_addresses: bool,
        handshake_timeout: Duration,
    ) -> TlsState {
        TlsState {
            runtime,
            log,
            kind,
            configs: RefCell::new(configs),
            checks_addresses,
            handshake_timeout,
            step_kind: match kind {
                ConnectionKind::Client => JobKind::ClientHandshake,
                ConnectionKind::Peer => JobKind::PeerHandshake,
            },
            san_checker: SanChecker::new(runtime),
            rejections: RefCell::default(),
        }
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
            match reloaded {
                None => {}
                Some(Ok(configs)) => {
                    *self.configs.borrow_mut() = configs;
                    let msg = "reloaded the TLS files; new connections use them";
                    self.log.info(msg, &[("tls-info", &files.to_string())]);
                }
                Some(Err(error)) => {
                    let msg = "failed to reload the TLS files; new connections still use the previous ones";
                    self.log.warn(msg, &[("tls-info", &files.to_string()), ("error", &error.to_string())]);
                }
            }
        }
    }
}
