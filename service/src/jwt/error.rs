//! The errors of configuring and of signing JSON Web Tokens.

use std::io;

use net::gocompat::duration::ParseDurationError;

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
         PS384, PS512, ES256, ES384, ES512 or EdDSA"
    )]
    UnsupportedMethod(String),
    /// A key file cannot be read. The message omits its path, because that may be the secret of an HMAC method itself.
    #[error("cannot read the file that {option} names: {error}")]
    ReadKey {
        /// The option that names the file.
        option: &'static str,
        /// The error from reading it.
        error: io::Error,
    },
    /// An HMAC method has no secret, or an empty one.
    #[error("priv-key is missing or empty; it must name a file with the secret that all members share")]
    MissingSecret,
    /// An asymmetric method has neither key.
    #[error("priv-key and pub-key are both missing or empty; set priv-key, or pub-key to only verify tokens")]
    MissingKeys,
    /// The file does not hold a private key of the given kind.
    #[error("cannot parse priv-key: it must hold {0}, in PEM format and without a password")]
    InvalidPrivateKey(&'static str),
    /// The file does not hold a public key of the given kind.
    #[error("cannot parse pub-key: it must hold {0}, as a public key or a certificate in PEM format")]
    InvalidPublicKey(&'static str),
    /// The public key does not verify tokens signed with the private key.
    #[error("pub-key does not match priv-key")]
    KeyMismatch,
    /// The `ttl` option is not a valid duration.
    #[error("invalid ttl: {0}")]
    InvalidTtl(ParseDurationError),
}

/// The reason why no token can be issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignError {
    /// Only `pub-key` is configured. The text is etcd's.
    #[error("auth: token signing attempted with verify-only key")]
    VerifyOnly,
    /// `--auth-token` is empty.
    #[error("--auth-token is empty, so no tokens are issued")]
    Disabled,
    /// The key is on another elliptic curve than the one that the method requires.
    #[error(
        "the curve of priv-key does not fit sign-method; ES256 needs P-256, ES384 P-384, and ES512 P-521"
    )]
    WrongCurve,
    /// The cryptography library reported a failure, for example of the random number generator.
    #[error("cannot sign a token with priv-key")]
    Failed,
}
