//! Reports the state of the service to systemd with the `sd_notify` protocol.
//!
//! Each state is one datagram to the socket named in `NOTIFY_SOCKET`, which is a path or, with a leading `@`,
//! an abstract name. etcd sends `READY=1` when the member starts serving. Kontiki also sends `STOPPING=1`.
//!
//! The `sd-notify` crate is not used, because it does not support abstract names, which etcd does, and
//! because its blocking send could stall the event loop.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use crate::telemetry::logging::Logger;

/// A state of the service that systemd is told about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServiceState {
    /// The member is serving clients.
    Ready,
    /// The member is shutting down.
    Stopping,
}

impl ServiceState {
    fn datagram(self) -> &'static [u8] {
        match self {
            ServiceState::Ready => b"READY=1",
            ServiceState::Stopping => b"STOPPING=1",
        }
    }
}

/// Reports `state` to systemd if the process runs under it, and logs the outcome with etcd's messages.
pub(crate) fn report(log: &Logger, state: ServiceState) {
    let socket = std::env::var("NOTIFY_SOCKET").ok();
    match notify(socket.as_deref(), state) {
        Ok(true) if state == ServiceState::Ready => log.info("successfully notified init daemon", &[]),
        Ok(_) => {}
        Err(error) => log.warn("failed to notify init daemon", &[("error", &error.to_string())]),
    }
}

/// Sends `state` to the socket named by `notify_socket`, without blocking. Returns `false` if no socket is
/// named.
fn notify(notify_socket: Option<&str>, state: ServiceState) -> io::Result<bool> {
    let Some(name) = notify_socket.filter(|name| !name.is_empty()) else { return Ok(false) };
    let address = match name.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.send_to_addr(state.datagram(), &address)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn received(socket: &UnixDatagram) -> Vec<u8> {
        let mut buf = [0; 64];
        let len = socket.recv(&mut buf).unwrap();
        buf[..len].to_vec()
    }

    #[test]
    fn state_is_sent_to_a_socket_path() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        assert!(notify(path.to_str(), ServiceState::Ready).unwrap());
        assert_eq!(received(&socket), b"READY=1");
    }

    #[test]
    fn state_is_sent_to_an_abstract_socket() {
        let name = format!("kontiki-notify-test-{}", std::process::id());
        let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        assert!(notify(Some(&format!("@{name}")), ServiceState::Stopping).unwrap());
        assert_eq!(received(&socket), b"STOPPING=1");
    }

    #[test]
    fn unset_socket_is_skipped_and_missing_socket_is_an_error() {
        assert!(!notify(None, ServiceState::Ready).unwrap());
        assert!(!notify(Some(""), ServiceState::Ready).unwrap());
        assert!(notify(Some("/nonexistent/notify"), ServiceState::Ready).is_err());
    }
}
