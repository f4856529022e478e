//! The replica's inputs and outputs: disk work and its completions, peer messages, and events.
//!
//! The methods route each item to or from the part that owns it, and set the priority among the outputs.

use std::time::Instant;

use raft::{MemberId, StepError, seeded};
use storage::disk::{Disk, Outcome, Owner, Token};
use storage::pager::{self, PagerError};

use super::message::{HealthBody, MembershipBody, Message, SnapshotBody};
use super::shared::SharedState;
use super::snapshot::repair::WITHOUT_LEADER;
use super::{
    AppliedCommand, Caller, CheckpointJob, EndedTransfer, Event, Fatal, InternalCall, Mode, Notice, Replica,
    Work,
};
use crate::command::RequestId;
use crate::error::ApiError;
use crate::mvcc::history::cold::LoadRequest;

/// The disk.
impl Replica {
    /// Returns the next item of work for the driver, most urgent first. The driver drains this after every
    /// iteration.
    pub fn poll_work(&mut self) -> Option<Work> {
        let shared = &mut self.shared;
        let has_participated = shared.raft.has_participated();
        if !shared.markers.is_closing_rollback(has_participated)
            && let Some((token, op)) = shared.log.wal_mut().poll(!self.writes.has_recently_proposed())
        {
            return Some(Work::Disk(token, op));
        }
        self.writes.on_wal_idle();
        if let Some((token, op)) = shared.snapshot_receiver.poll_disk() {
            return Some(Work::Disk(token, op));
        }
        if let Some((token, op)) = shared.markers.poll_disk(has_participated) {
            return Some(Work::Disk(token, op));
        }
        let may_scrub = match shared.mode() {
            Mode::Serving => true,
            Mode::Quarantined => false,
            // The snapshot's mark in the WAL and its commit may need the space of the reserve.
            Mode::Installing { .. } if self.space.is_disk_full() => {
                return self.space.poll_disk().map(|(token, op)| Work::Disk(token, op));
            }
            Mode::Installing { .. } => return None,
        };
        if let Some((token, op)) = self.wal_reader.poll_disk(&mut shared.raft, shared.log.wal()) {
            return Some(Work::Disk(token, op));
        }
        if may_scrub && let Some((token, op)) = self.integrity.poll_disk() {
            return Some(Work::Disk(token, op));
        }
        if let Some((token, op)) = self.space.poll_disk() {
            return Some(Work::Disk(token, op));
        }
        let history_op = shared.store.history_mut().poll_disk();
        for part in shared.store.history_mut().take_skipped_loads() {
            self.on_loaded(Some(part));
        }
        if let Some((token, op)) = history_op {
            return Some(Work::Disk(token, op));
        }
        let SharedState { store, loader, .. } = &mut self.shared;
        if let Some(load) = loader.poll_load(store) {
            return Some(load);
        }
        if let Some(job) = self.retention.poll_job() {
            return Some(Work::Checkpoint(job));
        }
        if let Some(prefault) = store.pages_mut().poll_prefault() {
            return Some(Work::Prefault(prefault));
        }
        loader.poll_preload(store)
    }

    /// Performs `work` on `disk`, waits for it, and handles its completion.
    ///
    /// The call blocks, so it suits offline tools and tests. The server performs the work in the background instead.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if the work has failed in a way that the replica does not retry.
    pub fn perform_blocking(&mut self, work: Work, disk: &mut dyn Disk) -> Result<(), Fatal> {
        match work {
            Work::Disk(token, op) => self.on_disk(token, disk.run(op)),
            Work::Checkpoint(mut job) => {
                let outcome = job.run(disk, || {});
                self.on_checkpoint(job, outcome)
            }
            Work::Prefault(job) => {
                let done = job.run().map_err(|error| Fatal::Index(PagerError::Memory(error.to_string())))?;
                self.on_prefaulted(done);
                Ok(())
            }
            Work::Populate(job) => self.on_populated(job.run()),
        }
    }

    /// Handles the completion of a [`Work::Disk`] operation.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if the operation failed or read corrupt data. Most writes that find the disk full
    /// are retried instead.
    ///
    /// # Panics
    ///
    /// Panics if `token` does not belong to an operation that [`Replica::poll_work`] returned.
    pub fn on_disk(&mut self, token: Token, outcome: Outcome) -> Result<(), Fatal> {
        self.health.on_disk(token, &outcome, &self.shared);
        let SharedState { raft, log, store, loader, markers, snapshot_receiver, outbox, next_tick, .. } =
            &mut self.shared;
        match token.owner {
            Owner::Wal => {
                log.wal_mut().on_completed(token, outcome).map_err(Fatal::Wal)?;
                raft.persisted(snapshot_receiver.limit_persisted(log.durable()));
            }
            Owner::WalReader => self.wal_reader.on_disk(token, outcome, raft),
            Owner::History => {
                if let Some(part) = loader.on_history_completed(store, token, outcome)? {
                    self.on_loaded(Some(part));
                }
            }
            Owner::Index => {
                loader.on_pages_read(store, token, outcome)?;
                self.on_loaded(None);
            }
            Owner::Checkpoint => unreachable!("checkpoint operations are completed by the checkpoint job"),
            Owner::Reserve => self.space.on_disk(*next_tick, outcome)?,
            Owner::Scrub => self.integrity.on_disk(outcome, store)?,
            Owner::Marker => markers.on_disk(outcome)?,
            Owner::Incoming => snapshot_receiver.on_disk(*next_tick, outcome, outbox)?,
        }
        Ok(())
    }

    /// Handles the completion of a [`Work::Prefault`] job.
    pub fn on_prefaulted(&mut self, done: pager::Prefaulted) {
        self.shared.store.pages_mut().on_prefaulted(done);
    }

    /// Handles the completion of a [`Work::Populate`] job.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal::Index`] if the pages could not be read or are corrupt.
    pub fn on_populated(&mut self, done: pager::Populated) -> Result<(), Fatal> {
        self.shared.loader.on_pages_populated(&mut self.shared.store, done)?;
        self.on_loaded(None);
        Ok(())
    }

    /// Resumes the calls and background tasks that wait for a load. `history_part` is the part of the history
    /// that was loaded or no longer exists, or `None` if index pages were loaded.
    fn on_loaded(&mut self, history_part: Option<LoadRequest>) {
        let SharedState { loader, applies, events, .. } = &mut self.shared;
        match history_part {
            Some(part) => loader.resume_history_waiters(part, events),
            None => loader.resume_page_waiters(events),
        }
        applies.on_loaded();
        self.integrity.on_loaded();
        self.retention.on_loaded();
        self.snapshot_sender.on_loaded();
        self.shared.needs_iteration = true;
    }

    /// Handles the return of a [`Work::Checkpoint`] job. A durable checkpoint releases old WAL segments and
    /// compacts the Raft log. A job that found the disk full is retried later.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal::Index`] if `outcome` is an error.
    ///
    /// # Panics
    ///
    /// Panics if the job has neither run to completion nor found the disk full.
    pub fn on_checkpoint(
        &mut self,
        job: CheckpointJob,
        outcome: Result<(), PagerError>,
    ) -> Result<(), Fatal> {
        outcome.map_err(Fatal::Index)?;
        let Replica { shared, peers, space, retention, snapshot_sender, .. } = self;
        if retention.on_checkpoint(job, shared, space) {
            let last_tick = shared.next_tick - shared.config.heartbeat;
            retention.trim_log(last_tick, shared, snapshot_sender, space, peers);
        }
        Ok(())
    }

    /// Reports the free space in bytes on the disk of the store and on that of the WAL. `None` means that the space
    /// is unknown or unlimited. The driver calls this regularly.
    ///
    /// A snapshot that needs more than `store_bytes` is refused, and a purge waits for enough of them. `wal_bytes`
    /// limits how much of the WAL is kept for lagging followers.
    pub fn report_free_space(&mut self, store_bytes: Option<u64>, wal_bytes: Option<u64>) {
        self.shared.snapshot_receiver.set_free_bytes(store_bytes);
        self.retention.set_free_bytes(store_bytes, wal_bytes);
    }
}

/// The driver's calls, log and metrics.
impl Replica {
    /// Returns the next event for one of the driver's calls. The driver drains this after every iteration.
    ///
    /// Events for read views and for the replica's own requests are delivered as a side effect.
    pub fn poll_event(&mut self) -> Option<Event> {
        use Caller::{Client, Internal, View};
        let SharedState { events, views, store, outbox, applies, needs_iteration, .. } = &mut self.shared;
        loop {
            match events.pop_front()? {
                Event::Applied { call: Client(call), result, timings } => {
                    return Some(Event::Applied { call, result, timings });
                }
                Event::Resume { call: Client(call) } => return Some(Event::Resume { call }),
                Event::Lease { call: Client(call), times } => return Some(Event::Lease { call, times }),
                Event::Failed { call: Client(call), error } => return Some(Event::Failed { call, error }),
                Event::Resume { call: View(request) } => {
                    // The view may have waited for a mapping, which it would otherwise get only with the next write.
                    if store.history().has_deltas() && applies.is_fully_published() {
                        views.send_deltas(store.history_mut());
                    }
                    views.reply(request, Ok(()), store.history())
                }
                Event::Failed { call: View(request), error } => {
                    views.reply(request, Err(error), store.history())
                }
                Event::Applied { call: Internal(InternalCall::Detached), .. } => {}
                Event::Resume { call: Internal(InternalCall::Verification) } => self.integrity.on_read(true),
                Event::Failed { call: Internal(InternalCall::Verification), error } => {
                    // The verification asks again at once, unless that read would be refused without any wait.
                    *needs_iteration |= !matches!(error, ApiError::Stopped | ApiError::Repairing);
                    self.integrity.on_read(false)
                }
                Event::Resume { call: Internal(InternalCall::StartupCheck) } => {
                    self.integrity.on_startup_read(true)
                }
                Event::Failed { call: Internal(InternalCall::StartupCheck), .. } => {
                    self.integrity.on_startup_read(false)
                }
                Event::Resume { call: Internal(InternalCall::Quota) } => self.space.on_read(true),
                Event::Failed { call: Internal(InternalCall::Quota), .. } => self.space.on_read(false),
                Event::Applied { call, .. } | Event::Resume { call } => self.leases.on_call_resumed(call),
                Event::Failed { call, error } => self.leases.on_call_failed(call, error, events),
                Event::Lease { call, times } => self.leases.on_call_completed(call, times, outbox),
            }
        }
    }

    /// Returns the number of the next read view whose thread must be woken.
    ///
    /// A *read view* gives another thread read-only access to the published store. Views are numbered from
    /// zero in the order in which they were added.
    pub fn poll_view_wakeup(&mut self) -> Option<usize> {
        self.shared.views.poll_wakeup()
    }

    /// Returns the next event that the driver should log. The driver drains this after
    /// [`Replica::handle_timeout`].
    pub fn poll_notice(&mut self) -> Option<Notice> {
        (self.peers.poll_notice())
            .or_else(|| self.health.poll_notice())
            .or_else(|| self.wal_reader.poll_notice())
            .or_else(|| self.repair.poll_notice())
            .or_else(|| self.retention.poll_notice())
            .or_else(|| self.shared.markers.poll_notice())
            .or_else(|| self.integrity.poll_notice())
    }

    /// Returns the next snapshot transfer that has ended. Only a limited number is kept, so a driver that
    /// counts them calls this in every iteration.
    pub fn poll_ended_transfer(&mut self) -> Option<EndedTransfer> {
        self.snapshot_sender.poll_ended().or_else(|| self.shared.snapshot_receiver.poll_ended())
    }

    /// Removes and returns the commands that the latest [`Replica::advance`] has finished applying, in log
    /// order. A driver that does not need them may leave them, and the next batch replaces them.
    pub fn drain_applied(&mut self) -> std::vec::Drain<'_, AppliedCommand> {
        self.shared.applies.drain_completed()
    }
}

/// Peer messages.
impl Replica {
    /// Returns the next message for a peer, urgent ones first. The driver drains this after every iteration.
    pub fn poll_message(&mut self) -> Option<Message> {
        let SharedState { raft, markers, outbox, .. } = &mut self.shared;
        if markers.is_closing_rollback(raft.has_participated()) {
            return None;
        }
        outbox.poll(raft)
    }

    /// Reports that messages to `member` that are not urgent may have been lost. A leader then probes that member's log
    /// and its snapshot transfer, and a follower repeats the writes that it has forwarded to it.
    ///
    /// The driver must call this before it sends further messages. Otherwise a later write can overtake the lost ones,
    /// which then time out.
    pub fn on_unreachable(&mut self, member: MemberId) {
        self.shared.raft.report_unreachable(member);
        self.writes.on_unreachable(member);
        self.snapshot_sender.on_unreachable(member);
    }

    /// Returns whether the driver should stop reading entries and proposals from peers, because too much
    /// unwritten history or too many entries are held in memory.
    ///
    /// A leader with a full disk keeps reading, since the requests that free space may be among them.
    pub fn needs_backpressure(&self) -> bool {
        self.shared.needs_backpressure()
    }

    /// Returns whether this member is a leader whose entries that are not yet both committed and durable exceed
    /// [`Config::leader_backlog_bytes_max`](super::Config::leader_backlog_bytes_max). Further writes should then wait.
    #[inline]
    pub fn has_leader_backlog(&self) -> bool {
        self.shared.has_leader_backlog()
    }

    /// Handles a message from a peer. A message from a removed member is ignored, and the sender is notified
    /// of its removal.
    ///
    /// # Errors
    ///
    /// Returns [`StepError`] if the message is malformed, has a term that is too far ahead, or was delivered
    /// to the wrong member. The message is dropped and the replica remains usable.
    pub fn step(&mut self, now: Instant, message: Message) -> Result<(), StepError> {
        let from = message.from();
        let result = self.route_message(now, from, message);
        if let Err(StepError::TermTooHigh { term }) = result {
            self.peers.on_term_rejected(now, from, term.0);
        }
        self.peers.after_message(from, &self.shared.raft);
        result
    }

    fn route_message(&mut self, now: Instant, from: MemberId, message: Message) -> Result<(), StepError> {
        let Replica { shared, peers, membership, .. } = self;
        let mut is_removed = shared.store.members().is_removed(from);
        seeded!(CountRemovedMember, is_removed = false);
        if is_removed {
            shared.outbox.send_membership(from, MembershipBody::Removed);
            return Ok(());
        }
        peers.on_message(now, &message);
        let is_for_this_member = message.to() == shared.config.member && from != shared.config.member;
        match message {
            Message::Raft(message) => return self.step_raft(message),
            _ if !is_for_this_member => return Err(StepError::Misdelivered),
            // These requests need the store.
            Message::Lease { .. }
            | Message::Hash { .. }
            | Message::Membership { body: MembershipBody::Change { .. }, .. }
                if shared.mode().is_quarantined() => {}
            Message::Lease { request_id, body, .. } => {
                if !shared.raft.conf_state().members().any(|member| member == from) {
                    return Err(StepError::Misdelivered);
                }
                self.leases.on_message(now, from, request_id, body, shared);
            }
            Message::Hash { request_id, body, .. } => {
                if shared.store.members().get(from).is_none() {
                    return Err(StepError::Misdelivered);
                }
                self.integrity.on_message(from, request_id, body, shared);
            }
            Message::Membership { body, .. } => match body {
                MembershipBody::Change { change, .. } if peers.on_forwarded(&change) => {}
                MembershipBody::Change { term, request_id, change } => {
                    return membership.on_forwarded(
                        now,
                        (from, RequestId(request_id)),
                        term,
                        &change,
                        shared,
                    );
                }
                MembershipBody::Rejected { request_id, reason } => {
                    if membership.was_sent(RequestId(request_id)) {
                        self.fail(RequestId(request_id), reason.into());
                    }
                }
                MembershipBody::Removed => shared.is_removed = true,
            },
            Message::Health { body, .. } => match body {
                HealthBody::Report(report) => {
                    // A stuck member also says that it is receiving when it merely holds back its input.
                    if report.is_receiving && report.condition.stuck().is_none() {
                        self.snapshot_sender.on_peer_receiving(now, from);
                    }
                    self.health.on_report(now, from, report, shared);
                }
                HealthBody::Probe => self.health.on_probe(from),
                HealthBody::Resigned => self.health.on_resigned(from, shared),
                HealthBody::DiskHasRoom => self.space.on_peer_has_room(now, from),
                HealthBody::TransferDeclined => membership.on_transfer_declined(from),
            },
            Message::Snapshot { transfer_id, body, .. } => {
                return self.step_snapshot(now, from, transfer_id, body);
            }
            Message::SnapshotRequest { .. } => {
                if shared.raft.matched(from).is_some() {
                    peers.on_damaged(now, from);
                    // The snapshot must include everything that the sender knows to be committed.
                    if shared.is_caught_up_leader() {
                        self.snapshot_sender.on_request(from);
                    }
                } else if self.may_repair_without_leader(now) {
                    self.snapshot_sender.on_request_without_leader(from);
                }
            }
        }
        Ok(())
    }

    /// Returns whether this member sends its state to a quarantined member although it is not the leader.
    ///
    /// An index and a term identify a state only if a leader has appended that entry. The first entries of an
    /// emptied or restored member are not of that kind.
    fn may_repair_without_leader(&self, now: Instant) -> bool {
        let raft = &self.shared.raft;
        self.repair.is_leaderless(now, 1)
            && self.mode() == Mode::Serving
            && !raft.is_recovering()
            && !self.integrity.is_verifying_repair()
            && !self.integrity.is_verifying_import()
            && raft.is_from_leader(raft.applied_index())
    }

    fn step_raft(&mut self, message: raft::Message) -> Result<(), StepError> {
        match &message.payload {
            // Members send snapshots and membership changes in messages of their own, never as plain Raft
            // messages.
            raft::Payload::Snapshot { .. } => Err(StepError::Malformed),
            raft::Payload::Propose { kind, .. } if *kind != raft::EntryKind::Normal => {
                Err(StepError::Malformed)
            }
            // A member that is shutting down, or that cannot store or apply, declines a leader transfer.
            raft::Payload::TimeoutNow if self.membership.is_leaving() || self.health.is_disk_stuck() => {
                self.shared.outbox.send_health(message.from, HealthBody::TransferDeclined);
                Ok(())
            }
            _ => self.shared.raft.step(message),
        }
    }

    fn step_snapshot(
        &mut self,
        now: Instant,
        from: MemberId,
        transfer_id: u64,
        body: SnapshotBody,
    ) -> Result<(), StepError> {
        if matches!(body, SnapshotBody::Chunk { .. }) && !self.shared.snapshot_receiver.is_refusing(now) {
            self.health.on_snapshot_chunk(from, &self.shared);
        }
        let SharedState { snapshot_receiver: receiver, raft, store, outbox, .. } = &mut self.shared;
        let sender = &mut self.snapshot_sender;
        if receiver.is_receiving(from, transfer_id) {
            self.repair.on_sender_heard(now);
        }
        match body {
            SnapshotBody::Chunk { meta, size_bytes, bytes } => {
                raft.check_term_increase(meta.term)?;
                if let (WITHOUT_LEADER, raft::Payload::Snapshot { meta }) = (meta.term, &meta.payload) {
                    self.repair.on_offer(now, from, meta.index, raft);
                }
                if receiver.accepts(from, &meta) {
                    let transfer = (transfer_id, meta, size_bytes);
                    receiver.on_chunk(now, transfer, &bytes, raft, store.history(), outbox);
                }
            }
            SnapshotBody::Probe { meta } => {
                raft.check_term_increase(meta.term)?;
                if receiver.accepts(from, &meta) {
                    receiver.on_probe(transfer_id, &meta, raft, outbox);
                }
            }
            SnapshotBody::Ack(next) => sender.on_ack(now, from, transfer_id, next, raft),
            SnapshotBody::Syncing => sender.on_syncing(now, from, transfer_id),
            SnapshotBody::UnknownTransfer => sender.on_unknown_transfer(now, from, transfer_id, raft),
            SnapshotBody::Obsolete => sender.on_obsolete(now, from, transfer_id, raft),
            SnapshotBody::Refused(shortage) => sender.on_refused(now, from, transfer_id, shortage, raft),
        }
        Ok(())
    }
}
