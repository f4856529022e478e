//! TLS for client and peer connections: loading and reloading the files, and running handshakes on sockets.
//!
//! `net::tls` builds the rustls configurations from the contents of the files, and decides which certificates
//! are accepted. This module does the I/O around it. [`TlsFiles`] reads the files and detects changes,
//! [`TlsAcceptor`] secures incoming connections, and [`TlsConnector`] secures outgoing peer connections.
//!
//! One handshake costs up to a millisecond of CPU time, so a thousand simultaneous connections would stall
//! an event loop for a second. The cryptography therefore runs on a small number of background threads, which
//! the remote addresses use in turns.
//! `docs/internals/tls.md` describes the design.

mod acceptor;
mod connector;
mod error;
mod expiry;
mod handshake;
mod reload;
mod san_check;
mod self_signed;
mod state;

use std::rc::Rc;
use std::time::Duration;

pub use acceptor::TlsAcceptor;
pub use connector::TlsConnector;
pub use error::TlsError;
pub(crate) use expiry::ExpiryLog;
pub use reload::{TlsConfigs, TlsFiles, system_cas};
pub use self_signed::is_generated;
pub use state::{ConnectionKind, SharedConfigs};

use crate::runtime::Runtime;
use crate::telemetry::logging::Logger;
use handshake::HANDSHAKE_TIMEOUT;
use state::TlsState;

/// Creates the acceptor and the connector for the calling thread, and spawns a task on that thread that
/// reloads the files when they change.
///
/// If `files` is `None`, the acceptor passes connections through unchanged and the connector always fails.
pub fn open(
    runtime: Runtime,
    log: &Logger,
    kind: ConnectionKind,
    files: Option<(TlsFiles, TlsConfigs)>,
) -> (TlsAcceptor, TlsConnector) {
    open_with_timeout(runtime, log, kind, files, HANDSHAKE_TIMEOUT)
}

/// Works like [`open`], with `handshake_timeout` as the time limit for each handshake.
pub fn open_with_timeout(
    runtime: Runtime,
    log: &Logger,
    kind: ConnectionKind,
    files: Option<(TlsFiles, TlsConfigs)>,
    handshake_timeout: Duration,
) -> (TlsAcceptor, TlsConnector) {
    let Some((files, configs)) = files else { return (TlsAcceptor::plain(), TlsConnector::plain()) };
    let configs = SharedConfigs::new(configs, files.checks_addresses());
    let state = Rc::new(TlsState::new(runtime, log.clone(), kind, configs, handshake_timeout));
    runtime.spawn_local(Rc::clone(&state).reload_forever(files));
    (TlsAcceptor::with_tls(&state), TlsConnector::with_tls(&state))
}

#[cfg(test)]
mod tests;
