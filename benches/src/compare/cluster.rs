//! The `cluster` part: a cluster of three members that share one host and one disk.
//!
//! The scenarios send requests through the leader and through a follower, and then stop that follower. CPU time is the sum
//! over all members. The part `catch-up` measures the return of a member.

use std::error::Error;
use std::fs;
use std::path::Path;

use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::StartError;
use load::{LoadMode, Method, Plan, Target, run};

use crate::streams::{RenewalPlan, Renewals};

use super::contender::{Contender, ETCD_FLAGS};
use super::results::Results;
use super::scenario::{INITIAL_LOAD, Options, measure_usage};

const MEMBERS: usize = 3;

/// The member to which clients send their requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Endpoint {
    Leader,
    Follower,
    /// The leader, while one follower is stopped.
    LeaderWithFollowerDown,
}

/// A scenario's name, number of connections, load mode, request type and endpoint.
type Scenario = (&'static str, usize, LoadMode, Method, Endpoint);

/// The load of the constant-rate scenarios. A busy Kubernetes cluster writes at about this rate.
const CONSTANT_RATE: LoadMode = LoadMode::OpenLoop { rate: 2_000.0 };

const fn closed(streams: usize) -> LoadMode {
    LoadMode::ClosedLoop { streams }
}

/// The scenarios that stop a follower must come last, because it stays down.
const SCENARIOS: [Scenario; 13] = [
    ("3 members: put 10x100", 10, closed(100), Method::Put, Endpoint::Leader),
    ("3 members: put 10x10", 10, closed(10), Method::Put, Endpoint::Leader),
    ("3 members: put 1x1", 1, closed(1), Method::Put, Endpoint::Leader),
    ("3 members: put 10x100 through a follower", 10, closed(100), Method::Put, Endpoint::Follower),
    ("3 members: put 1x1 through a follower", 1, closed(1), Method::Put, Endpoint::Follower),
    ("3 members: put at 2000/s", 10, CONSTANT_RATE, Method::Put, Endpoint::Leader),
    ("3 members: get 10x100", 10, closed(100), Method::Get, Endpoint::Leader),
    ("3 members: get 1x1", 1, closed(1), Method::Get, Endpoint::Leader),
    ("3 members: get 10x100 through a follower", 10, closed(100), Method::Get, Endpoint::Follower),
    ("3 members: get 1x1 through a follower", 1, closed(1), Method::Get, Endpoint::Follower),
    (
        "3 members: put at 2000/s, one follower down",
        10,
        CONSTANT_RATE,
        Method::Put,
        Endpoint::LeaderWithFollowerDown,
    ),
    (
        "3 members: put 10x10, one follower down",
        10,
        closed(10),
        Method::Put,
        Endpoint::LeaderWithFollowerDown,
    ),
    ("3 members: put 1x1, one follower down", 1, closed(1), Method::Put, Endpoint::LeaderWithFollowerDown),
];

/// The name, the number of leases and the endpoint of each scenario of lease renewals. Each lease always has one renewal
/// in flight, and up to ten connections share the leases.
const RENEWALS: [(&str, usize, Endpoint); 4] = [
    ("3 members: lease renewal, 1 lease", 1, Endpoint::Leader),
    ("3 members: lease renewal, 1000 leases", 1_000, Endpoint::Leader),
    ("3 members: lease renewal, 1 lease through a follower", 1, Endpoint::Follower),
    ("3 members: lease renewal, 1000 leases through a follower", 1_000, Endpoint::Follower),
];

/// Starts and fills a cluster, and runs one round of the selected scenarios.
pub(super) fn run_cluster(
    contender: &Contender,
    options: &Options,
    round: usize,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let scratch = Scratch::new(&contender.binary.name)?;
    let mut cluster = start(contender, &scratch, MEMBERS)?;
    let leader = cluster.wait_leader()?;
    let follower = (leader + 1) % MEMBERS;
    let members = cluster.clients();
    let processes = processes(&mut cluster);
    let load =
        measure_usage(&processes, INITIAL_LOAD, || run(&members[leader].into(), &options.fill_plan()))?;
    results.add(&format!("3 members: {INITIAL_LOAD}"), load?);

    for (name, leases, endpoint) in RENEWALS.into_iter().filter(|(name, ..)| options.is_selected(name)) {
        let address = members[if endpoint == Endpoint::Follower { follower } else { leader }];
        let plan =
            RenewalPlan { leases, connections: leases.min(10), streams: 1, duration: options.duration };
        let renewals = Renewals::open(&address.into(), &plan)?;
        results.add_outcome(name, measure_usage(&processes, name, || renewals.run())?);
    }

    let mut is_follower_down = false;
    for (name, connections, mode, method, endpoint) in SCENARIOS {
        if !options.is_selected(name) {
            continue;
        }
        if endpoint == Endpoint::LeaderWithFollowerDown && !is_follower_down {
            is_follower_down = true;
            cluster.stop(follower)?;
        }
        let address = members[if endpoint == Endpoint::Follower { follower } else { leader }];
        let plan = Plan {
            workload: options.workload(method),
            connections,
            mode,
            duration: options.duration,
            requests: None,
            seed: round as u64,
        };
        let processes = self::processes(&mut cluster);
        results.add_outcome(name, measure_usage(&processes, name, || run(&address.into(), &plan))?);
    }
    Ok(())
}

/// Starts a cluster of `members` with their data directories in `scratch`.
pub(super) fn start(contender: &Contender, scratch: &Scratch, members: usize) -> Result<Cluster, StartError> {
    let mut binary = contender.binary.clone();
    binary.flags.extend(ETCD_FLAGS.map(str::to_owned));
    Cluster::start(&binary, Network::Loopback, scratch.path(), members)
}

/// Starts a cluster in `dir` whose members and clients use mutual TLS, and also returns the client port of its leader.
pub(super) fn start_with_tls(
    contender: &Contender,
    dir: &Path,
    members: usize,
) -> Result<(Cluster, Target), Box<dyn Error>> {
    let binary = contender.binary.clone().with_flags(&ETCD_FLAGS);
    let cluster = Cluster::start_with_tls(&binary, Network::Loopback, dir, members)?;
    let read = |name| fs::read(dir.join(name));
    let identity = (read("client.crt")?, read("client.key")?);
    let leader = Target::from(cluster.clients()[cluster.wait_leader()?]);
    Ok((cluster, leader.with_tls("localhost", &read("ca.crt")?, Some(identity))?))
}

/// Returns the process IDs of the running members.
pub(super) fn processes(cluster: &mut Cluster) -> Vec<u32> {
    let running = cluster.members().iter_mut().filter_map(|member| member.process());
    running.filter_map(|process| process.is_running().then(|| process.id())).collect()
}
