//! Decides when to write a checkpoint, and orders its steps.
//!
//! A checkpoint writes one published version of the index to the index file, so that a restart replays only
//! the WAL entries after it.
//!
//! 1. Between two commands, the version is pinned and the history starts to make its contents durable.
//! 2. The WAL must be durable beyond that version. A leader may apply an entry before its own disk has it,
//!    and an index that is ahead of its WAL would look like a WAL that has lost its end.
//! 3. The history must be durable, because the index refers to its records.
//! 4. A background thread writes the pages. One write of a meta page then switches to the new checkpoint.
//! 5. Only then are WAL segments released. They are reused once the following checkpoint is durable too.
//!
//! An idle member writes a checkpoint only after many writes, when that returns memory and shortens a restart. A
//! file-by-file copy of the directory cannot start if it spans a checkpoint, so a few writes must not cause one.
//! The member then only syncs the history.

use std::time::{Duration, Instant};

use raft::LogPosition;
use storage::disk::Disk;
use storage::pager::{self, PagerError};
use storage::seeded;
use storage::wal::EntryId;

use crate::checkpoint_meta::CheckpointMeta;
use crate::mvcc::CacheMiss;
use crate::replica::shared::SharedState;
use crate::replica::stagger::Stagger;
use crate::replica::view::ViewPublisher;
use crate::replica::{Config, WritableStore};
use crate::types::Revision;

/// A checkpoint is due when the WAL files take this multiple of `checkpoint_log_bytes`, however large their target size
/// is. A block may hold only one small entry, and each process run starts a new segment. A member that is repeatedly
/// killed before its first checkpoint would otherwise fill the disk with nearly empty segments.
const WAL_FILE_BYTES_FACTOR: u64 = 4;

/// A running checkpoint becomes urgent when this percentage of the writes that make the next one due has happened.
const URGENT_PERCENT: u64 = 25;

/// A checkpoint no longer waits for this member's turn when this percentage of the writes that make it due has happened.
const OVERDUE_PERCENT: u64 = 125;

/// How quickly the running checkpoint should be written. PostgreSQL paces its checkpoints by WAL growth in a
/// similar way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// The next checkpoint is far off, so this one should leave the disk to client writes.
    Low,
    /// The WAL is growing, and a restart would have to replay it.
    High,
    /// The member is shutting down, and clients no longer need the disk.
    Shutdown,
}

/// A pinned version of the index for a background thread to write.
#[derive(Debug)]
pub struct CheckpointJob {
    /// The pages to write. The driver runs their operations one by one, or calls [`CheckpointJob::run`].
    pub checkpoint: pager::Checkpoint,
    applied: EntryId,
    /// Whether the member was idle when the checkpoint began.
    is_idle: bool,
}

impl CheckpointJob {
    /// Returns the last entry that the checkpoint includes.
    pub(crate) fn applied(&self) -> EntryId {
        self.applied
    }

    /// Writes the checkpoint, blocking on the disk. `pause` is called after each operation and may sleep to
    /// limit the rate.
    ///
    /// If the disk is full, this returns `Ok` early, and the replica issues the job again later.
    ///
    /// # Errors
    ///
    /// Returns [`PagerError`] if an operation fails for any other reason.
    pub fn run(&mut self, disk: &mut dyn Disk, pause: impl FnMut()) -> Result<(), PagerError> {
        self.checkpoint.write_and_map(disk, pause)?;
        if self.is_idle && !self.checkpoint.is_disk_full() {
            self.checkpoint.release_unused_memory();
        }
        Ok(())
    }
}

/// Running totals of the writes. Their growth makes a checkpoint due.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteTotals {
    /// The index of the last published entry.
    pub entries: u64,
    /// Bytes of entry data appended to the WAL.
    pub wal_bytes: u64,
    /// Bytes of keys and values put. This can exceed `wal_bytes`, because a put may keep the existing value.
    pub put_bytes: u64,
    /// Bytes of the index pages that were modified since the last checkpoint began.
    pub dirty_bytes: u64,
}

/// The state of the replica, as input to [`Checkpointer::is_due`] and [`Checkpointer::begin`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CheckpointStatus {
    /// The last published entry.
    pub published: EntryId,
    pub totals: WriteTotals,
    /// Bytes of the WAL segments before the active one that are still needed.
    pub wal_file_bytes: u64,
    /// The [target size](super::wal_target) for `wal_file_bytes`.
    pub wal_target_bytes: u64,
    /// Whether nothing has been applied recently.
    pub is_idle: bool,
    /// Whether the member is shutting down and has nothing left to apply.
    pub is_drained: bool,
    /// Whether a checkpoint is needed to free disk space, even if no entry has been applied since the last
    /// one.
    pub frees_space: bool,
    /// Whether the growth of prefixes has been taken over from the store that a Raft snapshot replaced, and is in no
    /// checkpoint.
    pub has_inherited_growth: bool,
    /// Whether all hash parts have been written, but some are in no checkpoint.
    pub has_new_hash_parts: bool,
    /// Whether the disk is nearly full, so that even a little WAL is worth releasing.
    pub is_space_scarce: bool,
}

/// The state machine that takes one checkpoint at a time through its steps.
#[derive(Debug)]
pub(crate) struct Checkpointer {
    entries_threshold: u64,
    bytes_threshold: u64,
    dirty_threshold: u64,
    idle_percent: u64,
    interval: Option<Duration>,
    /// When `interval` will have passed since the first entry that no checkpoint includes was published.
    due_at: Option<Instant>,
    stagger: Stagger,
    phase: Phase,
    /// The last entry that the newest durable checkpoint includes.
    durable: EntryId,
    /// The totals when the last checkpoint began.
    totals_at_begin: WriteTotals,
    /// The totals when a checkpoint last began on an idle member. Only such a checkpoint returns memory.
    totals_at_idle: WriteTotals,
}

#[derive(Debug)]
enum Phase {
    Idle,
    /// The version is pinned. The job waits for the history, and for the WAL up to `position`.
    AwaitingDurability {
        job: Box<CheckpointJob>,
        position: LogPosition,
    },
    /// The job waits to be handed to the driver.
    Ready(Box<CheckpointJob>),
    Running,
    /// The job found the disk full and waits for a retry.
    AwaitingSpace(Box<CheckpointJob>),
    /// The last checkpoint of a graceful shutdown is durable.
    Finished,
}

impl Checkpointer {
    /// Creates an idle checkpointer for an index file that includes the entries up to `durable`.
    pub(crate) fn new(config: &Config, durable: EntryId) -> Checkpointer {
        let totals = WriteTotals { entries: durable.index, ..WriteTotals::default() };
        Checkpointer {
            entries_threshold: config.checkpoint_entries,
            bytes_threshold: config.checkpoint_log_bytes,
            dirty_threshold: config.checkpoint_dirty_bytes,
            idle_percent: config.checkpoint_idle_percent,
            interval: config.checkpoint_interval,
            due_at: None,
            stagger: Stagger::default(),
            phase: Phase::Idle,
            durable,
            totals_at_begin: totals,
            totals_at_idle: totals,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle)
    }

    /// Returns whether the modified pages have made the next checkpoint due while one is still being written.
    pub(crate) fn is_outrun(&self, store: &WritableStore) -> bool {
        matches!(self.phase, Phase::Running) && store.pages().dirty_bytes() >= self.dirty_threshold
    }

    /// Returns whether the entries up to `published` have been in no checkpoint for the configured interval. Call it
    /// regularly while no checkpoint is running.
    pub(crate) fn has_interval_passed(&mut self, now: Instant, published: EntryId) -> bool {
        let Some(interval) = self.interval.filter(|_| published != self.durable) else { return false };
        now >= *self.due_at.get_or_insert(now + interval)
    }

    /// Returns whether a new checkpoint must begin at once.
    pub(crate) fn is_due(&self, status: &CheckpointStatus) -> bool {
        // Reclaim modifies pages even if no entry is applied.
        let is_too_dirty = status.totals.dirty_bytes >= self.dirty_threshold;
        if status.frees_space || status.has_inherited_growth || is_too_dirty {
            return true;
        }
        if status.published == self.durable {
            return status.is_idle && status.has_new_hash_parts;
        }
        let is_worthwhile = || {
            status.is_space_scarce
                || self.has_filled_files(status, self.idle_percent)
                || self.has_grown(self.totals_at_idle, status.totals, self.idle_percent)
        };
        status.is_drained || status.is_idle && is_worthwhile()
    }

    /// Returns whether the writes have made a checkpoint due, and it need not wait for another member's.
    pub(in crate::replica) fn is_turn(
        &mut self,
        now: Instant,
        status: &CheckpointStatus,
        shared: &SharedState,
    ) -> bool {
        let has_grown = |percent| self.has_grown(self.totals_at_begin, status.totals, percent);
        let has_reached =
            |percent| has_grown(percent) || reaches(status.wal_file_bytes, status.wal_target_bytes, percent);
        status.published != self.durable
            && (self.has_filled_files(status, 100) || has_reached(100))
            && self.stagger.is_turn(now, has_reached(OVERDUE_PERCENT), shared)
    }

    pub(crate) fn urgency(&self, stopping: bool, totals: WriteTotals) -> Urgency {
        if stopping {
            Urgency::Shutdown
        } else if self.has_grown(self.totals_at_begin, totals, URGENT_PERCENT) {
            Urgency::High
        } else {
            Urgency::Low
        }
    }

    /// Returns whether the WAL files have reached `percent` of the size that makes a checkpoint of any store due.
    fn has_filled_files(&self, status: &CheckpointStatus, percent: u64) -> bool {
        reaches(status.wal_file_bytes, WAL_FILE_BYTES_FACTOR * self.bytes_threshold, percent)
    }

    /// Returns whether the writes from `before` to `totals` have reached `percent` of a threshold.
    fn has_grown(&self, before: WriteTotals, totals: WriteTotals, percent: u64) -> bool {
        assert!(
            totals.entries >= before.entries && totals.wal_bytes >= before.wal_bytes,
            "the totals went back from {before:?} to {totals:?}"
        );
        let bytes = (totals.wal_bytes - before.wal_bytes).max(totals.put_bytes - before.put_bytes);
        reaches(totals.entries - before.entries, self.entries_threshold, percent)
            || reaches(bytes, self.bytes_threshold, percent)
            || reaches(totals.dirty_bytes, self.dirty_threshold, percent)
    }

    /// Pins the current version for a checkpoint. The store must be fully published, and `position` must be
    /// that of the newest WAL append.
    ///
    /// # Errors
    ///
    /// Returns the cache miss if an index page must be loaded first. The checkpointer then stays idle,
    /// although the history is still synced.
    pub(crate) fn begin(
        &mut self,
        status: &CheckpointStatus,
        position: LogPosition,
        store: &mut WritableStore,
        views: &mut ViewPublisher,
    ) -> Result<(), CacheMiss> {
        assert!(self.is_idle(), "a checkpoint of {:?} begins during another", status.published);
        assert!(
            status.published.index >= self.durable.index,
            "a checkpoint of {:?} begins after that of {:?}",
            status.published,
            self.durable
        );
        assert_eq!(store.published_revision(), store.applied_revision(), "a revision is unpublished");
        let mark = store.history_mut().begin_checkpoint();
        // This also publishes the index rows of the history chunks that the previous call completed.
        let (root, state) = store.publish_for_checkpoint()?;
        views.publish(store, root, state, status.published.term);
        let mut meta = CheckpointMeta { root, state, applied: status.published, mark };
        seeded!(CheckpointIndexTooHigh, meta.applied.index += 1);
        seeded!(ForgetCompaction, meta.state.compacted = Revision::NEVER_COMPACTED);
        let checkpoint = store.pages_mut().begin_checkpoint(&meta.encode());
        store.history_mut().on_checkpoint_pinned();
        let job = Box::new(CheckpointJob { checkpoint, applied: status.published, is_idle: status.is_idle });
        self.phase = Phase::AwaitingDurability { job, position };
        self.totals_at_begin = status.totals;
        if status.is_idle {
            self.totals_at_idle = status.totals;
        }
        self.due_at = None;
        self.stagger.reset();
        Ok(())
    }

    /// Makes a pinned checkpoint ready to run once the history is durable and the WAL has reached its
    /// position.
    pub(crate) fn check_durability(&mut self, wal_durable: LogPosition, store: &WritableStore) {
        let Phase::AwaitingDurability { position, .. } = self.phase else { return };
        let mut is_durable = wal_durable >= position && store.history().is_stable();
        seeded!(CheckpointBeforeHistory, is_durable = wal_durable >= position);
        self.phase = match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::AwaitingDurability { job, .. } if is_durable => Phase::Ready(job),
            phase => phase,
        };
    }

    /// Returns the job for the background thread, if one is ready.
    pub(crate) fn poll_job(&mut self) -> Option<CheckpointJob> {
        match std::mem::replace(&mut self.phase, Phase::Running) {
            Phase::Ready(job) => Some(*job),
            phase => {
                self.phase = phase;
                None
            }
        }
    }

    /// Takes a job back from the background thread. Returns the last entry that the now durable checkpoint
    /// includes, or `None` if the job found the disk full.
    pub(crate) fn on_job_returned(
        &mut self,
        job: CheckpointJob,
        store: &mut WritableStore,
    ) -> Option<EntryId> {
        assert!(
            matches!(self.phase, Phase::Running),
            "the checkpoint of {:?} returned, but none is running",
            job.applied
        );
        assert!(
            job.applied.index >= self.durable.index,
            "the checkpoint of {:?} returned after that of {:?}",
            job.applied,
            self.durable
        );
        if job.checkpoint.is_disk_full() {
            self.phase = Phase::AwaitingSpace(Box::new(job));
            return None;
        }
        assert!(job.checkpoint.is_durable(), "the driver returned a checkpoint job that it had not finished");
        store.pages_mut().finish_checkpoint(job.checkpoint);
        store.history_mut().on_checkpoint_durable();
        self.durable = job.applied;
        self.phase = Phase::Idle;
        Some(job.applied)
    }

    /// Returns whether a checkpoint is waiting for disk space.
    pub(crate) fn needs_space(&self) -> bool {
        matches!(self.phase, Phase::AwaitingSpace(_))
    }

    /// Retries the checkpoint that is waiting for disk space, if there is one.
    pub(crate) fn retry_space(&mut self) {
        self.phase = match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::AwaitingSpace(mut job) => {
                job.checkpoint.retry();
                Phase::Ready(job)
            }
            phase => phase,
        };
    }

    /// Records that a graceful shutdown needs no further checkpoint.
    pub(crate) fn finish(&mut self) {
        self.phase = Phase::Finished;
    }

    pub(crate) fn is_finished(&self) -> bool {
        matches!(self.phase, Phase::Finished)
    }
}

fn reaches(amount: u64, threshold: u64, percent: u64) -> bool {
    amount.saturating_mul(100) >= threshold.saturating_mul(percent)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, config, empty_store, follower, shared_state};

    const DURABLE: EntryId = EntryId { index: 1000, term: 1 };

    fn checkpointer() -> Checkpointer {
        Checkpointer::new(
            &Config { checkpoint_entries: 100, checkpoint_dirty_bytes: 8192, ..config() },
            DURABLE,
        )
    }

    fn status_after(entries: u64) -> CheckpointStatus {
        let published = EntryId { index: DURABLE.index + entries, ..DURABLE };
        let totals = WriteTotals { entries: published.index, ..WriteTotals::default() };
        CheckpointStatus { published, totals, wal_target_bytes: 1000, ..CheckpointStatus::default() }
    }

    #[test]
    fn checkpoint_after_enough_writes_waits_for_its_turn_until_it_is_overdue() {
        let now = Clock::new().at(0);
        let mut shared = shared_state(config(), follower(), now);
        shared.scheduler.begin(now, 1);
        for (id, entries_min) in [(1, 100), (2, 125)] {
            shared.config.member = raft::MemberId(id);
            let is_turn = |entries: &u64| checkpointer().is_turn(now, &status_after(*entries), &shared);
            assert_eq!((0..200).find(is_turn), Some(entries_min));
            let status = |bytes| CheckpointStatus { wal_file_bytes: bytes, ..status_after(1) };
            let is_turn = |bytes: &u64| checkpointer().is_turn(now, &status(*bytes), &shared);
            assert_eq!((0..2000).find(is_turn), Some(10 * entries_min), "the WAL's target size");
        }
    }

    #[test]
    fn checkpoint_is_due_at_once_when_idle_or_to_free_space() {
        let checkpointer = checkpointer();
        assert!(!checkpointer.is_due(&status_after(25)));
        assert!(checkpointer.is_due(&CheckpointStatus { is_idle: true, ..status_after(25) }));
        assert!(!checkpointer.is_due(&CheckpointStatus { is_idle: true, ..status_after(0) }));
        assert!(checkpointer.is_due(&CheckpointStatus { frees_space: true, ..status_after(0) }));
        let with_parts = CheckpointStatus { has_new_hash_parts: true, ..status_after(0) };
        assert!(!checkpointer.is_due(&with_parts));
        assert!(checkpointer.is_due(&CheckpointStatus { is_idle: true, ..with_parts }));
        let totals = WriteTotals { dirty_bytes: 8192, ..status_after(0).totals };
        assert!(checkpointer.is_due(&CheckpointStatus { totals, ..status_after(0) }));
    }

    #[test]
    fn few_writes_make_a_checkpoint_due_only_if_their_wal_matters_or_at_shutdown() {
        let quiet = CheckpointStatus { is_idle: true, has_new_hash_parts: true, ..status_after(24) };
        assert!(!checkpointer().is_due(&quiet));
        assert!(!checkpointer().is_due(&CheckpointStatus { wal_file_bytes: 999, ..quiet }));
        for status in [
            CheckpointStatus { is_space_scarce: true, ..quiet },
            CheckpointStatus { wal_file_bytes: config().checkpoint_log_bytes, ..quiet },
            CheckpointStatus { is_drained: true, ..quiet },
        ] {
            assert!(checkpointer().is_due(&status), "{status:?}");
        }
    }

    /// A burst may end just after a checkpoint, which has not returned the memory.
    #[test]
    fn writes_count_towards_an_idle_checkpoint_until_one_has_begun() {
        for is_idle in [false, true] {
            let (mut checkpointer, status) =
                (checkpointer(), CheckpointStatus { is_idle, ..status_after(100) });
            checkpointer
                .begin(&status, LogPosition(0), &mut empty_store(), &mut ViewPublisher::default())
                .unwrap();
            assert_eq!(
                checkpointer.is_due(&CheckpointStatus { is_idle: true, ..status_after(101) }),
                !is_idle
            );
        }
    }

    #[test]
    fn checkpoint_becomes_urgent_at_a_quarter_of_the_threshold() {
        let urgency = |stopping, entries| checkpointer().urgency(stopping, status_after(entries).totals);
        assert_eq!(
            [urgency(false, 24), urgency(false, 25), urgency(true, 0)],
            [Urgency::Low, Urgency::High, Urgency::Shutdown]
        );
    }

    #[test]
    fn interval_runs_from_the_first_entry_that_is_in_no_checkpoint() {
        let (clock, status) = (Clock::new(), status_after(1));
        let config = Config { checkpoint_interval: Some(Duration::from_secs(1)), ..config() };
        let mut checkpointer = Checkpointer::new(&config, DURABLE);
        let inputs =
            [(0, DURABLE), (5000, status.published), (5999, status.published), (6000, status.published)];
        let passed =
            inputs.map(|(millis, published)| checkpointer.has_interval_passed(clock.at(millis), published));
        assert_eq!(passed, [false, false, false, true]);
        checkpointer
            .begin(&status, LogPosition(0), &mut empty_store(), &mut ViewPublisher::default())
            .unwrap();
        assert!(!checkpointer.has_interval_passed(clock.at(6001), status_after(2).published));
    }
}
