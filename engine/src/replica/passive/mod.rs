//! Keeps a store up to date with the committed entries of another program's log.
//!
//! `kontiki migrate prepare` uses this to follow the WAL of a running etcd. A [`PassiveFollower`] drives an ordinary
//! [`Replica`], so the store is applied to, checkpointed and reclaimed exactly as in a member. Two things differ:
//!
//! - The replica has an ID that is not a member's. It therefore never campaigns, and never adds an entry. The driver
//!   plays its leader, and drops all its messages.
//! - The replica's WAL is discarded, because the caller can read the entries again. Only checkpoints are durable, and
//!   after a restart the caller continues from the last one.
//!
//! Reclaim is never lazy here, because the store must fit into a member's quota at any moment.

use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use raft::{LogIndex, MemberId, Payload, ReadRound, Term};
use storage::disk::mem::MemDisk;
use storage::disk::{Disk, DiskError, FileName, Op, Outcome, Output};
use storage::pager;
use storage::wal::recover::Voters;
use storage::wal::{self, EntryId};

use super::message::Message;
use super::open::{self, Error};
use super::{CallId, Config, Fatal, Replica, Work, log};
use crate::checkpoint_meta::CheckpointMeta;
use crate::mvcc::CacheMiss;
use crate::mvcc::view::View;

/// The ID of the replica. etcd derives its IDs from a hash, so no member has this one or [`LEADER`].
const FOLLOWER: MemberId = MemberId(u64::MAX - 1);
/// The ID under which the driver sends the entries.
const LEADER: MemberId = MemberId(u64::MAX);

/// The bytes of entries after which a checkpoint is due. A restart, and the switch from etcd, apply them again.
const CHECKPOINT_LOG_BYTES: u64 = 32 << 20;
/// The number of entries after which a checkpoint is due.
const CHECKPOINT_ENTRIES: u64 = 30_000;
/// The time after which an entry makes a checkpoint due.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);
/// The memory for each of the mappings of the history, the modified pages of the index, and the kept rows. The process shares
/// its host with etcd, and serves no reads.
const MEMORY_BYTES: u64 = 32 << 20;

/// The bytes of entries that the replica is given at once.
const BATCH_BYTES: usize = 1 << 20;

/// A replica that only applies the entries that it is given. All methods block on the disk.
pub struct PassiveFollower {
    replica: Replica,
    /// The last entry of the newest durable checkpoint.
    checkpointed: EntryId,
    /// How far the replica's time has been moved ahead of the caller's.
    skew: Duration,
    /// When the replica's timers are due next.
    timeout_at: Instant,
}

impl PassiveFollower {
    /// Opens the index and the history on `disk` at their checkpoint. `mapping` is as for [`open::open`].
    ///
    /// # Errors
    ///
    /// Fails if the files cannot be read, are damaged, or have no checkpoint.
    pub fn open(
        disk: &mut dyn Disk,
        mapping: Option<&dyn Fn() -> io::Result<File>>,
        now: Instant,
    ) -> Result<PassiveFollower, Error> {
        let config = config();
        let index = pager::open(disk, None, config.index_limits).map_err(Error::Index)?;
        let checkpoint =
            CheckpointMeta::from_index(&index).map_err(|error| Error::Mismatch(error.to_string()))?;
        let checkpointed =
            checkpoint.ok_or_else(|| Error::Corrupt("index.db has no checkpoint".into()))?.applied;
        drop(index);

        let mut disk = StoreDisk { store: disk, others: Some(MemDisk::new()) };
        let identity = wal::Identity { cluster: config.cluster, member: FOLLOWER };
        let mut log = wal::recover(&mut disk, identity, checkpointed, Voters::Single).map_err(Error::Wal)?;
        log.hard_state = wal::HardState { term: checkpointed.term, vote: None, commit: checkpointed.index };
        wal::open(&mut disk, &log, config.wal, 1).map_err(Error::Wal)?;
        let replica = open::open(config, &mut disk, mapping, 2, now)?.replica;
        Ok(PassiveFollower { replica, checkpointed, skew: Duration::ZERO, timeout_at: now })
    }

    /// Returns the replica, whose published state is that after [`PassiveFollower::applied`].
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Returns the last entry that has been applied.
    pub fn applied(&self) -> EntryId {
        self.replica.published()
    }

    /// Returns the last entry whose effect is durable.
    pub fn checkpointed(&self) -> EntryId {
        self.checkpointed
    }

    /// Applies the committed `entries`. `clock` returns the current time.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if a disk operation fails, if stored data is corrupt, or if Raft rejects an entry.
    ///
    /// # Panics
    ///
    /// Panics unless the entries are consecutive and follow the last applied one.
    pub fn apply(
        &mut self,
        disk: &mut dyn Disk,
        clock: &dyn Fn() -> Instant,
        mut entries: &[wal::Entry],
    ) -> Result<(), Fatal> {
        while !entries.is_empty() {
            let mut bytes = 0;
            let fits = |entry: &&wal::Entry| {
                let has_room = bytes < BATCH_BYTES;
                bytes += entry.data.len();
                has_room
            };
            let (batch, rest) = entries.split_at(entries.iter().take_while(fits).count());
            let last = self.append(batch, clock())?;
            self.run_until(disk, clock, |replica| replica.published() == last)?;
            entries = rest;
            let compacted = self.replica.store().published_state().compacted;
            self.replica.retention_mut().expedite_reclaim(compacted);
        }
        Ok(())
    }

    /// Sends `entries` to the replica as committed, and returns the last one.
    fn append(&mut self, entries: &[wal::Entry], now: Instant) -> Result<EntryId, Fatal> {
        let (previous, last) = (self.applied(), entries[entries.len() - 1].id());
        assert_eq!(
            last.index - previous.index,
            entries.len() as u64,
            "{last:?} does not continue {previous:?}"
        );
        let rejected = || Fatal::UndecodableEntry(previous.index + 1);
        let payload = Payload::Append {
            prev_index: LogIndex(previous.index),
            prev_term: Term(previous.term),
            entries: entries
                .iter()
                .cloned()
                .map(log::raft_entry)
                .collect::<Option<_>>()
                .ok_or_else(rejected)?,
            commit: LogIndex(last.index),
            round: ReadRound(0),
        };
        let message = raft::Message { from: LEADER, to: FOLLOWER, term: Term(last.term), payload };
        let result = self.replica.step(now + self.skew, Message::Raft(message));
        if result.is_ok() && self.replica.raft().commit_index().0 == last.index {
            Ok(last)
        } else {
            Err(rejected())
        }
    }

    /// Does a bounded amount of the work that needs no entry, such as reclaim and checkpoints. Returns whether more can be
    /// done at once. Otherwise the caller should call again after some milliseconds.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if a disk operation fails, or if stored data is corrupt.
    pub fn maintain(&mut self, disk: &mut dyn Disk, now: Instant) -> Result<bool, Fatal> {
        let now = now + self.skew;
        if now >= self.timeout_at {
            self.timeout_at = self.replica.handle_timeout(now);
        }
        self.replica.advance(now)?;
        let mut has_worked = false;
        while let Some(work) = self.replica.poll_work() {
            has_worked = true;
            let checkpoint = if let Work::Checkpoint(job) = &work { Some(job.applied()) } else { None };
            self.replica.perform_blocking(work, &mut StoreDisk { store: disk, others: None })?;
            self.checkpointed = checkpoint.unwrap_or(self.checkpointed);
        }
        while self.replica.poll_message().is_some() || self.replica.poll_event().is_some() {}
        while self.replica.poll_notice().is_some() {}
        Ok(has_worked || self.replica.has_more_work())
    }

    /// Calls `step` with a view of the published store until it has no cache miss, and loads the missing data in between.
    ///
    /// # Errors
    ///
    /// See [`PassiveFollower::maintain`].
    pub fn read<T>(
        &mut self,
        disk: &mut dyn Disk,
        clock: &dyn Fn() -> Instant,
        mut step: impl FnMut(&View<'_, pager::Writer>) -> Result<T, CacheMiss>,
    ) -> Result<T, Fatal> {
        loop {
            match step(&self.replica.view()) {
                Ok(value) => return Ok(value),
                Err(miss) => self.replica.fetch(&miss, CallId(0))?,
            }
            self.maintain(disk, clock())?;
        }
    }

    /// Frees all that the compactions have made obsolete, which [`PassiveFollower::maintain`] does only gradually.
    ///
    /// # Errors
    ///
    /// See [`PassiveFollower::maintain`].
    pub fn reclaim(&mut self, disk: &mut dyn Disk, clock: &dyn Fn() -> Instant) -> Result<(), Fatal> {
        let compacted = self.replica.store().published_state().compacted;
        self.replica.retention_mut().expedite_reclaim(compacted);
        self.run_until(disk, clock, |replica| replica.store().is_reclaimed(compacted))
    }

    /// Sets whether reclaim leaves a sixteenth of the history obsolete instead of an eighth, for about twice the copying.
    pub fn set_thorough_reclaim(&mut self, is_thorough: bool) {
        self.replica.retention_mut().set_thorough_reclaim(is_thorough);
    }

    /// Verifies the checksums of the whole store, with a pass of the scrub that does not wait for its timers. `on_progress`
    /// is called with the part that is done, from 0 to 1000.
    ///
    /// # Errors
    ///
    /// See [`PassiveFollower::maintain`].
    pub fn scrub(
        &mut self,
        disk: &mut dyn Disk,
        clock: &dyn Fn() -> Instant,
        on_progress: &mut dyn FnMut(u16),
    ) -> Result<(), Fatal> {
        let passes = self.replica.integrity().scrub_passes();
        self.run_until(disk, clock, |replica| {
            if let Some(permille) = replica.integrity().scrub_status(replica.store()).progress_permille {
                on_progress(permille);
            }
            replica.integrity().scrub_passes() > passes
        })
    }

    /// Makes the effect of all applied entries durable, without waiting until a checkpoint is due.
    ///
    /// # Errors
    ///
    /// See [`PassiveFollower::maintain`].
    pub fn checkpoint(&mut self, disk: &mut dyn Disk, clock: &dyn Fn() -> Instant) -> Result<(), Fatal> {
        while self.checkpointed != self.applied() {
            if !self.maintain(disk, clock())? {
                self.skip_to_timeout(clock());
            }
        }
        Ok(())
    }

    /// Writes a last checkpoint, after which no entry may be applied.
    ///
    /// # Errors
    ///
    /// See [`PassiveFollower::maintain`].
    pub fn stop(&mut self, disk: &mut dyn Disk, clock: &dyn Fn() -> Instant) -> Result<(), Fatal> {
        self.replica.stop();
        self.run_until(disk, clock, Replica::is_stopped)
    }

    /// Runs the replica until `is_done`. If it only waits for a timer, its time is moved forward instead.
    fn run_until(
        &mut self,
        disk: &mut dyn Disk,
        clock: &dyn Fn() -> Instant,
        mut is_done: impl FnMut(&Replica) -> bool,
    ) -> Result<(), Fatal> {
        while !is_done(&self.replica) {
            if !self.maintain(disk, clock())? && !is_done(&self.replica) {
                self.skip_to_timeout(clock());
            }
        }
        Ok(())
    }

    fn skip_to_timeout(&mut self, now: Instant) {
        self.skew += self.timeout_at.saturating_duration_since(now + self.skew);
    }
}

fn config() -> Config {
    let mut config = Config::new(1, FOLLOWER, 0);
    config.initial_members = Vec::new();
    config.has_served = true;
    config.quota_bytes = None;
    config.reserve_bytes = 0;
    config.raft.kept_entries_max = 0;
    config.catch_up_wal_bytes = 0;
    config.checkpoint_log_bytes = CHECKPOINT_LOG_BYTES;
    config.checkpoint_entries = CHECKPOINT_ENTRIES;
    config.checkpoint_interval = Some(CHECKPOINT_INTERVAL);
    config.checkpoint_dirty_bytes = MEMORY_BYTES;
    config.kept_rows_bytes_max = MEMORY_BYTES;
    config.history.mapped_bytes = MEMORY_BYTES as usize;
    config
}

/// A disk on which only the index and the history are real.
struct StoreDisk<'a> {
    store: &'a mut dyn Disk,
    /// The WAL and the markers, while the replica is being opened. Afterwards nothing reads them, and they are discarded.
    others: Option<MemDisk>,
}

fn is_of_store(file: FileName) -> bool {
    matches!(file, FileName::Index | FileName::History(_))
}

impl Disk for StoreDisk<'_> {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        let mut files = self.store.list()?;
        files.retain(|(file, _)| is_of_store(*file));
        files.extend(self.others.as_mut().map(MemDisk::list).transpose()?.into_iter().flatten());
        files.sort();
        Ok(files)
    }

    fn run(&mut self, op: Op) -> Outcome {
        match &mut self.others {
            // A member waits for space. This store must instead give its space up, so the error ends the follower.
            _ if is_of_store(op.file()) => self.store.run(op).map_err(|error| match error {
                error if error.is_full() => DiskError { kind: io::ErrorKind::Other, ..error },
                error => error,
            }),
            Some(others) => others.run(op),
            None if matches!(op, Op::Read { .. } | Op::Map { .. }) => {
                Err(DiskError::new(op.to_string(), &io::ErrorKind::NotFound.into()))
            }
            None => Ok(Output::Done),
        }
    }
}
