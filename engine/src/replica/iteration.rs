//! The order in which the parts of a replica run, in an iteration and on a timer tick, and the applying of
//! committed entries.

use std::time::Instant;

use raft::LogIndex;
use storage::disk::FileName;
use storage::sched::{Budget, Task, Wakeup};
use storage::seeded;

use super::apply::EntryProgress;
use super::markers::MarkedState;
use super::shared::SharedState;
use super::snapshot::repair::WITHOUT_LEADER;
use super::{Caller, Event, Fatal, InstallProgress, InternalCall, Mode, Replica, tokens};
use crate::apply::ApplyResult;
use crate::command::RequestId;
use crate::error::ApiError;
use crate::response::Response;
use crate::types::Revision;

/// Maximum bytes of committed entries to take from Raft in one batch.
const APPLY_BYTES_MAX: u64 = 16 << 20;

/// The order of steps.
impl Replica {
    /// Runs one iteration, in which each part does a bounded amount of the work that it has ready.
    ///
    /// This begins an iteration of the [`Scheduler`](storage::sched::Scheduler). The driver calls it after any input,
    /// and again at [`Replica::next_wakeup`].
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data is corrupt, or if a committed entry cannot be decoded or conflicts with the
    /// leader's.
    pub fn advance(&mut self, now: Instant) -> Result<(), Fatal> {
        if let Some(index) = self.shared.raft.diverged_at() {
            return Err(Fatal::Diverged(index.0));
        }
        let pending_writes = self.pending_writes();
        self.shared.scheduler.begin(now, pending_writes);
        self.shared.needs_iteration = false;
        self.check_invariants();
        match self.mode() {
            Mode::Serving => self.advance_serving(now)?,
            // There is no store until the snapshot arrives, so only the WAL and the peers matter.
            Mode::Quarantined => {
                self.drain_raft();
                self.track_leadership(now);
                self.repair.request_snapshot(now, &self.shared.raft, &mut self.shared.outbox);
                if self.shared.is_stopping {
                    self.retention.finish(&mut self.shared);
                }
            }
            // The store is about to be replaced. Only the WAL and the peers matter until the replica is reopened.
            Mode::Installing { .. } => {
                self.drain_raft();
                self.track_leadership(now);
            }
        }
        // A shutdown may end before the next tick, and the offline tools believe the markers that it leaves.
        if self.shared.is_stopping {
            self.update_markers(now);
        }
        // This precedes the iteration's peer messages, so that views stop serving linearizable reads locally
        // before this member's vote can leave. A member can begin to shed its clients in any mode.
        if !self.shared.views.is_empty() {
            self.shared.update_views(self.status());
        }
        self.advance_snapshots(now)
    }

    fn advance_serving(&mut self, now: Instant) -> Result<(), Fatal> {
        let needed_before = self.oldest_needed_revision();
        self.retention.advance_reclaim(now, needed_before, &mut self.shared, &self.space)?;
        self.shared.serve_view_requests(now)?;
        // Leadership may have been lost or gained. That must be known before the member proposes anything as
        // leader.
        self.track_leadership(now);
        self.writes.on_durable(now, self.shared.log.durable());
        self.leases.propose_due(now, &mut self.shared, &mut self.writes);
        self.space.advance(now, self.integrity.is_hashing(), &mut self.shared, &mut self.writes);
        self.propose_batch(now);
        self.apply(now)?;
        self.advance_membership(now);

        let Replica { shared, writes, peers, integrity, retention, snapshot_sender, .. } = self;
        integrity.hash_compactions(now, retention.is_reclaim_urgent(), shared)?;
        integrity.advance(now, retention.is_checkpointing(), shared, peers, snapshot_sender, writes)?;
        let needed = self.oldest_needed_revision();
        // A hash has ended, for which reclaim may have waited.
        self.shared.needs_iteration |= needed > needed_before && self.shared.store.awaits_reclaim();
        // Without a leader, a write would hold up a shutdown until the driver gives up on the last checkpoint.
        let has_pending_writes = self.writes.pending_count() > 0 && self.shared.raft.leader().is_some();
        self.retention.advance_checkpoint(now, needed, has_pending_writes, &mut self.shared, &self.space)?;

        // Applying may have given Raft more to write, and may have reached the index that a read waits for.
        self.drain_raft();
        self.shared.reads.release(self.shared.applies.published().index, &mut self.shared.events);
        self.track_leadership(now);

        let pending_writes = self.pending_writes();
        self.shared.scheduler.set_pending_writes(pending_writes);
        let can_apply = self.shared.can_apply();
        self.shared.scheduler.set_backlog(Task::Apply, can_apply);
        self.leases.report_backlog(&mut self.shared);
        self.retention.report_backlog(&mut self.shared);
        self.integrity.report_backlog(&mut self.shared.scheduler);
        Ok(())
    }

    /// Runs the timers that are due at `now`, including Raft's ticks, and returns when to call again.
    ///
    /// Raft gets one tick however many were missed. A member that was paused has not read its peers' messages yet, and
    /// the peers may have been paused too, so the missed time says nothing about them.
    pub fn handle_timeout(&mut self, now: Instant) -> Instant {
        let Replica { shared, peers, .. } = self;
        if now >= shared.next_tick + shared.config.heartbeat {
            peers.on_late_tick(&shared.raft);
        }
        let is_tick = shared.next_tick <= now;
        while shared.next_tick <= now {
            shared.next_tick += shared.config.heartbeat;
        }
        if is_tick {
            shared.raft.tick();
        }
        peers.tick(now, &shared.raft);
        self.repair.tick(now, &shared.raft);
        if shared.raft.leader().is_some() {
            shared.log.wal_mut().release_cut_segments();
        }
        self.update_markers(now);
        while let Some(expired) = self.writes.first_expired(now) {
            let error = if !self.membership.withdraw(expired.id) && expired.may_take_effect {
                self.peers.timeout_error(expired.deadline - self.shared.config.request_timeout)
            } else {
                ApiError::DeadlineExceeded
            };
            self.fail(expired.id, error);
        }

        let is_repairing = self.status().rejection().is_some();
        let Replica { shared, writes, peers, leases, space, health, retention, snapshot_sender, .. } = self;
        shared.reads.retry(now, shared.config.retry_interval(), &mut shared.raft);
        if is_tick {
            let applied = shared.applies.progress().unwrap_or_default();
            shared.reads.expire(now, (shared.raft.commit_index().0, applied), &mut shared.events);
        }
        if space.tick(now, retention.needs_space(), shared, peers, writes) {
            retention.retry_space();
        }
        if is_tick {
            health.tick(now, is_repairing, shared, peers, (space, writes, &self.wal_reader));
            self.membership.tick(now, shared, peers);
        }
        retention.trim_log(now, shared, snapshot_sender, space, peers);
        let lease_timer = leases.handle_timeout(now, &mut shared.events);
        if shared.mode() == Mode::Serving {
            leases.report_backlog(shared);
        }
        let wal_timer = shared.log.wal_mut().poll_timer(now);
        let wakeup = if let Wakeup::At(at) = self.scheduled_wakeup() { Some(at.max(now)) } else { None };
        let timers = [wal_timer, wakeup, self.integrity.next_timeout(now), Some(lease_timer)];
        timers.into_iter().flatten().fold(self.shared.next_tick, Instant::min)
    }

    /// Returns when the driver must run the next iteration if no input arrives, apart from the timers of
    /// [`Replica::handle_timeout`].
    ///
    /// That is at once when a budget ran out, and when any output or work is left. The driver serves events after it
    /// has sent the messages, and a call that continues there can do all that a new one can.
    pub fn next_wakeup(&self) -> Wakeup {
        self.scheduled_wakeup().or_now(self.shared.has_output() || self.has_work())
    }

    /// Returns when the work can continue that waits for a grant, a rate limit or the write throttle.
    fn scheduled_wakeup(&self) -> Wakeup {
        let scheduled = self.shared.scheduler.next_wakeup();
        match self.mode() {
            Mode::Serving => scheduled.min(self.retention.next_wakeup()).min(self.writes.next_wakeup()),
            Mode::Quarantined | Mode::Installing { .. } => scheduled,
        }
    }

    /// Returns whether a part has work that needs no further input.
    fn has_work(&self) -> bool {
        let shared = &self.shared;
        self.mode() == Mode::Serving
            && (shared.needs_iteration
                || self.writes.has_work(shared)
                || self.leases.has_work(shared)
                || self.integrity.has_work()
                || self.space.has_work()
                || shared.can_apply()
                || shared.reads.can_release(shared.applies.published().index)
                || shared.loader.has_work(&shared.store))
    }

    /// Returns whether [`Replica::next_wakeup`] is at once. A driver that uses only this method also makes
    /// progress, because [`Replica::handle_timeout`] covers the later wakeups, although less precisely.
    pub fn has_more_work(&self) -> bool {
        self.next_wakeup() == Wakeup::Now
    }

    /// Begins a graceful shutdown.
    ///
    /// New writes are rejected. Once every pending write has its response, or there is no leader to commit it,
    /// the replica writes a last checkpoint and a last WAL block. The driver keeps running it until
    /// [`Replica::is_stopped`] returns true.
    pub fn stop(&mut self) {
        self.shared.is_stopping = true;
    }

    /// Fails the calls that wait for a quorum with [`ApiError::Stopped`], if this member has none and has applied all
    /// that it can. The driver calls this regularly during a shutdown, which such calls would only delay.
    pub fn stop_waiting_for_quorum(&mut self) {
        if self.peers().lacks_quorum() && self.shared.applies.progress().is_none() {
            self.fail_waiting_calls();
        }
    }

    /// Returns whether a graceful shutdown is complete: all state is durable and no I/O is in flight.
    pub fn is_stopped(&self) -> bool {
        let SharedState { log, store, markers, .. } = &self.shared;
        self.retention.is_finished() && log.wal().is_idle() && store.history().is_idle() && markers.may_stop()
    }

    /// Returns whether a snapshot from the leader is ready to be installed. The driver must then let the
    /// operations in flight complete, drop this replica, and open the data directory again.
    pub fn needs_reopen(&self) -> bool {
        self.shared.snapshot_receiver.is_committed()
    }

    /// Replaces [`Replica::handle_timeout`] from the time at which the driver has acted on
    /// [`Replica::needs_reopen`]. The driver calls it once per heartbeat interval, so that the member sheds its
    /// clients if the installation stands still.
    pub fn tick_closed(&mut self, now: Instant, install: InstallProgress) {
        self.health.tick_closed(now, install, &self.shared);
        self.shared.update_views(self.status());
    }

    /// Takes over the health state, the claims, the growth of prefixes and the simple auth tokens of the replica that
    /// this one replaces, so that clients stay logged in. It takes no tokens if the auth revision differs, because an
    /// entry that this member has skipped may have invalidated them.
    pub fn inherit(&mut self, now: Instant, old: &mut Replica) {
        self.health.inherit(now, &mut old.health);
        self.peers.inherit(&mut old.peers);
        self.shared.views.inherit(&mut old.shared.views);
        self.shared.startup = old.shared.startup;
        self.shared.store.growth_mut().inherit(old.shared.store.growth_mut());
        if (self.auth().enabled, self.auth().revision) == (old.auth().enabled, old.auth().revision) {
            self.tokens.inherit(&old.tokens);
        }
    }

    /// Checks the invariants that hold between two iterations. A release build leaves out those that take more
    /// than constant time.
    fn check_invariants(&self) {
        assert!(
            self.shared.is_stopping || !self.retention.is_finished(),
            "the last checkpoint is complete at {:?}, but the member is not stopping",
            self.published()
        );
        self.shared.check_invariants();
        self.writes.check_invariants();
        self.membership.check_invariants();
        self.leases.check_invariants();
        self.snapshot_sender.check_invariants();
    }

    /// Returns the number of writes that wait to be committed or applied, including those of other members.
    fn pending_writes(&self) -> usize {
        let unapplied = self.raft().last_index().0.saturating_sub(self.published().index);
        self.writes.pending_count().max(unapplied as usize)
    }

    /// Returns the oldest revision that a hash or a snapshot transfer needs.
    fn oldest_needed_revision(&self) -> Revision {
        let hashed = self.integrity.oldest_revision(&self.shared.store);
        self.snapshot_sender.oldest_revision().map_or(hashed, |sent| sent.min(hashed))
    }

    /// Moves Raft's appends to the WAL, its confirmed read indexes to the reads, and its committed entries to
    /// the apply queue.
    fn drain_raft(&mut self) {
        let Replica { shared, writes, membership, leases, integrity, .. } = self;
        if shared.raft.has_unknown_loss() {
            shared.log.record_unknown_loss();
            integrity.verify_repair();
        }
        while let Some(append) = shared.raft.poll_append() {
            if append.snapshot.is_some() {
                shared.snapshot_receiver.on_wal_mark(append.position);
            }
            if shared.raft.is_leader() {
                leases.on_appended(&append.entries);
            }
            writes.on_appended(&append.entries, append.position);
            shared.log.append(append, membership.conf_index(), &mut shared.raft);
        }
        // A recovery in the WAL makes the next start verify the store, so it must last until the marker does that.
        let awaits_marker =
            integrity.is_verifying_repair() && !shared.markers.has(FileName::UnverifiedRepair);
        // Accepting a snapshot also ends Raft's recovery, but that counts only once the snapshot is
        // installed. A quarantined member may also have lost its configuration, which the snapshot restores.
        if !shared.raft.is_recovering() && shared.mode() == Mode::Serving && !awaits_marker {
            shared.log.finish_recovery();
        }
        while let Some(state) = shared.raft.poll_read() {
            shared.reads.confirm(state);
        }
        self.queue_committed();
    }

    pub(super) fn queue_committed(&mut self) {
        while let Some(entries) = self.shared.raft.poll_committed(APPLY_BYTES_MAX) {
            self.writes.on_committed(&entries);
            self.shared.applies.extend(entries);
        }
    }

    pub(super) fn update_markers(&mut self, now: Instant) {
        let state = MarkedState {
            founding: self.peers().founding(),
            is_import_unverified: self.integrity.is_verifying_import(),
            is_repair_unverified: self.integrity.is_verifying_repair(),
            // Accepting a snapshot ends Raft's recovery before the snapshot is installed.
            is_recovering: self.shared.log.wal().recovery_target().is_some(),
            is_quarantined: self.mode().is_quarantined(),
        };
        self.shared.markers.update(now, state);
        self.shared.markers.update_purge(self.shared.store.purge().requested());
    }

    /// Brings the reads, leases and leader transfers up to date with Raft's current leader.
    fn track_leadership(&mut self, now: Instant) {
        let Replica { shared, writes, peers, membership, leases, .. } = self;
        if peers.observe_leader(now, &shared.raft) {
            shared.reads.restart_uncommitted(&mut shared.raft);
            if shared.raft.leader().is_some() {
                shared.reads.on_new_leader(now, &mut shared.raft, &mut shared.events);
                leases.on_new_leader();
            }
        }
        leases.follow_leadership(now, shared, writes);
        membership.poll_transfers(now, shared);
        leases.advance_requests(now, shared);
    }

    /// Proposes the batch of writes, and passes it on to the WAL.
    fn propose_batch(&mut self, now: Instant) {
        let is_outrun = self.retention.is_outrun(&self.shared.store);
        let flushed = self.writes.flush(now, is_outrun, &mut self.shared);
        for id in flushed.rejected {
            self.fail(id, ApiError::TooManyRequests);
        }
        self.drain_raft();
        if let Some(requests) = flushed.appended {
            self.writes.on_submitted(now, requests, self.shared.log.position());
        }
    }

    /// Proposes or forwards the membership changes. On a removed member, ends all calls that wait.
    fn advance_membership(&mut self, now: Instant) {
        for (id, error) in self.membership.advance(now, &mut self.shared, &mut self.peers, &mut self.writes) {
            self.fail(id, error);
        }
        if self.shared.is_removed {
            while let Some((id, response)) = self.membership.own_removal(&self.shared) {
                self.complete(id, Ok(response));
            }
            self.fail_waiting_calls();
        }
    }

    fn fail_waiting_calls(&mut self) {
        while let Some(id) = self.writes.oldest() {
            self.fail(id, ApiError::Stopped);
        }
        self.shared.reads.fail_all(ApiError::Stopped, &mut self.shared.events);
        self.leases.fail_all(ApiError::Stopped, &mut self.shared.events);
    }

    /// Continues the Raft snapshots that this member is sending or receiving.
    fn advance_snapshots(&mut self, now: Instant) -> Result<(), Fatal> {
        let published = self.published();
        let conf_index = self.membership.conf_index();
        // A snapshot carries the active configuration, so the published state must include that change.
        let may_begin = self.mode() == Mode::Serving
            && self.shared.applies.is_fully_published()
            && conf_index <= published.index;
        let sender = &mut self.snapshot_sender;
        let SharedState { snapshot_receiver, scheduler, raft, log, store, loader, outbox, .. } =
            &mut self.shared;
        sender.set_store_unverified(self.integrity.is_verifying_repair());
        sender.collect_requests(raft);
        if may_begin {
            sender.begin_transfers(now, (published, conf_index), raft, store, loader, outbox)?;
        }
        sender.send_chunks(now, scheduler, raft, store, loader, outbox)?;

        let Some(snapshot) = snapshot_receiver.poll_complete(raft, log.durable(), conf_index) else {
            return Ok(());
        };
        // If Raft accepts the snapshot, it logs the snapshot's configuration together with this index.
        self.membership.set_conf_index(snapshot.conf_index);
        match (snapshot.message.term, &snapshot.message.payload) {
            (WITHOUT_LEADER, raft::Payload::Snapshot { meta }) => raft.accept_peer_snapshot(meta),
            _ => _ = raft.step(snapshot.message),
        }
        self.drain_raft();
        let SharedState { snapshot_receiver, raft, log, outbox, .. } = &mut self.shared;
        if raft.has_accepted_snapshot_within_log() {
            snapshot_receiver.on_wal_mark(log.position());
        }
        if !snapshot_receiver.on_offered_to_raft(outbox) {
            self.membership.set_conf_index(conf_index);
        }
        // The snapshot may be the first message of its leader.
        self.track_leadership(now);
        Ok(())
    }
}

/// Applying.
impl Replica {
    /// Applies committed entries until the iteration's budget is used up, and publishes the result. The
    /// batch is at most one slice, because its first response waits for its last entry.
    fn apply(&mut self, now: Instant) -> Result<(), Fatal> {
        let granted = Budget(self.shared.scheduler.grant(Task::Apply).0.min(Budget::SLICE.0));
        let mut budget = granted;
        self.shared.applies.begin_batch();
        while self.shared.can_apply() && budget.0 > 0 {
            let Replica { shared, writes, membership, .. } = self;
            let SharedState { applies, store, raft, loader, config, .. } = shared;
            store.pages().check_capacity().map_err(Fatal::Index)?;
            let was_partly_applied = applies.is_partly_applied();
            let progress = applies.apply_first(
                &mut budget,
                store,
                config,
                |id| writes.is_pending(id),
                |id| writes.has_admitted(id),
                |index, change, proposal, store| membership.apply(index, change, proposal, store, raft),
            )?;
            match progress {
                EntryProgress::Applied => {}
                EntryProgress::AppliedCommand(request_type) => {
                    applies.record_completed(now, request_type);
                    seeded!(RespondBeforePublish, {
                        let (id, result) = applies.take_last_result();
                        self.deliver(now, id, result);
                    });
                }
                EntryProgress::OutOfBudget => break,
                EntryProgress::Missed(miss) => applies.wait_for(&miss, store, loader)?,
            }
            if was_partly_applied
                && !self.shared.applies.is_partly_applied()
                && !self.shared.defers_publishing()
            {
                // A command from an earlier iteration has finished. Publish now: if every iteration ended in
                // the middle of the next command, no response would ever be released.
                self.publish_applied(now)?;
            }
        }
        self.shared.applies.end_batch(now);
        self.shared.scheduler.charge(Task::Apply, granted.0 - budget.0);
        let applies = &self.shared.applies;
        if !applies.is_partly_applied() && !applies.is_fully_published() && !self.shared.defers_publishing() {
            self.publish_applied(now)?;
        }
        Ok(())
    }

    /// Publishes the applied entries and releases their responses.
    fn publish_applied(&mut self, now: Instant) -> Result<(), Fatal> {
        let update_tokens = |shared: &SharedState| {
            for response in shared.applies.responses() {
                tokens::on_applied(&self.tokens, now, response, shared.store.published_auth().revision);
            }
        };
        if !self.shared.publish_after(update_tokens)? {
            return Ok(());
        }
        let SharedState { applies, store, raft, log, .. } = &mut self.shared;
        self.integrity.on_published(store);
        let mut batch = applies.on_published(now);
        let published = applies.published();
        assert_eq!(store.published_revision(), store.applied_revision(), "at {published:?}");
        raft.applied(LogIndex(published.index));
        if raft.conf_state().members().count() == 1 {
            // No peer needs these entries, and after a crash they are read from the WAL.
            raft.compact(LogIndex(published.index));
        } else {
            raft.evict(LogIndex(log.wal().freed_index()));
        }
        for (id, result) in batch.results.drain(..) {
            self.deliver(now, id, result);
        }
        self.shared.applies.reuse(batch.results);
        if batch.has_unchecked_growth {
            self.space.on_unchecked_growth(&self.shared.store);
        }
        for id in self.writes.detect_lost(published.term) {
            self.fail(id, ApiError::Timeout);
        }
        self.shared.is_removed |= self.members().is_removed(self.member());
        Ok(())
    }

    /// Updates the in-memory state that depends on a published command, and responds to the command's caller.
    fn deliver(&mut self, now: Instant, id: RequestId, result: ApplyResult) {
        if let Ok(response) = &result {
            self.leases.on_applied(now, response, &mut self.shared.events);
            if matches!(response, Response::Alarm { .. }) {
                self.space.on_alarms_published(&self.shared.store);
            }
        }
        if self.complete(id, result) {
            self.writes.on_applied(id);
        }
    }

    /// Fails a request that has not been applied.
    pub(super) fn fail(&mut self, id: RequestId, error: ApiError) {
        self.writes.on_failed(error);
        self.complete(id, Err(error));
    }

    /// Passes the result of a request to its caller. Returns false if the request is not pending here.
    fn complete(&mut self, id: RequestId, result: ApplyResult) -> bool {
        self.membership.on_completed(id);
        let Some((caller, timings)) = self.writes.complete(id) else { return false };
        match caller {
            Caller::Internal(InternalCall::LeaseRevoke) => self.leases.on_revoke_completed(result.is_ok()),
            Caller::Internal(InternalCall::LeaseCheckpoint) => {
                self.leases.on_checkpoint_completed(result.is_ok());
                // The next checkpoint may have waited for this one.
                self.shared.needs_iteration |= result.is_ok();
            }
            Caller::Internal(InternalCall::NoSpaceAlarm) => self.space.on_alarm_completed(),
            call => self.shared.events.push_back(Event::Applied { call, result, timings }),
        }
        true
    }
}
