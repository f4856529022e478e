//! Latency recording with an HDR histogram (Gil Tene), whose size does not depend on the length of a run.

use std::time::Duration;

use hdrhistogram::Histogram;

/// Latencies above this limit are recorded as the limit.
const LATENCY_MAX: Duration = Duration::from_secs(3600);

/// A histogram of request latencies with a precision of three significant digits.
#[derive(Clone, Debug)]
pub struct Latencies {
    nanos: Histogram<u64>,
}

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies {
            nanos: Histogram::new_with_max(LATENCY_MAX.as_nanos() as u64, 3)
                .expect("the histogram bounds are valid"),
        }
    }
}

impl Latencies {
    /// Records one latency. A latency of more than an hour is recorded as one hour.
    pub fn add(&mut self, latency: Duration) {
        self.nanos.saturating_record(latency.min(LATENCY_MAX).as_nanos() as u64);
    }

    /// Returns the number of recorded latencies.
    pub fn len(&self) -> usize {
        self.nanos.len() as usize
    }

    /// Returns whether no latency has been recorded.
    pub fn is_empty(&self) -> bool {
        self.nanos.is_empty()
    }

    /// Returns the latency at `quantile`, which ranges from 0 to 1, or zero if the histogram is empty.
    pub fn quantile(&self, quantile: f64) -> Duration {
        Duration::from_nanos(self.nanos.value_at_quantile(quantile))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_round_up_and_are_accurate_to_three_digits() {
        let mut latencies = Latencies::default();
        assert_eq!(latencies.quantile(0.5), Duration::ZERO);
        (1..=100).rev().for_each(|ms| latencies.add(Duration::from_millis(ms)));
        for (quantile, ms) in [(0.01, 1), (0.5, 50), (0.99, 99), (1.0, 100)] {
            let (found, exact) = (latencies.quantile(quantile), Duration::from_millis(ms));
            assert!((exact..=exact + exact / 1000).contains(&found), "{quantile}: {found:?}");
        }
    }
}
