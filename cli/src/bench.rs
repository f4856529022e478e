//! `kontiki bench`: measures the throughput and latency of any server that implements etcd's API.
//!
//! The requests are sent by the `load` crate. By default the load is closed-loop: each client sends its next
//! request as soon as it has a response. With `--rate` it is open-loop, and latency is measured from the time
//! at which a request was due, so that a stall of the server is not hidden (coordinated omission).

use std::fs;
use std::io;
use std::net::ToSocketAddrs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::builder::RangedU64ValueParser;
use clap::{Args, ValueEnum};
use load::{LoadMode, Method, Plan, Summary, Target, VALUE_LEN_MAX, Workload, call_once, run_with_callback};

pub(crate) const EXAMPLES: &str = "\
Examples:
  kontiki bench put
  kontiki bench get --endpoint 10.0.0.1:2379 --rate 5000 --seconds 30";

/// The prefix of all keys that the benchmark writes.
const KEY_PREFIX: &str = "kontiki-bench/";

/// The latency quantiles in the report, with their labels.
const QUANTILES: [(&str, f64); 6] =
    [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999), ("p99.99", 0.9999), ("max", 1.0)];

#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    /// Type of request to measure
    request: RequestType,

    /// Address of the server
    #[arg(long, alias = "endpoints", value_name = "HOST:PORT", default_value = "127.0.0.1:2379")]
    endpoint: String,

    /// Send this many requests per second, whether or not the server keeps up.
    ///
    /// Latency is then measured from the time at which each request was due. Without this
    /// flag, each client sends its next request as soon as it has a response.
    #[arg(long, verbatim_doc_comment, value_name = "N", value_parser = positive::<u64>())]
    rate: Option<u64>,

    /// Number of connections
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = positive::<usize>())]
    connections: usize,

    /// Number of concurrent clients on each connection
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = positive::<usize>())]
    clients: usize,

    /// Duration of the measurement, in seconds
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = positive::<u64>())]
    seconds: u64,

    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = positive::<u64>())]
    keys: u64,

    /// Size of each value in bytes, at most 65000
    #[arg(long, value_name = "BYTES", default_value_t = 256)]
    #[arg(value_parser = positive::<usize>().range(1..=VALUE_LEN_MAX as u64))]
    value_size: usize,

    /// Connect with TLS, and verify the server with the CA certificates in this file
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,

    /// Client certificate to present when connecting with TLS; requires --cacert
    #[arg(long, value_name = "FILE", requires = "key", requires = "cacert")]
    cert: Option<PathBuf>,

    /// Private key for the client certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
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

impl BenchArgs {
    /// Returns `--endpoint` as `host:port`. A URL scheme is removed.
    fn address(&self) -> &str {
        self.endpoint.trim_start_matches("https://").trim_start_matches("http://")
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum BenchError {
    #[error("cannot resolve the endpoint {0}: {1}; give it as HOST:PORT")]
    Resolve(String, io::Error),
    #[error("cannot read {0}: {1}")]
    ReadFile(PathBuf, io::Error),
    #[error("the endpoint {0} needs TLS; give the certificate of its CA with --cacert")]
    CaMissing(String),
    #[error("cannot set up TLS: {0}")]
    Tls(String),
    #[error("the benchmark against {0} failed: {1}")]
    Connection(String, io::Error),
    #[error("{count} requests failed; the first error was: {first}")]
    RequestsFailed { count: u64, first: String },
    #[error("the server could not sustain the requested rate")]
    RateNotSustained,
}

pub(crate) fn run(args: &BenchArgs) -> Result<ExitCode, BenchError> {
    let summary = measure(args, &target(args)?)
        .map_err(|error| BenchError::Connection(args.address().into(), error))?;
    match summary.first_failure {
        Some(first) => Err(BenchError::RequestsFailed { count: summary.failures, first }),
        None if !summary.kept_up => Err(BenchError::RateNotSustained),
        None => Ok(ExitCode::SUCCESS),
    }
}

/// Writes the keys, runs the measurement and deletes the keys. Returns the summary of the measurement, or
/// that of the initial writes if one of them failed, in which case the measurement is skipped.
fn measure(args: &BenchArgs, target: &Target) -> io::Result<Summary> {
    let keys = args.keys;
    let workload = Workload { method: Method::Put, prefix: KEY_PREFIX, keys, value_len: args.value_size };
    let preload = Plan {
        workload,
        connections: args.connections,
        mode: LoadMode::ClosedLoop { streams: args.clients },
        duration: Duration::from_secs(3600),
        requests: Some(keys),
        seed: 0,
    };
    let mut summary = run_with_progress("Writing the keys", target, &preload)?;
    if summary.failures == 0 {
        let method = match args.request {
            RequestType::Put => Method::Put,
            RequestType::Txn => Method::Txn,
            RequestType::Get => Method::Get,
            RequestType::GetSerializable => Method::SerializableGet,
        };
        let plan = Plan {
            workload: Workload { method, ..workload },
            mode: args.rate.map_or(preload.mode, |rate| LoadMode::OpenLoop { rate: rate as f64 }),
            duration: Duration::from_secs(args.seconds),
            requests: None,
            seed: 1,
            ..preload
        };
        summary = run_with_progress("Measuring", target, &plan)?;
        print!("{}", report(&summary));
    }
    eprintln!("Deleting the keys under {KEY_PREFIX}");
    (0..=u8::MAX).try_for_each(|group| delete_group(target, group))?;
    Ok(summary)
}

/// Resolves the endpoint and loads the TLS files, if any.
fn target(args: &BenchArgs) -> Result<Target, BenchError> {
    if args.endpoint.starts_with("https://") && args.cacert.is_none() {
        return Err(BenchError::CaMissing(args.endpoint.clone()));
    }
    let address = args
        .address()
        .to_socket_addrs()
        .and_then(|mut addresses| addresses.next().ok_or_else(|| io::Error::other("it has no IP address")))
        .map_err(|error| BenchError::Resolve(args.address().into(), error))?;
    let Some(ca_file) = &args.cacert else { return Ok(address.into()) };
    // An IPv6 address is enclosed in brackets, which are not part of the TLS server name.
    let host = args.address().rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']));
    let read = |file: &Path| fs::read(file).map_err(|error| BenchError::ReadFile(file.to_owned(), error));
    let client_cert = match (&args.cert, &args.key) {
        (Some(cert), Some(key)) => Some((read(cert)?, read(key)?)),
        _ => None,
    };
    Target::from(address)
        .with_tls(host, &read(ca_file)?, client_cert)
        .map_err(|error| BenchError::Tls(error.to_string()))
}

/// Runs `plan`, and prints the current throughput to standard error once a second.
fn run_with_progress(phase: &str, target: &Target, plan: &Plan) -> io::Result<Summary> {
    let (mut reported, mut reported_at) = (0, Instant::now());
    run_with_callback(target, plan, &mut |completed| {
        let elapsed = reported_at.elapsed();
        if elapsed >= Duration::from_secs(1) {
            let rate = (completed - reported) as f64 / elapsed.as_secs_f64();
            eprintln!("{phase}: {rate:.0} requests per second");
            (reported, reported_at) = (completed, Instant::now());
        }
        ControlFlow::Continue(())
    })
}

fn report(summary: &Summary) -> String {
    let (rate, total) = (summary.rate(), summary.operations);
    let mut text =
        format!("Throughput: {rate:.0} requests per second ({total} requests in total)\nLatency:\n");
    for (label, quantile) in QUANTILES {
        text +=
            &format!("  {label:7} {:10.3} ms\n", summary.latencies.quantile(quantile).as_secs_f64() * 1e3);
    }
    text
}

/// Deletes the keys whose first two hexadecimal digits after the prefix equal `group`. Deleting in 256 groups
/// keeps each request small enough not to delay other clients.
fn delete_group(target: &Target, group: u8) -> io::Result<()> {
    let start = format!("{KEY_PREFIX}{group:02x}");
    // `g` sorts after every hexadecimal digit.
    let end = format!("{start}g");
    // Encode a `DeleteRangeRequest`. The tags are those of its fields `key` and `range_end`.
    let mut message = Vec::new();
    for (tag, key) in [(0x0a, start), (0x12, end)] {
        message.extend([tag, key.len() as u8]);
        message.extend_from_slice(key.as_bytes());
    }
    call_once(target, "/etcdserverpb.KV/DeleteRange", &message)
}

#[cfg(test)]
mod tests {
    use crate::Command;
    use crate::tests::parse_line;

    #[test]
    fn flag_values_follow_an_equals_sign_or_a_space() {
        let line = "bench put --rate=500 --connections 3 --endpoints http://[::1]:2379";
        let Command::Bench(args) = parse_line(line).unwrap() else { panic!("{line}") };
        assert_eq!((args.rate, args.connections, args.address()), (Some(500), 3, "[::1]:2379"));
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
            "get --cert x --key y",
            "get --fast yes",
        ] {
            assert!(parse_line(&format!("bench {args}")).is_err(), "{args}");
        }
    }
}
