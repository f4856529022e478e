//! The replica's side of leases: expiry on the leader, and forwarding of requests on other members.
//!
//! Granting and revoking a lease are ordinary writes. Renewing a lease and querying its TTL involve neither
//! the Raft log nor the index: only the leader keeps expiry times, in memory. [`crate::lease`] describes what
//! is stored and contains the lessor.

pub mod expiry;
pub mod forward;
mod revocations;

use std::time::{Duration, Instant};

use raft::Raft;

use super::cluster::liveness::PeerLiveness;

/// A member whose tick is late by more than this many heartbeat intervals is assumed to have been paused.
const PAUSED_TICKS: u32 = 2;

/// How certain this member is that it may decide on lease renewals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authority {
    /// This member is not the leader.
    NotLeader,
    /// This member considers itself the leader, but it was paused or has had no recent contact with a quorum.
    /// A successor may already have revoked the lease (compare etcd's `ensureLeadership`).
    UnconfirmedLeader,
    /// This member is the leader and has had recent contact with a quorum.
    Leader,
    /// This member is the leader and the only voter, so it cannot have a successor.
    SoleVoter,
}

impl Authority {
    /// Determines the authority of a member whose next Raft tick is due at `next_tick`.
    pub fn assess(
        now: Instant,
        next_tick: Instant,
        tick: Duration,
        raft: &Raft,
        liveness: &PeerLiveness,
    ) -> Authority {
        let voters = &raft.conf_state().voters;
        if !raft.is_leader() {
            Authority::NotLeader
        } else if raft.is_sole_voter() {
            Authority::SoleVoter
        } else if now > next_tick + PAUSED_TICKS * tick || !liveness.has_recent_quorum(now, voters) {
            Authority::UnconfirmedLeader
        } else {
            Authority::Leader
        }
    }
}
