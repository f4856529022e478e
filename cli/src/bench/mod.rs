//! `kontiki bench`: measures the throughput and latency of any server that implements etcd's API.
//!
//! The requests are sent by the `load` crate. By default the load is closed-loop: each client sends its next
//! request as soon as it has a response. With `--rate` it is open-loop, and latency is measured from the time
//! at which a request was due, so that a stall of the server is not hidden (coordinated omission).
//!
//! The command must not harm the cluster. This module checks the cluster and announces the writes before it
//! starts, and deletes the keys however the run ends. `budget` decides how much may be written, `phases`
//! generates the load, and `token` keeps it authenticated.

mod budget;
mod phases;
mod token;

use std::io;
use std::net::{TcpStream, ToSocketAddrs};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use clap::{Args, ValueEnum};
use client::{Client, Connection, Endpoint};
use load::{KEY_LEN, Method, Summary, Target, VALUE_LEN_MAX, Workload};
use net::pb::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, RangeRequest, RangeResponse};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

use crate::cluster::{self, CommandError};
use crate::connection::ConnectionArgs;
use crate::exit;
use crate::kv::KeyRange;
use crate::output::{counted, note, print_line, size};
use crate::status::survey;

use budget::{Footprint, Space};
use phases::Schedule;

pub(crate) const EXAMPLES: &str = "\
Examples:
  kontiki bench put
  kontiki bench get --endpoints 10.0.0.1:2379 --user root --rate 5000 --seconds 30";

/// The prefix of all keys that the benchmark writes.
const KEY_PREFIX: &str = "kontiki-bench/";
/// The number of keys, unless `--keys` is given or the rate does not allow for as many.
const DEFAULT_KEYS: u64 = 100_000;
/// The expected number of keys that one request deletes is at most this, so that other clients are not delayed.
const DELETE_KEYS_MAX: u64 = 1000;

/// The latency quantiles in the report, with their labels.
const QUANTILES: [(&str, f64); 6] =
    [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999), ("p99.99", 0.9999), ("max", 1.0)];

#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    /// Type of request to measure
    request: RequestType,

    /// Send this many requests per second, whether or not the server keeps up.
    ///
    /// Latency is then measured from the time at which each request was due. Writing and
    /// deleting the keys does not exceed this rate either. Without this flag, each client
    /// sends its next request as soon as it has a response.
    #[arg(long, verbatim_doc_comment, value_name = "N", value_parser = positive::<u64>())]
    rate: Option<u64>,

    /// Number of connections
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = positive::<usize>())]
    connections: usize,

    /// Number of concurrent clients on each connection
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = positive::<usize>())]
    clients: usize,

    /// Duration of the measurement, in seconds
    #[arg(long, value_name = "N", default_value_t = 10)]
    #[arg(value_parser = positive::<u64>().range(1..=u64::from(u32::MAX)))]
    seconds: u64,

    /// Number of keys [default: 100000, or the number of requests if --rate makes that smaller]
    #[arg(long, value_name = "N", value_parser = positive::<u64>())]
    keys: Option<u64>,

    /// Size of each value in bytes, at most 65000
    #[arg(long, value_name = "BYTES", default_value_t = 256)]
    #[arg(value_parser = positive::<usize>().range(1..=VALUE_LEN_MAX as u64))]
    value_size: usize,

    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum RequestType {
    /// Write one key
    Put,
    /// Write one key in a transaction that first checks that the key exists
    Txn,
    /// Read one key with a linearizable read
    Get,
    /// Read one key with a serializable read, which may return stale data
    GetSerializable,
}

fn positive<T: TryFrom<u64>>() -> RangedU64ValueParser<T> {
    RangedU64ValueParser::new().range(1..)
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum BenchError {
    #[error(transparent)]
    Cluster(#[from] CommandError),
    #[error("the benchmark cannot use the Unix socket {0}; give a TCP endpoint")]
    UnixSocket(Endpoint),
    #[error("the {0} alarm is active, so nothing was written. Run `kontiki status` to see what to do.")]
    Alarm(String),
    #[error(
        "{KEY_PREFIX} already has {}, so nothing was written. If no other benchmark is running, run \
         `kontiki del {KEY_PREFIX} --prefix`.",
        counted(*.0, "key")
    )]
    PrefixInUse(u64),
    #[error(
        "the benchmark would add about {} to the database, so nothing was written. The database uses {} of its \
         quota of {}, and the benchmark may add at most {}.\nLower --rate, --seconds, --keys or --value-size, \
         or raise --quota-backend-bytes.",
        size(*growth_bytes), size(space.size_bytes), size(space.quota_bytes), size(space.allowance())
    )]
    Quota { growth_bytes: u64, space: Space },
    #[error("cannot handle signals: {0}")]
    Signals(io::Error),
    #[error("the benchmark against {0} failed: {1}")]
    Connection(Endpoint, io::Error),
    #[error("{} failed; the first error was: {first}", counted(*count, "request"))]
    RequestsFailed { count: u64, first: String },
    #[error("the server could not sustain the requested rate")]
    RateNotSustained,
    #[error("the benchmark was interrupted")]
    Interrupted,
}

impl From<client::Error> for BenchError {
    fn from(error: client::Error) -> BenchError {
        BenchError::Cluster(error.into())
    }
}

pub(crate) fn run(args: &BenchArgs) -> Result<ExitCode, BenchError> {
    let client = args.connection.client().map_err(CommandError::from)?;
    client::block_on(async {
        let mut connection = cluster::connect(&client).await?;
        let space = check_cluster(&client, &mut connection).await?;
        let schedule = schedule(args, space)?;
        let (endpoint, target) = (connection.endpoint().clone(), target(&client, &connection)?);
        let mut signals = StopSignals::new().map_err(BenchError::Signals)?;
        note(announcement(&schedule, &endpoint, space));

        let is_interrupted = Arc::new(AtomicBool::new(false));
        let (sender, mut load) = oneshot::channel();
        std::thread::spawn({
            let (is_interrupted, endpoint, target) =
                (Arc::clone(&is_interrupted), endpoint.clone(), target.clone());
            move || drop(sender.send(generate_load(&schedule, &target, &endpoint, &is_interrupted)))
        });
        let mut renewal = std::pin::pin!(token::keep_valid(&client, &endpoint, &target));
        let outcome = loop {
            tokio::select! {
                never = &mut renewal => match never {},
                outcome = &mut load => break outcome.expect("the load generator does not panic"),
                () = signals.next() => is_interrupted.store(true, Ordering::Relaxed),
            }
        };

        let cleanup = tokio::select! {
            result = delete_keys(&client, schedule.rate) => result.map_err(BenchError::from),
            () = signals.next() => Err(BenchError::Interrupted),
        };
        let Err(error) = cleanup else { return outcome };
        let status = outcome.map(|_| ExitCode::from(exit::PARTIAL)).unwrap_or_else(|error| {
            note(format_args!("error: {error}"));
            ExitCode::FAILURE
        });
        note(format_args!(
            "error: {error}\nKeys may be left. To delete them, run `kontiki del {KEY_PREFIX} --prefix`."
        ));
        Ok(status)
    })
}

/// Checks that no alarm is active and that the prefix is unused. Returns the space of the fullest member.
async fn check_cluster(client: &Client, connection: &mut Connection) -> Result<Option<Space>, BenchError> {
    let own_status = cluster::member_status(connection).await.map_err(CommandError::from)?;
    let survey = survey(&Client { endpoints: vec![connection.endpoint().clone()], ..client.clone() }).await?;
    if let Some(alarm) = survey.alarms().pop_first() {
        return Err(BenchError::Alarm(alarm.kind));
    }
    for report in &survey.members {
        if let Err(reason) = &report.status {
            note(format_args!("warning: the quota of member {} cannot be checked: {reason}", report.name()));
        }
    }
    match count_keys(connection).await? {
        0 => {
            let statuses = survey.members.iter().filter_map(|report| report.status.as_ref().ok());
            Ok(Space::tightest(statuses.chain([&own_status])))
        }
        keys => Err(BenchError::PrefixInUse(keys)),
    }
}

async fn count_keys(connection: &mut Connection) -> Result<u64, CommandError> {
    let KeyRange { key, end } = KeyRange::prefix(KEY_PREFIX.as_bytes());
    let request = RangeRequest { key, range_end: end, count_only: true, ..RangeRequest::default() };
    let response: RangeResponse = cluster::call(connection, "/etcdserverpb.KV/Range", request).await?;
    Ok(response.count as u64)
}

/// Turns the flags into a schedule that fits into `space`, which is `None` if there is no quota.
fn schedule(args: &BenchArgs, space: Option<Space>) -> Result<Schedule, BenchError> {
    let method = match args.request {
        RequestType::Put => Method::Put,
        RequestType::Txn => Method::Txn,
        RequestType::Get => Method::Get,
        RequestType::GetSerializable => Method::SerializableGet,
    };
    let requests = args.rate.map_or(u64::MAX, |rate| rate.saturating_mul(args.seconds));
    let keys = args.keys.unwrap_or(DEFAULT_KEYS.min(requests));
    let mut schedule = Schedule {
        workload: Workload { method, prefix: KEY_PREFIX, keys, value_len: args.value_size },
        connections: args.connections,
        clients: args.clients,
        rate: args.rate,
        seconds: args.seconds,
        requests_max: None,
    };
    let Some(space) = space else { return Ok(schedule) };
    let writes_max = footprint(&schedule).writes_within(space.allowance());
    // A measurement without a rate can stop at any time, once each client has sent one request.
    let writes_min =
        writes(&schedule).unwrap_or(schedule.initial_keys().saturating_add(schedule.concurrency()));
    if writes_min > writes_max {
        return Err(BenchError::Quota { growth_bytes: footprint(&schedule).growth(writes_min), space });
    }
    if writes(&schedule).is_none() {
        schedule.requests_max = Some(writes_max - schedule.initial_keys());
    }
    Ok(schedule)
}

fn footprint(schedule: &Schedule) -> Footprint {
    let Workload { keys, value_len, .. } = schedule.workload;
    Footprint { keys, key_bytes: (KEY_PREFIX.len() + KEY_LEN) as u64, value_bytes: value_len as u64 }
}

/// Returns the number of writes in both phases, or `None` if only the speed of the server limits it.
fn writes(schedule: &Schedule) -> Option<u64> {
    let measured = match (schedule.measures_writes(), schedule.rate) {
        (false, _) => 0,
        (true, Some(rate)) => rate.saturating_mul(schedule.seconds),
        (true, None) => schedule.requests_max?,
    };
    Some(schedule.initial_keys().saturating_add(measured))
}

/// Describes what the benchmark is about to write.
fn announcement(schedule: &Schedule, endpoint: &Endpoint, space: Option<Space>) -> String {
    let Schedule { workload, rate, seconds, .. } = *schedule;
    let (keys, value_size) = (counted(workload.keys, "key"), size(workload.value_len as u64));
    let mut text =
        format!("The benchmark uses {keys} under {KEY_PREFIX} on {endpoint}, with values of {value_size}.\n");
    let speed = rate.map_or("as fast as possible".to_owned(), |rate| format!("at {rate} per second"));
    if schedule.initial_keys() > 0 {
        text += &format!("It first writes each key once, {speed}.\n");
    }
    let requests = if schedule.measures_writes() { "writes" } else { "reads" };
    text += &format!(
        "It sends {requests} {speed} for {}, and then deletes the keys.\n",
        counted(seconds, "second")
    );
    let footprint = footprint(schedule);
    text += &match writes(schedule) {
        Some(writes) => {
            let (growth, writes) = (size(footprint.growth(writes)), counted(writes, "write"));
            format!("Its history, at most {writes} or about {growth}, stays until the next compaction.\n")
        }
        None => format!(
            "Each write adds about {} of history until the next compaction.\n",
            size(footprint.growth(1))
        ),
    };
    text + &space.map_or("The database has no quota.".to_owned(), |Space { size_bytes, quota_bytes }| {
        format!("The database uses {} of its quota of {}.", size(size_bytes), size(quota_bytes))
    })
}

/// Returns the address, the TLS settings and the token with which the load generator imitates `connection`.
fn target(client: &Client, connection: &Connection) -> Result<Target, BenchError> {
    let endpoint = connection.endpoint();
    if endpoint.is_unix {
        return Err(BenchError::UnixSocket(endpoint.clone()));
    }
    // A name such as `localhost` may have addresses on which the server does not listen.
    let timeout = client.dial_timeout.unwrap_or(client.request_timeout);
    let address = endpoint.address.to_socket_addrs().and_then(|mut addresses| {
        let address = addresses.find(|address| TcpStream::connect_timeout(address, timeout).is_ok());
        address.ok_or_else(|| io::Error::other("none of its addresses accepts a connection"))
    });
    Ok(Target {
        address: address.map_err(|error| BenchError::Connection(endpoint.clone(), error))?,
        tls: client.tls.clone().filter(|_| endpoint.is_secure).map(|tls| (tls, endpoint.host().to_owned())),
        token: connection.token().map(str::to_owned),
        renewed_token: Arc::default(),
    })
}

/// Writes the keys if the measurement needs them, measures, and prints the results. Returns the status
/// for a partial result if the measurement has ended early.
fn generate_load(
    schedule: &Schedule,
    target: &Target,
    endpoint: &Endpoint,
    is_interrupted: &AtomicBool,
) -> Result<ExitCode, BenchError> {
    let broken = |error| BenchError::Connection(endpoint.clone(), error);
    let check = |summary: Summary| match summary.failures {
        0 if is_interrupted.load(Ordering::Relaxed) => Err(BenchError::Interrupted),
        0 if !summary.kept_up => Err(BenchError::RateNotSustained),
        0 => Ok(()),
        count => {
            let first = summary.first_failure.unwrap_or_else(|| "no response".to_owned());
            Err(BenchError::RequestsFailed { count, first })
        }
    };
    if schedule.initial_keys() > 0 {
        check(schedule.write_keys(target, is_interrupted).map_err(broken)?)?;
    }
    let summary = schedule.measure(target, is_interrupted).map_err(broken)?;
    let is_exhausted = schedule.is_exhausted(summary.completed);
    if is_exhausted {
        let seconds = summary.elapsed.as_secs_f64();
        note(format_args!("The measurement stopped after {seconds:.1} seconds, to stay below the quota."));
    }
    if summary.operations > 0 {
        print_line(report(&summary)).or_else(|error| match error.kind() {
            io::ErrorKind::BrokenPipe => Ok(()),
            _ => Err(CommandError::Output(error)),
        })?;
    }
    let has_results = summary.operations > 0;
    match check(summary) {
        Err(BenchError::Interrupted) if has_results => {
            note("The benchmark was interrupted, so the results cover only a part of the measurement.");
            Ok(ExitCode::from(exit::PARTIAL))
        }
        result => result.map(|()| exit::complete_if(!is_exhausted)),
    }
}

fn report(summary: &Summary) -> String {
    let (rate, total) = (summary.rate(), counted(summary.operations, "successful request"));
    let mut text = format!("Throughput: {rate:.0} requests per second ({total})\nLatency:");
    for (label, quantile) in QUANTILES {
        text +=
            &format!("\n  {label:7} {:10.3} ms", summary.latencies.quantile(quantile).as_secs_f64() * 1e3);
    }
    text
}

/// Deletes the keys of the benchmark. It connects again, because the member that was measured may have failed.
async fn delete_keys(client: &Client, rate: Option<u64>) -> Result<(), CommandError> {
    let mut connection = cluster::connect(client).await?;
    let keys = count_keys(&mut connection).await?;
    if keys == 0 {
        return Ok(());
    }
    note(format_args!("Deleting {} under {KEY_PREFIX}", counted(keys, "key")));
    for (index, prefix) in deletion_prefixes(keys).enumerate() {
        if let Some(rate) = rate.filter(|_| index > 0) {
            tokio::time::sleep(Duration::from_secs_f64(1.0 / rate as f64)).await;
        }
        let KeyRange { key, end } = KeyRange::prefix(prefix.as_bytes());
        let request = DeleteRangeRequest { key, range_end: end, prev_kv: false };
        let _: DeleteRangeResponse =
            cluster::call(&mut connection, "/etcdserverpb.KV/DeleteRange", request).await?;
    }
    Ok(())
}

/// Divides `keys` keys, whose names are random hexadecimal numbers, into groups by their first digits.
fn deletion_prefixes(keys: u64) -> impl Iterator<Item = String> {
    let digits = (keys.div_ceil(DELETE_KEYS_MAX).next_power_of_two().ilog2().div_ceil(4)) as usize;
    (0..1u64 << (4 * digits)).map(move |group| match digits {
        0 => KEY_PREFIX.to_owned(),
        _ => format!("{KEY_PREFIX}{group:0digits$x}"),
    })
}

/// The signals that ask the program to stop: Ctrl-C, `kill`, and the loss of the terminal.
struct StopSignals([Signal; 3]);

impl StopSignals {
    fn new() -> io::Result<StopSignals> {
        Ok(StopSignals([
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
            signal(SignalKind::hangup())?,
        ]))
    }

    async fn next(&mut self) {
        futures_util::future::select_all(self.0.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::tests::parse_line;

    const SMALL: Space = Space { size_bytes: 0, quota_bytes: 10 << 20 };

    fn schedule_of(args: &str, space: Option<Space>) -> Result<Schedule, BenchError> {
        let Command::Bench(args) = parse_line(&format!("bench {args}")).unwrap() else { panic!("{args}") };
        schedule(&args, space)
    }

    #[test]
    fn a_low_rate_writes_only_the_keys_that_it_needs() {
        for (args, initial_keys, total) in [
            ("put --rate=10", 0, 100),
            ("get --rate 10 --endpoint http://[::1]:2379", 100, 100),
            ("txn --rate 10 --keys 7", 7, 107),
        ] {
            let schedule = schedule_of(args, Some(SMALL)).unwrap();
            assert_eq!((schedule.initial_keys(), writes(&schedule)), (initial_keys, Some(total)), "{args}");
        }
    }

    #[test]
    fn a_run_that_cannot_fit_is_refused() {
        for args in
            ["put --rate 10000", "get", "txn", "put --value-size 65000", "put --rate 18446744073709551615"]
        {
            assert!(matches!(schedule_of(args, Some(SMALL)), Err(BenchError::Quota { .. })), "{args}");
            assert!(schedule_of(args, None).is_ok(), "{args}");
        }
    }

    #[test]
    fn a_run_without_a_rate_stops_before_its_requests_in_flight_exceed_the_allowance() {
        for args in ["put", "txn --keys 1000"] {
            let schedule = schedule_of(args, Some(SMALL)).unwrap();
            let last = (0..).take_while(|&succeeded| !schedule.is_exhausted(succeeded)).last().unwrap();
            let total = schedule.initial_keys() + last + schedule.concurrency();
            assert_eq!(total, footprint(&schedule).writes_within(SMALL.allowance()), "{args}");
        }
    }

    #[test]
    fn the_announcement_names_the_writes_and_their_history() {
        let schedule = schedule_of("get --rate 10", Some(SMALL)).unwrap();
        assert_eq!(
            announcement(&schedule, &Endpoint::parse("a:1", false), Some(SMALL)),
            "The benchmark uses 100 keys under kontiki-bench/ on http://a:1, with values of 256 B.\n\
             It first writes each key once, at 10 per second.\n\
             It sends reads at 10 per second for 10 seconds, and then deletes the keys.\n\
             Its history, at most 100 writes or about 50.4 KiB, stays until the next compaction.\n\
             The database uses 0 B of its quota of 10.0 MiB."
        );
    }

    #[test]
    fn many_keys_are_deleted_in_groups() {
        for (keys, groups, last) in [(1, 1, ""), (1000, 1, ""), (1001, 16, "f"), (100_000, 256, "ff")] {
            let prefixes: Vec<_> = deletion_prefixes(keys).collect();
            assert_eq!((prefixes.len(), &prefixes[groups - 1][KEY_PREFIX.len()..]), (groups, last));
            assert_eq!(prefixes[0].len(), prefixes[groups - 1].len());
        }
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for args in [
            "",
            "delete",
            "put --rate",
            "put --rate 0",
            "put --value-size 70000",
            "get --cert x",
            "get --key x",
            "get --fast yes",
        ] {
            assert!(parse_line(&format!("bench {args}")).is_err(), "{args}");
        }
    }
}
