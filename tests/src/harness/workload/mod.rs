//! The client load of the cluster check.
//!
//! Clients read and write a few keys through all members. They record the operation, start time, end time and
//! outcome of every call for the linearizability checkers.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;

use crate::model::Change;
use crate::monotonic_ns;
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::proto::mvccpb::KeyValue;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{compare, del, get, op, put, range, txn};

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::response_op::Response;

/// The prefix of all keys that the clients use.
pub const PREFIX: &str = "checked/";
/// The exclusive end of the range of [`PREFIX`].
pub const PREFIX_END: &str = "checked0";
/// The number of keys. It is small, so that clients conflict often.
const KEYS: u64 = 12;
/// The delay between the calls of a client. It bounds the load regardless of the server's speed.
const PAUSE: Duration = Duration::from_millis(8);
/// The delay after an error, so that a client does not spin on a dead member.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(20);
/// The timeout of a [`RetryPolicy::FastFailover`] client.
const SHORT_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout of the other clients. It is longer than etcd's request timeout of 7 s.
const LONG_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of unreachable members that a client skips in one connection attempt.
const SKIPPED_MEMBERS_MAX: usize = 4;

/// The way a client reacts to errors and slow responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryPolicy {
    /// Stays with one member and uses a long timeout. It observes what a member returns after an outage.
    Sticky,
    /// Moves to the next member after half a second. It shows how soon the other members serve again.
    FastFailover,
    /// Uses a long timeout and moves to the next member after an error, as client libraries do. It shows what
    /// users would see.
    Failover,
}

/// The operation that a call requests.
#[derive(Clone, Debug)]
pub enum Operation {
    /// A transaction of puts and deletes. The first change is a put of a unique value.
    Write(Vec<Change>),
    /// A put of a unique value if the key has the given mod revision (0 if it must not exist), and otherwise
    /// a read of the key.
    CompareAndSwap(Change, i64),
    /// A read of one key or of all keys.
    Read {
        /// The key to read, or `None` for all keys.
        key: Option<Bytes>,
        /// Whether the member may respond from its local state, which can be stale.
        serializable: bool,
    },
}

impl Operation {
    /// Returns the changes that the operation makes if it succeeds.
    pub fn changes(&self) -> &[Change] {
        match self {
            Operation::Write(changes) => changes,
            Operation::CompareAndSwap(change, _) => std::slice::from_ref(change),
            Operation::Read { .. } => &[],
        }
    }
}

/// The contents of a successful response.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The revision in the response header.
    pub revision: i64,
    /// Whether the compare succeeded. It is true for operations without a compare.
    pub succeeded: bool,
    /// The key-value pairs that were read.
    pub kvs: Vec<KeyValue>,
}

/// The record of one call.
#[derive(Clone, Debug)]
pub struct Call {
    /// The index of the client.
    pub client: usize,
    /// An ID of the connection. All calls with the same ID went to the same server process.
    pub connection: u64,
    /// The start time, in nanoseconds of `CLOCK_MONOTONIC`.
    pub started: u64,
    /// The time at which the response arrived or the client gave up, on the same clock.
    pub ended: u64,
    /// The requested operation.
    pub operation: Operation,
    /// The response, or `None` after an error, in which case the call may or may not have taken effect.
    pub outcome: Option<Outcome>,
}

/// Everything that one client recorded in a round.
#[derive(Debug, Default)]
pub struct ClientRecord {
    /// The calls, in the order in which they were made.
    pub calls: Vec<Call>,
    /// The errors that directly followed another error. A client that retries once would still see them.
    pub failed_twice: Vec<String>,
    /// A description of an error that no fault can explain, if there was one.
    pub unexpected_error: Option<String>,
}

/// A set of running client threads.
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    workers: Vec<JoinHandle<ClientRecord>>,
}

#[derive(Debug)]
struct Shared {
    stop: AtomicBool,
    members: Mutex<Vec<SocketAddr>>,
}

impl Shared {
    /// Returns the address of member `number`, modulo the current number of members.
    fn member(&self, number: usize) -> SocketAddr {
        let members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        members[number % members.len()]
    }
}

impl Load {
    /// Starts one client for each of `policies`, assigned to the members round robin. `round` seeds the
    /// clients and makes their values unique.
    pub fn start(members: Vec<SocketAddr>, policies: &[RetryPolicy], round: u64) -> Load {
        let shared = Arc::new(Shared { stop: AtomicBool::new(false), members: Mutex::new(members) });
        let workers = policies.iter().enumerate().map(|(number, &policy)| {
            let shared = Arc::clone(&shared);
            let random = Random::new(round << 16 | number as u64);
            let worker = Worker { number, policy, round, sequence: 0, random, last_read: None };
            thread::spawn(move || worker.run(&shared))
        });
        Load { workers: workers.collect(), shared }
    }

    /// Replaces the clients' list of endpoints after a membership change.
    pub fn set_endpoints(&self, members: Vec<SocketAddr>) {
        *self.shared.members.lock().unwrap_or_else(PoisonError::into_inner) = members;
    }

    /// Waits for the calls in flight, stops the clients, and returns their records.
    pub fn stop(self) -> Vec<ClientRecord> {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.workers.into_iter().map(|worker| worker.join().expect("a client thread panicked")).collect()
    }
}

struct Worker {
    number: usize,
    policy: RetryPolicy,
    round: u64,
    sequence: u64,
    random: Random,
    /// The key that was read last and its mod revision, for use in a compare-and-swap.
    last_read: Option<(Bytes, i64)>,
}

impl Worker {
    fn run(mut self, shared: &Shared) -> ClientRecord {
        let mut record = ClientRecord::default();
        let (mut member, mut connections, mut failed) = (self.number, 0, false);
        let mut client = None;
        while !shared.stop.load(Ordering::Relaxed) && record.unexpected_error.is_none() {
            if client.is_none() {
                connections += 1;
                client = self.open(shared, &mut member).ok();
            }
            let operation = self.next();
            let started = monotonic_ns();
            let reply = match &mut client {
                Some(client) => call(client, &operation),
                None => Err(CallError::Indeterminate("no connection".to_owned())),
            };
            let ended = monotonic_ns();
            let (outcome, error) = match reply {
                Ok(outcome) => (Some(outcome), None),
                Err(CallError::Indeterminate(text)) => (None, Some(text)),
                Err(CallError::Unexpected(text)) => {
                    record.unexpected_error = Some(format!("{operation:?} got {text}"));
                    (None, Some(text))
                }
            };
            if let Some(outcome) = &outcome {
                self.remember_read(&operation, outcome);
            }
            // Without a connection no request was sent, so there is no call to record.
            if client.is_some() {
                let connection = (self.number as u64) << 32 | connections;
                record.calls.push(Call {
                    client: self.number,
                    connection,
                    started,
                    ended,
                    operation,
                    outcome,
                });
            }
            if let Some(error) = &error {
                if failed {
                    record.failed_twice.push(format!("{error}, after {} ms", (ended - started) / 1_000_000));
                }
                client = None;
                member += usize::from(self.policy != RetryPolicy::Sticky);
            }
            failed = error.is_some();
            // Pause longer after an error, so that retries do not spin.
            thread::sleep(if failed { PAUSE_AFTER_ERROR } else { PAUSE });
        }
        record
    }

    /// Connects to a member. Unless the client is sticky, it skips unreachable members, as client libraries
    /// do.
    fn open(&self, shared: &Shared, member: &mut usize) -> io::Result<Client> {
        let mut client = Client::open(shared.member(*member));
        for _ in 0..SKIPPED_MEMBERS_MAX {
            if client.is_ok() || self.policy == RetryPolicy::Sticky {
                break;
            }
            *member += 1;
            client = Client::open(shared.member(*member));
        }
        let mut client = client?;
        let timeout = if self.policy == RetryPolicy::FastFailover { SHORT_TIMEOUT } else { LONG_TIMEOUT };
        client.conn().set_read_timeout(timeout)?;
        Ok(client)
    }

    /// Remembers the result of a single-key read for a later compare-and-swap.
    fn remember_read(&mut self, operation: &Operation, outcome: &Outcome) {
        if let Operation::Read { key: Some(key), .. } = operation {
            self.last_read = Some((key.clone(), outcome.kvs.first().map_or(0, |kv| kv.mod_revision)));
        }
    }

    fn next(&mut self) -> Operation {
        let key = self.key();
        match self.random.weighted([35, 5, 20, 25, 5, 5, 5]) {
            0 => Operation::Write(vec![self.change(key)]),
            1 => {
                // A delete always accompanies a put, whose unique value identifies the transaction.
                let (other, put) = (self.key(), self.change(key.clone()));
                let deletion = Change { key: other.clone(), value: None };
                Operation::Write(if other == key { vec![put] } else { vec![put, deletion] })
            }
            2 => match self.last_read.take() {
                Some((key, revision)) => Operation::CompareAndSwap(self.change(key), revision),
                None => Operation::Read { key: Some(key), serializable: false },
            },
            3 => Operation::Read { key: Some(key), serializable: false },
            4 => Operation::Read { key: None, serializable: false },
            5 => Operation::Read { key: Some(key), serializable: true },
            _ => Operation::Read { key: None, serializable: true },
        }
    }

    fn key(&mut self) -> Bytes {
        format!("{PREFIX}{:02}", self.random.below(KEYS)).into()
    }

    fn change(&mut self, key: Bytes) -> Change {
        self.sequence += 1;
        let value = format!("{}-{}-{}", self.round, self.number, self.sequence);
        Change { key, value: Some(value.into()) }
    }
}

/// The classification of a failed call.
enum CallError {
    /// A fault can explain the error. The call may have taken effect, or may still do so.
    Indeterminate(String),
    /// No fault can explain the error.
    Unexpected(String),
}

/// The gRPC codes of a member that is temporarily unable to serve: `CANCELLED`, `DEADLINE_EXCEEDED`,
/// `RESOURCE_EXHAUSTED` (a full disk) and `UNAVAILABLE`.
const TRANSIENT_CODES: [i32; 4] = [1, 4, 8, 14];
/// The message that a removed etcd member returns, with the code `UNKNOWN`.
const STOPPED: &str = "raft: stopped";

fn call(client: &mut Client, operation: &Operation) -> Result<Outcome, CallError> {
    match operation {
        Operation::Read { key, serializable } => {
            let request = key.as_ref().map_or_else(|| range(PREFIX, PREFIX_END), |key| get(key.to_vec()));
            let request = pb::RangeRequest { serializable: *serializable, ..request };
            let reply = classify(client.range(&request))?;
            Ok(Outcome { revision: revision(reply.header.as_ref()), succeeded: true, kvs: reply.kvs })
        }
        Operation::Write(changes) => {
            let success = changes.iter().map(request_op).collect();
            let request = pb::TxnRequest { success, ..txn([], [], []) };
            let reply = classify(client.txn(&request))?;
            Ok(Outcome { revision: revision(reply.header.as_ref()), succeeded: true, kvs: Vec::new() })
        }
        Operation::CompareAndSwap(change, from) => {
            let key = change.key.to_vec();
            let condition = compare(
                key.clone(),
                CompareTarget::Mod,
                CompareResult::Equal,
                TargetUnion::ModRevision(*from),
            );
            let reply = classify(client.txn(&txn([condition], [request_op(change)], [op(get(key))])))?;
            let kvs = reply.responses.into_iter().flat_map(|response| match response.response {
                Some(Response::ResponseRange(range)) => range.kvs,
                _ => Vec::new(),
            });
            let revision = revision(reply.header.as_ref());
            Ok(Outcome { revision, succeeded: reply.succeeded, kvs: kvs.collect() })
        }
    }
}

fn request_op(change: &Change) -> pb::RequestOp {
    match &change.value {
        Some(value) => op(put(change.key.to_vec(), value.to_vec())),
        None => op(del(change.key.to_vec())),
    }
}

fn revision(header: Option<&pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

fn classify<R>(reply: kontiki_tests::harness::client::Reply<R>) -> Result<R, CallError> {
    match reply {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(status)) if TRANSIENT_CODES.contains(&status.code) || status.message == STOPPED => {
            Err(CallError::Indeterminate(format!("{status:?}")))
        }
        Ok(Err(status)) => Err(CallError::Unexpected(format!("{status:?}"))),
        Err(error) => Err(CallError::Indeterminate(error.to_string())),
    }
}
