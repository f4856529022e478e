//! Summarizes request latencies as percentiles.

use std::fmt;
use std::time::Duration;

/// The percentiles of a set of latency samples.
#[derive(Clone, Copy, Debug)]
pub struct LatencySummary {
    /// The median latency.
    pub p50: Duration,
    /// The 99th percentile.
    pub p99: Duration,
    /// The highest latency.
    pub max: Duration,
    /// The number of samples.
    pub count: usize,
}

impl LatencySummary {
    /// Summarizes the samples in `times`.
    ///
    /// # Panics
    ///
    /// Panics if `times` is empty.
    pub fn from_samples(mut times: Vec<Duration>) -> LatencySummary {
        times.sort_unstable();
        let at = |percent: usize| times[times.len() * percent / 100];
        LatencySummary { p50: at(50), p99: at(99), max: times[times.len() - 1], count: times.len() }
    }
}

impl fmt::Display for LatencySummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LatencySummary { p50, p99, max, count } = self;
        write!(f, "p50 {p50:.2?} p99 {p99:.2?} max {max:.0?} ({count} samples)")
    }
}
