//! Runs a Kubernetes-like workload for hours, and verifies that the server's resource usage does not grow.
//!
//! The `workload` creates, updates and deletes objects at a constant rate that does not wait for responses.
//! Events expire with their leases, lists are read whole and in pages, and the store is compacted every
//! minute in the way kube-apiserver does it. About sixty `watchers` follow the changes and resume every few
//! minutes.
//!
//! Each minute adds a row to a `table` with the server's resource usage and the request latencies from
//! `latency_log`. At the end, the last quarter of the run is compared with the second. Stalls are counted
//! if they occur while the `host` is otherwise idle.

mod host;
mod latency_log;
mod table;
mod watchers;
mod workload;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::harness::client::{Reply, expect_ok};
use crate::harness::server::{Binary, Server};

use host::{Probe, is_idle};
use latency_log::LatencyLog;
use table::Table;
pub use table::{Growth, Usage};
use workload::EventLease;

/// The number of clients, each with one request in flight. The rate drops only if all of them are waiting.
const WORKERS: u64 = 64;
/// The time before the first measured minute, in which the clients create their objects.
const FILL_DURATION: Duration = Duration::from_secs(10);
/// The tuning flags that kubeadm passes to etcd.
const FLAGS: [&str; 2] = ["--snapshot-count=10000", "--watch-progress-notify-interval=5s"];
/// The maximum number of stalls that are printed.
const LISTED_MAX: usize = 100;

/// The options of a soak run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The duration in minutes, which is also the number of rows in the table.
    pub minutes: u64,
    /// The number of requests per second.
    pub rate: u64,
    /// The file that receives a copy of the table.
    pub table: PathBuf,
}

/// Runs the workload for `plan.minutes` minutes. Returns the number of occasions on which requests took more
/// than 100 ms although the host was idle.
///
/// # Errors
///
/// Fails if a response or an event is wrong, or if the server exits. A run of eight minutes or more also
/// fails if the usage of a resource grows.
pub fn run(binary: &Binary, plan: &Options) -> Result<usize> {
    let mut server = Server::start(binary, &FLAGS)?;
    let address = server.client();
    let shared = Arc::new(Shared::new(plan));
    let mut table = Table::create(&plan.table)?;
    let probe = Probe::start(&server.site().data_dir().with_file_name("probe"), &shared)?;
    let mut clients = watchers::start(address, &shared);
    clients.extend((0..WORKERS).map(|worker| workload::worker(address, worker, &shared)));
    clients.extend([
        workload::periodic_client(address, &shared),
        workload::lister(address, &shared),
        workload::compactor(address, &shared),
    ]);
    for minute in 1..=plan.minutes {
        if !shared.sleep_until(shared.started + Duration::from_secs(60 * minute)) {
            break;
        }
        let usage = Usage::read(server.id(), &server.site().data_dir())?;
        table.add(minute, usage, shared.latencies.take_minute(), probe.take_worst())?;
    }
    shared.stop.store(true, Ordering::Relaxed);
    let outcomes: Vec<_> = clients.into_iter().map(join).collect();
    let stalls = shared.latencies.stalls();
    let mut unexplained_stalls = 0;
    for (number, stall) in stalls.iter().enumerate() {
        let host = probe.worst_around(stall.sent, stall.completed);
        unexplained_stalls += usize::from(is_idle(host));
        if number < LISTED_MAX {
            let (wakeup_delay, sync_time) = host;
            table.write_line(&format!(
                "{stall}; host wakeup delay {wakeup_delay:.0?}, host sync time {sync_time:.0?}"
            ))?;
        }
    }
    let log = server.log();
    for line in log.iter().filter(|line| line.contains(r#""level":"warn""#)) {
        table.write_line(line)?;
    }
    ensure!(server.is_running(), "the server exited: {:?}", log.last());
    outcomes.into_iter().collect::<Result<(), _>>()?;
    let growth = table.growth();
    let summary = format!(
        "{} minutes at {} requests per second; stalls over {:?}: {}, {unexplained_stalls} of them on an \
         idle host; {growth}; the table is in {}",
        table.minutes(),
        plan.rate,
        latency_log::SLOW,
        stalls.len(),
        plan.table.display()
    );
    table.write_line(&summary)?;
    ensure!(growth.is_stable(), "{summary}");
    Ok(unexplained_stalls)
}

/// The handle of a client thread.
type ClientThread = JoinHandle<Result<()>>;

fn join(client: ClientThread) -> Result<()> {
    client.join().expect("a client thread panicked")
}

/// The state shared by all client threads.
struct Shared {
    /// The start of the first measured minute.
    started: Instant,
    /// The schedule of the workload's requests.
    schedule: Schedule,
    /// The TTL of event leases, in seconds.
    event_ttl: i64,
    event_lease: EventLease,
    stop: AtomicBool,
    latencies: LatencyLog,
}

impl Shared {
    fn new(plan: &Options) -> Shared {
        let started = Instant::now() + FILL_DURATION;
        Shared {
            started,
            schedule: Schedule { started, rate: plan.rate.max(1), next: AtomicU64::new(0) },
            // The number of live events must reach its steady state within the first eighth of the run.
            event_ttl: (plan.minutes * 60 / 8).clamp(5, 600) as i64,
            event_lease: EventLease::default(),
            stop: AtomicBool::new(false),
            latencies: LatencyLog::default(),
        }
    }

    /// Spawns a client thread. If `work` fails, the whole run stops.
    fn spawn(
        self: &Arc<Shared>,
        work: impl FnOnce(&Arc<Shared>) -> Result<()> + Send + 'static,
    ) -> ClientThread {
        let shared = Arc::clone(self);
        thread::spawn(move || {
            let outcome = work(&shared);
            if outcome.is_err() {
                shared.stop.store(true, Ordering::Relaxed);
            }
            outcome
        })
    }

    /// Sleeps until `end`. Returns false if the run stops first.
    fn sleep_until(&self, end: Instant) -> bool {
        while !self.is_stopped() {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return true;
            }
            thread::sleep(left.min(Duration::from_millis(200)));
        }
        false
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Makes a call and records its latency under the name `operation`.
    fn timed<R>(&self, operation: &'static str, call: impl FnOnce() -> Reply<R>) -> Result<R> {
        let sent = Instant::now();
        let reply = call();
        if sent >= self.started {
            self.latencies.record(operation, sent - self.started, sent, sent.elapsed());
        }
        expect_ok(reply).context(operation)
    }
}

/// Hands out send times at a constant rate to whichever client is free.
struct Schedule {
    started: Instant,
    rate: u64,
    next: AtomicU64,
}

impl Schedule {
    /// Claims the next send time.
    fn take(&self) -> Instant {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.started + Duration::from_micros(number * 1_000_000 / self.rate)
    }
}
