//! A write load for the durability checks (`kill9`, `copies` and `power`).
//!
//! Each client writes until it is stopped or the server goes away, and records which writes were acknowledged
//! and which have an unknown outcome. The checks build a [`Model`](super::model::Model) from these records.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};

use bytes::Bytes;

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{del, op, put, txn};

use super::model::Change;
use super::{Failure, HANG_TIMEOUT, ensure, monotonic_ns, wait_until};

/// The number of keys in each slot. A slot is one position in a client's pipeline and has its own keys, so no
/// two writes in flight touch the same key.
const KEYS_PER_SLOT: u64 = 20;
/// The number of requests that each client has in flight, which is also its number of slots.
const PIPELINE_DEPTH: usize = 8;

/// A transaction that a client has sent.
#[derive(Clone, Debug)]
pub struct Write {
    /// The puts and deletes of the transaction. The first is a put of a unique value.
    pub changes: Vec<Change>,
}

/// A write that the server has acknowledged.
#[derive(Clone, Debug)]
pub struct Acknowledged {
    /// The revision in the response header.
    pub revision: i64,
    /// The time at which the response arrived, in nanoseconds of `CLOCK_MONOTONIC`.
    pub acknowledged_ns: u64,
    /// The write itself.
    pub write: Write,
}

/// The outcomes of one client's writes.
#[derive(Debug, Default)]
pub struct ClientWrites {
    /// The acknowledged writes, in the order in which they were sent.
    pub acknowledged: Vec<Acknowledged>,
    /// The writes that may or may not have been applied, because the connection failed or the server returned
    /// `UNAVAILABLE`.
    pub unknown: Vec<Write>,
    /// A description of an error response that no write should get, if there was one.
    pub unexpected_error: Option<String>,
}

/// A set of running client threads.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    workers: Vec<JoinHandle<ClientWrites>>,
}

impl Load {
    /// Starts `clients` clients. `round` seeds them and makes their values differ from those of other rounds.
    pub fn start(address: SocketAddr, clients: u64, round: u64) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let workers = (0..clients)
            .map(|client| {
                let (stop, count) = (stop.clone(), acknowledged.clone());
                thread::spawn(move || Worker::new(client, round).run(address, &stop, &count))
            })
            .collect();
        Load { stop, acknowledged, workers }
    }

    /// Returns the number of writes acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Waits until at least `count` writes have been acknowledged, however long that takes.
    pub fn wait_for_acknowledged(&self, count: u64) -> Result<()> {
        loop {
            let so_far = self.acknowledged();
            if so_far >= count {
                return Ok(());
            }
            let progressed = wait_until(HANG_TIMEOUT, || self.acknowledged() > so_far).is_some();
            assert!(progressed, "the load stalled after {so_far} of {count} writes");
        }
    }

    /// Waits for the writes in flight, stops the clients, and returns their records.
    pub fn stop(self) -> Vec<ClientWrites> {
        self.stop.store(true, Ordering::Relaxed);
        self.workers.into_iter().map(|worker| worker.join().expect("a client thread panicked")).collect()
    }
}

struct Worker {
    client: u64,
    round: u64,
    sequence: u64,
    random: Random,
}

impl Worker {
    fn new(client: u64, round: u64) -> Worker {
        Worker { client, round, sequence: 0, random: Random::new(round << 16 | client) }
    }

    fn run(mut self, address: SocketAddr, stop: &AtomicBool, count: &AtomicU64) -> ClientWrites {
        let mut written = ClientWrites::default();
        // A connection error is expected when the server has been killed.
        let Ok(mut client) = Client::open(address) else { return written };
        while !stop.load(Ordering::Relaxed) && written.unexpected_error.is_none() {
            let writes = (0..PIPELINE_DEPTH as u64).map(|slot| self.next(slot)).collect::<Vec<_>>();
            let sent = writes.iter().map(|write| send(&mut client, write)).collect::<Vec<_>>();
            for (write, stream) in writes.into_iter().zip(sent) {
                match stream.and_then(|stream| client.finish::<pb::TxnResponse>(stream)) {
                    Ok(Ok(response)) => {
                        count.fetch_add(1, Ordering::Relaxed);
                        let revision = response.header.unwrap_or_default().revision;
                        written.acknowledged.push(Acknowledged {
                            revision,
                            acknowledged_ns: monotonic_ns(),
                            write,
                        });
                    }
                    Ok(Err(status)) if status.code == UNAVAILABLE => written.unknown.push(write),
                    Ok(Err(status)) => written.unexpected_error = Some(format!("{write:?} got {status:?}")),
                    Err(_) => written.unknown.push(write),
                }
            }
            if !written.unknown.is_empty() {
                break;
            }
        }
        written
    }

    /// Generates the next write for `slot`. Writes in flight together must touch different keys, because the
    /// server may apply them in any order.
    fn next(&mut self, slot: u64) -> Write {
        let first = self.random.below(KEYS_PER_SLOT);
        let mut changes = vec![self.change(slot, first)];
        if self.random.percent(20) {
            changes.push(self.change(slot, (first + 1) % KEYS_PER_SLOT));
        }
        if self.random.percent(10) {
            // A delete always accompanies a put, so that every write can be recognized by its unique value.
            changes.push(Change { key: self.key(slot, (first + 2) % KEYS_PER_SLOT), value: None });
        }
        Write { changes }
    }

    fn key(&self, slot: u64, number: u64) -> Bytes {
        format!("load/{}/{slot}/{number}", self.client).into()
    }

    fn change(&mut self, slot: u64, number: u64) -> Change {
        self.sequence += 1;
        let value = format!(
            "{}-{}-{}-{}",
            self.round,
            self.client,
            self.sequence,
            "v".repeat(self.random.below(300) as usize)
        );
        Change { key: self.key(slot, number), value: Some(value.into()) }
    }
}

const UNAVAILABLE: i32 = 14;

/// Sends `write` as a transaction, so that puts and deletes share one code path.
fn send(client: &mut Client, write: &Write) -> io::Result<kontiki_tests::harness::wire::StreamId> {
    let mut request = txn([], [], []);
    request.success = write
        .changes
        .iter()
        .map(|change| match &change.value {
            Some(value) => op(put(change.key.to_vec(), value.to_vec())),
            None => op(del(change.key.to_vec())),
        })
        .collect();
    client.start("/etcdserverpb.KV/Txn", &request)
}
