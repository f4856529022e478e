//! The state that all parts of a replica work on, and the [`Mode`] that follows from it.
//!
//! [`SharedState`] is the path of the data: Raft, the WAL, the store, and the queues between them and to the
//! driver. It holds no policy. The rules are in the parts, which borrow it for one call.

use std::time::Instant;

use raft::Raft;
use storage::sched::Scheduler;
use storage::seeded;
use storage::wal::EntryId;

use super::apply::ApplyQueue;
use super::cache_miss::CacheLoader;
use super::event::EventQueue;
use super::log::RaftLog;
use super::markers::Markers;
use super::message::Outbox;
use super::read_index::{ReadStart, Reads};
use super::snapshot::receive::SnapshotReceiver;
use super::view::{MemberStatus, StartupPhase, ViewPublisher};
use super::{Caller, Config, Event, Fatal, WritableStore};
use crate::error::ApiError;

/// The state of a replica's store, which determines the steps of an iteration.
///
/// A replica leaves [`Mode::Serving`] or [`Mode::Quarantined`] only for [`Mode::Installing`]. All other changes of
/// the mode happen when the driver opens the data directory again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The member applies committed entries to its store.
    Serving,
    /// The index and the history are [quarantined](crate::quarantine). The store is empty, and the driver must
    /// not serve anything from it. The member votes, stores entries, and asks the leader for a snapshot.
    Quarantined,
    /// Raft has accepted a snapshot that the store does not contain yet. The member applies nothing until it is
    /// reopened.
    Installing {
        /// Whether the snapshot replaces quarantined data, so that the store is still empty.
        is_repair: bool,
    },
}

impl Mode {
    /// Returns whether the store is only an empty stand-in for quarantined data.
    #[inline]
    pub fn is_quarantined(self) -> bool {
        matches!(self, Mode::Quarantined | Mode::Installing { is_repair: true })
    }

    /// Returns whether Raft has accepted a snapshot that the store does not contain yet.
    #[inline]
    pub fn is_installing(self) -> bool {
        matches!(self, Mode::Installing { .. })
    }
}

/// Raft, the WAL, the store, and the queues that connect them.
pub(super) struct SharedState {
    pub config: Config,
    pub raft: Raft,
    pub log: RaftLog,
    pub store: WritableStore,
    pub loader: CacheLoader,
    pub markers: Markers,
    pub applies: ApplyQueue,
    pub reads: Reads,
    pub snapshot_receiver: SnapshotReceiver,
    pub views: ViewPublisher,
    pub scheduler: Scheduler,
    pub events: EventQueue,
    pub outbox: Outbox,
    /// Whether something has happened that an earlier step of the iteration must act on, and that no queue shows. It
    /// causes one more iteration, which clears it.
    pub needs_iteration: bool,
    /// The time of the next Raft tick. Inputs that carry no time use it as an estimate of the current time.
    pub next_tick: Instant,
    /// Whether a graceful shutdown has begun.
    pub is_stopping: bool,
    /// Whether this member has been removed from the cluster. That is final, because member IDs are never reused.
    pub is_removed: bool,
    /// The phase that the driver has set. The replica only passes it on.
    pub startup: StartupPhase,
}

impl SharedState {
    /// Creates the state for a `store` that contains the entries up to `applied`, and a `log` that ends at
    /// `last_index`.
    #[expect(clippy::too_many_arguments, reason = "the caller restores each of these parts from the disk")]
    pub(super) fn new(
        config: Config,
        raft: Raft,
        log: RaftLog,
        store: WritableStore,
        loader: CacheLoader,
        markers: Markers,
        applied: EntryId,
        last_index: u64,
        now: Instant,
    ) -> SharedState {
        SharedState {
            raft,
            log,
            store,
            loader,
            markers,
            applies: ApplyQueue::new(applied, last_index, config.checkpoint_idle),
            reads: Reads::new(config.request_timeout),
            snapshot_receiver: SnapshotReceiver::new(&config),
            views: ViewPublisher::default(),
            scheduler: Scheduler::new(config.scheduling),
            events: EventQueue::new(),
            outbox: Outbox::new(config.member),
            needs_iteration: false,
            next_tick: now + config.heartbeat,
            is_stopping: false,
            is_removed: false,
            startup: StartupPhase::Serving,
            config,
        }
    }

    #[inline]
    pub(super) fn mode(&self) -> Mode {
        match (self.snapshot_receiver.is_installing(), self.raft.has_lost_state()) {
            (false, false) => Mode::Serving,
            (false, true) => Mode::Quarantined,
            (true, is_repair) => Mode::Installing { is_repair },
        }
    }

    /// Checks that this member takes requests that need the Raft log or a read index.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::Stopped`] if the member is removed, and [`ApiError::Repairing`] if it has no store.
    pub(super) fn check_takes_requests(&self) -> Result<(), ApiError> {
        if self.is_removed {
            return Err(ApiError::Stopped);
        }
        match self.mode() {
            Mode::Serving | Mode::Installing { is_repair: false } => Ok(()),
            Mode::Quarantined | Mode::Installing { is_repair: true } => Err(ApiError::Repairing),
        }
    }

    /// Returns whether this member is the leader and has published an entry of its own term, and therefore
    /// every entry that earlier leaders committed.
    pub(super) fn is_caught_up_leader(&self) -> bool {
        self.raft.is_leader()
            && self.applies.published().term == self.raft.term().0
            && !self.mode().is_quarantined()
    }

    /// Returns whether another member is a voter, and could therefore repair damage to this member's data.
    pub(super) fn has_other_voters(&self) -> bool {
        self.raft.conf_state().voters.iter().any(|voter| *voter != self.config.member)
    }

    /// Returns whether more history waits in memory to be written than the configuration allows.
    pub(super) fn exceeds_unwritten_limit(&self) -> bool {
        self.store.history().unwritten_bytes() > self.config.history_unwritten_max
    }

    /// Returns whether history writes lag so far behind the WAL that proposing and applying must pause,
    /// because unwritten history stays in memory.
    ///
    /// A full disk does not count as lagging. The NOSPACE alarm and the requests that free space must still
    /// get through.
    pub(super) fn is_history_behind(&self) -> bool {
        self.exceeds_unwritten_limit() && !self.store.history().is_full()
    }

    /// See [`Replica::has_leader_backlog`](super::Replica::has_leader_backlog).
    #[inline]
    pub(super) fn has_leader_backlog(&self) -> bool {
        self.raft.is_leader() && self.raft.pending_bytes() > self.config.leader_backlog_bytes_max()
    }

    /// See [`Replica::needs_backpressure`](super::Replica::needs_backpressure).
    pub(super) fn needs_backpressure(&self) -> bool {
        if self.raft.is_leader() {
            return self.is_history_behind() || (self.has_leader_backlog() && !self.log.wal().needs_space());
        }
        self.exceeds_unwritten_limit()
            || (self.raft.memory_bytes() > self.config.follower_log_bytes_max && !self.applies.is_empty())
    }

    /// Returns whether an entry is ready and the history can take what it writes. A small entry can write
    /// much history, for example a put that keeps the existing value. A command that has begun always
    /// continues.
    pub(super) fn can_apply(&self) -> bool {
        self.applies.has_work() && (self.applies.is_partly_applied() || !self.is_history_behind())
    }

    /// Returns whether to postpone publishing because WAL replay continues. There are no readers yet, and
    /// each publication would cause the same pages to be copied again.
    pub(super) fn defers_publishing(&self) -> bool {
        self.applies.is_within_replay_batch() && !self.is_history_behind()
    }

    /// Returns whether an event, a message that may be sent, or another output of Raft has not been taken.
    pub(super) fn has_output(&self) -> bool {
        let mut has_messages = self.outbox.has_messages(&self.raft)
            && !self.markers.is_closing_rollback(self.raft.has_participated());
        seeded!(SleepWithMessages, has_messages = false);
        has_messages || !self.events.is_empty() || self.raft.has_local_output()
    }

    /// Begins a linearizable read for `call`.
    pub(super) fn begin_read(&mut self, now: Instant, call: Caller) -> ReadStart {
        if let Err(error) = self.check_takes_requests() {
            self.events.push_back(Event::Failed { call, error });
            return ReadStart::Waiting;
        }
        self.reads.begin(now, call, &mut self.raft, self.applies.published().index)
    }

    /// Starts the read index requests and loads that the read views have queued.
    pub(super) fn serve_view_requests(&mut self, now: Instant) -> Result<(), Fatal> {
        for (call, miss) in self.views.take_requests() {
            if let Some(miss) = miss {
                let load = self.loader.request_view_load(&mut self.store, &miss)?;
                self.loader.resume_after(load, call, &mut self.events);
            } else if self.begin_read(now, call) == ReadStart::Ready {
                self.events.push_back(Event::Resume { call });
            }
        }
        Ok(())
    }

    /// Sends the member's `status` to the read views, and tells them whether their reads need a read index.
    pub(super) fn update_views(&mut self, status: MemberStatus) {
        self.views.set_status(status);
        // If the only voter is a caught-up leader, no other member can have committed anything.
        let mut is_sole_voter = self.raft.is_sole_voter();
        seeded!(LocalReadWithOtherVoters, is_sole_voter = true);
        self.views
            .set_local_reads_linearizable(self.is_caught_up_leader() && is_sole_voter && !self.is_removed);
    }

    /// Publishes the version of the store that is being built. Returns false if that hit a cache miss.
    pub(super) fn publish(&mut self) -> Result<bool, Fatal> {
        self.publish_after(|_| ())
    }

    /// Works like [`SharedState::publish`], and calls `prepare` when publishing can no longer fail but other
    /// threads cannot see the version yet.
    pub(super) fn publish_after(&mut self, prepare: impl FnOnce(&SharedState)) -> Result<bool, Fatal> {
        assert!(
            !self.applies.is_partly_applied(),
            "publishing in the middle of a command after {:?}",
            self.applies.published()
        );
        let previous = self.store.published_state();
        let (root, state) = match self.store.publish() {
            Ok(published) => published,
            Err(miss) => {
                self.applies.wait_for(&miss, &mut self.store, &mut self.loader)?;
                return Ok(false);
            }
        };
        assert!(state.revision >= previous.revision, "{state:?} is published after {previous:?}");
        prepare(self);
        if root.height > 0 {
            self.views.publish(&mut self.store, root, state, self.applies.applied().term);
        }
        Ok(true)
    }

    /// Checks the invariants that hold between two iterations.
    pub(super) fn check_invariants(&self) {
        let committed = self.raft.commit_index();
        let last = self.raft.last_index();
        assert!(committed <= last, "entry {committed} is committed, but the log ends at {last}");
        let durable = self.log.durable();
        let submitted = self.log.position();
        assert!(durable <= submitted, "WAL position {durable} is durable, but the last is {submitted}");
        let published = self.store.published_revision();
        let applied = self.store.applied_revision();
        assert!(published <= applied, "revision {published} is published, but {applied} is applied");
        assert!(
            !self.snapshot_receiver.is_committed() || self.mode().is_installing(),
            "a snapshot is committed that Raft has not accepted, at entry {last}"
        );
        self.applies.check_invariants(&self.raft);
        self.reads.check_invariants();
        self.snapshot_receiver.check_invariants();
    }
}
