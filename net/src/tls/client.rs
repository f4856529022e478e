//! The TLS configuration for outgoing connections.

use std::sync::{Arc, LazyLock};

use rustls::SignatureScheme;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, Error};

use super::certificate::Purpose;
use super::crl::Crl;
use super::names::CertNames;
use super::protocol::{ALGORITHMS, Protocol};
use super::trust::{self, TrustStore};
use super::verifier::{AllowedNames, CertError};

/// A TLS client configuration. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Client(Arc<ClientConfig>);

/// Determines which server certificates a [`Client`] accepts.
#[derive(Clone, Debug)]
pub enum Trust {
    /// Accepts a certificate that chains to one of these CAs and is valid for the host being connected to.
    Roots(Arc<TrustStore>),
    /// Applies the CAs and the revocation list of a listener that requires certificates. A member receives
    /// messages from the peers that it dials, so it must not accept one there that its listener would reject.
    Peers {
        /// The CAs to which the certificate must chain.
        roots: Arc<TrustStore>,
        /// The certificates that are rejected nevertheless.
        revoked: Crl,
        /// Whether the certificate must be valid for the host being connected to. A generated one need not be.
        checks_host: bool,
    },
    /// Applies the rule that is loaded for the first certificate. A program that makes no TLS connection then does not
    /// pay for parsing the system's CAs.
    Lazy(Arc<LazyLock<Trust>>),
    /// Accepts a certificate from any issuer. Members with self-signed certificates have no common CA to
    /// verify against.
    Any,
    /// Rejects every certificate, because no CA is configured and the system has none.
    NoRoots,
}

impl Trust {
    /// Checks the `certificate` that the server `host` has presented together with `chain`.
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        match self {
            Trust::Roots(roots) => {
                roots.verify(certificate, chain, Purpose::Server, now)?;
                CertNames::of(certificate).check_host(host)?;
            }
            Trust::Peers { roots, revoked, checks_host } => {
                roots.verify(certificate, chain, Purpose::Server, now)?;
                if *checks_host {
                    CertNames::of(certificate).check_host(host)?;
                }
                let all = std::iter::once(certificate).chain(chain);
                revoked.check(all).map_err(|error| CertError::new(error.to_string(), certificate))?;
            }
            Trust::Lazy(trust) => trust.verify(certificate, chain, host, now)?,
            Trust::Any => {}
            Trust::NoRoots => return Err(CertificateError::UnknownIssuer.into()),
        }
        Ok(())
    }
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
    /// Returns the rustls error if `protocol` is unusable.
    pub fn new(
        protocol: &Protocol,
        identity: Option<Arc<CertifiedKey>>,
        trust: Trust,
        allowed: AllowedNames,
    ) -> Result<Client, Error> {
        let provider = &protocol.provider;
        let verifier = ServerVerifier { trust, allowed };
        let mut config = ClientConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(&protocol.versions)?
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

#[derive(Debug)]
struct ServerVerifier {
    trust: Trust,
    allowed: AllowedNames,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.trust.verify(certificate, chain, host, now)?;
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
        trust::verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        trust::verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::super::identity::read_ca_bundle;
    use super::super::testing::{TestCa, protocol};
    use super::*;

    #[test]
    fn trusted_server_must_be_valid_for_the_host() {
        let authority = TestCa::new("ca");
        let server = authority.issue("server", &["a"]);
        for trusted in [authority.pem(), server.certificate.clone()] {
            let trust = Trust::Roots(read_ca_bundle(trusted.as_bytes()).unwrap());
            let verifier = ServerVerifier { trust, allowed: AllowedNames::Any };
            let is_valid_for = |host| {
                let host = ServerName::try_from(host).unwrap();
                verifier.verify_server_cert(&server.der(), &[], &host, &[], UnixTime::now()).is_ok()
            };
            assert!(is_valid_for("a") && !is_valid_for("server"));
        }
    }

    #[test]
    fn dialled_peer_must_be_trusted_allowed_and_not_revoked() {
        let authority = TestCa::new("ca");
        let [valid, revoked, other_name] = ["m1", "m1", "client"].map(|name| authority.issue(name, &["a"]));
        let (other_host, foreign) = (authority.issue("m1", &["b"]), TestCa::new("other").issue("m1", &["a"]));
        for checks_host in [true, false] {
            let trust = Trust::Peers {
                roots: read_ca_bundle(authority.pem().as_bytes()).unwrap(),
                revoked: Crl::read(authority.revoke(&[&revoked]).der()).unwrap(),
                checks_host,
            };
            let verifier =
                ServerVerifier { trust, allowed: AllowedNames::CommonNames(vec!["m1".to_owned()]) };
            let host = ServerName::try_from("a").unwrap();
            let is_accepted = [&valid, &revoked, &other_name, &foreign, &other_host].map(|issued| {
                verifier.verify_server_cert(&issued.der(), &[], &host, &[], UnixTime::now()).is_ok()
            });
            assert_eq!(is_accepted, [true, false, false, false, !checks_host]);
        }
    }

    #[test]
    fn lazy_trust_is_loaded_by_the_first_certificate_and_applied() {
        let lazy: Arc<LazyLock<Trust>> = Arc::new(LazyLock::new(|| Trust::NoRoots));
        let trust = Trust::Lazy(Arc::clone(&lazy));
        let client = Client::new(&protocol(), None, trust.clone(), AllowedNames::Any).unwrap();
        assert!(client.connect("a").is_ok() && LazyLock::get(&lazy).is_none());
        let (server, host) = (TestCa::new("ca").issue("server", &["a"]).der(), "a".try_into().unwrap());
        let verified = trust.verify(&server, &[], &host, UnixTime::now());
        assert_eq!(verified, Err(CertificateError::UnknownIssuer.into()));
    }

    #[test]
    fn client_without_cas_rejects_every_certificate() {
        let server = TestCa::new("ca").issue("server", &["a"]).der();
        let check = |trust: Trust| {
            let verifier = ServerVerifier { trust, allowed: AllowedNames::Any };
            let host = ServerName::try_from("a").unwrap();
            verifier.verify_server_cert(&server, &[], &host, &[], UnixTime::now()).map(|_| ())
        };
        assert_eq!(check(Trust::Any), Ok(()));
        assert_eq!(check(Trust::NoRoots), Err(CertificateError::UnknownIssuer.into()));
        assert!(Client::new(&protocol(), None, Trust::NoRoots, AllowedNames::Any).is_ok());
    }
}
