//! Limits the disk time of background threads, so that WAL writes usually find the disk idle.
//!
//! Checkpoints and the deletion of old files share one token bucket, as flushes and compactions do in RocksDB's
//! rate limiter. The tokens are microseconds of disk time instead of bytes. The limiter therefore needs no
//! knowledge of the device, and treats a hundred large writes and a hundred thousand small ones alike.
//!
//! The zero-filling of a new file has a deadline instead, because writes stall if the next WAL segment is late.
//! It goes only as fast as it must to finish when the WAL has used half of the space that was ready.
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

/// The pause of a zero-filling that is ahead of the WAL. It sets the lowest rate, so that other operations on the WAL's
/// files wait for a few seconds at most.
const FILL_PAUSE: Duration = Duration::from_millis(8);

/// The limiter of one data directory. Clones share it.
///
/// The event loop only stores to atomics, so it never waits for a background thread. Relaxed ordering is
/// enough, because no other data depends on them.
#[derive(Clone, Debug, Default)]
pub struct IoLimiter(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    has_wal_write: AtomicBool,
    /// The bytes that the WAL can still take without a new file.
    wal_headroom: AtomicU64,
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
    /// Records that the WAL is being written, and can take `headroom_bytes` more before it needs a new file.
    #[inline]
    pub fn on_wal_write(&self, headroom_bytes: u64) {
        self.0.wal_headroom.store(headroom_bytes, Ordering::Relaxed);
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
    pub fn begin_job(&self) -> impl FnMut(u64) + use<> {
        let (this, mut resumed_at) = (self.clone(), Instant::now());
        move |bytes| {
            this.0.bytes.fetch_add(bytes, Ordering::Relaxed);
            let now = Instant::now();
            if now >= resumed_at + WORK_MIN {
                this.sleep(this.charge(now, now - resumed_at));
                resumed_at = Instant::now();
            }
        }
    }

    /// Begins to fill a file of `len` bytes with zeroes. The job calls the result after each write, with its size in
    /// bytes. The call sleeps if the job is ahead of the WAL, and returns whether it did.
    pub(super) fn begin_fill(&self, len: u64) -> impl FnMut(u64) -> bool + use<'_> {
        let (headroom, mut filled) = (self.0.wal_headroom.load(Ordering::Relaxed), 0);
        move |bytes| {
            self.0.bytes.fetch_add(bytes, Ordering::Relaxed);
            filled += bytes;
            let may_pause = filled < len && self.is_fill_ahead(Instant::now(), (filled, len), headroom);
            if may_pause {
                self.sleep(FILL_PAUSE);
            }
            may_pause
        }
    }

    /// Returns whether a fill may pause after `filled` of its `len` bytes. It began when the WAL had `headroom`.
    fn is_fill_ahead(&self, now: Instant, (filled, len): (u64, u64), headroom: u64) -> bool {
        let used = headroom.saturating_sub(self.0.wal_headroom.load(Ordering::Relaxed));
        let is_ahead = u128::from(filled) * u128::from(headroom) > 2 * u128::from(used) * u128::from(len);
        is_ahead
            && self.share(now, &mut self.0.bucket.lock().unwrap_or_else(PoisonError::into_inner)).is_some()
    }

    fn sleep(&self, pause: Duration) {
        self.0.waited_micros.fetch_add(pause.as_micros() as u64, Ordering::Relaxed);
        thread::sleep(pause);
    }

    /// Returns the share of the disk's time in percent, or `None` if nothing is limited at `now`.
    fn share(&self, now: Instant, bucket: &mut Bucket) -> Option<u64> {
        if self.0.has_wal_write.swap(false, Ordering::Relaxed) {
            bucket.wal_active_until = Some(now + WAL_ACTIVE_DURATION);
        }
        let percent = self.0.percent.load(Ordering::Relaxed);
        ((1..100).contains(&percent) && bucket.wal_active_until.is_some_and(|until| now < until))
            .then_some(percent)
    }

    /// Charges for the disk time `worked` that ended at `now`, and returns how long the job must pause.
    fn charge(&self, now: Instant, worked: Duration) -> Duration {
        let mut bucket = self.0.bucket.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(percent) = self.share(now, &mut bucket) else { return Duration::ZERO };
        let per_second = percent * 10_000;
        let elapsed = bucket.refilled_at.replace(now).map_or(worked, |at| now.saturating_duration_since(at));
        // The bucket earns tokens while the job works, but no more than that.
        bucket.tokens.refill(per_second, elapsed, worked.as_micros() as u64 * percent / 100);
        let debt_max = (PAUSE_MAX.as_micros() as u64 * percent / 100) as i64;
        let cost = (worked.as_micros() as i64).min(bucket.tokens.balance() + debt_max);
        bucket.tokens.spend(cost.max(0) as u64);
        // A job that is alone pauses half as long. The bound keeps other jobs from starving this one.
        let pause_max = (worked * 2 * (100 - percent as u32) / percent as u32).min(PAUSE_MAX);
        bucket.tokens.time_until(0, per_second).min(pause_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `count` jobs for a simulated second, with operations of 500 µs each. Returns
    /// the percentage of the time for which each job worked.
    fn run(percent: u64, is_wal_active: bool, count: usize) -> Vec<u32> {
        const OPERATION: Duration = Duration::from_micros(500);
        let (limiter, start) = (IoLimiter::default(), Instant::now());
        limiter.set_share(percent);
        let mut jobs = vec![(start + OPERATION, 0); count];
        while let Some((done_at, count)) = jobs.iter_mut().min_by_key(|job| job.0)
            && *done_at <= start + Duration::from_secs(1)
        {
            if is_wal_active {
                limiter.on_wal_write(0);
            }
            *done_at += limiter.charge(*done_at, OPERATION) + OPERATION;
            *count += 1;
        }
        jobs.iter().map(|(_, count)| (count + 10) / 20).collect()
    }

    #[test]
    fn nothing_pauses_without_wal_writes_or_during_shutdown() {
        assert_eq!([run(20, false, 1), run(100, true, 1), run(0, true, 1)], [[100]; 3]);
    }

    #[test]
    fn jobs_divide_one_share() {
        assert_eq!([run(20, true, 1), run(50, true, 1)], [[20], [50]]);
        let shares = run(20, true, 2);
        assert!(shares.iter().all(|share| (9..=12).contains(share)), "{shares:?}");
    }

    /// Fills 64 MiB on a disk that writes 1 GB/s, while the WAL uses `wal_rate` bytes per second of its `headroom`.
    /// Returns the rate of the fill in MB/s, and the percentage of the headroom that is left.
    fn fill(headroom: u64, wal_rate: u64) -> (u64, u64) {
        const LEN: u64 = 64 << 20;
        const CHUNK: u64 = 64 << 10;
        let (limiter, start) = (IoLimiter::default(), Instant::now());
        limiter.set_share(20);
        let (mut time, mut left) = (Duration::ZERO, headroom);
        for filled in (CHUNK..=LEN).step_by(CHUNK as usize) {
            time += Duration::from_nanos(CHUNK);
            left = headroom.saturating_sub(wal_rate * time.as_micros() as u64 / 1_000_000);
            if wal_rate > 0 {
                limiter.on_wal_write(left);
            }
            if limiter.is_fill_ahead(start + time, (filled, LEN), headroom) {
                time += FILL_PAUSE;
            }
        }
        (LEN / time.as_micros() as u64, 100 * left / headroom.max(1))
    }

    #[test]
    fn zero_filling_follows_the_consumption_of_the_wal() {
        assert_eq!(fill(128 << 20, 2_000_000), (8, 87));
        for (headroom, wal_rate, expected) in [(128 << 20, 50_000_000, 50), (16 << 20, 10_000_000, 80)] {
            let (rate, left) = fill(headroom, wal_rate);
            assert!(rate.abs_diff(expected) <= 1 && left.abs_diff(50) <= 1, "{rate} MB/s leave {left} %");
        }
    }

    #[test]
    fn zero_filling_does_not_pause_if_the_wal_is_quiet_or_waits_for_it() {
        assert_eq!([fill(128 << 20, 0).0, fill(0, 1_000).0], [1000; 2]);
    }
}
