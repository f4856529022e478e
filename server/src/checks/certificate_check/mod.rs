//! Finds the certificates with which a member would start, but with which its connections would fail.
//!
//! A start accepts such files, as etcd's does, because they can be replaced while the member runs. `dry_run` reports
//! them. The peers are assumed to have the same CAs and revocation list as this member. Clients may
//! trust other CAs and use other names, so nothing is assumed of them.

#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use net::gocompat::tls_errors;
use net::gocompat::url::{Scheme, Url};
use net::tls::crl::Crl;
use net::tls::identity::read_ca_bundle;
use net::tls::names::CertNames;
use net::tls::own_chain::{self, ChainError, Purpose};
use net::tls::trust::TrustStore;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use crate::config::{ClusterState, Config, Discovery, TlsInfo};
use crate::telemetry::logging::Logger;
use crate::tls::{TlsError, system_cas};

const RENEW: &str = "Renew the certificate, or check this host's clock";

/// A reason why TLS connections would fail.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file}: {reason}. {remedy}.")]
pub struct CertificateProblem {
    file: String,
    reason: String,
    remedy: &'static str,
}

/// Returns the problems of all TLS files that `config` names, at the time `now`. Anything that is only likely to be a
/// problem is written to `log`. `is_new` says whether the member has yet to find its cluster.
pub(super) fn check(config: &Config, is_new: bool, now: UnixTime, log: &Logger) -> Vec<CertificateProblem> {
    let mut checker = Checker { now, log, is_unused: false, problems: Vec::new() };
    checker.check_client_port(config);
    checker.is_unused = !names_peers(config);
    checker.check_peer_port(config);
    checker.is_unused = false;
    if is_new && let Some(Discovery::V3(discovery)) = &config.discovery {
        checker.read_cas(&discovery.tls_info);
        checker.check_chain(&discovery.tls_info.client_cert_file, Purpose::Client, &TrustStore::default());
    }
    checker.problems
}

/// Returns whether the flags show that the cluster has other members.
fn names_peers(config: &Config) -> bool {
    config.initial_cluster.contains(',')
        || config.discovery.is_some()
        || !config.join_urls.is_empty()
        || config.initial_cluster_state == ClusterState::Existing
}

struct Checker<'a> {
    now: UnixTime,
    log: &'a Logger,
    /// Whether the files being checked are those for peers, and the flags name none.
    is_unused: bool,
    problems: Vec<CertificateProblem>,
}

/// A chain that is valid by itself.
struct ValidChain {
    /// The leaf, followed by the intermediates.
    certificates: Vec<CertificateDer<'static>>,
    /// The reason why the given CAs do not accept the chain.
    distrust: Option<String>,
}

impl Checker<'_> {
    fn report(&mut self, file: &str, reason: impl Display, remedy: &'static str) {
        let problem = CertificateProblem { file: file.to_owned(), reason: reason.to_string(), remedy };
        // Several flags can name one file.
        if !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
    }

    /// Reports a problem that does no harm until another member connects.
    fn report_if_used(&mut self, file: &str, reason: impl Display, remedy: &'static str) {
        if self.is_unused {
            let error = format!("{reason}. {remedy}");
            self.log
                .warn("other members would reject the certificate", &[("file", &file), ("error", &error)]);
        } else {
            self.report(file, reason, remedy);
        }
    }

    fn check_client_port(&mut self, config: &Config) {
        let tls = &config.client_tls;
        let cas = self.read_cas(tls).unwrap_or_default();
        self.read_crl(tls);
        self.check_chain(&tls.client_cert_file, Purpose::Client, &cas);
        let Some(chain) = self.check_chain(&tls.cert_file, Purpose::Server, &cas) else { return };
        for error in uncovered_hosts(&chain.certificates[0], &config.advertise_client_urls) {
            self.log.warn(
                "the certificate does not cover an advertised URL; add the host to its alternative names",
                &[("file", &tls.cert_file), ("error", &error)],
            );
        }
    }

    fn check_peer_port(&mut self, config: &Config) {
        let tls = &config.peer_tls;
        let (cas, revoked) = (self.read_cas(tls), self.read_crl(tls));
        let is_secure = config.listen_peer_urls.iter().any(|url| url.scheme().is_secure());
        // A member without peers needs no CA.
        let needs_trust = cas.is_some()
            || config.initial_cluster.contains(',')
            || config.discovery.is_some()
            || !config.join_urls.is_empty();
        let cas = cas.or_else(|| is_secure.then(|| system_cas().ok())?).unwrap_or_default();
        let client_file = match tls.client_cert_file.as_str() {
            "" if is_secure && tls.requires_client_cert() => tls.cert_file.as_str(),
            file => file,
        };
        for (file, purpose) in [(tls.cert_file.as_str(), Purpose::Server), (client_file, Purpose::Client)] {
            let is_verified = is_secure && (purpose == Purpose::Server || tls.requires_client_cert());
            let Some(chain) = self.check_chain(file, purpose, &cas).filter(|_| is_verified) else { continue };
            let leaf = &chain.certificates[0];
            if let Some(reason) = chain.distrust.filter(|_| needs_trust) {
                self.report(
                    file,
                    reason,
                    "Add its CA to --peer-trusted-ca-file, and any intermediates to this file",
                );
            }
            if let Err(error) = tls.allowed.check(leaf) {
                let message = format!(
                    "members with the same flags reject CN={}; their --peer-cert-allowed-cn or \
                     --peer-cert-allowed-hostname must allow it",
                    error.names.common_name
                );
                self.log.warn(&message, &[("file", &file)]);
            }
            if let Err(error) = revoked.check(&chain.certificates) {
                self.report(file, error, "Replace the certificate, which --peer-crl-file lists");
            }
            let urls = &config.initial_advertise_peer_urls;
            match purpose {
                Purpose::Server => uncovered_hosts(leaf, urls).into_iter().for_each(|error| {
                    self.report_if_used(
                        file,
                        error,
                        "Add the host of each advertised peer URL to its alternative names",
                    );
                }),
                Purpose::Client if tls.skip_client_san_verification => {}
                Purpose::Client => self.warn_about_source_address(file, leaf, urls),
            }
        }
    }

    /// Warns if `leaf` lists only addresses, and none of them is advertised. Only the routes decide from which
    /// address the member really connects.
    fn warn_about_source_address(&self, file: &str, leaf: &CertificateDer<'_>, urls: &[Url]) {
        let CertNames { dns, addresses, .. } = CertNames::of(leaf);
        let is_unlisted = |url: &Url| url.host().parse().is_ok_and(|address| !addresses.contains(&address));
        if dns.is_empty() && !addresses.is_empty() && urls.iter().all(is_unlisted) {
            self.log.warn(
                "the certificate does not list an advertised peer address; peers reject it unless it lists the \
                 address from which this member connects",
                &[("file", &file)],
            );
        }
    }

    /// Returns the CAs in the trusted CA file, or `None` if there is no such file or a problem has been reported.
    fn read_cas(&mut self, tls: &TlsInfo) -> Option<Arc<TrustStore>> {
        const REMEDY: &str = "Every certificate is rejected until the file has a valid CA";
        let file = tls.trusted_ca_file.as_str();
        if file.is_empty() {
            if tls.client_cert_auth && !tls.is_empty() && system_cas().is_err() {
                self.report(&tls.cert_file, TlsError::NoTrustedCa, REMEDY);
            }
            return None;
        }
        match read_ca_bundle(&self.read(file)?) {
            Ok(cas) if cas.has_valid_at(self.now) => return Some(cas),
            Ok(_) => self.report(file, "each of its certificates has expired or is not yet valid", REMEDY),
            Err(error) => self.report(file, error, REMEDY),
        }
        None
    }

    /// Returns the revocation list that applies, which may be empty.
    fn read_crl(&mut self, tls: &TlsInfo) -> Crl {
        let file = tls.crl_file.as_str();
        let applies = !file.is_empty() && tls.requires_client_cert();
        let Some(contents) = applies.then(|| self.read(file)).flatten() else { return Crl::default() };
        let list = Crl::read(&contents).unwrap_or_else(|error| {
            self.report(file, error, "Every certificate is rejected until the revocation list is valid");
            Crl::default()
        });
        if list.next_update().is_some_and(|due| due < Duration::from_secs(self.now.as_secs())) {
            let message =
                "the revocation list has expired; it still applies, but may lack recent revocations";
            self.log.warn(message, &[("file", &file)]);
        }
        list
    }

    /// Checks the chain in `file`. Returns `None` if `file` is an empty string or a problem has been reported.
    fn check_chain(&mut self, file: &str, purpose: Purpose, cas: &TrustStore) -> Option<ValidChain> {
        if file.is_empty() {
            return None;
        }
        let pem = self.read(file)?;
        let certificates = net::tls::pem::certificates(&pem);
        let Some((leaf, intermediates)) = certificates.split_first() else {
            self.report(file, "it contains no PEM certificate", "Name the certificate's file");
            return None;
        };
        let distrust = match own_chain::check(leaf, intermediates, purpose, cas, self.now) {
            Ok(()) => None,
            Err(ChainError::Untrusted(error)) => Some(describe(&error)),
            Err(ChainError::Invalid { subject, error }) => {
                let remedy = match (&error, purpose) {
                    (
                        rustls::Error::InvalidCertificate(rustls::CertificateError::InvalidPurpose),
                        Purpose::Server,
                    ) => "Issue it with the extended key usage serverAuth",
                    (
                        rustls::Error::InvalidCertificate(rustls::CertificateError::InvalidPurpose),
                        Purpose::Client,
                    ) => {
                        "Issue it with the extended key usage clientAuth, because the member also connects with it"
                    }
                    _ => RENEW,
                };
                let report = if remedy == RENEW { Self::report } else { Self::report_if_used };
                report(self, file, format!("{subject}: {}", describe(&error)), remedy);
                return None;
            }
        };
        Some(ValidChain { certificates, distrust })
    }

    fn read(&mut self, file: &str) -> Option<Vec<u8>> {
        fs::read(file)
            .map_err(|error| self.report(file, error, "Make the file readable for the server's user"))
            .ok()
    }
}

/// Returns the text that a verifier would log, without the words that all such texts begin with.
fn describe(error: &rustls::Error) -> String {
    tls_errors::describe(error).trim_start_matches("tls: failed to verify certificate: x509: ").to_owned()
}

/// Returns an error text for each HTTPS URL in `urls` whose host `leaf` is not valid for.
fn uncovered_hosts(leaf: &CertificateDer<'_>, urls: &[Url]) -> Vec<String> {
    let names = CertNames::of(leaf);
    let secure = urls.iter().filter(|url| url.scheme() == Scheme::Https);
    let hosts = secure.filter_map(|url| ServerName::try_from(url.host()).ok());
    hosts.filter_map(|host| Some(names.check_host(&host).err()?.to_string())).collect()
}
