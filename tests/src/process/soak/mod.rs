//! What API servers ask for, hour after hour: whether a server needs more and more of anything.
//!
//! Objects come, change and go at a constant rate that never waits for answers; events run out with their leases; sixty
//! watchers listen, and come again after minutes from where they were; lists are taken whole and by pages; and each minute
//! the store is compacted, as kube-apiserver does it. Every minute becomes a line of a table: what the server uses, and its
//! slowest request. At the end the last quarter is compared with the second one.

/// Requests of API servers, and what their answers must be.
mod mix;

/// The watch cache's side.
mod watchers;

/// Times of requests.
mod journal;

/// What the host does to everybody.
mod host;

/// A line a minute, and whether they stay level.
mod table;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::harness::client::Reply;
use crate::harness::scratch::scratch_root;
use crate::harness::server::{Binary, Server};

use super::{Failure, Verdict, ensure};
use host::{Probe, is_quiet};
use journal::Journal;
use mix::EventLease;
use table::{Table, Usage};

/// Clients, each with one request under way: so many answers may be missing before the rate suffers.
const WORKERS: u64 = 64;
/// Before the first minute, for clients to make their objects.
const FILLING: Duration = Duration::from_secs(10);
/// What kubeadm gives its server.
const FLAGS: [&str; 2] = ["--snapshot-count=10000", "--watch-progress-notify-interval=5s"];
/// Stalls that are printed.
const LISTED_MAX: usize = 100;

/// How long, and how much.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Lines of the table.
    pub minutes: u64,
    /// Requests a second.
    pub rate: u64,
    /// Where the table goes besides stdout.
    pub table: Option<PathBuf>,
}

/// Runs it.
pub fn run(binary: &Binary, plan: &Plan) -> Verdict {
    let mut server = Server::start(binary, &FLAGS)?;
    let address = server.client();
    let shared = Arc::new(Shared::new(plan));
    let path = plan.table.clone().unwrap_or_else(|| scratch_root().join("soak.md"));
    let mut table = Table::create(&path)?;
    let probe = Probe::start(&server.site().data_dir().with_file_name("probe"), &shared)?;
    let mut clients = watchers::start(address, &shared)?;
    clients.extend((0..WORKERS).map(|worker| mix::worker(address, worker, &shared)));
    clients.extend([
        mix::housekeeper(address, &shared),
        mix::lister(address, &shared),
        mix::compactor(address, &shared),
    ]);
    for minute in 1..=plan.minutes {
        if !shared.sleep_until(shared.begun + Duration::from_secs(60 * minute)) {
            break;
        }
        let usage = Usage::read(server.id(), &server.site().data_dir())?;
        table.add(minute, usage, shared.journal.take_minute(), probe.take_worst())?;
    }
    shared.stop.store(true, Ordering::Relaxed);
    let outcomes: Vec<_> = clients.into_iter().map(join).collect();
    let stalls = shared.journal.stalls();
    let mut in_quiet = 0;
    for (number, stall) in stalls.iter().enumerate() {
        let host = probe.worst_around(stall.sent, stall.answered);
        in_quiet += usize::from(is_quiet(host));
        if number < LISTED_MAX {
            let (overslept, synced) = host;
            table.say(&format!(
                "{stall}; beside it the host overslept {overslept:.0?} and took {synced:.0?} for a block"
            ))?;
        }
    }
    let log = server.log();
    for line in log.iter().filter(|line| line.contains(r#""level":"warn""#)) {
        table.say(line)?;
    }
    ensure(server.is_running(), || format!("the server died: {:?}", log.last()))?;
    outcomes.into_iter().collect::<Result<(), _>>()?;
    let growth = table.growth();
    let numbers = format!(
        "{} minutes of {} requests a second; requests over {:?} at {} times, {in_quiet} of them on a quiet host; {growth}; the \
         table is in {}",
        table.minutes(),
        plan.rate,
        journal::SLOW,
        stalls.len(),
        path.display()
    );
    table.say(&numbers)?;
    ensure(growth.is_level() && in_quiet == 0, || numbers.clone())?;
    Ok(numbers)
}

/// A client of the run.
type Client = JoinHandle<Result<(), Failure>>;

fn join(client: Client) -> Result<(), Failure> {
    client.join().expect("a client does not panic")
}

/// What the threads share.
struct Shared {
    /// When the first minute begins.
    begun: Instant,
    /// When the next request of the mix is due.
    timetable: Timetable,
    /// How long events live.
    event_ttl: i64,
    event_lease: EventLease,
    stop: AtomicBool,
    journal: Journal,
}

impl Shared {
    fn new(plan: &Plan) -> Shared {
        let begun = Instant::now() + FILLING;
        Shared {
            begun,
            timetable: Timetable { begun, rate: plan.rate.max(1), next: AtomicU64::new(0) },
            // There must be as many after an eighth of the time as at the end.
            event_ttl: (plan.minutes * 60 / 8).clamp(5, 600) as i64,
            event_lease: EventLease::default(),
            stop: AtomicBool::new(false),
            journal: Journal::default(),
        }
    }

    /// A thread that ends the run when it fails.
    fn spawn(
        self: &Arc<Shared>,
        work: impl FnOnce(&Arc<Shared>) -> Result<(), Failure> + Send + 'static,
    ) -> Client {
        let shared = Arc::clone(self);
        thread::spawn(move || {
            let outcome = work(&shared);
            if outcome.is_err() {
                shared.stop.store(true, Ordering::Relaxed);
            }
            outcome
        })
    }

    /// False if the run is over before.
    fn sleep_until(&self, end: Instant) -> bool {
        while !self.is_over() {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return true;
            }
            thread::sleep(left.min(Duration::from_millis(200)));
        }
        false
    }

    fn is_over(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Makes a request and notes how long it took.
    fn timed<R>(&self, what: &'static str, call: impl FnOnce() -> Reply<R>) -> Result<R, Failure> {
        let sent = Instant::now();
        let answer = call()?;
        if sent >= self.begun {
            self.journal.note(what, sent - self.begun, sent, sent.elapsed());
        }
        answer.map_err(|status| Failure::Wrong(format!("{what}: {status:?}")))
    }
}

/// Moments at a constant rate, whoever takes them.
struct Timetable {
    begun: Instant,
    rate: u64,
    next: AtomicU64,
}

impl Timetable {
    /// The next moment that nobody has.
    fn take(&self) -> Instant {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.begun + Duration::from_micros(number * 1_000_000 / self.rate)
    }
}
