//! Access control for HTTP requests: the `Host` allowlist that prevents DNS rebinding, and the rules for
//! requests that a web page of another origin has caused.
//!
//! CORS headers only decide whether a page may read a response. A browser sends a simple `POST` or opens a
//! WebSocket without asking, from inside the operator's network and with the operator's client certificate.
//! A request that can read or change data is therefore rejected unless `--cors` names its origin.

use hyper::HeaderMap;
use net::gocompat::quote::quote;

use super::endpoints::{Request, Response};

/// The hosts and origins from which a client port accepts HTTP requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessPolicy {
    /// The value of `--host-whitelist`: the allowed `Host` headers. An empty list or a `*` allows any host.
    pub hosts: Vec<String>,
    /// Whether the port uses TLS, in which case any host is allowed.
    pub tls: bool,
    /// The value of `--cors`: the other origins that may use the API. With an empty list or a `*`, none
    /// may, but every origin can read the health and the version.
    pub origins: Vec<String>,
}

/// The headers in which a browser says which page has caused a request. A page cannot forge them.
///
/// A header that is repeated or is not text has the empty value, which counts as another origin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Initiator<'a> {
    /// The `Origin` header.
    pub origin: Option<&'a str>,
    /// The `Sec-Fetch-Site` header.
    pub fetch_site: Option<&'a str>,
}

impl<'a> Initiator<'a> {
    /// Reads the headers of an HTTP/1 request.
    pub fn from_headers(headers: &'a HeaderMap) -> Initiator<'a> {
        let single = |name: &str| {
            let mut values = headers.get_all(name).iter();
            let first = values.next()?.to_str().unwrap_or_default();
            Some(if values.next().is_some() { "" } else { first })
        };
        Initiator { origin: single("origin"), fetch_site: single("sec-fetch-site") }
    }

    /// Returns whether either header names anything but the request's own origin, which consists of `scheme`
    /// and the `Host` header `host`. A request with neither header is not foreign.
    pub fn is_foreign(&self, scheme: &str, host: &str) -> bool {
        // The value `none` means that the user has typed the URL.
        self.fetch_site.is_some_and(|site| !matches!(site, "same-origin" | "none"))
            || self.origin.is_some_and(|origin| !is_same_origin(origin, &format!("{scheme}://{host}")))
    }
}

/// Compares two origins. A browser leaves out the default port, while `--cors` requires it.
pub(super) fn is_same_origin(first: &str, second: &str) -> bool {
    fn split(origin: &str) -> Option<(&str, &str)> {
        let (scheme, host) = origin.split_once("://")?;
        let default_port = match scheme {
            "http" => ":80",
            "https" => ":443",
            _ => return None,
        };
        Some((scheme, host.strip_suffix(default_port).unwrap_or(host))).filter(|(_, host)| !host.is_empty())
    }
    split(first).zip(split(second)).is_some_and(|(a, b)| a.0 == b.0 && a.1.eq_ignore_ascii_case(b.1))
}

const FOREIGN_ORIGIN: &str = "The request was rejected because its Origin or Sec-Fetch-Site header says that \
    it comes from another web site. To allow that site, name it in --cors, as in \
    --cors=https://example.com:443; the default * does not allow it. A client that is not a browser can \
    leave out these headers.";

impl AccessPolicy {
    /// Checks that `request` is not from another origin, unless `--cors` names it. The error is the 403
    /// response to send.
    pub(super) fn check_origin(&self, request: &Request<'_>) -> Result<(), Response> {
        let is_foreign = request.initiator.is_foreign(if self.tls { "https" } else { "http" }, request.host);
        if is_foreign && self.named_origin(request.initiator).is_none() {
            Err(Response::text(403, FOREIGN_ORIGIN))
        } else {
            Ok(())
        }
    }

    /// Returns the `Origin` header if `--cors` names that origin.
    fn named_origin<'a>(&self, initiator: Initiator<'a>) -> Option<&'a str> {
        initiator.origin.filter(|origin| self.origins.iter().any(|named| is_same_origin(origin, named)))
    }

    /// Checks the `Host` header against the allowlist. The error is the 421 response to send.
    pub(super) fn check_host(&self, host: &str) -> Result<(), Response> {
        let host = hostname(host);
        if self.tls || is_allowed(&self.hosts, host) { Ok(()) } else { Err(misdirected(host)) }
    }

    /// Returns the value for `Access-Control-Allow-Origin`, or `None` if the origin is not allowed.
    pub(super) fn cors(&self, initiator: Initiator<'_>) -> Option<String> {
        if is_allowed(&self.origins, "*") { Some("*".into()) } else { self.cors_if_named(initiator) }
    }

    /// Works like [`AccessPolicy::cors`] for a response that only the named origins may read.
    ///
    /// A request without `Origin` gets no `*` either, because a page could then read that response from the browser's cache.
    pub(super) fn cors_if_named(&self, initiator: Initiator<'_>) -> Option<String> {
        self.named_origin(initiator).map(str::to_owned)
    }
}

fn is_allowed(list: &[String], name: &str) -> bool {
    list.is_empty() || list.iter().any(|entry| entry == "*" || entry == name)
}

/// Strips the port from `host`. The brackets of an IPv6 address are stripped only if a port follows.
pub(super) fn hostname(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, _)) if name.starts_with('[') && name.ends_with(']') => &name[1..name.len() - 1],
        Some((name, _)) if !name.contains([':', '[', ']']) => name,
        _ => host,
    }
}

/// Builds etcd's response to a request with a disallowed `Host` header, which may be a DNS rebinding attack
/// (CVE-2018-5702).
fn misdirected(host: &str) -> Response {
    let host = quote(host.as_bytes());
    let text = format!(
        "
etcd received your request, but the Host header was unrecognized.

To fix this, choose one of the following options:
- Enable TLS, then any HTTPS request will be allowed.
- Add the hostname you want to use to the whitelist in settings.
  - e.g. etcd --host-whitelist {host}

This requirement has been added to help prevent \"DNS Rebinding\" attacks (CVE-2018-5702).
"
    );
    Response::text(421, &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_checked_without_tls() {
        let access = |tls| AccessPolicy {
            hosts: vec!["localhost".into(), "::1".into()],
            tls,
            ..AccessPolicy::default()
        };
        for host in ["localhost", "localhost:99", "[::1]:80", "::1"] {
            assert_eq!(access(false).check_host(host), Ok(()), "{host}");
        }
        // The expected body lengths were recorded from etcd.
        for (host, len) in [("evil.com", 370), ("evil.com:80", 370), ("[::1]", 367), ("", 362), (":80", 362)]
        {
            let response = access(false).check_host(host).unwrap_err();
            assert_eq!((response.status, response.body.len()), (421, len), "{}", response.body_text());
            assert_eq!(access(true).check_host(host), Ok(()));
        }
        for host in ["127.0.0.1", "localhost:1:2", "LOCALHOST"] {
            assert!(access(false).check_host(host).is_err(), "{host}");
        }
        let any = AccessPolicy { hosts: vec!["*".into()], ..AccessPolicy::default() };
        assert_eq!(any.check_host("evil.com"), Ok(()));
        assert_eq!(AccessPolicy::default().check_host("evil.com"), Ok(()));
    }

    #[test]
    fn cors_header_is_sent_only_for_allowed_origins() {
        let check = |origins: &[&str], origin, expected: Option<&str>| {
            let origins = origins.iter().map(|origin| origin.to_string()).collect();
            let access = AccessPolicy { origins, ..AccessPolicy::default() };
            assert_eq!(
                access.cors(Initiator { origin: Some(origin), fetch_site: None }).as_deref(),
                expected
            );
        };
        check(&[], "", Some("*"));
        check(&["*"], "http://a", Some("*"));
        check(&["http://a"], "http://a", Some("http://a"));
        check(&["http://a"], "http://b", None);
        check(&["http://a"], "", None);
        check(&["https://a:443"], "https://a", Some("https://a"));
        check(&["https://a:80"], "https://a", None);
    }

    #[test]
    fn own_origin_has_the_scheme_host_and_port_of_the_request() {
        let is_foreign = |origin, scheme, host| {
            Initiator { origin: Some(origin), fetch_site: None }.is_foreign(scheme, host)
        };
        for (origin, host) in [
            ("https://a:1", "A:1"),
            ("https://a", "a:443"),
            ("https://a:443", "a"),
            ("https://[::1]:1", "[::1]:1"),
        ] {
            assert!(!is_foreign(origin, "https", host) && is_foreign(origin, "http", host), "{origin}");
        }
        for origin in
            ["http://a", "http://a:11", "http://b:1", "http://a:1/", "http://u@a:1", "ws://a:1", "a:1"]
        {
            assert!(is_foreign(origin, "http", "a:1"), "{origin}");
        }
        assert!(is_foreign("http://", "http", ""));
    }
}
