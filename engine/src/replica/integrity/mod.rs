//! Finds out whether this member's data is intact and equal to that of its peers.
//!
//! | module | responsibility |
//! |---|---|
//! | `compaction_hash` | compute the hash of each compaction |
//! | `corruption_check` | compare hashes between members, and compute those that peers request |
//! | `startup_check` | compare the store with those of all peers after a start, and decide who is wrong |
//! | `verification` | verify a store that was imported from etcd or repaired |
//! | `scrub` | read the history and the index from the disk to find damage |
//!
//! A difference between members stops the one that is outvoted, or raises the CORRUPT alarm. Damage to this member's own
//! files, and a failed verification, are [`Fatal`] errors, after which the member is [repaired](crate::quarantine).

mod compaction_hash;
pub(super) mod corruption_check;
pub(super) mod scrub;
mod startup_check;
mod verification;

use std::collections::BTreeMap;
use std::time::Instant;

use raft::{LogIndex, MemberId};
use storage::disk::{Op, Outcome, Token};
use storage::pager;
use storage::sched::{Scheduler, Task};

use super::message::{HashBody, HashOf};
use super::peers::Peers;
use super::shared::SharedState;
use super::snapshot::send::SnapshotSender;
use super::writes::Writes;
use super::{CallId, Config, Fatal, InternalCall, Notice, WritableStore};
use crate::mvcc::hash::KvHash;
use crate::mvcc::store::Store;
use crate::request::{Alarm, AlarmAction, AlarmKind, Write};
use crate::types::Revision;
use compaction_hash::CompactionHasher;
use corruption_check::CorruptionChecker;
use scrub::{ScrubStatus, Scrubber};
use startup_check::StartupCheck;
use verification::{Verification, Verifier};

/// The part of a replica that owns the hashes, the scrub, and the CORRUPT alarm.
#[derive(Debug)]
pub struct Integrity {
    hasher: CompactionHasher,
    checker: CorruptionChecker,
    verification: Verification,
    startup_check: StartupCheck,
    /// The ID and the index of each unverified peer's last request, until this member is verified itself and has
    /// applied that index. The peer would repeat its request only after a heartbeat interval.
    held_requests: BTreeMap<MemberId, (u64, LogIndex)>,
    scrubber: Scrubber,
}

impl Integrity {
    /// Creates the part for a verified store. `nonce` is the random number of this process run.
    pub(super) fn new(config: &Config, nonce: u64, now: Instant) -> Integrity {
        Integrity {
            hasher: CompactionHasher::new(config),
            checker: CorruptionChecker::new(config, nonce),
            verification: Verification::default(),
            startup_check: StartupCheck::default(),
            held_requests: BTreeMap::new(),
            scrubber: Scrubber::new(config, now),
        }
    }

    /// Returns whether this member was imported from etcd and has not verified its store yet. The driver must
    /// not serve clients from it.
    #[inline]
    pub fn is_verifying_import(&self) -> bool {
        self.verification.is_pending_after_import()
    }

    /// Returns whether this member is being repaired, or has not compared its store with a peer's since a repair.
    #[inline]
    pub fn is_verifying_repair(&self) -> bool {
        self.verification.is_pending_after_repair()
    }

    /// Returns the hash of the compaction at `revision`, if it has been computed and is still retained.
    pub fn compaction_hash(&self, revision: i64) -> Option<KvHash> {
        self.hasher.hash_at(Revision(revision))
    }

    /// Returns the revision up to which all compactions of `store` have been hashed. Records that later
    /// compactions made obsolete must be kept until those are hashed too.
    pub fn hashed_up_to(&self, store: &Store<pager::Writer>) -> Revision {
        self.hasher.hashed_revision(store)
    }

    /// Returns how many passes of the scrub have completed since the process started.
    #[inline]
    pub fn scrub_passes(&self) -> u64 {
        self.scrubber.passes()
    }

    pub(super) fn scrub_status(&self, store: &WritableStore) -> ScrubStatus {
        self.scrubber.status(store)
    }

    /// Makes the member verify its store before it serves clients, because it was imported from etcd.
    pub(super) fn verify_import(&mut self) {
        self.verification.require_after_import();
    }

    /// Makes the scrub of a store that was imported from etcd begin soon after `now`.
    pub(super) fn scrub_import(&mut self, now: Instant) {
        self.scrubber.expedite_after_import(now);
    }

    /// Makes the member verify its store before it serves clients, because it is being repaired.
    pub(super) fn verify_repair(&mut self) {
        self.verification.require();
    }

    /// Returns the oldest revision that a hash needs. Reclaim must not pass it.
    pub(super) fn oldest_revision(&self, store: &WritableStore) -> Revision {
        let hashed = self.hashed_up_to(store);
        self.checker.oldest_revision().map_or(hashed, |oldest| oldest.min(hashed))
    }

    /// Continues the hashes of the compactions. `is_urgent` is whether their space is needed.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal::Corrupt`] if stored data is corrupt.
    pub(super) fn hash_compactions(
        &mut self,
        now: Instant,
        is_urgent: bool,
        shared: &mut SharedState,
    ) -> Result<(), Fatal> {
        self.hasher.advance(now, is_urgent, shared)
    }

    /// Continues the scrub, the corruption checks and the verification.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal::Corrupt`] if stored data is corrupt, or if an unverified store differs from a verified
    /// member's. Returns [`Fatal::Outvoted`] if a verified store differs from that of a majority.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        is_checkpointing: bool,
        shared: &mut SharedState,
        peers: &Peers,
        snapshots: &SnapshotSender,
        writes: &mut Writes,
    ) -> Result<(), Fatal> {
        let Integrity { hasher, checker, verification, startup_check, scrubber, .. } = self;
        let SharedState { raft, scheduler, store, loader, outbox, .. } = shared;
        scrubber.poll(now, scheduler, store, is_checkpointing);
        checker.advance_hash(scheduler, store, loader, outbox)?;
        // Only one local hash can be computed at a time, so a periodic check waits for the verification and the startup
        // check, and those wait for a periodic check in progress.
        let may_check = raft.is_leader() && verification.is_verified();
        let mut alarms = Vec::new();
        if checker.is_checking() || !startup_check.is_busy() {
            alarms =
                checker.poll(now, may_check, store, hasher, peers.liveness(), outbox).unwrap_or_default();
        }
        if !verification.is_verified() && !shared.raft.is_recovering() && !checker.is_checking() {
            verification
                .advance(now, Verifier { shared, checker, hasher, liveness: peers.liveness(), snapshots })?;
        }
        if verification.is_verified() {
            alarms.extend(startup_check.advance(now, shared, checker, peers.liveness())?);
        } else {
            startup_check.suspend();
        }
        for member in alarms {
            raise_alarm(now, member, shared, writes);
        }
        self.release_requests(shared);
        Ok(())
    }

    /// Passes the held requests on to the checker, as far as this member can respond to them now.
    fn release_requests(&mut self, shared: &mut SharedState) {
        if self.held_requests.is_empty() || !self.verification.is_verified() {
            return;
        }
        let published = LogIndex(shared.applies.published().index);
        for (from, (id, index)) in self.held_requests.extract_if(.., |_, (_, index)| *index <= published) {
            let subject = HashOf::AfterIndex(index);
            self.checker.on_request(from, id, subject, &shared.store, &self.hasher, &mut shared.outbox);
        }
    }

    /// Handles a peer's request for a hash, or its response to this member's request.
    pub(super) fn on_message(
        &mut self,
        from: MemberId,
        request_id: u64,
        body: HashBody,
        shared: &mut SharedState,
    ) {
        let Integrity { hasher, checker, verification, startup_check, held_requests, .. } = self;
        // A leader does not wait for an unverified follower, whose later hash would therefore be wasted.
        if let HashBody::Request(HashOf::AfterIndex(index)) = body
            && (verification.is_verified() || shared.raft.is_leader())
        {
            held_requests.insert(from, (request_id, index));
        }
        match body {
            // An unverified store replaces itself if it differs, so its hash must not raise an alarm or stop
            // a peer that is starting.
            HashBody::Request(_) if !verification.is_verified() => {
                shared.outbox.send_hash(from, request_id, HashBody::Unverified);
            }
            HashBody::Request(HashOf::AfterIndex(_)) => self.release_requests(shared),
            HashBody::Request(subject) => {
                checker.on_request(from, request_id, subject, &shared.store, hasher, &mut shared.outbox);
            }
            HashBody::Response(hash) if checker.answer_to(from, !request_id) == Some(hash) => {
                if shared.config.compares_at_startup {
                    startup_check.on_outvoted();
                }
            }
            HashBody::Response(hash) => {
                verification.on_hash(request_id, hash);
                startup_check.on_response(from, request_id, Some(hash));
                checker.on_response(from, request_id, Some(hash));
            }
            HashBody::Compacted if checker.answer_to(from, !request_id).is_some() => {
                startup_check.on_invited(from, !request_id);
            }
            HashBody::Compacted => {
                startup_check.on_response(from, request_id, None);
                checker.on_response(from, request_id, None);
            }
            HashBody::Unverified => {
                verification.on_peer_unverified(from, request_id);
                startup_check.on_response(from, request_id, None);
                checker.on_response(from, request_id, None);
            }
        }
    }

    /// Handles the outcome of the verification's read index request.
    pub(super) fn on_read(&mut self, has_succeeded: bool) {
        self.verification.on_read(has_succeeded);
    }

    /// Handles the outcome of the startup check's read index request.
    pub(super) fn on_startup_read(&mut self, has_succeeded: bool) {
        self.startup_check.on_read(has_succeeded);
    }

    pub(super) fn poll_notice(&mut self) -> Option<Notice> {
        self.startup_check.poll_notice()
    }

    /// Queues the hashes of the compactions that `store` has just published.
    pub(super) fn on_published(&mut self, store: &mut WritableStore) {
        for (previous, revision) in store.take_compactions() {
            self.hasher.on_compaction(previous, revision);
        }
    }

    /// Lets the hashes continue after a load has completed.
    pub(super) fn on_loaded(&mut self) {
        self.hasher.on_loaded();
        self.checker.on_loaded();
    }

    /// Returns the next read of the scrub, if one is queued.
    pub(super) fn poll_disk(&mut self) -> Option<(Token, Op)> {
        self.scrubber.poll_disk()
    }

    /// Verifies the result of the read from [`Integrity::poll_disk`].
    pub(super) fn on_disk(&mut self, outcome: Outcome, store: &WritableStore) -> Result<(), Fatal> {
        self.scrubber.on_disk(outcome, store)
    }

    /// Reports to `scheduler` which of the hashes could continue.
    pub(super) fn report_backlog(&self, scheduler: &mut Scheduler) {
        scheduler.set_backlog(Task::CompactionHash, self.hasher.has_work());
        self.checker.report_backlog(scheduler);
    }

    /// Returns whether another iteration has something to do that needs neither input nor a grant.
    pub(super) fn has_work(&self) -> bool {
        self.verification.has_work() || self.startup_check.has_work()
    }

    /// Returns whether a hash that may hold up reclaim is pending and does not wait for the disk.
    #[inline]
    pub(super) fn is_hashing(&self) -> bool {
        self.hasher.is_hashing() || self.checker.has_work()
    }

    /// Returns when the next read of a running scrub is due.
    pub(super) fn next_timeout(&self, now: Instant) -> Option<Instant> {
        self.scrubber.next_timeout(now)
    }
}

/// Proposes the CORRUPT alarm for `member`, unless it is already active.
fn raise_alarm(now: Instant, member: MemberId, shared: &SharedState, writes: &mut Writes) {
    let is_active = shared.store.alarms().any(|alarm| alarm == (member, AlarmKind::Corrupt));
    if !is_active && !shared.is_stopping {
        let alarm = Alarm { action: AlarmAction::Activate, member, kind: AlarmKind::Corrupt };
        // If the alarm is not admitted, the next check finds the corruption again.
        writes.admit_internal(now, InternalCall::Detached, &Write::Alarm(alarm), shared);
    }
}

/// The driver's access to [`Integrity`], from [`Replica::integrity_mut`](super::Replica::integrity_mut).
pub struct IntegrityHandle<'a> {
    pub(super) integrity: &'a mut Integrity,
    pub(super) shared: &'a mut SharedState,
}

impl IntegrityHandle<'_> {
    /// Returns whether the hash of the compaction at `revision` is still being computed. If so, `call`
    /// receives [`Event::Resume`](super::Event::Resume) when it is ready.
    pub fn wait_for_hash(&mut self, revision: i64, call: CallId) -> bool {
        let is_pending = self.integrity.hasher.wait_for(Revision(revision), call.into());
        self.shared.needs_iteration |= is_pending;
        is_pending
    }

    /// Compares this member's data with that of its peers as soon as it has caught up with a leader, and so has applied
    /// its WAL. Otherwise that happens only after it has begun to serve.
    ///
    /// The replica fails with [`Fatal::Outvoted`] if a majority of the voters agrees on other data. `call` receives
    /// [`Event::Failed`](super::Event::Failed) if a voter differs and there is no majority. Otherwise it receives
    /// [`Event::Resume`](super::Event::Resume), even if no peer could provide a comparable hash.
    pub fn begin_initial_check(&mut self, call: CallId) {
        self.integrity.startup_check.wait(call.into());
    }
}

#[cfg(test)]
mod tests;
