//! The monotonic clock of a simulated machine, which has a fixed offset and a fixed drift.

use std::time::Duration;

use storage::disk::pcg::Pcg;

/// Maximum drift in parts per thousand. Ten percent is far more than NTP tolerates.
const DRIFT_MAX_PER_MILLE: u64 = 100;

/// Converts simulated time to the local time of one machine. The default clock is exact.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    /// The drift in parts per thousand. A positive value means that the clock runs fast.
    drift: i32,
    /// The reading of the clock at simulated time zero.
    offset: Duration,
}

impl Clock {
    /// Returns a clock with an offset of up to one hour. Two in three clocks also drift by up to 10 %.
    pub fn random(rng: &mut Pcg) -> Clock {
        let drift = if rng.one_in(3) {
            0
        } else {
            rng.below(2 * DRIFT_MAX_PER_MILLE + 1) as i32 - DRIFT_MAX_PER_MILLE as i32
        };
        Clock { drift, offset: Duration::from_millis(rng.below(3_600_000)) }
    }

    /// Returns the reading of the clock at the simulated time `time`.
    pub fn local_time(&self, time: Duration) -> Duration {
        self.offset + self.scale(time, 1000 + self.drift as i64, 1000)
    }

    /// Returns how much simulated time passes while the clock advances by `span`.
    pub fn simulated_duration(&self, span: Duration) -> Duration {
        // Add a microsecond so that rounding never makes a timer fire early.
        self.scale(span, 1000, 1000 + self.drift as i64) + Duration::from_micros(u64::from(self.drift != 0))
    }

    /// Returns the shortest simulated time in which any clock can advance by `span`. The checker uses it as
    /// the guaranteed lifetime of a lease.
    pub fn shortest_duration(span: Duration) -> Duration {
        span * 1000 / (1000 + DRIFT_MAX_PER_MILLE as u32)
    }

    fn scale(&self, span: Duration, numerator: i64, denominator: i64) -> Duration {
        if self.drift == 0 {
            return span;
        }
        Duration::from_nanos((span.as_nanos() * numerator as u128 / denominator as u128) as u64)
    }
}
