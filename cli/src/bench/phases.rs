//! The two phases of a benchmark that generate load: writing the keys, and the measurement.
//!
//! Both block their thread. They end early when a request fails or when the user interrupts the program, but
//! always wait for the requests in flight, so that no write arrives after the keys have been deleted.

use std::io;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use load::{LoadMode, Method, Plan, Progress, Summary, Target, Workload, run_with_callback};

use crate::output::note;

/// When the keys are written at a given rate, at most this fraction of a second's writes is in flight.
const BURSTS_PER_SECOND: u64 = 100;

/// Everything that the load generator is asked to do.
#[derive(Clone, Copy, Debug)]
pub(super) struct Schedule {
    pub(super) workload: Workload,
    pub(super) connections: usize,
    /// The number of clients on each connection.
    pub(super) clients: usize,
    /// Requests per second, in every phase.
    pub(super) rate: Option<u64>,
    pub(super) seconds: u64,
    /// The number of requests that a measurement without a rate may send without endangering the quota.
    pub(super) requests_max: Option<u64>,
}

impl Schedule {
    /// Returns the number of keys that must exist before the measurement starts.
    pub(super) fn initial_keys(&self) -> u64 {
        if self.workload.method == Method::Put { 0 } else { self.workload.keys }
    }

    pub(super) fn measures_writes(&self) -> bool {
        matches!(self.workload.method, Method::Put | Method::Txn)
    }

    /// Returns the number of requests in flight when there is no rate.
    pub(super) fn concurrency(&self) -> u64 {
        self.connections.saturating_mul(self.clients) as u64
    }

    /// Returns whether the clients could exceed `requests_max` if each sent one more request.
    pub(super) fn is_exhausted(&self, succeeded: u64) -> bool {
        self.requests_max.is_some_and(|max| succeeded.saturating_add(self.concurrency()) > max)
    }

    /// Writes each key once. The rate is only an upper limit here, because it may have been chosen for reads.
    pub(super) fn write_keys(&self, target: &Target, is_interrupted: &AtomicBool) -> io::Result<Summary> {
        let (connections, streams) = match self.rate {
            Some(rate) => (1, (rate / BURSTS_PER_SECOND).clamp(1, self.concurrency()) as usize),
            None => (self.connections, self.clients),
        };
        let plan = Plan {
            workload: Workload { method: Method::Put, ..self.workload },
            connections,
            mode: LoadMode::ClosedLoop { streams },
            duration: Duration::from_secs(u32::MAX.into()),
            requests: Some(self.workload.keys),
            seed: 0,
        };
        let start = Instant::now();
        run("Writing the keys", target, &plan, |succeeded| {
            if let Some(rate) = self.rate {
                let due = Duration::from_secs_f64(succeeded as f64 / rate as f64);
                std::thread::sleep(due.saturating_sub(start.elapsed()));
            }
            is_interrupted.load(Ordering::Relaxed)
        })
    }

    pub(super) fn measure(&self, target: &Target, is_interrupted: &AtomicBool) -> io::Result<Summary> {
        let closed_loop = LoadMode::ClosedLoop { streams: self.clients };
        let plan = Plan {
            workload: self.workload,
            connections: self.connections,
            mode: self.rate.map_or(closed_loop, |rate| LoadMode::OpenLoop { rate: rate as f64 }),
            duration: Duration::from_secs(self.seconds),
            requests: None,
            seed: 1,
        };
        run("Measuring", target, &plan, |succeeded| {
            self.is_exhausted(succeeded) || is_interrupted.load(Ordering::Relaxed)
        })
    }
}

/// Runs `plan` until a request fails or `should_stop` returns true for the number of successful requests. Prints
/// the current throughput to standard error once a second.
fn run(phase: &str, target: &Target, plan: &Plan, should_stop: impl Fn(u64) -> bool) -> io::Result<Summary> {
    let (mut reported, mut reported_at) = (0, Instant::now());
    run_with_callback(target, plan, &mut |Progress { succeeded, failed }| {
        let elapsed = reported_at.elapsed();
        if elapsed >= Duration::from_secs(1) {
            let rate = (succeeded - reported) as f64 / elapsed.as_secs_f64();
            note(format_args!("{phase}: {rate:.0} requests per second"));
            reported = succeeded;
            reported_at = Instant::now();
        }
        if failed > 0 || should_stop(succeeded) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })
}
