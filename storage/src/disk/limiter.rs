//! Limits the disk time of background threads, so that WAL writes usually find the disk idle.
//!
//! Checkpoints, the zero-filling of new files and the deletion of old ones share one token bucket, as
//! flushes and compactions do in RocksDB's rate limiter. The tokens are microseconds of disk time instead of
//! bytes. The limiter therefore needs no knowledge of the device, and treats a hundred large writes and a
//! hundred thousand small ones alike.
//!
//! It limits nothing unless WAL writes are being reported, so startup and offline tools run at full speed.

#![allow(clippy::disallowed_methods, reason = "background threads sleep here to limit disk load")]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::sched::TokenBucket;

/// The WAL counts as active for this long after a write was noticed.
const WAL_ACTIVE_DURATION: Duration = Duration::from_millis(100);

/// A job works for at least this long before it pauses.
const WORK_MIN: Duration = Duration::from_micros(250);

/// The longest pause, and the most debt that the bucket remembers. Work that would call for a longer one was
/// slow because the disk itself stalled.
const PAUSE_MAX: Duration = Duration::from_millis(10);

/// The longest pause of an [`IoPriority::High`] job.
const HIGH_PRIORITY_PAUSE_MAX: Duration = Duration::from_micros(300);

/// How long a job may be paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoPriority {
    /// Nothing waits for the job. It gets at least about half of the limiter's share.
    Low,
    /// Writes stall if the job is late, as for the next WAL segment. It pauses only briefly.
    High,
}

/// The limiter of one data directory. Clones share it.
///
/// The event loop only stores to atomics, so it never waits for a background thread. Relaxed ordering is
/// enough, because no other data depends on them.
#[derive(Clone, Debug, Default)]
pub struct IoLimiter(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    has_wal_write: AtomicBool,
    /// The share of the disk's time, in percent. 0 means that it has not been set, and disables the limit.
    percent: AtomicU64,
    bytes: AtomicU64,
    waited_micros: AtomicU64,
    bucket: Mutex<Bucket>,
}

#[derive(Debug, Default)]
struct Bucket {
    /// Microseconds of disk time. Idle time earns none, so that it does not allow a burst.
    tokens: TokenBucket,
    refilled_at: Option<Instant>,
    wal_active_until: Option<Instant>,
}

impl IoLimiter {
    /// Records that the WAL is being written.
    #[inline]
    pub fn on_wal_write(&self) {
        self.0.has_wal_write.store(true, Ordering::Relaxed);
    }

    /// Sets the share of the disk's time that all jobs together get while the WAL is active, from 1 to 100
    /// percent. At 100 nothing pauses.
    pub fn set_share(&self, percent: u64) {
        self.0.percent.store(percent, Ordering::Relaxed);
    }

    /// Returns the bytes that all jobs have written or freed, and the total length of their pauses.
    pub fn totals(&self) -> (u64, Duration) {
        let waited = Duration::from_micros(self.0.waited_micros.load(Ordering::Relaxed));
        (self.0.bytes.load(Ordering::Relaxed), waited)
    }

    /// Begins a job on the current thread. The job calls the result after each disk operation, with the
    /// operation's size in bytes, and the call sleeps if a pause is due.
    pub fn begin_job(&self, priority: IoPriority) -> impl FnMut(u64) + use<> {
        let (this, mut resumed_at) = (self.clone(), Instant::now());
        move |bytes| {
            this.0.bytes.fetch_add(bytes, Ordering::Relaxed);
            let now = Instant::now();
            if now >= resumed_at + WORK_MIN {
                let pause = this.charge(now, now - resumed_at, priority);
                this.0.waited_micros.fetch_add(pause.as_micros() as u64, Ordering::Relaxed);
                thread::sleep(pause);
                resumed_at = Instant::now();
            }
        }
    }

    /// Charges for the disk time `worked` that ended at `now`, and returns how long the job must pause.
    fn charge(&self, now: Instant, worked: Duration, priority: IoPriority) -> Duration {
        let mut bucket = self.0.bucket.lock().unwrap_or_else(PoisonError::into_inner);
        if self.0.has_wal_write.swap(false, Ordering::Relaxed) {
            bucket.wal_active_until = Some(now + WAL_ACTIVE_DURATION);
        }
        let percent = self.0.percent.load(Ordering::Relaxed);
        if !(1..100).contains(&percent) || bucket.wal_active_until.is_none_or(|until| now >= until) {
            return Duration::ZERO;
        }
        let per_second = percent * 10_000;
        let elapsed = bucket.refilled_at.replace(now).map_or(worked, |at| now.saturating_duration_since(at));
        // The bucket earns tokens while the job works, but no more than that.
        bucket.tokens.refill(per_second, elapsed, worked.as_micros() as u64 * percent / 100);
        let debt_max = (PAUSE_MAX.as_micros() as u64 * percent / 100) as i64;
        let cost = (worked.as_micros() as i64).min(bucket.tokens.balance() + debt_max);
        bucket.tokens.spend(cost.max(0) as u64);
        let pause_max = match priority {
            // A job that is alone pauses half as long. The bound keeps other jobs from starving this one.
            IoPriority::Low => (worked * 2 * (100 - percent as u32) / percent as u32).min(PAUSE_MAX),
            IoPriority::High => HIGH_PRIORITY_PAUSE_MAX,
        };
        bucket.tokens.time_until(0, per_second).min(pause_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use IoPriority::{High, Low};

    /// Runs one job per item of `priorities` for a simulated second, with operations of 500 µs each. Returns
    /// the percentage of the time for which each job worked.
    fn run(percent: u64, is_wal_active: bool, priorities: &[IoPriority]) -> Vec<u32> {
        const OPERATION: Duration = Duration::from_micros(500);
        let (limiter, start) = (IoLimiter::default(), Instant::now());
        limiter.set_share(percent);
        let mut jobs: Vec<_> = priorities.iter().map(|priority| (start + OPERATION, 0, *priority)).collect();
        while let Some((done_at, count, priority)) = jobs.iter_mut().min_by_key(|job| job.0)
            && *done_at <= start + Duration::from_secs(1)
        {
            if is_wal_active {
                limiter.on_wal_write();
            }
            *done_at += limiter.charge(*done_at, OPERATION, *priority) + OPERATION;
            *count += 1;
        }
        jobs.iter().map(|(_, count, _)| (count + 10) / 20).collect()
    }

    #[test]
    fn nothing_pauses_without_wal_writes_or_during_shutdown() {
        assert_eq!([run(20, false, &[Low]), run(100, true, &[Low]), run(0, true, &[Low])], [[100]; 3]);
    }

    #[test]
    fn jobs_divide_one_share() {
        assert_eq!([run(20, true, &[Low]), run(50, true, &[Low])], [[20], [50]]);
        let shares = run(20, true, &[Low, Low]);
        assert!(shares.iter().all(|share| (9..=12).contains(share)), "{shares:?}");
    }

    #[test]
    fn next_wal_segment_and_checkpoint_do_not_starve_each_other() {
        let shares = run(50, true, &[High, Low]);
        assert!(shares[0] >= 62 && shares[1] >= 33, "{shares:?}");
    }
}
