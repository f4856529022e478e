//! Normalizes private keys in the PKCS #8 format, for TLS and for the keys that sign tokens.

use x509_cert::der::{AnyRef, Decode, Encode, Tag, Tagged};

/// Removes the optional fields from a private key in the PKCS #8 format, and returns any other DER data unchanged.
///
/// Go ignores those fields. `aws-lc-rs` rejects some forms of the public key that version 2 (RFC 5958) adds.
pub fn as_version_1(der: Vec<u8>) -> Vec<u8> {
    let shortened = match Vec::<AnyRef<'_>>::from_der(&der).as_deref() {
        Ok(&[_version, algorithm, key, ..]) if algorithm.tag() == Tag::Sequence => {
            AnyRef::new(Tag::Integer, &[0]).and_then(|version| vec![version, algorithm, key].to_der()).ok()
        }
        _ => None,
    };
    shortened.unwrap_or(der)
}
