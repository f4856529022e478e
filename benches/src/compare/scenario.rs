//! The scenarios, and how one round of them is run on one server.

use std::error::Error;
use std::fs;
use std::io;
use std::ops::ControlFlow;
use std::process::Command;
use std::thread;
use std::time::Duration;

use kontiki_tests::harness::scratch::{Scratch, scratch_root};
use kontiki_tests::harness::server::Server;
use kontiki_tests::harness::wire::{Conn, Request, frame_message};
use load::{Method, Pace, Plan, Summary, Target, Workload, key_bytes, run_watched};

use crate::streams::{
    Audience, Mix, MixPlan, ReadPlan, Reads, RenewalPlan, Renewals, WatchPlan, Watchers, read,
};

use super::contender::{Contender, Prepared, Running, SUBJECT};
use super::counters::Counters;
use super::results::{Results, Sample};
use super::{benchmark, clientv3};

/// One scenario.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// What reports call it.
    pub name: &'static str,
    connections: usize,
    driver: Driver,
    /// Whether stores that run briefly are asked as well.
    for_all: bool,
}

/// Who asks what.
#[derive(Clone, Copy, Debug)]
enum Driver {
    /// Our generator, random keys, so many streams a connection.
    Closed(Method, usize),
    /// The same under TLS.
    Secure(Method, usize),
    /// Our generator, random keys, so many requests a second.
    Open(Method, u32),
    /// h2load, one key, so many streams a connection.
    H2load(Method, usize),
    /// Our generator: so many watchers, so many puts under way until they are told.
    Watch(usize, Audience, usize),
    /// Our generator: so many leases renewed over so many streams a connection.
    Renew(usize, usize),
    /// Our generator: reads of many keys by so many readers a connection.
    Read(Reads, usize),
    /// Our generator: what API servers ask, by so many clients a connection, at so many requests a second if any.
    Mix(usize, Option<u32>),
    /// etcd's Go client, random keys, so many callers a connection.
    Go(Method, usize),
    /// etcd's `benchmark`, one key, so many callers a connection.
    Benchmark(Method, usize),
}

use Driver::{Benchmark, Closed, Go, H2load, Open, Read, Renew, Secure, Watch};
use Method::{Empty, Get, Put, SerializableGet, Txn};

const fn scenario(name: &'static str, connections: usize, driver: Driver) -> Scenario {
    Scenario { name, connections, driver, for_all: false }
}

const fn for_all(name: &'static str, connections: usize, driver: Driver) -> Scenario {
    Scenario { name, connections, driver, for_all: true }
}

/// All of them; connections x streams, readers or callers. An operation is a call, or what stands before the comma.
pub const SCENARIOS: &[Scenario] = &[
    scenario(EMPTY_CALL, 1, Closed(Empty, 1)),
    for_all("put 1x1", 1, Closed(Put, 1)),
    scenario("put 10x10", 10, Closed(Put, 10)),
    scenario("put 70x4", 70, Closed(Put, 4)),
    for_all("put 10x100", 10, Closed(Put, 100)),
    for_all("put 100x1", 100, Closed(Put, 1)),
    scenario("put 100x10", 100, Closed(Put, 10)),
    scenario("put 100x100", 100, Closed(Put, 100)),
    for_all("put 1000x1", 1000, Closed(Put, 1)),
    scenario("put 10000x1", 10_000, Closed(Put, 1)),
    scenario("put 10x100 h2load, one key", 10, H2load(Put, 100)),
    scenario("put 10x100 benchmark, one key", 10, Benchmark(Put, 100)),
    scenario("put 10x100, TLS", 10, Secure(Put, 100)),
    scenario("txn 10x100", 10, Closed(Txn, 100)),
    for_all("put at 1000/s", 10, Open(Put, 1_000)),
    for_all("put at 2000/s", 10, Open(Put, 2_000)),
    for_all("put at 5000/s", 10, Open(Put, 5_000)),
    for_all("put at 10000/s", 10, Open(Put, 10_000)),
    for_all("put at 20000/s", 10, Open(Put, 20_000)),
    for_all("put at 50000/s", 10, Open(Put, 50_000)),
    for_all("put at 100000/s", 10, Open(Put, 100_000)),
    for_all("put at 150000/s", 10, Open(Put, 150_000)),
    scenario("get 1x1", 1, Closed(Get, 1)),
    scenario("get 10x10", 10, Closed(Get, 10)),
    scenario("get 70x4", 70, Closed(Get, 4)),
    for_all("get 10x100", 10, Closed(Get, 100)),
    scenario("serializable get 10x100", 10, Closed(SerializableGet, 100)),
    scenario("get 10x100 h2load, one key", 10, H2load(Get, 100)),
    scenario("get 10x100 benchmark, one key", 10, Benchmark(Get, 100)),
    scenario("get 10x100, TLS", 10, Secure(Get, 100)),
    scenario("count of all keys 1x1", 1, Read(Reads::Count, 1)),
    scenario("count of all keys 10x1", 10, Read(Reads::Count, 1)),
    scenario("page of 10 keys, 10x1", 10, Read(Reads::Pages(10), 1)),
    scenario("page of 500 keys, 1x1", 1, Read(Reads::Pages(500), 1)),
    scenario("page of 500 keys, 10x1", 10, Read(Reads::Pages(500), 1)),
    scenario("page of 1000 keys, 10x1", 10, Read(Reads::Pages(1_000), 1)),
    scenario("page of 10000 keys, 10x1", 10, Read(Reads::Pages(10_000), 1)),
    scenario("Kubernetes mix 70x4", 70, Driver::Mix(4, None)),
    scenario("Kubernetes mix at 2000/s", 70, Driver::Mix(4, Some(2_000))),
    scenario("watch event, 1000 of a prefix", 10, Watch(1_000, Audience::All, 100)),
    scenario("watch event, 10000 of a key", 10, Watch(10_000, Audience::One, 1_000)),
    scenario("lease renewal, 1000 leases", 10, Renew(1_000, 10)),
    scenario("lease renewal, 10000 leases", 10, Renew(10_000, 10)),
    scenario("clientv3 put 1x10", 1, Go(Put, 10)),
    scenario("clientv3 put 10x10", 10, Go(Put, 10)),
    scenario("clientv3 put 70x10", 70, Go(Put, 10)),
    scenario("clientv3 get 1x10", 1, Go(Get, 10)),
    scenario("clientv3 get 10x10", 10, Go(Get, 10)),
    scenario("clientv3 get 70x10", 70, Go(Get, 10)),
];

/// How much is run.
#[derive(Clone, Debug)]
pub struct Options {
    /// Rounds; each server runs once in each.
    pub rounds: usize,
    /// Seconds a scenario.
    pub duration: Duration,
    /// Keys in the store.
    pub keys: u64,
    /// Bytes a value.
    pub value_len: usize,
    /// Puts between a start and the kill before the next one.
    pub tail: u64,
    /// Megabytes that a follower misses.
    pub missed_mb: u64,
    /// Minutes of a soak.
    pub minutes: u64,
    /// Only scenarios whose name contains one of these; all if there is none.
    pub only: Vec<String>,
}

impl Options {
    /// Whether `--only` leaves it.
    pub(super) fn is_chosen(&self, name: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| name.contains(only.as_str()))
    }

    /// Calls of one key each.
    pub(super) fn workload(&self, method: Method) -> Workload {
        Workload { method, prefix: "", keys: self.keys, value_len: self.value_len }
    }

    /// The filling of a store: each key once, in no order.
    pub(super) fn filling(&self) -> Plan {
        self.puts(self.keys)
    }

    /// Puts at so many a second, for the time of a scenario.
    pub(super) fn steady(&self, rate: f64, seed: u64) -> Plan {
        Plan { pace: Pace::Open { rate }, duration: self.duration, requests: None, seed, ..self.filling() }
    }

    /// So many puts, each key once if that is as many as there are keys.
    pub(super) fn puts(&self, requests: u64) -> Plan {
        Plan {
            workload: self.workload(Put),
            connections: 10,
            pace: Pace::Closed { streams: 100 },
            duration: ENDLESS,
            requests: Some(requests),
            seed: 0,
        }
    }
}

/// What reports call the filling of a store.
pub(super) const LOAD: &str = "load 10x100, each key once";

/// What they call the two things that a lone put cannot do without.
pub(super) const EMPTY_CALL: &str = "empty call 1x1";
pub(super) const DISK: &str = "the disk alone, O_DSYNC write, p50";

/// One life of a store: it is filled, and every scenario runs that is chosen and meant for it.
pub fn run_scenarios(
    contender: &Contender,
    options: &Options,
    round: usize,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let is_wanted = |it: &&Scenario| options.is_chosen(it.name) && (it.for_all || !contender.briefly);
    let wanted = SCENARIOS.iter().filter(is_wanted).collect::<Vec<_>>();
    if wanted.is_empty() {
        return Ok(());
    }
    let running = contender.start_with_tls()?;
    if contender.binary.name == SUBJECT {
        let disk = tuning::disk::measure(&scratch_root(), options.duration)?;
        results.note(DISK, "us", disk.alone.per_mille(500).as_secs_f64() * 1e6);
    }
    results.add(LOAD, fill(&running, options)?);
    // Each has keys of its own: gets of just those that were put last would find them all at hand.
    for (seed, scenario) in ((round as u64) << 8..).zip(wanted) {
        match measure(&running, scenario, options, seed) {
            Ok(measured) => results.take(scenario.name, measured),
            // The report says so; a rival's failure need not cost all other rounds.
            Err(error) if contender.binary.name != SUBJECT => {
                results.take(scenario.name, Err(&error.to_string()))
            }
            Err(error) => {
                return Err(format!("{error}; it said last: {:?}", running.server.log().last()).into());
            }
        }
    }
    Ok(())
}

/// Puts by `plan` for as long as `work` takes; what that gives comes with their numbers.
pub(super) fn beside<T: Send>(
    processes: &[u32],
    name: &str,
    target: &Target,
    plan: Plan,
    work: impl FnOnce() -> T + Send,
) -> io::Result<(Measured, T)> {
    let plan = Plan { duration: ENDLESS, ..plan };
    thread::scope(|scope| {
        let work = scope.spawn(work);
        let mut until_done =
            |_| if work.is_finished() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
        let measured = counted(processes, name, || run_watched(target, &plan, &mut until_done))?;
        // A server that did not keep up has no numbers, but no peace for its work either.
        while !work.is_finished() {
            run_watched(target, &plan, &mut until_done)?;
        }
        Ok((measured, work.join().expect("it only asks and waits")))
    })
}

/// Of runs that something else ends.
const ENDLESS: Duration = Duration::from_secs(3600);

/// Puts every key once, in no order.
pub(super) fn fill(running: &Running, options: &Options) -> io::Result<Sample> {
    let plan = options.filling();
    let processes = [running.server.id()];
    let mut answered = 0;
    let run = running.prepare(plan)?;
    let load = || run().inspect(|summary| answered = summary.answered);
    let sample = counted(&processes, LOAD, load)?.map_err(io::Error::other)?;
    if answered != options.keys {
        return Err(io::Error::other(format!("{answered} of {} puts answered", options.keys)));
    }
    Ok(sample)
}

/// One run's numbers, or why there are none.
pub(super) type Measured = Result<Sample, &'static str>;

/// One run.
fn measure(running: &Running, scenario: &Scenario, options: &Options, seed: u64) -> io::Result<Measured> {
    let Options { keys, value_len, duration, .. } = *options;
    let Scenario { name, connections, driver, .. } = *scenario;
    let (server, target) = (&running.server, &running.target());
    let calls = |method, pace| {
        let workload = options.workload(method);
        Plan { workload, connections, pace, duration, requests: None, seed }
    };
    // Connections, and what else must be there first, are not counted.
    let run: Prepared<'_> = match driver {
        Closed(method, streams) => running.prepare(calls(method, Pace::Closed { streams }))?,
        Secure(method, streams) => running.prepare_secure(calls(method, Pace::Closed { streams }))?,
        Open(method, rate) => running.prepare(calls(method, Pace::Open { rate: f64::from(rate) }))?,
        Benchmark(method, callers) => {
            return benchmark::measure(server, method, connections, callers, options);
        }
        H2load(method, streams) => {
            return h2load(server, scenario, &options.workload(method), streams, options);
        }
        Go(method, callers) => {
            return clientv3::measure(server, method, connections, callers, options, seed);
        }
        Read(reads, readers) => {
            let plan = ReadPlan { reads, keys, connections, readers, duration, seed };
            Box::new(move || read(target, &plan))
        }
        Driver::Mix(clients, rate) => {
            let pace = match rate {
                Some(rate) => Pace::Open { rate: f64::from(rate) },
                None => Pace::Closed { streams: clients },
            };
            let mix = Mix::open(target, &MixPlan { connections, clients, pace, duration, seed })?;
            Box::new(move || mix.run())
        }
        Watch(watchers, audience, puts) => {
            let plan = WatchPlan { watchers, connections, audience, puts, value_len, duration };
            let watchers = Watchers::open(target, &plan)?;
            Box::new(move || watchers.run())
        }
        Renew(leases, streams) => {
            let renewals = Renewals::open(target, &RenewalPlan { leases, connections, streams, duration })?;
            Box::new(move || renewals.run())
        }
    };
    counted(&[server.id()], name, run)
}

/// What `run` gives, with what the server spent meanwhile. Errors: a failed operation.
pub(super) fn counted(
    processes: &[u32],
    name: &str,
    run: impl FnOnce() -> io::Result<Summary>,
) -> io::Result<Measured> {
    let before = Counters::read(processes)?;
    let summary = run().map_err(|error| io::Error::new(error.kind(), format!("{name}: {error}")))?;
    let spent = Counters::read(processes)?.since(&before);
    // An overloaded server may say so.
    let is_refused = |failure: &String| failure.contains("too many requests");
    if !summary.kept_up || summary.failure.as_ref().is_some_and(is_refused) {
        return Ok(Err("it does not keep up"));
    }
    if summary.failures > 0 {
        return Err(io::Error::other(format!("{name}: {} failed: {:?}", summary.failures, summary.failure)));
    }
    Ok(Ok(spent.by(summary.operations).timed(&summary)))
}

/// What is said where it is not installed.
const NO_H2LOAD: &str = "needs h2load (Debian: apt-get install nghttp2-client), which is not installed";

fn h2load(
    server: &Server,
    scenario: &Scenario,
    workload: &Workload,
    streams: usize,
    options: &Options,
) -> io::Result<Measured> {
    let scratch = Scratch::new("h2load")?;
    let body = scratch.path().join("body");
    let message = workload.message(&key_bytes(0));
    fs::write(&body, frame_message(&message, false))?;
    let mut command = Command::new("h2load");
    command.args(["-t", "1", "-c", &scenario.connections.to_string(), "-m", &streams.to_string()]);
    command.args(["-D", &options.duration.as_secs().max(1).to_string(), "-d", &body.display().to_string()]);
    command.args(["-H", "content-type: application/grpc", "-H", "te: trailers"]);
    command.arg(format!("http://{}{}", server.client(), workload.path()));
    // h2load does not look at trailers.
    let sample = Conn::open(server.client())?.exchange(&Request::grpc(workload.path(), &message))?;
    if sample.status().is_none_or(|status| status.code != 0) {
        return Err(io::Error::other(format!("{}: {sample:?}", scenario.name)));
    }
    let before = Counters::read(&[server.id()])?;
    let output = match command.output() {
        Ok(output) => String::from_utf8_lossy(&output.stdout).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Err(NO_H2LOAD)),
        Err(error) => return Err(error),
    };
    let spent = Counters::read(&[server.id()])?.since(&before);
    let (rate, count) = read_h2load(&output).ok_or_else(|| io::Error::other(format!("h2load: {output}")))?;
    Ok(Ok(Sample { rate, ..spent.by(count) }))
}

/// Requests a second and their number, if all were answered with a 2xx.
fn read_h2load(output: &str) -> Option<(f64, u64)> {
    let line = |start: &str| output.lines().find(|line| line.starts_with(start));
    let rate = line("finished in")?.split(", ").find_map(|part| part.strip_suffix(" req/s"))?.parse().ok()?;
    let codes = line("status codes:")?;
    let count = codes.strip_prefix("status codes: ")?.split(' ').next()?.parse().ok()?;
    let clean = ["0 3xx", "0 4xx", "0 5xx"].iter().all(|part| codes.contains(part));
    (clean && count > 0).then_some((rate, count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn h2load_is_read() {
        let output = "finished in 2.00s, 53190.50 req/s, 3.41MB/s\nrequests: 106381 total\n\
                      status codes: 106381 2xx, 0 3xx, 0 4xx, 0 5xx\n";
        assert_eq!(read_h2load(output), Some((53_190.5, 106_381)));
        assert_eq!(read_h2load(&output.replace("0 4xx", "7 4xx")), None);
        assert_eq!(read_h2load("h2load: no such option"), None);
    }
}
