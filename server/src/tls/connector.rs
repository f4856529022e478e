//! The client side of TLS: runs the handshake on outgoing peer connections.

use std::io;
use std::rc::Rc;

use super::error::TlsError;
use super::handshake;
use super::state::TlsState;
use crate::runtime::Stream;

/// Performs the TLS handshake on outgoing connections. It is cheap to clone.
#[derive(Clone)]
pub struct TlsConnector(Option<Rc<TlsState>>);

impl TlsConnector {
    /// Creates a connector for a server without TLS settings. Every handshake fails.
    pub fn plain() -> TlsConnector {
        TlsConnector(None)
    }

    pub(super) fn with_tls(state: &Rc<TlsState>) -> TlsConnector {
        TlsConnector(Some(Rc::clone(state)))
    }

    /// Runs the handshake on `stream`, which leads to an `https` or `unixs` URL, and returns the stream to
    /// use from now on.
    ///
    /// `host` is the name or IP address from the URL, without the port. The server's certificate must be
    /// valid for it.
    ///
    /// # Errors
    ///
    /// Fails if TLS is not configured, or if the handshake fails or exceeds its time limit.
    pub async fn connect(&self, stream: Stream, host: &str) -> io::Result<Stream> {
        let tls = self.0.as_ref().ok_or_else(|| io::Error::other(TlsError::PeerCaMissing))?;
        stream.set_nodelay();
        let secured = tls.runtime.timeout(tls.handshake_timeout, handshake::connect(tls, stream, host)).await;
        let secured = secured.ok_or(io::ErrorKind::TimedOut)?;
        secured.map_err(|failure| io::Error::other(failure.message))
    }
}
