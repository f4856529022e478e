//! Checks that the server's connection limits protect well-behaved clients from abusive ones.
//!
//! Each flood in `patterns` exceeds one limit of `docs/reference/limits.md`. Meanwhile, a well-behaved client
//! puts and gets continuously. Like grpc-go, it sends a PING with every call and a WINDOW_UPDATE for every
//! response. A further `IDLE_CONNECTIONS` connections stay open and idle.
//!
//! No well-behaved connection may be closed, memory growth must stay within `GROWTH_BYTES_MAX`, and the log
//! must name each limit at most once a minute. The p99 latency of the well-behaved client is a timing target.
//!
//! The floods are only ever sent to a Kontiki server that the check has started itself.

mod patterns;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::remote_clients::{AffinityGuard, use_idle_priority, with_realtime_priority};
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::wire::{Frame, FrameKind};

use super::targets::Targets;
use super::{CheckResult, Failure, ensure, require_kontiki};
use kontiki_tests::harness::memory::resident_bytes;
use patterns::Flood;

/// The number of connections that one Kubernetes API server opens.
const IDLE_CONNECTIONS: usize = 71;
/// The maximum memory growth under any one flood. A single connection may use up to 64 MiB.
const GROWTH_BYTES_MAX: u64 = 128 << 20;
/// The message that the server logs when a client exceeds a limit.
const LIMIT_MESSAGE: &str = "rejected a client";
/// The minimum interval between log messages about the same limit.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The duration of each flood and the latency target for the well-behaved client.
#[derive(Clone, Copy, Debug)]
struct Settings {
    duration: Duration,
    /// The target for the p99 latency, as a multiple of the baseline.
    factor: u32,
    /// An allowance for noise that is added to the target.
    noise: Duration,
}

/// The settings for an otherwise idle machine.
const FULL: Settings = Settings { duration: Duration::from_secs(30), factor: 2, noise: Duration::ZERO };
/// The settings for a machine on which the floods, the server and other work share two CPUs.
const DEFAULT: Settings =
    Settings { duration: Duration::from_secs(2), factor: 10, noise: Duration::from_millis(150) };

/// Runs each flood in turn, for 30 s if `full` is set and for 2 s otherwise.
pub fn run(binary: &Binary, full: bool, targets: &mut Targets) -> CheckResult {
    require_kontiki(binary, "floods")?;
    let settings = if full { FULL } else { DEFAULT };
    let mut server = Server::start(binary, &[])?;
    let address = server.client();
    patterns::prepare(address)?;
    let idle = (0..IDLE_CONNECTIONS).map(|_| Client::open(address)).collect::<Result<Vec<_>, _>>()?;
    let process = server.id();
    let _affinity = AffinityGuard::avoid_process(process)?;
    let empty = resident_bytes(process)?;
    let baseline = ClientLatency::measure(address, settings.duration)?;
    let before = resident_bytes(process)?;
    // The well-behaved client's own writes use memory in every phase, so subtract that amount per flood.
    let written = before.saturating_sub(empty);
    let (mut worst, mut peak) = (Duration::ZERO, 0);
    println!("baseline: {baseline}");
    let started = Instant::now();
    for (count, kind) in (1..).zip(patterns::FLOODS) {
        let during = measure_during(address, kind, settings.duration)
            .map_err(|failure| add_context(kind, &failure))?;
        let growth = resident_bytes(process)?.saturating_sub(before + count * written);
        println!("{:20} {during}, memory growth {} MiB", kind.name, growth >> 20);
        assert!(server.is_running(), "{}: the server exited", kind.name);
        let bound = baseline.p99 * settings.factor + settings.noise;
        targets.at_most(&format!("p99 during flood ({})", kind.name), during.p99, bound);
        assert!(growth <= GROWTH_BYTES_MAX, "{}: memory grew by {} MiB", kind.name, growth >> 20);
        (worst, peak) = (worst.max(during.p99), peak.max(growth));
    }
    for mut client in idle {
        let response = client.range(&get("a"))?;
        assert!(response.is_ok(), "a request on an idle connection failed: {response:?}");
    }
    let lines = check_log(&server.log(), started.elapsed())?;
    Ok(format!(
        "{} floods; p99 {:?} baseline, {worst:?} worst; memory growth {} MiB; {lines} log messages",
        patterns::FLOODS.len(),
        baseline.p99,
        peak >> 20
    ))
}

fn add_context(kind: &Flood, failure: &Failure) -> Failure {
    Failure::Violation(format!("{}: {failure}", kind.name))
}

/// Measures the well-behaved client for the duration `time` while the flood `kind` runs.
fn measure_during(address: SocketAddr, kind: &Flood, time: Duration) -> Result<ClientLatency> {
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        let flooder = scope.spawn(|| {
            use_idle_priority();
            (kind.run)(address, &done)
        });
        let latency = ClientLatency::measure(address, time);
        done.store(true, Ordering::Relaxed);
        flooder.join().expect("the flood thread panicked")?;
        latency
    })
}

/// The latencies that the well-behaved client observed.
#[derive(Clone, Copy, Debug)]
struct ClientLatency {
    p99: Duration,
    max: Duration,
    calls: usize,
}

impl std::fmt::Display for ClientLatency {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} calls, p99 {:.1?}, max {:.1?}", self.calls, self.p99, self.max)
    }
}

impl ClientLatency {
    /// Alternates puts and gets on one connection for the duration `time`. Every call must succeed.
    fn measure(address: SocketAddr, time: Duration) -> Result<ClientLatency> {
        with_realtime_priority(|| ClientLatency::run_calls(address, time))
    }

    fn run_calls(address: SocketAddr, time: Duration) -> Result<ClientLatency> {
        let mut client = Client::open(address)?;
        let mut times = Vec::new();
        let end = Instant::now() + time;
        while Instant::now() < end {
            let started = Instant::now();
            client.conn().send(&Frame::new(FrameKind::Ping, 0, 0, *b"grpc-go!"))?;
            if times.len() % 2 == 0 {
                let response = client.put(b"key", &(times.len() as u64).to_be_bytes())?;
                assert!(response.is_ok(), "{response:?}");
            } else {
                let response = client.range(&get("key"))?;
                assert!(response.is_ok(), "{response:?}");
            }
            times.push(started.elapsed());
        }
        times.sort();
        let (calls, max) = (times.len(), times.last().copied().unwrap_or_default());
        assert!(calls > 0, "no call completed");
        Ok(ClientLatency { p99: times[calls * 99 / 100], max, calls })
    }
}

/// Checks that each exceeded limit is logged with the client's address and a remedy, and at most once a
/// minute. Returns the number of such messages.
fn check_log(log: &[String], time: Duration) -> Result<usize> {
    let mut counts = BTreeMap::new();
    for line in log.iter().filter(|line| line.contains(LIMIT_MESSAGE)) {
        let line: serde_json::Value = serde_json::from_str(line)?;
        let text = |key: &str| line[key].as_str().unwrap_or_default().to_owned();
        assert!(text("remote-addr").starts_with("127.0.0.1:"), "{}", line.to_string());
        assert!(!text("remedy").is_empty(), "{}", line.to_string());
        *counts.entry(text("reason")).or_insert(0) += 1;
    }
    let max = 1 + (time.as_secs() / LOG_INTERVAL.as_secs()) as usize;
    for (reason, count) in &counts {
        assert!(*count <= max, "{reason} was logged {count} times within {time:?}");
    }
    for reason in patterns::FLOODS.iter().filter_map(|kind| kind.reason) {
        assert!(counts.contains_key(reason), "{reason} was never logged: {counts:?}");
    }
    Ok(counts.values().sum())
}
