//! Parses PEM files: a certificate chain with its private key, and bundles of trusted CA certificates.
//!
//! Damaged blocks are skipped. The caller must warn about the [`pem::damaged_blocks`] of each file.

use std::sync::Arc;

use rustls::pki_types::PrivateKeyDer;
use rustls::sign::CertifiedKey;
use x509_cert::der::Encode;

use super::certificate::X509;
use super::pem::{self, DamagedBlock};
use super::protocol::Protocol;
use super::rejection::Rejection;
use super::trust::TrustStore;
use super::{identifiers, pkcs8};

/// An error from parsing a certificate and its private key.
#[derive(Debug, thiserror::Error)]
pub enum KeyPairError {
    /// The certificate file has no certificate.
    #[error("tls: failed to find any PEM data in certificate input")]
    NoCertificate,
    /// The first certificate cannot be parsed.
    #[error("x509: malformed certificate: {0}")]
    Certificate(x509_cert::der::Error),
    /// The key file is not valid PEM.
    #[error("tls: the private key is not valid PEM: {0}")]
    KeyPem(DamagedBlock),
    /// The key file has no private key.
    #[error("tls: failed to find any PEM data in key input")]
    NoKey,
    /// The type or the size of the key is not supported.
    #[error("{UNSUPPORTED_KEY}")]
    UnsupportedKey,
    /// The key does not belong to the certificate.
    #[error("tls: private key does not match public key")]
    Mismatch,
}

/// Parses a certificate, followed by any intermediate certificates, and its private key.
///
/// `protocol` holds the TLS settings. Only its cryptography provider is used here, to load the private key.
///
/// # Errors
///
/// Returns an error if either input is missing or malformed, the key type is unsupported, or the key
/// does not match the certificate. Where Go's `tls.X509KeyPair` has a text for the same problem, that text is
/// used.
pub fn parse_key_pair(
    certificates: &[u8],
    key: &[u8],
    protocol: &Protocol,
) -> Result<Arc<CertifiedKey>, KeyPairError> {
    let chain = pem::certificates(certificates);
    let Some(first) = chain.first() else {
        return Err(KeyPairError::NoCertificate);
    };
    let certificate_public_key = identifiers::decode::<X509>(first)
        .and_then(|certificate| certificate.tbs_certificate().subject_public_key_info().to_der())
        .map_err(KeyPairError::Certificate)?;
    let key = pem::private_key(key).ok_or(KeyPairError::NoKey)?.map_err(KeyPairError::KeyPem)?;
    // As in Go, the contents of the PEM block decide its format, and not its label.
    let key = PrivateKeyDer::try_from(pkcs8::as_version_1(key))
        .ok()
        .and_then(|key| protocol.provider.key_provider.load_private_key(key).ok())
        .ok_or(KeyPairError::UnsupportedKey)?;
    match key.public_key() {
        Some(public) if public.as_ref() != certificate_public_key => Err(KeyPairError::Mismatch),
        _ => Ok(Arc::new(CertifiedKey::new(chain, key))),
    }
}

/// An error from parsing a bundle of CA certificates.
#[derive(Debug, thiserror::Error)]
pub enum CaBundleError {
    /// A certificate in the bundle cannot be parsed.
    #[error("x509: {0}")]
    Certificate(Rejection),
    /// The bundle has no certificates.
    #[error("the CA bundle contains no PEM certificate; convert it if it is UTF-16, DER or PKCS #7")]
    Empty,
}

/// Parses a bundle of trusted CA certificates.
///
/// # Errors
///
/// Returns [`CaBundleError`] if a certificate is malformed, or if the bundle contains none.
pub fn read_ca_bundle(certificates: &[u8]) -> Result<Arc<TrustStore>, CaBundleError> {
    let mut store = TrustStore::default();
    for certificate in pem::certificates(certificates) {
        store.add(&certificate).map_err(CaBundleError::Certificate)?;
    }
    if store.is_empty() { Err(CaBundleError::Empty) } else { Ok(Arc::new(store)) }
}

const UNSUPPORTED_KEY: &str = "tls: unsupported private key type; use RSA (2048 to 8192 bits), \
    ECDSA (P-256, P-384 or P-521) or Ed25519";

#[cfg(test)]
mod tests {
    use super::super::testing::{TestCa, protocol};
    use super::*;

    #[test]
    fn key_must_be_present_and_match_the_certificate() {
        let authority = TestCa::new("ca");
        let (one, other) = (authority.issue("one", &["a"]), authority.issue("other", &["a"]));
        let check = |certificate: &str, key: &str, expected: Result<usize, &str>| {
            let parsed = parse_key_pair(certificate.as_bytes(), key.as_bytes(), &protocol());
            let found = parsed.map(|identity| identity.cert.len()).map_err(|error| error.to_string());
            assert_eq!(found, expected.map_err(str::to_owned));
        };
        check(&one.certificate, &one.key, Ok(1));
        check(&[&*one.certificate, &authority.pem()].concat(), &one.key, Ok(2));
        check(&one.certificate, &other.key, Err("tls: private key does not match public key"));
        check("", &one.key, Err("tls: failed to find any PEM data in certificate input"));
        check(&one.certificate, "", Err("tls: failed to find any PEM data in key input"));
        check(&one.certificate, &one.certificate, Err("tls: failed to find any PEM data in key input"));
    }

    /// etcd generates P-521 keys for its self-signed certificates. `openssl x509 -req` produces version 1
    /// certificates, which have no extensions.
    #[test]
    fn p521_key_and_v1_certificate_are_accepted() {
        let p521 = include_str!("../../tests/fixtures/tls/p521.pem");
        assert_eq!(parse_key_pair(p521.as_bytes(), p521.as_bytes(), &protocol()).unwrap().cert.len(), 1);
        let v1 = include_str!("../../tests/fixtures/tls/v1.pem");
        assert_eq!(parse_key_pair(v1.as_bytes(), v1.as_bytes(), &protocol()).unwrap().cert.len(), 1);
    }

    #[test]
    fn ca_bundle_must_contain_valid_certificates() {
        let (one, other) = (TestCa::new("one"), TestCa::new("other"));
        let both = [one.pem(), other.pem()].concat();
        assert_eq!(read_ca_bundle(both.as_bytes()).unwrap().subjects().len(), 2);
        assert!(matches!(read_ca_bundle(b"nothing"), Err(CaBundleError::Empty)));
        assert!(read_ca_bundle(b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n").is_err());
    }
}
