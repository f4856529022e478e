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

use crate::differential::build::{del, op, put, txn};
use crate::harness::client::Client;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::server::{Binary, Server};
use crate::harness::wire::StreamId;

use super::latency::Times;
use super::targets::Targets;
use super::{Failure, Verdict, ensure};

/// One key in this many is kept.
const KEEP: u64 = 5;
/// The number of keys that one transaction writes or deletes.
const BATCH: u64 = 100;
/// The number of transactions in flight at a time.
const DEPTH: usize = 16;
const VALUE_LEN: usize = 256;
/// The target for the time until the size is within `SIZE_PERCENT_MAX`. `Defragment` may take twice as long.
const WITHIN: Duration = Duration::from_secs(60);
/// The time after which reclaim is considered to hang.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum final size, as a percentage of the size of a new server with the same keys.
const SIZE_MAX: i64 = 130;
/// The duration of the baseline latency measurement.
const MEASURE: Duration = Duration::from_secs(10);
/// The minimum duration of the measurement during reclaim. A shorter one has too few samples for a p99.
const BESIDE_MIN: Duration = Duration::from_secs(2);
/// The allowance for noise in runs with fewer than `SMALL_RUN_KEYS` keys. Reclaim then takes about a second,
/// so the p99 is decided by the ten slowest puts on a shared machine.
const NOISE_OF_FEW: Duration = Duration::from_millis(50);
const FEW: u64 = 1_000_000;
/// The delay between measured puts. A client that never pauses would mostly measure its own load.
const PUT_EVERY: Duration = Duration::from_millis(2);

/// Runs the check with `keys` initial keys.
///
/// # Errors
///
/// Fails if a request fails, or if the database does not shrink or `Defragment` does not return.
pub fn run(binary: &Binary, keys: u64, targets: &mut Targets) -> Verdict {
    let fresh = fresh_size(binary, keys)?;
    let server = Server::start(binary, &["--quota-backend-bytes=8589934592"])?;
    let address = server.client();
    fill(address, 0..keys, |number| op(put(key(number), value(number))))?;
    let full = status(address)?.db_size;
    let quiet = measure(address, MEASURE, || false)?;
    let gone = (0..keys).filter(|number| number % KEEP != 0);
    fill(address, gone, |number| op(del(key(number))))?;
    let done = Arc::new(AtomicBool::new(false));
    let putting = {
        let done = Arc::clone(&done);
        thread::spawn(move || {
            measure(address, BESIDE_MIN, || !done.load(Ordering::Relaxed))
                .map_err(|failure| failure.to_string())
        })
    };
    let begun = Instant::now();
    let outcome = compact_and_wait(address, fresh, begun);
    done.store(true, Ordering::Relaxed);
    let beside = putting.join().expect("the writer thread panicked").map_err(Failure::Wrong)?;
    let Shrunk { small_after, defragmented_after, size } = outcome?;
    let summary = format!(
        "{keys} keys shrank from {full} to {size} bytes, {}% of a new server's size; puts before: \
         {quiet}, during: {beside}",
        size * 100 / fresh
    );
    let noise = if keys < FEW { NOISE_OF_FEW } else { Duration::ZERO };
    targets.at_most("reclaim time", small_after, WITHIN);
    targets.at_most("Defragment time", defragmented_after, 2 * WITHIN);
    targets.at_most("put p99 during reclaim", beside.p99, quiet.p99 * 2 + noise);
    Ok(summary)
}

/// The times from the compaction until the size was small enough and until `Defragment` returned, and the
/// final size in bytes.
struct Shrunk {
    small_after: Duration,
    defragmented_after: Duration,
    size: i64,
}

/// Compacts at the newest revision, calls `Defragment`, and waits for both its response and the smaller size.
fn compact_and_wait(address: SocketAddr, fresh: i64, begun: Instant) -> Result<Shrunk, Failure> {
    let mut client = Client::open(address)?;
    let head = status(address)?.header.map_or(0, |header| header.revision);
    client.compact(head, false)?.map_err(|status| Failure::Wrong(format!("compact: {status:?}")))?;
    let defragment = thread::spawn(move || defragment(address, begun).map_err(|failure| failure.to_string()));
    let small_after = loop {
        let size = status(address)?.db_size;
        if size * 100 <= fresh * SIZE_MAX {
            break begun.elapsed();
        }
        ensure(begun.elapsed() < RECLAIM_TIMEOUT, || {
            format!("still {size} bytes after {RECLAIM_TIMEOUT:?}; a new server needs {fresh}")
        })?;
        thread::sleep(Duration::from_millis(100));
    };
    let defragmented_after =
        defragment.join().expect("the Defragment thread panicked").map_err(Failure::Wrong)?;
    Ok(Shrunk { small_after, defragmented_after, size: status(address)?.db_size })
}

/// Calls `Defragment` until it returns. Reclaim may outlast the client's read timeout, so the call is
/// retried.
fn defragment(address: SocketAddr, begun: Instant) -> Result<Duration, Failure> {
    loop {
        let mut client = Client::open(address)?;
        let request = pb::DefragmentRequest::default();
        if let Ok(answer) =
            client.call::<_, pb::DefragmentResponse>("/etcdserverpb.Maintenance/Defragment", &request)
        {
            answer.map_err(|status| Failure::Wrong(format!("defragment: {status:?}")))?;
            return Ok(begun.elapsed());
        }
        ensure(begun.elapsed() < RECLAIM_TIMEOUT, || "Defragment did not return".to_owned())?;
    }
}

/// Returns the database size in bytes of a new server that holds only the kept keys.
fn fresh_size(binary: &Binary, keys: u64) -> Result<i64, Failure> {
    let server = Server::start(binary, &["--quota-backend-bytes=8589934592"])?;
    let kept = (0..keys).filter(|number| number % KEEP == 0);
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
    numbers: impl IntoIterator<Item = u64>,
    operation: impl Fn(u64) -> pb::RequestOp,
) -> Result<(), Failure> {
    let mut client = Client::open(address)?;
    let mut sent: Vec<StreamId> = Vec::new();
    let mut batch = Vec::new();
    let finish = |client: &mut Client, stream| -> Result<(), Failure> {
        let answer = client.finish::<pb::TxnResponse>(stream)?;
        answer.map(|_| ()).map_err(|status| Failure::Wrong(format!("bulk write failed: {status:?}")))
    };
    let mut numbers = numbers.into_iter().peekable();
    while let Some(number) = numbers.next() {
        batch.push(operation(number));
        if batch.len() as u64 == BATCH || numbers.peek().is_none() {
            let mut request = txn([], [], []);
            request.success = std::mem::take(&mut batch);
            sent.push(client.start("/etcdserverpb.KV/Txn", &request)?);
        }
        if sent.len() == DEPTH {
            for stream in sent.drain(..) {
                finish(&mut client, stream)?;
            }
        }
    }
    sent.into_iter().try_for_each(|stream| finish(&mut client, stream))
}

fn status(address: SocketAddr) -> Result<pb::StatusResponse, Failure> {
    Client::open(address)?.status()?.map_err(|status| Failure::Wrong(format!("status: {status:?}")))
}

/// Measures sequential puts to 100 keys for at least `min_duration`, and then while `keep_going` returns
/// true.
fn measure(address: SocketAddr, least: Duration, on: impl Fn() -> bool) -> Result<Times, Failure> {
    let mut client = Client::open(address)?;
    let (mut times, begun) = (Vec::new(), Instant::now());
    for number in (0..100_u64).cycle() {
        let at = Instant::now();
        client
            .put(&key(number * KEEP), &value(number))?
            .map_err(|status| Failure::Wrong(format!("put: {status:?}")))?;
        times.push(at.elapsed());
        if begun.elapsed() >= least && !on() {
            break;
        }
        thread::sleep(PUT_EVERY);
    }
    Ok(Times::of(times))
}
