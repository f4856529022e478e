//! Three members on one host and one disk, against three of etcd's. CPU time is that of all three together.

use std::error::Error;
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::StartError;
use load::{Method, Pace, Plan, Workload, run};

use super::contender::{Contender, FLAGS};
use super::results::Results;
use super::scenario::{LOAD, Options, beside, counted};

const MEMBERS: usize = 3;
/// How often a member that catches up is asked how far it is.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// Whom clients ask.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Through {
    Leader,
    Follower,
    /// The leader, while one of the others is not there.
    LeaderOfTwo,
}

/// Name, connections, pace, call, member.
type Scenario = (&'static str, usize, Pace, Method, Through);

/// What a busy Kubernetes cluster writes in a second.
const RATE: f64 = 2_000.0;
const STEADY: Pace = Pace::Open { rate: RATE };

const fn closed(streams: usize) -> Pace {
    Pace::Closed { streams }
}

/// What reports call steady puts: with all members, without one, and while that one comes back.
pub(super) const WITH_ALL: &str = "3 members: put at 2000/s";
pub(super) const WITHOUT_ONE: &str = "3 members: put at 2000/s, a follower away";
pub(super) const ONE_RETURNS: &str = "3 members: put at 2000/s, it returns";

/// Those without all members come last.
const SCENARIOS: [Scenario; 13] = [
    ("3 members: put 10x100", 10, closed(100), Method::Put, Through::Leader),
    ("3 members: put 10x10", 10, closed(10), Method::Put, Through::Leader),
    ("3 members: put 1x1", 1, closed(1), Method::Put, Through::Leader),
    ("3 members: put 10x100 through a follower", 10, closed(100), Method::Put, Through::Follower),
    ("3 members: put 1x1 through a follower", 1, closed(1), Method::Put, Through::Follower),
    (WITH_ALL, 10, STEADY, Method::Put, Through::Leader),
    ("3 members: get 10x100", 10, closed(100), Method::Get, Through::Leader),
    ("3 members: get 1x1", 1, closed(1), Method::Get, Through::Leader),
    ("3 members: get 10x100 through a follower", 10, closed(100), Method::Get, Through::Follower),
    ("3 members: get 1x1 through a follower", 1, closed(1), Method::Get, Through::Follower),
    (WITHOUT_ONE, 10, STEADY, Method::Put, Through::LeaderOfTwo),
    ("3 members: put 10x10, a follower away", 10, closed(10), Method::Put, Through::LeaderOfTwo),
    ("3 members: put 1x1, a follower away", 1, closed(1), Method::Put, Through::LeaderOfTwo),
];

/// What reports call the return of the follower that was away.
pub(super) const CATCH_UP: &str = "3 members: catching up";
/// It may take so long.
const CATCH_UP_MAX: Duration = Duration::from_secs(600);
/// What it has missed are values as long as pods are.
const MISSED_VALUE_LEN: usize = 8_000;
/// Until the others have written down what they were given.
const REST: Duration = Duration::from_secs(2);

/// One cluster's life.
pub fn run_cluster(
    contender: &Contender,
    options: &Options,
    round: usize,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let scratch = Scratch::new(&contender.binary.name)?;
    let mut cluster = start(contender, &scratch)?;
    let leader = cluster.wait_leader()?;
    let follower = (leader + 1) % MEMBERS;
    let members = cluster.clients();
    let processes = processes(&mut cluster);
    let load = counted(&processes, LOAD, || run(&members[leader].into(), &options.filling()))?;
    results.add(&format!("3 members: {LOAD}"), load?);

    let mut is_away = false;
    for (name, connections, pace, method, through) in SCENARIOS {
        if !options.is_chosen(name) {
            continue;
        }
        if through == Through::LeaderOfTwo && !is_away {
            is_away = true;
            cluster.stop(follower)?;
        }
        let address = members[if through == Through::Follower { follower } else { leader }];
        let plan = Plan {
            workload: options.workload(method),
            connections,
            pace,
            duration: options.duration,
            requests: None,
            seed: round as u64,
        };
        let processes = self::processes(&mut cluster);
        results.take(name, counted(&processes, name, || run(&address.into(), &plan))?);
    }
    if !is_away {
        return Ok(());
    }
    let target = members[leader].into();
    let keys = options.missed_mb * 1_000_000 / MISSED_VALUE_LEN as u64;
    let workload = Workload { method: Method::Put, prefix: "missed/", keys, value_len: MISSED_VALUE_LEN };
    counted(&[], CATCH_UP, || run(&target, &Plan { workload, pace: closed(10), ..options.puts(keys) }))??;
    let missed = revision(&cluster, leader)?;
    thread::sleep(REST);
    cluster.launch(follower)?;
    let processes = self::processes(&mut cluster);
    let follows = || catch_up(&cluster, follower, missed);
    let (steady, caught_up) = beside(&processes, ONE_RETURNS, &target, options.steady(RATE, 0), follows)?;
    let took = caught_up.map_err(|error| format!("{}: {error}", contender.binary.name))?;
    results.note(CATCH_UP, "s", took.as_secs_f64());
    results.take(ONE_RETURNS, steady);
    Ok(())
}

/// Three members, with their data in `scratch`.
pub(super) fn start(contender: &Contender, scratch: &Scratch) -> Result<Cluster, StartError> {
    let mut binary = contender.binary.clone();
    binary.flags.extend(FLAGS.map(str::to_owned));
    Cluster::start(&binary, Network::Loopback, scratch.path(), MEMBERS)
}

/// Waits until a member has everything up to `revision`.
fn catch_up(cluster: &Cluster, member: usize, revision: i64) -> Result<Duration, &'static str> {
    let begun = Instant::now();
    while self::revision(cluster, member).unwrap_or(0) < revision {
        if begun.elapsed() > CATCH_UP_MAX {
            return Err("a follower does not catch up");
        }
        thread::sleep(LOOK_AGAIN);
    }
    Ok(begun.elapsed())
}

/// Those that run.
fn processes(cluster: &mut Cluster) -> Vec<u32> {
    let running = cluster.members().iter_mut().filter_map(|member| member.process());
    running.filter_map(|process| process.is_running().then(|| process.id())).collect()
}

/// How far a member is.
fn revision(cluster: &Cluster, at: usize) -> Result<i64, &'static str> {
    let header = cluster.status(at).and_then(|status| status.header);
    header.map(|header| header.revision).ok_or("a member does not tell its revision")
}
