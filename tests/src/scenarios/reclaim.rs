//! Checks that the space freed by deletes and a compaction is reclaimed in the background.
//!
//! The check fills a server, deletes four keys out of five, and compacts. The database size must then shrink
//! to little more than that of a new server with only the remaining keys. A `Defragment` call, sent right
//! after the compaction, must return when reclaim is done. The time that reclaim takes and the latency of
//! concurrent puts are timing targets.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{del, op, put, txn};
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::wire::StreamId;

use super::targets::Targets;
use super::{CheckResult, Failure, ensure};
use kontiki_tests::harness::latency::LatencySummary;

/// One key in this many is kept.
const KEEP_ONE_IN: u64 = 5;
/// The number of keys that one transaction writes or deletes.
const BATCH_KEYS: u64 = 100;
/// The number of transactions in flight at a time.
const PIPELINE_DEPTH: usize = 16;
const VALUE_LEN: usize = 256;
/// The target for the time until the size is within `SIZE_PERCENT_MAX`. `Defragment` may take twice as long.
const RECLAIM_TARGET: Duration = Duration::from_secs(60);
/// The time after which reclaim is considered to hang.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum final size, as a percentage of the size of a new server with the same keys.
const SIZE_PERCENT_MAX: i64 = 130;
/// The duration of the baseline latency measurement.
const BASELINE_DURATION: Duration = Duration::from_secs(10);
/// The minimum duration of the measurement during reclaim. A shorter one has too few samples for a p99.
const MEASUREMENT_MIN: Duration = Duration::from_secs(2);
/// The allowance for noise in runs with fewer than `SMALL_RUN_KEYS` keys. Reclaim then takes about a second,
/// so the p99 is decided by the ten slowest puts on a shared machine.
const SMALL_RUN_NOISE: Duration = Duration::from_millis(50);
const SMALL_RUN_KEYS: u64 = 1_000_000;
/// The delay between measured puts. A client that never pauses would mostly measure its own load.
const PUT_INTERVAL: Duration = Duration::from_millis(2);

/// Runs the check with `keys` initial keys.
pub fn run(binary: &Binary, keys: u64, targets: &mut Targets) -> CheckResult {
    let fresh = fresh_size(binary, keys)?;
    let server = Server::start(binary, &["--quota-backend-bytes=8589934592"])?;
    let address = server.client();
    fill(address, 0..keys, |number| op(put(key(number), value(number))))?;
    let full = status(address)?.db_size;
    let baseline = measure(address, BASELINE_DURATION, || false)?;
    let deleted = (0..keys).filter(|number| number % KEEP_ONE_IN != 0);
    fill(address, deleted, |number| op(del(key(number))))?;
    let done = Arc::new(AtomicBool::new(false));
    let writer = {
        let done = Arc::clone(&done);
        thread::spawn(move || {
            measure(address, MEASUREMENT_MIN, || !done.load(Ordering::Relaxed))
                .map_err(|failure| failure.to_string())
        })
    };
    let started = Instant::now();
    let outcome = compact_and_wait(address, fresh, started);
    done.store(true, Ordering::Relaxed);
    let under_load = writer.join().expect("the writer thread panicked").map_err(Failure::Violation)?;
    let ReclaimOutcome { small_after, defragmented_after, size } = outcome?;
    let summary = format!(
        "{keys} keys shrank from {full} to {size} bytes, {}% of a new server's size; puts before: \
         {baseline}, during: {under_load}",
        size * 100 / fresh
    );
    let noise = if keys < SMALL_RUN_KEYS { SMALL_RUN_NOISE } else { Duration::ZERO };
    targets.at_most("reclaim time", small_after, RECLAIM_TARGET);
    targets.at_most("Defragment time", defragmented_after, 2 * RECLAIM_TARGET);
    targets.at_most("put p99 during reclaim", under_load.p99, baseline.p99 * 2 + noise);
    Ok(summary)
}

/// The times from the compaction until the size was small enough and until `Defragment` returned, and the
/// final size in bytes.
struct ReclaimOutcome {
    small_after: Duration,
    defragmented_after: Duration,
    size: i64,
}

/// Compacts at the newest revision, calls `Defragment`, and waits for both its response and the smaller size.
fn compact_and_wait(address: SocketAddr, fresh: i64, started: Instant) -> Result<ReclaimOutcome> {
    let mut client = Client::open(address)?;
    let head = status(address)?.header.map_or(0, |header| header.revision);
    client.compact(head, false)?.map_err(|status| Failure::Violation(format!("compact: {status:?}")))?;
    let defragment =
        thread::spawn(move || defragment(address, started).map_err(|failure| failure.to_string()));
    let small_after = loop {
        let size = status(address)?.db_size;
        if size * 100 <= fresh * SIZE_PERCENT_MAX {
            break started.elapsed();
        }
        assert!(
            started.elapsed() < RECLAIM_TIMEOUT,
            "still {size} bytes after {RECLAIM_TIMEOUT:?}; a new server needs {fresh}"
        );
        thread::sleep(Duration::from_millis(100));
    };
    let defragmented_after =
        defragment.join().expect("the Defragment thread panicked").map_err(Failure::Violation)?;
    Ok(ReclaimOutcome { small_after, defragmented_after, size: status(address)?.db_size })
}

/// Calls `Defragment` until it returns. Reclaim may outlast the client's read timeout, so the call is
/// retried.
fn defragment(address: SocketAddr, started: Instant) -> Result<Duration> {
    loop {
        let mut client = Client::open(address)?;
        let request = pb::DefragmentRequest::default();
        if let Ok(response) =
            client.call::<_, pb::DefragmentResponse>("/etcdserverpb.Maintenance/Defragment", &request)
        {
            response.map_err(|status| Failure::Violation(format!("defragment: {status:?}")))?;
            return Ok(started.elapsed());
        }
        assert!(started.elapsed() < RECLAIM_TIMEOUT, "Defragment did not return");
    }
}

/// Returns the database size in bytes of a new server that holds only the kept keys.
fn fresh_size(binary: &Binary, keys: u64) -> Result<i64> {
    let server = Server::start(binary, &["--quota-backend-bytes=8589934592"])?;
    let kept = (0..keys).filter(|number| number % KEEP_ONE_IN == 0);
    fill(server.client(), kept, |number| op(put(key(number), value(number))))?;
    Ok(status(server.client())?.db_size)
}

fn key(number: u64) -> Vec<u8> {
    format!("reclaim/{number:010}").into_bytes()
}

fn value(number: u64) -> Vec<u8> {
    let mut value = format!("{number}.").into_bytes();
    value.resize(VALUE_LEN, b'v');
    value
}

/// Applies `operation` to each of the key numbers, in large pipelined transactions.
pub(super) fn fill(
    address: SocketAddr,
    key_numbers: impl IntoIterator<Item = u64>,
    operation: impl Fn(u64) -> pb::RequestOp,
) -> Result<()> {
    let mut client = Client::open(address)?;
    let mut sent: Vec<StreamId> = Vec::new();
    let mut batch = Vec::new();
    let finish = |client: &mut Client, stream| -> Result<()> {
        let response = client.finish::<pb::TxnResponse>(stream)?;
        response.map(|_| ()).map_err(|status| Failure::Violation(format!("bulk write failed: {status:?}")))
    };
    let mut key_numbers = key_numbers.into_iter().peekable();
    while let Some(number) = key_numbers.next() {
        batch.push(operation(number));
        if batch.len() as u64 == BATCH_KEYS || key_numbers.peek().is_none() {
            let mut request = txn([], [], []);
            request.success = std::mem::take(&mut batch);
            sent.push(client.start("/etcdserverpb.KV/Txn", &request)?);
        }
        if sent.len() == PIPELINE_DEPTH {
            for stream in sent.drain(..) {
                finish(&mut client, stream)?;
            }
        }
    }
    sent.into_iter().try_for_each(|stream| finish(&mut client, stream))
}

fn status(address: SocketAddr) -> Result<pb::StatusResponse> {
    Client::open(address)?.status()?.map_err(|status| Failure::Violation(format!("status: {status:?}")))
}

/// Measures sequential puts to 100 keys for at least `min_duration`, and then while `keep_going` returns
/// true.
fn measure(
    address: SocketAddr,
    min_duration: Duration,
    keep_going: impl Fn() -> bool,
) -> Result<LatencySummary> {
    let mut client = Client::open(address)?;
    let (mut times, started) = (Vec::new(), Instant::now());
    for number in (0..100_u64).cycle() {
        let at = Instant::now();
        client
            .put(&key(number * KEEP_ONE_IN), &value(number))?
            .map_err(|status| Failure::Violation(format!("put: {status:?}")))?;
        times.push(at.elapsed());
        if started.elapsed() >= min_duration && !keep_going() {
            break;
        }
        thread::sleep(PUT_INTERVAL);
    }
    Ok(LatencySummary::from_samples(times))
}
