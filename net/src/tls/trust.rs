//! Decides whether a certificate chains to a trusted one, by the rules of Go's `Certificate.Verify`.
//!
//! webpki builds the chain, limits the work spent on that, verifies the signatures and enforces name
//! constraints. It accepts a chain only after each certificate in it has also passed the checks in
//! the `certificate` module. Unlike webpki alone, this includes the trusted certificate, which
//! must be a CA and must not have expired.
//!
//! A certificate that is itself trusted needs no chain. This covers a self-signed certificate that is its own
//! CA, and a leaf that is listed in the CA file.

use std::cell::Cell;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};

use super::certificate::{Certificate, Purpose};
use super::limits::{CHAIN_LIMITS, ChainLimits};
use super::protocol::ALGORITHMS;
use super::rejection::{self, Rejection};
use super::simplified::OriginalSignature;

/// A set of trusted certificates, which are usually those of CAs.
#[derive(Debug, Default)]
pub struct TrustStore {
    certificates: Vec<Certificate>,
    /// The subject, key and name constraints of each of `certificates`, in the same order.
    anchors: Vec<TrustAnchor<'static>>,
}

impl TrustStore {
    /// Trusts the DER-encoded `certificate`.
    ///
    /// # Errors
    ///
    /// Fails if the certificate is malformed. The store is unchanged in that case.
    pub fn add(&mut self, certificate: &[u8]) -> Result<(), Rejection> {
        let certificate = Certificate::parse(certificate)?;
        let anchor = webpki::anchor_from_trusted_cert(&certificate.as_issuer)
            .map_err(|_| Rejection::Malformed("it is too large or has an unsupported encoding"))?;
        self.anchors.push(anchor.to_owned());
        self.certificates.push(certificate);
        Ok(())
    }

    /// Returns whether no certificate is trusted.
    pub fn is_empty(&self) -> bool {
        self.certificates.is_empty()
    }

    /// Returns whether `now` is within the validity period of any trusted certificate.
    pub fn has_valid_at(&self, now: UnixTime) -> bool {
        self.certificates.iter().any(|certificate| certificate.is_valid_at(now))
    }

    /// Returns the subjects of the trusted certificates, from which a client selects its own certificate.
    pub(super) fn subjects(&self) -> Vec<DistinguishedName> {
        self.anchors.iter().map(|anchor| DistinguishedName::in_sequence(&anchor.subject)).collect()
    }

    /// Checks that `leaf` is trusted for `purpose` at the time `now`, directly or through some of
    /// `intermediates`. The names in `leaf` are not compared with any host.
    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), Error> {
        self.verify_within(CHAIN_LIMITS, leaf, intermediates, purpose, now)
    }

    /// Works like [`TrustStore::verify`], with the given `limits`.
    pub(super) fn verify_within(
        &self,
        limits: ChainLimits,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), Error> {
        limits.check_size(leaf, intermediates)?;
        let leaf = Certificate::parse(leaf)?;
        let intermediates: Vec<_> =
            intermediates.iter().map(|der| Certificate::parse(der)).collect::<Result<_, _>>()?;
        leaf.check(purpose, now)?;
        if self.certificates.iter().any(|trusted| trusted.der == leaf.der) {
            return Ok(());
        }
        leaf.check_policies()?;

        // webpki tries other chains after one has failed, and its error type cannot carry our reasons.
        let failure = Cell::new(None);
        let check_path = |path: &VerifiedPath<'_>| {
            self.check_issuers(path, &intermediates, purpose, now).map_err(|error| {
                failure.set(Some(error));
                webpki::Error::UnknownIssuer
            })
        };
        let adapters: Vec<_> = ALGORITHMS.all.iter().copied().map(OriginalSignature).collect();
        let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
            adapters.iter().map(|adapter| adapter as _).collect();
        let issuers: Vec<_> = intermediates.iter().map(|issuer| issuer.as_issuer.clone()).collect();
        // This requirement has no effect, because simplified certificates have no extended key usage.
        let usage = KeyUsage::client_auth();
        let end_entity = EndEntityCert::try_from(&leaf.as_leaf).map_err(rejection::from_webpki)?;
        limits.check_paths(&end_entity, &issuers)?;
        end_entity
            .verify_for_usage(&algorithms, &self.anchors, &issuers, now, usage, None, Some(&check_path))
            .map(drop)
            .map_err(|error| failure.take().unwrap_or_else(|| rejection::from_webpki(error)))
    }

    /// Checks the issuers in a chain whose signatures webpki has verified.
    fn check_issuers(
        &self,
        path: &VerifiedPath<'_>,
        intermediates: &[Certificate],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), Error> {
        let mut depth = 0;
        for simplified in path.intermediate_certificates() {
            let issuer = intermediates.iter().find(|issuer| issuer.as_issuer == simplified.der());
            let issuer = issuer.ok_or(CertificateError::UnknownIssuer)?;
            issuer.check(purpose, now)?;
            issuer.check_issuer(depth)?;
            issuer.check_policies()?;
            depth += 1;
        }
        // Anchors are compared by address, because a renewed CA has the same subject and key as the old one.
        let index = self.anchors.iter().position(|anchor| std::ptr::eq(anchor, path.anchor()));
        let root = &self.certificates[index.ok_or(CertificateError::UnknownIssuer)?];
        root.check(purpose, now)?;
        Ok(root.check_issuer(depth)?)
    }
}

/// Checks that the holder of `certificate` signed `message` in a TLS 1.2 handshake.
pub(super) fn verify_tls12_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = Certificate::parse(certificate)?;
    rustls::crypto::verify_tls12_signature(message, &certificate.as_leaf, signature, &ALGORITHMS)
}

/// Checks that the holder of `certificate` signed `message` in a TLS 1.3 handshake.
pub(super) fn verify_tls13_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = Certificate::parse(certificate)?;
    rustls::crypto::verify_tls13_signature(message, &certificate.as_leaf, signature, &ALGORITHMS)
}
