//! The checks of etcd's `--strict-reconfig-check`, which reject membership changes that endanger the quorum.
//!
//! The leader runs them, because it is the only member that receives messages from all others. (In etcd, the
//! member that received the request runs them, based on its own connections.) Only voters are counted. A
//! member counts as *started* once it has registered its name.

use super::{ChangeRejection, ClusterMembers, MemberChange};
use crate::types::{Member, MemberId};

/// The health of a member, as observed by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerHealth {
    /// The leader has not received a message from the member recently.
    Down,
    /// The member reports that it makes no progress. It may still be needed for a quorum, but must not be relied on.
    Stuck,
    /// The member responds, but has not done so for long enough to count towards a quorum.
    RecentlyUp,
    /// The member has responded for long enough to count towards a quorum.
    Healthy,
}

/// Checks whether `change` is safe to propose.
///
/// `health` reports the health of each member, including the leader.
///
/// # Errors
///
/// Returns [`ChangeRejection::NotEnoughStartedMembers`] if the started voters would not form a quorum after
/// the change, and [`ChangeRejection::UnhealthyCluster`] if the healthy voters would not.
pub(crate) fn check(
    membership: &ClusterMembers,
    change: &MemberChange,
    health: impl Fn(MemberId) -> PeerHealth,
) -> Result<(), ChangeRejection> {
    let voters: Vec<&Member> = membership.voters().collect();
    let started = |member: &&&Member| !member.name.is_empty();
    let is_up = |member: &&&Member| health(member.id) == PeerHealth::Healthy;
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
            if health(*id) == PeerHealth::Down {
                return Ok(());
            }
            // Like etcd, this assumes that any other member is among the healthy ones, unless it is known to be stuck.
            let remaining = if health(*id) == PeerHealth::Stuck { up() } else { up().saturating_sub(1) };
            if remaining < 1 + (voters.len() - 1) / 2 {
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
    use super::PeerHealth::{Down, Healthy, RecentlyUp, Stuck};
    use super::*;
    use crate::membership::record::MemberRow;

    /// Runs [`check`] with member 1 as the leader. `members` lists the name and health of members 1, 2 and so
    /// on. An empty name means that the member has never started, and a name ending in `?` marks a learner.
    fn check_change(members: &[(&str, PeerHealth)], change: &MemberChange) -> Result<(), ChangeRejection> {
        let row = |(nth, (name, _)): (usize, &(&str, PeerHealth))| {
            let is_learner = name.ends_with('?');
            let id = nth as u64 + 1;
            MemberRow::Member(Member {
                id: MemberId(id),
                name: (*name).into(),
                is_learner,
                ..Member::default()
            })
        };
        let membership = ClusterMembers::from_rows(members.iter().enumerate().map(row).collect());
        check(&membership, change, |id| members.get(id.0 as usize - 1).map_or(Down, |(_, health)| *health))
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
        check(&[("a", Healthy)], Ok(()), Ok(()));
        check(&[("", Healthy)], NOT_STARTED, Ok(()));
        check(&[("a", Healthy), ("b", Healthy)], Ok(()), Ok(()));
        check(&[("a", Healthy), ("b", RecentlyUp)], UNHEALTHY, UNHEALTHY);
        check(&[("a", Healthy), ("", Healthy)], NOT_STARTED, Ok(()));
        check(&[("a", Healthy), ("b", Healthy), ("c", Healthy)], Ok(()), Ok(()));
        // A cluster of four needs three healthy voters.
        check(&[("a", Healthy), ("b", Healthy), ("c", RecentlyUp)], UNHEALTHY, UNHEALTHY);
        check(&[("a", Healthy), ("b", Healthy), ("", Healthy)], NOT_STARTED, Ok(()));
        check(&[("a", Healthy), ("b", Healthy), ("c", Healthy), ("d", Down)], Ok(()), Ok(()));
        // Learners do not count towards the quorum.
        check(&[("a", Healthy), ("b", RecentlyUp), ("c?", Healthy)], UNHEALTHY, UNHEALTHY);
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
        check(&[("a", Healthy)], MemberId(1), NOT_STARTED);
        check(&[("a", Healthy), ("b", Healthy)], MemberId(2), Ok(()));
        check(&[("a", Healthy), ("b", Healthy)], MemberId(1), Ok(()));
        check(&[("a", Healthy), ("b", Down)], MemberId(2), Ok(()));
        check(&[("a", Healthy), ("b", RecentlyUp)], MemberId(2), UNHEALTHY);
        check(&[("a", Healthy), ("", Down)], MemberId(1), NOT_STARTED);
        let one_down = [("a", Healthy), ("b", Healthy), ("c", Down)];
        check(&one_down, MemberId(3), Ok(()));
        check(&one_down, MemberId(2), UNHEALTHY);
        check(&one_down, MemberId(1), UNHEALTHY);
        let all_up = [("a", Healthy), ("b", Healthy), ("c", Healthy)];
        (1..=3).for_each(|id| check(&all_up, MemberId(id), Ok(())));
        // An unknown ID passes here and is rejected when the entry is applied.
        check(&all_up, MemberId(9), Ok(()));
        check(&[("a", Healthy), ("b?", Healthy)], MemberId(2), Ok(()));
        check(&[("a", Healthy), ("b?", Healthy)], MemberId(1), NOT_STARTED);
    }

    #[test]
    fn stuck_member_can_be_removed_but_is_not_relied_on() {
        let remove =
            |members: &[(&str, PeerHealth)], id| check_change(members, &MemberChange::Remove(MemberId(id)));
        let follower_stuck = [("a", Healthy), ("b", Healthy), ("c", Stuck)];
        assert_eq!([1, 2, 3].map(|id| remove(&follower_stuck, id)), [UNHEALTHY, UNHEALTHY, Ok(())]);
        assert_eq!(check_change(&follower_stuck, &add(false)), UNHEALTHY);
        let leader_stuck = [("a", Stuck), ("b", Healthy), ("c", Healthy)];
        assert_eq!([1, 2].map(|id| remove(&leader_stuck, id)), [Ok(()), UNHEALTHY]);
        // The stuck member may still store entries, and the cluster would have no quorum without it.
        assert_eq!(remove(&[("a", Healthy), ("b", Down), ("c", Stuck)], 3), UNHEALTHY);
    }

    #[test]
    fn promoting_a_learner_requires_enough_started_voters() {
        let check = |members: &[(&str, PeerHealth)], expected: Result<(), ChangeRejection>| {
            let id = members.len() as u64;
            assert_eq!(check_change(members, &MemberChange::Promote(MemberId(id))), expected, "{members:?}");
        };
        check(&[("a", Healthy), ("b?", Down)], Ok(()));
        check(&[("", Healthy), ("b?", Down)], NOT_STARTED);
        check(&[("a", Healthy), ("", Down), ("c?", Down)], Ok(()));
        check(&[("a", Healthy), ("", Down), ("", Down), ("d?", Down)], NOT_STARTED);
    }
}
