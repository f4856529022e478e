//! Runs clients on background threads while the calling thread does something else to the server.
//!
//! The threads are always stopped and joined, so a panic on any of them fails a test instead of hanging it.

use std::net::SocketAddr;
use std::panic::{self, AssertUnwindSafe};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::harness::client::{Client, expect_ok};
use crate::harness::latency::LatencySummary;

/// Runs `background` on another thread while `work` runs on this one, and returns both results.
///
/// `background` must return soon after the flag that it receives is set, which happens when `work` ends.
///
/// # Errors
///
/// Fails if either function fails. The error of `background` takes precedence, because it often explains the
/// other one.
pub fn run_during<B: Send, T>(
    background: impl FnOnce(&AtomicBool) -> Result<B> + Send,
    work: impl FnOnce() -> Result<T>,
) -> Result<(B, T)> {
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        let thread = scope.spawn(|| background(&done));
        let outcome = panic::catch_unwind(AssertUnwindSafe(work));
        done.store(true, Ordering::Relaxed);
        let (background, outcome) = (propagate_panic(thread.join()), propagate_panic(outcome));
        Ok((background?, outcome?))
    })
}

/// Calls `work` with each number below `count`, each on its own thread, and returns the results in that
/// order.
///
/// # Errors
///
/// Returns the error of the first call in that order that failed.
pub fn on_threads<T: Send>(count: u64, work: impl Fn(u64) -> Result<T> + Sync) -> Result<Vec<T>> {
    let work = &work;
    thread::scope(|scope| {
        let threads: Vec<_> = (0..count).map(|number| scope.spawn(move || work(number))).collect();
        threads.into_iter().map(|thread| propagate_panic(thread.join())).collect()
    })
}

fn propagate_panic<T>(result: thread::Result<T>) -> T {
    result.unwrap_or_else(|payload| panic::resume_unwind(payload))
}

/// Calls `request` at least once and until `done` is set, with `pause` between the calls. Returns their
/// latencies.
///
/// # Errors
///
/// Fails as soon as a call fails.
pub fn repeat_until(
    done: &AtomicBool,
    pause: Duration,
    mut request: impl FnMut() -> Result<()>,
) -> Result<LatencySummary> {
    let mut times = Vec::new();
    while times.is_empty() || !done.load(Ordering::Relaxed) {
        let started = Instant::now();
        request()?;
        times.push(started.elapsed());
        thread::sleep(pause);
    }
    Ok(LatencySummary::from_samples(times))
}

/// Overwrites one small key on a new connection to `address`, in the manner of [`repeat_until`].
///
/// # Errors
///
/// Fails as soon as a put fails.
pub fn put_until(done: &AtomicBool, pause: Duration, address: SocketAddr) -> Result<LatencySummary> {
    let mut client = Client::open(address)?;
    repeat_until(done, pause, || Ok(expect_ok(client.put(b"background", b"value")).map(drop)?))
}
