//! Describes the health of the members for operators, in `Status` responses and in the status endpoints.

use std::iter;

use engine::replica::{Condition, Replica, StuckCause};
use engine::types::MemberId;
use net::pb::member_health::{MemberHealth, StuckReport};

/// Returns the condition of the member of `replica`, and of each peer from which it has a recent report.
pub fn conditions(replica: &Replica) -> Vec<(MemberId, Condition)> {
    iter::once((replica.member(), replica.health().condition())).chain(replica.health().peers()).collect()
}

/// Describes the member `id`, which is in `condition`.
pub fn member_health((id, condition): (MemberId, Condition)) -> MemberHealth {
    MemberHealth {
        member_id: id.0,
        stuck: condition.stuck().map(stuck_report),
        is_repairing: condition == Condition::Repairing,
    }
}

/// Describes `cause` and its remedy.
pub fn stuck_report(cause: StuckCause) -> StuckReport {
    let remedy = format!("{}.", cause.remedy());
    StuckReport { cause: cause.name().into(), description: cause.to_string(), remedy }
}
