//! Summarizes request latencies as percentiles.

use std::fmt;
use std::time::Duration;

/// The percentiles of a set of latency samples.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// The median latency.
    pub p50: Duration,
    /// The 99th percentile.
    pub p99: Duration,
    /// The highest latency.
    pub max: Duration,
    /// The number of samples.
    pub count: usize,
}

impl Times {
    /// Summarizes the samples in `times`.
    ///
    /// # Panics
    ///
    /// Panics if `times` is empty.
    pub fn of(mut times: Vec<Duration>) -> Times {
        times.sort_unstable();
        let at = |percent: usize| times[times.len() * percent / 100];
        Times { p50: at(50), p99: at(99), max: times[times.len() - 1], count: times.len() }
    }
}

impl fmt::Display for Times {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Times { p50, p99, max, count } = self;
        write!(f, "p50 {p50:.2?} p99 {p99:.2?} max {max:.0?} ({count} samples)")
    }
}
