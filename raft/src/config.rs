//! Timeouts and limits of a member. They are validated when a [`Raft`](crate::Raft) is created and never
//! change afterwards.
//!
//! Where etcd has an equivalent setting (`server/etcdserver/raft.go`, `server.go`), the default is etcd's,
//! with the exception described at [`Config::new`]. The other settings bound memory use.

use crate::types::MemberId;

/// The settings of one Raft member.
#[derive(Clone, Debug)]
pub struct Config {
    /// The ID of this member. It must not be zero.
    pub id: MemberId,
    /// The seed for the randomized election timeouts. Each member should have a different seed.
    pub seed: u64,
    /// A random number that identifies this process run. It must be drawn again at every start.
    ///
    /// Read rounds and forwarded proposals are numbered from it, and term requests carry it, so that a
    /// delayed message from an earlier run is not mistaken for one from this run. A counter on disk could not
    /// do this, because it would repeat after the disk was emptied or rolled back.
    pub nonce: u64,
    /// The minimum election timeout `n`, in ticks (heartbeat intervals). It must be at least 2.
    ///
    /// The actual timeout is drawn from `[n, 2n)` whenever the role or the term changes.
    pub election_ticks: u32,
    /// Whether to run a pre-vote (thesis §9.6) before increasing the term, so that a member that cannot win
    /// an election does not disrupt the cluster.
    pub pre_vote: bool,
    /// Whether a leader steps down after an election timeout without responses from a quorum. This also
    /// enables leader stickiness: a member that has an active leader ignores vote requests (thesis §4.2.3).
    pub check_quorum: bool,
    /// The limit on the bytes of entries that the leader has appended but that are not yet both committed and
    /// durable on its own disk. It must not be zero.
    ///
    /// Proposals are rejected once the limit is reached. Below the limit, one more entry of any size is
    /// accepted.
    pub uncommitted_bytes_max: u64,
    /// The limit on the number of entries that are committed but not yet applied. Proposals are rejected
    /// beyond this limit.
    ///
    /// Entries are committed in batches, so the limit must exceed the number of writes that all clients
    /// together can have in flight.
    pub apply_gap_max: u64,
    /// The maximum size of the entries in one `Append` message, in bytes. A larger entry is sent in a message
    /// of its own. The value must not be zero.
    pub append_bytes_max: u64,
    /// The limit on the bytes in unacknowledged `Append` messages per follower, including
    /// [`Config::APPEND_OVERHEAD_BYTES`] for each. One message may cross the limit. The value must not be zero.
    ///
    /// A follower whose WAL waits acknowledges nothing, but applies committed entries until this limit is reached.
    pub inflight_bytes_max: u64,
    /// The maximum number of entries before the compaction point that stay in the log for slow followers.
    /// etcd calls these snapshot catch-up entries.
    pub kept_entries_max: u64,
    /// The size of the newest entries that [`Raft::evict`](crate::Raft::evict) leaves in memory, in bytes.
    pub memory_bytes: u64,
}

/// The reason why a [`Config`] is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The member ID is zero, which is reserved to mean "no member".
    #[error("the member ID must not be zero")]
    ZeroId,
    /// `election_ticks` is less than 2, so every heartbeat would race with an election timeout.
    #[error("the election timeout must be at least two heartbeat intervals")]
    ElectionTooShort,
    /// A limit on uncommitted bytes, message size or in-flight messages is zero, so no entry could be
    /// replicated.
    #[error("the limits on uncommitted bytes, message size and in-flight messages must not be zero")]
    ZeroLimit,
}

impl Config {
    /// The bytes that each message counts toward [`Config::inflight_bytes_max`] in addition to its entries. They stand
    /// for the memory that both members need to keep track of it.
    pub const APPEND_OVERHEAD_BYTES: u64 = 256;

    /// Returns the default settings for member `id`, with `seed` for its election timeouts.
    ///
    /// The defaults follow etcd, except that `apply_gap_max` is 50,000 instead of 5,000. If 10,000 clients
    /// each send one write, a single batch can commit more than 5,000 entries. The lower limit would then
    /// reject proposals although the server is keeping up.
    pub fn new(id: MemberId, seed: u64) -> Self {
        Self {
            id,
            seed,
            nonce: 0,
            election_ticks: 10,
            pre_vote: true,
            check_quorum: true,
            uncommitted_bytes_max: 64 << 20,
            apply_gap_max: 50_000,
            append_bytes_max: 1 << 20,
            inflight_bytes_max: 16 << 20,
            kept_entries_max: 5_000,
            memory_bytes: 2 << 20,
        }
    }

    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        if self.id == MemberId(0) {
            return Err(ConfigError::ZeroId);
        }
        if self.election_ticks < 2 {
            return Err(ConfigError::ElectionTooShort);
        }
        let counts = [self.uncommitted_bytes_max, self.append_bytes_max, self.inflight_bytes_max];
        if counts.contains(&0) {
            return Err(ConfigError::ZeroLimit);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_are_rejected() {
        let check = |change: fn(&mut Config), expected| {
            let mut config = Config::new(MemberId(1), 0);
            change(&mut config);
            assert_eq!(config.check(), expected);
        };
        check(|_| {}, Ok(()));
        check(|c| c.id = MemberId(0), Err(ConfigError::ZeroId));
        check(|c| c.election_ticks = 1, Err(ConfigError::ElectionTooShort));
        check(|c| c.election_ticks = 2, Ok(()));
        check(|c| c.inflight_bytes_max = 0, Err(ConfigError::ZeroLimit));
        check(|c| c.append_bytes_max = 0, Err(ConfigError::ZeroLimit));
    }
}
