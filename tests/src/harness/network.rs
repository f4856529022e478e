//! Assigns addresses to cluster members and injects network faults between them.
//!
//! With [`Network::Bridge`], each member runs in its own network namespace and all are connected by a bridge,
//! so that traffic between any two members can be blocked in either direction. On the other networks,
//! members use ports on 127.0.0.1 and cannot be partitioned.
//!
//! The bridge is built inside a private namespace (see [`enter`]). The host's network is never changed, and
//! nothing is left behind.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use rustix::thread::UnshareFlags;

use crate::harness::relay::{self, Downlink, Silencer, TrafficLog};
use crate::harness::scratch::free_ports;

/// The address of the bridge itself, from which clients connect. Member N has host number N + 1.
pub const BRIDGE_IP: Ipv4Addr = host(254);
/// A MAC address that no interface on the bridge has. Packets sent to it are silently dropped.
const BLACKHOLE_MAC: &str = "02:00:00:00:00:fe";
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

/// Moves the calling thread into new network and mount namespaces, which have only a loopback interface. The
/// threads and processes that it starts from then on inherit them.
///
/// # Errors
///
/// Fails without root privileges, or if `mount` or `ip` is not installed.
pub fn enter() -> io::Result<()> {
    #[expect(
        deprecated,
        reason = "only unsharing the file descriptor table is unsound, and it stays shared"
    )]
    rustix::thread::unshare(UnshareFlags::NEWNET | UnshareFlags::NEWNS).map_err(|error| {
        io::Error::other(format!(
            "cannot create network and mount namespaces: {error}. Run the test as root."
        ))
    })?;
    // A new mount namespace would otherwise propagate its mounts to the host.
    run("mount", &["--make-rprivate", "/"])?;
    run("ip", &["link", "set", "lo", "up"])
}

/// The network that connects the members of a cluster.
#[derive(Clone, Debug)]
pub enum Network {
    /// One network namespace per member, connected by a bridge.
    Bridge,
    /// Ports on 127.0.0.1.
    Loopback,
    /// Ports on 127.0.0.1, with peer traffic delayed by this much in each direction.
    Delayed(Duration),
    /// Ports on 127.0.0.1, with the bytes that members send on their outgoing peer connections recorded.
    Recorded(TrafficLog),
    /// Ports on 127.0.0.1, where the member with this number receives its peer traffic over the link.
    Limited(usize, Downlink),
    /// Ports on 127.0.0.1, with peer traffic passing through proxies whose connections can be made silent.
    Proxied(Silencer),
    /// Ports on 127.0.0.1, where nothing listens at the peer URL of the member with this number. That member can
    /// dial the others, but they cannot dial it.
    OneWay(usize),
}

/// The addresses of one member.
#[derive(Clone, Debug)]
pub struct MemberAddrs {
    number: usize,
    /// The address that clients connect to.
    pub client: SocketAddr,
    /// The advertised peer address, which other members connect to.
    pub peer: SocketAddr,
    /// The address at which the member listens for peers. It differs from `peer` if a relay is in between.
    pub peer_listen: SocketAddr,
}

impl Network {
    /// Moves the calling thread into new namespaces with [`enter`], and creates the bridge in them.
    ///
    /// # Errors
    ///
    /// Fails without root privileges, or if a `mount` or `ip` command fails.
    pub fn bridge() -> io::Result<Network> {
        enter()?;
        // Named namespaces are files below /run. A private tmpfs keeps them apart from those of other
        // programs.
        run("mount", &["-t", "tmpfs", "none", "/run"])?;
        run("ip", &["link", "add", "hub", "type", "bridge"])?;
        run("ip", &["address", "add", &format!("{BRIDGE_IP}/24"), "dev", "hub"])?;
        run("ip", &["link", "set", "hub", "up"])?;
        Ok(Network::Bridge)
    }

    /// Allocates the addresses of a new member. `number` must be unique within the cluster.
    ///
    /// # Errors
    ///
    /// Fails if no ports are free, or if the relay or the namespace cannot be set up.
    pub fn allocate_addrs(&self, number: usize) -> io::Result<MemberAddrs> {
        match self {
            Network::Loopback
            | Network::Delayed(_)
            | Network::Recorded(_)
            | Network::Limited(..)
            | Network::Proxied(_)
            | Network::OneWay(_) => {
                let [client, peer_listen] =
                    free_ports()?.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
                let peer = match self {
                    Network::Delayed(one_way) => relay::open(peer_listen, *one_way, None)?,
                    Network::Recorded(traffic) => {
                        relay::open(peer_listen, Duration::ZERO, Some(traffic.clone()))?
                    }
                    Network::Limited(member, link) => {
                        relay::open_with_downlink(peer_listen, link.clone(), number == *member)?
                    }
                    Network::Proxied(silencer) => relay::open_with_silencer(peer_listen, silencer.clone())?,
                    Network::OneWay(member) if number == *member => {
                        (Ipv4Addr::LOCALHOST, free_ports::<1>()?[0]).into()
                    }
                    _ => peer_listen,
                };
                Ok(MemberAddrs { number, client, peer, peer_listen })
            }
            Network::Bridge => {
                let ip = host(number as u8 + 1);
                let (namespace, port) = (namespace(number), format!("port{number}"));
                run("ip", &["netns", "add", &namespace])?;
                run(
                    "ip",
                    &["link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &namespace],
                )?;
                run("ip", &["link", "set", &port, "master", "hub", "up"])?;
                run("ip", &["-n", &namespace, "address", "add", &format!("{ip}/24"), "dev", "eth0"])?;
                run("ip", &["-n", &namespace, "link", "set", "eth0", "up"])?;
                run("ip", &["-n", &namespace, "link", "set", "lo", "up"])?;
                let peer = (ip, PEER_PORT).into();
                Ok(MemberAddrs { number, client: (ip, CLIENT_PORT).into(), peer, peer_listen: peer })
            }
        }
    }

    /// Returns the command prefix that runs a program in the member's network namespace, if it has one.
    pub fn launcher(&self, addrs: &MemberAddrs) -> Vec<String> {
        match self {
            Network::Bridge => {
                vec!["nsenter".into(), format!("--net=/run/netns/{}", namespace(addrs.number))]
            }
            _ => Vec::new(),
        }
    }

    /// Drops all packets that `from` sends to `to`. The opposite direction is not affected.
    ///
    /// # Errors
    ///
    /// Fails if the `ip` command fails, as it does on any network other than [`Network::Bridge`].
    pub fn cut(&self, from: &MemberAddrs, to: &MemberAddrs) -> io::Result<()> {
        let to = to.peer.ip().to_string();
        let entry = ["neighbour", "replace", &to, "lladdr", BLACKHOLE_MAC, "dev", "eth0", "nud", "permanent"];
        run("ip", &[&["-n", &namespace(from.number)], &entry[..]].concat())
    }

    /// Resets the connections that `from` has opened to the peer port of `to`, if the kernel supports that.
    ///
    /// # Errors
    ///
    /// Fails if the `ss` command fails.
    pub fn reset(&self, from: &MemberAddrs, to: &MemberAddrs) -> io::Result<()> {
        run("ss", &["--net", &namespace(from.number), "--kill", "--tcp", "dst", &to.peer.to_string()])
    }

    /// Restores the traffic that [`Network::cut`] blocked.
    ///
    /// # Errors
    ///
    /// Fails if the `ip` command fails.
    pub fn heal(&self, from: &MemberAddrs, to: &MemberAddrs) -> io::Result<()> {
        let to = to.peer.ip().to_string();
        run("ip", &["-n", &namespace(from.number), "neighbour", "delete", &to, "dev", "eth0"])
    }
}

const fn host(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, number)
}

fn namespace(number: usize) -> String {
    format!("member{number}")
}

/// Runs `program` and waits for it to exit.
///
/// # Errors
///
/// Fails if the program cannot be started or exits with a failure. In the second case the error includes its
/// standard error output.
pub fn run(program: &str, args: &[&str]) -> io::Result<()> {
    let output = Command::new(program).args(args).output();
    let output = output.map_err(|error| io::Error::new(error.kind(), format!("{program}: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(io::Error::other(format!("{program} {}: {stderr}", args.join(" "))))
}
