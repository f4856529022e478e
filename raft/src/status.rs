//! A point-in-time copy of a member's state, for diagnostics, metrics and tests. The protocol itself does not
//! use it.

use crate::progress::ProgressState;
use crate::raft::{Raft, Role};
use crate::types::{ConfState, HardState, LogIndex, MemberId};

/// The state of a member, as returned by [`Raft::status`].
#[derive(Clone, Debug)]
pub struct Status {
    /// The ID of this member.
    pub id: MemberId,
    /// The current role.
    pub role: Role,
    /// The leader of the current term, if it is known.
    pub leader: Option<MemberId>,
    /// The current term, vote and commit index.
    pub hard_state: HardState,
    /// The index of the last entry that was reported as applied.
    pub applied: LogIndex,
    /// The index of the first entry that has not been compacted.
    pub first_index: LogIndex,
    /// The index of the last entry in the log.
    pub last_index: LogIndex,
    /// The index of the last entry that is durable on this member.
    pub stable_index: LogIndex,
    /// The current voters and learners.
    pub conf_state: ConfState,
    /// The target of the leader transfer in progress, if there is one.
    pub transferring_to: Option<MemberId>,
    /// Whether this member has lost acknowledged data and has not caught up yet.
    pub recovering: bool,
    /// The state of every other member, sorted by ID. The list is empty unless this member is the leader.
    pub followers: Vec<FollowerStatus>,
}

/// The leader's replication state for one follower.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FollowerStatus {
    /// The ID of the follower.
    pub id: MemberId,
    /// The index of the last entry that the follower has acknowledged.
    pub match_index: LogIndex,
    /// The index of the next entry to send to the follower.
    pub next_index: LogIndex,
    /// The replication mode.
    pub state: ProgressState,
    /// Whether the follower has responded since the last quorum check.
    pub active: bool,
    /// The number of unacknowledged `Append` messages in the window.
    pub inflight_count: usize,
}

impl Raft {
    /// Returns the other voters that could take over from this leader, each with the number of committed
    /// entries that it lacks. Voters that are recovering or need a snapshot are left out. The result is empty
    /// unless this member is the leader.
    pub fn transfer_candidates(&self) -> impl Iterator<Item = (MemberId, u64)> {
        self.peers.iter().filter_map(|(&id, progress)| {
            let can_lead = progress.counts_for_quorum && progress.state != ProgressState::Snapshot;
            let lag = self.commit_index().0.saturating_sub(progress.match_index.0);
            (self.is_leader() && self.conf.is_voter(id) && can_lead).then_some((id, lag))
        })
    }

    /// Returns a copy of the current state. It allocates, so avoid it on the request path.
    pub fn status(&self) -> Status {
        let follower = |(&id, progress): (&MemberId, &crate::progress::Progress)| FollowerStatus {
            id,
            match_index: progress.match_index,
            next_index: progress.next,
            state: progress.state,
            active: progress.active,
            inflight_count: progress.inflight_count(),
        };
        Status {
            id: self.config.id,
            role: self.role,
            leader: self.leader,
            hard_state: self.hard_state(),
            applied: self.log.applied(),
            first_index: self.log.first_index(),
            last_index: self.log.last_index(),
            stable_index: self.log.stable(),
            conf_state: self.conf.clone(),
            transferring_to: self.transfer.as_ref().map(|transfer| transfer.to),
            recovering: self.recovering.is_some(),
            followers: if self.is_leader() { self.peers.iter().map(follower).collect() } else { Vec::new() },
        }
    }
}
