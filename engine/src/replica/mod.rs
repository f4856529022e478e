//! One cluster member as a state machine that performs no I/O and reads no clock.
//!
//! A [`Replica`] connects Raft, the write-ahead log (WAL) and the MVCC store. Its inputs are client requests,
//! peer messages, disk completions and the current time. Its outputs are disk work, peer messages and events
//! for clients. The *driver* is the event loop that feeds it: the server's replica thread, or the simulator.
//! After any input the driver calls [`Replica::advance`], and then drains [`Replica::poll_work`],
//! [`Replica::poll_message`] and [`Replica::poll_event`].
//!
//! The store consists of the *index*, a B+tree of keys and metadata tables, and the *history*, the
//! append-only files that hold every version of every key. A *checkpoint* makes the index durable, so that
//! older WAL entries are no longer needed.
//!
//! # The path of a write
//!
//! 1. [`Replica::propose`] admits the request and encodes it, once, into the current batch.
//! 2. [`Replica::advance`] proposes the batch to Raft. The entries that Raft appends go to the WAL and to the
//!    peers in parallel.
//! 3. [`Replica::poll_work`] hands WAL blocks to the driver, and [`Replica::on_disk`] reports their
//!    completion. A block is durable only when its own write has completed, and only then does Raft count it.
//! 4. Committed entries are applied in order, within a budget per iteration. The resulting version is then
//!    published.
//! 5. [`Replica::poll_event`] returns the responses after that publication, never before. A client that has
//!    seen a response therefore sees its effect in any later read, on any connection.
//!
//! A linearizable read obtains a read index from Raft and runs once that index is published; see
//! [`Replica::read_index`].
//!
//! # Structure
//!
//! `Replica` owns a set of components and decides the order in which they run. Each component keeps its state
//! private, takes its inputs as arguments, and returns what the replica should do next. Components never call
//! the replica.
//!
//! | module | responsibility |
//! |---|---|
//! | this module | the order of steps in an iteration and on a timer tick |
//! | `io` | routing of disk work, completions, peer messages and events to and from the components |
//! | `propose`, `apply`, `read_index` | the paths of writes and reads |
//! | `api` | public methods that only delegate to a component |
//! | `log` | translation of Raft's appends into WAL records |
//! | `catch_up` | reading and keeping of the WAL for lagging followers |
//! | `cache_miss` | loading of data that is not in memory, and the calls that wait for it |
//! | `cluster` | membership changes, peer liveness and leadership |
//! | [`handshake`] | the checks of a peer's founding and version |
//! | `lease` | lease expiry, and forwarding of lease requests to the leader |
//! | `snapshot` | sending and receiving of Raft snapshots |
//! | `repair` | requests for the snapshot that replaces a damaged index or history |
//! | [`markers`] | small files that record the founding, and the progress of an import or a repair |
//! | [`maintenance`] | checkpoints, reclaim, hashes, disk space and memory trimming |
//! | [`view`] | read access for frontend threads |
//! | [`open`], [`force_new_cluster`] | startup and disaster recovery |
//!
//! # Errors
//!
//! Every [`Fatal`] error must end the process. A WAL that has failed once is never written again, and no
//! response is ever built from corrupt data. If [`Fatal::is_damage`] is true, the
//! driver calls [`crate::quarantine::begin`] and reopens the replica with [`open::open_or_repair`] instead.

mod api;
mod apply;
mod cache_miss;
mod catch_up;
mod cluster;
mod config;
mod event;
pub mod force_new_cluster;
pub mod handshake;
mod io;
mod lease;
mod log;
pub mod maintenance;
pub mod markers;
pub mod message;
pub mod open;
mod pending;
mod propose;
mod read_index;
mod repair;
mod snapshot;
mod tokens;
pub mod view;
pub mod write_timings;
mod write_tracer;

use std::time::Instant;

use raft::Raft;

use crate::auth::tokens::Tokens;
use crate::error::ApiError;
use crate::mvcc::store::Store;
use crate::pager;
use crate::request::AlarmKind;
use crate::sched::{Scheduler, Task, Wakeup};
use crate::seeded;
use crate::types::Revision;
use apply::ApplyQueue;
use cache_miss::CacheLoader;
use catch_up::{WalReader, WalRetention};
use cluster::Cluster;
use cluster::disk_stall::DiskStatus;
use event::EventQueue;
use lease::expiry::LeaseExpiry;
use lease::forward::LeaseForwarder;
use log::RaftLog;
use maintenance::Maintenance;
use maintenance::checkpoint::{CheckpointStatus, WriteTotals};
use maintenance::corruption_check::CheckOutcome;
use maintenance::reclaim::{self, ReclaimInput};
use markers::{MarkedState, Markers};
use message::Outbox;
use propose::Proposals;
use read_index::Reads;
use repair::Repair;
use snapshot::receive::SnapshotReceiver;
use snapshot::send::SnapshotSender;
use view::ViewPublisher;

pub use crate::auth::tokens::TokenLookup;
pub use crate::caller::{CallId, Caller, InternalCall};
pub use apply::AppliedCommand;
pub use catch_up::CatchUpStats;
pub use cluster::recovery::{NoOtherVoter, Notice};
pub use config::Config;
pub use event::{Event, Fatal, Work};
pub use maintenance::checkpoint::{CheckpointJob, Urgency};
pub use maintenance::scrub::ScrubStatus;
pub use read_index::ReadStart;
pub use snapshot::transfers::{Direction, EndedTransfer, TransferProgress};

/// Maximum bytes of committed entries to take from Raft in one batch.
const APPLY_BYTES_MAX: u64 = 16 << 20;

/// The store with write access to the index pages, which only the replica has.
pub(crate) type WritableStore = Store<pager::Writer>;

/// The state machine of one cluster member. [`open::open`] creates it from a data directory.
///
/// The [module documentation](self) describes how to drive it.
pub struct Replica {
    config: Config,
    raft: Raft,
    log: RaftLog,
    wal_reader: WalReader,
    wal_retention: WalRetention,
    store: WritableStore,
    loader: CacheLoader,
    proposals: Proposals,
    applies: ApplyQueue,
    reads: Reads,
    cluster: Cluster,
    leases: LeaseExpiry,
    lease_forwarder: LeaseForwarder,
    snapshot_sender: SnapshotSender,
    snapshot_receiver: SnapshotReceiver,
    repair: Repair,
    markers: Markers,
    maintenance: Maintenance,
    scheduler: Scheduler,
    views: ViewPublisher,
    tokens: Tokens,
    events: EventQueue,
    outbox: Outbox,
    /// The time of the next Raft tick. Inputs that carry no time use it as an estimate of the current time.
    next_tick: Instant,
    /// Whether [`Replica::stop`] has been called.
    stopping: bool,
}

impl Replica {
    /// Runs one iteration, in which each component does a bounded amount of the work that it has ready.
    ///
    /// This begins an iteration of the [`Scheduler`]. The driver calls it after any input, and again at
    /// [`Replica::next_wakeup`].
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data is corrupt or a committed entry cannot be decoded.
    pub fn advance(&mut self, now: Instant) -> Result<(), Fatal> {
        self.scheduler.begin(now, self.pending_writes());
        self.debug_check();
        if self.snapshot_receiver.is_installing() {
            // The store is about to be replaced. Only the WAL and the peers matter until the replica is
            // reopened.
            self.drain_raft();
            self.track_leadership(now);
            return self.advance_snapshots(now);
        }
        if self.is_quarantined() {
            // There is no store until the snapshot arrives, so only the WAL and the peers matter.
            self.drain_raft();
            self.track_leadership(now);
            self.repair.request_snapshot(now, &self.raft, &mut self.outbox);
            if self.stopping && !self.maintenance.checkpointer.is_finished() {
                self.log.append_stop();
                self.maintenance.checkpointer.finish();
            }
            return self.advance_snapshots(now);
        }
        self.advance_reclaim(now)?;
        if self.applies.is_fully_published()
            && self.maintenance.trimmer.is_due(now)
            && self.scheduler.try_run(Task::Trim)
        {
            let is_idle = self.applies.is_idle(now);
            self.maintenance.trimmer.run(now, is_idle, &mut self.store, &mut self.views);
        }
        self.serve_view_requests(now)?;
        // Leadership may have been lost or gained. That must be known before the member proposes anything as
        // leader.
        self.track_leadership(now);
        self.proposals.record_durable(now, self.log.durable());
        self.propose_lease_writes(now);
        self.propose_batch(now);
        self.apply(now)?;
        self.propose_conf_changes(now);
        let Replica { maintenance, scheduler, store, loader, events, .. } = self;
        maintenance.hasher.advance(scheduler, store, loader, events)?;
        maintenance.scrubber.poll(now, scheduler, store, !maintenance.checkpointer.is_idle());
        self.advance_corruption_check(now)?;
        self.advance_verification(now)?;
        self.advance_checkpoint(now)?;
        // Applying may have given Raft more to write, and may have reached the index that a read waits for.
        self.drain_raft();
        self.reads.release(self.applies.published().index, &mut self.events);
        self.track_leadership(now);
        self.update_views();
        self.scheduler.set_pending_writes(self.pending_writes());
        self.scheduler.set_backlog(Task::Apply, self.can_apply());
        self.maintenance.report_backlog(&mut self.scheduler, self.applies.is_fully_published());
        self.advance_snapshots(now)
    }

    /// Checks the invariants that hold between two iterations. It does nothing in a release build.
    fn debug_check(&self) {
        if !cfg!(debug_assertions) {
            return;
        }
        let (committed, last) = (self.raft.commit_index(), self.raft.last_index());
        debug_assert!(committed <= last, "entry {committed} is committed, but the log ends at {last}");
        let (durable, submitted) = (self.log.durable(), self.log.position());
        debug_assert!(durable <= submitted, "WAL position {durable} is durable, but the last is {submitted}");
        let (published, applied) = (self.store.published_revision(), self.store.applied_revision());
        debug_assert!(published <= applied, "revision {published} is published, but {applied} is applied");
        debug_assert!(
            !self.needs_reopen() || self.is_installing_snapshot(),
            "a snapshot is committed that Raft has not accepted, at entry {last}"
        );
        debug_assert!(
            self.stopping || !self.maintenance.checkpointer.is_finished(),
            "the last checkpoint is complete at revision {published}, but the member is not stopping"
        );
        self.applies.debug_check(&self.raft);
        self.proposals.debug_check();
        self.reads.debug_check();
        self.cluster.conf_changes.debug_check();
        self.lease_forwarder.debug_check();
        self.snapshot_sender.debug_check();
        self.snapshot_receiver.debug_check();
    }

    /// Returns the scheduler of the replica thread's event loop.
    pub fn scheduler(&mut self) -> &mut Scheduler {
        &mut self.scheduler
    }

    /// Returns the number of writes that wait to be committed or applied, including those of other members.
    fn pending_writes(&self) -> usize {
        let unapplied = self.raft.last_index().0.saturating_sub(self.applies.published().index);
        self.proposals.pending_count().max(unapplied as usize)
    }

    /// Returns when the driver must run the next iteration if no input arrives, apart from the timers of
    /// [`Replica::handle_timeout`].
    ///
    /// That is at once when a budget ran out, when leases are due to be revoked, or when a request that was
    /// served after the outputs were drained has started a load or produced an event.
    pub fn next_wakeup(&self) -> Wakeup {
        let scheduled = self.scheduler.next_wakeup().or_now(!self.events.is_empty());
        if self.snapshot_receiver.is_installing() || self.is_quarantined() {
            return scheduled;
        }
        let Maintenance { reclaim, throttle, .. } = &self.maintenance;
        scheduled.min(reclaim.next_wakeup()).min(throttle.next_wakeup()).or_now(
            (!self.stopping && self.leases.has_writes_due())
                || self.leases.lessor().is_promoting()
                || self.lease_forwarder.has_work()
                || self.maintenance.verification.has_work()
                || self.can_apply()
                || self.loader.has_work(&self.store),
        )
    }

    /// Returns whether [`Replica::next_wakeup`] is at once. A driver that uses only this method also makes
    /// progress, because [`Replica::handle_timeout`] covers the later wakeups, although less precisely.
    pub fn has_more_work(&self) -> bool {
        self.next_wakeup() == Wakeup::Now
    }

    /// Runs the timers that are due at `now`, including Raft's ticks, and returns when to call again.
    pub fn handle_timeout(&mut self, now: Instant) -> Instant {
        if now >= self.next_tick + self.config.heartbeat {
            self.cluster.leader.on_late_tick(&self.raft);
        }
        while self.next_tick <= now {
            self.next_tick += self.config.heartbeat;
            self.raft.tick();
        }
        self.cluster.recovery.on_tick(now, &self.raft);
        if self.raft.leader().is_some() {
            self.log.wal_mut().release_cut_segments();
        }
        self.update_markers(now);
        self.expire_proposals(now);
        self.cluster.local_member.probe_membership(now, &self.raft, &mut self.outbox);
        self.reads.retry(now, self.config.retry_interval(), &mut self.raft);
        self.reads.expire(now, &mut self.events);
        self.check_disk_stall(now);
        self.handle_disk_full(now);
        self.clear_no_space_alarms(now);
        self.trim_log(now);
        let lease_timer = self.leases.handle_timeout(now, &mut self.events);
        let wal_timer = self.log.wal_mut().poll_timer(now);
        let wakeup = if let Wakeup::At(at) = self.next_wakeup() { Some(at.max(now)) } else { None };
        let timers = [wal_timer, wakeup, self.maintenance.scrubber.next_timeout(now), Some(lease_timer)];
        timers.into_iter().flatten().fold(self.next_tick, Instant::min)
    }

    /// Begins a graceful shutdown.
    ///
    /// New writes are rejected. Once every pending write has its response, the replica writes a last
    /// checkpoint and a last WAL block. The driver keeps running it until [`Replica::is_stopped`] returns
    /// true.
    pub fn stop(&mut self) {
        self.stopping = true;
    }

    /// Returns whether a graceful shutdown is complete: all state is durable and no I/O is in flight.
    pub fn is_stopped(&self) -> bool {
        self.maintenance.checkpointer.is_finished()
            && self.log.wal().is_idle()
            && self.store.history().is_idle()
            && self.markers.may_stop()
    }

    /// Moves Raft's appends to the WAL, its confirmed read indexes to the reads, and its committed entries to
    /// the apply queue.
    fn drain_raft(&mut self) {
        if self.raft.has_unknown_loss() {
            self.log.record_unknown_loss();
            self.maintenance.verification.require();
        }
        while let Some(append) = self.raft.poll_append() {
            if append.snapshot.is_some() {
                self.snapshot_receiver.on_wal_mark(append.position);
            }
            if self.raft.is_leader() {
                self.leases.on_appended(&append.entries);
            }
            if let Some(tracer) = &mut self.proposals.tracer {
                tracer.on_appended(&append.entries, append.position);
            }
            self.log.append(append, self.cluster.active_conf.index(), &mut self.raft);
        }
        // Accepting a snapshot also ends Raft's recovery, but that counts only once the snapshot is
        // installed. A quarantined member may also have lost its configuration, which the snapshot restores.
        if !self.raft.is_recovering() && !self.snapshot_receiver.is_installing() && !self.is_quarantined() {
            self.log.finish_recovery();
        }
        while let Some(state) = self.raft.poll_read() {
            self.reads.confirm(state);
        }
        self.queue_committed();
    }

    fn update_markers(&mut self, now: Instant) {
        let state = MarkedState {
            founding: self.founding(),
            is_import_unverified: self.is_unverified(),
            is_repair_unverified: self.maintenance.verification.is_pending_after_repair(),
            // Accepting a snapshot ends Raft's recovery before the snapshot is installed.
            is_recovering: self.log.wal().recovery_target().is_some(),
            is_quarantined: self.is_quarantined(),
        };
        self.markers.update(now, state);
    }

    fn queue_committed(&mut self) {
        while let Some(entries) = self.raft.poll_committed(APPLY_BYTES_MAX) {
            if let Some(tracer) = &mut self.proposals.tracer {
                tracer.on_committed(&entries);
            }
            self.applies.extend(entries);
        }
    }

    /// Returns whether this member is the leader and has published an entry of its own term, and therefore
    /// every entry that earlier leaders committed.
    fn is_caught_up_leader(&self) -> bool {
        self.raft.is_leader() && self.applies.published().term == self.raft.term().0 && !self.is_quarantined()
    }

    /// Brings the reads, leases and leader transfers up to date with Raft's current leader.
    fn track_leadership(&mut self, now: Instant) {
        if self.cluster.leader.observe(now, self.raft.term(), self.raft.leader()) {
            self.reads.restart_uncommitted(now, &mut self.raft);
            if self.raft.leader().is_some() {
                self.reads.on_new_leader(now, &mut self.raft, &mut self.events);
                self.lease_forwarder.on_new_leader();
            }
        }
        self.leases.on_published(self.applies.published().index);
        // Only a caught-up leader knows every lease, so only it may let leases expire.
        let mut may_expire = self.is_caught_up_leader();
        let is_expiring = self.leases.lessor().is_primary();
        seeded!(ExpireWithoutLeadership, may_expire |= is_expiring);
        match (may_expire, is_expiring) {
            (true, false) => self.leases.promote(now, &mut self.events),
            (false, true) => self.leases.demote(&mut self.proposals, &mut self.events),
            _ => self.leases.advance_promotion(now),
        }
        self.cluster.leader_transfers.poll(now, &self.raft, &mut self.events);
        for caller in self.lease_forwarder.take_ready() {
            let authority = self.lease_authority(now);
            let Replica { lease_forwarder, leases, outbox, events, .. } = self;
            let check = lease_forwarder.resume(now, caller, authority, leases, outbox, events);
            self.confirm_leadership(now, check);
        }
        self.lease_forwarder.send_requests(now, self.raft.leader(), &mut self.outbox, &mut self.events);
    }

    /// Sends the member's status to the read views. This runs before the driver sends any of the iteration's
    /// peer messages, so that views stop serving linearizable reads locally before this member's vote can
    /// leave.
    fn update_views(&mut self) {
        if self.views.is_empty() {
            return;
        }
        self.views.set_status(self.status());
        // If the only voter is a caught-up leader, no other member can have committed anything.
        let mut is_sole_voter = self.raft.is_sole_voter();
        seeded!(LocalReadWithOtherVoters, is_sole_voter = true);
        let is_linearizable = self.is_caught_up_leader() && is_sole_voter;
        self.views.set_local_reads_linearizable(is_linearizable && !self.is_removed());
    }

    /// Continues the Raft snapshots that this member is sending or receiving.
    fn advance_snapshots(&mut self, now: Instant) -> Result<(), Fatal> {
        let (published, conf_index) = (self.applies.published(), self.cluster.active_conf.index());
        // A snapshot carries the active configuration, so the published state must include that change.
        let may_begin = self.applies.is_fully_published()
            && conf_index <= published.index
            && !self.snapshot_receiver.is_installing()
            && !self.is_quarantined();
        self.snapshot_sender.set_store_unverified(self.maintenance.verification.is_pending_after_repair());
        let Replica { snapshot_sender, scheduler, raft, store, loader, outbox, .. } = self;
        snapshot_sender.collect_requests(raft);
        if may_begin {
            snapshot_sender.begin_transfers(now, (published, conf_index), raft, store, loader, outbox)?;
        }
        snapshot_sender.send_chunks(now, scheduler, raft, store, loader, outbox)?;

        let complete = self.snapshot_receiver.poll_complete(raft, self.log.durable(), conf_index);
        if let Some(snapshot) = complete {
            // If Raft accepts the snapshot, it logs the snapshot's configuration together with this index.
            self.cluster.active_conf.set_index(snapshot.conf_index);
            let _ = self.raft.step(snapshot.message);
            self.drain_raft();
            if self.raft.has_accepted_snapshot_within_log() {
                self.snapshot_receiver.on_wal_mark(self.log.position());
            }
            if !self.snapshot_receiver.on_offered_to_raft(&mut self.outbox) {
                self.cluster.active_conf.set_index(conf_index);
            }
        }
        Ok(())
    }

    /// Returns the highest revision to which reclaim may raise its watermark without affecting a reader.
    fn reclaim_limit(&self) -> Revision {
        let compacted = self.store.published_state().compacted;
        let mut oldest_pin = self.maintenance.reclaim.oldest_pin();
        seeded!(IgnorePins, oldest_pin = None);
        let mut oldest_view = self.views.watermark();
        seeded!(IgnoreReadViews, oldest_view = None);
        let limits = [
            oldest_pin,
            self.snapshot_sender.oldest_revision(),
            self.maintenance.corruption_checker.oldest_revision(),
            oldest_view,
            Some(self.hashed_up_to()),
        ];
        limits.into_iter().flatten().fold(compacted, Revision::min)
    }

    /// Runs one slice of reclaim, if its rate limit and the state of the store allow it.
    fn advance_reclaim(&mut self, now: Instant) -> Result<(), Fatal> {
        if self.needs_oldest_pin() && self.store.has_alarm(AlarmKind::NoSpace) {
            self.expedite_reclaim(self.store.published_state().compacted);
        }
        // The driver cannot pin the revisions of a response that it has not taken yet. A read that is about
        // to resume needs no such care, because it either holds a pin or starts again. Waiting for those too
        // would starve reclaim, since nearly every iteration has one while cold data is being read.
        let has_responses = self.events.iter().any(|event| matches!(event, Event::Applied { .. }));
        let is_quiescent = !has_responses && self.applies.is_fully_published();
        let input = ReclaimInput {
            stopping: self.stopping,
            limit: is_quiescent.then(|| self.reclaim_limit()),
            is_history_behind: self.is_history_behind(),
            is_idle: self.applies.is_idle(now),
            is_half_full: self.maintenance.quota.is_reached(2 * self.db_size())
                || self.store.has_alarm(AlarmKind::NoSpace),
            is_nearly_full: self.maintenance.quota.is_reached(self.db_size() / 7 * 8),
            reserve: &self.maintenance.reserve,
        };
        let (store, loader, views) = (&mut self.store, &mut self.loader, &mut self.views);
        let should_publish =
            self.maintenance.reclaim.poll(now, input, &mut self.scheduler, store, loader, views)?;
        if should_publish && self.publish_version()? {
            self.maintenance.reclaim.on_published(&self.store);
        }
        Ok(())
    }

    /// Continues the hashes that peers have requested and this member's own corruption check.
    fn advance_corruption_check(&mut self, now: Instant) -> Result<(), Fatal> {
        let Maintenance { corruption_checker, hasher, verification, .. } = &mut self.maintenance;
        corruption_checker.advance_hash(
            &mut self.scheduler,
            &mut self.store,
            &mut self.loader,
            &mut self.outbox,
        )?;
        // The verification of the store uses the one local hash that can be computed at a time.
        let (is_leader, liveness) =
            (self.raft.is_leader() && verification.is_verified(), &self.cluster.liveness);
        match corruption_checker.poll(now, is_leader, &self.store, hasher, liveness, &mut self.outbox) {
            None => {}
            Some(CheckOutcome::InitialCheckPassed(call)) => self.events.push_back(Event::Resume { call }),
            Some(CheckOutcome::InitialCheckFailed(call)) => {
                self.events.push_back(Event::Failed { call, error: ApiError::Corrupt });
            }
            Some(CheckOutcome::Corrupt(members)) => {
                members.into_iter().for_each(|member| self.raise_corrupt_alarm(now, member));
            }
        }
        Ok(())
    }

    fn write_totals(&self) -> WriteTotals {
        WriteTotals {
            entries: self.applies.published().index,
            wal_bytes: self.log.appended_bytes(),
            put_bytes: self.store.put_bytes(),
            dirty_bytes: self.store.pages().dirty_bytes(),
        }
    }

    /// Begins a checkpoint if one is due, and lets a begun one run once the WAL and the history are durable.
    fn advance_checkpoint(&mut self, now: Instant) -> Result<(), Fatal> {
        let may_begin = self.maintenance.checkpointer.is_idle() && self.store.history().is_stable();
        if may_begin && self.applies.is_fully_published() {
            let is_reclaim_done = !self.stopping && self.store.reclaim_state().is_done(self.reclaim_limit());
            let status = CheckpointStatus {
                published: self.applies.published(),
                totals: self.write_totals(),
                wal_file_bytes: self.log.wal().retained_bytes(),
                is_idle: self.applies.is_idle(now),
                is_drained: self.stopping && self.pending_proposals() == 0 && !self.applies.has_work(),
                frees_space: reclaim::needs_checkpoint(
                    is_reclaim_done,
                    &self.maintenance.reserve,
                    &self.store,
                ),
                has_new_hash_parts: is_reclaim_done
                    && self.store.reclaim_state().has_parts_to_save(self.store.history()),
            };
            let checkpointer = &mut self.maintenance.checkpointer;
            if checkpointer.is_due(&status) {
                let begun =
                    checkpointer.begin(&status, self.log.position(), &mut self.store, &mut self.views);
                if let Err(miss) = begun {
                    // The next iteration tries again.
                    self.loader.request_load(&mut self.store, &miss)?;
                }
            } else if status.is_drained {
                self.log.append_stop();
                checkpointer.finish();
            }
        }
        self.maintenance.checkpointer.check_durability(self.log.durable(), &self.store);
        Ok(())
    }

    /// Compacts the Raft log and frees WAL segments, except for what followers and snapshot transfers need.
    fn trim_log(&mut self, now: Instant) {
        let is_space_scarce = self.maintenance.reserve.is_space_scarce() || self.is_disk_full();
        let Replica { wal_retention, snapshot_sender, raft, cluster, log, .. } = self;
        let needed = [
            snapshot_sender.retain_log_after(now, |member| raft.matched(member)),
            wal_retention.needed_by_followers(now, raft, &cluster.liveness),
        ];
        wal_retention.apply(needed, is_space_scarce, raft, log.wal_mut());
    }

    /// Transfers leadership if this member's disk is holding up the cluster.
    fn check_disk_stall(&mut self, now: Instant) {
        let disk = DiskStatus {
            full_since: self.maintenance.disk_space.full_since(),
            has_no_space_alarm: self.has_own_no_space_alarm(),
            unwritten_history_bytes: self.store.history().unwritten_bytes(),
        };
        let Cluster { disk_stall, liveness, .. } = &mut self.cluster;
        if let Some(transferee) = disk_stall.poll(now, &self.raft, &disk, liveness) {
            // This cannot fail: the monitor names only voters, and only while this member is the leader.
            let _ = self.raft.transfer(transferee);
        }
    }

    /// Raises the NOSPACE alarm if necessary, manages the reserve file, and retries the writes that found the
    /// disk full.
    fn handle_disk_full(&mut self, now: Instant) {
        let is_blocked = self.log.wal().needs_space()
            || self.store.history().is_full()
            || self.maintenance.checkpointer.needs_space();
        let (liveness, leader_since) = (&self.cluster.liveness, self.cluster.disk_stall.leader_since());
        let monitor = &mut self.maintenance.disk_space;
        if monitor.poll(now, is_blocked, &self.raft, leader_since, liveness, &mut self.outbox) {
            self.raise_no_space_alarm(now);
        }
        if is_blocked {
            if self.maintenance.reserve.release(now) {
                self.log.wal_mut().retry_space();
                self.store.history_mut().retry_writes();
                self.maintenance.checkpointer.retry_space();
            }
        } else if !self.is_disk_full() && !self.stopping && !self.store.has_alarm(AlarmKind::NoSpace) {
            self.maintenance.reserve.restore(now);
        }
    }
}

#[cfg(test)]
mod tests {
    pub mod fixtures;
}
