//! The keys and signatures of the signing methods of RFC 7518 and RFC 8037.
//!
//! A private key may be in the PKCS #8, PKCS #1 or SEC 1 format, and the public key is derived from it. A
//! public key may be a `SubjectPublicKeyInfo`, a certificate, or in the PKCS #1 format. As in etcd, the
//! contents of a PEM block decide its format, and its label does not matter.

use std::ops::RangeInclusive;

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair, RsaEncoding, RsaKeyPair,
    RsaParameters, UnparsedPublicKey, VerificationAlgorithm,
};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use net::tls::pkcs8;
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::Decode;
use x509_cert::der::asn1::UintRef;
use x509_cert::spki::{ObjectIdentifier, SubjectPublicKeyInfoOwned};

use super::error::{JwtConfigError, SignError};

/// The sizes of an RSA modulus, in bytes, with which `aws-lc-rs` verifies signatures.
const RSA_MODULUS_BYTES: RangeInclusive<usize> = 256..=1024;

/// The algorithms of ES256, ES384 and ES512.
static ECDSA: [&EcdsaSigningAlgorithm; 3] = [
    &signature::ECDSA_P256_SHA256_FIXED_SIGNING,
    &signature::ECDSA_P384_SHA384_FIXED_SIGNING,
    &signature::ECDSA_P521_SHA512_FIXED_SIGNING,
];

// The algorithms of public keys (RFC 3279 and RFC 8410).
const RSA_KEY: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.1");
const EC_KEY: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.2.1");
const ED25519_KEY: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.101.112");

/// The keys with which a member signs and verifies tokens.
pub(super) enum Keys {
    /// No signature is made or accepted.
    Disabled,
    /// The secret of an HMAC method.
    Secret(hmac::Key),
    /// The keys of an asymmetric method. `public` holds the contents of a `subjectPublicKey` field.
    Pair { method: Method, private: Option<Box<PrivateKey>>, public: Vec<u8> },
}

/// An asymmetric signing method.
#[derive(Clone, Copy)]
pub(super) enum Method {
    /// RSA with the given padding and hash, in the forms for signing and for verifying.
    Rsa(&'static dyn RsaEncoding, &'static RsaParameters),
    /// ECDSA with the given curve and hash.
    Ecdsa(&'static EcdsaSigningAlgorithm),
    EdDsa,
}

/// The private key of an asymmetric method.
pub(super) enum PrivateKey {
    Rsa(RsaKeyPair),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

impl Keys {
    /// Parses the contents of the key files for the signing method `name`.
    pub(super) fn parse(
        name: &str,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
    ) -> Result<Keys, JwtConfigError> {
        let secret = |algorithm| {
            private
                .map(|key| Keys::Secret(hmac::Key::new(algorithm, key)))
                .ok_or(JwtConfigError::MissingSecret)
        };
        let method = match name {
            "HS256" => return secret(hmac::HMAC_SHA256),
            "HS384" => return secret(hmac::HMAC_SHA384),
            "HS512" => return secret(hmac::HMAC_SHA512),
            "RS256" => Method::Rsa(&signature::RSA_PKCS1_SHA256, &signature::RSA_PKCS1_2048_8192_SHA256),
            "RS384" => Method::Rsa(&signature::RSA_PKCS1_SHA384, &signature::RSA_PKCS1_2048_8192_SHA384),
            "RS512" => Method::Rsa(&signature::RSA_PKCS1_SHA512, &signature::RSA_PKCS1_2048_8192_SHA512),
            "PS256" => Method::Rsa(&signature::RSA_PSS_SHA256, &signature::RSA_PSS_2048_8192_SHA256),
            "PS384" => Method::Rsa(&signature::RSA_PSS_SHA384, &signature::RSA_PSS_2048_8192_SHA384),
            "PS512" => Method::Rsa(&signature::RSA_PSS_SHA512, &signature::RSA_PSS_2048_8192_SHA512),
            "ES256" => Method::Ecdsa(ECDSA[0]),
            "ES384" => Method::Ecdsa(ECDSA[1]),
            "ES512" => Method::Ecdsa(ECDSA[2]),
            "EdDSA" => Method::EdDsa,
            _ => return Err(JwtConfigError::UnsupportedMethod(name.to_owned())),
        };
        let private = private.map(|file| method.parse_private_key(file)).transpose()?;
        let public = public.map(|file| method.parse_public_key(file)).transpose()?;
        let public = match (private.as_ref().map(PrivateKey::public_key), public) {
            (Some(derived), Some(given)) if derived != given => return Err(JwtConfigError::KeyMismatch),
            (derived, given) => derived.or(given).ok_or(JwtConfigError::MissingKeys)?,
        };
        Ok(Keys::Pair { method, private: private.map(Box::new), public })
    }

    /// Returns the signature of `message` in the form that a token carries.
    pub(super) fn sign(&self, message: &[u8]) -> Result<Vec<u8>, SignError> {
        match self {
            Keys::Disabled => Err(SignError::Disabled),
            Keys::Secret(key) => Ok(hmac::sign(key, message).as_ref().to_vec()),
            Keys::Pair { private: None, .. } => Err(SignError::VerifyOnly),
            Keys::Pair { method, private: Some(key), .. } => key.sign(*method, message),
        }
    }

    /// Returns whether `signature` is a valid signature of `message`.
    pub(super) fn is_valid(&self, message: &[u8], signature: &[u8]) -> bool {
        match self {
            Keys::Disabled => false,
            Keys::Secret(key) => hmac::verify(key, message, signature).is_ok(),
            Keys::Pair { method, public, .. } => method.is_valid(public, message, signature),
        }
    }
}

impl Method {
    /// Parses a private key of this method's family. As in etcd, an ECDSA key may be on any of the curves.
    fn parse_private_key(self, file: &[u8]) -> Result<PrivateKey, JwtConfigError> {
        let parse = |der: Vec<u8>| match self {
            Method::Rsa(..) => {
                RsaKeyPair::from_der(&der).or_else(|_| RsaKeyPair::from_pkcs8(&der)).ok().map(PrivateKey::Rsa)
            }
            Method::Ecdsa(_) => ECDSA
                .iter()
                .find_map(|algorithm| EcdsaKeyPair::from_private_key_der(algorithm, &der).ok())
                .map(PrivateKey::Ecdsa),
            Method::EdDsa => Ed25519KeyPair::from_pkcs8(&der).ok().map(PrivateKey::Ed25519),
        };
        pem_blocks(file).into_iter().map(pkcs8::as_version_1).find_map(parse).ok_or(
            JwtConfigError::InvalidPrivateKey(match self {
                Method::Rsa(..) => "an RSA key with 2048 to 8192 bits",
                Method::Ecdsa(_) => "an ECDSA key on P-256, P-384 or P-521",
                Method::EdDsa => "an Ed25519 key",
            }),
        )
    }

    /// Parses a public key of this method's family, and returns the contents of its `subjectPublicKey`.
    fn parse_public_key(self, file: &[u8]) -> Result<Vec<u8>, JwtConfigError> {
        let (algorithm, description) = match self {
            Method::Rsa(..) => (RSA_KEY, "an RSA key with 2048 to 8192 bits"),
            Method::Ecdsa(_) => (EC_KEY, "an ECDSA key"),
            Method::EdDsa => (ED25519_KEY, "an Ed25519 key"),
        };
        let parse = |der: Vec<u8>| {
            let info = SubjectPublicKeyInfoOwned::from_der(&der).or_else(|_| {
                CertificateInner::<Raw>::from_der(&der)
                    .map(|certificate| certificate.tbs_certificate().subject_public_key_info().clone())
            });
            let key = match info {
                Ok(info) if info.algorithm.oid == algorithm => info.subject_public_key.as_bytes()?.to_vec(),
                Err(_) if algorithm == RSA_KEY => der,
                _ => return None,
            };
            (algorithm != RSA_KEY || is_usable_rsa_key(&key)).then_some(key)
        };
        pem_blocks(file).into_iter().find_map(parse).ok_or(JwtConfigError::InvalidPublicKey(description))
    }

    fn is_valid(self, public: &[u8], message: &[u8], signature: &[u8]) -> bool {
        let algorithm: &'static dyn VerificationAlgorithm = match self {
            Method::Rsa(_, parameters) => parameters,
            Method::Ecdsa(algorithm) => &**algorithm,
            Method::EdDsa => &signature::ED25519,
        };
        UnparsedPublicKey::new(algorithm, public).verify(message, signature).is_ok()
    }
}

impl PrivateKey {
    /// Returns the public key in the form of a `subjectPublicKey` field.
    fn public_key(&self) -> Vec<u8> {
        match self {
            PrivateKey::Rsa(key) => key.public_key().as_ref().to_vec(),
            PrivateKey::Ecdsa(key) => key.public_key().as_ref().to_vec(),
            PrivateKey::Ed25519(key) => key.public_key().as_ref().to_vec(),
        }
    }

    fn sign(&self, method: Method, message: &[u8]) -> Result<Vec<u8>, SignError> {
        let signature = match (self, method) {
            (PrivateKey::Rsa(key), Method::Rsa(encoding, _)) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(encoding, &SystemRandom::new(), message, &mut signature).ok().map(|()| signature)
            }
            (PrivateKey::Ecdsa(key), Method::Ecdsa(algorithm)) if key.algorithm() == algorithm => {
                key.sign(&SystemRandom::new(), message).ok().map(|made| made.as_ref().to_vec())
            }
            (PrivateKey::Ed25519(key), Method::EdDsa) => {
                key.try_sign(message).ok().map(|made| made.as_ref().to_vec())
            }
            _ => return Err(SignError::WrongCurve),
        };
        signature.ok_or(SignError::Failed)
    }
}

/// Returns whether `der` is an RSA public key in the PKCS #1 format whose size is supported.
fn is_usable_rsa_key(der: &[u8]) -> bool {
    let numbers = Vec::<UintRef<'_>>::from_der(der).unwrap_or_default();
    matches!(&numbers[..], [modulus, _exponent] if RSA_MODULUS_BYTES.contains(&modulus.as_bytes().len()))
}

/// Returns the decoded contents of the well-formed PEM blocks in `file`, whatever their labels are.
fn pem_blocks(file: &[u8]) -> Vec<Vec<u8>> {
    let decode = |block: &str| {
        let lines = block.split_once("-----END ")?.0.lines().skip(1);
        // A line with a colon is a header.
        let text: String = lines.filter(|line| !line.contains(':')).flat_map(str::split_whitespace).collect();
        STANDARD.decode(text).ok()
    };
    String::from_utf8_lossy(file).split("-----BEGIN ").skip(1).filter_map(decode).collect()
}
