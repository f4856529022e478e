//! The address of one server, and whether it is reached over TLS.

use net::gocompat::url::{Scheme, Url};

/// A server that the client can connect to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// `host:port` for TCP, or the path of a Unix socket.
    pub address: String,
    /// Whether connections use TLS.
    pub is_secure: bool,
    /// Whether `address` is the path of a Unix socket.
    pub is_unix: bool,
}

impl Endpoint {
    /// Parses `host:port`, with or without the scheme `http` or `https`, or a socket path with the scheme `unix`
    /// or `unixs`.
    ///
    /// As in etcd's client, the scheme decides whether TLS is used. Without a scheme, `secure_by_default`
    /// decides. A user name and password before the host are dropped, so that no error message shows them. The
    /// address is not validated until a connection is opened.
    pub fn parse(text: &str, secure_by_default: bool) -> Endpoint {
        let (address, is_secure, is_unix) = match text.split_once("://") {
            Some(("http", address)) => (address.trim_end_matches('/'), false, false),
            Some(("https", address)) => (address.trim_end_matches('/'), true, false),
            Some(("unix", address)) => (address, false, true),
            Some(("unixs", address)) => (address, true, true),
            _ => (text, secure_by_default, false),
        };
        let address = address.rsplit_once('@').filter(|_| !is_unix).map_or(address, |(_, address)| address);
        Endpoint { address: address.to_owned(), is_secure, is_unix }
    }

    /// Returns the host name or IP address, without the port and without the brackets of an IPv6 address.
    /// The result is empty for a socket path that does not have the form `host:port`.
    pub fn host(&self) -> &str {
        self.address.rsplit_once(':').map_or("", |(host, _port)| host.trim_matches(['[', ']']))
    }

    /// Returns the value of the HTTP `Host` header, which HTTP/2 calls `:authority`.
    pub(crate) fn authority(&self) -> &str {
        if self.host().is_empty() { "localhost" } else { &self.address }
    }
}

impl std::fmt::Display for Endpoint {
    /// Formats the endpoint as a URL that [`Endpoint::parse`] accepts.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (scheme, secure) =
            (if self.is_unix { "unix" } else { "http" }, if self.is_secure { "s" } else { "" });
        write!(f, "{scheme}{secure}://{}", self.address)
    }
}

impl From<&Url> for Endpoint {
    fn from(url: &Url) -> Endpoint {
        Endpoint {
            address: url.address().to_owned(),
            is_secure: url.scheme().is_secure(),
            is_unix: matches!(url.scheme(), Scheme::Unix | Scheme::Unixs),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheme_overrides_the_tls_default() {
        for (text, secure_by_default, is_secure) in [
            ("http://a:1", true, false),
            ("https://a:1", false, true),
            ("a:1", true, true),
            ("a:1", false, false),
        ] {
            let expected = Endpoint { address: "a:1".into(), is_secure, is_unix: false };
            assert_eq!(Endpoint::parse(text, secure_by_default), expected, "{text}");
        }
    }

    #[test]
    fn credentials_are_not_part_of_an_address() {
        for (text, address) in [("http://u:p@a:1", "a:1"), ("u:p@q@a:1", "a:1"), ("unix://@a", "@a")] {
            assert_eq!(Endpoint::parse(text, false).address, address);
        }
    }

    #[test]
    fn host_and_authority_are_derived_from_the_url() {
        for (url, host, authority, is_unix) in [
            ("https://[::1]:2380", "::1", "[::1]:2380", false),
            ("unix://localhost:2380", "localhost", "localhost:2380", true),
            ("unix:///run/etcd.sock", "", "localhost", true),
        ] {
            let endpoint = Endpoint::from(&Url::parse(url).unwrap());
            assert_eq!((endpoint.host(), endpoint.authority(), endpoint.is_unix), (host, authority, is_unix));
        }
    }
}
