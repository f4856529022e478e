//! Verifies the certificates that clients and peers present.
//!
//! There are three checks, in the same order as in etcd: the certificate must chain to a trusted CA, have an
//! allowed name, and not be revoked. For peers, the server crate also checks later that the remote address
//! matches the certificate's names.

use std::sync::Arc;

use rustls::SignatureScheme;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError};

use super::certificate::Purpose;
use super::crl::Crl;
use super::names::CertNames;
use super::protocol::ALGORITHMS;
use super::trust::{self, TrustStore};

/// Restricts the names that a certificate may have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AllowedNames {
    /// Any name is allowed.
    #[default]
    Any,
    /// The certificate's common name must be one of these.
    CommonNames(Vec<String>),
    /// The certificate must [be valid for](CertNames::is_valid_for) one of these host names or IP addresses.
    Hosts(Vec<String>),
}

impl AllowedNames {
    /// Checks the names in `certificate`, but not its chain.
    ///
    /// # Errors
    ///
    /// Fails if the certificate has none of the allowed names.
    pub fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), CertError> {
        let allowed = match self {
            AllowedNames::Any => true,
            AllowedNames::CommonNames(names) => names.contains(&CertNames::of(certificate).common_name),
            AllowedNames::Hosts(hosts) => {
                let names = CertNames::of(certificate);
                hosts.iter().any(|host| names.is_valid_for(host))
            }
        };
        if allowed {
            Ok(())
        } else {
            Err(CertError::new("client certificate authentication failed", certificate))
        }
    }
}

/// The error for a certificate that is rejected although its chain is acceptable, for example because of its
/// name or because it is revoked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.reason)]
pub struct CertError {
    /// The error text, as etcd logs it.
    pub reason: String,
    /// The names in the rejected certificate.
    pub names: CertNames,
}

impl CertError {
    /// Creates the error for the DER-encoded `certificate`.
    pub fn new(reason: impl Into<String>, certificate: &[u8]) -> CertError {
        CertError { reason: reason.into(), names: CertNames::of(certificate) }
    }
}

impl From<CertError> for Error {
    fn from(rejection: CertError) -> Error {
        Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(rejection))))
    }
}

/// The certificate verifier of a listener that requires client certificates.
#[derive(Debug)]
pub struct ClientVerifier {
    roots: Arc<TrustStore>,
    root_subjects: Vec<DistinguishedName>,
    allowed: AllowedNames,
    revoked: Crl,
}

impl ClientVerifier {
    /// Creates a verifier that accepts a certificate if it chains to one of `roots`, satisfies `allowed`, and
    /// is not in `revoked`.
    pub fn new(roots: Arc<TrustStore>, allowed: AllowedNames, revoked: Crl) -> ClientVerifier {
        ClientVerifier { root_subjects: roots.subjects(), roots, allowed, revoked }
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.root_subjects
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.roots.verify(certificate, chain, Purpose::Client, now)?;
        self.allowed.check(certificate)?;
        let all = std::iter::once(certificate).chain(chain);
        self.revoked.check(all).map_err(|error| CertError::new(error.to_string(), certificate))?;
        Ok(ClientCertVerified::assertion())
    }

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
    use super::super::testing::TestCa;
    use super::*;
    use crate::gocompat::tls_errors;

    #[test]
    fn certificate_must_be_trusted_allowed_and_not_revoked() {
        let (ours, theirs) = (TestCa::new("ours"), TestCa::new("theirs"));
        let client = ours.issue("kube", &["*.kube.cluster", "127.0.0.1"]);
        let bad = ours.issue("kube", &["a.cluster"]);
        let old = ours.issue_expired("kube");
        let revoked = Crl::read(ours.revoke(&[&bad]).der()).unwrap();
        let check = |allowed: &AllowedNames, certificate: &CertificateDer<'_>, rejection: Option<&str>| {
            let roots = read_ca_bundle(ours.pem().as_bytes()).unwrap();
            let verifier = ClientVerifier::new(roots, allowed.clone(), revoked.clone());
            let result = verifier.verify_client_cert(certificate, &[], UnixTime::now());
            let error_text = result.err().map(|error| tls_errors::describe(&error));
            match (error_text, rejection) {
                (None, None) => {}
                (Some(error_text), Some(rejection)) => {
                    assert!(error_text.contains(rejection), "{error_text}")
                }
                (error_text, rejection) => panic!("got {error_text:?}, expected {rejection:?}"),
            }
        };
        let names = |names: &[&str]| names.iter().map(|name| name.to_string()).collect::<Vec<_>>();
        let any_name = AllowedNames::Any;
        check(&any_name, &client.der(), None);
        check(&any_name, &theirs.issue("kube", &["a"]).der(), Some("signed by unknown authority"));
        check(
            &any_name,
            &old.der(),
            Some("x509: certificate has expired or is not yet valid: current time "),
        );
        check(&any_name, &bad.der(), Some("transport: certificate serial "));
        const FAILED: &str = "client certificate authentication failed";
        check(&AllowedNames::CommonNames(names(&["a", "kube"])), &client.der(), None);
        check(&AllowedNames::CommonNames(names(&["a", "Kube"])), &client.der(), Some(FAILED));
        check(&AllowedNames::CommonNames(names(&["kube"])), &bad.der(), Some("revoked"));
        check(&AllowedNames::Hosts(names(&["x", "b.kube.cluster"])), &client.der(), None);
        check(&AllowedNames::Hosts(names(&["*.kube.cluster"])), &client.der(), None);
        check(&AllowedNames::Hosts(names(&["*.cluster", "*"])), &client.der(), Some(FAILED));
        check(&AllowedNames::Hosts(names(&["127.0.0.1"])), &client.der(), None);
        check(&AllowedNames::Hosts(names(&["kube", "cluster", "127.0.0.2"])), &client.der(), Some(FAILED));
    }
}
