//! The TLS configuration for outgoing connections.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, Error};
use rustls::{RootCertStore, SignatureScheme};

use super::protocol::Protocol;
use super::verifier::AllowedNames;

/// A TLS client configuration. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Client(Arc<ClientConfig>);

/// Determines which server certificates a [`Client`] accepts.
#[derive(Clone, Debug)]
pub enum Trust {
    /// Accepts a certificate that chains to one of these CAs and is valid for the host being connected to.
    Roots(Arc<RootCertStore>),
    /// Accepts a certificate from any issuer. Members with self-signed certificates have no common CA to
    /// verify against.
    Any,
    /// Rejects every certificate, because no CA is configured and the system has none.
    NoRoots,
}

/// An error from starting a TLS session.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The host cannot be used as a TLS server name.
    #[error("{0:?} is not a valid DNS name or IP address")]
    InvalidHost(String),
    /// rustls could not create the session.
    #[error(transparent)]
    Tls(#[from] Error),
}

impl Client {
    /// Creates a configuration that presents `identity` if the server requests a client certificate. The
    /// server's certificate must satisfy both `trust` and `allowed`.
    ///
    /// # Errors
    ///
    /// Returns the text of the rustls error if `trust` has an empty set of CAs or `protocol` is unusable.
    pub fn new(
        protocol: &Protocol,
        identity: Option<Arc<CertifiedKey>>,
        trust: Trust,
        allowed: AllowedNames,
    ) -> Result<Client, String> {
        let provider = &protocol.provider;
        let chain = match trust {
            Trust::Roots(roots) => ChainPolicy::Verify(
                WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(provider))
                    .build()
                    .map_err(|error| error.to_string())?,
            ),
            Trust::Any => ChainPolicy::Skip,
            Trust::NoRoots => ChainPolicy::Reject,
        };
        let verifier = ServerVerifier { chain, allowed, protocol: protocol.clone() };
        let mut config = ClientConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(&protocol.versions)
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(ClientCert(identity)));
        config.resumption = Resumption::disabled();
        Ok(Client(Arc::new(config)))
    }

    /// Starts a TLS session with `host`, which is a DNS name or an IP address.
    ///
    /// # Errors
    ///
    /// Returns [`ConnectError`] if `host` is invalid or rustls cannot create the session.
    pub fn connect(&self, host: &str) -> Result<ClientConnection, ConnectError> {
        self.connect_with_alpn(host, Vec::new())
    }

    /// Starts a TLS session with `host` and offers HTTP/2 through ALPN, as gRPC requires.
    ///
    /// # Errors
    ///
    /// Returns [`ConnectError`] if `host` is invalid or rustls cannot create the session.
    pub fn connect_http2(&self, host: &str) -> Result<ClientConnection, ConnectError> {
        self.connect_with_alpn(host, vec![b"h2".to_vec()])
    }

    /// Returns the rustls configuration, for libraries that open their own connections.
    pub fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.0)
    }

    fn connect_with_alpn(
        &self,
        host: &str,
        protocols: Vec<Vec<u8>>,
    ) -> Result<ClientConnection, ConnectError> {
        let name =
            ServerName::try_from(host.to_owned()).map_err(|_| ConnectError::InvalidHost(host.to_owned()))?;
        Ok(ClientConnection::new_with_alpn(Arc::clone(&self.0), name, protocols)?)
    }
}

/// Presents the configured client certificate, if there is one, to any server that requests it.
#[derive(Debug)]
struct ClientCert(Option<Arc<CertifiedKey>>);

impl ResolvesClientCert for ClientCert {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.clone()
    }

    fn has_certs(&self) -> bool {
        self.0.is_some()
    }
}

/// Determines how the server's certificate chain is verified.
#[derive(Debug)]
enum ChainPolicy {
    Verify(Arc<WebPkiServerVerifier>),
    Skip,
    Reject,
}

#[derive(Debug)]
struct ServerVerifier {
    chain: ChainPolicy,
    allowed: AllowedNames,
    protocol: Protocol,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match &self.chain {
            ChainPolicy::Verify(verifier) => {
                verifier.verify_server_cert(certificate, chain, host, ocsp, now)?;
            }
            ChainPolicy::Skip => {}
            ChainPolicy::Reject => return Err(CertificateError::UnknownIssuer.into()),
        }
        self.allowed.check(certificate)?;
        Ok(ServerCertVerified::assertion())
    }

    // Handshake signatures are always verified, so the server must hold the certificate's private key even if
    // the chain is ignored.

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.protocol.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.protocol.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.protocol.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{TestCa, protocol};
    use super::*;

    #[test]
    fn client_without_cas_rejects_every_certificate() {
        let server = TestCa::new("ca").issue("server", &["a"]).der();
        let check = |chain: ChainPolicy| {
            let verifier = ServerVerifier { chain, allowed: AllowedNames::Any, protocol: protocol() };
            let host = ServerName::try_from("a").unwrap();
            verifier.verify_server_cert(&server, &[], &host, &[], UnixTime::now()).map(|_| ())
        };
        assert_eq!(check(ChainPolicy::Skip), Ok(()));
        assert_eq!(check(ChainPolicy::Reject), Err(CertificateError::UnknownIssuer.into()));
        assert!(Client::new(&protocol(), None, Trust::NoRoots, AllowedNames::Any).is_ok());
    }
}
