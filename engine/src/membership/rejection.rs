//! The reasons for which a leader does not propose a membership change.
//!
//! The leader sends the reason to the member that forwarded the change, so this list is part of the peer
//! protocol. A change that fails when it is applied needs no message, because every member sees the error.

use crate::error::ApiError;

/// The reason why the leader has rejected a membership change. The client receives the [`ApiError`] of the
/// same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeRejection {
    /// The leader has too many pending changes or entries.
    TooManyRequests,
    /// The change needs a higher cluster version, or only the leader may request it.
    NotCapable,
    /// The member to add exists already.
    MemberExists,
    /// The change names a member that does not exist.
    MemberNotFound,
    /// The member to promote is already a voter.
    MemberNotLearner,
    /// The learner to promote is too far behind the leader.
    LearnerNotReady,
    /// The voters that have started would not form a quorum after the change.
    NotEnoughStartedMembers,
    /// The healthy voters would not form a quorum after the change.
    UnhealthyCluster,
}

impl From<ChangeRejection> for ApiError {
    fn from(reason: ChangeRejection) -> ApiError {
        match reason {
            ChangeRejection::TooManyRequests => ApiError::TooManyRequests,
            ChangeRejection::NotCapable => ApiError::NotCapable,
            ChangeRejection::MemberExists => ApiError::MemberExists,
            ChangeRejection::MemberNotFound => ApiError::MemberNotFound,
            ChangeRejection::MemberNotLearner => ApiError::MemberNotLearner,
            ChangeRejection::LearnerNotReady => ApiError::LearnerNotReady,
            ChangeRejection::NotEnoughStartedMembers => ApiError::NotEnoughStartedMembers,
            ChangeRejection::UnhealthyCluster => ApiError::UnhealthyCluster,
        }
    }
}
