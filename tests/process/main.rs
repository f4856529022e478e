//! End-to-end checks that start real server processes and observe them from outside.
//!
//! Each check is a module with a `run` function, which the `process` program calls. The checks use only the
//! server's sockets, log, files and `/proc` entries. Unlike the differential tests, they do not compare
//! responses with etcd's; they verify properties such as durability, linearizability and bounded memory.
//! `docs/internals/testing/process.md` describes each check.
//!
//! A check makes three kinds of assertions:
//!
//! - A correctness assertion (`ensure`) always fails the check.
//! - A timing target ([`targets`]) is always printed, but fails the check only in a benchmark run.
//! - A timeout detects a hang. It is generous (`HANG_TIMEOUT`), so that a slow machine does not reach it.
//!
//! Several modules are shared helpers rather than checks. `load` writes to a server and records the outcomes,
//! and `model` computes the store that those writes imply. [`memory`] measures and limits a server's memory,
//! `latency` computes percentiles, and `range_reader` decodes large responses incrementally.

pub mod backup;
pub mod bootstrap;
pub mod cgroup;
pub mod cluster;
pub mod commands;
pub mod copies;
pub mod damage;
pub mod data_dir;
pub mod flags;
pub mod floods;
pub mod foreign_peers;
pub mod h2spec;
pub mod hostile;
pub mod import;
pub mod kill9;
pub mod kubernetes;
mod latency;
pub mod leader_transfer;
pub mod leases;
pub mod lists;
mod load;
pub mod locks;
pub mod lost_member;
pub mod memory;
mod memory_lock;
pub mod metrics;
mod model;
pub mod no_io_uring;
pub mod peer_latency;
pub mod ports;
pub mod power;
pub mod race;
mod range_reader;
pub mod reclaim;
pub mod reopen;
pub mod resource_limits;
pub mod snapshot;
pub mod soak;
pub mod stall;
pub mod start;
pub mod status;
pub mod switch_outage;
pub mod targets;
pub mod terminal;
pub mod tls;
pub mod top;
pub mod watch;

use std::fmt;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use crate::harness::client::Reply;
use crate::harness::server::Binary;

/// The time after which a server that should have responded, logged or exited is considered to hang.
const HANG_TIMEOUT: Duration = Duration::from_secs(30);

/// The timing target for the time from SIGTERM to the exit of the server.
const SHUTDOWN_TARGET: Duration = Duration::from_secs(5);

/// The result of a check: a one-line summary if it passed, or the reason it failed.
pub type CheckResult = Result<String, Failure>;

/// The reason a check failed.
///
/// Any error converts into a `Failure` through `?`. That blanket conversion is possible only because this
/// type does not implement [`std::error::Error`] itself.
#[derive(Debug)]
pub enum Failure {
    /// The server behaved incorrectly, as the message describes.
    Violation(String),
    /// The check could not be carried out, for example because of an I/O error.
    Inconclusive(Box<dyn std::error::Error + Send + Sync>),
}

impl<E: std::error::Error + Send + Sync + 'static> From<E> for Failure {
    fn from(error: E) -> Failure {
        Failure::Inconclusive(Box::new(error))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Violation(text) => write!(f, "{text}"),
            Failure::Inconclusive(error) => write!(f, "the check could not be completed: {error}"),
        }
    }
}

/// Fails with a [`Failure::Violation`] that carries `message` unless `condition` holds.
fn ensure(condition: bool, message: impl FnOnce() -> String) -> Result<(), Failure> {
    if condition { Ok(()) } else { Err(Failure::Violation(message())) }
}

/// Fails unless `binary` identifies itself as Kontiki, so that `check` cannot be used on other software.
fn require_kontiki(binary: &Binary, check: &str) -> Result<(), Failure> {
    let version = binary.run(&["--version"], HANG_TIMEOUT)?.output;
    ensure(version.iter().any(|line| line.starts_with("Kontiki Version:")), || {
        format!("{} is not Kontiki, and {check} tests only Kontiki", binary.path.display())
    })
}

/// Returns the response to a call that must succeed.
fn expect_ok<R>(reply: Reply<R>) -> Result<R, Failure> {
    reply?.map_err(|status| Failure::Violation(format!("a request failed: {status:?}")))
}

/// Returns the whole HTTP response, including its header, to a request for `path`. The request uses HTTP/1.0,
/// so that the body is not divided into chunks.
fn http_get(address: SocketAddr, path: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(HANG_TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
    io::read_to_string(stream)
}

/// Polls `holds` until it returns true, and returns the time that took, or `None` once `limit` has passed.
fn wait_until(limit: Duration, mut holds: impl FnMut() -> bool) -> Option<Duration> {
    let started = Instant::now();
    while started.elapsed() < limit {
        if holds() {
            return Some(started.elapsed());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    None
}

/// Returns `CLOCK_MONOTONIC` in nanoseconds, which is also the clock of the server's disk recordings.
fn monotonic_ns() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}
