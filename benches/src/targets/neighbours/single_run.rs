//! One run of a row against one server, in a network of its own.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use kontiki_tests::harness::bulk::LARGE_QUOTA;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::{self, Network};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use super::row::{Row, Setting};
use crate::targets::go_program::GoProgram;

pub(super) const CLIENTS: GoProgram =
    GoProgram { name: "neighbours", package: "./neighbours", module_file: "go.mod" };

/// The queueing discipline at each end of the slow link. It drops packets that would wait for more than 100 ms.
const SLOW_LINK: &str = "tbf rate 4mbit burst 16kb latency 100ms";
/// The two ends of the link without a limit.
const WRITER_IP: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 254);
const SERVER_IP: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 1);

/// The figures of one kind of call.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) name: String,
    /// The longest wait, which is zero for the two entries that report errors of the load and of the connections.
    pub(super) longest_wait: Duration,
    pub(super) first_error: Option<String>,
}

/// Everything that one run yields.
#[derive(Debug)]
pub(super) struct Outcome {
    /// The traffic of the load and the modest calls, in both directions together.
    pub(super) bits_per_second: f64,
    pub(super) has_lost_lease: bool,
    /// The calls, which have the same order in every run.
    pub(super) calls: Vec<Call>,
}

impl Outcome {
    /// Parses the output of [`CLIENTS`].
    pub(super) fn parse(text: &str) -> Result<Outcome> {
        let mut lines = text.lines();
        let (rate, has_lost_lease) =
            lines.next().and_then(|line| line.split_once('\t')).context("the clients printed no figures")?;
        let mut calls = Vec::new();
        for line in lines {
            let [name, micros, error] = line.split('\t').collect::<Vec<_>>()[..] else {
                bail!("the clients printed a malformed line: {line}");
            };
            calls.push(Call {
                name: name.to_owned(),
                longest_wait: Duration::from_micros(micros.parse()?),
                first_error: (!error.is_empty()).then(|| error.to_owned()),
            });
        }
        Ok(Outcome { bits_per_second: rate.parse()?, has_lost_lease: has_lost_lease.parse()?, calls })
    }
}

/// Measures `row` once on a new member. The calling thread stays in new namespaces.
pub(super) fn run(binary: &Binary, row: Row) -> Result<Outcome> {
    let has_tls = row.setting == Setting::Tls;
    let is_slow = row.setting != Setting::Loopback;
    let mut binary = binary.clone().with_flags(&[LARGE_QUOTA]);
    let network = if is_slow {
        let scheme = if has_tls { "https" } else { "http" };
        binary.flags.push(format!("--listen-client-urls={scheme}://0.0.0.0:2379"));
        Network::bridge()?
    } else {
        network::enter()?;
        Network::Loopback
    };
    let scratch = Scratch::new("neighbours")?;
    let start = if has_tls { Cluster::start_with_tls } else { Cluster::start };
    let cluster = start(&binary, network, scratch.path(), 1)?;
    let endpoint = cluster.clients()[0];
    let direct_endpoint = if is_slow { set_up_links(endpoint.port())? } else { endpoint };

    let mut flags = vec![
        format!("-endpoint={endpoint}"),
        format!("-direct-endpoint={direct_endpoint}"),
        format!("-two-connections={}", row.setting == Setting::TwoConnections),
        format!("-load={}", row.load.name),
        format!("-callers={}", row.load.callers),
        format!("-duration={:?}", row.setting.duration()),
    ];
    if has_tls {
        flags.push(format!("-certificates={}", scratch.path().display()));
    }
    Outcome::parse(&CLIENTS.run(&[], &flags, row.setting.duration() + HANG_TIMEOUT)?)
}

/// Limits the link between the bridge and its only member, and adds a second link without a limit. Returns the address
/// of the member's `port` on the second link.
fn set_up_links(port: u16) -> Result<SocketAddr> {
    let script = format!(
        "tc qdisc add dev port0 root {SLOW_LINK}
         tc -n member0 qdisc add dev eth0 root {SLOW_LINK}
         ip link add direct type veth peer name eth1 netns member0
         ip address add {WRITER_IP}/24 dev direct
         ip link set direct up
         ip -n member0 address add {SERVER_IP}/24 dev eth1
         ip -n member0 link set eth1 up"
    );
    network::run("sh", &["-ec", &script])?;
    Ok((SERVER_IP, port).into())
}
