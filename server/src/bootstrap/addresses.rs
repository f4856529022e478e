//! Host name resolution, and comparison of peer URLs after resolution (etcd's `netutil.URLStringsEqual`).

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use net::gocompat::url::{Scheme, Url};

use super::error::{AddressError, LookupError};

/// How long to keep retrying host names that do not resolve, as in etcd. In a container environment, a DNS
/// record may appear only after the process has started.
pub(super) const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The delay between two attempts to resolve a name.
const RESOLVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A function that resolves a host name to its IP addresses.
pub(super) type Resolve<'a> = &'a dyn Fn(&str) -> Result<Vec<IpAddr>, LookupError>;

/// Checks that two sorted lists of URLs refer to the same addresses. Host names are resolved only if the
/// lists differ as text.
pub(super) fn same_addresses(left: &[Url], right: &[Url], resolve: Resolve<'_>) -> Result<(), AddressError> {
    if left.len() != right.len() {
        return Err(AddressError::DifferentLength(quoted(left), quoted(right)));
    }
    if left == right {
        return Ok(());
    }
    let resolved = |urls: &[Url]| -> Result<Vec<String>, AddressError> {
        let mut found = urls.iter().map(|url| resolved_text(url, resolve)).collect::<Result<Vec<_>, _>>()?;
        found.sort();
        Ok(found)
    };
    let (left, right) = (resolved(left)?, resolved(right)?);
    match left.iter().zip(&right).find(|(one, other)| one != other) {
        Some((one, other)) => Err(AddressError::DifferentAddress(one.clone(), other.clone())),
        None => Ok(()),
    }
}

fn quoted(urls: &[Url]) -> String {
    urls.iter().map(|url| format!("{:?}", url.as_str())).collect::<Vec<_>>().join(" ")
}

/// Returns `url` with its host name replaced by an IP address. As in etcd, `localhost` and Unix sockets are
/// left unchanged.
fn resolved_text(url: &Url, resolve: Resolve<'_>) -> Result<String, AddressError> {
    let (host, port) = (url.host(), url.port());
    let is_socket = matches!(url.scheme(), Scheme::Unix | Scheme::Unixs);
    if is_socket || host == "localhost" || host.parse::<IpAddr>().is_ok() {
        return Ok(url.to_string());
    }
    let address = address_of(host, port, resolve)
        .map_err(|error| AddressError::Unresolved { url: url.to_string(), error })?;
    Ok(url.as_str().replacen(&format!("{host}:{port}"), &address.to_string(), 1))
}

/// Returns the first socket address of `host`, which is a name or an IP address.
pub(super) fn address_of(host: &str, port: &str, resolve: Resolve<'_>) -> Result<SocketAddr, LookupError> {
    let address = match host.parse() {
        Ok(address) => address,
        Err(_) => *resolve(host)?.first().ok_or(LookupError::NoAddress)?,
    };
    Ok(SocketAddr::new(address, port.parse().unwrap_or(0)))
}

/// Resolves `host` with the system resolver, retrying once a second until `deadline`.
pub(super) fn resolve_with_system(host: &str, deadline: Instant) -> Result<Vec<IpAddr>, LookupError> {
    loop {
        match (host, 0).to_socket_addrs() {
            Ok(addresses) => return Ok(addresses.map(|address| address.ip()).collect()),
            Err(error) if Instant::now() + RESOLVE_RETRY_INTERVAL > deadline => {
                return Err(LookupError::new(host, error));
            }
            Err(_) => std::thread::sleep(RESOLVE_RETRY_INTERVAL),
        }
    }
}

/// Checks that the system resolver finds `address`, which has the form `host:port`, within `limit`. A lookup
/// that takes longer is left to end by itself.
pub(super) fn check_resolves(address: &str, limit: Duration) -> io::Result<()> {
    let ((sender, receiver), name) = (mpsc::channel(), address.to_owned());
    let lookup = move || drop(sender.send(name.to_socket_addrs().map(drop)));
    if std::thread::Builder::new().name("lookup".to_owned()).spawn(lookup).is_err() {
        // The request can still look the name up, only without a limit.
        return Ok(());
    }
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, format!("DNS lookup of {address} timed out"));
    receiver.recv_timeout(limit).map_err(timed_out)?
}

/// Returns the source address of this host's default route, for [`HostInfo`](crate::config::HostInfo).
/// Returns `None` if there is no such route.
///
/// The kernel selects the address when a UDP socket is connected. No packet is sent, and the destination is
/// an address reserved for documentation.
pub fn default_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect("192.0.2.1:9").ok()?;
    socket
        .local_addr()
        .ok()
        .map(|address| address.ip())
        .filter(|ip| !ip.is_loopback() && !ip.is_unspecified())
}
