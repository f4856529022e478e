//! Access control for HTTP requests: the `Host` allowlist that prevents DNS rebinding, and CORS for browsers.

use net::gocompat::quote::quote;

use super::endpoints::Response;

/// The hosts and origins from which a client port accepts HTTP requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessPolicy {
    /// The value of `--host-whitelist`: the allowed `Host` headers. An empty list or a `*` allows any host.
    pub hosts: Vec<String>,
    /// Whether the port uses TLS, in which case any host is allowed.
    pub tls: bool,
    /// The value of `--cors`: the allowed origins. An empty list or a `*` allows any origin.
    pub origins: Vec<String>,
}

impl AccessPolicy {
    /// Checks the `Host` header against the allowlist. The error is the 421 response to send.
    pub(super) fn check_host(&self, host: &str) -> Result<(), Response> {
        let host = hostname(host);
        if self.tls || is_allowed(&self.hosts, host) { Ok(()) } else { Err(misdirected(host)) }
    }

    /// Returns the value for `Access-Control-Allow-Origin`, or `None` if `origin` is not allowed.
    pub(super) fn cors(&self, origin: &str) -> Option<String> {
        if is_allowed(&self.origins, "*") {
            Some("*".into())
        } else {
            is_allowed(&self.origins, origin).then(|| origin.into())
        }
    }
}

fn is_allowed(list: &[String], name: &str) -> bool {
    list.is_empty() || list.iter().any(|entry| entry == "*" || entry == name)
}

/// Strips the port from `host`. The brackets of an IPv6 address are stripped only if a port follows.
fn hostname(host: &str) -> &str {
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
            assert_eq!(access.cors(origin).as_deref(), expected);
        };
        check(&[], "", Some("*"));
        check(&["*"], "http://a", Some("*"));
        check(&["http://a"], "http://a", Some("http://a"));
        check(&["http://a"], "http://b", None);
        check(&["http://a"], "", None);
    }
}
