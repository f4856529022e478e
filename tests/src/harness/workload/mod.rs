//! The client load of the process tests: a random mix of operations, with a record of every call.
//!
//! A [`Mix`] says which operations to send. A [`Workload`] sends them from several threads while a test
//! injects faults, and a [`Session`] sends a fixed number of them from the test's own thread. Both return
//! each [`Call`] with its times and outcome. The workload does not verify any outcome;
//! [`model`](super::model) does that.

mod mix;
mod operation;

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};

use crate::harness::auth::log_in;
use crate::harness::client::Client;
use crate::harness::wait::{HANG_TIMEOUT, monotonic_ns, wait_until};

pub use mix::{ExpectedErrors, INSERTED_PREFIX, Kind, LEASE_TTL, Mix, ROLE, shared_key};
use mix::{Generator, is_rejection};
pub use operation::{Call, Change, Operation, Outcome, PREFIX, PREFIX_END, all_keys, current_revision};

/// The delay after an error, so that a client does not spin on a dead member.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(20);
/// The timeout of a [`RetryPolicy::FastFailover`] client.
const SHORT_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout of the other clients that retry. It is longer than etcd's request timeout of 7 s.
const LONG_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of unreachable members that a client skips in one connection attempt.
const SKIPPED_MEMBERS_MAX: usize = 4;

/// The way a client reacts to errors and slow responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryPolicy {
    /// Stops at the first error, so that the client never overwrites a write whose outcome is unknown.
    Never,
    /// Stays with one member and uses a long timeout. It observes what a member returns after an outage.
    Sticky,
    /// Moves to the next member after half a second. It shows how soon the other members serve again.
    FastFailover,
    /// Uses a long timeout and moves to the next member after an error, as client libraries do. It shows what
    /// users would see.
    Failover,
}

/// The behaviour of one client of a [`Workload`].
#[derive(Clone, Copy, Debug)]
pub struct ClientOptions {
    /// The reaction to errors.
    pub policy: RetryPolicy,
    /// The user as which the client [logs in](log_in) on each connection, if authentication is enabled.
    pub user: Option<&'static str>,
}

impl From<RetryPolicy> for ClientOptions {
    fn from(policy: RetryPolicy) -> ClientOptions {
        ClientOptions { policy, user: None }
    }
}

/// Everything that the clients of a [`Workload`] recorded.
#[derive(Debug, Default)]
pub struct Record {
    /// The calls. Those of each client are in the order in which it made them.
    pub calls: Vec<Call>,
    /// The errors that directly followed another error. A client that retries once would still see them.
    pub failed_twice: Vec<String>,
}

/// A set of running client threads. Dropping it stops them.
#[derive(Debug)]
pub struct Workload {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<Result<Record>>>,
}

#[derive(Debug, Default)]
struct Shared {
    is_stopped: AtomicBool,
    acknowledged_writes: AtomicU64,
    endpoints: Mutex<Vec<SocketAddr>>,
}

impl Workload {
    /// Starts one thread for each of `clients`, assigned to the `endpoints` round robin.
    ///
    /// `seed` chooses the operations and is part of every value, so each workload on a store needs its own.
    pub fn start(
        endpoints: &[SocketAddr],
        mix: Mix,
        clients: impl IntoIterator<Item = impl Into<ClientOptions>>,
        seed: u64,
    ) -> Workload {
        let shared = Arc::new(Shared { endpoints: Mutex::new(endpoints.to_vec()), ..Shared::default() });
        let threads = clients.into_iter().enumerate().map(|(number, options)| {
            let (session, shared) = (Session::of_client(mix, seed, number), Arc::clone(&shared));
            let worker = Worker { session, options: options.into(), endpoint: number, shared };
            thread::spawn(move || worker.run())
        });
        Workload { threads: threads.collect(), shared }
    }

    /// Replaces the clients' list of endpoints after a membership change.
    pub fn set_endpoints(&self, endpoints: Vec<SocketAddr>) {
        *self.shared.endpoints.lock().unwrap_or_else(PoisonError::into_inner) = endpoints;
    }

    /// Returns the clients' current list of endpoints.
    pub fn endpoints(&self) -> Vec<SocketAddr> {
        self.shared.endpoints.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the number of calls so far that have a [`Call::written_revision`].
    pub fn acknowledged_writes(&self) -> u64 {
        self.shared.acknowledged_writes.load(Ordering::Relaxed)
    }

    /// Waits until `count` writes have been acknowledged in total, however long that takes.
    ///
    /// # Errors
    ///
    /// Fails if no write is acknowledged for [`HANG_TIMEOUT`].
    pub fn wait_for_writes(&self, count: u64) -> Result<()> {
        loop {
            let so_far = self.acknowledged_writes();
            if so_far >= count {
                return Ok(());
            }
            let progress = wait_until(HANG_TIMEOUT, || self.acknowledged_writes() > so_far);
            ensure!(progress.is_some(), "the workload stalled after {so_far} of {count} writes");
        }
    }

    /// Waits until `count` further writes have been acknowledged.
    ///
    /// # Errors
    ///
    /// Fails if no write is acknowledged for [`HANG_TIMEOUT`].
    pub fn wait_for_more_writes(&self, count: u64) -> Result<()> {
        self.wait_for_writes(self.acknowledged_writes() + count)
    }

    /// Waits for the calls in flight, stops the clients, and returns their records.
    ///
    /// # Errors
    ///
    /// Fails if a client got an error response that is not among the [`Mix::expected_errors`].
    ///
    /// # Panics
    ///
    /// Panics if a client thread has panicked.
    pub fn stop(mut self) -> Result<Record> {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        let mut all = Record::default();
        for thread in self.threads.drain(..) {
            let record = thread.join().expect("a client thread panicked")?;
            all.calls.extend(record.calls);
            all.failed_twice.extend(record.failed_twice);
        }
        Ok(all)
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
    }
}

/// The operations of one client, which sends them on connections that the caller provides.
#[derive(Debug)]
pub struct Session {
    mix: Mix,
    number: usize,
    /// The ID of the current connection.
    connection: u64,
    generator: Generator,
}

impl Session {
    /// Creates a session. `seed` has the same meaning as in [`Workload::start`].
    pub fn new(mix: Mix, seed: u64) -> Session {
        Session::of_client(mix, seed, 0)
    }

    fn of_client(mix: Mix, seed: u64, number: usize) -> Session {
        let (connection, generator) = ((number as u64) << 32, Generator::new(mix, seed, number));
        Session { mix, number, connection, generator }
    }

    /// Fills the pipeline `count` times without a pause, and returns the calls.
    ///
    /// # Errors
    ///
    /// Fails if a call fails, unless the mix expects [all errors](ExpectedErrors::All).
    pub fn run(&mut self, client: &mut Client, count: u64) -> Result<Vec<Call>> {
        let mut calls = Vec::new();
        self.connection += 1;
        for _ in 0..count {
            if let Some(error) = self.exchange(client, &mut calls)? {
                ensure!(self.mix.expected_errors == ExpectedErrors::All, "a call failed: {error}");
            }
        }
        Ok(calls)
    }

    /// Fills the pipeline once, and adds the finished calls to `calls`. If one of them had an expected error
    /// that calls for a new connection, returns a description of that error.
    fn exchange(&mut self, client: &mut Client, calls: &mut Vec<Call>) -> Result<Option<String>> {
        let send = |slot| {
            let (operation, started) = (self.generator.draw(slot), monotonic_ns());
            (operation.start(client), operation, started)
        };
        let sent: Vec<_> = (0..self.mix.pipeline_depth).map(send).collect();
        let mut failure = None;
        for (stream, operation, started) in sent {
            let reply = stream.and_then(|stream| operation.finish(client, stream));
            let ended = monotonic_ns();
            let elapsed_ms = (ended - started) / 1_000_000;
            match &reply {
                Ok(Ok(outcome)) => self.generator.observe(&operation, outcome),
                Ok(Err(status)) if !self.mix.expected_errors.contain(status) => {
                    bail!("{operation:?} got {status:?}")
                }
                Ok(Err(status)) if is_rejection(status) => {}
                Ok(Err(status)) => failure = Some(format!("{status:?}, after {elapsed_ms} ms")),
                Err(error) => failure = Some(format!("{error}, after {elapsed_ms} ms")),
            }
            let (connection, outcome) = (self.connection, reply.ok().and_then(Result::ok));
            calls.push(Call { client: self.number, connection, started, ended, operation, outcome });
        }
        Ok(failure)
    }
}

/// One thread of a [`Workload`].
struct Worker {
    session: Session,
    options: ClientOptions,
    /// The index of the endpoint in use, modulo the current number of endpoints.
    endpoint: usize,
    shared: Arc<Shared>,
}

impl Worker {
    fn run(mut self) -> Result<Record> {
        let (mut record, mut client, mut has_failed) = (Record::default(), None, false);
        while !self.shared.is_stopped.load(Ordering::Relaxed) {
            let (started, call_count) = (Instant::now(), record.calls.len());
            let failure = match client.take().map_or_else(|| self.connect(), Ok) {
                Ok(connected) => self.session.exchange(client.insert(connected), &mut record.calls)?,
                Err(error) => Some(format!("no connection: {error}")),
            };
            let writes = record.calls[call_count..].iter().filter_map(Call::written_revision).count();
            self.shared.acknowledged_writes.fetch_add(writes as u64, Ordering::Relaxed);
            let Some(failure) = failure else {
                has_failed = false;
                thread::sleep(self.session.mix.interval.saturating_sub(started.elapsed()));
                continue;
            };
            if self.options.policy == RetryPolicy::Never {
                break;
            }
            record.failed_twice.extend(has_failed.then_some(failure));
            client = None;
            has_failed = true;
            self.endpoint += usize::from(self.fails_over());
            thread::sleep(PAUSE_AFTER_ERROR);
        }
        Ok(record)
    }

    fn fails_over(&self) -> bool {
        matches!(self.options.policy, RetryPolicy::FastFailover | RetryPolicy::Failover)
    }

    /// Connects to a member. A client that fails over skips unreachable members, as client libraries do.
    fn connect(&mut self) -> io::Result<Client> {
        let mut client = self.open();
        for _ in 0..SKIPPED_MEMBERS_MAX {
            if client.is_ok() || !self.fails_over() {
                break;
            }
            self.endpoint += 1;
            client = self.open();
        }
        let mut client = client?;
        client.conn().set_read_timeout(match self.options.policy {
            RetryPolicy::Never => HANG_TIMEOUT,
            RetryPolicy::FastFailover => SHORT_TIMEOUT,
            RetryPolicy::Sticky | RetryPolicy::Failover => LONG_TIMEOUT,
        })?;
        self.session.connection += 1;
        Ok(client)
    }

    fn open(&self) -> io::Result<Client> {
        let endpoints = self.shared.endpoints.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let address = endpoints[self.endpoint % endpoints.len()];
        self.options.user.map_or_else(|| Client::open(address), |user| log_in(address, user))
    }
}
