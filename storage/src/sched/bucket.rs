//! The token bucket behind every rate limit of background work.

use std::time::Duration;

/// A token bucket whose balance may become negative, so that a step larger than the bucket can be paid for
/// afterwards. It starts empty. The caller passes the rate with each call, because rates follow the load.
#[derive(Clone, Copy, Debug, Default)]
pub struct TokenBucket(f64);

impl TokenBucket {
    /// A bucket that the next [`TokenBucket::refill`] leaves at its capacity.
    pub const FULL: TokenBucket = TokenBucket(f64::MAX);

    /// Adds the tokens that `elapsed` earns at `per_second`, up to a balance of `capacity`.
    #[inline]
    pub fn refill(&mut self, per_second: u64, elapsed: Duration, capacity: u64) {
        self.0 = (self.0 + per_second as f64 * elapsed.as_secs_f64()).min(capacity as f64);
    }

    /// Returns the number of whole tokens, which is negative while the bucket is in debt.
    #[inline]
    pub fn balance(&self) -> i64 {
        self.0 as i64
    }

    /// Takes `tokens` out of the bucket, even if it holds fewer.
    #[inline]
    pub fn spend(&mut self, tokens: u64) {
        self.0 -= tokens as f64;
    }

    /// Returns the time after which the balance is at least `tokens`, rounded up. A rate of 0 counts as 1.
    pub fn time_until(&self, tokens: u64, per_second: u64) -> Duration {
        let missing = (tokens as f64 - self.0).max(0.0);
        Duration::from_micros((missing * 1e6 / per_second.max(1) as f64).ceil() as u64)
    }
}
