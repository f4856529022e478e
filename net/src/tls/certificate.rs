//! Parses one certificate, and applies the rules of Go's `crypto/x509` that concern it alone.
//!
//! [`trust`](super::trust) applies these rules to every certificate of a chain, including the trusted one.

use std::collections::BTreeSet;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error};
use x509_cert::certificate::{CertificateInner, Raw, Version};
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::oid::db::rfc5280 as oid;
use x509_cert::der::{self, Decode, Encode, Reader, Tag, TagNumber, Tagged};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{KeyUsage, NameConstraints};
use x509_cert::ext::pkix::{PolicyConstraints, PolicyMappings};
use x509_cert::time::Time;

use super::rejection::Rejection;
use super::{identifiers, simplified};

/// A decoded certificate. As in Go, its serial number may be longer than RFC 5280 allows. Decode it with
/// [`identifiers::decode`].
pub(super) type X509 = CertificateInner<Raw>;

/// The policy that stands for all policies (RFC 5280, section 4.2.1.4).
const ANY_POLICY: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.32.0");

/// The extended key usage that allows every purpose (RFC 5280, section 4.2.1.12).
const ANY_PURPOSE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.37.0");

/// The side of a connection that a certificate must be allowed to authenticate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The side that opens the connection.
    Client,
    /// The side that accepts the connection.
    Server,
}

/// A well-formed certificate, with the properties that decide how it may be used.
#[derive(Debug)]
pub(super) struct Certificate {
    /// The certificate as it was issued.
    pub(super) der: CertificateDer<'static>,
    /// The form that webpki is given when this certificate is the subject of a connection.
    pub(super) as_leaf: CertificateDer<'static>,
    /// The form that webpki is given when this certificate may be the issuer of another one.
    pub(super) as_issuer: CertificateDer<'static>,
    not_before: UnixTime,
    not_after: UnixTime,
    is_ca: bool,
    intermediates_max: Option<u64>,
    key_usage: Option<KeyUsage>,
    purposes: Option<Vec<ObjectIdentifier>>,
    unhandled_critical: Option<ObjectIdentifier>,
    needs_policy_processing: bool,
}

impl Certificate {
    /// Parses a DER-encoded certificate without verifying it.
    pub(super) fn parse(der: &[u8]) -> Result<Certificate, Rejection> {
        let decoded: X509 = identifiers::decode(der)?;
        let fields = decoded.tbs_certificate();
        let extensions = fields.extensions().map_or(&[][..], Vec::as_slice);
        let is_version_3 = fields.version() == Version::V3;
        require(is_version_3 || extensions.is_empty(), "only version 3 may have extensions")?;
        require(are_distinct(extensions.iter().map(|extension| extension.extn_id)), "duplicate extensions")?;
        let is_negative = fields.serial_number().as_bytes().first().is_some_and(|byte| *byte >= 0x80);
        require(!is_negative, "negative serial number")?;
        require(fields.signature() == decoded.signature_algorithm(), "two different signature algorithms")?;
        let unix_time = |time: Time| UnixTime::since_unix_epoch(time.to_unix_duration());
        let mut certificate = Certificate {
            der: der.to_vec().into(),
            as_leaf: simplified::encode(der, extensions, &[oid::ID_CE_SUBJECT_ALT_NAME])?,
            as_issuer: simplified::encode(
                der,
                extensions,
                &[oid::ID_CE_SUBJECT_ALT_NAME, oid::ID_CE_BASIC_CONSTRAINTS, oid::ID_CE_NAME_CONSTRAINTS],
            )?,
            not_before: unix_time(fields.validity().not_before),
            not_after: unix_time(fields.validity().not_after),
            // An older certificate cannot say whether it is a CA. Go and webpki accept it only as a root.
            is_ca: !is_version_3,
            intermediates_max: None,
            key_usage: None,
            purposes: None,
            unhandled_critical: None,
            needs_policy_processing: false,
        };
        for extension in extensions {
            if !certificate.read_extension(extension)? && extension.critical {
                certificate.unhandled_critical = Some(extension.extn_id);
            }
        }
        Ok(certificate)
    }

    /// Records what `extension` says, and returns whether it is understood well enough to be critical.
    fn read_extension(&mut self, extension: &Extension) -> Result<bool, Rejection> {
        let value = extension.extn_value.as_bytes();
        match extension.extn_id {
            oid::ID_CE_BASIC_CONSTRAINTS => (self.is_ca, self.intermediates_max) = basic_constraints(value)?,
            oid::ID_CE_KEY_USAGE => self.key_usage = Some(KeyUsage::from_der(value)?),
            oid::ID_CE_EXT_KEY_USAGE => self.purposes = Some(identifiers::decode(value)?),
            oid::ID_CE_SUBJECT_ALT_NAME => {
                let names = alternative_names(value)?;
                let is_malformed = |name: &GeneralName| match name {
                    GeneralName::IpAddress(octets) => ![4, 16].contains(&octets.as_bytes().len()),
                    _ => false,
                };
                require(!names.iter().any(is_malformed), "invalid IP address")?;
                return Ok(!names.is_empty());
            }
            oid::ID_CE_NAME_CONSTRAINTS => {
                let NameConstraints { permitted_subtrees, excluded_subtrees } = identifiers::decode(value)?;
                let subtrees: Vec<_> =
                    permitted_subtrees.iter().chain(&excluded_subtrees).flatten().collect();
                require(!subtrees.is_empty(), "empty name constraints")?;
                return Ok(subtrees.iter().all(|subtree| is_known_name(&subtree.base)));
            }
            oid::ID_CE_CERTIFICATE_POLICIES => {
                // The identifiers stay encoded, because those made from a UUID overflow `ObjectIdentifier`.
                let policies = Vec::<Vec<AnyRef<'_>>>::from_der(value)?;
                let ids = || policies.iter().map(|policy| policy.first());
                let is_valid = ids().all(|id| id.is_some_and(|id| id.tag() == Tag::ObjectIdentifier))
                    && are_distinct(ids().flatten().map(|id| id.value()));
                require(is_valid, "invalid certificate policies")?;
            }
            // etcd asks for no particular policy, so policies can invalidate a chain in only these two ways.
            oid::ID_CE_POLICY_CONSTRAINTS => {
                let constraints = PolicyConstraints::from_der(value)?;
                self.needs_policy_processing |= constraints.require_explicit_policy.is_some();
            }
            oid::ID_CE_POLICY_MAPPINGS => {
                self.needs_policy_processing |=
                    identifiers::decode::<PolicyMappings>(value)?.0.iter().any(|mapping| {
                        [mapping.issuer_domain_policy, mapping.subject_domain_policy].contains(&ANY_POLICY)
                    });
            }
            oid::ID_CE_INHIBIT_ANY_POLICY => _ = u32::from_der(value)?,
            oid::ID_CE_CRL_DISTRIBUTION_POINTS => _ = Vec::<Vec<AnyRef<'_>>>::from_der(value)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns whether `now` is within the validity period.
    pub(super) fn is_valid_at(&self, now: UnixTime) -> bool {
        (self.not_before..=self.not_after).contains(&now)
    }

    /// Checks that the certificate may be part of a chain for `purpose` at the time `now`.
    pub(super) fn check(&self, purpose: Purpose, now: UnixTime) -> Result<(), Error> {
        let Certificate { not_before, not_after, .. } = *self;
        if let Some(extension) = self.unhandled_critical {
            let nameable = Some(extension).filter(|extension| !identifiers::is_substitute(*extension));
            return Err(Rejection::CriticalExtension(nameable).into());
        }
        if now < not_before {
            return Err(CertificateError::NotValidYetContext { time: now, not_before }.into());
        }
        if now > not_after {
            return Err(CertificateError::ExpiredContext { time: now, not_after }.into());
        }
        let required = match purpose {
            Purpose::Client => oid::ID_KP_CLIENT_AUTH,
            Purpose::Server => oid::ID_KP_SERVER_AUTH,
        };
        match &self.purposes {
            Some(purposes) if !purposes.contains(&required) && !purposes.contains(&ANY_PURPOSE) => {
                Err(CertificateError::InvalidPurpose.into())
            }
            _ => Ok(()),
        }
    }

    /// Checks that the certificate may be an issuer with `intermediates` CAs between itself and the leaf.
    pub(super) fn check_issuer(&self, intermediates: usize) -> Result<(), Rejection> {
        if !self.is_ca || self.key_usage.is_some_and(|usage| !usage.0.is_empty() && !usage.key_cert_sign()) {
            return Err(Rejection::NotCa);
        }
        match self.intermediates_max {
            Some(max) if intermediates as u64 > max => Err(Rejection::PathLength),
            _ => Ok(()),
        }
    }

    /// Checks that the policies in the certificate cannot invalidate a chain. The policies of a trusted
    /// certificate have no effect, so this does not apply to it.
    pub(super) fn check_policies(&self) -> Result<(), Rejection> {
        if self.needs_policy_processing { Err(Rejection::Policy) } else { Ok(()) }
    }
}

/// Decodes whether a certificate is a CA, and its path length. The library's type allows no length above 255, but some
/// tools write "unlimited" as the largest integer.
fn basic_constraints(value: &[u8]) -> der::Result<(bool, Option<u64>)> {
    AnyRef::from_der(value)?
        .sequence(|fields| Ok((fields.decode::<Option<bool>>()?.unwrap_or(false), fields.decode()?)))
}

/// Decodes the subject alternative names in the extension `value` that are [of a known type](is_known_name). As in Go,
/// the others are not examined.
pub(super) fn alternative_names(value: &[u8]) -> der::Result<Vec<GeneralName>> {
    // These are the tags of an email address, a DNS name, a URI and an IP address.
    let is_known = |name: &AnyRef<'_>| {
        matches!(name.tag(), Tag::ContextSpecific { number: TagNumber(1 | 2 | 6 | 7), .. })
    };
    let names = Vec::<AnyRef<'_>>::from_der(value)?;
    names.into_iter().filter(is_known).map(|name| GeneralName::from_der(&name.to_der()?)).collect()
}

fn require(condition: bool, violation: &'static str) -> Result<(), Rejection> {
    if condition { Ok(()) } else { Err(Rejection::Malformed(violation)) }
}

fn are_distinct<T: Ord>(mut items: impl Iterator<Item = T>) -> bool {
    let mut seen = BTreeSet::new();
    items.all(|item| seen.insert(item))
}

/// Returns whether `name` is of one of the four types that Go understands.
fn is_known_name(name: &GeneralName) -> bool {
    matches!(
        name,
        GeneralName::DnsName(_)
            | GeneralName::IpAddress(_)
            | GeneralName::Rfc822Name(_)
            | GeneralName::UniformResourceIdentifier(_)
    )
}
