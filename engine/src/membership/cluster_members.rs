//! The members of the cluster as of an applied log entry, and the validation of changes at apply time.
//!
//! Compare `ValidateConfigurationChange` in etcd's `membership/cluster.go`.

use std::collections::{BTreeMap, BTreeSet};

use super::MemberChange;
use super::attributes::ClusterAttributes;
use super::record::MemberRow;
use crate::error::ApiError;
use crate::types::{Member, MemberId};

/// The current members, the IDs of all removed members, and the attributes of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterMembers {
    members: BTreeMap<MemberId, Member>,
    removed: BTreeSet<MemberId>,
    attributes: ClusterAttributes,
}

impl ClusterMembers {
    /// Builds the membership from the decoded rows of the member table.
    pub fn from_rows(rows: Vec<MemberRow>) -> ClusterMembers {
        let mut membership = ClusterMembers::default();
        for row in rows {
            match row {
                MemberRow::Member(member) => drop(membership.members.insert(member.id, member)),
                MemberRow::Removed(id) => drop(membership.removed.insert(id)),
                MemberRow::Cluster(attributes) => membership.attributes = attributes,
            }
        }
        membership
    }

    /// Returns all members in ascending order of ID.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// Returns the members that are not learners.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members().filter(|member| !member.is_learner)
    }

    /// Returns the member with this ID.
    pub fn get(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// Returns whether `id` belongs to a removed member. Such an ID can never be used again.
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.removed.contains(&id)
    }

    /// Returns the IDs of all removed members in ascending order.
    pub fn removed(&self) -> impl Iterator<Item = MemberId> {
        self.removed.iter().copied()
    }

    /// Returns the version and the founding of the cluster.
    #[inline]
    pub fn attributes(&self) -> ClusterAttributes {
        self.attributes
    }

    /// Returns whether the cluster has one member and has never had another.
    pub fn has_only_had_one_member(&self) -> bool {
        self.members.len() == 1 && self.removed.is_empty()
    }

    /// Returns whether there are neither members nor removed IDs.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty() && self.removed.is_empty()
    }

    /// Checks whether `change` is valid for this membership. The result is the same on every member.
    ///
    /// `learners_max` must be the value from the log entry, not the local flag.
    ///
    /// # Errors
    ///
    /// Returns the error for the client if the member does not exist or already exists, a peer URL is in use,
    /// there would be too many learners or no voter, or the member to promote is not a learner. The cluster
    /// version cannot be lowered.
    pub fn check(&self, change: &MemberChange, learners_max: u16) -> Result<(), ApiError> {
        let id = change.id();
        let Some(known) = self.get(id) else {
            return match change {
                MemberChange::Add(member) if !self.is_removed(id) => self.check_new(member, learners_max),
                _ => Err(ApiError::MemberNotFound),
            };
        };
        match change {
            MemberChange::Add(_) => Err(ApiError::MemberExists),
            MemberChange::Promote(_) if !known.is_learner => Err(ApiError::MemberNotLearner),
            // A cluster must always have a voter.
            MemberChange::Remove(_) if self.voters().all(|voter| voter.id == id) => {
                Err(ApiError::NotEnoughStartedMembers)
            }
            MemberChange::Update { peer_urls, .. } => self.check_urls(id, peer_urls),
            MemberChange::SetCluster { attributes, .. } if attributes.version < self.attributes.version => {
                Err(ApiError::NotCapable)
            }
            MemberChange::Promote(_)
            | MemberChange::Remove(_)
            | MemberChange::Register { .. }
            | MemberChange::SetCluster { .. } => Ok(()),
        }
    }

    fn check_new(&self, member: &Member, learners_max: u16) -> Result<(), ApiError> {
        self.check_urls(member.id, &member.peer_urls)?;
        let learners = self.members().filter(|member| member.is_learner).count();
        if member.is_learner && learners >= usize::from(learners_max) {
            return Err(ApiError::TooManyLearners);
        }
        Ok(())
    }

    /// Checks that no member other than `id` uses one of the peer URLs.
    fn check_urls(&self, id: MemberId, urls: &[String]) -> Result<(), ApiError> {
        let mut others = self.members().filter(|member| member.id != id);
        if others.any(|other| other.peer_urls.iter().any(|url| urls.contains(url))) {
            return Err(ApiError::PeerUrlExists);
        }
        Ok(())
    }

    /// Returns the membership that results from `change`, which must have passed [`ClusterMembers::check`].
    ///
    /// # Panics
    ///
    /// Panics if `change` promotes, updates or registers a member that does not exist.
    pub fn with_change(&self, change: &MemberChange) -> ClusterMembers {
        let mut after = self.clone();
        let id = change.id();
        match change {
            MemberChange::Add(member) => drop(after.members.insert(id, member.clone())),
            MemberChange::Remove(_) => {
                after.members.remove(&id);
                after.removed.insert(id);
            }
            MemberChange::Promote(_) => after.member_mut(id).is_learner = false,
            MemberChange::Update { peer_urls, .. } => after.member_mut(id).peer_urls.clone_from(peer_urls),
            MemberChange::Register { name, client_urls, .. } => {
                after.member_mut(id).name.clone_from(name);
                after.member_mut(id).client_urls.clone_from(client_urls);
            }
            MemberChange::SetCluster { attributes, .. } => after.attributes = *attributes,
        }
        after
    }

    fn member_mut(&mut self, id: MemberId) -> &mut Member {
        self.members.get_mut(&id).expect("a validated change refers to an existing member")
    }

    /// Returns the row that `change` has affected. `self` must be the result of that change.
    pub fn changed_row(&self, change: &MemberChange) -> MemberRow {
        match change {
            MemberChange::SetCluster { .. } => MemberRow::Cluster(self.attributes),
            MemberChange::Add(_)
            | MemberChange::Remove(_)
            | MemberChange::Promote(_)
            | MemberChange::Update { .. }
            | MemberChange::Register { .. } => {
                self.get(change.id()).cloned().map_or(MemberRow::Removed(change.id()), MemberRow::Member)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use raft::MemberId;

    use super::*;

    fn member(id: MemberId, is_learner: bool) -> Member {
        let peer_urls = vec![format!("http://peer:{id}")];
        Member { id, name: format!("m{id}"), peer_urls, client_urls: Vec::new(), is_learner }
    }

    fn membership() -> ClusterMembers {
        let mut rows: Vec<MemberRow> =
            [1, 2, 3].map(|id| MemberRow::Member(member(MemberId(id), id == 3))).to_vec();
        rows.push(MemberRow::Removed(MemberId(9)));
        ClusterMembers::from_rows(rows)
    }

    #[test]
    fn invalid_changes_are_rejected() {
        let check = |change: MemberChange, learners_max: u16, expected: Result<(), ApiError>| {
            assert_eq!(membership().check(&change, learners_max), expected, "{change:?}");
        };
        use MemberChange::*;
        check(Add(member(MemberId(4), false)), 1, Ok(()));
        check(Add(member(MemberId(4), true)), 2, Ok(()));
        check(Add(member(MemberId(4), true)), 1, Err(ApiError::TooManyLearners));
        check(Add(member(MemberId(2), false)), 1, Err(ApiError::MemberExists));
        check(Add(member(MemberId(9), false)), 1, Err(ApiError::MemberNotFound));
        check(Add(Member { id: MemberId(4), ..member(MemberId(2), false) }), 1, Err(ApiError::PeerUrlExists));
        for id in [4, 9] {
            check(Remove(MemberId(id)), 1, Err(ApiError::MemberNotFound));
            check(Promote(MemberId(id)), 1, Err(ApiError::MemberNotFound));
            check(Update { id: MemberId(id), peer_urls: vec![] }, 1, Err(ApiError::MemberNotFound));
            check(
                Register { id: MemberId(id), name: "x".into(), client_urls: vec![] },
                1,
                Err(ApiError::MemberNotFound),
            );
        }
        check(Promote(MemberId(3)), 1, Ok(()));
        check(Promote(MemberId(2)), 1, Err(ApiError::MemberNotLearner));
        check(
            Update { id: MemberId(2), peer_urls: vec!["http://peer:2".into(), "http://new:1".into()] },
            1,
            Ok(()),
        );
        check(
            Update { id: MemberId(2), peer_urls: vec!["http://peer:1".into()] },
            1,
            Err(ApiError::PeerUrlExists),
        );
        check(Remove(MemberId(1)), 1, Ok(()));
        check(Remove(MemberId(3)), 1, Ok(()));
        let single_voter = membership().with_change(&Remove(MemberId(1)));
        assert_eq!(single_voter.check(&Remove(MemberId(2)), 1), Err(ApiError::NotEnoughStartedMembers));
        assert_eq!(single_voter.check(&Remove(MemberId(3)), 1), Ok(()));
        assert_eq!(single_voter.check(&Remove(MemberId(1)), 1), Err(ApiError::MemberNotFound));
    }

    #[test]
    fn change_affects_one_row() {
        let row = |change: MemberChange| membership().with_change(&change).changed_row(&change);
        assert_eq!(row(MemberChange::Promote(MemberId(3))), MemberRow::Member(member(MemberId(3), false)));
        assert_eq!(row(MemberChange::Remove(MemberId(1))), MemberRow::Removed(MemberId(1)));
        let attributes = ClusterAttributes::default();
        assert_eq!(
            row(MemberChange::SetCluster { proposer: MemberId(1), attributes }),
            MemberRow::Cluster(attributes)
        );
    }
}
