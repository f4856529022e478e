//! How long requests took, in a few numbers.

use std::fmt;
use std::time::Duration;

/// Percentiles.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// Half took no longer.
    pub p50: Duration,
    /// Of a hundred, one took longer.
    pub p99: Duration,
    /// The longest.
    pub max: Duration,
    /// How many there were.
    pub count: usize,
}

impl Times {
    /// Of `times`, which are not empty.
    pub fn of(mut times: Vec<Duration>) -> Times {
        times.sort_unstable();
        let at = |percent: usize| times[times.len() * percent / 100];
        Times { p50: at(50), p99: at(99), max: times[times.len() - 1], count: times.len() }
    }
}

impl fmt::Display for Times {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Times { p50, p99, max, count } = self;
        write!(f, "p50 {p50:.2?} p99 {p99:.2?} max {max:.0?} of {count}")
    }
}
