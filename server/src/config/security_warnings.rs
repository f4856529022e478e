//! Warnings about security flags that have no effect in their combination with other flags.
//!
//! Such a flag makes the configuration look more secure than it really is. etcd accepts these combinations, so
//! a member starts with them, but `kontiki check-config` fails for those that leave a port open. The rules look at the
//! finished [`Config`], which is what the server acts on.

use net::gocompat::url::Url;

use super::flags::{DeferredLog, FlagValues, all_flags, place_in_file};
use super::security::TlsInfo;
use super::settings::{AllowList, Config, Discovery};
use super::support;
use crate::telemetry::logging::{Level, Output};

/// The flags of the client ports or of the peer port.
struct PortFlags {
    role: &'static str,
    auto_tls: &'static str,
    ca: &'static str,
    cert_auth: &'static str,
    /// The flags that reject some certificates, and so need one to be required.
    checks: &'static [&'static str],
    /// The flags that skip a check of a required certificate.
    exemptions: &'static [&'static str],
}

const CLIENT: PortFlags = PortFlags {
    role: "client",
    auto_tls: "auto-tls",
    ca: "trusted-ca-file",
    cert_auth: "client-cert-auth",
    checks: &["client-crl-file", "client-cert-allowed-hostname", "kontiki-client-cert-allowed-cn"],
    exemptions: &[],
};

const PEER: PortFlags = PortFlags {
    role: "peer",
    auto_tls: "peer-auto-tls",
    ca: "peer-trusted-ca-file",
    cert_auth: "peer-client-cert-auth",
    checks: &["peer-crl-file", "peer-cert-allowed-cn", "peer-cert-allowed-hostname"],
    exemptions: &["peer-skip-client-san-verification"],
};

const DISCOVERY_TLS: [&str; 5] = [
    "discovery-cert",
    "discovery-key",
    "discovery-cacert",
    "discovery-insecure-transport",
    "discovery-insecure-skip-tls-verify",
];

/// Adds a warning to `deferred_logs` for each security flag in `values` that has no effect in `config`. Returns the
/// texts of the warnings about a port that admits more clients or peers than a flag demands.
pub(super) fn log(values: &FlagValues, config: &Config, deferred_logs: &mut Vec<DeferredLog>) -> Vec<String> {
    let mut warnings = Warnings { values, deferred_logs, open_ports: Vec::new() };
    warnings.tls(config);
    warnings.http(config);
    warnings.tokens(&config.auth_token);
    warnings.discovery(config.discovery.as_ref());
    if !config.audit.as_ref().is_some_and(|audit| matches!(audit.output, Output::RotatedFile(..))) {
        warnings.ineffective(
            &["kontiki-audit-log-rotation-config-json"],
            "--kontiki-audit-log does not name a file",
        );
    }
    warnings.open_ports
}

struct Warnings<'a> {
    values: &'a FlagValues,
    deferred_logs: &'a mut Vec<DeferredLog>,
    open_ports: Vec<String>,
}

impl Warnings<'_> {
    fn warn(&mut self, msg: String) {
        self.deferred_logs.push(DeferredLog::new(Level::Warn, msg));
    }

    fn warn_of_open_port(&mut self, msg: String) {
        self.open_ports.push(msg.clone());
        self.warn(msg);
    }

    fn ineffective(&mut self, names: &[&'static str], reason: &str) {
        for name in self.changed(names) {
            self.warn(format!("--{name} has no effect: {reason}"));
        }
    }

    /// Returns those of the flags `names` that differ from their defaults.
    fn changed(&self, names: &[&'static str]) -> Vec<&'static str> {
        let names = names.iter().map(|name| support::effective_name(self.values, name));
        let flags =
            names.map(|name| all_flags().find(|flag| flag.name == name).expect("the flag is in the table"));
        flags.filter(|flag| self.values.is_changed(flag)).map(|flag| flag.name).collect()
    }

    fn tls(&mut self, config: &Config) {
        let clients_use_tls =
            config.listen_client_urls.iter().chain(&config.listen_client_http_urls).any(is_secure);
        let (metrics_use_tls, peers_use_tls) =
            (config.listen_metrics_urls.iter().any(is_secure), config.listen_peer_urls.iter().any(is_secure));
        self.port(&CLIENT, &config.client_tls, clients_use_tls || metrics_use_tls);
        self.port(&PEER, &config.peer_tls, peers_use_tls);
        if clients_use_tls && checks_certificates(&config.client_tls) {
            self.open_peer_urls(config);
        }
        if metrics_use_tls && !clients_use_tls && config.client_tls.requires_client_cert() {
            self.warn(
                "client certificates are required only for metrics, because no client URL uses TLS; use https URLs in \
                 --listen-client-urls"
                    .to_owned(),
            );
        }
        self.ineffective(
            &["client-cert-file", "client-key-file"],
            "Kontiki does not connect to its own client port; use --peer-client-cert-file for connections to peers",
        );
        if !clients_use_tls && !metrics_use_tls && !peers_use_tls && config.discovery.is_none() {
            let names = ["cipher-suites", "tls-min-version", "tls-max-version"];
            self.ineffective(&names, "no listen URL uses TLS; use https URLs");
        }
        if config.client_tls.self_signed.is_none() && config.peer_tls.self_signed.is_none() {
            self.ineffective(
                &["self-signed-cert-validity"],
                "no certificate is generated by --auto-tls or --peer-auto-tls",
            );
        }
    }

    /// Warns about each peer URL through which another host gets around the certificates that clients need.
    fn open_peer_urls(&mut self, config: &Config) {
        let is_protected =
            |url: &Url| url.is_local() || (is_secure(url) && checks_certificates(&config.peer_tls));
        for url in config.listen_peer_urls.iter().filter(|url| !is_protected(url)) {
            self.warn_of_open_port(format!(
                "clients need a certificate, but anyone who can reach the peer port {} can read and change all data \
                 without one; use https peer URLs with --peer-cert-file, --peer-key-file and --peer-trusted-ca-file, \
                 or a loopback address if this is the only member",
                url.port()
            ));
        }
    }

    fn port(&mut self, flags: &PortFlags, tls: &TlsInfo, uses_tls: bool) {
        let PortFlags { role, auto_tls, ca, cert_auth, checks, exemptions } = *flags;
        let demands = [&[ca, cert_auth][..], checks].concat();
        self.replaced_by_file(flags, &demands);
        let reason = if !uses_tls {
            format!("no {role} listen URL uses TLS; use https URLs")
        } else if tls.self_signed.is_some() {
            let reason =
                format!("--{auto_tls} replaces the other TLS flags; configure a certificate instead");
            if role == PEER.role {
                self.ineffective(&["peer-client-cert-file", "peer-client-key-file"], &reason);
            }
            reason
        } else if !tls.requires_client_cert() {
            format!("no certificate is required; set --{ca}")
        } else {
            if tls.trusted_ca_file.is_empty() {
                self.warn_of_open_port(format!(
                    "--{cert_auth} accepts the certificates of every CA that this host trusts; set --{ca} to your own CA"
                ));
            }
            return;
        };
        // Some of the peer flags still apply to the connections that the member dials.
        for name in self.changed(&demands) {
            self.warn_of_open_port(format!(
                "--{name} has no effect on incoming connections, so anyone can connect as a {role}: {reason}"
            ));
        }
        self.ineffective(exemptions, &reason);
    }

    /// Warns about the flags and variables among `demands` that the configuration file replaces without making the
    /// same demand.
    fn replaced_by_file(&mut self, flags: &PortFlags, demands: &[&'static str]) {
        let values = self.values;
        for setting in values.ignored.iter().filter(|setting| demands.contains(&setting.flag)) {
            let in_file = if setting.flag == flags.cert_auth {
                vec![flags.cert_auth, flags.ca]
            } else {
                vec![setting.flag]
            };
            if !setting.is_off() && self.changed(&in_file).is_empty() {
                self.warn_of_open_port(format!(
                    "{} has no effect, because the configuration file replaces all flags and variables; set {}",
                    setting.origin,
                    place_in_file(setting.flag)
                ));
            }
        }
    }

    fn http(&mut self, config: &Config) {
        let http_urls = match &config.listen_client_http_urls[..] {
            [] => &config.listen_client_urls[..],
            urls => urls,
        };
        if config.host_whitelist != AllowList::Any && http_urls.iter().all(is_secure) {
            self.ineffective(
                &["host-whitelist"],
                "it applies only to HTTP requests on client URLs without TLS",
            );
        }
    }

    fn tokens(&mut self, auth_token: &str) {
        let (kind, options) = auth_token.split_once(',').unwrap_or((auth_token, ""));
        if kind != "simple" {
            let reason = "it applies only to simple tokens; a JWT has the option ttl in --auth-token";
            self.ineffective(&["auth-token-ttl"], reason);
        }
        if kind != "jwt" && !options.is_empty() {
            self.warn(
                "--auth-token has options that have no effect: only the type jwt takes options".to_owned(),
            );
        }
    }

    fn discovery(&mut self, discovery: Option<&Discovery>) {
        let Some(Discovery::V3(discovery)) = discovery else {
            let names = [&DISCOVERY_TLS[..], &["discovery-user", "discovery-password"]].concat();
            return self.ineffective(&names, "it applies only to discovery with --discovery-endpoints");
        };
        if !discovery.endpoints.iter().any(|endpoint| endpoint.is_secure) {
            self.ineffective(&DISCOVERY_TLS, "none of --discovery-endpoints uses TLS; use https URLs");
        } else if discovery.tls_info.skip_server_verification {
            self.ineffective(
                &["discovery-cacert"],
                "--discovery-insecure-skip-tls-verify accepts any certificate",
            );
        }
        if discovery.credentials.is_none() {
            self.ineffective(&["discovery-password"], "--discovery-user is not set");
        }
    }
}

/// Returns whether a TLS listener with these settings admits only those who have a certificate.
fn checks_certificates(tls: &TlsInfo) -> bool {
    tls.self_signed.is_none() && tls.requires_client_cert()
}

fn is_secure(url: &Url) -> bool {
    url.scheme().is_secure()
}
