//! Decodes parts of certificates whose object identifiers the library cannot represent.
//!
//! `x509_cert` refuses an identifier with more than 39 bytes, with a number of more than 32 bits, or with a second
//! number above 39. Such identifiers are valid and common: Windows generates long ones for the key usages and policies
//! of each forest, and others are made from a UUID. No rule that is checked here depends on them, so each is replaced by
//! a short *substitute* that means nothing either. Signatures are always verified on the original bytes.

use std::hash::{DefaultHasher, Hasher};

use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::{self, Decode, Encode, Tag, Tagged};

/// The encoding of `0.39`, which is unassigned, and with which every substitute begins.
const SUBSTITUTE_PREFIX: u8 = 39;

/// The depth of nesting up to which identifiers are replaced. Those in the names of a certificate have the depth 5.
const DEPTH_MAX: usize = 8;

/// Works like [`Decode::from_der`], but the result has a substitute for each identifier that it cannot hold.
pub(super) fn decode<T: for<'a> Decode<'a, Error = der::Error>>(encoded: &[u8]) -> der::Result<T> {
    T::from_der(encoded).or_else(|error| {
        let replaced = AnyRef::from_der(encoded).and_then(|value| replace(value, DEPTH_MAX));
        T::from_der(&replaced.map_err(|_| error)?)
    })
}

/// Returns whether `identifier` stands for one that could not be decoded.
pub(super) fn is_substitute(identifier: ObjectIdentifier) -> bool {
    identifier.as_bytes().starts_with(&[SUBSTITUTE_PREFIX])
}

/// Returns the encoding of `value` with substitutes, which differ if their originals do.
fn replace(value: AnyRef<'_>, depth_left: usize) -> der::Result<Vec<u8>> {
    let (tag, bytes) = (value.tag(), value.value());
    let is_identifier = tag == Tag::ObjectIdentifier && bytes.last().is_some_and(|byte| *byte < 0x80);
    let contents = if is_identifier && ObjectIdentifier::from_bytes(bytes).is_err() {
        let mut hasher = DefaultHasher::new();
        hasher.write(bytes);
        [&[SUBSTITUTE_PREFIX][..], &hasher.finish().to_le_bytes().map(|byte| byte & 0x7f)].concat()
    } else if tag.is_constructed() && depth_left > 0 {
        let parts: Vec<AnyRef<'_>> = AnyRef::new(Tag::Sequence, bytes)?.decode_as()?;
        parts.into_iter().map(|part| replace(part, depth_left - 1)).collect::<der::Result<Vec<_>>>()?.concat()
    } else {
        return value.to_der();
    };
    AnyRef::new(tag, &contents)?.to_der()
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
        KeyPair, SanType,
    };
    use rustls::pki_types::UnixTime;

    use super::super::certificate::Purpose;
    use super::super::crl::Crl;
    use super::super::expiry::CertificateExpiry;
    use super::super::identity::{parse_key_pair, read_ca_bundle};
    use super::super::names::CertNames;
    use super::super::testing::protocol;
    use super::*;
    use crate::gocompat::tls_errors::describe;

    const LONG: u64 = 16_000_000;

    /// Identifiers that the library refuses, each for another reason. The first one has the form that Windows generates.
    const IDENTIFIERS: [&[u64]; 3] = [
        &[1, 3, 6, 1, 4, 1, 311, 21, 8, LONG, LONG, LONG, LONG, LONG, 200, LONG, LONG, LONG],
        &[2, 25, u64::MAX],
        &[2, 999, 1],
    ];

    type Change = fn(&mut CertificateParams, &[u64]);

    fn encode(tag: Tag, contents: &[u8]) -> Vec<u8> {
        AnyRef::new(tag, contents).unwrap().to_der().unwrap()
    }

    /// Issues a CA and a leaf that both have `change`, and uses them in every way that parses a certificate.
    fn verify(change: impl Fn(&mut CertificateParams)) -> Result<(), String> {
        let params = |name: &str, is_ca| {
            let mut params = CertificateParams::new(["host".to_owned()]).unwrap();
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = is_ca;
            change(&mut params);
            (params, KeyPair::generate().unwrap())
        };
        let (ca, ca_key) = params("ca", IsCa::Ca(BasicConstraints::Unconstrained));
        let roots = read_ca_bundle(ca.self_signed(&ca_key).unwrap().pem().as_bytes()).unwrap();
        let (leaf, key) = params("leaf", IsCa::NoCa);
        let leaf = leaf.signed_by(&key, &Issuer::new(ca, ca_key)).unwrap();
        parse_key_pair(leaf.pem().as_bytes(), key.serialize_pem().as_bytes(), &protocol()).unwrap();
        let names = CertNames::of(leaf.der());
        assert_eq!((names.common_name.as_str(), names.is_valid_for("host")), ("leaf", true));
        assert!(CertificateExpiry::of("file", leaf.pem().as_bytes(), true).is_some());
        assert_eq!(Crl::default().check([leaf.der()]), Ok(()));
        roots.verify(leaf.der(), &[], Purpose::Client, UnixTime::now()).map_err(|error| describe(&error))
    }

    #[test]
    fn identifier_of_any_size_is_accepted_in_every_place() {
        let changes: [Change; 4] = [
            |params, id| {
                params.extended_key_usages =
                    vec![ExtendedKeyUsagePurpose::Other(id.to_vec()), ExtendedKeyUsagePurpose::ClientAuth];
            },
            |params, id| params.distinguished_name.push(DnType::CustomDnType(id.to_vec()), "text"),
            |params, id| params.subject_alt_names.push(SanType::OtherName((id.to_vec(), "text".into()))),
            |params, id| {
                let extension = |last| CustomExtension::from_oid_content(&[id, &[last]].concat(), vec![5, 0]);
                params.custom_extensions = vec![extension(1), extension(2)];
            },
        ];
        for (place, change) in changes.into_iter().enumerate() {
            for id in IDENTIFIERS {
                assert_eq!(verify(|params| change(params, id)), Ok(()), "{id:?} in place {place}");
            }
        }
        let id = encode(Tag::ObjectIdentifier, &[1; 50]);
        let mappings = encode(Tag::Sequence, &encode(Tag::Sequence, &id.repeat(2)));
        let extension = CustomExtension::from_oid_content(&[2, 5, 29, 33], mappings);
        assert_eq!(verify(|params| params.custom_extensions.push(extension.clone())), Ok(()));
    }

    #[test]
    fn long_identifier_is_restrictive_like_any_unknown_one() {
        for id in IDENTIFIERS {
            let usage = ExtendedKeyUsagePurpose::Other(id.to_vec());
            let error = verify(|params| params.extended_key_usages.push(usage.clone())).unwrap_err();
            assert!(error.contains("incompatible key usage"), "{error}");
            let mut extension = CustomExtension::from_oid_content(id, vec![5, 0]);
            extension.set_criticality(true);
            let error = verify(|params| params.custom_extensions.push(extension.clone())).unwrap_err();
            assert!(error.ends_with("unhandled critical extension with a long identifier"), "{error}");
        }
    }

    #[test]
    fn path_length_of_a_trusted_ca_may_exceed_a_byte() {
        let constraints =
            encode(Tag::Sequence, &[true.to_der().unwrap(), i32::MAX.to_der().unwrap()].concat());
        let extension = CustomExtension::from_oid_content(&[2, 5, 29, 19], constraints);
        let outcome = verify(|params| {
            params.is_ca = IsCa::NoCa;
            params.custom_extensions.push(extension.clone());
        });
        assert_eq!(outcome, Ok(()));
    }

    #[test]
    fn malformed_identifier_is_not_replaced() {
        for contents in [&[][..], &[0x2a, 0x80]] {
            assert!(decode::<ObjectIdentifier>(&encode(Tag::ObjectIdentifier, contents)).is_err());
        }
    }
}
