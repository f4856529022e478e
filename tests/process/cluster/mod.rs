//! Injects faults into a cluster of three server processes and checks that it stays linearizable.
//!
//! The check runs in rounds. In each round, clients (`load`) and watchers (`watchers`) use all members while
//! one fault (`faults`) is injected and repaired. Afterwards, all members must report the same history and
//! hash, every watcher must have received exactly that history, and the clients' calls must be linearizable.
//! Two independent checkers verify linearizability: `checker` uses the revisions in the responses, and
//! `porcupine` searches for a valid order without them.
//!
//! Each member runs in its own network namespace if the process has the privileges for that. Faults that need
//! a dedicated [`disk`] or wrong `clocks` are skipped if the host cannot provide them.

mod checker;
mod clocks;
mod faults;
mod load;
mod porcupine;
pub mod switch;
pub mod upgrade;
mod watchers;

use std::collections::BTreeSet;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{del_range, op, range, txn};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;

use checker::{CallStats, Checker};
use clocks::Clocks;
use disk::Disk;
use faults::{BULK_PREFIX, DISK_OWNER, FAULTS, Fault, FaultTools};
use load::{Call, ClientRecord, Load};
use porcupine::Porcupine;
use watchers::Watchers;

use super::targets::Targets;
use super::{CheckResult, Failure, ensure, monotonic_ns};

const MEMBERS: usize = 3;
/// Keeps the Raft log short, so that a follower that was down needs a Raft snapshot to catch up.
const FLAGS: [&str; 2] = ["--kontiki-checkpoint-entries=500", "--snapshot-catchup-entries=100"];
/// The duration of the load before each fault.
const LOAD_BEFORE_FAULT: Duration = Duration::from_millis(500);
/// The duration of the load after each fault has been repaired.
const LOAD_AFTER_FAULT: Duration = Duration::from_millis(500);
/// The default election timeout, which is the same as etcd's.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The target for the longest gap between acknowledged writes in a round. An idle machine is far below it.
const WRITE_GAP_TARGET: Duration = Duration::from_secs(10);

/// The options of a cluster check.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The minimum duration of the check. Each selected fault is injected at least once, even if this is
    /// zero.
    pub duration: Duration,
    /// Seeds the load, and the choice of faults after each kind has run once.
    pub seed: u64,
    /// Whether the failover time after a leader kill has a timing target.
    pub has_failover_target: bool,
    /// Whether one retry must be enough for every call during routine operations. etcd does not guarantee
    /// that.
    pub limits_retries: bool,
}

/// Builds the Porcupine checker if Go is installed.
///
/// Call this before entering the network namespaces: the build may download modules, and the namespaces have
/// no external connectivity.
pub fn prepare() -> io::Result<()> {
    Porcupine::build().map(drop)
}

/// Runs the check on `network`, which must be a bridge for network faults to be possible.
///
/// `only` is a comma-separated list that selects the faults whose names contain one of its items.
pub fn run(
    binary: &Binary,
    network: Network,
    only: Option<&str>,
    options: Options,
    targets: &mut Targets,
) -> CheckResult {
    let mut scratch = Scratch::new("cluster")?;
    let mut check = Check::start(binary, network, &scratch)?;
    let result = check.run_rounds(only, options, targets);
    if result.is_err() {
        check.keep_logs("cluster", &mut scratch)?;
    }
    result
}

/// The state of a run. `cluster` is declared first, so that the processes are killed before their disk is
/// unmounted.
struct Check {
    cluster: Cluster,
    tools: FaultTools,
    checker: Checker,
    porcupine: Option<Porcupine>,
    /// The number of rounds in which Porcupine timed out.
    undecided: u64,
    stats: CallStats,
    events: usize,
    resumed: u64,
    /// The fault and the longest gap between acknowledged writes of each round.
    write_gaps: Vec<(Fault, Duration)>,
}

impl Check {
    fn start(binary: &Binary, network: Network, scratch: &Scratch) -> Result<Check> {
        let disk = match network.can_cut().then(|| Disk::mount(&scratch.path().join(DISK_OWNER))) {
            Some(Ok(disk)) => Some(disk),
            Some(Err(error)) => {
                println!("cluster: cannot create a dedicated disk: {error}");
                None
            }
            None => None,
        };
        let mut binary = binary.clone();
        binary.flags.extend(FLAGS.map(str::to_owned));
        let cluster = Cluster::start(&binary, network, scratch.path(), MEMBERS)?;
        Check::new(cluster, FaultTools { disk, clocks: Clocks::find(scratch.path()) })
    }

    fn new(cluster: Cluster, tools: FaultTools) -> Result<Check> {
        let porcupine = Porcupine::build()?;
        if porcupine.is_none() {
            println!("cluster: skipping Porcupine, which needs Go (https://go.dev/dl)");
        }
        Ok(Check {
            cluster,
            tools,
            checker: Checker::default(),
            porcupine,
            undecided: 0,
            stats: CallStats::default(),
            events: 0,
            resumed: 0,
            write_gaps: Vec::new(),
        })
    }

    /// Keeps `scratch` after the check `name` has failed, and saves the log of each member in it.
    fn keep_logs(&mut self, name: &str, scratch: &mut Scratch) -> io::Result<()> {
        for member in self.cluster.members() {
            std::fs::write(scratch.path().join(format!("{}.log", member.name)), member.log().join("\n"))?;
        }
        println!("{name}: data and logs kept in {}", scratch.keep().display());
        Ok(())
    }

    fn run_rounds(&mut self, only: Option<&str>, options: Options, targets: &mut Targets) -> CheckResult {
        let chosen = |fault: &&Fault| match only {
            Some(only) => only.split(',').any(|part| fault.name().contains(part)),
            None => !fault.is_long() || !options.duration.is_zero(),
        };
        let (faults, skipped): (Vec<Fault>, Vec<Fault>) =
            FAULTS.iter().filter(chosen).partition(|fault| self.supports(**fault));
        for fault in skipped {
            println!(
                "cluster: skipping '{}', which needs privileges, kernel support or libfaketime",
                fault.name()
            );
        }
        assert!(!faults.is_empty(), "no available fault matches {only:?}");
        let mut random = Random::new(options.seed);
        let started = Instant::now();
        let mut rounds = 0;
        while rounds < faults.len() || started.elapsed() < options.duration {
            let fault = faults.get(rounds).copied().unwrap_or_else(|| *random.pick(&faults));
            let at = started.elapsed().as_secs();
            let strict = options.limits_retries && fault.is_routine();
            self.run_round(fault, options.seed << 32 | rounds as u64, random.percent(50), strict)
                .map_err(|failure| add_context(failure, &format!("round {rounds}, {}", fault.name())))?;
            let (_, write_gap) = self.write_gaps.last().expect("each round records a write gap");
            println!("cluster: {at:5} s  {:30} {:6} ms without writes", fault.name(), write_gap.as_millis());
            rounds += 1;
        }
        let median = self.median_write_gap(Fault::KillLeader);
        let longest = self.write_gaps.iter().map(|(_, write_gap)| *write_gap).max().unwrap_or_default();
        targets.at_most("longest write gap", longest, WRITE_GAP_TARGET);
        if let Some(median) = median.filter(|_| options.has_failover_target) {
            targets.at_most("median write gap after a leader kill", median, ELECTION_TIMEOUT * 3 / 2);
        }
        let CallStats { completed, indeterminate, applied } = self.stats;
        Ok(format!(
            "{rounds} faults, {completed} completed calls, {indeterminate} indeterminate writes \
             ({applied} applied), all linearizable{}; {} events on every watcher, {} streams resumed{}",
            match (&self.porcupine, self.undecided) {
                (None, _) => String::new(),
                (Some(_), 0) => ", confirmed by Porcupine".to_owned(),
                (Some(_), rounds) => format!(", Porcupine timed out in {rounds} rounds"),
            },
            self.events,
            self.resumed,
            median.map_or_else(String::new, |median| {
                format!("; median write gap after a leader kill {} ms", median.as_millis())
            })
        ))
    }

    /// Returns whether this host provides everything that `fault` needs.
    fn supports(&self, fault: Fault) -> bool {
        let slow = || self.tools.disk.as_ref().is_some_and(Disk::can_slow);
        !(fault.needs_partitions() && !self.cluster.network().can_cut()
            || fault.needs_disk() && self.tools.disk.is_none()
            || fault == Fault::WrongClocks && self.tools.clocks.is_none()
            || fault == Fault::SlowLeaderDisk && !slow())
    }

    /// Returns the median write gap of the rounds with the fault `of`, if there were any.
    fn median_write_gap(&self, of: Fault) -> Option<Duration> {
        let write_gaps = self.write_gaps.iter().filter(|(fault, _)| *fault == of);
        let mut write_gaps: Vec<Duration> = write_gaps.map(|(_, write_gap)| *write_gap).collect();
        write_gaps.sort_unstable();
        write_gaps.get(write_gaps.len() / 2).copied()
    }

    /// Injects one fault under load and verifies the results. If `strict` is set, no call may fail twice in a
    /// row.
    fn run_round(&mut self, fault: Fault, number: u64, compacts: bool, strict: bool) -> Result<()> {
        let members = self.cluster.clients();
        let watchers = Watchers::start(&members, self.checker.revision);
        let load = Load::start(members, &fault.retry_policies(), number);
        // Compact away the bulk values of earlier rounds before a disk fault, because an incoming Raft
        // snapshot needs as much free space as the store itself.
        if (compacts || fault.needs_disk()) && self.checker.revision > 1 {
            // Only revisions that have been verified are compacted, so the outcome does not matter.
            let leader = self.cluster.wait_leader()?;
            let _ = Client::open(self.cluster.clients()[leader])?.compact(self.checker.revision, false)?;
        }
        thread::sleep(LOAD_BEFORE_FAULT);
        let started = monotonic_ns();
        fault.inject(&mut self.cluster, &mut self.tools, &load)?;
        self.cluster.wait_applied(0)?;
        thread::sleep(LOAD_AFTER_FAULT);
        let records = load.stop();
        let write_gap = longest_write_gap(&records, started);
        self.write_gaps.push((fault, write_gap));
        let calls = collect_calls(records, strict)?;
        self.verify(watchers, calls)
    }

    /// Waits until the members agree, and verifies the calls and watch events against their history.
    fn verify(&mut self, watchers: Watchers, calls: Vec<Call>) -> Result<()> {
        let leader = self.cluster.wait_leader()?;
        let members = self.cluster.clients();
        let (newest, bulk_revisions) = clear_bulk(&mut Client::open(members[leader])?)?;
        self.cluster.wait_applied(newest)?;
        let received = watchers.stop(newest)?;
        let history = watchers::history(members[leader], self.checker.revision, newest)?;
        for (at, &member) in members.iter().enumerate() {
            let other = watchers::history(member, self.checker.revision, newest)?;
            assert!(
                other == history,
                "the history of member {at} differs from the leader's: {}",
                first_difference(&other, &history)
            );
        }
        let hashes = members.iter().map(|&member| hash(member, newest)).collect::<Result<Vec<_>, _>>()?;
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "hashes differ at {newest}: {hashes:?}");
        for (at, received) in received.iter().enumerate() {
            assert!(
                received.history == history,
                "the events of watcher {at} differ from the history: {}",
                first_difference(&received.history, &history)
            );
            self.resumed += received.resumed;
        }
        self.events += history.values().map(Vec::len).sum::<usize>();
        let state = self.checker.state().clone();
        let stats =
            self.checker.verify(&history, newest, &bulk_revisions, &calls).map_err(Failure::Violation)?;
        self.stats += stats;
        if let Some(porcupine) = &self.porcupine {
            let found = porcupine.verify(&state, &history, &calls);
            let decided = found.map_err(|error| Failure::Violation(format!("porcupine: {error}")))?;
            self.undecided += u64::from(!decided);
        }
        Ok(())
    }
}

fn add_context(failure: Failure, at: &str) -> Failure {
    match failure {
        Failure::Violation(text) => Failure::Violation(format!("{at}: {text}")),
        Failure::Inconclusive(error) => Failure::Violation(format!("{at}: {error}")),
    }
}

/// Returns the longest time without an acknowledged write since `started`, a `CLOCK_MONOTONIC` time in
/// nanoseconds.
fn longest_write_gap(records: &[ClientRecord], started: u64) -> Duration {
    let calls = records.iter().flat_map(|record| &record.calls);
    let writes = calls.filter(|call| {
        !call.operation.changes().is_empty() && call.outcome.as_ref().is_some_and(|outcome| outcome.succeeded)
    });
    let ends = writes.map(|call| call.ended).filter(|ended| *ended > started);
    let mut ends: Vec<u64> = ends.chain([started, monotonic_ns()]).collect();
    ends.sort_unstable();
    Duration::from_nanos(ends.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0))
}

/// Returns the calls of all clients. Fails if a client got an error that no fault explains or, if `strict` is
/// set, two errors in a row.
fn collect_calls(records: Vec<ClientRecord>, strict: bool) -> Result<Vec<Call>> {
    let mut calls = Vec::new();
    for ClientRecord { calls: client_calls, failed_twice, unexpected_error: error } in records {
        if let Some(error) = error {
            return Err(Failure::Violation(error));
        }
        assert!(
            failed_twice.is_empty() || !strict,
            "calls failed again when they were retried: {failed_twice:?}"
        );
        calls.extend(client_calls);
    }
    Ok(calls)
}

/// Deletes the values that were written to fill a disk. Returns the current revision, and the revisions that
/// wrote or deleted those values.
fn clear_bulk(client: &mut Client) -> Result<(i64, BTreeSet<i64>)> {
    let end = [&BULK_PREFIX.as_bytes()[..BULK_PREFIX.len() - 1], b"0"].concat();
    let list = pb::RangeRequest { keys_only: true, ..range(BULK_PREFIX, end.clone()) };
    let request = txn([], [op(list), op(del_range(BULK_PREFIX, end))], []);
    let reply =
        client.txn(&request)?.map_err(|status| Failure::Violation(format!("{request:?}: {status:?}")))?;
    let newest = reply.header.map_or(0, |header| header.revision);
    let listed = reply.responses.into_iter().find_map(|response| match response.response {
        Some(pb::response_op::Response::ResponseRange(range)) => Some(range.kvs),
        _ => None,
    });
    let mut revisions: BTreeSet<i64> = listed.iter().flatten().map(|kv| kv.mod_revision).collect();
    if !revisions.is_empty() {
        revisions.insert(newest);
    }
    Ok((newest, revisions))
}

/// Returns a member's hash, compaction revision and hashed revision at `revision`.
fn hash(member: std::net::SocketAddr, revision: i64) -> Result<(u32, i64, i64)> {
    let reply = Client::open(member)?.hash_kv(revision)?;
    let reply = reply.map_err(|status| Failure::Violation(format!("HashKV at {revision}: {status:?}")))?;
    Ok((reply.hash, reply.compact_revision, reply.hash_revision))
}

/// Describes the first revision at which two histories differ.
fn first_difference(one: &checker::History, other: &checker::History) -> String {
    let revisions: BTreeSet<&i64> = one.keys().chain(other.keys()).collect();
    let found = revisions.into_iter().find(|revision| one.get(revision) != other.get(revision));
    found.map_or_else(String::new, |revision| {
        format!("revision {revision} is {:?}, should be {:?}", one.get(revision), other.get(revision))
    })
}
