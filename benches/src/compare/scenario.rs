//! The scenarios of the `throughput` part, and the options and measurement helpers that all parts share.
//!
//! The names of the scenarios mean the following:
//!
//! - `put 10x100` is a closed loop: 10 connections, each of which always has 100 requests in flight.
//! - `put at 2000/s` is an open loop. A server that cannot sustain the rate gets no result for that round.
//! - `get` is a linearizable read of one key. Keys are chosen uniformly at random unless the name says `one key`.
//! - `list page` reads a list page by page, at the revision of the first page.
//! - `Kubernetes mix` has 47% reads, 45% guarded updates, 6% creations and deletions, and 2% list pages, but no watches.
//! - In `watch events`, the cost of an event includes its share of the put, and the latency lasts from a put to its last event.
//! - `clientv3`, `h2load` and `etcd benchmark tool` use those external load generators, if they are installed.

use std::error::Error;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use kontiki_tests::harness::scratch::{Scratch, scratch_root};
use kontiki_tests::harness::server::Server;
use kontiki_tests::harness::wire::{Conn, Request, frame_message};
use load::{LoadMode, Method, Plan, Summary, Workload, key_bytes};

use crate::options::Selection;
use crate::streams::{
    Mix, MixPlan, MixSummary, ReadKind, ReadPlan, RenewalPlan, Renewals, WatchPlan, WatchScope, Watchers,
    run_reads,
};

use super::contender::{Contender, PreparedRun, RunningServer};
use super::counters::Counters;
use super::results::{Results, Sample};
use super::{clientv3, etcd_benchmark};

/// A workload of the `throughput` part.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// The name that reports show and that `--only` matches.
    pub name: &'static str,
    connections: usize,
    generator: Generator,
    /// Whether this is a basic scenario, which every contender runs. See [`Contender::basic_only`].
    is_basic: bool,
}

/// The load generator of a scenario and its parameters. Unless a variant names another tool, the load comes
/// from the `load` crate or from [`crate::streams`].
#[derive(Clone, Copy, Debug)]
enum Generator {
    /// A closed loop over random keys, with the given number of requests in flight per connection.
    Closed(Method, usize),
    /// A closed loop over random keys on TLS connections, with the given number of requests in flight per
    /// connection.
    Tls(Method, usize),
    /// An open loop over random keys, at the given number of requests per second.
    Open(Method, u32),
    /// `h2load` on a single key, with the given number of streams per connection.
    H2load(Method, usize),
    /// Watch events: the number of watchers, what each of them watches, and the number of puts in flight.
    Watch(usize, WatchScope, usize),
    /// Lease renewals: the number of leases and the number of keep-alive streams per connection.
    Renew(usize, usize),
    /// Range reads: the type of read and the number of readers per connection.
    Read(ReadKind, usize),
    /// The Kubernetes mix: the number of clients per connection, and the requests per second if the rate is
    /// fixed.
    Mix(usize, Option<u32>),
    /// etcd's Go client on random keys, with the given number of callers per connection.
    Go(Method, usize),
    /// etcd's `benchmark` tool on a single key, with the given number of callers per connection.
    Benchmark(Method, usize),
}

use Generator::{Benchmark, Closed, Go, H2load, Open, Read, Renew, Tls, Watch};
use Method::{Get, HealthCheck, Put, SerializableGet, Txn};

const fn scenario(name: &'static str, connections: usize, generator: Generator) -> Scenario {
    Scenario { name, connections, generator, is_basic: false }
}

const fn basic(name: &'static str, connections: usize, generator: Generator) -> Scenario {
    Scenario { name, connections, generator, is_basic: true }
}

/// All scenarios of the `throughput` part, in the order in which they run.
///
/// In a name, `10x100` means 10 connections with 100 requests in flight on each. An operation is one request,
/// except in the watch scenarios, where it is one delivered event, and where the name says `per key`.
pub const SCENARIOS: &[Scenario] = &[
    scenario("health check 1x1", 1, Closed(HealthCheck, 1)),
    basic("put 1x1", 1, Closed(Put, 1)),
    scenario("put 10x10", 10, Closed(Put, 10)),
    scenario("put 70x4", 70, Closed(Put, 4)),
    basic("put 10x100", 10, Closed(Put, 100)),
    basic("put 100x1", 100, Closed(Put, 1)),
    scenario("put 100x10", 100, Closed(Put, 10)),
    scenario("put 100x100", 100, Closed(Put, 100)),
    basic("put 1000x1", 1000, Closed(Put, 1)),
    scenario("put 10000x1", 10_000, Closed(Put, 1)),
    scenario("put 10x100, one key, h2load", 10, H2load(Put, 100)),
    scenario("put 10x100, one key, etcd benchmark tool", 10, Benchmark(Put, 100)),
    scenario("put 10x100, TLS", 10, Tls(Put, 100)),
    scenario("txn 10x100", 10, Closed(Txn, 100)),
    basic("put at 1000/s", 10, Open(Put, 1_000)),
    basic("put at 2000/s", 10, Open(Put, 2_000)),
    basic("put at 5000/s", 10, Open(Put, 5_000)),
    basic("put at 10000/s", 10, Open(Put, 10_000)),
    basic("put at 20000/s", 10, Open(Put, 20_000)),
    basic("put at 50000/s", 10, Open(Put, 50_000)),
    basic("put at 100000/s", 10, Open(Put, 100_000)),
    basic("put at 150000/s", 10, Open(Put, 150_000)),
    scenario("get 1x1", 1, Closed(Get, 1)),
    scenario("get 10x10", 10, Closed(Get, 10)),
    scenario("get 70x4", 70, Closed(Get, 4)),
    basic("get 10x100", 10, Closed(Get, 100)),
    scenario("serializable get 10x100", 10, Closed(SerializableGet, 100)),
    scenario("get 10x100, one key, h2load", 10, H2load(Get, 100)),
    scenario("get 10x100, one key, etcd benchmark tool", 10, Benchmark(Get, 100)),
    scenario("get 10x100, TLS", 10, Tls(Get, 100)),
    scenario("count all keys 1x1", 1, Read(ReadKind::Count, 1)),
    scenario("count all keys 10x1", 10, Read(ReadKind::Count, 1)),
    scenario("list page of 10 keys, 10x1", 10, Read(ReadKind::Pages(10), 1)),
    scenario("list page of 500 keys, 1x1", 1, Read(ReadKind::Pages(500), 1)),
    scenario("list page of 500 keys, 10x1", 10, Read(ReadKind::Pages(500), 1)),
    scenario("list page of 1000 keys, 10x1", 10, Read(ReadKind::Pages(1_000), 1)),
    scenario("list page of 10000 keys, 10x1", 10, Read(ReadKind::Pages(10_000), 1)),
    scenario("list in pages of 10000 keys, 10x1, per key", 10, Read(ReadKind::Keys(10_000), 1)),
    scenario("Kubernetes mix 70x4", 70, Generator::Mix(4, None)),
    scenario("Kubernetes mix at 2000/s", 70, Generator::Mix(4, Some(2_000))),
    scenario("watch events, 1000 watchers on one prefix", 10, Watch(1_000, WatchScope::SharedPrefix, 100)),
    scenario("watch events, 10000 watchers on separate keys", 10, Watch(10_000, WatchScope::OwnKey, 1_000)),
    scenario("lease renewal, 1000 leases", 10, Renew(1_000, 10)),
    scenario("lease renewal, 10000 leases", 10, Renew(10_000, 10)),
    scenario("clientv3 put 1x10", 1, Go(Put, 10)),
    scenario("clientv3 put 10x10", 10, Go(Put, 10)),
    scenario("clientv3 put 70x10", 70, Go(Put, 10)),
    scenario("clientv3 get 1x10", 1, Go(Get, 10)),
    scenario("clientv3 get 10x10", 10, Go(Get, 10)),
    scenario("clientv3 get 70x10", 70, Go(Get, 10)),
];

/// The size and duration of a run, and the selection of scenarios.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of rounds. Each server runs once in each round.
    pub rounds: usize,
    /// The number of rounds of the `idle` part, which takes at least 25 seconds per server and round.
    pub idle_rounds: usize,
    /// The duration of each scenario.
    pub duration: Duration,
    /// The number of keys in the store.
    pub keys: u64,
    /// The size of each value in bytes.
    pub value_len: usize,
    /// The number of puts that the `restart` part sends before it kills the server.
    pub puts_before_kill: u64,
    /// How long a server must sustain its rate in the `node-leases` part, and the duration of a long phase in the parts
    /// `tail` and `stalls`.
    pub sustain: Duration,
    /// The program for the `consistent-reads` part.
    pub kube_apiserver: Option<PathBuf>,
    /// The scenarios that run.
    pub(crate) selection: Selection,
}

impl Options {
    /// Returns whether `--only` selects the scenario `name`.
    pub(super) fn is_selected(&self, name: &str) -> bool {
        self.selection.includes(name)
    }

    /// Returns a workload of single-key requests over all keys of the store.
    pub(super) fn workload(&self, method: Method) -> Workload {
        Workload { method, prefix: "", keys: self.keys, value_len: self.value_len }
    }

    /// Returns the plan that fills a store by putting each key once, in random order.
    pub(super) fn fill_plan(&self) -> Plan {
        self.put_plan(self.keys)
    }

    /// Returns a plan that sends `rate` puts per second for the duration of a scenario.
    pub(super) fn constant_rate_plan(&self, rate: f64, seed: u64) -> Plan {
        Plan {
            mode: LoadMode::OpenLoop { rate },
            duration: self.duration,
            requests: None,
            seed,
            ..self.fill_plan()
        }
    }

    /// Returns a plan that sends `requests` puts as fast as possible. If that equals the number of keys, each
    /// key is put once.
    pub(super) fn put_plan(&self, requests: u64) -> Plan {
        Plan {
            workload: self.workload(Put),
            connections: 10,
            mode: LoadMode::ClosedLoop { streams: 100 },
            duration: UNLIMITED,
            requests: Some(requests),
            seed: 0,
        }
    }
}

/// The name of the initial filling of a store in reports.
pub(super) const INITIAL_LOAD: &str = "initial load 10x100";

/// The name of the disk's own latency. Together with that of a health check, it is a lower bound for a single put.
const RAW_DISK_WRITE: &str = "raw disk write with O_DSYNC, p50";

/// Starts and fills a server, and runs one round of the selected scenarios that apply to it.
pub(super) fn run_scenarios(
    contender: &Contender,
    options: &Options,
    round: usize,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let applies = |it: &&Scenario| options.is_selected(it.name) && (it.is_basic || !contender.basic_only);
    let selected = SCENARIOS.iter().filter(applies).collect::<Vec<_>>();
    if selected.is_empty() {
        return Ok(());
    }
    let running = contender.start_with_tls()?;
    if contender.is_kontiki() {
        let disk = tuning::disk::measure(&scratch_root(), options.duration)?;
        results.add_value(RAW_DISK_WRITE, "us", disk.sequential.per_mille(500).as_secs_f64() * 1e6);
    }
    results.add(INITIAL_LOAD, fill(&running, options)?);
    // Each scenario has its own seed. Otherwise gets would read exactly the keys that were just put, and
    // would find all of them in the cache.
    for (seed, scenario) in ((round as u64) << 8..).zip(selected) {
        match measure(&running, scenario, options, seed, results) {
            Ok(outcome) => results.add_outcome(scenario.name, outcome),
            // A failure of another store is recorded in the report and does not abort the remaining rounds.
            Err(error) if !contender.is_kontiki() => {
                results.add_outcome(scenario.name, Err(&error.to_string()))
            }
            Err(error) => {
                return Err(format!(
                    "{error}; the server's last log message was {:?}",
                    running.server.log().last()
                )
                .into());
            }
        }
    }
    Ok(())
}

/// The duration of a plan that is ended by a request count or a callback instead.
pub(super) const UNLIMITED: Duration = Duration::from_secs(3600);

/// Puts every key once, in random order, and returns the measurement of doing so.
pub(super) fn fill(running: &RunningServer, options: &Options) -> io::Result<Sample> {
    let plan = options.fill_plan();
    let processes = [running.server.id()];
    let mut completed = 0;
    let run = running.prepare(plan)?;
    let load = || run().inspect(|summary| completed = summary.completed);
    let sample = measure_usage(&processes, INITIAL_LOAD, load)?.map_err(io::Error::other)?;
    if completed != options.keys {
        return Err(io::Error::other(format!(
            "only {completed} of {} puts completed during the initial load",
            options.keys
        )));
    }
    Ok(sample)
}

/// The reason that is reported if a server falls behind an open loop or rejects requests because of load.
pub(super) const OVERLOADED: &str = "the server could not sustain the load";

/// The sample of one run, or the reason why the run has no result.
pub(super) type Outcome = Result<Sample, &'static str>;

/// Runs one scenario on a running server. The Kubernetes mix also adds a sample for each kind of request to `results`.
fn measure(
    running: &RunningServer,
    scenario: &Scenario,
    options: &Options,
    seed: u64,
    results: &mut Results,
) -> io::Result<Outcome> {
    let Options { keys, value_len, duration, .. } = *options;
    let Scenario { name, connections, generator, .. } = *scenario;
    let (server, target) = (&running.server, &running.target());
    let plan_for = |method, mode| {
        let workload = options.workload(method);
        Plan { workload, connections, mode, duration, requests: None, seed }
    };
    // Connecting and other setup happen here, before the counters are read.
    let run: PreparedRun<'_> = match generator {
        Closed(method, streams) => running.prepare(plan_for(method, LoadMode::ClosedLoop { streams }))?,
        Tls(method, streams) => running.prepare_tls(plan_for(method, LoadMode::ClosedLoop { streams }))?,
        Open(method, rate) => {
            running.prepare(plan_for(method, LoadMode::OpenLoop { rate: f64::from(rate) }))?
        }
        Benchmark(method, callers) => {
            return etcd_benchmark::measure(server, method, connections, callers, options);
        }
        H2load(method, streams) => {
            return h2load(server, scenario, &options.workload(method), streams, options);
        }
        Go(method, callers) => {
            return clientv3::measure(server, method, connections, callers, options, seed);
        }
        Read(kind, readers) => {
            let plan = ReadPlan { kind, keys, connections, readers, duration, seed };
            Box::new(move || run_reads(target, &plan))
        }
        Generator::Mix(clients, rate) => {
            let mode = match rate {
                Some(rate) => LoadMode::OpenLoop { rate: f64::from(rate) },
                None => LoadMode::ClosedLoop { streams: clients },
            };
            let mix = Mix::open(target, &MixPlan { connections, clients, mode, duration, seed })?;
            Box::new(move || {
                let summary = mix.run()?;
                record_kinds(name, &summary, results);
                Ok(summary.total)
            })
        }
        Watch(watchers, scope, puts) => {
            let plan = WatchPlan { watchers, connections, scope, puts, value_len, duration };
            let watchers = Watchers::open(target, &plan)?;
            Box::new(move || watchers.run())
        }
        Renew(leases, streams) => {
            let renewals = Renewals::open(target, &RenewalPlan { leases, connections, streams, duration })?;
            Box::new(move || renewals.run())
        }
    };
    measure_usage(&[server.id()], name, run)
}

/// Records a sample for each kind of request in the mix called `name`, because the p99 of all requests hides a rare kind.
///
/// A server that has fallen behind the offered load still gets these samples, because its latencies include the backlog.
/// It gets none if requests were left without a response.
fn record_kinds(name: &str, summary: &MixSummary, results: &mut Results) {
    let MixSummary { total, by_operation } = summary;
    for (operation, latencies) in by_operation.iter().filter(|_| total.failures == 0) {
        let rate = total.rate() * latencies.len() as f64 / total.operations as f64;
        let sample = Sample { rate, ..Sample::default().with_latencies(latencies) };
        results.add(&format!("{name}: {}", operation.name()), sample);
    }
}

/// Calls `run` and measures the resources that `processes` use in the meantime.
///
/// An overloaded server yields no sample. Any other failed operation is an error.
pub(super) fn measure_usage(
    processes: &[u32],
    name: &str,
    run: impl FnOnce() -> io::Result<Summary>,
) -> io::Result<Outcome> {
    let before = Counters::read(processes)?;
    let summary = run().map_err(|error| io::Error::new(error.kind(), format!("{name}: {error}")))?;
    let usage = Counters::read(processes)?.since(&before);
    // An overloaded server may reject requests instead of falling behind.
    let is_overload_error = |failure: &String| failure.contains("too many requests");
    if !summary.kept_up || summary.first_failure.as_ref().is_some_and(is_overload_error) {
        return Ok(Err(OVERLOADED));
    }
    if summary.failures > 0 {
        return Err(io::Error::other(format!(
            "{name}: {} operations failed; the first error was {:?}",
            summary.failures, summary.first_failure
        )));
    }
    Ok(Ok(usage.per_operation(summary.operations).with_timing(&summary)))
}

/// The reason that is reported if `h2load` is not installed.
const NO_H2LOAD: &str = "h2load is not installed (Debian: apt-get install nghttp2-client)";

fn h2load(
    server: &Server,
    scenario: &Scenario,
    workload: &Workload,
    streams: usize,
    options: &Options,
) -> io::Result<Outcome> {
    let scratch = Scratch::new("h2load")?;
    let body = scratch.path().join("body");
    let message = workload.message(&key_bytes(0));
    fs::write(&body, frame_message(&message, false))?;
    let mut command = Command::new("h2load");
    command.args(["-t", "1", "-c", &scenario.connections.to_string(), "-m", &streams.to_string()]);
    command.args(["-D", &options.duration.as_secs().max(1).to_string(), "-d", &body.display().to_string()]);
    command.args(["-H", "content-type: application/grpc", "-H", "te: trailers"]);
    command.arg(format!("http://{}{}", server.client(), workload.path()));
    // h2load ignores trailers and cannot detect gRPC errors, so check once that the request succeeds.
    let sample = Conn::open(server.client())?.exchange(&Request::grpc(workload.path(), &message))?;
    if sample.status().is_none_or(|status| status.code != 0) {
        return Err(io::Error::other(format!("{}: the trial request failed: {sample:?}", scenario.name)));
    }
    let before = Counters::read(&[server.id()])?;
    let output = match command.output() {
        Ok(output) => String::from_utf8_lossy(&output.stdout).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Err(NO_H2LOAD)),
        Err(error) => return Err(error),
    };
    let usage = Counters::read(&[server.id()])?.since(&before);
    let (rate, count) = parse_h2load(&output)
        .ok_or_else(|| io::Error::other(format!("h2load reported errors or no request rate: {output}")))?;
    Ok(Ok(Sample { rate, ..usage.per_operation(count) }))
}

/// Parses the request rate and the request count from h2load's output. Returns `None` unless every response
/// had a 2xx status.
fn parse_h2load(output: &str) -> Option<(f64, u64)> {
    let line = |start: &str| output.lines().find(|line| line.starts_with(start));
    let rate = line("finished in")?.split(", ").find_map(|part| part.strip_suffix(" req/s"))?.parse().ok()?;
    let codes = line("status codes:")?;
    let count = codes.strip_prefix("status codes: ")?.split(' ').next()?.parse().ok()?;
    let clean = ["0 3xx", "0 4xx", "0 5xx"].iter().all(|part| codes.contains(part));
    (clean && count > 0).then_some((rate, count))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use load::Latencies;

    use super::super::contender::KONTIKI;
    use super::super::results::Metric;
    use super::*;
    use crate::streams::Operation;

    #[test]
    fn mix_shows_a_slow_kind_of_request_that_the_overall_p99_hides() {
        let mut latencies = Latencies::default();
        let mut by_operation = BTreeMap::<_, Latencies>::new();
        for (operation, ms) in [(Operation::Get, 1); 99].into_iter().chain([(Operation::Page, 40)]) {
            latencies.add(Duration::from_millis(ms));
            by_operation.entry(operation).or_default().add(Duration::from_millis(ms));
        }
        let total = Summary {
            completed: 100,
            failures: 0,
            first_failure: None,
            elapsed: Duration::from_secs(1),
            operations: 100,
            latencies,
            kept_up: true,
        };
        let mut results = Results::default();
        results.begin_round(1, KONTIKI);
        record_kinds("mix", &MixSummary { total, by_operation }, &mut results);
        let rate_and_p99 = |name| {
            [Metric::Rate, Metric::P99].map(|metric| results.median(KONTIKI, name, metric).unwrap().round())
        };
        assert_eq!(rate_and_p99("mix: get"), [99.0, 1.0]);
        assert_eq!(rate_and_p99("mix: list page"), [1.0, 40.0]);
    }

    #[test]
    fn h2load_output_yields_a_rate_only_without_errors() {
        let output = "finished in 2.00s, 53190.50 req/s, 3.41MB/s\nrequests: 106381 total\n\
                      status codes: 106381 2xx, 0 3xx, 0 4xx, 0 5xx\n";
        assert_eq!(parse_h2load(output), Some((53_190.5, 106_381)));
        assert_eq!(parse_h2load(&output.replace("0 4xx", "7 4xx")), None);
        assert_eq!(parse_h2load("h2load: no such option"), None);
    }
}
