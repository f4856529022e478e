//! Runs reclaim, which frees the data that compactions have made obsolete.
//!
//! [`crate::mvcc::reclaim`] does the work: it scans the history for obsolete records, removes their index
//! entries, and rewrites the chunks of mostly obsolete files. Its *watermark* is the revision below which
//! records may have been freed.
//!
//! The scheduler limits the time that reclaim takes, and a token bucket limits the bytes that it rewrites.
//! Both limits rise with the backlog. Reclaim is [lazy](ReclaimMode::Lazy) while entries are being applied,
//! unless the space is needed or a client is waiting for it.
//!
//! A slice runs at the start of an iteration, before anything is applied. At that point the driver holds
//! every response of the earlier iterations, and has reported the oldest revision that it still reads. The
//! watermark therefore never passes a record that a response refers to.

use std::time::{Duration, Instant};

use storage::sched::{Scheduler, Task, TokenBucket, Wakeup};

use crate::mvcc::history::purpose::ReadPurpose;
use crate::mvcc::reclaim::{ReclaimBudget, ReclaimMode};
use crate::replica::cache_miss::CacheLoader;
use crate::replica::view::ViewPublisher;
use crate::replica::{Fatal, WritableStore};
use crate::types::Revision;

/// Maximum bytes of rewriting that the rate limiter lets accumulate.
const BURST_BYTES: u64 = 512 << 10;

/// The time within which reclaim aims to finish its backlog, however large it is. A server under full write
/// load must not produce obsolete records faster than reclaim finds them.
const BACKLOG_SECONDS: u64 = 15;

/// The records per second that reclaim examines with the whole share of the maintenance class.
const RECORDS_PER_SECOND: u64 = 250_000;

/// Maximum factor by which a large backlog raises the limits.
const SPEEDUP_MAX: u64 = 16;

/// Maximum number of extra steps per written record. More would cost a write more than its own work does.
const ASSIST_STEPS_MAX: u64 = 2;

/// The steps that one written record causes: it is scanned once, and on average examined by two rewrites.
const STEPS_PER_WRITE: u64 = 3;

/// The bytes that count as one further step, both when a client puts them and when reclaim rewrites them.
const BYTES_PER_STEP: u64 = 4 << 10;

/// The steps by which reclaim may fall behind the writes before they must wait. They take about 10 ms.
const OWED_STEPS_MAX: u64 = 8192;

/// Number of removed index entries after which the version is published. Until then both versions are in
/// memory.
const UNPUBLISHED_REMOVALS_MAX: u64 = 512;

/// Number of vacated history files that makes a checkpoint due while reclaim is still running. Only a
/// checkpoint allows them to be deleted.
const VACATED_FILES_MAX: usize = 4;

/// On a full disk, rewriting pauses when more than this many bytes are waiting to be written.
const QUEUED_BYTES_MAX: usize = 4 << 20;

/// The state of the replica, as input to [`ReclaimTask::poll`].
#[derive(Clone, Copy, Debug)]
pub(super) struct ReclaimInput {
    pub stopping: bool,
    /// The highest watermark that affects no reader. It is `None` while that cannot be known, because entries
    /// are unpublished or responses have not been taken.
    pub limit: Option<Revision>,
    /// Whether too much history is waiting to be written.
    pub is_history_behind: bool,
    /// Whether nothing has been applied recently.
    pub is_idle: bool,
    /// Whether the database has reached half of its quota, or a NOSPACE alarm is active.
    pub is_half_full: bool,
    /// Whether the database has reached seven eighths of its quota. Hash parts must not take the rest.
    pub is_nearly_full: bool,
    /// Whether the database has reached its quota, or a write waits for room.
    pub is_full: bool,
    /// Whether the space that the reserve file occupied may be all that is free.
    pub is_space_scarce: bool,
    /// Whether a checkpoint is due in order to free WAL segments.
    pub space_needs_checkpoint: bool,
}

/// Runs reclaim in rate-limited slices.
#[derive(Debug, Default)]
pub(super) struct ReclaimTask {
    base_bytes_per_second: u64,
    /// The factor by which the backlog currently raises the limits.
    speedup: u64,
    /// The oldest revision that the driver still reads.
    pin: Option<Revision>,
    /// The newest compaction for which slow clients get no grace period.
    urgent_compaction: Option<Revision>,
    /// Whether reclaim must stay eager until it has finished with `urgent_compaction`.
    is_awaited: bool,
    /// Whether the driver has asked for [`ReclaimMode::Thorough`].
    is_thorough: bool,
    /// Whether the database was half full or the disk was nearly full at the last poll.
    is_short_of_space: bool,
    /// Whether reclaim waits for a load after a cache miss.
    blocked: bool,
    /// Whether the last poll left work to do.
    unfinished: bool,
    bytes: TokenBucket,
    refilled_at: Option<Instant>,
    /// The count of removed index entries when reclaim last caused a publication.
    published_removals: u64,
    /// The last sequence number of the history at the previous slice.
    last_seq: u64,
    /// Whether the unfinished work frees space that is needed soon.
    is_pressed: bool,
    /// The steps by which reclaim has fallen behind the writes while it was pressed.
    owed_steps: u64,
    /// The steps that all writes have caused, and those that reclaim has taken to free space, when `owed_steps`
    /// was last updated.
    counted: (u64, u64),
    /// The steps of all slices.
    spent_steps: u64,
}

impl ReclaimTask {
    pub(super) fn new(base_bytes_per_second: u64) -> ReclaimTask {
        ReclaimTask { base_bytes_per_second, speedup: 1, ..ReclaimTask::default() }
    }

    pub(super) fn oldest_pin(&self) -> Option<Revision> {
        self.pin
    }

    pub(super) fn set_pin(&mut self, oldest: Option<Revision>) {
        self.pin = oldest;
    }

    pub(super) fn urgent_compaction(&self) -> Option<Revision> {
        self.urgent_compaction
    }

    /// Marks the compactions up to `revision` as urgent.
    ///
    /// Reclaim stops being lazy at once, so that it does not count as done while it has postponed work.
    pub(super) fn expedite(&mut self, revision: Revision, store: &mut WritableStore) {
        self.urgent_compaction = self.urgent_compaction.max(Some(revision));
        self.is_awaited = true;
        if store.reclaim_state().mode() == ReclaimMode::Lazy {
            let was_done = store.reclaim_state().is_done(revision);
            store.set_reclaim_mode(ReclaimMode::Eager);
            self.unfinished |= was_done && !store.reclaim_state().is_done(revision);
        }
    }

    /// Selects [`ReclaimMode::Thorough`] or leaves it. It begins at once, so that reclaim does not count as done.
    pub(super) fn set_thorough(&mut self, is_thorough: bool, store: &mut WritableStore) {
        self.is_thorough = is_thorough;
        if is_thorough && store.reclaim_state().mode() != ReclaimMode::LowSpace {
            store.set_reclaim_mode(ReclaimMode::Thorough);
            self.unfinished |= store.awaits_reclaim();
        }
    }

    /// Returns whether a client waits for the space of a compaction, or the store is short of space.
    #[inline]
    pub(super) fn is_urgent(&self) -> bool {
        self.is_awaited || self.is_short_of_space
    }

    /// Returns whether a client has asked for the space of a compaction since the last poll, or still lacks it.
    pub(super) fn is_awaited(&self) -> bool {
        self.is_awaited
    }

    pub(super) fn on_loaded(&mut self) {
        self.blocked = false;
    }

    /// Returns whether clients make records obsolete faster than reclaim frees them, so that they must wait.
    pub(super) fn is_outrun(&self) -> bool {
        self.unfinished && self.owed_steps > OWED_STEPS_MAX
    }

    /// Updates what reclaim owes with the writes and with its own work since the last call.
    fn count_work(&mut self, store: &WritableStore) {
        let (records, stats) = (store.history().records().last_seq().0, store.reclaim_state().stats());
        let caused = records * STEPS_PER_WRITE + store.put_bytes() / BYTES_PER_STEP;
        let done = self.spent_steps.saturating_sub(stats.part_steps) + stats.rewritten_bytes / BYTES_PER_STEP;
        let before = std::mem::replace(&mut self.counted, (caused, done));
        let owed =
            (self.owed_steps + caused.saturating_sub(before.0)).saturating_sub(done.saturating_sub(before.1));
        self.owed_steps = if self.unfinished && self.is_pressed { owed.min(2 * OWED_STEPS_MAX) } else { 0 };
    }

    /// Returns whether there is work to do that lacks only a grant from the scheduler.
    pub(super) fn can_continue(&self) -> bool {
        self.unfinished && !self.blocked && self.bytes.balance() > 0
    }

    /// Returns when reclaim can continue, if it waits for the limit on rewritten bytes.
    pub(super) fn next_wakeup(&self) -> Wakeup {
        match self.refilled_at {
            Some(at) if self.unfinished && !self.blocked && self.bytes.balance() <= 0 => {
                Wakeup::At(at + self.bytes.time_until(1, self.base_bytes_per_second * self.speedup))
            }
            _ => Wakeup::Never,
        }
    }

    /// Refills the rate limiter and runs one slice if possible.
    ///
    /// Returns whether the store should be published to free the removed index entries. If it is, the caller
    /// calls [`ReclaimTask::on_published`].
    pub(super) fn poll(
        &mut self,
        now: Instant,
        input: ReclaimInput,
        scheduler: &mut Scheduler,
        store: &mut WritableStore,
        loader: &mut CacheLoader,
        views: &mut ViewPublisher,
    ) -> Result<bool, Fatal> {
        if self.unfinished {
            self.refill(now, store);
        }
        self.count_work(store);
        self.is_short_of_space = input.is_half_full || input.is_space_scarce;
        if input.stopping {
            self.unfinished = false;
            return Ok(false);
        }
        let Some(limit) = input.limit.filter(|_| !self.blocked) else { return Ok(false) };
        // When space is scarce, a checkpoint must free the vacated files before more is rewritten. On a full
        // disk rewritten chunks cannot be written at all, and only a few may wait in memory.
        let history = store.history();
        let awaits_checkpoint =
            input.is_space_scarce && (history.waits_for_checkpoint() || input.space_needs_checkpoint);
        let awaits_space = history.is_full() && history.queued_bytes() > QUEUED_BYTES_MAX;
        if awaits_checkpoint || input.is_history_behind || awaits_space {
            self.unfinished = false;
            return Ok(false);
        }
        self.update_mode(&input, store);
        let state = store.reclaim_state();
        let is_freeing = !state.is_done(limit);
        let is_only_purging = !is_freeing && state.has_purge_work(store.history());
        self.unfinished = is_freeing || is_only_purging || state.has_parts_to_write(store.history());
        if !self.unfinished {
            self.last_seq = store.history().records().last_seq().0;
            return Ok(false);
        }
        self.refill(now, store);
        // Other work can wait, but the space is needed if the quota is near or the backlog has raised the limits.
        self.is_pressed = is_freeing && (input.is_half_full || self.speedup > 1);
        let share = scheduler.grant(Task::Reclaim).0;
        if share == 0 || self.bytes.balance() <= 0 {
            return Ok(false);
        }

        let assist = share.saturating_mul(self.speedup as u32 - 1).saturating_add(self.assist_steps(store));
        scheduler.assist(if is_only_purging { 0 } else { assist });
        assert!((1..=SPEEDUP_MAX).contains(&self.speedup), "the speedup is {}", self.speedup);
        assert!(
            limit <= store.published_state().compacted,
            "the limit {limit} of reclaim is beyond the compaction of {:?}",
            store.published_state()
        );
        let rewritten_before = store.reclaim_state().stats().rewritten_bytes;
        let granted = ReclaimBudget { steps: scheduler.grant(Task::Reclaim).0, bytes: self.bytes.balance() };
        let mut remaining = granted;
        let outcome = store.reclaim(limit, &mut remaining);
        assert!(remaining.steps <= granted.steps, "{} of {} steps remain", remaining.steps, granted.steps);
        assert!(remaining.bytes <= granted.bytes, "{} of {} bytes remain", remaining.bytes, granted.bytes);
        self.bytes.spend((granted.bytes - remaining.bytes) as u64);
        self.spent_steps += u64::from(granted.steps - remaining.steps);
        scheduler.charge(Task::Reclaim, (granted.steps - remaining.steps).max(1));
        match outcome {
            Ok(has_more) => self.unfinished = has_more,
            Err(miss) => {
                self.blocked = loader.request_load_for(ReadPurpose::Reclaim, store, &miss)?.is_loading()
            }
        }
        if store.reclaim_state().stats().rewritten_bytes > rewritten_before {
            // Until the next write, read views would otherwise keep requesting chunks that no longer exist.
            views.send_deltas(store.history_mut());
        }
        let unpublished_removals = store.reclaim_state().stats().removed_keys - self.published_removals;
        Ok(unpublished_removals >= UNPUBLISHED_REMOVALS_MAX || (!self.unfinished && !store.is_published()))
    }

    /// Makes reclaim lazy if records are becoming obsolete and nothing needs their space yet. At the quota, the eighth that
    /// it usually leaves would take most of the quota's reserve.
    fn update_mode(&mut self, input: &ReclaimInput, store: &mut WritableStore) {
        self.is_awaited &=
            self.urgent_compaction.is_some_and(|urgent| !store.reclaim_state().is_done(urgent));
        store.pause_hash_parts(input.is_nearly_full);
        store.set_reclaim_mode(if input.is_space_scarce {
            ReclaimMode::LowSpace
        } else if self.is_thorough || input.is_full {
            ReclaimMode::Thorough
        } else if self.is_awaited || input.is_idle || input.is_half_full {
            ReclaimMode::Eager
        } else {
            ReclaimMode::Lazy
        });
    }

    /// Records that the publication which [`ReclaimTask::poll`] requested has happened.
    pub(super) fn on_published(&mut self, store: &WritableStore) {
        self.published_removals = store.reclaim_state().stats().removed_keys;
    }

    /// Adapts the limits to the backlog, and refills the limit on rewritten bytes.
    fn refill(&mut self, now: Instant, store: &WritableStore) {
        let history = store.history();
        // Reclaim deliberately leaves a fraction of the history obsolete, so that part is not backlog.
        let tolerated_bytes = store.reclaim_state().mode().obsolete_bytes_max(history.size());
        let backlog_bytes = history.obsolete_bytes().saturating_sub(tolerated_bytes);
        self.speedup = speedup(backlog_bytes, self.base_bytes_per_second)
            .max(speedup(store.records_to_scan(), RECORDS_PER_SECOND));
        if self.is_outrun() {
            self.speedup = SPEEDUP_MAX;
        }
        let elapsed =
            self.refilled_at.replace(now).map_or(Duration::MAX, |at| now.saturating_duration_since(at));
        self.bytes.refill(self.base_bytes_per_second * self.speedup, elapsed, BURST_BYTES);
    }

    /// Returns extra steps in proportion to the records written since the previous slice, like mutator
    /// assists in Go's garbage collector. Writes can produce obsolete records faster than the share of the
    /// maintenance class removes them.
    ///
    /// Scanning is cheap and gets the full amount. Rewriting gets more as the obsolete share grows, so that
    /// the share stabilizes where reclaim keeps up.
    fn assist_steps(&mut self, store: &WritableStore) -> u32 {
        let (history, is_scanning) = (store.history(), store.records_to_scan() > 0);
        let last_seq = history.records().last_seq().0;
        let written = last_seq.saturating_sub(std::mem::replace(&mut self.last_seq, last_seq));
        let steps_max = written.min(u16::MAX.into()) * ASSIST_STEPS_MAX;
        let (obsolete, live) = (history.obsolete_bytes(), history.size() - history.obsolete_bytes());
        (if is_scanning || obsolete >= live { steps_max } else { steps_max * obsolete / live }) as u32
    }
}

/// Returns the factor by which `per_second` must rise to finish `backlog` within [`BACKLOG_SECONDS`].
fn speedup(backlog: u64, per_second: u64) -> u64 {
    (backlog / BACKLOG_SECONDS / per_second.max(1)).clamp(1, SPEEDUP_MAX)
}

/// Returns whether a checkpoint should be written now in order to free history files. `is_reclaim_done` means
/// that reclaim has nothing else left to do.
pub(super) fn needs_checkpoint(is_reclaim_done: bool, is_space_scarce: bool, store: &WritableStore) -> bool {
    let history = store.history();
    (history.waits_for_checkpoint() && (is_reclaim_done || is_space_scarce))
        || history.vacated().len() >= VACATED_FILES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, empty_store};

    #[test]
    fn rate_grows_with_the_backlog_up_to_sixteen_times() {
        assert_eq!([0, 3, 100].map(|factor| speedup(factor * BACKLOG_SECONDS * 1000, 1000)), [1, 3, 16]);
    }

    #[test]
    fn writes_outrun_reclaim_only_while_it_is_pressed() {
        let mut store = empty_store();
        for _ in 0..OWED_STEPS_MAX / 2 {
            store.put(&crate::request::Put { key: b"k", ..Default::default() }).unwrap();
            store.end_transaction();
        }
        for (unfinished, is_pressed) in [(true, true), (true, false), (false, true)] {
            let mut task = ReclaimTask { unfinished, is_pressed, ..ReclaimTask::new(1000) };
            task.count_work(&store);
            task.refill(Clock::new().at(0), &store);
            let is_outrun = unfinished && is_pressed;
            assert_eq!((task.is_outrun(), task.speedup == SPEEDUP_MAX), (is_outrun, is_outrun));
        }
    }

    #[test]
    fn few_large_writes_outrun_reclaim_until_it_has_done_as_much_work() {
        let (mut store, value) = (empty_store(), vec![0; 1 << 20]);
        for _ in 0..=OWED_STEPS_MAX * BYTES_PER_STEP / value.len() as u64 {
            store.put(&crate::request::Put { key: b"k", value: &value, ..Default::default() }).unwrap();
            store.end_transaction();
        }
        let mut task = ReclaimTask { unfinished: true, is_pressed: true, ..ReclaimTask::new(1000) };
        for (spent_steps, is_outrun) in [(0, true), (10, true), (1000, false)] {
            task.spent_steps = spent_steps;
            task.count_work(&store);
            assert_eq!(task.is_outrun(), is_outrun, "after {spent_steps} steps");
        }
    }

    #[test]
    fn overspent_bytes_delay_the_next_slice() {
        let (clock, store) = (Clock::new(), empty_store());
        let mut task = ReclaimTask { unfinished: true, ..ReclaimTask::new(1000) };
        task.refill(clock.at(0), &store);
        task.bytes.spend(BURST_BYTES + 100);
        assert_eq!(task.next_wakeup(), Wakeup::At(clock.at(101)));
        task.refill(clock.at(100), &store);
        assert!(!task.can_continue());
        task.refill(clock.at(102), &store);
        assert!(task.can_continue() && task.next_wakeup() == Wakeup::Never);
    }
}
