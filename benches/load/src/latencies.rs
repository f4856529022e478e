//! Latencies in an HDR histogram (Gil Tene): as much memory for a run of hours as for one of a second.

use std::time::Duration;

use hdrhistogram::Histogram;

/// Longer ones count as this.
const LONGEST: Duration = Duration::from_secs(3600);

/// Every latency of a run, to three digits.
#[derive(Clone, Debug)]
pub struct Latencies {
    nanos: Histogram<u64>,
}

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies {
            nanos: Histogram::new_with_max(LONGEST.as_nanos() as u64, 3).expect("the bounds are sound"),
        }
    }
}

impl Latencies {
    /// Adds one.
    pub fn add(&mut self, latency: Duration) {
        self.nanos.saturating_record(latency.min(LONGEST).as_nanos() as u64);
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.nanos.len() as usize
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.nanos.is_empty()
    }

    /// The latency that `quantile` (0 to 1) of all do not exceed; 0 if there are none.
    pub fn quantile(&self, quantile: f64) -> Duration {
        Duration::from_nanos(self.nanos.value_at_quantile(quantile))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_never_too_good_and_right_to_three_digits() {
        let mut latencies = Latencies::default();
        assert_eq!(latencies.quantile(0.5), Duration::ZERO);
        (1..=100).rev().for_each(|ms| latencies.add(Duration::from_millis(ms)));
        for (quantile, ms) in [(0.01, 1), (0.5, 50), (0.99, 99), (1.0, 100)] {
            let (found, exact) = (latencies.quantile(quantile), Duration::from_millis(ms));
            assert!((exact..=exact + exact / 1000).contains(&found), "{quantile}: {found:?}");
        }
    }
}
