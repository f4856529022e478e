//! The configuration of a replica.

use std::time::{Duration, Instant};

use raft::MemberId;
use storage::sched::Policy;
use storage::{pager, wal};

use super::CheckSchedule;
use crate::membership::attributes::Founding;
use crate::membership::version::VersionSupport;
use crate::mvcc::history::HistoryConfig;
use crate::types::Member;

/// Lower bound of [`Config::stuck_timeout`]. A short election timeout does not make a disk any faster.
const STUCK_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// A reading of the wall clock, paired with the monotonic time at which it was taken.
///
/// A member needs Unix time to date a bootstrap, to derive the IDs of new members, and to sign and check JWTs.
#[derive(Clone, Copy, Debug)]
pub struct WallClock {
    /// Monotonic time of the reading.
    pub at: Instant,
    /// Seconds since the Unix epoch at that time.
    pub unix_seconds: u64,
}

impl WallClock {
    /// Returns the Unix time at `now`, assuming that the system clock has not been set since the reading.
    #[inline]
    pub fn unix_seconds(&self, now: Instant) -> u64 {
        self.unix_seconds + now.saturating_duration_since(self.at).as_secs()
    }
}

/// The identity, limits and timeouts of a replica. The code that builds it is responsible for validating it.
#[derive(Clone, Debug)]
pub struct Config {
    /// The cluster ID.
    pub cluster: u64,
    /// The ID of this member.
    pub member: MemberId,
    /// The initial members of a new cluster, including this one. Every initial member must be given the same
    /// list.
    ///
    /// The list is empty for a member that joins an existing cluster and waits for the leader to contact it.
    /// It has no effect once the data directory records a membership.
    pub initial_members: Vec<Member>,
    /// Whether this member may have served from this data directory before. If so, a missing WAL is an error.
    pub has_served: bool,
    /// Whether this member has run before and has lost an unknown part of its data, possibly all of it.
    ///
    /// The member then never founds a cluster, and a missing WAL is not an error. It neither votes nor counts
    /// toward a quorum until every other voter has reported its term and it has caught up with a leader.
    /// Opening records this state in the WAL, so later starts need not set the option. Opening fails if the
    /// member is the only voter.
    pub has_lost_data: bool,
    /// The founding, with a random identifier, that this member records if it leads a cluster that has none.
    /// It is `None` if the driver has no peer handshake in which foundings could be compared.
    pub founding: Option<Founding>,
    /// The clock by which this member dates a bootstrap and the claims against it. Without one, it ignores such claims.
    pub clock: Option<WallClock>,
    /// The cluster versions that this member supports.
    pub versions: VersionSupport,
    /// The name of this member, which it registers with the cluster after it has started.
    pub name: String,
    /// The URLs at which clients reach this member, registered together with the name.
    pub client_urls: Vec<String>,
    /// Whether to reject membership changes that would cause a loss of quorum (etcd's
    /// `--strict-reconfig-check`).
    pub strict_reconfig: bool,
    /// Maximum number of learners in the cluster (etcd's `--max-learners`).
    pub learners_max: u16,
    /// How often the leader compares the members' hashes to detect corruption.
    pub corruption_checks: CheckSchedule,
    /// Whether the member compares its data with that of its peers after it has started, and stops if it is outvoted.
    /// The server always does. Tests turn it off for a member that only responds to requests for hashes.
    pub compares_at_startup: bool,
    /// The configuration of Raft.
    pub raft: raft::Config,
    /// The duration of one Raft tick.
    pub heartbeat: Duration,
    /// How long a write or a read index request may take. etcd uses 5 seconds plus two election timeouts.
    pub request_timeout: Duration,
    /// Maximum size of a request, in bytes of its protobuf message (etcd's `--max-request-bytes`).
    pub request_bytes_max: usize,
    /// The database size, in bytes, at which writes that add data are rejected. `None` disables the quota.
    pub quota_bytes: Option<u64>,
    /// Whether the member disarms the NOSPACE alarms when a database that reached the quota has room again.
    pub auto_clear_no_space: bool,
    /// The shares of the event loop that each class of work gets, on the replica thread and on frontend threads.
    pub scheduling: Policy,
    /// The memory, in bytes, at which the response of a write is dropped while the write is applied. A
    /// response holds eight bytes for each pair that it lists, the keys of a keys-only range, and more while a
    /// range is being sorted.
    pub response_bytes_max: usize,
    /// The configuration of the WAL.
    pub wal: wal::Config,
    /// The target size of the WAL for the smallest stores, in bytes. The target grows with the store, and a checkpoint
    /// is due when the needed segments reach it.
    pub wal_target_bytes_min: u64,
    /// Maximum size of the WAL segments that are kept only so that followers can catch up, in bytes. Less is
    /// kept if the disk is short of space. With zero, the leader does not wait for a lagging follower before
    /// it compacts the Raft log.
    pub catch_up_wal_bytes: u64,
    /// The size of the writes of its own clients that a member should have pending, in bytes; see
    /// [`Config::write_capacity`].
    pub pending_write_bytes_max: u64,
    /// A follower stops receiving while its Raft log holds more than this many bytes in memory and it has entries
    /// to apply. It acknowledges entries once they are in its WAL, so while it catches up, the leader's window does
    /// not limit how far applying falls behind.
    pub follower_log_bytes_max: u64,
    /// The configuration of the history files.
    pub history: HistoryConfig,
    /// Maximum bytes of history that may wait to be written. Above this limit, proposing and applying pause.
    pub history_unwritten_max: usize,
    /// The memory and file size limits of the index.
    pub index_limits: pager::Limits,
    /// Whether all pages of the index are locked in memory, and not only those in the file mapping.
    pub locks_index: bool,
    /// A checkpoint is due after this many bytes have been appended to the WAL or put into the store.
    pub checkpoint_log_bytes: u64,
    /// A checkpoint is due after this many entries have been applied.
    pub checkpoint_entries: u64,
    /// A checkpoint is due when the modified index pages take this many bytes. Writes are delayed if that happens
    /// before the previous checkpoint has finished.
    pub checkpoint_dirty_bytes: u64,
    /// The most memory for the kept rows, in bytes. If they need more, the hash of every
    /// compaction scans the whole index.
    pub kept_rows_bytes_max: u64,
    /// The member counts as idle when it has applied nothing for this long. An idle member frees cached
    /// history, and may write a checkpoint.
    pub checkpoint_idle: Duration,
    /// An idle member writes a checkpoint if the writes since it last did so have reached this percentage of those
    /// that make one due under load.
    pub checkpoint_idle_percent: u64,
    /// A checkpoint is due when an applied entry has been in none for this long, however few entries there are. `None`
    /// means no limit.
    pub checkpoint_interval: Option<Duration>,
    /// The bytes of history that reclaim may rewrite per second. The limit rises to 16 times this value when
    /// the backlog is large.
    pub reclaim_bytes_per_second: u64,
    /// The time from the end of one pass of the scrub to the start of the next. `None` disables the scrub.
    pub scrub_interval: Option<Duration>,
    /// A member whose data is damaged again after this many repairs in close succession does not start.
    pub repairs_max: usize,
    /// The time between two steps of returning unused memory to the operating system.
    pub trim_interval: Duration,
    /// Size in bytes of the reserve file, which is deleted to make space when the disk is full. Zero disables
    /// it.
    pub reserve_bytes: u64,
    /// How long an unused simple auth token remains valid (etcd's `--auth-token-ttl`).
    pub token_ttl: Duration,
    /// How often the remaining TTL of a lease is recorded in the Raft log (etcd's `LeaseCheckpoint` feature
    /// gate). `None` disables lease checkpoints.
    pub lease_checkpoint_interval: Option<Duration>,
}

impl Config {
    /// Returns the server's defaults for a new single-member cluster. `seed` seeds Raft's randomized election
    /// timeouts.
    pub fn new(cluster: u64, member: MemberId, seed: u64) -> Config {
        Config {
            cluster,
            member,
            initial_members: vec![Member { id: member, ..Member::default() }],
            has_served: false,
            has_lost_data: false,
            founding: None,
            clock: None,
            versions: VersionSupport::CURRENT,
            name: String::new(),
            client_urls: Vec::new(),
            strict_reconfig: true,
            learners_max: 1,
            corruption_checks: CheckSchedule::default(),
            compares_at_startup: true,
            raft: raft::Config::new(member, seed),
            heartbeat: Duration::from_millis(100),
            request_timeout: Duration::from_secs(7),
            request_bytes_max: 1536 << 10,
            quota_bytes: Some(2 << 30),
            auto_clear_no_space: false,
            scheduling: Policy::DEFAULT,
            response_bytes_max: 128 << 20,
            wal: wal::Config::default(),
            wal_target_bytes_min: 16 << 20,
            catch_up_wal_bytes: 2 << 30,
            pending_write_bytes_max: 8 << 20,
            follower_log_bytes_max: 32 << 20,
            history: HistoryConfig::default(),
            history_unwritten_max: 64 << 20,
            index_limits: pager::Limits::default(),
            locks_index: false,
            checkpoint_log_bytes: 64 << 20,
            checkpoint_entries: 300_000,
            checkpoint_dirty_bytes: u64::MAX,
            kept_rows_bytes_max: u64::MAX,
            checkpoint_idle: Duration::from_secs(5),
            checkpoint_idle_percent: 25,
            checkpoint_interval: None,
            reclaim_bytes_per_second: 64 << 20,
            scrub_interval: Some(Duration::from_secs(24 * 3600)),
            repairs_max: 3,
            trim_interval: Duration::from_millis(100),
            reserve_bytes: 16 << 20,
            token_ttl: Duration::from_secs(300),
            lease_checkpoint_interval: None,
        }
    }

    /// Returns the election timeout before randomization. A peer that is silent for longer counts as down.
    pub(super) fn election_timeout(&self) -> Duration {
        self.raft.election_ticks * self.heartbeat
    }

    /// Returns how long a request to a peer may go without a response before it counts as lost. It is half an
    /// election timeout, which the operator has chosen to be several round trips.
    pub fn retry_interval(&self) -> Duration {
        self.election_timeout() / 2
    }

    /// Returns how long work must be pending without any progress before the member is
    /// [stuck](super::StuckCause). It is two election timeouts, and at least two seconds.
    pub fn stuck_timeout(&self) -> Duration {
        (2 * self.election_timeout()).max(STUCK_TIMEOUT_MIN)
    }

    /// Returns how many writes of its own clients a member should have pending, and their total size in bytes.
    ///
    /// Both are at most an eighth of the limits beyond which the leader rejects proposals, so that the members of a
    /// cluster do not reach those limits together. Further writes should wait before they are admitted.
    #[inline]
    pub fn write_capacity(&self) -> (usize, usize) {
        let bytes = self.raft.uncommitted_bytes_max.div_ceil(8).min(self.pending_write_bytes_max);
        (self.raft.apply_gap_max.div_ceil(8) as usize, bytes as usize)
    }

    /// Returns the size of the entries that are not yet both committed and durable, above which a leader makes further
    /// writes wait, in bytes. It is at most three quarters of the size at which Raft rejects them.
    ///
    /// A write completes once a quorum has it, so a leader whose disk is the slowest collects more than the writes in flight.
    #[inline]
    pub fn leader_backlog_bytes_max(&self) -> u64 {
        6 * self.write_capacity().1 as u64
    }

    /// Returns whether this member is the only initial member of its cluster.
    pub(super) fn is_sole_initial_member(&self) -> bool {
        self.initial_members.len() == 1
    }

    /// Returns the TTL to which a shorter lease is raised, in seconds.
    pub fn lease_ttl_min_seconds(&self) -> i64 {
        let ticks = 3 * self.raft.election_ticks / 2;
        (ticks * self.heartbeat).as_secs_f64().ceil() as i64
    }
}
