//! The host names under which a web page may use a member over a loopback connection without TLS.
//!
//! A web site can make its own name resolve to the loopback address (DNS rebinding). For the browser, the member then
//! belongs to that site, so the [rules for other origins](super::access) do not apply. Only the `Host` header gives
//! the page away. etcd checks that header only if `--host-whitelist` is set, and then for every client. This rule needs
//! no flag, and therefore leaves alone the requests that programs make:
//!
//! - A browser sends `Origin` with every `POST` and every WebSocket, and nothing else reaches the API.
//! - It sends none with a `GET` of the page's own site. The status page's data is checked all the same, whereas probes
//!   and scrapes work under any name.

use core::net::IpAddr;

use super::access::{hostname, is_same_origin};
use super::endpoints::{Port, Request, Response};
use super::status;

const UNKNOWN_HOST: &str = "The request was rejected, because a web site may have pointed the name in its Host \
    header at this host. Use localhost or an IP address. If the name is your own, add it to --host-whitelist, as \
    in --host-whitelist='*,example.com'.";

/// The names and origins that the operator has given to the member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoopbackPolicy {
    /// The hosts of the advertised URLs, and those that `--host-whitelist` names. None has a port.
    pub hosts: Vec<String>,
    /// The origins that `--cors` names.
    pub origins: Vec<String>,
}

impl LoopbackPolicy {
    /// Checks a request that has arrived on a loopback connection without TLS. The error is the 421 response to send.
    pub(super) fn check(&self, request: &Request<'_>, port: &Port) -> Result<(), Response> {
        if let Port::Client(access, _) = port {
            // A host outside the whitelist gets etcd's response.
            access.check_host(request.host)?;
        }
        let name = hostname(request.host);
        let is_allowed = match request.initiator.origin {
            Some(origin) => {
                self.is_own_name(name) || self.origins.iter().any(|named| is_same_origin(origin, named))
            }
            // A browser always sends a host.
            None if request.host.is_empty() || !status::is_data(request.path) => true,
            None => self.is_own_name(name) || self.is_name_of_origin(name),
        };
        if is_allowed { Ok(()) } else { Err(Response::text(421, UNKNOWN_HOST)) }
    }

    /// Returns whether `name` is one that no web site can point at the member.
    fn is_own_name(&self, name: &str) -> bool {
        let name = name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name);
        name.parse::<IpAddr>().is_ok()
            || name.eq_ignore_ascii_case("localhost")
            || self.hosts.iter().any(|host| host.eq_ignore_ascii_case(name))
    }

    /// Returns whether `name` is the host of a named origin, as for a status page behind a proxy. The proxy may have
    /// changed the scheme and the port.
    fn is_name_of_origin(&self, name: &str) -> bool {
        let mut hosts = self.origins.iter().filter_map(|origin| origin.split_once("://"));
        hosts.any(|(_, host)| hostname(host).eq_ignore_ascii_case(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::access::{AccessPolicy, Initiator};
    use crate::http::endpoints::Traffic;

    const DATA: [&str; 3] = ["/status/data", "/status/config", "/status/health"];
    const OTHERS: [&str; 6] =
        ["/v3/kv/range", "/status", "/status/backup", "/health", "/metrics", "/members"];

    fn is_allowed(path: &str, host: &str, origin: Option<&str>) -> bool {
        let policy =
            LoopbackPolicy { hosts: vec!["Own.test".into()], origins: vec!["https://app.test:443".into()] };
        let initiator = Initiator { origin, fetch_site: None };
        let request = Request { method: "GET", path, query: "", host, initiator, accept_encoding: "" };
        let ports = [Port::Client(AccessPolicy::default(), Traffic::Both), Port::Metrics, Port::Peer];
        let outcomes = ports.map(|port| policy.check(&request, &port).is_ok());
        assert_eq!(outcomes, [outcomes[0]; 3], "all ports have the same rule");
        outcomes[0]
    }

    #[test]
    fn pages_may_use_addresses_and_the_names_of_the_member() {
        for host in ["127.0.0.1:1", "10.0.0.1", "[::1]:1", "[::1]", "localhost", "LOCALHOST:1", "own.test:1"]
        {
            for path in DATA.into_iter().chain(OTHERS) {
                assert!(is_allowed(path, host, None), "{host}{path}");
                assert!(is_allowed(path, host, Some(&format!("http://{host}"))), "{host}{path}");
            }
        }
    }

    #[test]
    fn other_names_serve_only_programs_and_named_origins() {
        for host in ["site.test", "site.test:1", "localhost.site.test", "127.0.0.1.site.test", "a.own.test"] {
            for path in DATA.into_iter().chain(OTHERS) {
                assert_eq!(is_allowed(path, host, None), OTHERS.contains(&path), "{host}{path}");
                assert!(is_allowed(path, host, Some("https://app.test")), "{host}{path}");
                for origin in [&format!("http://{host}"), "http://localhost", "http://app.test", "null", ""] {
                    assert!(!is_allowed(path, host, Some(origin)), "{host}{path} from {origin}");
                }
            }
        }
    }

    #[test]
    fn status_data_is_served_to_the_page_of_a_named_origin_and_to_probes_without_a_host() {
        for path in DATA {
            assert!(
                ["app.test", "app.test:8443", ""].iter().all(|host| is_allowed(path, host, None)),
                "{path}"
            );
        }
    }
}
