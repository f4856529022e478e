//! The reasons why a certificate or its chain is not trusted, in Go's words where Go has the same rule.

use std::sync::Arc;

use rustls::{CertificateError, Error, OtherError};
use x509_cert::der;
use x509_cert::der::oid::ObjectIdentifier;

/// A reason to reject a certificate for which rustls has no error of its own.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The certificate is not valid DER, or does not have the structure of a certificate.
    #[error("malformed certificate: {0}")]
    Encoding(#[from] der::Error),
    /// The certificate violates the rule of RFC 5280 that the text describes.
    #[error("malformed certificate: {0}")]
    Malformed(&'static str),
    /// The certificate has a critical extension whose meaning is unknown. Its identifier is missing if the library
    /// cannot represent it.
    #[error("unhandled critical extension {}", .0.map_or("with a long identifier".to_owned(), |id| id.to_string()))]
    CriticalExtension(Option<ObjectIdentifier>),
    /// An issuer is not a CA, or its key usage does not include signing certificates.
    #[error("certificate is not authorized to sign other certificates")]
    NotCa,
    /// The chain is longer than one of its CAs allows.
    #[error("too many intermediates for path length constraint")]
    PathLength,
    /// A name is outside the name constraints of a CA, or cannot be compared with them.
    #[error("a root or intermediate certificate is not authorized to sign for this name")]
    NameConstraint,
    /// The validity of the chain depends on the policy processing of RFC 5280, which is not implemented.
    #[error("certificates that require an explicit policy or map anyPolicy are not supported")]
    Policy,
    /// The other side presented more certificates than the limit.
    #[error("the chain has {count} certificates, and at most {limit} are accepted")]
    TooManyCertificates {
        /// The number of certificates, including the leaf.
        count: usize,
        /// The largest number that is accepted.
        limit: usize,
    },
    /// The certificates that the other side presented are together larger than the limit.
    #[error("the chain has {bytes} bytes, and at most {limit} are accepted")]
    TooLarge {
        /// The size of all certificates in DER form.
        bytes: usize,
        /// The largest size that is accepted.
        limit: usize,
    },
    /// Building the chain exceeded a limit on its depth or on the work spent.
    #[error("the certificate chain is too long or too complex to verify")]
    TooComplex,
    /// The certificate is not valid for the host that was connected to.
    #[error("certificate is valid for {valid_for}, not {host}")]
    Host {
        /// The subject alternative names, separated by commas, or the words "no names".
        valid_for: String,
        /// The DNS name or IP address that was expected.
        host: String,
    },
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Error {
        CertificateError::Other(OtherError(Arc::new(rejection))).into()
    }
}

/// Converts an error from webpki's path validation.
pub(super) fn from_webpki(error: webpki::Error) -> Error {
    use webpki::Error as Pki;
    match error {
        Pki::UnknownIssuer => CertificateError::UnknownIssuer.into(),
        Pki::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after }.into(),
        Pki::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }.into()
        }
        Pki::InvalidCertValidity => CertificateError::Expired.into(),
        Pki::InvalidSignatureForPublicKey => CertificateError::BadSignature.into(),
        Pki::UnsupportedSignatureAlgorithmContext(context) => {
            CertificateError::UnsupportedSignatureAlgorithmContext {
                signature_algorithm_id: context.signature_algorithm_id,
                supported_algorithms: context.supported_algorithms,
            }
            .into()
        }
        Pki::UnsupportedSignatureAlgorithmForPublicKeyContext(context) => {
            CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
                signature_algorithm_id: context.signature_algorithm_id,
                public_key_algorithm_id: context.public_key_algorithm_id,
            }
            .into()
        }
        Pki::EndEntityUsedAsCa => Rejection::NotCa.into(),
        Pki::PathLenConstraintViolated => Rejection::PathLength.into(),
        Pki::NameConstraintViolation
        | Pki::MalformedNameConstraint
        | Pki::MalformedDnsIdentifier
        | Pki::InvalidNetworkMaskConstraint
        | Pki::UnsupportedNameType => Rejection::NameConstraint.into(),
        Pki::MaximumNameConstraintComparisonsExceeded
        | Pki::MaximumPathBuildCallsExceeded
        | Pki::MaximumPathDepthExceeded
        | Pki::MaximumSignatureChecksExceeded => Rejection::TooComplex.into(),
        _ => CertificateError::BadEncoding.into(),
    }
}
