//! Measures whether stalled disk reads delay requests that need no disk read.
//!
//! A server with many keys is restarted with `--kontiki-stall-reads`, which delays every read of cold data.
//! The check loads a few keys into memory and times puts and linearizable gets of those keys: first alone,
//! and then while other clients keep reading cold keys. The timing target is that the p99 at most doubles.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{get, op, put, txn};
use kontiki_tests::harness::server::{Binary, Server};

use super::targets::Targets;
use super::{CheckResult, Failure, ensure};
use kontiki_tests::harness::latency::LatencySummary;

const KEYS: u64 = 100_000;
/// The number of keys that one transaction writes while loading.
const BATCH_KEYS: u64 = 100;
const VALUE_LEN: usize = 100;
/// The number of keys, at the start of the key space, that are loaded into memory and measured.
const RESIDENT_KEYS: u64 = 50;
/// Delays each cold read by five seconds.
const STALL_FLAG: &str = "--kontiki-stall-reads=5s";
/// Makes checkpoints frequent enough to occur during the measurements.
const CHECKPOINT_FLAG: &str = "--kontiki-checkpoint-entries=400";
/// The size of the measured puts. It is large enough that the WAL needs new space during a measurement.
const PUT_LEN: usize = 32 << 10;
/// The number of clients that read cold keys, each with one request in flight.
const COLD_CLIENTS: u64 = 24;
/// The time after which a cold reader gives up and moves on to another key.
const COLD_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for loading the resident keys. One key may need several cold reads in sequence: index pages,
/// the table of its history chunk, and the record.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The duration of each measurement.
const MEASUREMENT_DURATION: Duration = Duration::from_secs(12);
/// The allowance for noise that is added to the target.
const NOISE: Duration = Duration::from_millis(1);

/// Takes the measurements and reports them to `targets`.
pub fn run(binary: &Binary, targets: &mut Targets) -> CheckResult {
    let server = Server::start(binary, &[])?;
    load(server.client())?;
    let (_, site) = server.terminate()?;
    let server =
        Server::start_at(binary, site, &[STALL_FLAG, CHECKPOINT_FLAG]).map_err(|(error, _)| error)?;
    warm_up(server.client())?;
    let baseline = measure(server.client())?;
    let cold = ColdClients::start(server.client());
    thread::sleep(Duration::from_secs(1));
    let under_load = measure(server.client())?;
    let completed = cold.stop();
    let summary = format!(
        "baseline: {baseline}; with {COLD_CLIENTS} cold readers: {under_load}; {completed} cold reads done"
    );
    targets.at_most("get p99 during cold reads", under_load.gets.p99, baseline.gets.p99 * 2 + NOISE);
    targets.at_most("put p99 during cold reads", under_load.puts.p99, baseline.puts.p99 * 2 + NOISE);
    Ok(summary)
}

fn key(number: u64) -> Vec<u8> {
    format!("stall/{number:08}").into_bytes()
}

fn load(address: SocketAddr) -> Result<()> {
    let mut client = Client::open(address)?;
    for first in (0..KEYS).step_by(BATCH_KEYS as usize) {
        let mut request = txn([], [], []);
        request.success =
            (first..first + BATCH_KEYS).map(|number| op(put(key(number), vec![b'v'; VALUE_LEN]))).collect();
        client.txn(&request)?.map_err(|status| Failure::Violation(format!("loading: {status:?}")))?;
    }
    Ok(())
}

/// Reads and writes the resident keys until all requests succeed. Everything they need is then in memory.
fn warm_up(address: SocketAddr) -> Result<()> {
    let deadline = Instant::now() + WARM_UP_TIMEOUT;
    // A slow response causes a read timeout, but the next attempt finds more data in memory.
    while !touch_resident_keys(address)? {
        assert!(Instant::now() < deadline, "the keys were not loaded within {WARM_UP_TIMEOUT:?}");
    }
    Ok(())
}

/// Reads all resident keys concurrently and then writes them. Returns whether every request succeeded.
fn touch_resident_keys(address: SocketAddr) -> Result<bool> {
    let mut client = Client::open(address)?;
    let mut all = true;
    let sent: Vec<_> =
        (0..RESIDENT_KEYS).map(|number| client.start(RANGE, &get(key(number)))).collect::<Result<_, _>>()?;
    for stream in sent {
        all &= client.finish::<pb::RangeResponse>(stream).is_ok_and(|response| response.is_ok());
    }
    let mut client = Client::open(address)?;
    let sent: Vec<_> = (0..RESIDENT_KEYS)
        .map(|number| client.start(PUT, &put(key(number), "resident")))
        .collect::<Result<_, _>>()?;
    for stream in sent {
        all &= client.finish::<pb::PutResponse>(stream).is_ok_and(|response| response.is_ok());
    }
    Ok(all)
}

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";

#[derive(Clone, Copy)]
struct Latencies {
    gets: LatencySummary,
    puts: LatencySummary,
}

impl std::fmt::Display for Latencies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "gets {}, puts {}", self.gets, self.puts)
    }
}

/// Measures alternating gets and puts of the resident keys, one request at a time.
fn measure(address: SocketAddr) -> Result<Latencies> {
    let mut client = Client::open(address)?;
    let value = vec![b'a'; PUT_LEN];
    let (mut gets, mut puts) = (Vec::new(), Vec::new());
    let started = Instant::now();
    for number in (0..RESIDENT_KEYS).cycle() {
        let get_at = Instant::now();
        client.range(&get(key(number)))?.map_err(|status| Failure::Violation(format!("get: {status:?}")))?;
        let put_at = Instant::now();
        client.put(&key(number), &value)?.map_err(|status| Failure::Violation(format!("put: {status:?}")))?;
        gets.push(put_at - get_at);
        puts.push(put_at.elapsed());
        if started.elapsed() >= MEASUREMENT_DURATION {
            break;
        }
    }
    Ok(Latencies { gets: LatencySummary::from_samples(gets), puts: LatencySummary::from_samples(puts) })
}

/// Background clients that read keys that have not been read since the restart.
struct ColdClients {
    stop: Arc<AtomicBool>,
    completed: Arc<AtomicU64>,
    workers: Vec<JoinHandle<()>>,
}

impl ColdClients {
    fn start(address: SocketAddr) -> ColdClients {
        let (stop, completed) = <(Arc<AtomicBool>, Arc<AtomicU64>)>::default();
        // The stride of 1009 keeps the keys far from each other and from the resident keys, and visits each
        // once.
        let next = Arc::new(AtomicU64::new(1));
        let workers = (0..COLD_CLIENTS)
            .map(|_| {
                let (stop, completed, next) = (stop.clone(), completed.clone(), next.clone());
                thread::spawn(move || {
                    while !stop.load(Ordering::Relaxed) {
                        let Ok(mut client) = Client::open(address) else { return };
                        if client.conn().set_read_timeout(COLD_READ_TIMEOUT).is_err() {
                            return;
                        }
                        let number = next.fetch_add(1, Ordering::Relaxed) * 1009 % (KEYS - RESIDENT_KEYS)
                            + RESIDENT_KEYS;
                        // A cold read that is queued behind many others may exceed the read timeout.
                        if client.range(&get(key(number))).is_ok_and(|response| response.is_ok()) {
                            completed.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                })
            })
            .collect();
        ColdClients { stop, completed, workers }
    }

    /// Stops the clients and returns the number of cold reads that completed.
    fn stop(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.workers.into_iter().for_each(|worker| worker.join().expect("a client thread panicked"));
        self.completed.load(Ordering::Relaxed)
    }
}
