//! Limits on the certificates that the other side presents, which bound the work of verifying them.
//!
//! An unauthenticated client chooses these certificates, so [`trust`](super::trust) applies the limits before
//! it builds a chain or checks a signature. webpki then checks at most 100 signatures.

use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

use super::rejection::Rejection;

/// The limits for one handshake.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChainLimits {
    certificates_max: usize,
    bytes_max: usize,
    /// Maximum number of paths, complete or not, that lead from the leaf through the other certificates.
    paths_max: usize,
}

/// A real chain has up to four certificates of one or two KiB each, and one path for each of its issuers.
pub(super) const CHAIN_LIMITS: ChainLimits =
    ChainLimits { certificates_max: 16, bytes_max: 48 << 10, paths_max: 128 };

impl ChainLimits {
    /// Checks the number and the size of the certificates, without parsing them.
    pub(super) fn check_size(
        &self,
        leaf: &[u8],
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Rejection> {
        let count = 1 + intermediates.len();
        if count > self.certificates_max {
            return Err(Rejection::TooManyCertificates { count, limit: self.certificates_max });
        }
        let bytes = leaf.len() + intermediates.iter().map(|der| der.len()).sum::<usize>();
        if bytes > self.bytes_max {
            return Err(Rejection::TooLarge { bytes, limit: self.bytes_max });
        }
        Ok(())
    }

    /// Checks the number of paths that building a chain may have to try. It compares only names.
    pub(super) fn check_paths(
        &self,
        leaf: &EndEntityCert<'_>,
        issuers: &[CertificateDer<'_>],
    ) -> Result<(), Rejection> {
        let parsed: Vec<_> = issuers.iter().filter_map(|der| EndEntityCert::try_from(der).ok()).collect();
        let mut names: Vec<_> = parsed.iter().map(|parsed| (parsed.subject(), parsed.issuer())).collect();
        count_down(leaf.issuer(), &mut names, self.paths_max).map(drop).ok_or(Rejection::TooComplex)
    }
}

/// Subtracts from `budget` the number of paths that start at the name `wanted`, or returns `None` if there
/// are more. `unused` holds the subject and the issuer of each certificate that is not in the path yet.
fn count_down<'a>(wanted: &[u8], unused: &mut Vec<(&'a [u8], &'a [u8])>, mut budget: usize) -> Option<usize> {
    for at in 0..unused.len() {
        if unused[at].0 == wanted {
            let (subject, issuer) = unused.remove(at);
            budget = count_down(issuer, unused, budget.checked_sub(1)?)?;
            unused.insert(at, (subject, issuer));
        }
    }
    Some(budget)
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::UnixTime;
    use rustls::pki_types::pem::PemObject;

    use super::*;
    use crate::gocompat::tls_errors;
    use crate::tls::certificate::Purpose;
    use crate::tls::identity::read_ca_bundle;
    use crate::tls::testing::TestCa;

    fn der(ca: &TestCa) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(ca.pem().as_bytes()).unwrap()
    }

    /// Verifies a valid leaf that comes with `others`, and returns the reason for a rejection.
    fn rejection(limits: ChainLimits, others: &[CertificateDer<'_>]) -> Option<String> {
        let ca = TestCa::new("ca");
        let (roots, leaf) = (read_ca_bundle(ca.pem().as_bytes()).unwrap(), ca.issue("a", &["a"]).der());
        let result = roots.verify_within(limits, &leaf, others, Purpose::Client, UnixTime::now());
        result.err().map(|error| tls_errors::describe(&error))
    }

    #[test]
    fn number_and_size_are_checked_before_anything_is_parsed() {
        let limits = ChainLimits { certificates_max: 3, bytes_max: 2000, ..CHAIN_LIMITS };
        assert_eq!(rejection(limits, &vec![der(&TestCa::new("other")); 2]), None);
        let many = rejection(limits, &vec![vec![0].into(); 3]).unwrap();
        assert!(many.ends_with("the chain has 4 certificates, and at most 3 are accepted"), "{many}");
        let large = rejection(limits, &[vec![0; 2000].into()]).unwrap();
        assert!(large.ends_with(" bytes, and at most 2000 are accepted"), "{large}");
    }

    #[test]
    fn number_of_paths_is_limited() {
        // A CA that has been renewed has two certificates, which form four paths.
        let renewed = [der(&TestCa::new("ca")), der(&TestCa::new("ca"))];
        assert_eq!(rejection(ChainLimits { paths_max: 4, ..CHAIN_LIMITS }, &renewed), None);
        let complex = rejection(ChainLimits { paths_max: 3, ..CHAIN_LIMITS }, &renewed).unwrap();
        assert!(complex.ends_with("too complex to verify"), "{complex}");
    }
}
