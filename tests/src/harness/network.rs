//! Where the members of a cluster listen: each in a network namespace of its own, all joined by a bridge, so that the
//! way between any two can be cut in either direction. Whoever may not make namespaces gets ports of 127.0.0.1, which
//! nothing can be cut between.
//!
//! Everything is made inside a namespace that this program enters by starting itself anew (`enter`): the host's
//! network is not touched, and nothing is left behind.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use crate::harness::relay::{self, Tape};
use crate::harness::scratch::free_ports;

/// Clients are this host of the bridge's network; member N is host N + 1.
const HUB: u8 = 254;
/// Nobody on the bridge has this address, so what is sent to it is lost without a word.
const NOBODY: &str = "02:00:00:00:00:fe";
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

/// Becomes this program again, with `args`, in namespaces of its own for networks and mounts. Returns only to say why it
/// could not.
pub fn enter(args: &[String]) -> io::Error {
    let this = match std::env::current_exe() {
        Ok(this) => this,
        Err(error) => return error,
    };
    // Asked first: unshare says on standard error what it may not do, and ends.
    match run("unshare", &["--net", "--mount", "ip", "link", "set", "lo", "up"]) {
        Ok(()) => Command::new("unshare").args(["--net", "--mount"]).arg(this).args(args).exec(),
        Err(error) => error,
    }
}

/// What joins the members.
#[derive(Clone, Debug)]
pub enum Network {
    /// The bridge; its members' places are namespaces.
    Bridge,
    /// 127.0.0.1.
    Loopback,
    /// The same, but what members say to each other arrives so much later.
    Apart(Duration),
    /// The same, but what they say is kept.
    Overheard(Tape),
}

/// Where a member listens.
#[derive(Clone, Debug)]
pub struct Place {
    number: usize,
    /// Where clients reach it.
    pub client: SocketAddr,
    /// Where members do.
    pub peer: SocketAddr,
    /// Where it listens for them: behind `peer` if something is in between.
    pub listens: SocketAddr,
}

impl Network {
    /// Makes the bridge. Only for a program that has [`enter`]ed.
    pub fn bridge() -> io::Result<Network> {
        // Names of namespaces are files there; here they are nobody else's.
        run("mount", &["-t", "tmpfs", "none", "/run"])?;
        run("ip", &["link", "set", "lo", "up"])?;
        run("ip", &["link", "add", "hub", "type", "bridge"])?;
        run("ip", &["address", "add", &format!("{}/24", host(HUB)), "dev", "hub"])?;
        run("ip", &["link", "set", "hub", "up"])?;
        Ok(Network::Bridge)
    }

    /// Whether ways can be cut.
    pub fn can_cut(&self) -> bool {
        matches!(self, Network::Bridge)
    }

    /// A new place; `number` is no other one's.
    pub fn place(&self, number: usize) -> io::Result<Place> {
        match self {
            Network::Loopback | Network::Apart(_) | Network::Overheard(_) => {
                let [client, listens] =
                    free_ports()?.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
                let peer = match self {
                    Network::Apart(one_way) => relay::open(listens, *one_way, None)?,
                    Network::Overheard(tape) => relay::open(listens, Duration::ZERO, Some(tape.clone()))?,
                    _ => listens,
                };
                Ok(Place { number, client, peer, listens })
            }
            Network::Bridge => {
                let ip = host(number as u8 + 1);
                let (space, port) = (space(number), format!("port{number}"));
                run("ip", &["netns", "add", &space])?;
                run("ip", &["link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &space])?;
                run("ip", &["link", "set", &port, "master", "hub", "up"])?;
                run("ip", &["-n", &space, "address", "add", &format!("{ip}/24"), "dev", "eth0"])?;
                run("ip", &["-n", &space, "link", "set", "eth0", "up"])?;
                run("ip", &["-n", &space, "link", "set", "lo", "up"])?;
                let peer = (ip, PEER_PORT).into();
                Ok(Place { number, client: (ip, CLIENT_PORT).into(), peer, listens: peer })
            }
        }
    }

    /// The words before a command line that is to run at `place`.
    pub fn launcher(&self, place: &Place) -> Vec<String> {
        match self {
            Network::Loopback | Network::Apart(_) | Network::Overheard(_) => Vec::new(),
            Network::Bridge => vec!["nsenter".into(), format!("--net=/run/netns/{}", space(place.number))],
        }
    }

    /// From now on nothing that `from` sends reaches `to`. The other direction is another call.
    pub fn cut(&self, from: &Place, to: &Place) -> io::Result<()> {
        let to = to.peer.ip().to_string();
        let entry = ["neighbour", "replace", &to, "lladdr", NOBODY, "dev", "eth0", "nud", "permanent"];
        run("ip", &[&["-n", &space(from.number)], &entry[..]].concat())
    }

    /// Ends the connections that `from` has made to `to`, if the kernel can.
    pub fn reset(&self, from: &Place, to: &Place) -> io::Result<()> {
        run("ss", &["--net", &space(from.number), "--kill", "--tcp", "dst", &to.peer.to_string()])
    }

    /// Undoes [`Network::cut`].
    pub fn join(&self, from: &Place, to: &Place) -> io::Result<()> {
        let to = to.peer.ip().to_string();
        run("ip", &["-n", &space(from.number), "neighbour", "delete", &to, "dev", "eth0"])
    }
}

fn host(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, number)
}

fn space(number: usize) -> String {
    format!("member{number}")
}

/// Runs a tool to its end. Errors: what it said.
pub fn run(program: &str, args: &[&str]) -> io::Result<()> {
    let output = Command::new(program).args(args).output();
    let output = output.map_err(|error| io::Error::new(error.kind(), format!("{program}: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(io::Error::other(format!("{program} {}: {said}", args.join(" "))))
}
