//! Decides how long data is kept, and frees it afterwards.
//!
//! | module | responsibility |
//! |---|---|
//! | `checkpoint` | make the index durable, so that old WAL segments can be released |
//! | `reclaim` | free the data that compactions have made obsolete |
//! | `purge` | limit the purge to the free disk space, and report its end |
//! | `wal` | compact the Raft log, and keep the WAL that lagging followers need |
//! | `wal_target` | size the WAL by the store |
//! | `trim_memory` | return unused memory to the operating system |
//!
//! Apart from writing a checkpoint's pages, all of this runs on the replica thread, in the slices that
//! [`storage::sched`] grants to the maintenance class.

pub(super) mod checkpoint;
mod purge;
mod reclaim;
mod trim_memory;
mod wal;
mod wal_target;

use std::time::Instant;

use raft::LogIndex;
use storage::sched::{Task, Wakeup};
use storage::seeded;
use storage::wal::EntryId;

use super::peers::Peers;
use super::shared::SharedState;
use super::snapshot::send::SnapshotSender;
use super::space::Space;
use super::{Config, Event, Fatal, Notice, WritableStore};
use crate::request::AlarmKind;
use crate::types::Revision;
use checkpoint::{CheckpointJob, CheckpointStatus, Checkpointer, Urgency, WriteTotals};
use purge::PurgeMonitor;
use reclaim::{ReclaimInput, ReclaimTask};
use trim_memory::MemoryTrimmer;
use wal::WalRetention;
use wal_target::WalTarget;

/// The part of a replica that owns the checkpoints, reclaim, and the length of the Raft log.
#[derive(Debug)]
pub(super) struct Retention {
    checkpointer: Checkpointer,
    reclaim: ReclaimTask,
    purge: PurgeMonitor,
    wal: WalRetention,
    wal_target: WalTarget,
    trimmer: MemoryTrimmer,
}

impl Retention {
    /// Creates the part for a member whose newest checkpoint includes the entries up to `checkpointed`.
    pub(super) fn new(config: &Config, checkpointed: EntryId, now: Instant) -> Retention {
        Retention {
            checkpointer: Checkpointer::new(config, checkpointed),
            reclaim: ReclaimTask::new(config.reclaim_bytes_per_second),
            purge: PurgeMonitor::default(),
            wal: WalRetention::new(config, LogIndex(checkpointed.index)),
            wal_target: WalTarget::new(config, now),
            trimmer: MemoryTrimmer::new(now, config.trim_interval),
        }
    }

    /// Runs one slice of reclaim and one step of memory trimming, if they are due. `needed` is the oldest revision
    /// that the replica's own hashes and snapshots need.
    pub(super) fn advance_reclaim(
        &mut self,
        now: Instant,
        needed: Revision,
        shared: &mut SharedState,
        space: &Space,
    ) -> Result<(), Fatal> {
        let has_alarm = || shared.store.has_alarm(AlarmKind::NoSpace);
        if space.awaits_reclaim() || shared.store.awaits_reclaim() && has_alarm() {
            self.reclaim.expedite(shared.store.published_state().compacted, &mut shared.store);
        }
        // The driver cannot pin the revisions of a response that it has not taken yet. A read that is about
        // to resume needs no such care, because it either holds a pin or starts again. Waiting for those too
        // would starve reclaim, since nearly every iteration has one while cold data is being read.
        let has_responses = shared.events.iter().any(|event| matches!(event, Event::Applied { .. }));
        let is_quiescent = !has_responses && shared.applies.is_fully_published();
        let input = ReclaimInput {
            stopping: shared.is_stopping,
            limit: is_quiescent.then(|| self.reclaim_limit(needed, shared)),
            is_history_behind: shared.is_history_behind(),
            is_idle: shared.applies.is_idle(now),
            is_half_full: space.is_half_full(&shared.store),
            is_nearly_full: space.is_nearly_full(&shared.store),
            is_full: space.is_full(&shared.store),
            is_space_scarce: space.is_scarce(),
            space_needs_checkpoint: space.needs_checkpoint(),
        };
        let SharedState { scheduler, store, loader, views, .. } = shared;
        self.purge.limit(space.is_scarce() || space.is_disk_full(), self.reclaim.is_awaited(), store);
        if self.reclaim.poll(now, input, scheduler, store, loader, views)? && shared.publish()? {
            self.reclaim.on_published(&shared.store);
        }
        self.purge.observe(&shared.store);
        if shared.applies.is_fully_published()
            && self.trimmer.is_due(now)
            && shared.scheduler.try_run(Task::Trim)
        {
            self.trimmer.run(now, input.is_idle, &mut shared.store, &mut shared.views);
        }
        Ok(())
    }

    /// Returns the highest revision to which reclaim may raise its watermark without affecting a reader.
    fn reclaim_limit(&self, needed: Revision, shared: &SharedState) -> Revision {
        let compacted = shared.store.published_state().compacted;
        let mut oldest_pin = self.reclaim.oldest_pin();
        seeded!(IgnorePins, oldest_pin = None);
        let mut oldest_view = shared.views.watermark();
        seeded!(IgnoreReadViews, oldest_view = None);
        [oldest_pin, oldest_view].into_iter().flatten().fold(compacted.min(needed), Revision::min)
    }

    /// Begins a checkpoint if one is due, and lets a begun one run once the WAL and the history are durable.
    /// `needed` is as for [`Retention::advance_reclaim`], and `has_pending_writes` delays the last checkpoint of a
    /// shutdown.
    pub(super) fn advance_checkpoint(
        &mut self,
        now: Instant,
        needed: Revision,
        has_pending_writes: bool,
        shared: &mut SharedState,
        space: &Space,
    ) -> Result<(), Fatal> {
        let store = &shared.store;
        let wal_target_bytes = self.wal_target.update(now, store);
        shared.log.wal_mut().set_target_bytes(wal_target_bytes);
        if self.checkpointer.is_idle() && store.history().is_stable() && shared.applies.is_fully_published() {
            let reclaim = store.reclaim_state();
            let is_reclaim_done = !shared.is_stopping && reclaim.is_done(self.reclaim_limit(needed, shared));
            let status = CheckpointStatus {
                published: shared.applies.published(),
                totals: write_totals(shared),
                wal_file_bytes: shared.log.wal().retained_bytes(),
                wal_target_bytes,
                is_idle: shared.applies.is_idle(now),
                is_drained: shared.is_stopping && !has_pending_writes && !shared.applies.has_work(),
                frees_space: space.needs_checkpoint()
                    || reclaim::needs_checkpoint(is_reclaim_done, space.is_scarce(), store),
                has_inherited_growth: store.growth().needs_checkpoint(),
                has_new_hash_parts: is_reclaim_done && reclaim.has_parts_to_save(store.history()),
                is_space_scarce: space.is_scarce(),
            };
            if self.checkpointer.is_due(&status)
                || self.checkpointer.is_turn(now, &status, shared)
                || self.checkpointer.has_interval_passed(now, status.published)
            {
                let SharedState { log, store, views, loader, .. } = shared;
                if let Err(miss) = self.checkpointer.begin(&status, log.position(), store, views) {
                    // The next iteration tries again.
                    loader.request_load(store, &miss)?;
                }
            } else if status.is_drained {
                self.finish(shared);
            } else if status.is_idle && store.history().has_unwritten_records() {
                // With this second copy of the latest writes, an export survives damage to the WAL.
                shared.store.history_mut().sync();
            }
        }
        self.checkpointer.check_durability(shared.log.durable(), &shared.store);
        Ok(())
    }

    /// Ends a graceful shutdown with the WAL's last record. No checkpoint is written afterwards.
    pub(super) fn finish(&mut self, shared: &mut SharedState) {
        if !self.checkpointer.is_finished() {
            shared.log.append_stop();
            self.checkpointer.finish();
        }
    }

    /// Returns whether a graceful shutdown needs no further checkpoint.
    pub(super) fn is_finished(&self) -> bool {
        self.checkpointer.is_finished()
    }

    pub(super) fn is_checkpointing(&self) -> bool {
        !self.checkpointer.is_idle()
    }

    /// Returns the checkpoint for the driver to write, if one is ready.
    pub(super) fn poll_job(&mut self) -> Option<CheckpointJob> {
        self.checkpointer.poll_job()
    }

    /// Takes a checkpoint back from the driver. If it is durable, this releases the WAL segments before it, and
    /// returns whether the Raft log can be trimmed.
    #[must_use]
    pub(super) fn on_checkpoint(
        &mut self,
        job: CheckpointJob,
        shared: &mut SharedState,
        space: &mut Space,
    ) -> bool {
        let Some(applied) = self.checkpointer.on_job_returned(job, &mut shared.store) else { return false };
        space.on_checkpoint_durable();
        if shared.mode().is_installing() {
            // The Raft log already starts after the received snapshot.
            return false;
        }
        shared.log.wal_mut().release(applied.index, space.is_scarce());
        self.wal.on_checkpoint(LogIndex(applied.index));
        true
    }

    /// Returns whether a checkpoint is waiting for disk space.
    pub(super) fn needs_space(&self) -> bool {
        self.checkpointer.needs_space()
    }

    /// Retries the checkpoint that is waiting for disk space, if there is one.
    pub(super) fn retry_space(&mut self) {
        self.checkpointer.retry_space();
    }

    /// Compacts the Raft log and frees WAL segments, except for what followers and snapshot transfers need.
    pub(super) fn trim_log(
        &mut self,
        now: Instant,
        shared: &mut SharedState,
        snapshots: &mut SnapshotSender,
        space: &Space,
        peers: &Peers,
    ) {
        let SharedState { raft, log, .. } = shared;
        let needed = [
            snapshots.retain_log_after(now, |member| raft.matched(member)),
            self.wal.needed_by_followers(now, raft, peers.liveness()),
        ];
        self.wal.apply(needed, space.is_scarce() || space.is_disk_full(), raft, log.wal_mut());
    }

    /// Records the free space in bytes on the disk of the store and on that of the WAL. `None` means that it is unknown
    /// or unlimited.
    pub(super) fn set_free_bytes(&mut self, store_bytes: Option<u64>, wal_bytes: Option<u64>) {
        self.purge.set_free_bytes(store_bytes);
        self.wal.set_free_bytes(wal_bytes);
    }

    /// Returns whether the writes outrun reclaim or the checkpoints, so that they should be delayed.
    pub(super) fn is_outrun(&self, store: &WritableStore) -> bool {
        self.reclaim.is_outrun() || self.checkpointer.is_outrun(store)
    }

    /// Returns whether the space of the compactions is needed, so that nothing may put off their reclaim.
    #[inline]
    pub(super) fn is_reclaim_urgent(&self) -> bool {
        self.reclaim.is_urgent()
    }

    /// Returns the newest compaction for which slow clients get no grace period.
    #[inline]
    pub(super) fn urgent_compaction(&self) -> Option<Revision> {
        self.reclaim.urgent_compaction()
    }

    /// Returns how urgently the running checkpoint should be written.
    pub(super) fn checkpoint_urgency(&self, shared: &SharedState) -> Urgency {
        self.checkpointer.urgency(shared.is_stopping, write_totals(shared))
    }

    /// Lets reclaim continue after a load has completed.
    pub(super) fn on_loaded(&mut self) {
        self.reclaim.on_loaded();
    }

    /// Reports to the scheduler whether reclaim could continue.
    pub(super) fn report_backlog(&self, shared: &mut SharedState) {
        let can_continue = shared.applies.is_fully_published() && self.reclaim.can_continue();
        shared.scheduler.set_backlog(Task::Reclaim, can_continue);
    }

    /// Returns when reclaim can continue, if it waits for its rate limit.
    pub(super) fn next_wakeup(&self) -> Wakeup {
        self.reclaim.next_wakeup()
    }

    pub(super) fn poll_notice(&mut self) -> Option<Notice> {
        self.wal.poll_notice().or_else(|| self.purge.poll_notice())
    }
}

fn write_totals(shared: &SharedState) -> WriteTotals {
    WriteTotals {
        entries: shared.applies.published().index,
        wal_bytes: shared.log.appended_bytes(),
        put_bytes: shared.store.put_bytes(),
        dirty_bytes: shared.store.pages().dirty_bytes(),
    }
}

/// The driver's access to reclaim, from [`Replica::retention_mut`](super::Replica::retention_mut).
pub struct RetentionHandle<'a> {
    pub(super) retention: &'a mut Retention,
    pub(super) shared: &'a mut SharedState,
}

impl RetentionHandle<'_> {
    /// Sets the oldest revision that an unfinished response or a watcher still needs, or `None` if there is
    /// none. Even after a compaction, the data needed to read that revision or a later one is not freed.
    ///
    /// The driver calls this before each iteration in which
    /// [`Store::awaits_reclaim`](crate::mvcc::store::Store::awaits_reclaim) is true.
    pub fn set_oldest_pin(&mut self, oldest: Option<Revision>) {
        self.retention.reclaim.set_pin(oldest);
    }

    /// Declares that a client is waiting for the reclaim of the compaction at `revision`. Every thread learns
    /// this from [`MemberStatus::urgent_compaction`](super::view::MemberStatus::urgent_compaction). While the
    /// database is at its quota or a NOSPACE alarm is active, all compactions are urgent without this call.
    pub fn expedite_reclaim(&mut self, revision: Revision) {
        self.shared.needs_iteration |= self.retention.reclaim.urgent_compaction() < Some(revision);
        self.retention.reclaim.expedite(revision, &mut self.shared.store);
        self.retention.report_backlog(self.shared);
    }

    /// Sets whether reclaim accepts more copying in order to leave fewer obsolete records.
    pub(super) fn set_thorough_reclaim(&mut self, is_thorough: bool) {
        self.shared.needs_iteration = true;
        self.retention.reclaim.set_thorough(is_thorough, &mut self.shared.store);
        self.retention.report_backlog(self.shared);
    }

    /// Starts a [purge](crate::mvcc::Purge) of all records that the compaction at `revision` has made obsolete. It runs
    /// in the background, goes on after a restart, and ends with [`Notice::PurgeCompleted`].
    pub fn request_purge(&mut self, revision: Revision) {
        let SharedState { store, markers, needs_iteration, .. } = &mut *self.shared;
        self.retention.purge.request(revision, store);
        markers.update_purge(store.purge().requested());
        *needs_iteration = true;
    }
}

#[cfg(test)]
mod tests;
