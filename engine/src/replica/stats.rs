//! The counters and gauges of a replica, from which the driver derives its metrics.

use super::ScrubStatus;
use super::catch_up::CatchUpStats;
use crate::mvcc::history::purpose::ReadBytes;

/// The statistics of a replica at one moment. The counters start at zero whenever the replica is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaStats {
    /// The number of admitted writes that have no response yet.
    pub pending_proposals: usize,
    /// The number of admitted writes that timed out or were rejected before they were applied.
    pub failed_proposals: u64,
    /// The number of batches of writes that were delayed because reclaim or the checkpoints were behind.
    pub throttled_batches: u64,
    /// The number of linearizable reads that waited more than 500 ms for their read index.
    pub slow_reads: u64,
    /// The number of linearizable reads that timed out waiting for their read index.
    pub failed_reads: u64,
    /// The number of heartbeats that this member has sent late as the leader, counting one per peer as etcd does.
    pub late_heartbeats: u64,
    /// The number of peer messages that were rejected because their term was too far ahead.
    pub rejected_terms: u64,
    /// The number of followers that are recovering from data loss. It is zero unless this member is the leader.
    pub recovering_followers: usize,
    /// How much of the Raft log is in memory, and how much WAL is kept and read for followers.
    pub catch_up: CatchUpStats,
    /// The progress of the scrub.
    pub scrub: ScrubStatus,
    /// The bytes that cache misses have read from the history, by purpose.
    pub read_bytes: ReadBytes,
}
