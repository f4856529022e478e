//! Decides whether this member is certain enough of its leadership to answer a lease renewal from memory.

use std::time::Instant;

use crate::replica::peers::liveness::PeerLiveness;
use crate::replica::shared::SharedState;

/// A member whose tick is late by more than this many heartbeat intervals is assumed to have been paused.
const PAUSED_TICKS: u32 = 2;

/// How certain this member is that it may decide on lease renewals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Authority {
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
    /// Determines the authority of this member at `now`.
    pub(super) fn assess(now: Instant, shared: &SharedState, liveness: &PeerLiveness) -> Authority {
        let SharedState { raft, config, next_tick, .. } = shared;
        if !raft.is_leader() {
            Authority::NotLeader
        } else if raft.is_sole_voter() {
            Authority::SoleVoter
        } else if now > *next_tick + PAUSED_TICKS * config.heartbeat
            || !liveness.has_recent_quorum(now, &raft.conf_state().voters)
        {
            Authority::UnconfirmedLeader
        } else {
            Authority::Leader
        }
    }
}
