//! The dialler's side.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, Error};
use rustls::{RootCertStore, SignatureScheme};

use super::protocol::Protocol;
use super::verifier::Allowed;

/// How a dialler greets. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client(Arc<ClientConfig>);

/// Whose certificate a listener may show.
#[derive(Clone, Debug)]
pub enum Trust {
    /// One that these vouch for, with the name that was dialled.
    Authorities(Arc<RootCertStore>),
    /// Anyone's: members with certificates of their own making know nothing of each other.
    Anyone,
    /// Nobody's: no authorities are named, and the host has none.
    Nobody,
}

impl Client {
    /// A dialler that shows `identity` when it is asked for one.
    pub fn new(
        protocol: &Protocol,
        identity: Option<Arc<CertifiedKey>>,
        trust: Trust,
        allowed: Allowed,
    ) -> Result<Client, String> {
        let provider = &protocol.provider;
        let chain = match trust {
            Trust::Authorities(authorities) => Chain::Checked(
                WebPkiServerVerifier::builder_with_provider(authorities, Arc::clone(provider))
                    .build()
                    .map_err(|error| error.to_string())?,
            ),
            Trust::Anyone => Chain::Ignored,
            Trust::Nobody => Chain::Refused,
        };
        let verifier = Verifier { chain, allowed, protocol: protocol.clone() };
        let mut config = ClientConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(&protocol.versions)
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(Shown(identity)));
        config.resumption = Resumption::disabled();
        Ok(Client(Arc::new(config)))
    }

    /// Begins a connection to `host`, a name or an address.
    pub fn connect(&self, host: &str) -> Result<ClientConnection, String> {
        self.connect_for(host, Vec::new())
    }

    /// The same as a client of gRPC, which demands HTTP/2.
    pub fn connect_http2(&self, host: &str) -> Result<ClientConnection, String> {
        self.connect_for(host, vec![b"h2".to_vec()])
    }

    /// For libraries that make connections themselves.
    pub fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.0)
    }

    fn connect_for(&self, host: &str, protocols: Vec<Vec<u8>>) -> Result<ClientConnection, String> {
        let name = ServerName::try_from(host.to_owned()).map_err(|_| format!("{host:?} is no host"))?;
        ClientConnection::new_with_alpn(Arc::clone(&self.0), name, protocols)
            .map_err(|error| error.to_string())
    }
}

/// What we show when we are asked.
#[derive(Debug)]
struct Shown(Option<Arc<CertifiedKey>>);

impl ResolvesClientCert for Shown {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.clone()
    }

    fn has_certs(&self) -> bool {
        self.0.is_some()
    }
}

/// What comes of the chain that leads from a certificate to its authority.
#[derive(Debug)]
enum Chain {
    Checked(Arc<WebPkiServerVerifier>),
    Ignored,
    Refused,
}

#[derive(Debug)]
struct Verifier {
    chain: Chain,
    allowed: Allowed,
    protocol: Protocol,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match &self.chain {
            Chain::Checked(verifier) => {
                verifier.verify_server_cert(certificate, chain, host, ocsp, now)?;
            }
            Chain::Ignored => {}
            Chain::Refused => return Err(CertificateError::UnknownIssuer.into()),
        }
        self.allowed.check(certificate)?;
        Ok(ServerCertVerified::assertion())
    }

    // Whoever it is must hold the key of the certificate that is shown.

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
    use super::super::testing::{Authority, protocol};
    use super::*;

    #[test]
    fn who_trusts_nobody_refuses_everyone() {
        let server = Authority::new("ca").issue("server", &["a"]).der();
        let check = |chain: Chain| {
            let verifier = Verifier { chain, allowed: Allowed::Anyone, protocol: protocol() };
            let host = ServerName::try_from("a").unwrap();
            verifier.verify_server_cert(&server, &[], &host, &[], UnixTime::now()).map(|_| ())
        };
        assert_eq!(check(Chain::Ignored), Ok(()));
        assert_eq!(check(Chain::Refused), Err(CertificateError::UnknownIssuer.into()));
        assert!(Client::new(&protocol(), None, Trust::Nobody, Allowed::Anyone).is_ok());
    }
}
