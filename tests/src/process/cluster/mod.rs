//! Three members as processes, each on a network of its own, under load and under every kind of trouble: what clients were
//! told must be linearizable, watchers must be told everything, and all members must hold the same.
//!
//! It goes in rounds. A round has clients and watchers at work on all members, and one fault. After it the members must
//! agree within a time; then the round's accounts are judged by the history that each member tells.

/// What happens to members.
mod faults;

// A disk that can be full, slow, or broken.
pub mod disk;

// Clocks that are wrong.
mod clocks;

/// Clients, and what they were told.
mod load;

/// Watchers, and what they were told.
mod watchers;

/// Whether that can have happened.
mod checker;

/// Whether porcupine thinks so too.
mod search;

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
use search::Search;
use watchers::Watchers;

use super::{Failure, Verdict, ensure, monotonic_ns};

const MEMBERS: usize = 3;
/// Followers that were away must be sent the store, not only the log.
const FLAGS: [&str; 2] = ["--snapshot-count=500", "--snapshot-catchup-entries=100"];
/// Load before a fault.
const BEFORE: Duration = Duration::from_millis(500);
/// Load after it.
const AFTER: Duration = Duration::from_millis(500);
/// What etcd's default is.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// So long a cluster may write nothing although a majority is well. The figure of a quiet machine is far below.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// How much.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// Faults go on for so long, and all kinds come at least once.
    pub time: Duration,
    /// Chooses the faults after the first of each kind.
    pub seed: u64,
    /// Whether the median time without writes after the leader's death is judged.
    pub judges_time: bool,
    /// Whether users may not notice what operators do all the time; etcd's sometimes do.
    pub judges_routine: bool,
}

/// Builds the second judge, which may have to be fetched: members that can be cut off from each other are in a network without
/// a way out.
pub fn prepare() -> io::Result<()> {
    Search::build().map(drop)
}

/// Runs it; `network` is a bridge if the program has entered namespaces of its own.
pub fn run(binary: &Binary, network: Network, only: Option<&str>, size: Size) -> Verdict {
    let mut scratch = Scratch::new("cluster")?;
    let mut check = Check::start(binary, network, &scratch)?;
    let result = check.rounds(only, size);
    if result.is_err() {
        for member in check.cluster.members() {
            std::fs::write(scratch.path().join(format!("{}.log", member.name)), member.log().join("\n"))?;
        }
        println!("cluster: data and logs kept in {}", scratch.keep().display());
    }
    result
}

/// Fields are dropped in order: processes end before their disk goes.
struct Check {
    cluster: Cluster,
    means: Means,
    past: Past,
    search: Option<Search>,
    /// Rounds that porcupine did not get done with.
    undecided: u64,
    judged: Judged,
    events: usize,
    resumed: u64,
    /// Times without writes by fault.
    silences: Vec<(Fault, Duration)>,
}

impl Check {
    fn start(binary: &Binary, network: Network, scratch: &Scratch) -> Result<Check, Failure> {
        let disk = match network.can_cut().then(|| Disk::mount(&scratch.path().join(OWNER))) {
            Some(Ok(disk)) => Some(disk),
            Some(Err(error)) => {
                println!("cluster: no member has a disk of its own: {error}");
                None
            }
            None => None,
        };
        let mut binary = binary.clone();
        binary.flags.extend(FLAGS.map(str::to_owned));
        let cluster = Cluster::start(&binary, network, scratch.path(), MEMBERS)?;
        let search = Search::build()?;
        if search.is_none() {
            println!("cluster: histories are not shown to porcupine, which needs Go (https://go.dev/dl)");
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

    fn rounds(&mut self, only: Option<&str>, size: Size) -> Verdict {
        let chosen = |fault: &&Fault| match only {
            Some(only) => only.split(',').any(|part| fault.name().contains(part)),
            None => !fault.is_long() || !size.time.is_zero(),
        };
        let (faults, left_out): (Vec<Fault>, Vec<Fault>) =
            FAULTS.iter().filter(chosen).partition(|fault| self.can(**fault));
        for fault in left_out {
            println!("cluster: left out, for want of rights, kernel or libfaketime: {}", fault.name());
        }
        ensure(!faults.is_empty(), || format!("no fault is called {only:?}"))?;
        let mut random = Random::new(size.seed);
        let begun = Instant::now();
        let mut rounds = 0;
        while rounds < faults.len() || begun.elapsed() < size.time {
            let fault = faults.get(rounds).copied().unwrap_or_else(|| *random.pick(&faults));
            let at = begun.elapsed().as_secs();
            let strict = size.judges_routine && fault.is_routine();
            self.round(fault, size.seed << 32 | rounds as u64, random.percent(50), strict)
                .map_err(|failure| with(failure, &format!("round {rounds}, {}", fault.name())))?;
            let (_, silence) = self.silences.last().expect("a round adds one");
            println!("cluster: {at:5} s  {:30} {:6} ms without writes", fault.name(), silence.as_millis());
            rounds += 1;
        }
        let median = self.median(Fault::KillLeader);
        let late = median.is_some_and(|median| median > ELECTION_TIMEOUT * 3 / 2);
        ensure(!(size.judges_time && late), || {
            format!("after the leader was killed nothing was written for {median:?} in the middle")
        })?;
        let Judged { answered, unanswered, applied } = self.judged;
        Ok(format!(
            "{rounds} faults, {answered} answers, {unanswered} writes without one ({applied} applied), all linearizable{}; \
             {} events on every watcher, {} streams taken up again{}",
            match (&self.search, self.undecided) {
                (None, _) => String::new(),
                (Some(_), 0) => ", porcupine says so too".to_owned(),
                (Some(_), rounds) => format!(", porcupine was not done with {rounds} rounds"),
            },
            self.events,
            self.resumed,
            median.map_or_else(String::new, |median| {
                format!(
                    "; {} ms without writes when the leader was killed, in the middle",
                    median.as_millis()
                )
            })
        ))
    }

    fn can(&self, fault: Fault) -> bool {
        let slow = || self.means.disk.as_ref().is_some_and(Disk::can_slow);
        !(fault.cuts() && !self.cluster.network().can_cut()
            || fault.needs_disk() && self.means.disk.is_none()
            || fault == Fault::WrongClocks && self.means.clocks.is_none()
            || fault == Fault::SlowLeader && !slow())
    }

    fn median(&self, of: Fault) -> Option<Duration> {
        let silences = self.silences.iter().filter(|(fault, _)| *fault == of);
        let mut silences: Vec<Duration> = silences.map(|(_, silence)| *silence).collect();
        silences.sort_unstable();
        silences.get(silences.len() / 2).copied()
    }

    fn round(&mut self, fault: Fault, number: u64, compacts: bool, strict: bool) -> Result<(), Failure> {
        let members = self.cluster.clients();
        let watchers = Watchers::start(&members, self.past.revision);
        let load = Load::start(members, &fault.manners(), number);
        // The values that fill disks must go before a disk is filled again: a state on its way needs as much room as the store.
        if (compacts || fault.needs_disk()) && self.past.revision > 1 {
            // What the past has judged may go; an answer that is late changes nothing.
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
        ensure(silence < SILENCE_MAX, || format!("nothing was written for {silence:?}"))?;
        self.judge(watchers, calls)
    }

    /// Waits until the members agree, and compares all that was told with what they hold.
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
                format!("member {at} has another history: {}", differ(&other, &history))
            })?;
        }
        let hashes = members.iter().map(|&member| hash(member, newest)).collect::<Result<Vec<_>, _>>()?;
        ensure(hashes.iter().all(|hash| *hash == hashes[0]), || format!("hashes at {newest}: {hashes:?}"))?;
        for (at, heard) in heard.iter().enumerate() {
            ensure(heard.history == history, || {
                format!("watcher {at} was not told what happened: {}", differ(&heard.history, &history))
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

/// The longest time without an acknowledged write since `begun`.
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

/// All calls, if no answer was one that no fault explains; if `strict`, none may have failed when it was tried again.
fn calls_of(accounts: Vec<Account>, strict: bool) -> Result<Vec<Call>, Failure> {
    let mut calls = Vec::new();
    for Account { calls: more, failed_twice, wrong } in accounts {
        if let Some(wrong) = wrong {
            return Err(Failure::Wrong(wrong));
        }
        ensure(failed_twice.is_empty() || !strict, || {
            format!("calls failed that were tried twice: {failed_twice:?}")
        })?;
        calls.extend(more);
    }
    Ok(calls)
}

/// Takes away what filled the disks. The newest revision then, and those of these keys.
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

/// What a member says of all it holds.
fn hash(member: std::net::SocketAddr, revision: i64) -> Result<(u32, i64, i64), Failure> {
    let answer = Client::open(member)?.hash_kv(revision)?;
    let answer = answer.map_err(|status| Failure::Wrong(format!("HashKV at {revision}: {status:?}")))?;
    Ok((answer.hash, answer.compact_revision, answer.hash_revision))
}

/// The first revision in which two histories differ.
fn differ(one: &checker::History, other: &checker::History) -> String {
    let revisions: BTreeSet<&i64> = one.keys().chain(other.keys()).collect();
    let found = revisions.into_iter().find(|revision| one.get(revision) != other.get(revision));
    found.map_or_else(String::new, |revision| {
        format!("revision {revision} is {:?}, should be {:?}", one.get(revision), other.get(revision))
    })
}
