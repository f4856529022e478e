//! The `cluster` part: a cluster of three members that share one host and one disk.
//!
//! The scenarios send requests through the leader and through a follower, then stop that follower, and
//! finally measure how long it takes to catch up. CPU time is the sum over all members.

use std::error::Error;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::StartError;
use load::{LoadMode, Method, Plan, Target, Workload, run};

use crate::streams::{RenewalPlan, Renewals};

use super::contender::{Contender, ETCD_FLAGS};
use super::results::Results;
use super::scenario::{INITIAL_LOAD, Options, measure_during, measure_usage};

const MEMBERS: usize = 3;
/// How often the revision of a follower is polled while it catches up.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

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

/// Puts per second in the constant-rate scenarios. A busy Kubernetes cluster writes at about this rate.
const RATE: f64 = 2_000.0;
const CONSTANT_RATE: LoadMode = LoadMode::OpenLoop { rate: RATE };

const fn closed(streams: usize) -> LoadMode {
    LoadMode::ClosedLoop { streams }
}

/// The names of the constant-rate scenarios: with all members up, with one follower down, and while that
/// follower catches up.
const ALL_MEMBERS_UP: &str = "3 members: put at 2000/s";
const FOLLOWER_DOWN: &str = "3 members: put at 2000/s, one follower down";
const FOLLOWER_CATCHING_UP: &str = "3 members: put at 2000/s, follower catching up";

/// The scenarios that stop a follower must come last, because it stays down.
const SCENARIOS: [Scenario; 13] = [
    ("3 members: put 10x100", 10, closed(100), Method::Put, Endpoint::Leader),
    ("3 members: put 10x10", 10, closed(10), Method::Put, Endpoint::Leader),
    ("3 members: put 1x1", 1, closed(1), Method::Put, Endpoint::Leader),
    ("3 members: put 10x100 through a follower", 10, closed(100), Method::Put, Endpoint::Follower),
    ("3 members: put 1x1 through a follower", 1, closed(1), Method::Put, Endpoint::Follower),
    (ALL_MEMBERS_UP, 10, CONSTANT_RATE, Method::Put, Endpoint::Leader),
    ("3 members: get 10x100", 10, closed(100), Method::Get, Endpoint::Leader),
    ("3 members: get 1x1", 1, closed(1), Method::Get, Endpoint::Leader),
    ("3 members: get 10x100 through a follower", 10, closed(100), Method::Get, Endpoint::Follower),
    ("3 members: get 1x1 through a follower", 1, closed(1), Method::Get, Endpoint::Follower),
    (FOLLOWER_DOWN, 10, CONSTANT_RATE, Method::Put, Endpoint::LeaderWithFollowerDown),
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

/// The name of the time that the restarted follower needs to catch up.
const CATCH_UP: &str = "3 members: follower catch-up time";
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);
/// The size of the values that are written while the follower is down. It is typical of a Kubernetes pod.
const MISSED_VALUE_LEN: usize = 8_000;
/// The pause before the follower restarts, in which the other members finish writing to disk.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Starts and fills a cluster, and runs one round of the selected scenarios. If one of them stops a follower,
/// the catch-up of that follower is measured as well.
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
    if !is_follower_down {
        return Ok(());
    }
    let target = members[leader].into();
    let keys = options.catch_up_mb * 1_000_000 / MISSED_VALUE_LEN as u64;
    let workload = Workload { method: Method::Put, prefix: "missed/", keys, value_len: MISSED_VALUE_LEN };
    measure_usage(&[], CATCH_UP, || {
        run(&target, &Plan { workload, mode: closed(10), ..options.put_plan(keys) })
    })??;
    let leader_revision = revision(&cluster, leader)?;
    thread::sleep(SETTLE_TIME);
    cluster.launch(follower)?;
    let processes = self::processes(&mut cluster);
    let wait_for_follower = || catch_up(&cluster, follower, leader_revision);
    let (outcome, caught_up) = measure_during(
        &processes,
        FOLLOWER_CATCHING_UP,
        &target,
        options.constant_rate_plan(RATE, 0),
        wait_for_follower,
    )?;
    let took = caught_up.map_err(|error| format!("{}: {error}", contender.binary.name))?;
    results.add_value(CATCH_UP, "s", took.as_secs_f64());
    results.add_outcome(FOLLOWER_CATCHING_UP, outcome);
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

/// Waits until `member` has reached `revision`, and returns how long that took.
fn catch_up(cluster: &Cluster, member: usize, revision: i64) -> Result<Duration, &'static str> {
    let started = Instant::now();
    while self::revision(cluster, member).unwrap_or(0) < revision {
        if started.elapsed() > CATCH_UP_TIMEOUT {
            return Err("the restarted follower did not catch up before the timeout");
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(started.elapsed())
}

/// Returns the process IDs of the running members.
pub(super) fn processes(cluster: &mut Cluster) -> Vec<u32> {
    let running = cluster.members().iter_mut().filter_map(|member| member.process());
    running.filter_map(|process| process.is_running().then(|| process.id())).collect()
}

/// Returns the current revision of a member.
fn revision(cluster: &Cluster, member: usize) -> Result<i64, &'static str> {
    let header = cluster.status(member).and_then(|status| status.header);
    header.map(|header| header.revision).ok_or("cannot read the revision of a member: its Status call failed")
}
