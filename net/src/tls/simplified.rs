//! Presents certificates to webpki in a simplified form that it accepts.
//!
//! webpki follows the rules of the public web. It rejects version 1 certificates, CA certificates at the end
//! of a chain and critical certificate policies, all of which are common in private deployments, and it has
//! no option to allow them. It is therefore given a copy of each certificate that has version 3 and only the
//! extensions that it needs. [`certificate`](super::certificate) is responsible for the other extensions.
//!
//! No issuer has signed that copy. Its signature field instead holds the whole original certificate, and
//! [`OriginalSignature`] verifies the original's signature over the original's bytes. The copy is computed
//! from those bytes alone, so an issuer that vouches for the original vouches for everything in the copy.
//!
//! webpki reads at most 64 KiB per certificate, so this form limits a certificate to about 32 KiB.

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use x509_cert::certificate::Version;
use x509_cert::der::asn1::{AnyRef, BitStringRef};
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::{self, Decode, Encode, Tag, TagNumber, Tagged};
use x509_cert::ext::Extension;

const VERSION_TAG: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(0) };
const EXTENSIONS_TAG: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(3) };

/// The number of fields that every version has: the serial number, signature algorithm, issuer, validity,
/// subject and public key.
const COMMON_FIELDS: usize = 6;

/// The position of the subject among those fields.
const SUBJECT_FIELD: usize = 4;

/// Returns the simplified form of the certificate `original`, with those of its `extensions` that are listed
/// in `kept`.
pub(super) fn encode(
    original: &[u8],
    extensions: &[Extension],
    kept: &[ObjectIdentifier],
) -> der::Result<CertificateDer<'static>> {
    let [signed, algorithm, _] = split(original)?;
    let extensions = extensions.iter().filter(|extension| kept.contains(&extension.extn_id));
    let (version, extensions) = (Version::V3.to_der()?, extensions.cloned().collect::<Vec<_>>().to_der()?);
    let mut fields = vec![AnyRef::new(VERSION_TAG, &version)?];
    fields.extend(common_fields(signed)?);
    fields.push(AnyRef::new(EXTENSIONS_TAG, &extensions)?);
    let parts = [fields.to_der()?, algorithm.to_der()?, BitStringRef::from_bytes(original)?.to_der()?];
    Ok(AnyRef::new(Tag::Sequence, &parts.concat())?.to_der()?.into())
}

/// Returns the subject of `certificate`, still encoded.
pub(super) fn subject(certificate: &[u8]) -> der::Result<AnyRef<'_>> {
    let [signed, ..] = split(certificate)?;
    common_fields(signed)?.nth(SUBJECT_FIELD).ok_or_else(|| Tag::Sequence.length_error().into())
}

fn common_fields(signed: AnyRef<'_>) -> der::Result<impl Iterator<Item = AnyRef<'_>>> {
    let fields = signed.decode_as::<Vec<AnyRef<'_>>>()?;
    Ok(fields.into_iter().filter(|field| field.tag() != VERSION_TAG).take(COMMON_FIELDS))
}

/// Splits a certificate into the signed part, the signature algorithm and the signature.
fn split(certificate: &[u8]) -> der::Result<[AnyRef<'_>; 3]> {
    Vec::from_der(certificate)?.try_into().map_err(|_| Tag::Sequence.length_error().into())
}

/// Applies a signature algorithm to the original of a simplified certificate. It must be used only with the
/// results of [`encode`], because it takes the signed bytes from the signature field.
#[derive(Debug)]
pub(super) struct OriginalSignature(pub(super) &'static dyn SignatureVerificationAlgorithm);

impl SignatureVerificationAlgorithm for OriginalSignature {
    fn verify_signature(&self, key: &[u8], _: &[u8], original: &[u8]) -> Result<(), InvalidSignature> {
        let [signed, _, signature] = split(original).map_err(|_| InvalidSignature)?;
        let signature = signature.decode_as::<BitStringRef<'_>>().ok().and_then(|bits| bits.as_bytes());
        let (signed, signature) = signed.to_der().ok().zip(signature).ok_or(InvalidSignature)?;
        self.0.verify_signature(key, &signed, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.0.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.0.signature_alg_id()
    }
}
