//! JSON Web Tokens (RFC 7519) for `--auth-token=jwt`.
//!
//! A signed token identifies its user to any member that has the verification key. Members therefore store no
//! tokens, and tokens remain valid across restarts. The claims are the same as etcd's: `username`, the auth
//! `revision`, and `exp`.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::io;
use std::str::FromStr;
use std::sync::Arc;

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};

use crate::gocompat::duration::ParseDurationError;

/// The algorithm, keys and token lifetime configured by the options after `jwt,` in `--auth-token`.
pub struct Jwt {
    algorithm: Algorithm,
    /// The signing key. Without one, this member can verify tokens but cannot issue them.
    signing: Option<EncodingKey>,
    verifying: DecodingKey,
    ttl_seconds: u64,
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Jwt({:?})", self.algorithm)
    }
}

/// The claims in a token.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Claims {
    /// The user that the token authenticates.
    pub username: String,
    /// The auth revision at which the token was issued.
    pub revision: u64,
    /// The expiry time, in seconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    exp: Option<u64>,
}

impl Claims {
    fn is_expired(&self, unix_seconds: u64) -> bool {
        self.exp.is_some_and(|exp| exp <= unix_seconds)
    }
}

/// An error in the options of `--auth-token=jwt`.
#[derive(Debug, thiserror::Error)]
pub enum JwtConfigError {
    /// This option does not have the form `NAME=VALUE`.
    #[error("option {0:?} has no value; write it as NAME=VALUE")]
    MissingValue(String),
    /// This option occurs more than once.
    #[error("option {0:?} is specified more than once")]
    Duplicate(String),
    /// The `sign-method` option is missing.
    #[error("sign-method is missing; add an option such as sign-method=RS256")]
    MissingMethod,
    /// This `sign-method` is not supported.
    #[error(
        "sign-method={0} is not supported; use one of HS256, HS384, HS512, RS256, RS384, RS512, PS256, \
         PS384, PS512, ES256, ES384 or EdDSA"
    )]
    UnsupportedMethod(String),
    /// A key file cannot be read.
    #[error("cannot read {option}={path}: {error}")]
    ReadKey {
        /// The option that names the file.
        option: &'static str,
        /// The path of the file.
        path: String,
        /// The error from reading it.
        error: io::Error,
    },
    /// An HMAC method has no secret, or an empty one.
    #[error("priv-key is missing or empty; it must name a file with the secret that all members share")]
    MissingSecret,
    /// The private key cannot be parsed.
    #[error("cannot parse priv-key: {0}; convert it with `openssl pkcs8 -topk8 -nocrypt -in OLD -out NEW`")]
    InvalidPrivateKey(jsonwebtoken::errors::Error),
    /// The private key cannot sign with the configured method.
    #[error("cannot sign a token with priv-key: {0}")]
    Sign(jsonwebtoken::errors::Error),
    /// An asymmetric method has no public key.
    #[error("pub-key is missing; members need it to verify tokens")]
    MissingPublicKey,
    /// The public key cannot be parsed.
    #[error("cannot parse pub-key: {0}")]
    InvalidPublicKey(jsonwebtoken::errors::Error),
    /// The public key does not verify tokens signed with the private key.
    #[error("pub-key does not match priv-key")]
    KeyMismatch,
    /// The `ttl` option is not a valid duration.
    #[error("invalid ttl: {0}")]
    InvalidTtl(ParseDurationError),
}

impl Jwt {
    /// Parses options such as `sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=5m` and loads the keys.
    ///
    /// `seconds` parses the `ttl` option, which defaults to five minutes, into seconds. `read` returns the
    /// contents of a key file. As in etcd, unknown options are ignored.
    ///
    /// # Errors
    ///
    /// Returns [`JwtConfigError`] if an option is missing or invalid, a key cannot be read or parsed, or the
    /// two keys do not match.
    pub fn open(
        options: &str,
        seconds: impl Fn(&str) -> Result<u64, ParseDurationError>,
        read: impl Fn(&str) -> io::Result<Vec<u8>>,
    ) -> Result<Jwt, JwtConfigError> {
        let mut values = BTreeMap::new();
        for option in options.split(',') {
            let (name, value) =
                option.split_once('=').ok_or_else(|| JwtConfigError::MissingValue(option.to_owned()))?;
            if values.insert(name, value).is_some() {
                return Err(JwtConfigError::Duplicate(name.to_owned()));
            }
        }
        let method = *values.get("sign-method").ok_or(JwtConfigError::MissingMethod)?;
        let algorithm =
            Algorithm::from_str(method).map_err(|_| JwtConfigError::UnsupportedMethod(method.to_owned()))?;
        let file = |option: &'static str| match values.get(option) {
            None => Ok(None),
            Some(path) => read(path).map(Some).map_err(|error| JwtConfigError::ReadKey {
                option,
                path: (*path).to_owned(),
                error,
            }),
        };
        let (private, public) = (file("priv-key")?, file("pub-key")?);
        let (signing, verifying) = keys(algorithm, private.as_deref(), public.as_deref())?;
        let ttl_seconds =
            values.get("ttl").map_or(Ok(300), |ttl| seconds(ttl)).map_err(JwtConfigError::InvalidTtl)?;
        let jwt = Jwt { algorithm, signing, verifying, ttl_seconds };
        if let Some(token) = jwt.sign("", 0, 0) {
            let token = token.map_err(JwtConfigError::Sign)?;
            jwt.verify(&token).ok_or(JwtConfigError::KeyMismatch)?;
        }
        Ok(jwt)
    }

    /// Issues a token for `username` at the auth `revision`. `unix_seconds` is the current time. Returns
    /// `None` if there is no signing key.
    ///
    /// The inner result is the outcome of signing. [`Jwt::open`] has already tested the key, so it is not
    /// expected to be an error.
    pub fn sign(
        &self,
        username: &str,
        revision: u64,
        unix_seconds: u64,
    ) -> Option<jsonwebtoken::errors::Result<String>> {
        let exp = Some(unix_seconds + self.ttl_seconds);
        let claims = Claims { username: username.to_owned(), revision, exp };
        let key = self.signing.as_ref()?;
        Some(jsonwebtoken::encode(&Header::new(self.algorithm), &claims, key))
    }

    /// Returns the claims of a token if its signature is valid. Does not check for expiry.
    fn verify(&self, token: &str) -> Option<Claims> {
        let mut validation = Validation::new(self.algorithm);
        validation.required_spec_claims.clear();
        validation.validate_exp = false;
        validation.validate_aud = false;
        jsonwebtoken::decode(token, &self.verifying, &validation).ok().map(|found| found.claims)
    }
}

fn keys(
    algorithm: Algorithm,
    private: Option<&[u8]>,
    public: Option<&[u8]>,
) -> Result<(Option<EncodingKey>, DecodingKey), JwtConfigError> {
    use Algorithm::*;
    type Read<T> = fn(&[u8]) -> jsonwebtoken::errors::Result<T>;
    let (sign, check): (Read<EncodingKey>, Read<DecodingKey>) = match algorithm {
        HS256 | HS384 | HS512 => {
            let secret = private.filter(|secret| !secret.is_empty());
            let secret = secret.ok_or(JwtConfigError::MissingSecret)?;
            return Ok((Some(EncodingKey::from_secret(secret)), DecodingKey::from_secret(secret)));
        }
        RS256 | RS384 | RS512 | PS256 | PS384 | PS512 => {
            (EncodingKey::from_rsa_pem, DecodingKey::from_rsa_pem)
        }
        ES256 | ES384 => (EncodingKey::from_ec_pem, DecodingKey::from_ec_pem),
        EdDSA => (EncodingKey::from_ed_pem, DecodingKey::from_ed_pem),
    };
    let signing = private.map(sign).transpose().map_err(JwtConfigError::InvalidPrivateKey)?;
    let public = public.ok_or(JwtConfigError::MissingPublicKey)?;
    Ok((signing, check(public).map_err(JwtConfigError::InvalidPublicKey)?))
}

/// Maximum number of cached tokens. The cache is cleared when it is full.
const CACHED_TOKENS_MAX: usize = 4096;

/// Verifies tokens for one thread. Verified tokens are cached, because a client sends its token with every
/// call.
#[derive(Debug)]
pub struct JwtVerifier {
    jwt: Arc<Jwt>,
    cache: HashMap<String, Claims>,
}

impl JwtVerifier {
    /// Creates a verifier with an empty cache.
    pub fn new(jwt: Arc<Jwt>) -> JwtVerifier {
        JwtVerifier { jwt, cache: HashMap::new() }
    }

    /// Returns the shared configuration, which also signs tokens.
    pub fn jwt(&self) -> &Arc<Jwt> {
        &self.jwt
    }

    /// Returns the claims of `token` if its signature is valid and it has not expired at `unix_seconds`.
    pub fn verify(&mut self, token: &str, unix_seconds: u64) -> Option<&Claims> {
        if !self.cache.contains_key(token) {
            let claims = self.jwt.verify(token)?;
            if self.cache.len() == CACHED_TOKENS_MAX {
                self.cache.clear();
            }
            self.cache.insert(token.to_owned(), claims);
        }
        self.cache.get(token).filter(|claims| !claims.is_expired(unix_seconds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gocompat::duration::GoDuration;
    use crate::tls::testing::TestCa;

    /// Opens `options` with fake key files: `FILE` is the private key of `CERTIFICATE`, `OTHER` is an
    /// unrelated certificate, and `SECRET` is an HMAC secret.
    fn open(options: &str) -> Result<Jwt, JwtConfigError> {
        let issued = TestCa::new("ca").issue("any", &[]);
        let read = |name: &str| match name {
            "FILE" => Ok(issued.key.clone().into_bytes()),
            "CERTIFICATE" => Ok(issued.certificate.clone().into_bytes()),
            "OTHER" => Ok(TestCa::new("ca").issue("any", &[]).certificate.into_bytes()),
            "SECRET" => Ok(b"secret".to_vec()),
            _ => Err(io::ErrorKind::NotFound.into()),
        };
        Jwt::open(options, |ttl| GoDuration::parse(ttl).map(|ttl| ttl.to_std().as_secs()), read)
    }

    const ES384: &str = "sign-method=ES384,priv-key=FILE,pub-key=CERTIFICATE,ttl=60s";

    #[test]
    fn token_identifies_its_user_until_it_expires() {
        for options in ["sign-method=HS512,priv-key=SECRET,ttl=60s", ES384] {
            let jwt = Arc::new(open(options).unwrap());
            let token = jwt.sign("ann", 7, 1000).unwrap().unwrap();
            let mut verifier = JwtVerifier::new(Arc::clone(&jwt));
            let found =
                verifier.verify(&token, 1059).map(|claims| (claims.username.as_str(), claims.revision));
            assert_eq!(found, Some(("ann", 7)));
            assert_eq!(verifier.verify(&token, 1060), None);
            assert_eq!(verifier.verify(&format!("{token}x"), 1000), None);
        }
    }

    #[test]
    fn tokens_cannot_be_signed_without_a_private_key() {
        let jwt = open("sign-method=ES384,pub-key=CERTIFICATE").unwrap();
        assert!(jwt.sign("ann", 7, 1000).is_none());
    }

    #[test]
    fn invalid_options_are_named_in_the_error() {
        for (options, expected) in [
            ("pub-key=CERTIFICATE", "sign-method is missing"),
            ("sign-method=none", "sign-method=none is not supported"),
            ("sign-method=HS256", "priv-key is missing"),
            ("sign-method=RS256,priv-key=FILE", "cannot parse priv-key: "),
            ("sign-method=ES256,priv-key=FILE", "pub-key is missing"),
            ("sign-method=ES256,pub-key=nowhere", "cannot read pub-key=nowhere: "),
            ("sign-method=ES384,priv-key=FILE,pub-key=OTHER", "pub-key does not match priv-key"),
            ("sign-method=HS256,priv-key=SECRET,ttl=x", "invalid ttl: time: invalid duration"),
            ("sign-method", "option \"sign-method\" has no value"),
            ("sign-method=HS256,sign-method=HS256", "option \"sign-method\" is specified more than once"),
        ] {
            let error = open(options).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{options}: {error}");
        }
    }
}
