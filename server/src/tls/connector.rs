//! The dialler's side.

use std::io::{self, Read, Write};
use std::rc::Rc;

use rustls::{ClientConnection, StreamOwned};

use super::acceptor::HANDSHAKE_TIME_MAX;
use super::{Ends, Shared, handshake};
use crate::runtime::Stream;

const NOBODY_TRUSTED: &str = "it speaks TLS, and no flag says whom to trust: --peer-trusted-ca-file";

/// Secures connections that we begin. Cheap to clone.
#[derive(Clone)]
pub struct Dialer(Option<Rc<Shared>>);

impl Dialer {
    /// Trusts nobody: no flag says whom to.
    pub fn plain() -> Dialer {
        Dialer(None)
    }

    pub(super) fn secure_by(shared: &Rc<Shared>) -> Dialer {
        Dialer(Some(Rc::clone(shared)))
    }

    /// For URLs of a secure scheme: the connection as it is to be used from here on. `host` is the name or address that
    /// was dialled, without port, and must be in the certificate of who answers.
    pub async fn secure(&self, stream: Stream, host: &str) -> io::Result<Stream> {
        let tls = self.0.as_ref().ok_or_else(|| io::Error::other(NOBODY_TRUSTED))?;
        stream.set_nodelay();
        let secured = tls.runtime.in_time(HANDSHAKE_TIME_MAX, handshake::connect(tls, stream, host)).await;
        let secured = secured.ok_or(io::ErrorKind::TimedOut)?;
        secured.map_err(|failure| io::Error::other(failure.why))
    }
}

/// The same before there is an executor: reads and writes of what is returned block, and the first one does the
/// handshake.
pub fn secure_blocking<S: Read + Write>(
    ends: Option<&Ends>,
    stream: S,
    host: &str,
) -> io::Result<StreamOwned<ClientConnection, S>> {
    let ends = ends.ok_or_else(|| io::Error::other(NOBODY_TRUSTED))?;
    let session = ends.client.connect(host).map_err(io::Error::other)?;
    Ok(StreamOwned::new(session, stream))
}
