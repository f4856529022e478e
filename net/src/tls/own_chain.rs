//! Predicts whether the other side of a connection will accept a member's own certificates.
//!
//! A member presents its certificates without verifying them, as etcd does. `kontiki check-config` uses this module
//! to apply the verifier's rules to them in advance.

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error};

pub use super::certificate::Purpose;
use super::certificate::{Certificate, X509};
use super::identifiers;
use super::rejection::Rejection;
use super::trust::TrustStore;

/// The reason why a chain would be rejected.
#[derive(Debug)]
pub enum ChainError {
    /// The chain is rejected even by a verifier that has other CAs.
    Invalid {
        /// The subject of the certificate that is at fault, such as `CN=etcd`, or a phrase that describes it.
        subject: String,
        /// The verifier's error.
        error: Error,
    },
    /// The chain does not lead to one of the given CAs.
    Untrusted(Error),
}

/// Checks `leaf`, which is presented together with `intermediates`, as a verifier that trusts `roots` would.
///
/// # Errors
///
/// Returns a [`ChainError`] if the chain cannot be used for `purpose` at the time `now`.
pub fn check(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    purpose: Purpose,
    roots: &TrustStore,
    now: UnixTime,
) -> Result<(), ChainError> {
    let leaf_link = Link::new(leaf, purpose, now)?;
    leaf_link.result()?;
    let links =
        intermediates.iter().map(|der| Link::new(der, purpose, now)).collect::<Result<Vec<_>, _>>()?;
    let usable = intermediates.iter().zip(&links).filter(|(_, link)| link.checked.is_ok());
    let usable: Vec<_> = usable.map(|(der, _)| der.clone()).collect();
    match roots.verify(leaf, &usable, purpose, now) {
        Ok(()) => Ok(()),
        // All other certificates are valid now.
        Err(
            error @ Error::InvalidCertificate(
                CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. },
            ),
        ) => Err(ChainError::Invalid { subject: "its CA in the trusted CA file".into(), error }),
        Err(error) => check_issuers(&leaf_link, &links).and(Err(ChainError::Untrusted(error))),
    }
}

/// Follows the issuers of `leaf` through `links` by their names, and fails if all candidates for one are unusable.
fn check_issuers(leaf: &Link, links: &[Link]) -> Result<(), ChainError> {
    let mut current = leaf;
    for _ in links {
        let issuer = current.fields.tbs_certificate().issuer();
        let candidates = links.iter().filter(|link| link.fields.tbs_certificate().subject() == issuer);
        let Some(best) = candidates.max_by_key(|link| link.checked.is_ok()) else { break };
        best.result()?;
        current = best;
    }
    Ok(())
}

/// One certificate of a chain, with the result of the checks that concern it alone.
struct Link {
    fields: X509,
    checked: Result<(), Error>,
}

impl Link {
    fn new(der: &[u8], purpose: Purpose, now: UnixTime) -> Result<Link, ChainError> {
        let parse = || -> Result<Link, Rejection> {
            Ok(Link {
                fields: identifiers::decode(der)?,
                checked: Certificate::parse(der)?.check(purpose, now),
            })
        };
        parse().map_err(|error| ChainError::Invalid { subject: "a certificate".into(), error: error.into() })
    }

    fn result(&self) -> Result<(), ChainError> {
        let subject = self.fields.tbs_certificate().subject().to_string();
        self.checked.clone().map_err(|error| ChainError::Invalid { subject, error })
    }
}
