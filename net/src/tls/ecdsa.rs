//! The ECDSA variants that Go supports and `ring` lacks: the curve P-521, and SHA-512 with any curve.
//!
//! The RustCrypto crates implement them, and this module adapts those crates to the traits of rustls. They
//! are several times slower than `ring`, which still handles all other keys and signatures.

use std::sync::{Arc, LazyLock};

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier;
use rustls::crypto::{WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::{AlgorithmIdentifier, InvalidSignature, PrivateKeyDer};
use rustls::pki_types::{SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, alg_id};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};
use sha2::{Digest, Sha256, Sha384, Sha512};

/// The signature algorithms that are accepted in certificates and handshakes: those of `ring`, and those of
/// this module.
pub(super) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    #[expect(deprecated, reason = "the replacement takes minutes to build; see the `tls` module")]
    let ring = ring::default_provider().signature_verification_algorithms;
    let added: [&'static dyn SignatureVerificationAlgorithm; 5] = [
        &Ecdsa(Curve::P521, Hash::Sha512),
        &Ecdsa(Curve::P384, Hash::Sha512),
        &Ecdsa(Curve::P256, Hash::Sha512),
        &Ecdsa(Curve::P521, Hash::Sha384),
        &Ecdsa(Curve::P521, Hash::Sha256),
    ];
    // TLS 1.3 allows only the first algorithm of a scheme. In TLS 1.2, a scheme does not fix the curve.
    let mut mapping = ring.mapping.to_vec();
    mapping.push((SignatureScheme::ECDSA_NISTP521_SHA512, added[..1].to_vec().leak()));
    for (_, algorithms) in &mut mapping {
        let first = algorithms[0];
        let other_curves = added.iter().filter(|added| {
            added.signature_alg_id() == first.signature_alg_id()
                && added.public_key_alg_id() != first.public_key_alg_id()
        });
        *algorithms = algorithms.iter().chain(other_curves).copied().collect::<Vec<_>>().leak();
    }
    WebPkiSupportedAlgorithms { all: [ring.all, &added].concat().leak(), mapping: mapping.leak() }
});

/// The first byte of an uncompressed point (SEC 1, section 2.3.3). Go accepts no other form of public key.
const UNCOMPRESSED: u8 = 4;

#[derive(Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Debug)]
enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

/// Verifies ECDSA signatures for one curve and one hash function.
#[derive(Debug)]
struct Ecdsa(Curve, Hash);

impl Ecdsa {
    fn verify(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), p521::ecdsa::Error> {
        let digest = match self.1 {
            Hash::Sha256 => Sha256::digest(message).to_vec(),
            Hash::Sha384 => Sha384::digest(message).to_vec(),
            Hash::Sha512 => Sha512::digest(message).to_vec(),
        };
        match self.0 {
            Curve::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(&digest, &p256::ecdsa::Signature::from_der(signature)?),
            Curve::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(&digest, &p384::ecdsa::Signature::from_der(signature)?),
            Curve::P521 => p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(&digest, &p521::ecdsa::Signature::from_der(signature)?),
        }
    }
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        if key.first() != Some(&UNCOMPRESSED) {
            return Err(InvalidSignature);
        }
        self.verify(key, message, signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.0 {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        match self.1 {
            Hash::Sha256 => alg_id::ECDSA_SHA256,
            Hash::Sha384 => alg_id::ECDSA_SHA384,
            Hash::Sha512 => alg_id::ECDSA_SHA512,
        }
    }
}

/// A private key on the curve P-521, which signs handshakes with SHA-512.
#[derive(Clone, Debug)]
pub(super) struct P521Key(Arc<p521::ecdsa::SigningKey>);

impl P521Key {
    /// Parses a key in the PKCS #8 or SEC 1 format. Returns `None` if it is not a P-521 key.
    pub(super) fn parse(key: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
        let key = p521::SecretKey::from_der(key.secret_der()).ok()?;
        Some(Arc::new(P521Key(Arc::new(key.into()))))
    }
}

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&self.scheme()).then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(public_key_to_spki(&alg_id::ECDSA_P521, self.0.verifying_key().to_sec1_point(false)))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: p521::ecdsa::Signature = self
            .0
            .try_sign(message)
            .map_err(|error| Error::General(format!("cannot sign with the P-521 key: {error}")))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}
