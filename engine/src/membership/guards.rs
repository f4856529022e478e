//! The checks of etcd's `--strict-reconfig-check`, which reject membership changes that endanger the quorum.
//!
//! The leader runs them, because it is the only member that receives messages from all others. (In etcd, the
//! member that received the request runs them, based on its own connections.) Only voters are counted. A
//! member counts as *started* once it has registered its name.

use super::{ChangeRejection, ClusterMembers, MemberChange};
use crate::types::{Member, MemberId};

/// The health of another member, as observed by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerHealth {
    /// The leader has not received a message from the member recently.
    Down,
    /// The member responds, but has not done so for long enough to count towards a quorum.
    RecentlyUp,
    /// The member has responded for long enough to count towards a quorum.
    Healthy,
}

/// Checks whether `change` is safe to propose.
///
/// `leader_id` is the ID of this member, and `health` reports the health of each other member.
///
/// # Errors
///
/// Returns [`ChangeRejection::NotEnoughStartedMembers`] if the started voters would not form a quorum after
/// the change, and [`ChangeRejection::UnhealthyCluster`] if the healthy voters would not.
pub fn check(
    membership: &ClusterMembers,
    leader_id: MemberId,
    change: &MemberChange,
    health: impl Fn(MemberId) -> PeerHealth,
) -> Result<(), ChangeRejection> {
    let voters: Vec<&Member> = membership.voters().collect();
    let started = |member: &&&Member| !member.name.is_empty();
    let is_up = |member: &&&Member| member.id == leader_id || health(member.id) == PeerHealth::Healthy;
    let up = || voters.iter().filter(is_up).count();
    match change {
        MemberChange::Add(member) => {
            let (count, started) = (voters.len() + 1, voters.iter().filter(started).count());
            // A single-member cluster, such as one that was just restored, must be able to add a second
            // member.
            let is_second_member = started == 1 && count == 2;
            if !member.is_learner && started < quorum(count) && !is_second_member {
                return Err(ChangeRejection::NotEnoughStartedMembers);
            }
            if voters.len() > 1 && up() < quorum(count) {
                return Err(ChangeRejection::UnhealthyCluster);
            }
            Ok(())
        }
        MemberChange::Promote(_) => {
            // The promoted learner adds one voter, which is counted as started.
            let (count, started) = (voters.len() + 1, voters.iter().filter(started).count() + 1);
            if started < quorum(count) { Err(ChangeRejection::NotEnoughStartedMembers) } else { Ok(()) }
        }
        MemberChange::Remove(id) => {
            if membership.get(*id).is_some_and(|member| member.is_learner) {
                return Ok(());
            }
            let others = || voters.iter().filter(|member| member.id != *id);
            if others().filter(started).count() < quorum(others().count()) {
                return Err(ChangeRejection::NotEnoughStartedMembers);
            }
            // A member that is down does not contribute to the current quorum, so removing it is safe.
            if *id != leader_id && health(*id) == PeerHealth::Down {
                return Ok(());
            }
            if up().saturating_sub(1) < 1 + (voters.len() - 1) / 2 {
                return Err(ChangeRejection::UnhealthyCluster);
            }
            Ok(())
        }
        MemberChange::Update { .. } | MemberChange::Register { .. } | MemberChange::SetCluster { .. } => {
            Ok(())
        }
    }
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

#[cfg(test)]
mod tests {
    use super::PeerHealth::{Down, Healthy, RecentlyUp};
    use super::*;
    use crate::membership::record::Row;

    /// Runs [`check`] with member 1 as the leader. `members` lists the name and health of members 1, 2 and so
    /// on. An empty name means that the member has never started, and a name ending in `?` marks a learner.
    fn check_change(members: &[(&str, PeerHealth)], change: &MemberChange) -> Result<(), ChangeRejection> {
        let row = |(nth, (name, _)): (usize, &(&str, PeerHealth))| {
            let is_learner = name.ends_with('?');
            let id = nth as u64 + 1;
            Row::Member(Member { id: MemberId(id), name: (*name).into(), is_learner, ..Member::default() })
        };
        let membership = ClusterMembers::from_rows(members.iter().enumerate().map(row).collect());
        check(&membership, MemberId(1), change, |id| {
            members.get(id.0 as usize - 1).map_or(Down, |(_, health)| *health)
        })
    }

    fn add(is_learner: bool) -> MemberChange {
        MemberChange::Add(Member { id: MemberId(99), is_learner, ..Member::default() })
    }

    const NOT_STARTED: Result<(), ChangeRejection> = Err(ChangeRejection::NotEnoughStartedMembers);
    const UNHEALTHY: Result<(), ChangeRejection> = Err(ChangeRejection::UnhealthyCluster);

    #[test]
    fn adding_a_member_requires_enough_started_and_healthy_voters() {
        let check = |members: &[(&str, PeerHealth)],
                     voter: Result<(), ChangeRejection>,
                     learner: Result<(), ChangeRejection>| {
            assert_eq!(check_change(members, &add(false)), voter, "adding a voter to {members:?}");
            assert_eq!(check_change(members, &add(true)), learner, "adding a learner to {members:?}");
        };
        check(&[("a", Down)], Ok(()), Ok(()));
        check(&[("", Down)], NOT_STARTED, Ok(()));
        check(&[("a", Down), ("b", Healthy)], Ok(()), Ok(()));
        check(&[("a", Down), ("b", RecentlyUp)], UNHEALTHY, UNHEALTHY);
        check(&[("a", Down), ("", Healthy)], NOT_STARTED, Ok(()));
        check(&[("a", Down), ("b", Healthy), ("c", Healthy)], Ok(()), Ok(()));
        // A cluster of four needs three healthy voters.
        check(&[("a", Down), ("b", Healthy), ("c", RecentlyUp)], UNHEALTHY, UNHEALTHY);
        check(&[("a", Down), ("b", Healthy), ("", Healthy)], NOT_STARTED, Ok(()));
        check(&[("a", Down), ("b", Healthy), ("c", Healthy), ("d", Down)], Ok(()), Ok(()));
        // Learners do not count towards the quorum.
        check(&[("a", Down), ("b", RecentlyUp), ("c?", Healthy)], UNHEALTHY, UNHEALTHY);
    }

    #[test]
    fn removing_a_voter_requires_a_quorum_of_the_others() {
        let check = |members: &[(&str, PeerHealth)], id: MemberId, expected: Result<(), ChangeRejection>| {
            assert_eq!(
                check_change(members, &MemberChange::Remove(id)),
                expected,
                "removing {id} from {members:?}"
            );
        };
        check(&[("a", Down)], MemberId(1), NOT_STARTED);
        check(&[("a", Down), ("b", Healthy)], MemberId(2), Ok(()));
        check(&[("a", Down), ("b", Healthy)], MemberId(1), Ok(()));
        check(&[("a", Down), ("b", Down)], MemberId(2), Ok(()));
        check(&[("a", Down), ("b", RecentlyUp)], MemberId(2), UNHEALTHY);
        check(&[("a", Down), ("", Down)], MemberId(1), NOT_STARTED);
        let one_down = [("a", Down), ("b", Healthy), ("c", Down)];
        check(&one_down, MemberId(3), Ok(()));
        check(&one_down, MemberId(2), UNHEALTHY);
        check(&one_down, MemberId(1), UNHEALTHY);
        let all_up = [("a", Down), ("b", Healthy), ("c", Healthy)];
        (1..=3).for_each(|id| check(&all_up, MemberId(id), Ok(())));
        // An unknown ID passes here and is rejected when the entry is applied.
        check(&all_up, MemberId(9), Ok(()));
        check(&[("a", Down), ("b?", Healthy)], MemberId(2), Ok(()));
        check(&[("a", Down), ("b?", Healthy)], MemberId(1), NOT_STARTED);
    }

    #[test]
    fn promoting_a_learner_requires_enough_started_voters() {
        let check = |members: &[(&str, PeerHealth)], expected: Result<(), ChangeRejection>| {
            let id = members.len() as u64;
            assert_eq!(check_change(members, &MemberChange::Promote(MemberId(id))), expected, "{members:?}");
        };
        check(&[("a", Down), ("b?", Down)], Ok(()));
        check(&[("", Down), ("b?", Down)], NOT_STARTED);
        check(&[("a", Down), ("", Down), ("c?", Down)], Ok(()));
        check(&[("a", Down), ("", Down), ("", Down), ("d?", Down)], NOT_STARTED);
    }
}
