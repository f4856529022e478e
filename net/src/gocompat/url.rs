//! Listen and advertise URLs, parsed with the rules and error texts of etcd's `types.NewURLs`.
//!
//! This is not a general URL parser. It accepts four schemes, and `http` and `https` URLs must have the form
//! `host:port` without a path. Input that Go's `net/url` would reject is rejected with Go's error text,
//! because operators search for those texts.

use core::net::IpAddr;
use std::fmt;

/// The scheme of a URL, which selects the transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scheme {
    /// TCP without TLS.
    Http,
    /// TCP with TLS.
    Https,
    /// A Unix domain socket without TLS.
    Unix,
    /// A Unix domain socket with TLS.
    Unixs,
}

impl Scheme {
    /// Returns whether the scheme uses TLS.
    pub fn is_secure(self) -> bool {
        matches!(self, Scheme::Https | Scheme::Unixs)
    }

    /// Returns the scheme as it is written in a URL.
    pub fn name(self) -> &'static str {
        match self {
            Scheme::Http => "http",
            Scheme::Https => "https",
            Scheme::Unix => "unix",
            Scheme::Unixs => "unixs",
        }
    }
}

/// A listen or advertise URL. Its text is advertised to clients and peers, and member IDs are hashed from it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url {
    /// The text `scheme://authority[/path]` or `scheme:path`. This field is first so that URLs sort by their
    /// text, as in etcd.
    text: String,
    scheme: Scheme,
    /// The byte range of `host:port` within `text`.
    authority: (usize, usize),
}

/// The reason why a URL cannot be used. The texts are etcd's and Go's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The scheme of this URL is not supported.
    #[error("URL scheme must be http, https, unix, or unixs: {0}")]
    Scheme(String),
    /// This URL lacks a port, or its host is malformed.
    #[error("URL address does not have the form \"host:port\": {0}")]
    NotHostPort(String),
    /// This `http` or `https` URL has a path.
    #[error("URL must not contain a path: {0}")]
    HasPath(String),
    /// This listen URL of a Unix socket has no path.
    #[error("expected a socket path in URL for binding ({0})")]
    NoSocketPath(String),
    /// The host of this listen URL is neither an IP address nor `localhost`.
    #[error("expected IP in URL for binding ({0})")]
    NotAnIp(String),
    /// This advertise URL has no host.
    #[error("unexpected empty host ({0})")]
    EmptyHost(String),
    /// This URL starts with a colon.
    #[error("parse {0:?}: missing protocol scheme")]
    MissingScheme(String),
    /// This URL has a colon that does not end a valid scheme.
    #[error("parse {0:?}: first path segment in URL cannot contain colon")]
    ColonInPath(String),
    /// The IPv6 address of this URL lacks its closing bracket.
    #[error("parse {0:?}: missing ']' in host")]
    UnclosedBracket(String),
    /// The host of the URL contains the given percent escape.
    #[error("parse {0:?}: invalid URL escape {1:?}")]
    Escape(String, String),
    /// The host of the URL is followed by the given text, which is not a port.
    #[error("parse {0:?}: invalid port {1:?} after host")]
    Port(String, String),
    /// The address cannot be split into a host and a port, for the given reason.
    #[error("{}{}", address_prefix(.0), .1)]
    Address(String, &'static str),
}

fn address_prefix(address: &str) -> String {
    if address.is_empty() { String::new() } else { format!("address {address}: ") }
}

impl Url {
    /// Parses one URL, ignoring surrounding whitespace.
    ///
    /// # Errors
    ///
    /// Returns etcd's error text if the URL is malformed or has an unsupported scheme, or if an `http` or
    /// `https` URL has a path or no port.
    pub fn parse(input: &str) -> Result<Url, UrlError> {
        let input = input.trim();
        let (scheme, rest) = split_scheme(input)?;
        let scheme = match scheme.to_ascii_lowercase().as_str() {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            "unix" => Scheme::Unix,
            "unixs" => Scheme::Unixs,
            _ => return Err(UrlError::Scheme(input.to_owned())),
        };
        if matches!(scheme, Scheme::Unix | Scheme::Unixs) && !rest.starts_with("//") {
            let start = scheme.name().len() + 1;
            return Ok(Url { text: format!("{}:{rest}", scheme.name()), scheme, authority: (start, start) });
        }
        let after = rest.strip_prefix("//").unwrap_or("");
        let authority_len = after.find(['/', '?', '#']).unwrap_or(after.len());
        let host = after[..authority_len].rsplit('@').next().unwrap_or("");
        check_authority(input, host)?;
        if matches!(scheme, Scheme::Http | Scheme::Https) {
            split_host_port(host).map_err(|_| UrlError::NotHostPort(input.to_owned()))?;
            if after[authority_len..].starts_with('/') {
                return Err(UrlError::HasPath(input.to_owned()));
            }
        }
        let text = format!("{}://{after}", scheme.name());
        let end = scheme.name().len() + 3 + authority_len;
        Ok(Url { authority: (end - host.len(), end), text, scheme })
    }

    /// Parses a comma-separated list of URLs, sorts it, and removes duplicates.
    ///
    /// # Errors
    ///
    /// Returns the error of [`Url::parse`] for the first invalid URL.
    pub fn parse_list(list: &str) -> Result<Vec<Url>, UrlError> {
        let mut urls = list.split(',').map(Url::parse).collect::<Result<Vec<_>, _>>()?;
        urls.sort();
        urls.dedup();
        Ok(urls)
    }

    /// Returns the scheme.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Returns the URL as it is advertised to clients.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns `host:port`, or the file path for a Unix socket.
    pub fn address(&self) -> &str {
        match self.scheme {
            Scheme::Http | Scheme::Https => self.authority(),
            // etcd joins the host and the path, so `unix://a/b` is a relative path and `unix:///a/b` and
            // `unix:/a/b` are absolute ones.
            Scheme::Unix | Scheme::Unixs => &self.text[self.authority.0..],
        }
    }

    /// Returns the host name or IP address without brackets. It is empty if the URL does not have the form
    /// `host:port`, as is usual for a Unix socket.
    pub fn host(&self) -> &str {
        split_host_port(self.authority()).map_or("", |(host, _)| host)
    }

    /// Returns the port as it was written, or an empty string if there is none.
    pub fn port(&self) -> &str {
        split_host_port(self.authority()).map_or("", |(_, port)| port)
    }

    /// Returns whether the URL names a Unix socket, `localhost` or a loopback address, which no other host can reach.
    pub fn is_local(&self) -> bool {
        matches!(self.scheme, Scheme::Unix | Scheme::Unixs)
            || self.host() == "localhost"
            || self.host().parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    }

    fn authority(&self) -> &str {
        &self.text[self.authority.0..self.authority.1]
    }

    /// Checks that the URL can be used for listening, like etcd's `checkBindURLs`.
    ///
    /// # Errors
    ///
    /// Returns etcd's error text if the host of a TCP URL is neither an IP address nor `localhost`. Also
    /// fails if the URL of a Unix socket has no path.
    pub fn check_bind(&self) -> Result<(), UrlError> {
        if matches!(self.scheme, Scheme::Unix | Scheme::Unixs) {
            return match self.address() {
                "" => Err(UrlError::NoSocketPath(self.to_string())),
                _ => Ok(()),
            };
        }
        let (host, _) = split_host_port(self.authority())?;
        let is_address = host.parse::<IpAddr>().is_ok();
        if host == "localhost" || is_address { Ok(()) } else { Err(UrlError::NotAnIp(self.to_string())) }
    }

    /// Checks that the URL can be advertised, like `checkHostURLs` in etcd 3.7.
    ///
    /// # Errors
    ///
    /// Returns etcd's error text if the host or the port of a TCP URL is missing.
    pub fn check_host(&self) -> Result<(), UrlError> {
        if matches!(self.scheme, Scheme::Unix | Scheme::Unixs) {
            return Ok(());
        }
        let (host, _) = split_host_port(self.authority())?;
        match host {
            "" => Err(UrlError::EmptyHost(self.to_string())),
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Joins `urls` with commas, which is how etcd prints a list of URLs.
pub fn join(urls: &[Url]) -> String {
    urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",")
}

/// Splits `input` into its scheme and the remainder, by the rules of Go's `url.Parse`. The scheme is empty if
/// there is none.
fn split_scheme(input: &str) -> Result<(&str, &str), UrlError> {
    let end = input.find(|c: char| !c.is_ascii_alphanumeric() && !"+-.".contains(c)).unwrap_or(input.len());
    let starts_with_letter = input.starts_with(|c: char| c.is_ascii_alphabetic());
    if input.starts_with(':') {
        return Err(UrlError::MissingScheme(input.to_owned()));
    }
    if starts_with_letter && input[end..].starts_with(':') {
        return Ok((&input[..end], &input[end + 1..]));
    }
    let first_segment = input.split('/').next().unwrap_or("");
    if first_segment.contains(':') {
        return Err(UrlError::ColonInPath(input.to_owned()));
    }
    Ok(("", input))
}

/// Checks that `host` has no percent escapes, and that its port, if any, consists of digits.
fn check_authority(input: &str, host: &str) -> Result<(), UrlError> {
    if let Some(escape) = host.find('%') {
        let escape: String = host[escape..].chars().take(3).collect();
        return Err(UrlError::Escape(input.to_owned(), escape));
    }
    let port = match (host.starts_with('['), host.rfind(']')) {
        (true, None) => return Err(UrlError::UnclosedBracket(input.to_owned())),
        (true, Some(end)) => &host[end + 1..],
        // Split at the first colon. An IPv6 address has several and must be in brackets.
        (false, _) => host.find(':').map_or("", |at| &host[at..]),
    };
    let digits = port.strip_prefix(':').unwrap_or(port);
    if (port.is_empty() || port.starts_with(':')) && digits.bytes().all(|b| b.is_ascii_digit()) {
        Ok(())
    } else {
        Err(UrlError::Port(input.to_owned(), port.to_owned()))
    }
}

/// Splits `address` like Go's `net.SplitHostPort`, with the same error texts.
fn split_host_port(address: &str) -> Result<(&str, &str), UrlError> {
    let fail = |reason| Err(UrlError::Address(address.to_owned(), reason));
    let Some(colon) = address.rfind(':') else { return fail("missing port in address") };
    let host = match address.strip_prefix('[') {
        Some(inner) => match inner.find(']') {
            None => return fail("missing ']' in address"),
            Some(end) if end + 2 == colon => &inner[..end],
            Some(end) if end + 2 < colon => return fail("too many colons in address"),
            Some(_) => return fail("missing port in address"),
        },
        None => &address[..colon],
    };
    if !address.starts_with('[') && host.contains(':') {
        return fail("too many colons in address");
    }
    Ok((host, &address[colon + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_what_etcd_accepts() {
        // Each case lists the input, and then the expected text, address, host and port.
        for (input, text, address, host, port) in [
            ("http://127.0.0.1:2379", "http://127.0.0.1:2379", "127.0.0.1:2379", "127.0.0.1", "2379"),
            (" HTTPS://a.b:1 ", "https://a.b:1", "a.b:1", "a.b", "1"),
            ("http://[::1]:2379", "http://[::1]:2379", "[::1]:2379", "::1", "2379"),
            ("http://:2379", "http://:2379", ":2379", "", "2379"),
            ("http://u:p@a:1", "http://u:p@a:1", "a:1", "a", "1"),
            ("unix://etcd.unix:1", "unix://etcd.unix:1", "etcd.unix:1", "etcd.unix", "1"),
            ("unix:///tmp/x", "unix:///tmp/x", "/tmp/x", "", ""),
            ("unix:/tmp/x", "unix:/tmp/x", "/tmp/x", "", ""),
            ("UNIXS:/tmp/x:1", "unixs:/tmp/x:1", "/tmp/x:1", "", ""),
            ("unix:x", "unix:x", "x", "", ""),
            ("unixs://a/b:1", "unixs://a/b:1", "a/b:1", "", ""),
        ] {
            let url = Url::parse(input).unwrap();
            assert_eq!((url.as_str(), url.address(), url.host(), url.port()), (text, address, host, port));
        }
    }

    #[test]
    fn invalid_urls_are_rejected_with_etcd_errors() {
        for (input, error) in [
            ("foo", "URL scheme must be http, https, unix, or unixs: foo"),
            ("", "URL scheme must be http, https, unix, or unixs: "),
            ("localhost:2379", "URL scheme must be http, https, unix, or unixs: localhost:2379"),
            ("ftp://a:1", "URL scheme must be http, https, unix, or unixs: ftp://a:1"),
            ("http://a", "URL address does not have the form \"host:port\": http://a"),
            ("http://::1:2379", "parse \"http://::1:2379\": invalid port \"::1:2379\" after host"),
            ("http://[::1:2379", "parse \"http://[::1:2379\": missing ']' in host"),
            ("http://[::1]a:1", "parse \"http://[::1]a:1\": invalid port \"a:1\" after host"),
            ("http://%zz:1", "parse \"http://%zz:1\": invalid URL escape \"%zz\""),
            ("http://127.0.0.1:1/p", "URL must not contain a path: http://127.0.0.1:1/p"),
            ("http://127.0.0.1:1/", "URL must not contain a path: http://127.0.0.1:1/"),
            ("127.0.0.1:2379", "parse \"127.0.0.1:2379\": first path segment in URL cannot contain colon"),
            ("://a:1", "parse \"://a:1\": missing protocol scheme"),
            ("http://a:b", "parse \"http://a:b\": invalid port \":b\" after host"),
        ] {
            assert_eq!(Url::parse(input).map_err(|error| error.to_string()), Err(error.to_owned()));
        }
    }

    #[test]
    fn lists_are_sorted_and_unique() {
        let urls = Url::parse_list("http://b:1, http://a:1,http://b:1").unwrap();
        assert_eq!(join(&urls), "http://a:1,http://b:1");
    }

    #[test]
    fn listen_url_needs_an_ip_address() {
        for (input, error) in [
            ("http://localhost:1", None),
            ("http://0.0.0.0:1", None),
            ("http://[::]:1", None),
            ("unix://name:1", None),
            ("unix:/tmp/x", None),
            ("unix://", Some("expected a socket path in URL for binding (unix://)")),
            ("http://foo:1", Some("expected IP in URL for binding (http://foo:1)")),
            ("http://:2379", Some("expected IP in URL for binding (http://:2379)")),
        ] {
            assert_eq!(
                Url::parse(input).unwrap().check_bind().err().map(|error| error.to_string()).as_deref(),
                error
            );
        }
    }

    #[test]
    fn advertising_needs_a_host() {
        for (input, error) in [
            ("http://foo:1", None),
            ("unix://name:1", None),
            ("http://:2379", Some("unexpected empty host (http://:2379)")),
            ("unix:///tmp/x", None),
            ("unixs:/tmp/x", None),
            ("unix://name", None),
        ] {
            assert_eq!(
                Url::parse(input).unwrap().check_host().err().map(|error| error.to_string()).as_deref(),
                error
            );
        }
    }
}
