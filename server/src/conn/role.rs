//! The services that a listener offers to connections with and without TLS.

use net::gocompat::url::Url;
use service::http::endpoints::Port;

/// Whether the connections to a listener use TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Schemes {
    /// The listener has an `http` or `unix` URL.
    Plain,
    /// The listener has an `https` or `unixs` URL.
    Tls,
    /// The listener has URLs of both kinds, and the first byte of a connection shows whether it uses TLS.
    Both,
}

impl Schemes {
    /// Returns the value for a listener that has only `url`.
    pub(crate) fn of(url: &Url) -> Schemes {
        if url.scheme().is_secure() { Schemes::Tls } else { Schemes::Plain }
    }
}

/// The schemes of a listener, and the endpoints and access rules for each of them.
pub(crate) struct ListenerRole {
    pub(super) schemes: Schemes,
    pub(super) plain: Port,
    pub(super) tls: Port,
}

impl ListenerRole {
    /// Creates the role. `port` says what a connection is served, given whether it uses TLS.
    pub(crate) fn new(schemes: Schemes, port: impl Fn(bool) -> Port) -> ListenerRole {
        ListenerRole { schemes, plain: port(false), tls: port(true) }
    }

    /// Returns whether the listener serves clients, rather than peers or metrics.
    pub(super) fn is_for_clients(&self) -> bool {
        matches!(self.plain, Port::Client(..))
    }
}
