//! The replica's inputs and outputs: disk work and its completions, peer messages, and events.
//!
//! The methods route each item to or from the component that owns it, and set the priority among the
//! outputs.

use std::time::Instant;

use raft::{LogIndex, MemberId, StepError, seeded};

use super::lease::forward::PeerRequest;
use super::message::{HashBody, HashOf, HealthBody, LeaseBody, MembershipBody, Message, SnapshotBody};
use super::{Caller, CheckpointJob, Event, Fatal, InternalCall, Maintenance, Replica, Work};
use crate::command::RequestId;
use crate::disk::{FileName, Outcome, Owner, Token};
use crate::mvcc::history::cold::LoadRequest;
use crate::pager::{self, PagerError};

impl Replica {
    /// Returns the next item of work for the driver, most urgent first. The driver drains this after every
    /// iteration.
    pub fn poll_work(&mut self) -> Option<Work> {
        if !self.is_wal_waiting_for_marker()
            && let Some((token, op)) = self.log.wal_mut().poll(!self.proposals.has_recently_proposed())
        {
            return Some(Work::Disk(token, op));
        }
        self.proposals.set_recently_proposed(false);
        if let Some((token, op)) = self.snapshot_receiver.poll_disk() {
            return Some(Work::Disk(token, op));
        }
        if let Some((token, op)) = self.markers.poll_disk(self.raft.has_participated()) {
            return Some(Work::Disk(token, op));
        }
        if self.snapshot_receiver.is_installing() {
            return None;
        }
        if let Some((token, op)) = self.wal_reader.poll_disk(&mut self.raft, self.log.wal()) {
            return Some(Work::Disk(token, op));
        }
        if !self.is_quarantined()
            && let Some((token, op)) = self.maintenance.scrubber.poll_disk()
        {
            return Some(Work::Disk(token, op));
        }
        if let Some((token, op)) = self.maintenance.reserve.poll_disk() {
            return Some(Work::Disk(token, op));
        }
        let history_op = self.store.history_mut().poll_disk();
        for part in self.store.history_mut().take_skipped_loads() {
            self.on_loaded(Some(part));
        }
        if let Some((token, op)) = history_op {
            return Some(Work::Disk(token, op));
        }
        if let Some(load) = self.loader.poll_load(&mut self.store) {
            return Some(load);
        }
        if let Some(job) = self.maintenance.checkpointer.poll_job() {
            return Some(Work::Checkpoint(job));
        }
        if let Some(prefault) = self.store.pages_mut().poll_prefault() {
            return Some(Work::Prefault(prefault));
        }
        self.loader.poll_preload(&mut self.store)
    }

    /// Returns whether the WAL must not be written until a marker is durably created or removed.
    fn is_wal_waiting_for_marker(&self) -> bool {
        // A recovery in the WAL or a quarantine also makes the next start verify the store. The WAL must
        // therefore not record the end of a recovery before the marker has taken over.
        let could_skip_verification = self.is_verifying_repair()
            && !self.markers.has(FileName::UnverifiedRepair)
            && self.log.wal().recovery_target().is_none()
            && !self.is_quarantined();
        could_skip_verification || self.markers.is_closing_rollback(self.raft.has_participated())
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
        match token.owner {
            Owner::Wal => {
                self.log.wal_mut().on_completed(token, outcome).map_err(Fatal::Wal)?;
                self.raft.persisted(self.snapshot_receiver.limit_persisted(self.log.durable()));
            }
            Owner::WalReader => self.wal_reader.on_disk(token, outcome, &mut self.raft),
            Owner::History => {
                let loaded = self.store.history_mut().on_completed(token, outcome).map_err(Fatal::History)?;
                if let Some(part) = loaded {
                    self.on_loaded(Some(part));
                }
            }
            Owner::Index => {
                self.loader.on_pages_read(&mut self.store, token, outcome)?;
                self.on_loaded(None);
            }
            Owner::Checkpoint => unreachable!("checkpoint operations are completed by the checkpoint job"),
            Owner::Reserve => self.maintenance.reserve.on_disk(self.next_tick, outcome)?,
            Owner::Scrub => self.maintenance.scrubber.on_disk(outcome, &self.store)?,
            Owner::Marker => self.markers.on_disk(outcome)?,
            Owner::Incoming => self.snapshot_receiver.on_disk(self.next_tick, outcome, &mut self.outbox)?,
        }
        Ok(())
    }

    /// Handles the completion of a [`Work::Prefault`] job.
    pub fn on_prefaulted(&mut self, done: pager::Prefaulted) {
        self.store.pages_mut().on_prefaulted(done);
    }

    /// Handles the completion of a [`Work::Populate`] job.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal::Index`] if the pages could not be read or are corrupt.
    pub fn on_populated(&mut self, done: pager::Populated) -> Result<(), Fatal> {
        self.loader.on_pages_populated(&mut self.store, done)?;
        self.on_loaded(None);
        Ok(())
    }

    /// Resumes the calls and background tasks that wait for a load. `history_part` is the part of the history
    /// that was loaded or no longer exists, or `None` if index pages were loaded.
    fn on_loaded(&mut self, history_part: Option<LoadRequest>) {
        match history_part {
            Some(part) => self.loader.resume_history_waiters(part, &mut self.events),
            None => self.loader.resume_page_waiters(&mut self.events),
        }
        self.applies.on_loaded();
        self.maintenance.on_loaded();
        self.snapshot_sender.on_loaded();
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
        let Some(applied) = self.maintenance.checkpointer.on_job_returned(job, &mut self.store) else {
            return Ok(());
        };
        self.maintenance.reserve.on_checkpoint_durable();
        if self.snapshot_receiver.is_installing() {
            // The Raft log already starts after the received snapshot.
            return Ok(());
        }
        self.log.wal_mut().release(applied.index, self.maintenance.reserve.is_space_scarce());
        self.wal_retention.on_checkpoint(LogIndex(applied.index));
        self.trim_log(self.next_tick - self.config.heartbeat);
        Ok(())
    }

    /// Returns the next event for one of the driver's calls. The driver drains this after every iteration.
    ///
    /// Events for read views and for the replica's own requests are delivered as a side effect.
    pub fn poll_event(&mut self) -> Option<Event> {
        use Caller::{Client, Internal, View};
        loop {
            match self.events.pop_front()? {
                Event::Applied { call: Client(call), result, timings } => {
                    return Some(Event::Applied { call, result, timings });
                }
                Event::Resume { call: Client(call) } => return Some(Event::Resume { call }),
                Event::Lease { call: Client(call), times } => return Some(Event::Lease { call, times }),
                Event::Failed { call: Client(call), error } => return Some(Event::Failed { call, error }),
                Event::Resume { call: View(request) } => {
                    self.views.reply(request, Ok(()), self.store.history())
                }
                Event::Failed { call: View(request), error } => {
                    self.views.reply(request, Err(error), self.store.history());
                }
                Event::Applied { call: Internal(InternalCall::Detached), .. } => {}
                Event::Resume { call: Internal(InternalCall::Verification) } => {
                    self.maintenance.verification.on_read(true)
                }
                Event::Failed { call: Internal(InternalCall::Verification), .. } => {
                    self.maintenance.verification.on_read(false)
                }
                Event::Applied { call, .. } | Event::Resume { call } => self.lease_forwarder.wake(call),
                Event::Failed { call, .. } => self.lease_forwarder.on_failed(call),
                Event::Lease { call, times } => self.lease_forwarder.complete(call, times, &mut self.outbox),
            }
        }
    }

    /// Returns the next message for a peer, urgent ones first. The driver drains this after every iteration.
    pub fn poll_message(&mut self) -> Option<Message> {
        if self.markers.is_closing_rollback(self.raft.has_participated()) {
            return None;
        }
        self.outbox.poll(&mut self.raft)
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
            self.cluster.recovery.on_term_rejected(now, from, term.0);
        }
        if self.raft.is_leader() {
            let is_recovering = self.raft.is_follower_recovering(from);
            self.cluster.recovery.on_follower(from, is_recovering);
            if is_recovering {
                self.cluster.liveness.mark_down(from);
            }
        }
        result
    }

    fn route_message(&mut self, now: Instant, from: MemberId, message: Message) -> Result<(), StepError> {
        let mut is_removed = self.store.members().is_removed(from);
        seeded!(CountRemovedMember, is_removed = false);
        if is_removed {
            self.outbox.send_membership(from, MembershipBody::Removed);
            return Ok(());
        }
        // This report goes to all members, so it is no evidence that its sender still hears or follows this one.
        if !matches!(message, Message::Health { body: HealthBody::DiskStatus { is_full: false }, .. }) {
            self.cluster.liveness.on_message(now, from);
        }
        self.cluster.local_member.on_message(now, &message);
        let is_for_this_member = message.to() == self.config.member && from != self.config.member;
        match message {
            Message::Raft(message) => return self.step_raft(message),
            _ if !is_for_this_member => return Err(StepError::Misdelivered),
            // These requests need the store.
            Message::Lease { .. }
            | Message::Hash { .. }
            | Message::Membership { body: MembershipBody::Change { .. }, .. }
                if self.is_quarantined() => {}
            Message::Membership { body, .. } => return self.step_membership(now, from, body),
            Message::Health { body, .. } => self.step_health(now, from, body),
            Message::Lease { request_id, body, .. } => {
                if !self.raft.conf_state().members().any(|member| member == from) {
                    return Err(StepError::Misdelivered);
                }
                self.step_lease(now, from, request_id, body);
            }
            Message::Hash { request_id, body, .. } => {
                if self.store.members().get(from).is_none() {
                    return Err(StepError::Misdelivered);
                }
                self.step_hash(from, request_id, body);
            }
            Message::Snapshot { transfer_id, body, .. } => {
                return self.step_snapshot(now, from, transfer_id, body);
            }
            Message::SnapshotRequest { .. } => {
                if self.raft.matched(from).is_some() {
                    self.cluster.liveness.on_damaged(now, from);
                    // The snapshot must include everything that the sender knows to be committed.
                    if self.is_caught_up_leader() {
                        self.snapshot_sender.on_request(from);
                    }
                }
            }
        }
        Ok(())
    }

    fn step_snapshot(
        &mut self,
        now: Instant,
        from: MemberId,
        transfer_id: u64,
        body: SnapshotBody,
    ) -> Result<(), StepError> {
        let Replica { snapshot_sender: sender, snapshot_receiver: receiver, raft, store, outbox, .. } = self;
        match body {
            SnapshotBody::Chunk { meta, size_bytes, bytes } => {
                raft.check_term_increase(meta.term)?;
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

    fn step_raft(&mut self, message: raft::Message) -> Result<(), StepError> {
        match &message.payload {
            // Members send snapshots and membership changes in messages of their own, never as plain Raft
            // messages.
            raft::Payload::Snapshot { .. } => Err(StepError::Malformed),
            raft::Payload::Propose { kind, .. } if *kind != raft::EntryKind::Normal => {
                Err(StepError::Malformed)
            }
            // A member that is shutting down, or whose disk is full, declines a leader transfer.
            raft::Payload::TimeoutNow if self.cluster.shutdown.is_some() || self.is_disk_full() => {
                self.outbox.send_health(message.from, HealthBody::TransferDeclined);
                Ok(())
            }
            _ => self.raft.step(message),
        }
    }

    fn step_hash(&mut self, from: MemberId, request_id: u64, body: HashBody) {
        let Maintenance { corruption_checker, hasher, verification, .. } = &mut self.maintenance;
        match body {
            // An unverified store replaces itself if it differs, so its hash must not raise an alarm or stop
            // a peer that is starting.
            HashBody::Request(_) if !verification.is_verified() => {
                self.outbox.send_hash(from, request_id, HashBody::Unverified);
            }
            // The peer repeats its request until this member has applied the index.
            HashBody::Request(HashOf::AfterIndex(index)) if self.applies.published().index < index.0 => {}
            HashBody::Request(subject) => {
                corruption_checker.on_request(
                    from,
                    request_id,
                    subject,
                    &self.store,
                    hasher,
                    &mut self.outbox,
                );
            }
            HashBody::Response(hash) => {
                verification.on_hash(request_id, hash);
                corruption_checker.on_response(from, request_id, Some(hash));
            }
            HashBody::Compacted => corruption_checker.on_response(from, request_id, None),
            HashBody::Unverified => {
                verification.on_peer_unverified(from, request_id);
                corruption_checker.on_response(from, request_id, None);
            }
        }
    }

    fn step_health(&mut self, now: Instant, from: MemberId, body: HealthBody) {
        match body {
            HealthBody::DiskStatus { is_full } => {
                self.maintenance.disk_space.on_peer_status(now, from, is_full)
            }
            HealthBody::TransferDeclined => {
                if let Some(shutdown) = &mut self.cluster.shutdown {
                    shutdown.on_declined(from);
                }
            }
        }
    }

    fn step_membership(
        &mut self,
        now: Instant,
        from: MemberId,
        body: MembershipBody,
    ) -> Result<(), StepError> {
        match body {
            MembershipBody::Change { term, request_id, change } => {
                let (changes, request) = (&mut self.cluster.conf_changes, (from, RequestId(request_id)));
                return changes.on_forwarded(now, request, term, &change, &self.raft, &mut self.outbox);
            }
            MembershipBody::Rejected { request_id, reason } => {
                if self.cluster.conf_changes.was_sent(RequestId(request_id)) {
                    self.fail_proposal(RequestId(request_id), reason.into());
                }
            }
            // Only a removed member gets a response to its probe, and `step` has already handled that case.
            MembershipBody::Probe => {}
            MembershipBody::Removed => self.cluster.local_member.mark_removed(),
        }
        Ok(())
    }

    fn step_lease(&mut self, now: Instant, from: MemberId, request_id: u64, body: LeaseBody) {
        match body {
            LeaseBody::Request { id, renew } => {
                let request = PeerRequest { from, request_id, lease: id, renew };
                let authority = self.lease_authority(now);
                let check = self.lease_forwarder.on_request(
                    now,
                    request,
                    authority,
                    &mut self.leases,
                    &mut self.outbox,
                );
                self.confirm_leadership(now, check);
            }
            LeaseBody::Response(times) => {
                self.lease_forwarder.on_response(request_id, times, &mut self.events)
            }
        }
    }

    /// Reports that messages to `member` are being lost. A leader then probes that member's log again.
    pub fn on_unreachable(&mut self, member: MemberId) {
        self.raft.report_unreachable(member);
    }

    /// Reports that `member` has opened its connection to this member.
    pub fn on_connected(&mut self, now: Instant, member: MemberId) {
        self.cluster.liveness.on_connected(now, member);
    }

    /// Reports that `member` has closed its connection to this member. If it was the leader, an election
    /// starts without waiting for the election timeout.
    pub fn on_disconnected(&mut self, member: MemberId) {
        self.cluster.liveness.on_disconnected(member);
        self.cluster.attributes.on_disconnected(member);
        self.raft.report_disconnected(member);
    }
}
