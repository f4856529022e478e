//! Looks for signs that etcd's members reach each other through an HTTP proxy.
//!
//! etcd's peer protocol is HTTP, so it passes through forward and reverse proxies. Kontiki's does not, and
//! ignores the proxy variables. A proxy that only forwards TCP connections is no obstacle. None of the signs
//! is certain, so they are reported as warnings.

use std::collections::BTreeSet;
use std::net::IpAddr;

use client::HttpResponse;
use engine::types::Member;
use net::gocompat::url::{Scheme, Url};
use service::http::peer::{FOUNDING_HEADER, SERVER};

use super::report::{CheckResult, ReportCheck};
use crate::config::Config;

const SUBJECT: &str = "HTTP proxy";

/// The variables from which Go's HTTP client, and thus etcd, chooses a forward proxy.
pub(super) struct ProxyEnvironment {
    has_http_proxy: bool,
    has_https_proxy: bool,
    /// The value of `NO_PROXY`, in lower case.
    exceptions: String,
}

impl ProxyEnvironment {
    /// Reads the variables with `variable`. As in Go, the name in upper case wins unless its value is empty.
    pub(super) fn read(variable: impl Fn(&str) -> Option<String>) -> ProxyEnvironment {
        let value = |name: &str| {
            [name, &name.to_lowercase()].into_iter().filter_map(&variable).find(|value| !value.is_empty())
        };
        ProxyEnvironment {
            has_http_proxy: value("HTTP_PROXY").is_some(),
            has_https_proxy: value("HTTPS_PROXY").is_some(),
            exceptions: value("NO_PROXY").unwrap_or_default().to_lowercase(),
        }
    }

    /// Returns the name of the variable that makes etcd use a proxy for `url`, if there is one.
    fn variable_for(&self, url: &Url) -> Option<&'static str> {
        let variable = match url.scheme() {
            Scheme::Http if self.has_http_proxy => "HTTP_PROXY",
            Scheme::Https if self.has_https_proxy => "HTTPS_PROXY",
            _ => return None,
        };
        let host = url.host().to_lowercase();
        let is_local =
            host == "localhost" || parse_address(&host).is_some_and(|address| address.is_loopback());
        let is_excepted =
            self.exceptions.split(',').any(|entry| exception_matches(entry.trim(), &host, url.port()));
        (!is_local && !is_excepted).then_some(variable)
    }
}

fn parse_address(text: &str) -> Option<IpAddr> {
    text.parse().ok().map(|address: IpAddr| address.to_canonical())
}

/// Returns whether an entry of `NO_PROXY` covers `host` and `port`.
///
/// An entry is `*`, a network in CIDR notation, or an address or a domain with an optional port. A domain
/// covers its subdomains, and also itself unless it starts with `.` or `*.`. Names are not resolved.
fn exception_matches(entry: &str, host: &str, port: &str) -> bool {
    if entry == "*" {
        return true;
    } else if let Some((network, bits)) = entry.split_once('/') {
        return network_contains(network, bits, host).unwrap_or(false);
    }
    let (name, only_port) = match entry.rsplit_once(':') {
        Some((name, port)) if parse_address(entry).is_none() => (name.trim_matches(['[', ']']), port),
        _ => (entry, ""),
    };
    if name.is_empty() || (!only_port.is_empty() && only_port != port) {
        return false;
    }
    match (parse_address(name), parse_address(host)) {
        (None, None) => match name.strip_prefix("*.").or(name.strip_prefix('.')) {
            Some(domain) => host.ends_with(&format!(".{domain}")),
            None => host == name || host.ends_with(&format!(".{name}")),
        },
        (excepted, address) => excepted == address,
    }
}

/// Returns whether `host` is in the network with the prefix length `bits`, or `None` if they are not
/// comparable.
fn network_contains(network: &str, bits: &str, host: &str) -> Option<bool> {
    let common_bits = match (network.parse().ok()?, parse_address(host)?) {
        (IpAddr::V4(network), IpAddr::V4(host)) => (network.to_bits() ^ host.to_bits()).leading_zeros(),
        (IpAddr::V6(network), IpAddr::V6(host)) => (network.to_bits() ^ host.to_bits()).leading_zeros(),
        _ => return None,
    };
    Some(common_bits >= bits.parse::<u32>().ok()?)
}

/// Returns the name of a header of `response` that neither etcd nor Kontiki sends, but proxies often add.
fn foreign_header(response: &HttpResponse) -> Option<&str> {
    let is_foreign = |name: &str, value: &str| match name {
        "server" => !value.starts_with(SERVER),
        "via" => true,
        "x-content-type-options" | FOUNDING_HEADER => false,
        _ => name.starts_with("x-") && !name.starts_with("x-etcd-"),
    };
    response.headers.iter().find(|(name, value)| is_foreign(name, value)).map(|(name, _)| name.as_str())
}

/// Reports the signs of a proxy in front of the peer URLs in `config` and in `members`. `responses` are those
/// that the members have sent from these URLs.
pub(super) fn check<'a>(
    config: &Config,
    members: impl Iterator<Item = &'a Member>,
    responses: &[(Url, HttpResponse)],
    environment: &ProxyEnvironment,
    report: ReportCheck<'_>,
) {
    let advertised = &config.initial_advertise_peer_urls;
    let listed = members.flat_map(|member| &member.peer_urls).filter_map(|url| Url::parse(url).ok());
    let urls: BTreeSet<Url> = listed.chain(advertised.iter().cloned()).collect();
    let mut warnings = Vec::new();
    for url in &urls {
        warnings.extend(environment.variable_for(url).map(|variable| {
            format!(
                "{variable} makes etcd reach {url} through a proxy, but Kontiki connects directly; make sure \
                 that the network allows that"
            )
        }));
    }
    for (url, response) in responses {
        warnings.extend(foreign_header(response).map(|name| {
            format!(
                "the response from {url} has the header {name}, so it passed through an HTTP proxy, which \
                 Kontiki's peer protocol cannot; forward TCP connections instead"
            )
        }));
    }
    let is_listening = |url: &Url| {
        let mut listeners = config.listen_peer_urls.iter();
        listeners.any(|listener| (listener.scheme(), listener.port()) == (url.scheme(), url.port()))
    };
    warnings.extend(advertised.iter().filter(|url| !is_listening(url)).map(|url| {
        format!(
            "no --listen-peer-urls has the scheme and the port of {url}; whatever forwards that URL must \
             pass TCP connections unchanged, because Kontiki's peer protocol cannot pass an HTTP proxy"
        )
    }));
    if warnings.is_empty() {
        report(CheckResult::passed(SUBJECT, "there is no sign of one between the members"));
    }
    warnings.into_iter().for_each(|warning| report(CheckResult::warning(SUBJECT, warning)));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variable_for(variables: &[(&str, &str)], url: &str) -> Option<&'static str> {
        let variable =
            |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
        ProxyEnvironment::read(variable).variable_for(&Url::parse(url).unwrap())
    }

    #[test]
    fn each_scheme_has_its_own_variable() {
        assert_eq!(variable_for(&[("HTTP_PROXY", "p")], "http://a:1"), Some("HTTP_PROXY"));
        assert_eq!(variable_for(&[("HTTP_PROXY", "p")], "https://a:1"), None);
        assert_eq!(
            variable_for(&[("HTTPS_PROXY", ""), ("https_proxy", "p")], "https://a:1"),
            Some("HTTPS_PROXY")
        );
        assert_eq!(variable_for(&[("HTTP_PROXY", "p")], "unix://a:1"), None);
    }

    #[test]
    fn exceptions_follow_the_rules_of_go() {
        for (exceptions, host, is_direct) in [
            ("", "localhost", true),
            ("", "127.0.0.2", true),
            ("", "[::1]", true),
            ("", "10.0.0.1", false),
            ("a, *", "10.0.0.1", true),
            ("10.0.0.1", "10.0.0.1", true),
            ("0.0.1", "10.0.0.1", false),
            ("10.0.0.1:2380", "10.0.0.1", true),
            ("10.0.0.1:2379", "10.0.0.1", false),
            ("10.0.0.0/23", "10.0.1.9", true),
            ("10.0.0.0/24", "10.0.1.9", false),
            ("10.0.0.0/8", "m1.example", false),
            ("fd00::/8", "[fd00::1]", true),
            ("fd00::1", "[fd00:0::1]", true),
            ("[fd00::1]:2380", "[fd00::1]", true),
            ("Example", "m1.example", true),
            ("example", "example", true),
            ("ample", "example", false),
            (".example", "example", false),
            ("*.example:2380", "m1.example", true),
        ] {
            let variable = variable_for(
                &[("HTTP_PROXY", "p"), ("no_proxy", exceptions)],
                &format!("http://{host}:2380"),
            );
            assert_eq!(variable.is_none(), is_direct, "{host} with {exceptions:?}");
        }
    }

    #[test]
    fn only_headers_that_the_servers_do_not_send_are_foreign() {
        for (name, value, is_foreign) in [
            ("x-etcd-cluster-id", "1", false),
            (FOUNDING_HEADER, "1 0", false),
            ("server", SERVER, false),
            ("server", "nginx", true),
            ("via", "1.1 proxy", true),
            ("x-envoy-upstream-service-time", "1", true),
        ] {
            let response = HttpResponse {
                status: 200,
                headers: vec![(name.into(), value.into())],
                body: Default::default(),
            };
            assert_eq!(foreign_header(&response).is_some(), is_foreign, "{name}: {value}");
        }
    }
}
