//! Selects TLS versions and cipher suites by their Go names (`tlsutil/cipher_suites.go` and
//! `tlsutil/versions.go` in etcd's source).

use std::sync::{Arc, LazyLock};

use rustls::crypto::aws_lc_rs::{self, kx_group};
use rustls::crypto::{CryptoProvider, SupportedKxGroup, WebPkiSupportedAlgorithms};
use rustls::version::{TLS12, TLS13};
use rustls::{ProtocolVersion, SupportedProtocolVersion};

/// The signature algorithms that are accepted in certificates and handshakes.
pub(super) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| aws_lc_rs::default_provider().signature_verification_algorithms);

/// The key exchange groups. As a client, Kontiki sends a key share for the first one and for its classical half.
static GROUPS: [&dyn SupportedKxGroup; 6] = [
    kx_group::X25519MLKEM768,
    kx_group::SECP256R1MLKEM768,
    kx_group::SECP384R1MLKEM1024,
    kx_group::X25519,
    kx_group::SECP256R1,
    kx_group::SECP384R1,
];

/// The enabled TLS versions, and the cryptography provider with the enabled cipher suites.
#[derive(Clone, Debug)]
pub struct Protocol {
    pub(super) provider: Arc<CryptoProvider>,
    pub(super) versions: Vec<&'static SupportedProtocolVersion>,
}

/// The unparsed values of the TLS protocol flags. An empty value selects the default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// The value of `--cipher-suites`.
    pub suites: Vec<String>,
    /// The value of `--tls-min-version`: `TLS1.2` or `TLS1.3`.
    pub min_version: String,
    /// The value of `--tls-max-version`: `TLS1.2` or `TLS1.3`.
    pub max_version: String,
}

/// The reason why the configured cipher suites cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SuiteError {
    /// Go knows no suite of this name. The text is etcd's.
    #[error("unexpected TLS cipher suite {0:?}")]
    Unknown(String),
    /// No enabled version has a supported suite. The list holds the suites that only Go supports.
    #[error("none of the configured cipher suites is supported: {}", .0.join(","))]
    NoneSupported(Vec<String>),
}

impl Protocol {
    /// Selects the versions and cipher suites that `options` allow. Also returns the requested suites that Go
    /// supports but Kontiki does not.
    ///
    /// As in Go, the list of suites applies only to TLS 1.2; the suites of TLS 1.3 cannot be configured.
    ///
    /// # Errors
    ///
    /// Returns etcd's error text for an unknown suite name. Also fails if no enabled version has a supported
    /// suite.
    pub fn new(options: &TlsOptions) -> Result<(Protocol, Vec<String>), SuiteError> {
        let mut provider = CryptoProvider { kx_groups: GROUPS.to_vec(), ..aws_lc_rs::default_provider() };
        // Like Go, prefer AES-128 to AES-256. The sort is stable, so ChaCha20 stays behind both.
        provider
            .cipher_suites
            .sort_by_key(|suite| suite.suite().as_str().is_none_or(|name| !name.contains("AES_128")));
        let mut unsupported = Vec::new();
        let mut selected = Vec::new();
        for name in &options.suites {
            let full = full_name(name);
            let is_full = |suite: &rustls::SupportedCipherSuite| suite.suite().as_str() == Some(full);
            if provider.cipher_suites.iter().any(|suite| suite.tls13().is_none() && is_full(suite)) {
                selected.push(full);
            } else if TLS13_SUITES.contains(&full) || GO_ONLY_SUITES.contains(&full) {
                unsupported.extend(GO_ONLY_SUITES.contains(&full).then(|| name.clone()));
            } else {
                return Err(SuiteError::Unknown(name.clone()));
            }
        }
        let versions = versions(options);
        provider.cipher_suites.retain(|suite| match suite.version().version {
            ProtocolVersion::TLSv1_2 if !options.suites.is_empty() => {
                suite.suite().as_str().is_some_and(|name| selected.contains(&name))
            }
            _ => true,
        });
        let has_suite = |version: &&SupportedProtocolVersion| {
            provider.cipher_suites.iter().any(|suite| suite.version().version == version.version)
        };
        let versions: Vec<_> = versions.into_iter().filter(has_suite).collect();
        if versions.is_empty() {
            Err(SuiteError::NoneSupported(unsupported))
        } else {
            Ok((Protocol { provider: Arc::new(provider), versions }, unsupported))
        }
    }
}

fn versions(options: &TlsOptions) -> Vec<&'static SupportedProtocolVersion> {
    let mut versions = Vec::new();
    if options.max_version != "TLS1.2" {
        versions.push(&TLS13);
    }
    if options.min_version != "TLS1.3" {
        versions.push(&TLS12);
    }
    versions
}

/// Maps Go's two legacy suite names to their standard names.
fn full_name(name: &str) -> &str {
    match name {
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305" => "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305" => "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        name => name,
    }
}

/// The TLS 1.3 suites. They may be listed, but they are always enabled.
const TLS13_SUITES: [&str; 3] =
    ["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"];

/// Suites that Go 1.26 supports and rustls omits, because they lack forward secrecy or use a weak cipher.
const GO_ONLY_SUITES: [&str; 16] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

#[cfg(test)]
mod tests {
    use super::*;

    /// `expected` is either the error, or the numbers of enabled TLS 1.2 suites, enabled versions and
    /// unsupported suites.
    fn check(suites: &str, min: &str, max: &str, expected: Result<(usize, usize, usize), &str>) {
        let suites = suites.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect();
        let result =
            Protocol::new(&TlsOptions { suites, min_version: min.to_owned(), max_version: max.to_owned() });
        let counts = result.map(|(protocol, unsupported)| {
            let is_12 = |suite: &&rustls::SupportedCipherSuite| suite.tls13().is_none();
            let suites = protocol.provider.cipher_suites.iter().filter(is_12).count();
            (suites, protocol.versions.len(), unsupported.len())
        });
        assert_eq!(counts.map_err(|error| error.to_string()), expected.map_err(str::to_owned), "{min} {max}");
    }

    #[test]
    fn suites_and_versions_are_selected_by_their_go_names() {
        check("", "TLS1.2", "", Ok((6, 2, 0)));
        check("", "", "", Ok((6, 2, 0)));
        check("", "TLS1.3", "", Ok((6, 1, 0)));
        check("", "TLS1.2", "TLS1.2", Ok((6, 1, 0)));
        check("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS1.2", "", Ok((1, 2, 0)));
        check("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305,TLS_AES_128_GCM_SHA256", "TLS1.2", "", Ok((1, 2, 0)));
        check("TLS_RSA_WITH_AES_128_CBC_SHA", "TLS1.2", "", Ok((0, 1, 1)));
        check("TLS_A", "TLS1.2", "", Err("unexpected TLS cipher suite \"TLS_A\""));
        check(
            "TLS13_AES_128_GCM_SHA256",
            "",
            "",
            Err("unexpected TLS cipher suite \"TLS13_AES_128_GCM_SHA256\""),
        );
        check(
            "TLS_RSA_WITH_AES_128_CBC_SHA",
            "TLS1.2",
            "TLS1.2",
            Err("none of the configured cipher suites is supported: TLS_RSA_WITH_AES_128_CBC_SHA"),
        );
    }
}
