//! The listener's side.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;

use super::protocol::Protocol;
use super::verifier::Admission;

/// How a listener greets. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Server {
    /// Chooses HTTP/2, and refuses who offers other protocols alone.
    http2: Arc<ServerConfig>,
    /// Chooses none: whoever does not offer HTTP/2 speaks HTTP/1.1.
    silent: Arc<ServerConfig>,
}

impl Server {
    /// A listener that shows `identity`. With an `admission` it demands a certificate in return.
    pub fn new(
        protocol: &Protocol,
        identity: Arc<CertifiedKey>,
        admission: Option<Admission>,
    ) -> Result<Server, String> {
        let verifier: Arc<dyn ClientCertVerifier> = match admission {
            Some(admission) => Arc::new(admission),
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let mut silent = ServerConfig::builder_with_provider(Arc::clone(&protocol.provider))
            .with_protocol_versions(&protocol.versions)
            .map_err(|error| error.to_string())?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(Always(identity)));
        silent.session_storage = Arc::new(NoServerSessionStorage {});
        silent.send_tls13_tickets = 0;
        let mut http2 = silent.clone();
        http2.alpn_protocols = vec![HTTP2.to_vec()];
        Ok(Server { http2: Arc::new(http2), silent: Arc::new(silent) })
    }

    /// The configuration for whoever says `hello`. Like Go's, it names no protocol to clients that offer HTTP/1.1 and not
    /// HTTP/2, or nothing.
    pub fn greet(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        let mut offered = hello.alpn().into_iter().flatten().peekable();
        let nothing = offered.peek().is_none();
        let (mut http2, mut http1) = (false, false);
        offered.for_each(|name| {
            http2 |= name == HTTP2;
            http1 |= name == b"http/1.1";
        });
        Arc::clone(if nothing || http1 && !http2 { &self.silent } else { &self.http2 })
    }
}

const HTTP2: &[u8] = b"h2";

/// One certificate for every name a client may ask for, as Go has it.
#[derive(Debug)]
struct Always(Arc<CertifiedKey>);

impl ResolvesServerCert for Always {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }
}
