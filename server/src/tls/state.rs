//! The state that the acceptor and the connector of one thread share, and the task that reloads the files for all
//! threads.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};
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

/// The configurations for new connections of one kind. Clones share them, also between threads.
#[derive(Clone, Debug)]
pub struct SharedConfigs {
    current: Arc<RwLock<TlsConfigs>>,
    /// Whether the address of an incoming connection must match its certificate.
    pub(super) checks_addresses: bool,
}

impl SharedConfigs {
    pub(super) fn new(configs: TlsConfigs, checks_addresses: bool) -> SharedConfigs {
        SharedConfigs { current: Arc::new(RwLock::new(configs)), checks_addresses }
    }

    /// Returns the configurations that were last loaded. The result must not be held across an `await`.
    pub(super) fn current(&self) -> RwLockReadGuard<'_, TlsConfigs> {
        self.current.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn replace(&self, configs: TlsConfigs) {
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = configs;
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
                    self.configs.replace(configs);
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
