//! What flags say about TLS: of clients, and of other members.
//!
//! The conditions and sentences are those of etcd's `configurePeerListeners` and `configureClientListeners`
//! (`embed/etcd.go`) and of `TLSInfo` (`client/pkg/transport/listener.go`). Files are not read here.

use std::fmt;
use std::path::PathBuf;

use net::tls::protocol::{Protocol, Wishes};
use net::tls::verifier::Allowed;

use super::check;
use crate::config::flags::{Given, Note};
use crate::telemetry::logging::Level;
use net::gocompat::url::{Scheme, Url};

/// TLS of one kind of connection. A text that is empty names no file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Security {
    /// What listeners show.
    pub cert_file: String,
    /// Its key.
    pub key_file: String,
    /// What diallers show; if it is not given, the same as listeners.
    pub client_cert_file: String,
    /// Its key.
    pub client_key_file: String,
    /// Who vouches for the other side. A listener that is given one demands a certificate.
    pub trusted_ca_file: String,
    /// Certificates that are taken back.
    pub crl_file: String,
    /// Whether listeners demand a certificate.
    pub client_cert_auth: bool,
    /// Names that the other side's certificate must have one of.
    pub allowed: Allowed,
    /// Whether the other side's address may differ from what its certificate says. Clients' always may.
    pub skip_client_san_verification: bool,
    /// Whether diallers take any certificate.
    pub skip_server_verification: bool,
    /// To be made at the start, if no other certificate is given.
    pub own: Option<OwnCertificate>,
}

/// A certificate that the server makes for itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnCertificate {
    /// Its directory.
    pub dir: PathBuf,
    /// Hosts it is for.
    pub hosts: Vec<String>,
    /// Years it is valid; at least 1.
    pub years: u64,
}

impl Security {
    /// Whether listeners have nothing to show.
    pub fn is_empty(&self) -> bool {
        self.cert_file.is_empty() && self.key_file.is_empty() && self.own.is_none()
    }

    /// Whether listeners demand a certificate.
    pub fn demands_certificate(&self) -> bool {
        self.client_cert_auth || !self.trusted_ca_file.is_empty()
    }
}

/// As etcd shows it in its log.
impl fmt::Display for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Security { cert_file, key_file, client_cert_file, client_key_file, .. } = self;
        write!(
            f,
            "cert = {cert_file}, key = {key_file}, client-cert={client_cert_file}, client-key={client_key_file}, \
             trusted-ca = {}, client-cert-auth = {}, crl-file = {}",
            self.trusted_ca_file, self.client_cert_auth, self.crl_file
        )
    }
}

/// TLS of members, then of clients, as etcd goes through them.
pub(super) fn both(
    given: &Given,
    data_dir: &str,
    notes: &mut Vec<Note>,
) -> Result<(Protocol, Security, Security), String> {
    let suites = given.list("cipher-suites");
    let [min, max] = ["tls-min-version", "tls-max-version"].map(|name| given.text(name).to_owned());
    let (protocol, lacking) = Protocol::new(&Wishes { suites, min, max })?;
    if !lacking.is_empty() {
        let msg = "some cipher suites are not offered: they have no forward secrecy, or a cipher that is broken in parts";
        notes.push(Note::new(Level::Warn, msg).with("cipher-suites", lacking));
    }
    let peers = of_peers(given, data_dir, notes)?;
    let clients = of_clients(given, data_dir, notes)?;
    Ok((protocol, peers, clients))
}

fn of_peers(given: &Given, data_dir: &str, notes: &mut Vec<Note>) -> Result<Security, String> {
    let text = |name| given.text(name).to_owned();
    let urls = check::urls_or_default(given, "listen-peer-urls");
    let mut security = Security {
        cert_file: text("peer-cert-file"),
        key_file: text("peer-key-file"),
        client_cert_file: text("peer-client-cert-file"),
        client_key_file: text("peer-client-key-file"),
        trusted_ca_file: text("peer-trusted-ca-file"),
        crl_file: text("peer-crl-file"),
        client_cert_auth: given.bool("peer-client-cert-auth"),
        allowed: allowed(given, "peer-cert-allowed-cn", "peer-cert-allowed-hostname")?,
        skip_client_san_verification: given
            .bool(super::support::current(given, "peer-skip-client-san-verification")),
        ..Security::default()
    };
    if given.bool("peer-auto-tls") {
        make_own(&mut security, given, "peer", data_dir, &urls, notes)?;
    }
    for url in urls.iter().filter(|url| url.scheme() == Scheme::Http) {
        let mut warn = |msg: &str| notes.push(Note::new(Level::Warn, msg).with("peer-url", url.as_str()));
        if !security.is_empty() {
            warn("scheme is HTTP while key and cert files are present; ignoring key and cert files");
        }
        if security.client_cert_auth {
            warn(
                "scheme is HTTP while --peer-client-cert-auth is enabled; ignoring client cert auth for this URL",
            );
        }
    }
    match secure(&urls) {
        Some(url) if security.is_empty() => {
            Err(format!("cannot listen on TLS for {}: KeyFile and CertFile are not presented", url.address()))
        }
        _ => complete(security),
    }
}

fn of_clients(given: &Given, data_dir: &str, notes: &mut Vec<Note>) -> Result<Security, String> {
    let text = |name| given.text(name).to_owned();
    let mut urls = check::urls_or_default(given, "listen-client-urls");
    urls.extend(given.urls("listen-client-http-urls"));
    let mut security = Security {
        cert_file: text("cert-file"),
        key_file: text("key-file"),
        client_cert_file: text("client-cert-file"),
        client_key_file: text("client-key-file"),
        trusted_ca_file: text("trusted-ca-file"),
        crl_file: text("client-crl-file"),
        client_cert_auth: given.bool("client-cert-auth"),
        allowed: allowed(given, "kontiki-client-cert-allowed-cn", "client-cert-allowed-hostname")?,
        skip_client_san_verification: true,
        ..Security::default()
    };
    if given.bool("auto-tls") {
        make_own(&mut security, given, "client", data_dir, &urls, notes)?;
    }
    for url in &urls {
        if !url.scheme().is_secure() {
            let mut warn =
                |msg: &str| notes.push(Note::new(Level::Warn, msg).with("client-url", url.as_str()));
            if !security.is_empty() {
                warn(
                    "scheme is http or unix while key and cert files are present; ignoring key and cert files",
                );
            }
            if security.client_cert_auth {
                warn(
                    "scheme is http or unix while --client-cert-auth is enabled; ignoring client cert auth for this URL",
                );
            }
        } else if security.is_empty() {
            return Err(format!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme"
            ));
        }
    }
    let metrics = given.urls("listen-metrics-urls");
    if secure(&metrics).is_some() && security.is_empty() {
        return Err("client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url"
            .to_owned());
    }
    match secure(&urls).or(secure(&metrics)) {
        Some(_) => complete(security),
        // etcd looks no further at what it ignores.
        None => Ok(Security::default()),
    }
}

fn secure(urls: &[Url]) -> Option<&Url> {
    urls.iter().find(|url| url.scheme().is_secure())
}

/// Common names and host names exclude each other.
fn allowed(given: &Given, names: &str, hosts: &str) -> Result<Allowed, String> {
    let [names, hosts] = [names, hosts].map(|name| given.list(name));
    match (names.is_empty(), hosts.is_empty()) {
        (true, true) => Ok(Allowed::Anyone),
        (false, true) => Ok(Allowed::CommonNames(names)),
        (true, false) => Ok(Allowed::Hosts(hosts)),
        (false, false) => {
            let quoted =
                |list: &[String]| list.iter().map(|text| format!("{text:?}")).collect::<Vec<_>>().join(" ");
            let (names, hosts) = (quoted(&names), quoted(&hosts));
            Err(format!(
                "AllowedCNs and AllowedHostnames are mutually exclusive (cns=[{names}], hostnames=[{hosts}])"
            ))
        }
    }
}

/// `--auto-tls` and `--peer-auto-tls`.
fn make_own(
    security: &mut Security,
    given: &Given,
    role: &str,
    data_dir: &str,
    urls: &[Url],
    notes: &mut Vec<Note>,
) -> Result<(), String> {
    if !security.is_empty() {
        notes.push(Note::new(Level::Warn, format!("ignoring {role} auto TLS since certs given")));
        return Ok(());
    }
    let years = given.uint("self-signed-cert-validity");
    if years == 0 {
        return Err("selfSignedCertValidity is invalid,it should be greater than 0".to_owned());
    }
    let dir = PathBuf::from(data_dir).join("fixtures").join(role);
    let hosts = urls.iter().map(|url| url.host().to_owned()).collect();
    // As in etcd, nothing but the certificate is left of the rest.
    *security = Security {
        own: Some(OwnCertificate { dir, hosts, years }),
        skip_client_san_verification: security.skip_client_san_verification,
        ..Security::default()
    };
    Ok(())
}

/// Certificates come with their keys.
fn complete(security: Security) -> Result<Security, String> {
    let Security { cert_file, key_file, client_cert_file, client_key_file, .. } = &security;
    if cert_file.is_empty() != key_file.is_empty() {
        return Err(format!("KeyFile and CertFile must both be present[key: {key_file}, cert: {cert_file}]"));
    }
    if client_cert_file.is_empty() != client_key_file.is_empty() {
        return Err(format!(
            "ClientKeyFile and ClientCertFile must both be present or both absent: key: {client_key_file}, cert: \
             {client_cert_file}]"
        ));
    }
    Ok(security)
}
