//! Whether two lists of peer URLs mean the same place, host names looked up: etcd's `netutil.URLStringsEqual`.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::{Duration, Instant};

use net::gocompat::url::{Scheme, Url};

/// How long names of other members may take to appear in the DNS, as in etcd: in a container they follow the process.
pub const LOOK_UP_MAX: Duration = Duration::from_secs(30);

/// Between two tries.
const LOOK_UP_PAUSE: Duration = Duration::from_secs(1);

/// Looks a host name up: its addresses, or why there are none.
pub type Resolve<'a> = &'a dyn Fn(&str) -> Result<Vec<IpAddr>, String>;

/// Whether both lists, each sorted, name the same addresses; on failure, where they differ.
pub fn same_addresses(advertised: &[Url], own: &[Url], resolve: Resolve<'_>) -> Result<(), String> {
    if advertised.len() != own.len() {
        return Err(format!("len([{}]) != len([{}])", quoted(advertised), quoted(own)));
    }
    if advertised == own {
        return Ok(());
    }
    let resolved = |urls: &[Url]| -> Result<Vec<String>, String> {
        let mut found = urls.iter().map(|url| resolved_text(url, resolve)).collect::<Result<Vec<_>, _>>()?;
        found.sort();
        Ok(found)
    };
    let (advertised, own) = (resolved(advertised)?, resolved(own)?);
    match advertised.iter().zip(&own).find(|(one, other)| one != other) {
        Some((one, other)) => Err(format!("resolved urls: {one:?} != {other:?}")),
        None => Ok(()),
    }
}

fn quoted(urls: &[Url]) -> String {
    urls.iter().map(|url| format!("{:?}", url.as_str())).collect::<Vec<_>>().join(" ")
}

/// The URL with its host looked up. `localhost` and sockets in the file system stay as they are, as in etcd.
fn resolved_text(url: &Url, resolve: Resolve<'_>) -> Result<String, String> {
    let (host, port) = (url.host(), url.port());
    let is_socket = matches!(url.scheme(), Scheme::Unix | Scheme::Unixs);
    if is_socket || host == "localhost" || host.parse::<IpAddr>().is_ok() {
        return Ok(url.to_string());
    }
    let address = address_of(host, port, resolve)
        .map_err(|why| format!("failed to resolve {:?} ({why})", url.as_str()))?;
    Ok(url.as_str().replacen(&format!("{host}:{port}"), &address.to_string(), 1))
}

/// Where a host and a port lead.
pub fn address_of(host: &str, port: &str, resolve: Resolve<'_>) -> Result<SocketAddr, String> {
    let address = match host.parse() {
        Ok(address) => address,
        Err(_) => *resolve(host)?.first().ok_or("no address")?,
    };
    Ok(SocketAddr::new(address, port.parse().unwrap_or(0)))
}

/// A [`Resolve`] that asks the system, again and again until `deadline`.
pub fn resolve_by_system(host: &str, deadline: Instant) -> Result<Vec<IpAddr>, String> {
    loop {
        match (host, 0).to_socket_addrs() {
            Ok(addresses) => return Ok(addresses.map(|address| address.ip()).collect()),
            Err(error) if Instant::now() + LOOK_UP_PAUSE > deadline => {
                return Err(format!("lookup {host}: {error}"));
            }
            Err(_) => std::thread::sleep(LOOK_UP_PAUSE),
        }
    }
}

/// The address this host has towards the world, for [`Host`](crate::config::Host): that of its default route.
///
/// Asks the routing table by a UDP socket that sends nothing; the address it is pointed at is one of
/// documentation.
pub fn default_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect("192.0.2.1:9").ok()?;
    socket
        .local_addr()
        .ok()
        .map(|address| address.ip())
        .filter(|ip| !ip.is_loopback() && !ip.is_unspecified())
}
