//! The server as a process: what it does on a command line, a signal, a kill, a copied directory, a race. Nothing
//! here compares with etcd; the rules are those of durability, and etcd itself must pass them too.

/// Percentiles of requests.
mod times;

/// What the store must hold, kept beside it.
mod model;

/// Clients that write and remember.
mod load;

/// kill -9 under load.
pub mod kill9;

/// Power cuts at any moment.
pub mod power;

/// Three members under every kind of trouble.
pub mod cluster;

/// Three members that are not beside each other.
pub mod peer_latency;

/// Members that start for the first time.
pub mod bootstrap;

/// Strangers at the peer port.
pub mod foreign_peers;

/// Hosts that give too little.
pub mod resource_limits;

/// Copies of the data directory taken under load.
pub mod copies;

/// Cold reads that stall.
pub mod stall;

/// Leases that run out by the ten thousand.
pub mod leases;
/// What compaction frees comes back.
pub mod reclaim;

/// How much memory a server has, and may have.
pub mod memory;

/// Long lists, many at once.
pub mod lists;

/// One such list, read as it comes.
mod listing;

/// Hours of what Kubernetes asks for.
pub mod soak;

/// Much data in little memory.
pub mod cgroup;

/// The way out: snapshots that etcd serves.
pub mod snapshot;
/// Watchers under load.
pub mod watch;

/// What a first start costs.
pub mod start;

/// Creators of the same key.
pub mod race;

/// Requests that crash or hang etcd.
pub mod hostile;

/// Command lines and probes of Kubernetes.
pub mod kubernetes;

/// Floods and slow clients beside honest ones.
pub mod floods;

/// HTTP/2 by the book.
pub mod h2spec;
/// Hosts without io_uring.
pub mod no_io_uring;

/// What can be listened on.
pub mod ports;

/// TLS.
pub mod tls;

/// Command lines, signals and directories.
pub mod flags;

use std::fmt;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use crate::harness::client::Reply;

/// What a check says: it passed with these numbers, or what is wrong.
pub type Verdict = Result<String, Failure>;

/// Why a check failed.
#[derive(Debug)]
pub enum Failure {
    /// The server did something wrong.
    Wrong(String),
    /// It could not be asked.
    Broken(Box<dyn std::error::Error + Send + Sync>),
}

impl<E: std::error::Error + Send + Sync + 'static> From<E> for Failure {
    fn from(error: E) -> Failure {
        Failure::Broken(Box::new(error))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Wrong(text) => write!(f, "WRONG: {text}"),
            Failure::Broken(error) => write!(f, "could not be checked: {error}"),
        }
    }
}

/// The server did something wrong unless `fact` holds.
fn ensure(fact: bool, text: impl FnOnce() -> String) -> Result<(), Failure> {
    if fact { Ok(()) } else { Err(Failure::Wrong(text())) }
}

/// The answer to a call that must not fail.
fn answered<R>(reply: Reply<R>) -> Result<R, Failure> {
    reply?.map_err(|status| Failure::Wrong(format!("{status:?}")))
}

/// Waits until `holds`, at most `limit`; how long that took.
fn wait_until(limit: Duration, mut holds: impl FnMut() -> bool) -> Option<Duration> {
    let begun = Instant::now();
    while begun.elapsed() < limit {
        if holds() {
            return Some(begun.elapsed());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    None
}

/// The clock of the server's recordings.
fn monotonic_ns() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}
