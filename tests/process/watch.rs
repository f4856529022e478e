//! Checks thousands of watchers under write load, with concurrent compactions and clients that stop reading.
//!
//! No event may be lost, duplicated or reordered, and no revision may be split across responses. A client
//! that has stopped reading must cost the server very little memory. Finally, a watcher must receive events
//! from before a restart, which the server has to read from disk.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::watch::{Watch, watch_key, watch_range};

use super::targets::Targets;
use super::{CheckResult, Failure, HANG_TIMEOUT, ensure};

/// The number of distinct keys that are written.
const KEYS: u64 = 1000;
const WRITERS: u64 = 4;
const WRITES_PER_SECOND: u64 = 1000;
const STREAMS: u64 = 20;
/// The number of clients that stop reading for a while.
const STALLED_CLIENTS: u64 = 8;
/// The number of watchers on each stalled client. Each of them watches all keys.
const STALLED_WATCHERS: u64 = 20;
/// The number of recent revisions that each compaction keeps.
const KEPT_REVISIONS: i64 = 500;
/// The maximum server memory, in bytes, that one stalled client may cost.
const STALLED_BYTES_MAX: i64 = 1 << 20;
/// Once the writers have stopped, a stream that is silent for this long is taken to be complete.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of events that a watcher requests from before a restart.
const COLD_EVENTS: i64 = 200;
/// The size of their values in bytes. It is large enough that each one needs its own disk read.
const COLD_VALUE_LEN: usize = 20 << 10;
/// The target for the time to deliver all of those events.
const COLD_DELIVERY_TARGET: Duration = Duration::from_secs(4);

/// The number of watchers and the length of the stall.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// The total number of watchers on the clients that keep reading.
    pub watchers: u64,
    /// The time for which the stalled clients do not read.
    pub stall: Duration,
}

impl Size {
    /// 2,000 watchers and a stall of 6 s.
    pub const DEFAULT: Size = Size { watchers: 2000, stall: Duration::from_secs(6) };
    /// 10,000 watchers and a stall of 60 s.
    pub const FULL: Size = Size { watchers: 10_000, stall: Duration::from_secs(60) };
}

/// Runs the check.
pub fn run(binary: &Binary, size: Size, targets: &mut Targets) -> CheckResult {
    let server = Server::start(binary, &[])?;
    let address = server.client();
    let shared = Arc::new(Shared::default());
    let streams: Vec<_> = (0..STREAMS)
        .map(|n| Stream::open(address, keys_of(n, size.watchers / STREAMS), &shared, false))
        .collect::<Result<_, _>>()?;
    let stalled: Vec<_> = (0..STALLED_CLIENTS)
        .map(|_| Stream::open(address, vec![WatchedKeys::All; STALLED_WATCHERS as usize], &shared, true))
        .collect::<Result<_, _>>()?;
    let writers: Vec<_> = (0..WRITERS).map(|n| spawn_writer(address, n, &shared)).collect();
    let compactor = spawn_compactor(address, &shared);
    // Measure how much memory grows in half of the stall time without a stall. Twice that amount is later
    // subtracted from the growth during the stall.
    let half_stall = size.stall / 2;
    thread::sleep(half_stall);
    let before = resident(server.id());
    thread::sleep(half_stall);
    let baseline_growth = resident(server.id()) - before;
    shared.stalled.store(true, Ordering::Relaxed);
    let before = resident(server.id());
    thread::sleep(size.stall);
    let stalled_growth = resident(server.id()) - before;
    shared.stalled.store(false, Ordering::Relaxed);
    thread::sleep(half_stall);
    shared.stop.store(true, Ordering::Relaxed);
    let mut written = BTreeMap::new();
    for writer in writers {
        written.extend(join(writer)?);
    }
    join(compactor)?;
    let (mut received, mut count) = (0, 0);
    for stream in streams.into_iter().chain(stalled) {
        count += stream.watchers;
        received += stream.check(&written).map_err(|failure| {
            Failure::Violation(format!(
                "{failure}; the server's last warning: {:?}",
                server.log().iter().rfind(|line| line.contains("warn"))
            ))
        })?;
    }
    let bytes_per_client = (stalled_growth - 2 * baseline_growth).max(0) / STALLED_CLIENTS as i64;
    let summary = format!(
        "{count} watchers received {received} events for {} writes; a stall of {:?} cost {} KiB \
         per client",
        written.len(),
        size.stall,
        bytes_per_client >> 10
    );
    assert!(bytes_per_client < STALLED_BYTES_MAX, "stalled clients cost too much memory: {summary}");
    let cold = time_cold_events(binary)?;
    targets.at_most("delivery of events from disk", cold, COLD_DELIVERY_TARGET);
    Ok(format!("{summary}; {COLD_EVENTS} events from before a restart took {} ms", cold.as_millis()))
}

/// Returns how long a watcher takes to receive events that were written before a restart.
fn time_cold_events(binary: &Binary) -> Result<Duration> {
    let mut server = Server::start(binary, &[])?;
    let mut client = Client::open(server.client())?;
    for n in 0..COLD_EVENTS {
        let response = client.put(&key_name(n as u64), &[b'c'; COLD_VALUE_LEN])?;
        response.map_err(|status| Failure::Violation(format!("put: {status:?}")))?;
    }
    server.restart(binary)?;
    let started = Instant::now();
    let mut watch = Watch::open(server.client())?;
    watch.create(pb::WatchCreateRequest { start_revision: 2, ..WatchedKeys::All.create() })?;
    let mut received = 0;
    while received < COLD_EVENTS {
        let response = watch.recv(HANG_TIMEOUT)?;
        assert!(
            response.is_some(),
            "after a restart, a watcher received only {received} of {COLD_EVENTS} old events"
        );
        received += response.map_or(0, |response| response.events.len() as i64);
    }
    Ok(started.elapsed())
}

/// The state shared by all client threads.
#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    /// Whether the stalling clients have currently stopped reading.
    stalled: AtomicBool,
    /// The newest acknowledged revision.
    revision: AtomicI64,
}

/// The keys that a watcher watches: one key, a group of ten consecutive keys, or all keys.
#[derive(Clone, Copy, Debug)]
enum WatchedKeys {
    One(u64),
    Ten(u64),
    All,
}

impl WatchedKeys {
    fn contain(self, key: u64) -> bool {
        match self {
            WatchedKeys::One(one) => key == one,
            WatchedKeys::Ten(ten) => key / 10 == ten,
            WatchedKeys::All => true,
        }
    }

    fn create(self) -> pb::WatchCreateRequest {
        match self {
            WatchedKeys::One(one) => watch_key(key_name(one)),
            WatchedKeys::Ten(ten) => {
                watch_range(key_name(ten * 10), [key_name(ten * 10 + 9), vec![0]].concat())
            }
            WatchedKeys::All => watch_range("watched/", "watched0"),
        }
    }
}

/// Chooses the keys for `count` watchers on one stream. The first watches all keys, one in a hundred watches
/// ten keys, and the others watch one.
fn keys_of(stream: u64, count: u64) -> Vec<WatchedKeys> {
    let keys = |n: u64| match n {
        0 => WatchedKeys::All,
        n if n % 100 == 1 => WatchedKeys::Ten((stream * 7 + n) % (KEYS / 10)),
        n => WatchedKeys::One((stream * 31 + n) % KEYS),
    };
    (0..count).map(keys).collect()
}

fn key_name(key: u64) -> Vec<u8> {
    format!("watched/{key:04}").into_bytes()
}

/// The number of the key that was written at each revision.
type Written = BTreeMap<i64, u64>;

fn spawn_writer(address: SocketAddr, writer: u64, shared: &Arc<Shared>) -> JoinHandle<Result<Written>> {
    let shared = Arc::clone(shared);
    thread::spawn(move || {
        let mut client = Client::open(address)?;
        let (mut written, started) = (Written::new(), Instant::now());
        for n in 0u64.. {
            if shared.stop.load(Ordering::Relaxed) {
                break;
            }
            let due = Duration::from_secs(1) * n as u32 * WRITERS as u32 / WRITES_PER_SECOND as u32;
            thread::sleep(due.saturating_sub(started.elapsed()));
            let key = (n * WRITERS + writer) * 7 % KEYS;
            let response = client.put(&key_name(key), format!("value {n} of {writer}").as_bytes())?;
            let response = response.map_err(|status| Failure::Violation(format!("put: {status:?}")))?;
            let revision = response.header.unwrap_or_default().revision;
            written.insert(revision, key);
            shared.revision.fetch_max(revision, Ordering::Relaxed);
        }
        Ok(written)
    })
}

fn spawn_compactor(address: SocketAddr, shared: &Arc<Shared>) -> JoinHandle<Result<()>> {
    let shared = Arc::clone(shared);
    thread::spawn(move || {
        let mut client = Client::open(address)?;
        while !shared.stop.load(Ordering::Relaxed) {
            thread::sleep(Duration::from_secs(1));
            let revision = shared.revision.load(Ordering::Relaxed) - KEPT_REVISIONS;
            if revision > 0 {
                // Compacting twice at the same revision fails, which is harmless.
                let _ = client.compact(revision, false)?;
            }
        }
        Ok(())
    })
}

fn join<T>(worker: JoinHandle<Result<T>>) -> Result<T> {
    worker.join().expect("a client thread panicked")
}

/// A client with one watch stream, which a background thread reads.
struct Stream {
    watchers: u64,
    keys: Vec<WatchedKeys>,
    reader: JoinHandle<Result<Vec<Vec<i64>>>>,
}

impl Stream {
    fn open(
        address: SocketAddr,
        keys: Vec<WatchedKeys>,
        shared: &Arc<Shared>,
        stalls: bool,
    ) -> Result<Stream> {
        let mut watch = Watch::open(address)?;
        for keys in &keys {
            watch.create(keys.create())?;
        }
        for n in 0..keys.len() {
            let created = watch.recv(HANG_TIMEOUT)?.filter(|response| response.created);
            assert!(
                created.is_some_and(|response| response.watch_id == n as i64),
                "watcher {n} was not created"
            );
        }
        let (shared, count) = (Arc::clone(shared), keys.len());
        let reader = thread::spawn(move || read(watch, count, &shared, stalls));
        Ok(Stream { watchers: keys.len() as u64, keys, reader })
    }

    /// Compares each watcher's events with the writes, and returns the total number of events.
    fn check(self, written: &Written) -> Result<usize> {
        let received = join(self.reader)?;
        for (keys, received) in self.keys.iter().zip(&received) {
            let expected: Vec<i64> = written
                .iter()
                .filter(|(_, key)| keys.contain(**key))
                .map(|(revision, _)| *revision)
                .collect();
            assert!(*received == expected, "{}", {
                let at = received
                    .iter()
                    .zip(&expected)
                    .take_while(|(received, expected)| received == expected)
                    .count();
                format!(
                    "{keys:?} received {} of {} events; first difference at {at}",
                    received.len(),
                    expected.len()
                )
            });
        }
        Ok(received.iter().map(Vec::len).sum())
    }
}

/// Reads the stream until it is complete, and returns the event revisions that each watcher received.
fn read(mut watch: Watch, count: usize, shared: &Shared, stalls: bool) -> Result<Vec<Vec<i64>>> {
    let mut received = vec![Vec::new(); count];
    loop {
        if stalls && shared.stalled.load(Ordering::Relaxed) {
            thread::sleep(Duration::from_millis(10));
            continue;
        }
        let done = shared.stop.load(Ordering::Relaxed);
        let limit = if done { DRAIN_TIMEOUT } else { Duration::from_millis(50) };
        let Some(response) = watch.recv(limit)? else {
            if done {
                return Ok(received);
            }
            continue;
        };
        assert!(!response.canceled, "a watcher was canceled: {response:?}");
        let revisions = &mut received[response.watch_id as usize];
        let last = revisions.last().copied().unwrap_or(0);
        for event in &response.events {
            revisions.push(event.kv.as_ref().map_or(0, |kv| kv.mod_revision));
        }
        let first =
            response.events.first().and_then(|event| event.kv.as_ref()).map_or(0, |kv| kv.mod_revision);
        assert!(first > last, "a response starts at revision {first} after {last} was sent");
    }
}

/// Returns the resident size of a process in bytes.
fn resident(process: u32) -> i64 {
    let statm = std::fs::read_to_string(format!("/proc/{process}/statm")).unwrap_or_default();
    let pages: i64 = statm.split(' ').nth(1).and_then(|pages| pages.parse().ok()).unwrap_or(0);
    pages * 4096
}
