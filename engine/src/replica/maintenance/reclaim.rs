//! Schedules and rate limits reclaim, which frees the data that compactions have made obsolete.
//!
//! [`crate::mvcc::reclaim`] does the work: it scans the history for obsolete records, removes their index
//! entries, and rewrites the chunks of mostly obsolete files. Its *watermark* is the revision below which
//! records may have been freed.
//!
//! A slice runs at the start of an iteration, before anything is applied. At that point the driver holds
//! every response of the earlier iterations, and has reported the oldest revision that it still reads. The
//! watermark therefore never passes a record that a response refers to.
//!
//! Applied changes are *published* when they become visible to readers, as a new version of the store.

use std::time::{Duration, Instant};

use super::disk_reserve::DiskReserve;
use super::priority::POLL_INTERVAL;
use crate::mvcc::reclaim::{OBSOLETE_MAX_DIVISOR, ReclaimBudget};
use crate::replica::cache_miss::CacheLoader;
use crate::replica::view::ViewPublisher;
use crate::replica::{Fatal, WritableStore};
use crate::types::Revision;

/// Maximum bytes of rewriting that the rate limiter lets accumulate.
const BURST_BYTES: u64 = 512 << 10;

/// The rate limiter lets records accumulate for at most this many poll intervals.
const BURST_POLL_INTERVALS: u32 = 2;

/// The time within which reclaim aims to finish its backlog, however large it is. A server under full write
/// load must not produce obsolete records faster than reclaim finds them.
const BACKLOG_SECONDS: u64 = 15;

/// Maximum number of extra steps per written record. More would cost a write more than its own work does.
const ASSIST_STEPS_MAX: u64 = 2;

/// Maximum number of written records that earn extra steps in one slice.
const ASSIST_RECORDS_MAX: u64 = 1024;

/// Number of removed index entries after which the version is published. Until then both versions are in
/// memory.
const UNPUBLISHED_REMOVALS_MAX: u64 = 512;

/// Number of vacated history files that makes a checkpoint due while reclaim is still running. Only a
/// checkpoint allows them to be deleted.
const VACATED_FILES_MAX: usize = 4;

/// On a full disk, rewriting pauses when more than this many bytes are waiting to be written.
const QUEUED_BYTES_MAX: usize = 4 << 20;

/// The base rate limits of reclaim. They are raised automatically, up to 16 times, when the backlog is large.
#[derive(Clone, Copy, Debug)]
pub struct ReclaimRate {
    /// Bytes of history chunks rewritten per second.
    pub bytes_per_second: u64,
    /// Records examined per second. A scan that would take more than 15 seconds at this rate runs faster.
    pub records_per_second: u64,
    /// Records examined in one slice.
    pub steps: u32,
}

impl Default for ReclaimRate {
    /// Returns limits of about one gigabyte per 15 seconds and a quarter of a CPU, in slices of 0.1 ms. Much
    /// shorter slices keep the thread busy with iterations, which delays clients on the same CPU by
    /// milliseconds.
    fn default() -> ReclaimRate {
        ReclaimRate { bytes_per_second: 64 << 20, records_per_second: 250_000, steps: 96 }
    }
}

impl ReclaimRate {
    /// Scales the limits up so that `backlog_bytes` are processed within [`BACKLOG_SECONDS`].
    fn scaled_for(self, backlog_bytes: u64) -> ReclaimRate {
        let factor = (backlog_bytes / BACKLOG_SECONDS / self.bytes_per_second.max(1)).clamp(1, 16);
        ReclaimRate {
            bytes_per_second: self.bytes_per_second * factor,
            records_per_second: self.records_per_second * factor,
            steps: self.steps * factor as u32,
        }
    }
}

/// A token bucket that counts in millionths of a token, so that frequent refills lose nothing to rounding.
/// The balance may become negative.
#[derive(Debug, Default)]
struct TokenBucket(i64);

const MILLION: i64 = 1_000_000;

impl TokenBucket {
    fn refill(&mut self, per_second: u64, elapsed_micros: u64, capacity: u64) {
        self.0 = (self.0 + (per_second * elapsed_micros) as i64).min(capacity as i64 * MILLION);
    }

    fn available(&self) -> i64 {
        self.0 / MILLION
    }

    fn spend(&mut self, tokens: i64) {
        self.0 -= tokens * MILLION;
    }
}

/// The state of the replica, as input to [`ReclaimTask::poll`].
#[derive(Clone, Copy, Debug)]
pub struct ReclaimInput {
    pub stopping: bool,
    /// The highest watermark that affects no reader. It is `None` while that cannot be known, because entries
    /// are unpublished or responses have not been taken.
    pub limit: Option<Revision>,
    /// Whether too much history is waiting to be written.
    pub is_history_behind: bool,
    /// Whether this iteration may spend time on maintenance.
    pub may_maintain: bool,
}

/// Runs reclaim in rate-limited slices.
#[derive(Debug, Default)]
pub struct ReclaimTask {
    base_rate: ReclaimRate,
    /// The oldest revision that the driver still reads.
    pin: Option<Revision>,
    /// The newest compaction for which slow clients get no grace period.
    urgent_compaction: Option<Revision>,
    /// Whether reclaim waits for a load after a cache miss.
    blocked: bool,
    /// Whether the last poll left work to do.
    unfinished: bool,
    bytes: TokenBucket,
    records: TokenBucket,
    refilled_at: Option<Instant>,
    /// The count of removed index entries when reclaim last caused a publication.
    published_removals: u64,
    /// The last sequence number of the history at the previous slice.
    last_seq: u64,
}

impl ReclaimTask {
    pub fn new(base_rate: ReclaimRate) -> ReclaimTask {
        ReclaimTask { base_rate, ..ReclaimTask::default() }
    }

    pub fn oldest_pin(&self) -> Option<Revision> {
        self.pin
    }

    pub fn set_pin(&mut self, oldest: Option<Revision>) {
        self.pin = oldest;
    }

    pub fn urgent_compaction(&self) -> Option<Revision> {
        self.urgent_compaction
    }

    /// Marks the compactions up to `revision` as urgent.
    pub fn expedite(&mut self, revision: Revision) {
        self.urgent_compaction = self.urgent_compaction.max(Some(revision));
    }

    pub fn on_loaded(&mut self) {
        self.blocked = false;
    }

    /// Returns whether there is work to do, now or when the rate limit allows it.
    pub fn has_work(&self) -> bool {
        self.unfinished && !self.blocked
    }

    /// Returns whether there is work to do and the rate limit allows a slice now.
    pub fn can_continue(&self, store: &WritableStore) -> bool {
        self.has_work() && self.has_tokens(self.current_rate(store))
    }

    /// Refills the rate limiter and runs one slice if possible.
    ///
    /// Returns whether the store should be published to free the removed index entries. If it is, the caller
    /// calls [`ReclaimTask::on_published`].
    pub fn poll(
        &mut self,
        now: Instant,
        input: ReclaimInput,
        reserve: &DiskReserve,
        store: &mut WritableStore,
        loader: &mut CacheLoader,
        views: &mut ViewPublisher,
    ) -> Result<bool, Fatal> {
        let (rate, records_to_scan) = (self.current_rate(store), store.records_to_scan());
        self.refill(now, rate, records_to_scan);
        if input.stopping {
            self.unfinished = false;
            return Ok(false);
        }
        let Some(limit) = input.limit.filter(|_| !self.blocked) else { return Ok(false) };
        // When space is scarce, a checkpoint must free the vacated files before more is rewritten. On a full
        // disk rewritten chunks cannot be written at all, and only a few may wait in memory.
        let history = store.history();
        let awaits_checkpoint =
            reserve.is_space_scarce() && (history.waits_for_checkpoint() || reserve.needs_checkpoint());
        let awaits_space = history.is_full() && history.queued_bytes() > QUEUED_BYTES_MAX;
        if awaits_checkpoint || input.is_history_behind || awaits_space {
            self.unfinished = false;
            return Ok(false);
        }
        store.set_reclaim_low_space(reserve.is_space_scarce());
        self.unfinished = !store.reclaim_state().is_done(limit);
        if !self.unfinished {
            self.last_seq = store.history().records().last_seq().0;
            return Ok(false);
        }
        if !input.may_maintain || !self.has_tokens(rate) {
            return Ok(false);
        }

        let steps = rate.steps + self.assist_steps(store, records_to_scan > 0);
        let rewritten_before = store.reclaim_state().stats().rewritten_bytes;
        let granted = ReclaimBudget { steps, bytes: self.bytes.available() };
        let mut remaining = granted;
        let outcome = store.reclaim(limit, &mut remaining);
        self.bytes.spend(granted.bytes - remaining.bytes);
        self.records.spend(i64::from(rate.steps.saturating_sub(remaining.steps)));
        match outcome {
            Ok(has_more) => self.unfinished = has_more,
            Err(miss) => self.blocked = loader.request_load(store, &miss)?.is_loading(),
        }
        if store.reclaim_state().stats().rewritten_bytes > rewritten_before {
            // Until the next write, read views would otherwise keep requesting chunks that no longer exist.
            views.send_deltas(store.history_mut());
        }
        let unpublished_removals = store.reclaim_state().stats().removed_keys - self.published_removals;
        Ok(unpublished_removals >= UNPUBLISHED_REMOVALS_MAX || (!self.unfinished && !store.is_published()))
    }

    /// Records that the publication which [`ReclaimTask::poll`] requested has happened.
    pub fn on_published(&mut self, store: &WritableStore) {
        self.published_removals = store.reclaim_state().stats().removed_keys;
    }

    fn current_rate(&self, store: &WritableStore) -> ReclaimRate {
        let history = store.history();
        // Reclaim deliberately leaves a fraction of the history obsolete, so that part is not backlog.
        self.base_rate
            .scaled_for(history.obsolete_bytes().saturating_sub(history.size() / OBSOLETE_MAX_DIVISOR))
    }

    fn refill(&mut self, now: Instant, rate: ReclaimRate, records_to_scan: u64) {
        let elapsed = self.refilled_at.map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
        let micros = elapsed.as_micros().min(1_000_000) as u64;
        if micros > 0 || self.refilled_at.is_none() {
            let records_per_second = rate.records_per_second.max(records_to_scan / BACKLOG_SECONDS);
            self.bytes.refill(rate.bytes_per_second, micros, BURST_BYTES);
            let burst =
                records_per_second * (POLL_INTERVAL * BURST_POLL_INTERVALS).as_micros() as u64 / 1_000_000;
            self.records.refill(records_per_second, micros, burst.max(u64::from(rate.steps)));
            self.refilled_at = Some(now);
        }
    }

    /// Returns whether the rate limiter has enough tokens for one slice.
    fn has_tokens(&self, rate: ReclaimRate) -> bool {
        self.bytes.available() > 0 && self.records.available() >= i64::from(rate.steps)
    }

    /// Returns extra steps in proportion to the records written since the previous slice, like mutator
    /// assists in Go's garbage collector. Iterations grow long under load, and one fixed slice per iteration
    /// would fall behind.
    ///
    /// Scanning is cheap and gets the full amount. Rewriting gets more as the obsolete share grows, so that
    /// the share stabilizes where reclaim keeps up.
    fn assist_steps(&mut self, store: &WritableStore, is_scanning: bool) -> u32 {
        let history = store.history();
        let last_seq = history.records().last_seq().0;
        let written = last_seq.saturating_sub(std::mem::replace(&mut self.last_seq, last_seq));
        let steps_max = written.min(ASSIST_RECORDS_MAX) * ASSIST_STEPS_MAX;
        let (obsolete, live) = (history.obsolete_bytes(), history.size() - history.obsolete_bytes());
        (if is_scanning || obsolete >= live { steps_max } else { steps_max * obsolete / live }) as u32
    }
}

/// Returns whether a checkpoint should be written now in order to free disk space. `is_reclaim_done` means
/// that reclaim has nothing else left to do.
pub fn needs_checkpoint(is_reclaim_done: bool, reserve: &DiskReserve, store: &WritableStore) -> bool {
    let history = store.history();
    reserve.needs_checkpoint()
        || (history.waits_for_checkpoint() && (is_reclaim_done || reserve.is_space_scarce()))
        || history.vacated().len() >= VACATED_FILES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::Clock;

    #[test]
    fn rate_grows_with_the_backlog_up_to_sixteen_times() {
        let rate = ReclaimRate::default();
        let steps =
            [0, 3, 100].map(|factor| rate.scaled_for(factor * BACKLOG_SECONDS * rate.bytes_per_second).steps);
        assert_eq!(steps, [rate.steps, 3 * rate.steps, 16 * rate.steps]);
    }

    #[test]
    fn overspent_bytes_delay_the_next_slice() {
        let (clock, rate) = (Clock::new(), ReclaimRate { bytes_per_second: 1000, ..ReclaimRate::default() });
        let mut task = ReclaimTask::new(rate);
        task.refill(clock.at(0), rate, 0);
        task.bytes.spend(100);
        task.refill(clock.at(100), rate, 0);
        assert!(!task.has_tokens(rate));
        task.refill(clock.at(101), rate, 0);
        assert!(task.has_tokens(rate));
    }
}
