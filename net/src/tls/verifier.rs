//! Verifies the certificates that clients and peers present.
//!
//! There are three checks, in the same order as in etcd: the certificate must chain to a trusted CA, have an
//! allowed name, and not be revoked. For peers, the server crate also checks later that the remote address
//! matches the certificate's names.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError};
use rustls::{RootCertStore, SignatureScheme};

use super::crl::Revoked;
use super::names::Names;
use super::protocol::Protocol;

/// Restricts the names that a certificate may have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Allowed {
    /// Any name is allowed.
    #[default]
    Anyone,
    /// The certificate's common name must be one of these.
    CommonNames(Vec<String>),
    /// The certificate must be valid for one of these host names or IP addresses. Wildcards in the
    /// certificate apply.
    Hosts(Vec<String>),
}

impl Allowed {
    pub(super) fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Refusal> {
        let allowed = match self {
            Allowed::Anyone => true,
            Allowed::CommonNames(names) => names.contains(&Names::of(certificate).common),
            Allowed::Hosts(hosts) => {
                let parsed = ParsedCertificate::try_from(certificate);
                parsed.is_ok_and(|parsed| hosts.iter().any(|host| fits(&parsed, host)))
            }
        };
        match allowed {
            true => Ok(()),
            false => Err(Refusal::new("client certificate authentication failed", certificate)),
        }
    }
}

fn fits(certificate: &ParsedCertificate<'_>, host: &str) -> bool {
    ServerName::try_from(host).is_ok_and(|name| verify_server_name(certificate, &name).is_ok())
}

/// The error for a certificate that is rejected although its chain is acceptable, for example because of its
/// name or because it is revoked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.why)]
pub struct Refusal {
    /// The error text, as etcd logs it.
    pub why: String,
    /// The names in the rejected certificate.
    pub names: Names,
}

impl Refusal {
    /// Creates the error for the DER-encoded `certificate`.
    pub fn new(why: impl Into<String>, certificate: &[u8]) -> Refusal {
        Refusal { why: why.into(), names: Names::of(certificate) }
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(refusal))))
    }
}

/// The certificate verifier of a listener that requires client certificates.
#[derive(Debug)]
pub struct Admission {
    chain: Arc<dyn ClientCertVerifier>,
    allowed: Allowed,
    revoked: Revoked,
}

impl Admission {
    /// Creates a verifier that accepts a certificate if it chains to one of `roots`, satisfies `allowed`, and
    /// is not in `revoked`.
    ///
    /// # Errors
    ///
    /// Returns the text of the rustls error if `roots` is empty.
    pub fn new(
        protocol: &Protocol,
        authorities: Arc<RootCertStore>,
        allowed: Allowed,
        revoked: Revoked,
    ) -> Result<Admission, String> {
        let provider = Arc::clone(&protocol.provider);
        let chain = WebPkiClientVerifier::builder_with_provider(authorities, provider)
            .build()
            .map_err(|error| error.to_string())?;
        Ok(Admission { chain, allowed, revoked })
    }
}

impl ClientCertVerifier for Admission {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.chain.verify_client_cert(certificate, chain, now)?;
        self.allowed.check(certificate)?;
        let all = std::iter::once(certificate).chain(chain);
        self.revoked.check(all).map_err(|error| Refusal::new(error.to_string(), certificate))?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::super::identity::authorities;
    use super::super::testing::{Authority, protocol};
    use super::*;
    use crate::gocompat::tls_errors;

    #[test]
    fn certificate_must_be_trusted_allowed_and_not_revoked() {
        let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
        let client = ours.issue("kube", &["*.kube.cluster", "127.0.0.1"]);
        let bad = ours.issue("kube", &["a.cluster"]);
        let old = ours.issue_expired("kube");
        let revoked = Revoked::read(ours.revoke(&[&bad]).der()).unwrap();
        let check = |allowed: &Allowed, certificate: &CertificateDer<'_>, refusal: Option<&str>| {
            let authorities = authorities(ours.pem().as_bytes()).unwrap();
            let admission =
                Admission::new(&protocol(), authorities, allowed.clone(), revoked.clone()).unwrap();
            let verdict = admission.verify_client_cert(certificate, &[], UnixTime::now());
            let said = verdict.err().map(|error| tls_errors::say(&error));
            match (said, refusal) {
                (None, None) => {}
                (Some(said), Some(refusal)) => assert!(said.contains(refusal), "{said}"),
                (said, refusal) => panic!("got {said:?}, expected {refusal:?}"),
            }
        };
        let names = |names: &[&str]| names.iter().map(|name| name.to_string()).collect::<Vec<_>>();
        let anyone = Allowed::Anyone;
        check(&anyone, &client.der(), None);
        check(&anyone, &theirs.issue("kube", &["a"]).der(), Some("signed by unknown authority"));
        check(&anyone, &old.der(), Some("x509: certificate has expired or is not yet valid: current time "));
        check(&anyone, &bad.der(), Some("transport: certificate serial "));
        const FAILED: &str = "client certificate authentication failed";
        check(&Allowed::CommonNames(names(&["a", "kube"])), &client.der(), None);
        check(&Allowed::CommonNames(names(&["a", "Kube"])), &client.der(), Some(FAILED));
        check(&Allowed::CommonNames(names(&["kube"])), &bad.der(), Some("revoked"));
        check(&Allowed::Hosts(names(&["x", "b.kube.cluster"])), &client.der(), None);
        check(&Allowed::Hosts(names(&["127.0.0.1"])), &client.der(), None);
        check(&Allowed::Hosts(names(&["kube", "cluster", "127.0.0.2"])), &client.der(), Some(FAILED));
    }
}
