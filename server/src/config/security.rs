//! The TLS settings for client connections and for peer connections.
//!
//! The checks and their messages come from etcd's `configurePeerListeners` and `configureClientListeners`
//! (`embed/etcd.go`) and from `TLSInfo` (`client/pkg/transport/listener.go`). This module only records file
//! names; `crate::tls` reads the files.

use std::fmt;
use std::path::PathBuf;

use net::gocompat::url::{Scheme, Url};
use net::tls::protocol::{Protocol, TlsOptions};
use net::tls::verifier::AllowedNames;

use super::error::ConfigError;
use super::flags::{DeferredLog, FlagValues};
use super::support;
use crate::telemetry::logging::Level;

/// The TLS settings for one kind of connection, like etcd's `TLSInfo`. An empty path means no file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsInfo {
    /// The certificate that listeners present.
    pub cert_file: String,
    /// The private key for `cert_file`.
    pub key_file: String,
    /// The certificate presented on outgoing connections. If it is empty, `cert_file` is used.
    pub client_cert_file: String,
    /// The private key for `client_cert_file`.
    pub client_key_file: String,
    /// The CAs that the other side's certificate must chain to. Setting this makes listeners require a client
    /// certificate.
    pub trusted_ca_file: String,
    /// The certificate revocation list, which applies in both directions if listeners require a certificate.
    pub crl_file: String,
    /// Whether listeners require a client certificate even if `trusted_ca_file` is not set.
    pub client_cert_auth: bool,
    /// The common names or host names of which the other side's certificate must have one.
    pub allowed: AllowedNames,
    /// Whether listeners accept a connection whose source address does not match the subject alternative
    /// names (SANs) of its certificate. This is always true for client listeners.
    pub skip_client_san_verification: bool,
    /// Whether outgoing connections accept any server certificate. If listeners require a certificate, only the
    /// check of the host name is skipped.
    pub skip_server_verification: bool,
    /// The certificate to generate at startup, if automatic TLS is on and no certificate is configured.
    pub self_signed: Option<SelfSignedCert>,
}

/// The parameters of a self-signed certificate for `--auto-tls` or `--peer-auto-tls`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelfSignedCert {
    /// The directory that holds the certificate and its key.
    pub dir: PathBuf,
    /// The member directory, whose owner gets the files.
    pub member: PathBuf,
    /// The host names and IP addresses that the certificate is valid for.
    pub hosts: Vec<String>,
    /// The validity period in years, at least 1.
    pub years: u64,
}

impl TlsInfo {
    /// Returns true if listeners have no certificate to present.
    pub fn is_empty(&self) -> bool {
        self.cert_file.is_empty() && self.key_file.is_empty() && self.self_signed.is_none()
    }

    /// Returns true if listeners require a client certificate.
    pub fn requires_client_cert(&self) -> bool {
        self.client_cert_auth || !self.trusted_ca_file.is_empty()
    }
}

/// Formats the settings as etcd does in the log field `tls-info`.
impl fmt::Display for TlsInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TlsInfo { cert_file, key_file, client_cert_file, client_key_file, .. } = self;
        write!(
            f,
            "cert = {cert_file}, key = {key_file}, client-cert={client_cert_file}, \
             client-key={client_key_file}, trusted-ca = {}, client-cert-auth = {}, crl-file = {}",
            self.trusted_ca_file, self.client_cert_auth, self.crl_file
        )
    }
}

/// Returns the allowed TLS versions and cipher suites, the peer settings, and the client settings. They are
/// validated in that order, as in etcd.
pub(super) fn tls_settings(
    values: &FlagValues,
    data_dir: &str,
    deferred_logs: &mut Vec<DeferredLog>,
) -> Result<(Protocol, TlsInfo, TlsInfo), ConfigError> {
    let suites = values.list("cipher-suites");
    let [min, max] = ["tls-min-version", "tls-max-version"].map(|name| values.text(name).to_owned());
    let select = |max_version: &str| {
        let (suites, min_version) = (suites.clone(), min.clone());
        Protocol::new(&TlsOptions { suites, min_version, max_version: max_version.to_owned() })
            .map_err(|error| ConfigError::InvalidCipherSuites(error.to_string()))
    };
    // TLS 1.3 always has a supported suite, so this fails only for an unknown name.
    let (unlimited, unsupported) = select("")?;
    if !unsupported.is_empty() {
        let msg = "some of the configured cipher suites are not supported and will not be offered, because \
                   they lack forward secrecy or use a weak cipher";
        deferred_logs.push(DeferredLog::new(Level::Warn, msg).with("cipher-suites", unsupported));
    }
    let peers = peer_settings(values, data_dir, deferred_logs)?;
    let clients = client_settings(values, data_dir, deferred_logs)?;
    let protocol = match select(&max) {
        // A member that serves no TLS can start even though none of its suites is supported.
        Err(_) if peers.is_empty() && clients.is_empty() => unlimited,
        selected => selected?.0,
    };
    Ok((protocol, peers, clients))
}

fn peer_settings(
    values: &FlagValues,
    data_dir: &str,
    deferred_logs: &mut Vec<DeferredLog>,
) -> Result<TlsInfo, ConfigError> {
    let text = |name| values.text(name).to_owned();
    let urls = values.urls_or_default("listen-peer-urls");
    let mut tls_info = TlsInfo {
        cert_file: text("peer-cert-file"),
        key_file: text("peer-key-file"),
        client_cert_file: text("peer-client-cert-file"),
        client_key_file: text("peer-client-key-file"),
        trusted_ca_file: text("peer-trusted-ca-file"),
        crl_file: text("peer-crl-file"),
        client_cert_auth: values.bool("peer-client-cert-auth"),
        allowed: allowed_names(values, "peer-cert-allowed-cn", "peer-cert-allowed-hostname")?,
        skip_client_san_verification: values
            .bool(support::effective_name(values, "peer-skip-client-san-verification")),
        ..TlsInfo::default()
    };
    if values.bool("peer-auto-tls") {
        enable_auto_tls(&mut tls_info, values, "peer", data_dir, &urls, deferred_logs)?;
    }
    for url in urls.iter().filter(|url| url.scheme() == Scheme::Http) {
        let mut warn =
            |msg: &str| deferred_logs.push(DeferredLog::new(Level::Warn, msg).with("peer-url", url.as_str()));
        if !tls_info.is_empty() {
            warn("scheme is HTTP while key and cert files are present; ignoring key and cert files");
        }
        if tls_info.client_cert_auth {
            warn(
                "scheme is HTTP while --peer-client-cert-auth is enabled; ignoring client cert auth for \
                 this URL",
            );
        }
    }
    match first_secure_url(&urls) {
        Some(url) if tls_info.is_empty() => Err(ConfigError::PeerCertMissing(url.address().to_owned())),
        _ => check_key_pairs(tls_info),
    }
}

fn client_settings(
    values: &FlagValues,
    data_dir: &str,
    deferred_logs: &mut Vec<DeferredLog>,
) -> Result<TlsInfo, ConfigError> {
    let text = |name| values.text(name).to_owned();
    let mut urls = values.urls_or_default("listen-client-urls");
    urls.extend(values.urls("listen-client-http-urls"));
    let mut tls_info = TlsInfo {
        cert_file: text("cert-file"),
        key_file: text("key-file"),
        client_cert_file: text("client-cert-file"),
        client_key_file: text("client-key-file"),
        trusted_ca_file: text("trusted-ca-file"),
        crl_file: text("client-crl-file"),
        client_cert_auth: values.bool("client-cert-auth"),
        allowed: allowed_names(values, "kontiki-client-cert-allowed-cn", "client-cert-allowed-hostname")?,
        skip_client_san_verification: true,
        ..TlsInfo::default()
    };
    if values.bool("auto-tls") {
        enable_auto_tls(&mut tls_info, values, "client", data_dir, &urls, deferred_logs)?;
    }
    for url in &urls {
        if !url.scheme().is_secure() {
            let mut warn = |msg: &str| {
                deferred_logs.push(DeferredLog::new(Level::Warn, msg).with("client-url", url.as_str()))
            };
            if !tls_info.is_empty() {
                warn(
                    "scheme is http or unix while key and cert files are present; ignoring key and cert \
                     files",
                );
            }
            if tls_info.client_cert_auth {
                warn(
                    "scheme is http or unix while --client-cert-auth is enabled; ignoring client cert auth \
                     for this URL",
                );
            }
        } else if tls_info.is_empty() {
            return Err(ConfigError::ClientCertMissing(url.clone()));
        }
    }
    let metrics = values.urls("listen-metrics-urls");
    if first_secure_url(&metrics).is_some() && tls_info.is_empty() {
        return Err(ConfigError::MetricsCertMissing);
    }
    match first_secure_url(&urls).or(first_secure_url(&metrics)) {
        Some(_) => check_key_pairs(tls_info),
        // No listener uses TLS, so the settings are ignored without being validated, as in etcd.
        None => Ok(TlsInfo::default()),
    }
}

fn first_secure_url(urls: &[Url]) -> Option<&Url> {
    urls.iter().find(|url| url.scheme().is_secure())
}

/// Reads the allowed common names and the allowed host names from the two given flags. At most one of the
/// flags may be set.
fn allowed_names(values: &FlagValues, names: &str, hosts: &str) -> Result<AllowedNames, ConfigError> {
    let [names, hosts] = [names, hosts].map(|name| values.list(name));
    match (names.is_empty(), hosts.is_empty()) {
        (true, true) => Ok(AllowedNames::Any),
        (false, true) => Ok(AllowedNames::CommonNames(names)),
        (true, false) => Ok(AllowedNames::Hosts(hosts)),
        (false, false) => {
            let quoted =
                |list: &[String]| list.iter().map(|text| format!("{text:?}")).collect::<Vec<_>>().join(" ");
            Err(ConfigError::AllowedNamesConflict { names: quoted(&names), hosts: quoted(&hosts) })
        }
    }
}

/// Applies `--auto-tls` or `--peer-auto-tls`. `role` is `client` or `peer`.
fn enable_auto_tls(
    tls_info: &mut TlsInfo,
    values: &FlagValues,
    role: &str,
    data_dir: &str,
    urls: &[Url],
    deferred_logs: &mut Vec<DeferredLog>,
) -> Result<(), ConfigError> {
    if !tls_info.is_empty() {
        deferred_logs
            .push(DeferredLog::new(Level::Warn, format!("ignoring {role} auto TLS since certs given")));
        return Ok(());
    }
    let years = values.uint("self-signed-cert-validity");
    if years == 0 {
        return Err(ConfigError::ZeroCertValidity);
    }
    let dir = PathBuf::from(data_dir).join("fixtures").join(role);
    let hosts = urls.iter().map(|url| url.host().to_owned()).collect();
    // As in etcd, automatic TLS discards the other TLS settings.
    *tls_info = TlsInfo {
        self_signed: Some(SelfSignedCert {
            dir,
            member: datadir::member_dir(data_dir.as_ref()),
            hosts,
            years,
        }),
        skip_client_san_verification: tls_info.skip_client_san_verification,
        ..TlsInfo::default()
    };
    Ok(())
}

/// Checks that each certificate is configured together with its key.
fn check_key_pairs(tls_info: TlsInfo) -> Result<TlsInfo, ConfigError> {
    let TlsInfo { cert_file, key_file, client_cert_file, client_key_file, .. } = &tls_info;
    if cert_file.is_empty() != key_file.is_empty() {
        return Err(ConfigError::UnpairedCert { key: key_file.clone(), cert: cert_file.clone() });
    }
    if client_cert_file.is_empty() != client_key_file.is_empty() {
        return Err(ConfigError::UnpairedClientCert {
            key: client_key_file.clone(),
            cert: client_cert_file.clone(),
        });
    }
    Ok(tls_info)
}
