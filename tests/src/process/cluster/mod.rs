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
pub mod disk;
mod faults;
mod load;
mod porcupine;
mod watchers;

use std::collections::BTreeSet;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

use crate::differential::build::{del_range, op, range, txn};
use crate::harness::client::Client;
use crate::harness::cluster::Cluster;
use crate::harness::network::Network;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::random::Random;
use crate::harness::scratch::Scratch;
use crate::harness::server::Binary;

use checker::{Judged, Past};
use clocks::Clocks;
use disk::Disk;
use faults::{BULK, FAULTS, Fault, Means, OWNER};
use load::{Account, Call, Load};
use porcupine::Search;
use watchers::Watchers;

use super::targets::Targets;
use super::{Failure, Verdict, ensure, monotonic_ns};

const MEMBERS: usize = 3;
/// Keeps the Raft log short, so that a follower that was down needs a Raft snapshot to catch up.
const FLAGS: [&str; 2] = ["--snapshot-count=500", "--snapshot-catchup-entries=100"];
/// The duration of the load before each fault.
const BEFORE: Duration = Duration::from_millis(500);
/// The duration of the load after each fault has been repaired.
const AFTER: Duration = Duration::from_millis(500);
/// The default election timeout, which is the same as etcd's.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The target for the longest gap between acknowledged writes in a round. An idle machine is far below it.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The options of a cluster check.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// The minimum duration of the check. Each selected fault is injected at least once, even if this is
    /// zero.
    pub time: Duration,
    /// Seeds the load, and the choice of faults after each kind has run once.
    pub seed: u64,
    /// Whether the failover time after a leader kill has a timing target.
    pub judges_time: bool,
    /// Whether one retry must be enough for every call during routine operations. etcd does not guarantee
    /// that.
    pub judges_routine: bool,
}

/// Builds the Porcupine checker if Go is installed.
///
/// Call this before entering the network namespaces: the build may download modules, and the namespaces have
/// no external connectivity.
///
/// # Errors
///
/// Fails if Go is installed but the build fails.
pub fn prepare() -> io::Result<()> {
    Search::build().map(drop)
}

/// Runs the check on `network`, which must be a bridge for network faults to be possible.
///
/// `only` is a comma-separated list that selects the faults whose names contain one of its items.
///
/// # Errors
///
/// Fails if the cluster does not recover from a fault or violates an invariant. The data directories and logs
/// of the members are kept.
pub fn run(
    binary: &Binary,
    network: Network,
    only: Option<&str>,
    size: Size,
    targets: &mut Targets,
) -> Verdict {
    let mut scratch = Scratch::new("cluster")?;
    let mut check = Check::start(binary, network, &scratch)?;
    let result = check.rounds(only, size, targets);
    if result.is_err() {
        for member in check.cluster.members() {
            std::fs::write(scratch.path().join(format!("{}.log", member.name)), member.log().join("\n"))?;
        }
        println!("cluster: data and logs kept in {}", scratch.keep().display());
    }
    result
}

/// The state of a run. `cluster` is declared first, so that the processes are killed before their disk is
/// unmounted.
struct Check {
    cluster: Cluster,
    means: Means,
    past: Past,
    search: Option<Search>,
    /// The number of rounds in which Porcupine timed out.
    undecided: u64,
    judged: Judged,
    events: usize,
    resumed: u64,
    /// The fault and the longest gap between acknowledged writes of each round.
    silences: Vec<(Fault, Duration)>,
}

impl Check {
    fn start(binary: &Binary, network: Network, scratch: &Scratch) -> Result<Check, Failure> {
        let disk = match network.can_cut().then(|| Disk::mount(&scratch.path().join(OWNER))) {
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
        let search = Search::build()?;
        if search.is_none() {
            println!("cluster: skipping Porcupine, which needs Go (https://go.dev/dl)");
        }
        Ok(Check {
            cluster,
            means: Means { disk, clocks: Clocks::find(scratch.path()) },
            past: Past::default(),
            search,
            undecided: 0,
            judged: Judged::default(),
            events: 0,
            resumed: 0,
            silences: Vec::new(),
        })
    }

    fn rounds(&mut self, only: Option<&str>, size: Size, targets: &mut Targets) -> Verdict {
        let chosen = |fault: &&Fault| match only {
            Some(only) => only.split(',').any(|part| fault.name().contains(part)),
            None => !fault.is_long() || !size.time.is_zero(),
        };
        let (faults, left_out): (Vec<Fault>, Vec<Fault>) =
            FAULTS.iter().filter(chosen).partition(|fault| self.can(**fault));
        for fault in left_out {
            println!(
                "cluster: skipping '{}', which needs privileges, kernel support or libfaketime",
                fault.name()
            );
        }
        ensure(!faults.is_empty(), || format!("no available fault matches {only:?}"))?;
        let mut random = Random::new(size.seed);
        let begun = Instant::now();
        let mut rounds = 0;
        while rounds < faults.len() || begun.elapsed() < size.time {
            let fault = faults.get(rounds).copied().unwrap_or_else(|| *random.pick(&faults));
            let at = begun.elapsed().as_secs();
            let strict = size.judges_routine && fault.is_routine();
            self.round(fault, size.seed << 32 | rounds as u64, random.percent(50), strict)
                .map_err(|failure| with(failure, &format!("round {rounds}, {}", fault.name())))?;
            let (_, silence) = self.silences.last().expect("each round records a write gap");
            println!("cluster: {at:5} s  {:30} {:6} ms without writes", fault.name(), silence.as_millis());
            rounds += 1;
        }
        let median = self.median(Fault::KillLeader);
        let longest = self.silences.iter().map(|(_, silence)| *silence).max().unwrap_or_default();
        targets.at_most("longest write gap", longest, SILENCE_MAX);
        if let Some(median) = median.filter(|_| size.judges_time) {
            targets.at_most("median write gap after a leader kill", median, ELECTION_TIMEOUT * 3 / 2);
        }
        let Judged { answered, unanswered, applied } = self.judged;
        Ok(format!(
            "{rounds} faults, {answered} completed calls, {unanswered} indeterminate writes \
             ({applied} applied), all linearizable{}; {} events on every watcher, {} streams resumed{}",
            match (&self.search, self.undecided) {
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
    fn can(&self, fault: Fault) -> bool {
        let slow = || self.means.disk.as_ref().is_some_and(Disk::can_slow);
        !(fault.cuts() && !self.cluster.network().can_cut()
            || fault.needs_disk() && self.means.disk.is_none()
            || fault == Fault::WrongClocks && self.means.clocks.is_none()
            || fault == Fault::SlowLeader && !slow())
    }

    /// Returns the median write gap of the rounds with the fault `of`, if there were any.
    fn median(&self, of: Fault) -> Option<Duration> {
        let silences = self.silences.iter().filter(|(fault, _)| *fault == of);
        let mut silences: Vec<Duration> = silences.map(|(_, silence)| *silence).collect();
        silences.sort_unstable();
        silences.get(silences.len() / 2).copied()
    }

    /// Injects one fault under load and verifies the results. If `strict` is set, no call may fail twice in a
    /// row.
    fn round(&mut self, fault: Fault, number: u64, compacts: bool, strict: bool) -> Result<(), Failure> {
        let members = self.cluster.clients();
        let watchers = Watchers::start(&members, self.past.revision);
        let load = Load::start(members, &fault.manners(), number);
        // Compact away the bulk values of earlier rounds before a disk fault, because an incoming Raft
        // snapshot needs as much free space as the store itself.
        if (compacts || fault.needs_disk()) && self.past.revision > 1 {
            // Only revisions that have been verified are compacted, so the outcome does not matter.
            let leader = self.cluster.wait_leader()?;
            let _ = Client::open(self.cluster.clients()[leader])?.compact(self.past.revision, false)?;
        }
        thread::sleep(BEFORE);
        let begun = monotonic_ns();
        fault.happen(&mut self.cluster, &mut self.means, &load)?;
        self.cluster.wait_applied(0)?;
        thread::sleep(AFTER);
        let accounts = load.stop();
        let silence = silence(&accounts, begun);
        self.silences.push((fault, silence));
        let calls = calls_of(accounts, strict)?;
        self.judge(watchers, calls)
    }

    /// Waits until the members agree, and verifies the calls and watch events against their history.
    fn judge(&mut self, watchers: Watchers, calls: Vec<Call>) -> Result<(), Failure> {
        let leader = self.cluster.wait_leader()?;
        let members = self.cluster.clients();
        let (newest, elsewhere) = clear_bulk(&mut Client::open(members[leader])?)?;
        self.cluster.wait_applied(newest)?;
        let heard = watchers.stop(newest)?;
        let history = watchers::history(members[leader], self.past.revision, newest)?;
        for (at, &member) in members.iter().enumerate() {
            let other = watchers::history(member, self.past.revision, newest)?;
            ensure(other == history, || {
                format!("the history of member {at} differs from the leader's: {}", differ(&other, &history))
            })?;
        }
        let hashes = members.iter().map(|&member| hash(member, newest)).collect::<Result<Vec<_>, _>>()?;
        ensure(hashes.iter().all(|hash| *hash == hashes[0]), || {
            format!("hashes differ at {newest}: {hashes:?}")
        })?;
        for (at, heard) in heard.iter().enumerate() {
            ensure(heard.history == history, || {
                format!(
                    "the events of watcher {at} differ from the history: {}",
                    differ(&heard.history, &history)
                )
            })?;
            self.resumed += heard.resumed;
        }
        self.events += history.values().map(Vec::len).sum::<usize>();
        let state = self.past.state().clone();
        let judged = self.past.judge(&history, newest, &elsewhere, &calls).map_err(Failure::Wrong)?;
        self.judged += judged;
        if let Some(search) = &self.search {
            let found = search.judge(&state, &history, &calls);
            let decided = found.map_err(|error| Failure::Wrong(format!("porcupine: {error}")))?;
            self.undecided += u64::from(!decided);
        }
        Ok(())
    }
}

fn with(failure: Failure, at: &str) -> Failure {
    match failure {
        Failure::Wrong(text) => Failure::Wrong(format!("{at}: {text}")),
        Failure::Broken(error) => Failure::Wrong(format!("{at}: {error}")),
    }
}

/// Returns the longest time without an acknowledged write since `started`, a `CLOCK_MONOTONIC` time in
/// nanoseconds.
fn silence(accounts: &[Account], begun: u64) -> Duration {
    let calls = accounts.iter().flat_map(|account| &account.calls);
    let writes = calls.filter(|call| {
        !call.ask.changes().is_empty() && call.told.as_ref().is_some_and(|told| told.succeeded)
    });
    let ends = writes.map(|call| call.ended).filter(|ended| *ended > begun);
    let mut ends: Vec<u64> = ends.chain([begun, monotonic_ns()]).collect();
    ends.sort_unstable();
    Duration::from_nanos(ends.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0))
}

/// Returns the calls of all clients. Fails if a client got an error that no fault explains or, if `strict` is
/// set, two errors in a row.
fn calls_of(accounts: Vec<Account>, strict: bool) -> Result<Vec<Call>, Failure> {
    let mut calls = Vec::new();
    for Account { calls: more, failed_twice, wrong } in accounts {
        if let Some(wrong) = wrong {
            return Err(Failure::Wrong(wrong));
        }
        ensure(failed_twice.is_empty() || !strict, || {
            format!("calls failed again when they were retried: {failed_twice:?}")
        })?;
        calls.extend(more);
    }
    Ok(calls)
}

/// Deletes the values that were written to fill a disk. Returns the current revision, and the revisions that
/// wrote or deleted those values.
fn clear_bulk(client: &mut Client) -> Result<(i64, BTreeSet<i64>), Failure> {
    let end = [&BULK.as_bytes()[..BULK.len() - 1], b"0"].concat();
    let list = pb::RangeRequest { keys_only: true, ..range(BULK, end.clone()) };
    let request = txn([], [op(list), op(del_range(BULK, end))], []);
    let answer =
        client.txn(&request)?.map_err(|status| Failure::Wrong(format!("{request:?}: {status:?}")))?;
    let newest = answer.header.map_or(0, |header| header.revision);
    let listed = answer.responses.into_iter().find_map(|response| match response.response {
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
fn hash(member: std::net::SocketAddr, revision: i64) -> Result<(u32, i64, i64), Failure> {
    let answer = Client::open(member)?.hash_kv(revision)?;
    let answer = answer.map_err(|status| Failure::Wrong(format!("HashKV at {revision}: {status:?}")))?;
    Ok((answer.hash, answer.compact_revision, answer.hash_revision))
}

/// Describes the first revision at which two histories differ.
fn differ(one: &checker::History, other: &checker::History) -> String {
    let revisions: BTreeSet<&i64> = one.keys().chain(other.keys()).collect();
    let found = revisions.into_iter().find(|revision| one.get(revision) != other.get(revision));
    found.map_or_else(String::new, |revision| {
        format!("revision {revision} is {:?}, should be {:?}", one.get(revision), other.get(revision))
    })
}
