//! A summary of the member's state for health checks and metrics.

use std::time::Instant;

use engine::membership::Founding;
use engine::mvcc::history::ReadBytes;
use engine::replica::view::StartupPhase;
use engine::replica::{CatchUpStats, Condition, Replica, ScrubStatus, StuckCause, TransferProgress};
use engine::request::AlarmKind;
use engine::types::{Member, MemberId, Revision};
use net::status::LAG_WARNING_ENTRIES;
use service::Dispatcher;
use service::http::status::DataLoss;
use service::rpc::health_report;

use super::space::SpaceStatus;

/// The state of the member at one moment.
///
/// The value is captured on demand, so keeping it current costs nothing per request. Its readers need no
/// access to the replica. Counters are totals since the process started.
#[derive(Clone, Debug)]
pub(crate) struct ReplicaStatus {
    pub cluster_id: u64,
    pub member_id: MemberId,
    pub founding: Option<Founding>,
    /// All members, in ascending order of ID.
    pub members: Vec<Member>,
    /// The active alarms, each with the ID of the member that it applies to, in ascending order of ID.
    pub alarms: Vec<(MemberId, AlarmKind)>,
    /// The Raft state, which on the leader includes the progress of each follower.
    pub raft: raft::Status,
    pub has_leader: bool,
    pub is_leader: bool,
    pub is_learner: bool,
    /// On the leader, the followers that are recovering.
    pub recovering_followers: usize,
    /// On the leader, the IDs of the followers that are silent or are repairing their data.
    pub inactive_followers: Vec<MemberId>,
    /// The condition of this member, and of each peer from which it has a recent report.
    pub conditions: Vec<(MemberId, Condition)>,
    /// The reason why this member sends its clients elsewhere, if it does.
    pub shedding: Option<StuckCause>,
    /// The member that disputes the founding, so that the cluster serves no keys.
    pub claimant: Option<MemberId>,
    /// Whether this member has not caught up since it started.
    pub is_starting: bool,
    /// Whether this member's data was imported from etcd and is not verified yet.
    pub is_unverified: bool,
    /// The data that this member has lost, until another member has supplied it.
    pub data_loss: Option<DataLoss>,
    /// Whether this member is stuck while a majority does better without it.
    pub is_outpaced: bool,
    /// Peer messages that were rejected because their term was too far ahead.
    pub terms_rejected: u64,
    /// The Raft snapshot transfers in progress.
    pub snapshot_transfers: Vec<TransferProgress>,
    pub is_installing_snapshot: bool,
    pub catch_up: CatchUpStats,
    pub commit_index: u64,
    pub applied_index: u64,
    /// Writes that this member has accepted and not yet responded to.
    pub proposals_pending: usize,
    /// Accepted writes that were rejected later or timed out.
    pub proposals_failed: u64,
    /// Batches of writes that were delayed because reclaim or the checkpoints were behind.
    pub batches_throttled: u64,
    /// Heartbeats that this member sent late as leader, counted once per follower.
    pub heartbeats_late: u64,
    /// Linearizable reads that waited unusually long for their read index.
    pub read_indexes_slow: u64,
    /// Linearizable reads that never received a read index.
    pub read_indexes_failed: u64,
    pub revision: Revision,
    pub compact_revision: Revision,
    pub auth_revision: u64,
    pub is_auth_enabled: bool,
    /// Number of keys at the current revision.
    pub keys: u64,
    /// Total size of the keys and values of all puts since the store was opened, in bytes.
    pub put_bytes: u64,
    /// Key versions that compaction has made obsolete.
    pub compacted_keys: u64,
    pub db_size_bytes: u64,
    /// The database size without obsolete records.
    pub db_size_in_use_bytes: u64,
    /// The storage quota, or `None` if there is none.
    pub quota_bytes: Option<i64>,
    pub space: SpaceStatus,
    pub scrub: ScrubStatus,
    /// The bytes that cache misses have read from the history, by purpose.
    pub read_bytes: ReadBytes,
    /// `Defragment` calls that are waiting for space to be reclaimed.
    pub defragments_in_flight: usize,
    /// Whether a purge has been requested and has not completed.
    pub is_purging: bool,
    /// The compaction revision that the last completed purge has covered.
    pub purged_revision: Option<Revision>,
    /// Memory that all threads hold for client connections, in bytes.
    pub client_memory_bytes: usize,
    pub client_memory_limit_bytes: usize,
    pub leases_granted: u64,
    pub leases_revoked: u64,
    pub leases_renewed: u64,
    pub leases_expired: u64,
}

impl ReplicaStatus {
    /// Returns the learners that are active and have caught up. Only the leader knows any.
    pub(crate) fn learners_awaiting_promotion(&self) -> impl Iterator<Item = MemberId> {
        let awaits_promotion = |follower: &&raft::FollowerStatus| {
            self.raft.conf_state.is_learner(follower.id)
                && !self.inactive_followers.contains(&follower.id)
                && follower.match_index.0 > 0
                && self.commit_index.saturating_sub(follower.match_index.0) < LAG_WARNING_ENTRIES
        };
        self.raft.followers.iter().filter(awaits_promotion).map(|follower| follower.id)
    }

    /// Adds the counters of a replica that ran earlier in this process.
    pub(crate) fn add_counters(&mut self, earlier: &ReplicaStatus) {
        self.terms_rejected += earlier.terms_rejected;
        self.catch_up.read_bytes += earlier.catch_up.read_bytes;
        self.catch_up.failed_reads += earlier.catch_up.failed_reads;
        self.proposals_failed += earlier.proposals_failed;
        self.batches_throttled += earlier.batches_throttled;
        self.heartbeats_late += earlier.heartbeats_late;
        self.read_indexes_slow += earlier.read_indexes_slow;
        self.read_indexes_failed += earlier.read_indexes_failed;
        self.put_bytes += earlier.put_bytes;
        self.compacted_keys += earlier.compacted_keys;
        self.scrub.verified_bytes += earlier.scrub.verified_bytes;
        self.read_bytes += earlier.read_bytes;
        self.purged_revision = self.purged_revision.or(earlier.purged_revision);
        self.leases_granted += earlier.leases_granted;
        self.leases_revoked += earlier.leases_revoked;
        self.leases_renewed += earlier.leases_renewed;
        self.leases_expired += earlier.leases_expired;
    }

    /// Captures the status of `replica` and of the replica thread's `dispatcher`.
    pub(crate) fn capture(replica: &Replica, dispatcher: &Dispatcher) -> ReplicaStatus {
        let (raft, store) = (replica.raft(), replica.store());
        let (root, state) = (store.published_root(), store.published_state());
        let stats = replica.stats();
        let leases = replica.leases().lessor().stats();
        let quota_bytes = Some(dispatcher.config().quota_bytes).filter(|quota| *quota > 0);
        ReplicaStatus {
            cluster_id: replica.config().cluster,
            member_id: replica.member(),
            founding: replica.peers().founding(),
            members: replica.members().members().cloned().collect(),
            alarms: store.alarms().collect(),
            raft: raft.status(),
            has_leader: raft.leader().is_some(),
            is_leader: raft.is_leader(),
            is_learner: replica.status().is_learner,
            recovering_followers: stats.recovering_followers,
            inactive_followers: replica.peers().inactive_followers(Instant::now()),
            conditions: health_report::conditions(replica),
            shedding: replica.health().shedding(),
            claimant: replica.peers().claimant(),
            is_starting: replica.status().startup != StartupPhase::Serving,
            is_unverified: replica.status().is_unverified,
            data_loss: data_loss(replica),
            is_outpaced: replica.health().is_outpaced(),
            terms_rejected: stats.rejected_terms,
            snapshot_transfers: replica.snapshot_transfers(Instant::now()).collect(),
            is_installing_snapshot: replica.mode().is_installing(),
            catch_up: stats.catch_up,
            commit_index: raft.commit_index().0,
            applied_index: raft.applied_index().0,
            proposals_pending: stats.pending_proposals,
            proposals_failed: stats.failed_proposals,
            batches_throttled: stats.throttled_batches,
            heartbeats_late: stats.late_heartbeats,
            read_indexes_slow: stats.slow_reads,
            read_indexes_failed: stats.failed_reads,
            revision: state.revision,
            compact_revision: state.compacted,
            auth_revision: replica.auth().revision,
            is_auth_enabled: replica.auth().enabled,
            keys: root.live,
            put_bytes: store.put_bytes(),
            compacted_keys: store.reclaim_state().stats().obsolete_records,
            db_size_bytes: store.db_size(),
            db_size_in_use_bytes: store.db_size_in_use(),
            quota_bytes,
            space: SpaceStatus::capture(replica, quota_bytes),
            scrub: stats.scrub,
            read_bytes: stats.read_bytes,
            defragments_in_flight: dispatcher.stats().pending_defragments,
            is_purging: store.purge().requested().is_some(),
            purged_revision: store.purge().completed(),
            client_memory_bytes: dispatcher.config().client_memory.used_bytes(),
            client_memory_limit_bytes: dispatcher.config().client_memory.limit_bytes(),
            leases_granted: leases.granted,
            leases_revoked: leases.revoked,
            leases_renewed: leases.renewed,
            leases_expired: leases.expired,
        }
    }
}

/// Returns what `replica` has lost. If it has lost both kinds of data, the WAL counts, because the member cannot vote.
fn data_loss(replica: &Replica) -> Option<DataLoss> {
    if replica.raft().is_recovering() {
        return Some(DataLoss::Wal);
    }
    (replica.mode().is_quarantined() && !replica.mode().is_installing()).then_some(DataLoss::Store)
}
