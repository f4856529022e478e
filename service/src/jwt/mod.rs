//! JSON Web Tokens (RFC 7519) for `--auth-token=jwt`.
//!
//! A signed token identifies its user to any member that has the verification key. Members therefore store no
//! tokens, and tokens remain valid across restarts. The claims are etcd's `username`, auth `revision` and `exp`, and
//! `kontiki_password_id`, which ties the token to the user's password. etcd ignores that claim, and a token of another
//! issuer need not have it.
//!
//! This module reads the options, and encodes and decodes tokens. `keys` parses the keys and computes the
//! signatures. The usual JWT crates are not used, because they lack ES512 and several of the key formats that
//! etcd accepts.

mod error;
mod keys;

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::io;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
pub use error::{JwtConfigError, SignError};
use keys::Keys;
use net::gocompat::duration::GoDuration;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::password_id::PasswordId;

/// The lifetime of a token if the option `ttl` is not set, as in etcd.
const TTL_DEFAULT_SECONDS: u64 = 300;

/// The algorithm, keys and token lifetime configured by the options after `jwt,` in `--auth-token`.
pub struct Jwt {
    /// The name of the signing method, such as `RS256`.
    method: String,
    keys: Keys,
    ttl_seconds: u64,
    unknown_options: Vec<String>,
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Jwt({})", self.method)
    }
}

/// The claims in a token.
#[derive(Clone, Debug, PartialEq)]
pub struct Claims {
    /// The user that the token authenticates.
    pub username: String,
    /// The auth revision at which the token was issued.
    pub revision: u64,
    /// The time from which the token is valid, in seconds since the Unix epoch.
    not_before: u64,
    /// The time from which the token is no longer valid, in seconds since the Unix epoch.
    expiry: u64,
    /// The password with which the user has logged in, if the issuer has named it.
    password: Option<PasswordId>,
    /// The auth revision at which the user was last found to have that password.
    password_confirmed_at: Cell<Option<u64>>,
}

impl Claims {
    /// Returns whether the token is valid for the password that its user has at `auth_revision`. `current` computes the
    /// ID of that password, and is called only once for each auth revision at which the token is valid.
    ///
    /// No password has changed while the auth revision is the token's own, so any ID will do then. Members can differ in
    /// it, because etcd 3.4 and older hashed a new password on each member, with a salt of its own.
    #[inline]
    pub(crate) fn matches_password(
        &self,
        auth_revision: u64,
        current: impl FnOnce() -> Option<PasswordId>,
    ) -> bool {
        let is_known = self.password.is_none() || self.password_confirmed_at.get() == Some(auth_revision);
        let matches = is_known
            || current().is_some_and(|id| self.password == Some(id) || self.revision == auth_revision);
        self.password_confirmed_at.set(matches.then_some(auth_revision));
        matches
    }

    fn is_valid_at(&self, unix_seconds: u64) -> bool {
        (self.not_before..self.expiry).contains(&unix_seconds)
    }
}

/// The first part of a token.
#[derive(Deserialize)]
struct Header {
    alg: String,
}

/// The second part of a token. An issuer other than a member may write its numbers with a fraction.
#[derive(Deserialize)]
struct Payload {
    username: String,
    revision: f64,
    nbf: Option<f64>,
    exp: Option<f64>,
    kontiki_password_id: Option<String>,
}

impl Jwt {
    /// Parses options such as `sign-method=RS256,priv-key=FILE,ttl=5m` and loads the keys. `read` returns the
    /// contents of a key file.
    ///
    /// Either of `priv-key` and `pub-key` is enough. As in etcd, an empty value or key file counts as absent,
    /// and unknown options are ignored.
    ///
    /// # Errors
    ///
    /// Returns [`JwtConfigError`] if an option is missing or invalid, a key cannot be read or parsed, or the
    /// two keys do not match.
    pub fn open(options: &str, read: impl Fn(&str) -> io::Result<Vec<u8>>) -> Result<Jwt, JwtConfigError> {
        let mut values = BTreeMap::new();
        for option in options.split(',').filter(|option| !option.is_empty()) {
            let (name, value) =
                option.split_once('=').ok_or_else(|| JwtConfigError::MissingValue(option.to_owned()))?;
            if values.insert(name, value).is_some() {
                return Err(JwtConfigError::Duplicate(name.to_owned()));
            }
        }
        let [method, private, public, ttl] = ["sign-method", "priv-key", "pub-key", "ttl"]
            .map(|name| values.remove(name).filter(|value| !value.is_empty()));
        let method = method.ok_or(JwtConfigError::MissingMethod)?;
        let file = |option, path: Option<&str>| -> Result<_, JwtConfigError> {
            let Some(path) = path else { return Ok(None) };
            let bytes = read(path).map_err(|error| JwtConfigError::ReadKey { option, error })?;
            Ok(Some(bytes).filter(|bytes| !bytes.is_empty()))
        };
        let (private, public) = (file("priv-key", private)?, file("pub-key", public)?);
        let ttl = ttl.map(GoDuration::parse).transpose().map_err(JwtConfigError::InvalidTtl)?;
        Ok(Jwt {
            method: method.to_owned(),
            keys: Keys::parse(method, private.as_deref(), public.as_deref())?,
            ttl_seconds: ttl.map_or(TTL_DEFAULT_SECONDS, |ttl| ttl.to_std().as_secs()),
            unknown_options: values.into_keys().map(str::to_owned).collect(),
        })
    }

    /// Returns the configuration for an empty `--auth-token`, under which no token is issued or accepted.
    pub fn disabled() -> Jwt {
        Jwt { method: String::new(), keys: Keys::Disabled, ttl_seconds: 0, unknown_options: Vec::new() }
    }

    /// Returns the names of the options that [`Jwt::open`] has ignored.
    pub fn unknown_options(&self) -> &[String] {
        &self.unknown_options
    }

    /// Issues a token for `username`, who has `password` at the auth `revision`. `unix_seconds` is the current time.
    ///
    /// # Errors
    ///
    /// Returns [`SignError`] if the configuration has no key that can sign.
    pub fn sign(
        &self,
        username: &str,
        password: PasswordId,
        revision: u64,
        unix_seconds: u64,
    ) -> Result<String, SignError> {
        let exp = unix_seconds.saturating_add(self.ttl_seconds);
        let id = URL_SAFE_NO_PAD.encode(password.0);
        let parts = [
            json!({ "alg": self.method, "typ": "JWT" }),
            json!({ "exp": exp, "kontiki_password_id": id, "revision": revision, "username": username }),
        ];
        let message = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let signature = self.keys.sign(message.as_bytes())?;
        Ok(format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Returns the claims of a token if its signature is valid. Does not check its lifetime.
    ///
    /// The signature is always checked with the configured method, and before any JSON is parsed.
    fn verify(&self, token: &str) -> Option<Claims> {
        let (message, signature) = token.rsplit_once('.')?;
        if !self.keys.is_valid(message.as_bytes(), &URL_SAFE_NO_PAD.decode(signature).ok()?) {
            return None;
        }
        let (header, payload) = message.split_once('.')?;
        let (header, payload): (Header, Payload) = (decode_part(header)?, decode_part(payload)?);
        let password = match payload.kontiki_password_id {
            Some(id) => Some(PasswordId(URL_SAFE_NO_PAD.decode(id).ok()?.try_into().ok()?)),
            None => None,
        };
        (header.alg == self.method).then(|| Claims {
            username: payload.username,
            revision: payload.revision as u64,
            not_before: payload.nbf.map_or(0, |time| time as u64),
            expiry: payload.exp.map_or(u64::MAX, |time| time as u64),
            password,
            password_confirmed_at: Cell::new(None),
        })
    }
}

fn decode_part<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

/// Maximum number of cached tokens, and of remembered invalid ones. Each cache is cleared when it is full.
const CACHED_TOKENS_MAX: usize = 4096;

/// The cost of verifying a signature with a public key, in the scheduler's units of work. It takes from tens of
/// microseconds with RSA to milliseconds with the curve P-521.
const PUBLIC_KEY_UNITS: u32 = 16 << 10;

/// The number of bytes of a token that take one unit of work to hash.
const HASHED_BYTES_PER_UNIT: usize = 8;

/// Verifies tokens for one thread. The results are cached, because a client sends its token with every call.
#[derive(Debug)]
pub struct JwtVerifier {
    jwt: Arc<Jwt>,
    cache: HashMap<String, Claims>,
    /// The SHA-256 digests of the tokens that were found to be invalid. They are kept apart, so that they cannot
    /// displace valid tokens.
    invalid: HashSet<[u8; 32]>,
    /// The units of work since the last call of [`JwtVerifier::take_work`].
    work: u32,
}

impl JwtVerifier {
    /// Creates a verifier with empty caches.
    pub fn new(jwt: Arc<Jwt>) -> JwtVerifier {
        JwtVerifier { jwt, cache: HashMap::new(), invalid: HashSet::new(), work: 0 }
    }

    /// Returns the units of work that tokens which were not cached have taken since the previous call.
    pub fn take_work(&mut self) -> u32 {
        std::mem::take(&mut self.work)
    }

    /// Returns the claims of `token` if its signature is valid and `unix_seconds` is within its lifetime.
    pub fn verify(&mut self, token: &str, unix_seconds: u64) -> Option<&Claims> {
        if !self.cache.contains_key(token) {
            let claims = self.verify_uncached(token)?;
            if self.cache.len() == CACHED_TOKENS_MAX {
                self.cache.clear();
            }
            self.cache.insert(token.to_owned(), claims);
        }
        self.cache.get(token).filter(|claims| claims.is_valid_at(unix_seconds))
    }

    #[cold]
    fn verify_uncached(&mut self, token: &str) -> Option<Claims> {
        self.work = self.work.saturating_add((token.len() / HASHED_BYTES_PER_UNIT) as u32);
        let digest = *aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, token.as_bytes())
            .as_ref()
            .first_chunk()?;
        if self.invalid.contains(&digest) {
            return None;
        }
        if matches!(self.jwt.keys, Keys::Pair { .. }) {
            self.work = self.work.saturating_add(PUBLIC_KEY_UNITS);
        }
        let claims = self.jwt.verify(token);
        if claims.is_none() {
            if self.invalid.len() == CACHED_TOKENS_MAX {
                self.invalid.clear();
            }
            self.invalid.insert(digest);
        }
        claims
    }
}

#[cfg(test)]
mod tests;
