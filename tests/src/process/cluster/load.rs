//! Clients at work on a few keys through all members, and an account of every call: what was asked, from when to when, and
//! what was told.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;

use crate::differential::build::{compare, del, get, op, put, range, txn};
use crate::harness::client::Client;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::proto::mvccpb::KeyValue;
use crate::harness::random::Random;
use crate::process::model::Change;
use crate::process::monotonic_ns;

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::response_op::Response;

/// All keys of the clients lie below.
pub const PREFIX: &str = "judged/";
/// The end of that range.
pub const PREFIX_END: &str = "judged0";
/// Few, so that clients meet.
const KEYS: u64 = 12;
/// Between two calls of a client: the load is bounded whatever the server can do.
const PAUSE: Duration = Duration::from_millis(8);
/// After an error, so that a dead member is not asked in a loop.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(20);
/// How long who moves on soon waits for an answer.
const IMPATIENCE: Duration = Duration::from_millis(500);
/// Longer than etcd's own request timeout of 7 s.
const PATIENCE: Duration = Duration::from_secs(10);

/// Members that do not listen, in a row.
const PASSED_OVER_MAX: usize = 4;

/// How a client takes errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Manner {
    /// Stays with its member whatever happens, and waits long: it sees what a member says that was away.
    Faithful,
    /// Turns to the next member after half a second: it shows when the others serve.
    Nimble,
    /// Waits long and tries another member after an error, as client libraries do: it shows what users see.
    Retrying,
}

/// What was asked.
#[derive(Clone, Debug)]
pub enum Ask {
    /// Some changes, the first of them a put of a value that no other call has.
    Write(Vec<Change>),
    /// The same put if the key's mod revision is this one, 0 for no key; else a read of the key.
    Swap(Change, i64),
    /// One key or all, at once from what the member has if `serializable`.
    Read {
        /// None for all.
        key: Option<Bytes>,
        /// Whether it may be old.
        serializable: bool,
    },
}

impl Ask {
    /// What it would change.
    pub fn changes(&self) -> &[Change] {
        match self {
            Ask::Write(changes) => changes,
            Ask::Swap(change, _) => std::slice::from_ref(change),
            Ask::Read { .. } => &[],
        }
    }
}

/// What was answered.
#[derive(Clone, Debug)]
pub struct Told {
    /// Of the header.
    pub revision: i64,
    /// Whether a condition held; true if there was none.
    pub succeeded: bool,
    /// Pairs that were read.
    pub kvs: Vec<KeyValue>,
}

/// One call.
#[derive(Clone, Debug)]
pub struct Call {
    /// Whose.
    pub client: usize,
    /// Calls of one connection met one process.
    pub connection: u64,
    /// In nanoseconds of CLOCK_MONOTONIC.
    pub begun: u64,
    /// When the answer was there, or the client gave up.
    pub ended: u64,
    /// The question.
    pub ask: Ask,
    /// The answer; none if there was an error, after which nobody knows.
    pub told: Option<Told>,
}

/// What a client brings home.
#[derive(Debug, Default)]
pub struct Account {
    /// In the order asked.
    pub calls: Vec<Call>,
    /// Errors that followed an error at once: what is left to a user after one retry.
    pub failed_twice: Vec<String>,
    /// An answer that no call may get.
    pub wrong: Option<String>,
}

/// Clients at work.
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    workers: Vec<JoinHandle<Account>>,
}

#[derive(Debug)]
struct Shared {
    stop: AtomicBool,
    members: Mutex<Vec<SocketAddr>>,
}

impl Shared {
    /// The address of a member, by a number that only grows.
    fn member(&self, number: usize) -> SocketAddr {
        let members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        members[number % members.len()]
    }
}

impl Load {
    /// Starts a client for each of `manners`, the first with the first member, and so on; `round` makes values unique.
    pub fn start(members: Vec<SocketAddr>, manners: &[Manner], round: u64) -> Load {
        let shared = Arc::new(Shared { stop: AtomicBool::new(false), members: Mutex::new(members) });
        let workers = manners.iter().enumerate().map(|(number, &manner)| {
            let shared = Arc::clone(&shared);
            let random = Random::new(round << 16 | number as u64);
            let worker = Worker { number, manner, round, sequence: 0, random, seen: None };
            thread::spawn(move || worker.run(&shared))
        });
        Load { workers: workers.collect(), shared }
    }

    /// Tells the clients who the members are now.
    pub fn tell(&self, members: Vec<SocketAddr>) {
        *self.shared.members.lock().unwrap_or_else(PoisonError::into_inner) = members;
    }

    /// Waits for the calls under way, and for all accounts.
    pub fn stop(self) -> Vec<Account> {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.workers.into_iter().map(|worker| worker.join().expect("a client does not panic")).collect()
    }
}

struct Worker {
    number: usize,
    manner: Manner,
    round: u64,
    sequence: u64,
    random: Random,
    /// A key and its mod revision, as last read.
    seen: Option<(Bytes, i64)>,
}

impl Worker {
    fn run(mut self, shared: &Shared) -> Account {
        let mut account = Account::default();
        let (mut member, mut connections, mut failed) = (self.number, 0, false);
        let mut client = None;
        while !shared.stop.load(Ordering::Relaxed) && account.wrong.is_none() {
            if client.is_none() {
                connections += 1;
                client = self.open(shared, &mut member).ok();
            }
            let ask = self.next();
            let begun = monotonic_ns();
            let answer = match &mut client {
                Some(client) => call(client, &ask),
                None => Err(Failed::Maybe("no connection".to_owned())),
            };
            let ended = monotonic_ns();
            let (told, error) = match answer {
                Ok(told) => (Some(told), None),
                Err(Failed::Maybe(text)) => (None, Some(text)),
                Err(Failed::Never(text)) => {
                    account.wrong = Some(format!("{ask:?} got {text}"));
                    (None, Some(text))
                }
            };
            if let Some(told) = &told {
                self.look_at(&ask, told);
            }
            // Without a connection nothing was asked.
            if client.is_some() {
                let connection = (self.number as u64) << 32 | connections;
                account.calls.push(Call { client: self.number, connection, begun, ended, ask, told });
            }
            if let Some(error) = &error {
                if failed {
                    account.failed_twice.push(format!("{error}, after {} ms", (ended - begun) / 1_000_000));
                }
                client = None;
                member += usize::from(self.manner != Manner::Faithful);
            }
            failed = error.is_some();
            // The retry comes at once; after that nobody should be asked in a loop.
            thread::sleep(if failed { PAUSE_AFTER_ERROR } else { PAUSE });
        }
        account
    }

    /// Connects. Who is not faithful passes over members that do not listen, as client libraries do.
    fn open(&self, shared: &Shared, member: &mut usize) -> io::Result<Client> {
        let mut client = Client::open(shared.member(*member));
        for _ in 0..PASSED_OVER_MAX {
            if client.is_ok() || self.manner == Manner::Faithful {
                break;
            }
            *member += 1;
            client = Client::open(shared.member(*member));
        }
        let mut client = client?;
        let patience = if self.manner == Manner::Nimble { IMPATIENCE } else { PATIENCE };
        client.conn().set_patience(patience)?;
        Ok(client)
    }

    /// Remembers what a later swap can build on.
    fn look_at(&mut self, ask: &Ask, told: &Told) {
        if let Ask::Read { key: Some(key), .. } = ask {
            self.seen = Some((key.clone(), told.kvs.first().map_or(0, |kv| kv.mod_revision)));
        }
    }

    fn next(&mut self) -> Ask {
        let key = self.key();
        match self.random.weighted([35, 5, 20, 25, 5, 5, 5]) {
            0 => Ask::Write(vec![self.change(key)]),
            1 => {
                // A deletion comes with a put, so that it can be told from all others.
                let (other, put) = (self.key(), self.change(key.clone()));
                let deletion = Change { key: other.clone(), value: None };
                Ask::Write(if other == key { vec![put] } else { vec![put, deletion] })
            }
            2 => match self.seen.take() {
                Some((key, revision)) => Ask::Swap(self.change(key), revision),
                None => Ask::Read { key: Some(key), serializable: false },
            },
            3 => Ask::Read { key: Some(key), serializable: false },
            4 => Ask::Read { key: None, serializable: false },
            5 => Ask::Read { key: Some(key), serializable: true },
            _ => Ask::Read { key: None, serializable: true },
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

/// What an error says of the call.
enum Failed {
    /// It may have been carried out, or may be still.
    Maybe(String),
    /// No fault explains it.
    Never(String),
}

/// Codes for members that cannot serve now: Cancelled, DeadlineExceeded, ResourceExhausted (a disk is full), Unavailable.
const EXPLAINED: [i32; 4] = [1, 4, 8, 14];
/// What an etcd says that was removed, with the code for what is unknown.
const STOPPED: &str = "raft: stopped";

fn call(client: &mut Client, ask: &Ask) -> Result<Told, Failed> {
    match ask {
        Ask::Read { key, serializable } => {
            let request = key.as_ref().map_or_else(|| range(PREFIX, PREFIX_END), |key| get(key.to_vec()));
            let request = pb::RangeRequest { serializable: *serializable, ..request };
            let answer = answered(client.range(&request))?;
            Ok(Told { revision: revision(answer.header.as_ref()), succeeded: true, kvs: answer.kvs })
        }
        Ask::Write(changes) => {
            let success = changes.iter().map(operation).collect();
            let request = pb::TxnRequest { success, ..txn([], [], []) };
            let answer = answered(client.txn(&request))?;
            Ok(Told { revision: revision(answer.header.as_ref()), succeeded: true, kvs: Vec::new() })
        }
        Ask::Swap(change, from) => {
            let key = change.key.to_vec();
            let condition = compare(
                key.clone(),
                CompareTarget::Mod,
                CompareResult::Equal,
                TargetUnion::ModRevision(*from),
            );
            let answer = answered(client.txn(&txn([condition], [operation(change)], [op(get(key))])))?;
            let kvs = answer.responses.into_iter().flat_map(|response| match response.response {
                Some(Response::ResponseRange(range)) => range.kvs,
                _ => Vec::new(),
            });
            let revision = revision(answer.header.as_ref());
            Ok(Told { revision, succeeded: answer.succeeded, kvs: kvs.collect() })
        }
    }
}

fn operation(change: &Change) -> pb::RequestOp {
    match &change.value {
        Some(value) => op(put(change.key.to_vec(), value.to_vec())),
        None => op(del(change.key.to_vec())),
    }
}

fn revision(header: Option<&pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

fn answered<R>(reply: crate::harness::client::Reply<R>) -> Result<R, Failed> {
    match reply {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(status)) if EXPLAINED.contains(&status.code) || status.message == STOPPED => {
            Err(Failed::Maybe(format!("{status:?}")))
        }
        Ok(Err(status)) => Err(Failed::Never(format!("{status:?}"))),
        Err(error) => Err(Failed::Maybe(error.to_string())),
    }
}
