//! The requests with which a host joins a running cluster by itself, and the responses to them.
//!
//! A *joiner* repeats one [`JoinRequest`] until it is a voter. For each request, the leader looks at the membership,
//! proposes the next ordinary change if that is safe, and responds with a [`JoinStep`]. Neither side stores how far a
//! join has come, so either may restart at any point.
//!
//! [`Joiner`] is the joiner's side, and [`MembershipHandle::on_join_request`] the leader's. The driver carries the
//! requests, which are not messages of the peer protocol.
//!
//! [`MembershipHandle::on_join_request`]: crate::replica::MembershipHandle::on_join_request

mod joiner;

use std::time::Duration;

use crate::types::{Member, MemberId};
pub use joiner::{JoinAction, JoinDecline, JoinReply, JoinStatus, Joiner};

/// How long one leader with a quorum must not have heard a member before a joiner takes its place.
pub const JOIN_SILENCE: Duration = Duration::from_secs(30);

/// A request for the next step of a join.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JoinRequest {
    /// The joiner's name.
    pub name: String,
    /// The joiner's peer URLs.
    pub peer_urls: Vec<String>,
    /// The ID of the cluster that the joiner expects at this address, if it knows one.
    pub cluster: Option<u64>,
    /// The ID in the joiner's data directory, or `None` if it has no data.
    pub member: Option<MemberId>,
    /// The time since a leader first responded to this process. A member that was heard in it is not replaced.
    pub age: Duration,
}

/// The response to a [`JoinRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinResponse {
    /// The ID of the responder's cluster.
    pub cluster: u64,
    /// The members that the responder knows.
    pub members: Vec<Member>,
    /// The point that the join has reached.
    pub step: JoinStep,
}

/// The point that a join has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinStep {
    /// The responder does not lead.
    NotLeader {
        /// The responder's leader, or zero if it has none.
        leader: MemberId,
    },
    /// The responder belongs to another cluster, or has never heard of the joiner's ID.
    Unknown,
    /// A membership change or an election has yet to complete.
    Pending,
    /// The joiner is to create its data directory.
    Listed {
        /// The ID under which the cluster lists the joiner's peer URL.
        member: MemberId,
    },
    /// The joiner would replace a member that has not been silent for long enough.
    AwaitsSilence {
        /// The member to be replaced.
        old: MemberId,
        /// The time that is left, in seconds.
        remaining_seconds: u64,
    },
    /// Another join has to end first.
    AwaitsTurn {
        /// The learner of that join.
        learner: MemberId,
    },
    /// Learners that were added by hand take all the places that `--max-learners` allows.
    TooManyLearners,
    /// The next change would endanger the quorum, or the founding of the cluster is disputed.
    Unhealthy,
    /// The joiner is a learner that cannot be relied on yet.
    CatchingUp {
        /// The index of the last entry that it has stored.
        stored_index: u64,
        /// The leader's commit index.
        commit_index: u64,
    },
    /// The joiner is a voter. This ends the join.
    Voter,
    /// The member to be replaced has been heard. This ends the join.
    Conflict {
        /// The member that has the joiner's name.
        old: MemberId,
    },
    /// The joiner's ID has been removed from the cluster. This ends the join.
    Removed,
}
