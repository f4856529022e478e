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
//! 1. [`WritesHandle::propose`] admits the request and encodes it, once, into the current batch.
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
//! `Replica` itself only orders the steps of an iteration and applies entries (`iteration`), and routes inputs
//! and outputs (`io`). The rules are in eight *parts*, each a folder with private state:
//!
//! | part | rules | uses |
//! |---|---|---|
//! | `writes` | admission, batching, timeouts and lost proposals | |
//! | `peers` | the [`handshake`], liveness, and this member's registration | |
//! | `membership` | membership changes and leader transfers | `writes`, `peers` |
//! | `leases` | renewals and expiry | `writes` |
//! | `space` | the quota, full disks and the NOSPACE alarm | `writes`, `peers` |
//! | `health` | stuck members, shedding clients and giving up leadership | `writes`, `peers`, `space` |
//! | `integrity` | hashes, verification, the scrub and the CORRUPT alarm | `writes`, `peers` |
//! | `retention` | checkpoints, reclaim and the length of the log | `peers`, `space` |
//!
//! A part borrows the `SharedState`, and the parts that it uses, for one call. It never calls the replica. The
//! driver reads a part through a method such as [`Replica::leases`], and acts on it through a short-lived
//! *handle*, as in `replica.leases_mut().renew(now, id)`. openraft's handlers work in the same way.
//!
//! The other modules carry the data:
//!
//! | module | responsibility |
//! |---|---|
//! | `shared` | the state that all parts work on, and the [`Mode`] |
//! | `log`, `catch_up` | writing Raft's appends to the WAL, and reading them back for lagging followers |
//! | `apply`, `read_index` | the queues of committed entries and of linearizable reads |
//! | `condition` | the terms in which members describe their health |
//! | `cache_miss` | loading of data that is not in memory, and the calls that wait for it |
//! | `snapshot` | sending, receiving and requesting of Raft snapshots |
//! | `markers` | small files that record the founding, and the progress of an import or a repair |
//! | [`view`] | read access for frontend threads |
//! | [`open`], [`force_new_cluster`] | startup and disaster recovery |
//! | `passive` | following a log that etcd owns, before a switch |
//!
//! # Errors
//!
//! Every [`Fatal`] error must end the process. A WAL that has failed once is never written again, and no
//! response is ever built from corrupt data. If [`Fatal::is_damage`] is true, the
//! driver calls [`crate::quarantine::begin`] and reopens the replica with [`open::open_or_repair`] instead.

mod apply;
mod cache_miss;
mod catch_up;
mod condition;
mod config;
mod event;
pub mod force_new_cluster;
mod health;
mod integrity;
mod io;
mod iteration;
mod leases;
mod log;
mod markers;
mod membership;
pub mod message;
pub mod open;
mod passive;
mod peers;
mod read_index;
mod retention;
mod shared;
mod snapshot;
mod space;
mod stagger;
mod stats;
mod tokens;
pub mod view;
mod writes;

use std::time::Instant;

use raft::{MemberId, Raft};
use storage::pager;
use storage::sched::Scheduler;
use storage::seeded;
use storage::wal::EntryId;

use crate::auth::Auth;
use crate::auth::tokens::Tokens;
use crate::error::ApiError;
use crate::membership::ClusterMembers;
use crate::mvcc::CacheMiss;
use crate::mvcc::store::Store;
use crate::mvcc::view::View;
use catch_up::WalReader;
use peers::Peers;
use retention::Retention;
use shared::SharedState;
use snapshot::repair::Repair;
use snapshot::send::SnapshotSender;
use view::{MemberStatus, ReadView, StartupPhase};

pub(crate) use crate::auth::tokens::TokenLookup;
pub use crate::caller::{CallId, Caller, InternalCall};
pub use apply::{AppliedCommand, PartialWrite};
pub use catch_up::CatchUpStats;
pub use condition::{Condition, HealthReport, Majority, StuckCause};
pub use config::{Config, WallClock};
pub use event::{BEFORE_COMPACTION_ADVICE, Event, Fatal, Notice, RESTORE_ADVICE, Work, divergence_advice};
pub use health::{Health, HealthHandle, InstallProgress};
pub use integrity::corruption_check::CheckSchedule;
pub use integrity::scrub::ScrubStatus;
pub use integrity::{Integrity, IntegrityHandle};
pub use leases::{Confirmation, Leases, LeasesHandle};
pub use markers::mark_imported;
pub use membership::{Membership, MembershipHandle};
pub use passive::PassiveFollower;
pub use peers::dispute::dispute_advice;
pub use peers::recovery::NoOtherVoter;
pub use peers::{PeersHandle, PeersView, handshake};
pub use read_index::ReadStart;
pub use retention::RetentionHandle;
pub use retention::checkpoint::{CheckpointJob, Urgency};
pub use shared::Mode;
pub use snapshot::transfers::{Direction, EndedTransfer, TransferProgress};
pub use space::{Demand, Filler, QuotaCheck, Space, SpaceHandle, reserve_end_bytes};
pub use stats::ReplicaStats;
pub use writes::timings::WriteTimings;
pub use writes::{Writes, WritesHandle};

/// The store with write access to the index pages, which only the replica or an offline tool has.
pub type WritableStore = Store<pager::Writer>;

/// The state machine of one cluster member. [`open::open`] creates it from a data directory.
///
/// The [module documentation](self) describes how to drive it.
pub struct Replica {
    shared: SharedState,
    writes: Writes,
    peers: Peers,
    membership: Membership,
    leases: Leases,
    space: Space,
    health: Health,
    integrity: Integrity,
    retention: Retention,
    wal_reader: WalReader,
    snapshot_sender: SnapshotSender,
    repair: Repair,
    tokens: Tokens,
}

/// The parts.
impl Replica {
    /// Returns the writes that have no response yet.
    #[inline]
    pub fn writes(&self) -> &Writes {
        &self.writes
    }

    /// Returns the handle through which writes are admitted.
    #[inline]
    pub fn writes_mut(&mut self) -> WritesHandle<'_> {
        WritesHandle { writes: &mut self.writes, shared: &mut self.shared }
    }

    /// Returns what this member knows about its peers, and tells them in a handshake.
    #[inline]
    pub fn peers(&self) -> PeersView<'_> {
        PeersView { peers: &self.peers, shared: &self.shared }
    }

    /// Returns the handle through which the transport checks handshakes and reports on connections.
    #[inline]
    pub fn peers_mut(&mut self) -> PeersHandle<'_> {
        PeersHandle { peers: &mut self.peers, shared: &mut self.shared }
    }

    /// Returns the progress of the membership changes. [`Replica::members`] returns their result.
    #[inline]
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns the handle through which members are changed and leadership is transferred.
    #[inline]
    pub fn membership_mut(&mut self) -> MembershipHandle<'_> {
        let Replica { membership, writes, peers, shared, .. } = self;
        MembershipHandle { membership, writes, peers, shared }
    }

    /// Returns the leases and their expiry times.
    #[inline]
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// Returns the handle through which leases are renewed and queried.
    #[inline]
    pub fn leases_mut(&mut self) -> LeasesHandle<'_> {
        LeasesHandle { leases: &mut self.leases, shared: &mut self.shared }
    }

    /// Returns the state of the disk.
    #[inline]
    pub fn space(&self) -> &Space {
        &self.space
    }

    /// Returns the writes that this member refuses because they have been filling its store, largest growth first.
    pub fn fillers(&self) -> Vec<Filler<'_>> {
        self.space.fillers(&self.shared.store)
    }

    /// Returns the handle through which writes are checked against the quota.
    #[inline]
    pub fn space_mut(&mut self) -> SpaceHandle<'_> {
        SpaceHandle { space: &mut self.space, writes: &mut self.writes, shared: &self.shared }
    }

    /// Returns which members are stuck, and whether this one sheds its clients.
    #[inline]
    pub fn health(&self) -> &Health {
        &self.health
    }

    /// Returns the handle through which the transport reports the progress of large messages.
    #[inline]
    pub fn health_mut(&mut self) -> HealthHandle<'_> {
        HealthHandle { health: &mut self.health, shared: &mut self.shared }
    }

    /// Returns the hashes of the compactions, and whether the store is verified.
    #[inline]
    pub fn integrity(&self) -> &Integrity {
        &self.integrity
    }

    /// Returns the handle through which calls wait for a hash or a corruption check.
    #[inline]
    pub fn integrity_mut(&mut self) -> IntegrityHandle<'_> {
        IntegrityHandle { integrity: &mut self.integrity, shared: &mut self.shared }
    }

    /// Returns the handle through which readers hold back or expedite reclaim.
    #[inline]
    pub fn retention_mut(&mut self) -> RetentionHandle<'_> {
        RetentionHandle { retention: &mut self.retention, shared: &mut self.shared }
    }
}

/// The state of the member.
impl Replica {
    /// Returns the configuration with which the replica was opened.
    #[inline]
    pub fn config(&self) -> &Config {
        &self.shared.config
    }

    /// Returns the ID of this member.
    #[inline]
    pub fn member(&self) -> MemberId {
        self.shared.config.member
    }

    /// Returns this member's Raft state machine.
    #[inline]
    pub fn raft(&self) -> &Raft {
        &self.shared.raft
    }

    /// Returns the store, for example to read its counters.
    #[inline]
    pub fn store(&self) -> &Store<pager::Writer> {
        &self.shared.store
    }

    /// Returns the members of the cluster as of the last applied entry.
    #[inline]
    pub fn members(&self) -> &ClusterMembers {
        self.shared.store.members()
    }

    /// Returns the last entry whose effect is visible to readers.
    #[inline]
    pub fn published(&self) -> EntryId {
        self.shared.applies.published()
    }

    /// Returns what the replica can do with its store.
    #[inline]
    pub fn mode(&self) -> Mode {
        self.shared.mode()
    }

    /// Returns whether this member has been removed from the cluster.
    ///
    /// A removed member rejects client requests. It still responds to peers, which may need it in order to
    /// make progress. As in etcd, the driver allows one second for that and then exits.
    #[inline]
    pub fn is_removed(&self) -> bool {
        self.shared.is_removed
    }

    /// Sets [`MemberStatus::startup`]. The read views see the new phase when they are next pinned.
    pub fn set_startup_phase(&mut self, phase: StartupPhase) {
        self.shared.startup = phase;
        self.shared.views.set_status(self.status());
    }

    /// Returns the member's IDs, term, leader and role.
    #[inline]
    pub fn status(&self) -> MemberStatus {
        let SharedState { config, raft, .. } = &self.shared;
        let mut applied_term = self.published().term;
        seeded!(ReportCurrentTerm, applied_term = raft.term().0);
        // An initial member whose directory has been emptied cannot tell that it is not new.
        let is_unused = self.members().attributes().founding.is_none()
            && !self.integrity.is_verifying_import()
            && !raft.is_from_leader(raft.last_index());
        MemberStatus {
            cluster: config.cluster,
            member: config.member,
            applied_term,
            leader: raft.leader(),
            is_learner: self.members().get(config.member).is_some_and(|local| local.is_learner),
            is_repairing: self.mode().is_quarantined()
                || (self.integrity.is_verifying_repair() && !raft.is_recovering()),
            is_unverified: self.integrity.is_verifying_import(),
            lacks_data: raft.is_recovering() || self.members().is_empty() || is_unused,
            claimant: self.peers().claimant(),
            startup: self.shared.startup,
            is_auth_changing: self.is_auth_changing(),
            shedding: self.health.shedding(),
            is_cut_off_from_successor: self.health.is_cut_off_from_successor(),
            is_failing_over: self.health.is_peer_stuck() || self.raft().doubts_last_leader(),
            is_replaceable: self.health.is_replaceable(),
            urgent_compaction: self.retention.urgent_compaction(),
        }
    }

    /// Returns the counters and gauges of all parts.
    pub fn stats(&self) -> ReplicaStats {
        let SharedState { raft, log, store, reads, .. } = &self.shared;
        let (slow_reads, failed_reads) = reads.slow_and_failed();
        ReplicaStats {
            pending_proposals: self.writes.pending_count(),
            failed_proposals: self.writes.failed_count(),
            throttled_batches: self.writes.throttled_count(),
            slow_reads,
            failed_reads,
            late_heartbeats: self.peers.late_heartbeat_count(),
            rejected_terms: self.peers.rejected_term_count(),
            recovering_followers: self.peers.recovering_follower_count(),
            catch_up: self.wal_reader.stats(raft, log.wal()),
            scrub: self.integrity.scrub_status(store),
            read_bytes: store.history().read_bytes(),
        }
    }

    /// Returns the state of each snapshot transfer in progress.
    pub fn snapshot_transfers(&self, now: Instant) -> impl Iterator<Item = TransferProgress> {
        self.snapshot_sender.progress(now).chain(self.shared.snapshot_receiver.progress(now))
    }

    /// Returns how urgently the running checkpoint should be written.
    pub fn checkpoint_urgency(&self) -> Urgency {
        self.retention.checkpoint_urgency(&self.shared)
    }
}

/// Reads. [`view::ReadStore`] offers the same on every thread.
impl Replica {
    /// Returns a view of the published version of the store.
    pub fn view(&self) -> View<'_, pager::Writer> {
        self.shared.store.view()
    }

    /// Returns the published users and roles, and whether authentication is enabled.
    #[inline]
    pub fn auth(&self) -> &Auth {
        self.shared.store.published_auth()
    }

    /// Returns the bytes that the WAL can take before it has to wait for a file that is being created.
    #[inline]
    pub fn wal_headroom_bytes(&self) -> u64 {
        self.shared.log.wal().headroom_bytes()
    }

    /// Returns [`MemberStatus::is_auth_changing`].
    #[inline]
    pub fn is_auth_changing(&self) -> bool {
        self.writes.has_auth_change_after(self.published().index, self.auth().enabled)
    }

    /// Looks up the user that a simple auth token belongs to.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::InvalidAuthToken`] if the token is unknown, expired or invalidated.
    pub fn lookup_token(&self, now: Instant, text: &str) -> Result<TokenLookup, ApiError> {
        self.tokens.lookup(now, text, self.auth().revision)
    }

    /// Begins a linearizable read. If there is no leader, the read waits for one until the request timeout.
    pub fn read_index(&mut self, now: Instant, call: CallId) -> ReadStart {
        self.shared.begin_read(now, call.into())
    }

    /// Works like [`Replica::read_index`], for a call that must also work on a member that has no quorum or is stuck.
    /// Such a call goes on without a read index: at once if the member knows that it cannot get one, and otherwise
    /// after two seconds.
    pub fn read_index_if_possible(&mut self, now: Instant, call: CallId) -> ReadStart {
        let wait = self.health.optional_read_wait();
        // A member that has no leader may just have started, and be about to connect.
        let has_lost_quorum = self.raft().leader().is_some() && self.peers().lacks_quorum();
        if wait.is_zero() || has_lost_quorum || self.shared.check_takes_requests().is_err() {
            return ReadStart::Ready;
        }
        let start = self.read_index(now, call);
        if start == ReadStart::Waiting {
            self.shared.reads.make_optional(call.into(), now + wait);
        }
        start
    }

    /// Starts loading the page or record that a read missed. Emits [`Event::Resume`] for `call` when the read
    /// should be retried.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal::Corrupt`] if the data is corrupt.
    pub fn fetch(&mut self, miss: &CacheMiss, call: CallId) -> Result<(), Fatal> {
        let SharedState { loader, store, events, .. } = &mut self.shared;
        let load = loader.request_load(store, miss)?;
        loader.resume_after(load, call.into(), events);
        Ok(())
    }

    /// Returns the scheduler of the replica thread's event loop.
    #[inline]
    pub fn scheduler(&mut self) -> &mut Scheduler {
        &mut self.shared.scheduler
    }

    /// Creates a read view for a frontend thread. The view can be read at once.
    ///
    /// Returns `None` while applied entries are unpublished or publishing waits for a load. The driver should
    /// then try again after the next iteration.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal::Corrupt`] if publishing finds corrupt data.
    pub fn add_read_view(&mut self) -> Result<Option<ReadView>, Fatal> {
        if !self.shared.applies.is_fully_published() || !self.shared.publish()? {
            return Ok(None);
        }
        let status = self.status();
        let SharedState { views, store, config, .. } = &mut self.shared;
        let view = views.add(store.pages().reader(), self.tokens.clone(), config.scheduling);
        // The view must know the status of the member before it serves any client.
        views.set_status(status);
        let is_published = self.shared.publish()?;
        assert!(is_published, "publishing the same version again cannot miss the cache");
        Ok(Some(view))
    }
}

#[cfg(test)]
mod tests {
    pub(super) mod fixtures;
}
