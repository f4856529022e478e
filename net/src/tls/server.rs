//! The TLS configuration for incoming connections.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CipherSuite, NamedGroup, ServerConfig};

use super::protocol::Protocol;
use super::verifier::ClientVerifier;

/// The groups for which a client without post-quantum key exchange sends its key share, if it has one of them.
const FAST_GROUPS: [NamedGroup; 2] = [NamedGroup::X25519, NamedGroup::secp256r1];

/// A TLS server configuration. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Server {
    /// The configuration for a client that supports one of [`FAST_GROUPS`], which lacks the group P-384.
    ///
    /// rustls 0.23.49 prefers P-384 to those whenever both sides support it, even if the client has sent a key share for
    /// another group. That costs a round trip and most of a handshake's CPU time, and Go's server does not do it.
    fast_groups: Arc<ServerConfig>,
    all_groups: Arc<ServerConfig>,
    client_verifier: Option<Arc<ClientVerifier>>,
}

impl Server {
    /// Creates a configuration that presents `identity`. With a `client_verifier`, it also requires a client
    /// certificate.
    ///
    /// # Errors
    ///
    /// Returns the rustls error if `protocol` is unusable.
    pub fn new(
        protocol: &Protocol,
        identity: Arc<CertifiedKey>,
        client_verifier: Option<ClientVerifier>,
    ) -> Result<Server, rustls::Error> {
        let client_verifier = client_verifier.map(Arc::new);
        let verifier: Arc<dyn ClientCertVerifier> = match client_verifier.clone() {
            Some(client_verifier) => client_verifier,
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let config = |provider| -> Result<Arc<ServerConfig>, rustls::Error> {
            let mut config = ServerConfig::builder_with_provider(provider)
                .with_protocol_versions(&protocol.versions)?
                .with_client_cert_verifier(Arc::clone(&verifier))
                .with_cert_resolver(Arc::new(SingleCertResolver(Arc::clone(&identity))));
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            Ok(Arc::new(config))
        };
        let mut fast = CryptoProvider::clone(&protocol.provider);
        fast.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        Ok(Server {
            fast_groups: config(Arc::new(fast))?,
            all_groups: config(Arc::clone(&protocol.provider))?,
            client_verifier,
        })
    }

    /// Returns the verifier of client certificates, or `None` if clients need none.
    pub fn client_verifier(&self) -> Option<&Arc<ClientVerifier>> {
        self.client_verifier.as_ref()
    }

    /// Selects the configuration for a client from its ClientHello.
    ///
    /// Like Go's server, it negotiates no application protocol if the client offers none, or offers HTTP/1.1
    /// but not HTTP/2. It also chooses the cipher suite itself, unless the client's first one shows that its CPU lacks AES
    /// instructions.
    pub fn config_for(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        let mut offered = hello.alpn().into_iter().flatten().peekable();
        let offers_none = offered.peek().is_none();
        let (mut http2, mut http1) = (false, false);
        offered.for_each(|name| {
            http2 |= name == HTTP2;
            http1 |= name == b"http/1.1";
        });
        let is_fast =
            hello.named_groups().unwrap_or_default().iter().any(|group| FAST_GROUPS.contains(group));
        let mut config = ServerConfig::clone(if is_fast { &self.fast_groups } else { &self.all_groups });
        let uses_http1 = offers_none || http1 && !http2;
        config.alpn_protocols.extend((!uses_http1).then(|| HTTP2.to_vec()));
        let first_suite = hello.cipher_suites().iter().find_map(CipherSuite::as_str);
        config.ignore_client_order = first_suite.is_some_and(|name| name.contains("AES"));
        Arc::new(config)
    }
}

const HTTP2: &[u8] = b"h2";

/// Presents the same certificate for every server name that a client requests, as Go does.
#[derive(Debug)]
struct SingleCertResolver(Arc<CertifiedKey>);

impl ResolvesServerCert for SingleCertResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }
}
