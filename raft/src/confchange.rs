//! Membership changes, one member at a time (thesis §4.1), with the same restrictions as in etcd.
//!
//! A change is an ordinary log entry, and the new configuration takes effect only when that entry is
//! *applied*. Three rules keep this safe:
//!
//! - A leader proposes no change while another change in its log is unapplied. Consecutive configurations
//!   therefore differ by one voter at most, and their majorities overlap.
//! - A leader proposes no change before it has committed an entry in its own term. This fixes the flaw that
//!   was found in the published single-server algorithm in 2015.
//! - A member does not campaign while it has a committed change that it has not applied (see `election.rs`).
//!
//! This module rejects only changes that would break consensus. Checking whether members are started,
//! connected or allowed to join is the caller's responsibility.

use bytes::{BufMut, Bytes, BytesMut};

use crate::progress::{Progress, ProgressState};
use crate::propose::{ProposeError, Proposed};
use crate::raft::Raft;
use crate::seeded;
use crate::types::{ConfState, EntryKind, LogIndex, MemberId};

/// The operation that a [`ConfChange`] performs on its member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfChangeOp {
    /// Adds a new voter, or promotes a learner to a voter.
    AddVoter,
    /// Adds a learner, which receives the log but does not count toward a quorum.
    AddLearner,
    /// Removes the member from the cluster.
    Remove,
    /// Leaves the configuration unchanged. The caller uses `context` to update the member's attributes in log
    /// order with the other changes.
    Update,
}

/// A membership change that affects one member. It is stored as the data of an [`EntryKind::ConfChange`]
/// entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfChange {
    /// The operation to perform.
    pub op: ConfChangeOp,
    /// The member to add, remove or update.
    pub member: MemberId,
    /// Caller-defined data about the member, such as its name and URLs. This crate does not interpret it.
    pub context: Bytes,
}

/// The error returned when bytes from the disk or from a peer are not a valid [`ConfChange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed membership change: the data is too short or the operation is unknown")]
pub struct MalformedConfChange;

/// The reason why the leader rejected a requested membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfChangeError {
    /// The change would remove the only voter.
    #[error("the last voter cannot be removed")]
    LastVoter,
    /// The change would demote a voter to a learner. Remove the voter and add a learner with a new ID
    /// instead.
    #[error("a voter cannot become a learner; remove it and add a new learner instead")]
    AlreadyVoter,
    /// The learner to be promoted has less than 90% of the leader's log (etcd's readiness rule).
    #[error("the learner is not in sync with the leader; retry when it has caught up")]
    LearnerNotReady,
    /// The member ID is zero, which is reserved to mean "no member".
    #[error("the member ID must not be zero")]
    ZeroId,
}

impl ConfChange {
    /// Encodes the change as entry data: the operation (1 byte), the member ID (8 bytes, little-endian), and
    /// then the context.
    pub fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(9 + self.context.len());
        bytes.put_u8(match self.op {
            ConfChangeOp::AddVoter => 0,
            ConfChangeOp::AddLearner => 1,
            ConfChangeOp::Remove => 2,
            ConfChangeOp::Update => 3,
        });
        bytes.put_u64_le(self.member.0);
        bytes.put_slice(&self.context);
        bytes.freeze()
    }

    /// Decodes the output of [`encode`](Self::encode). The returned `context` shares its memory with `data`.
    ///
    /// # Errors
    ///
    /// Returns [`MalformedConfChange`] if `data` is shorter than 9 bytes or the operation is unknown.
    pub fn decode(data: &Bytes) -> Result<Self, MalformedConfChange> {
        let (&op, rest) = data.split_first().ok_or(MalformedConfChange)?;
        let member = rest.first_chunk().ok_or(MalformedConfChange)?;
        let op = match op {
            0 => ConfChangeOp::AddVoter,
            1 => ConfChangeOp::AddLearner,
            2 => ConfChangeOp::Remove,
            3 => ConfChangeOp::Update,
            _ => return Err(MalformedConfChange),
        };
        Ok(Self { op, member: MemberId(u64::from_le_bytes(*member)), context: data.slice(9..) })
    }
}

impl ConfState {
    /// Returns the configuration that results from applying `change`.
    ///
    /// Applying the same change twice has no further effect. A change that would leave no voters is ignored.
    pub fn after(&self, change: &ConfChange) -> Self {
        let others = |ids: &[MemberId]| -> Vec<MemberId> {
            ids.iter().copied().filter(|&id| id != change.member).collect()
        };
        let (mut voters, mut learners) = (others(&self.voters), others(&self.learners));
        match change.op {
            ConfChangeOp::AddVoter => voters.push(change.member),
            ConfChangeOp::AddLearner => learners.push(change.member),
            ConfChangeOp::Remove => {}
            ConfChangeOp::Update => return self.clone(),
        }
        if voters.is_empty() { self.clone() } else { Self::new(voters, learners) }
    }
}

impl Raft {
    /// Proposes `change` as one log entry.
    ///
    /// # Errors
    ///
    /// - Any error of [`propose`](Self::propose).
    /// - [`ProposeError::ConfChangePending`] or [`ProposeError::LeaderNotReady`] if the leader cannot accept
    ///   a change yet. The caller can retry later.
    /// - [`ProposeError::InvalidConfChange`] if the change is not allowed in the current configuration.
    pub fn propose_conf_change(&mut self, change: &ConfChange) -> Result<Proposed, ProposeError> {
        self.check_proposal()?;
        if self.has_pending_conf_change() {
            return Err(ProposeError::ConfChangePending);
        }
        if !self.has_committed_in_term() {
            return Err(ProposeError::LeaderNotReady);
        }
        self.conf_change_error(change).map_or(Ok(()), |error| Err(ProposeError::InvalidConfChange(error)))?;
        let index = self.append_entry(EntryKind::ConfChange, change.encode());
        self.pending_conf_index = index;
        self.after_append();
        Ok(Proposed { term: self.term, first: index, last: index })
    }

    /// Returns whether this member is ready for a membership change. That requires it to be the leader, to
    /// have committed an entry in its term, and to have no leader transfer or other change in progress.
    pub fn accepts_conf_changes(&self) -> bool {
        self.has_committed_in_term() && self.transfer.is_none() && !self.has_pending_conf_change()
    }

    /// Returns whether this member is the leader and the only voter, and no membership change is pending.
    /// A member that is being added may apply its addition, and serve clients, before the leader has applied
    /// it.
    pub fn is_sole_voter(&self) -> bool {
        self.is_leader() && self.conf.voters == [self.config.id] && !self.has_pending_conf_change()
    }

    /// Returns whether the leader's log may hold a membership change that it has not applied.
    fn has_pending_conf_change(&self) -> bool {
        seeded!(OverlapConfChanges, return false);
        self.pending_conf_index > self.log.applied()
    }

    /// Returns whether `member` has at least 90% of the leader's durable log (etcd's `isLearnerReady`).
    ///
    /// Returns `None` if this member is not the leader or `member` is not in the configuration.
    pub fn is_in_sync(&self, member: MemberId) -> Option<bool> {
        let is_known = self.is_leader() && self.conf.members().any(|known| known == member);
        is_known.then(|| member == self.config.id || self.is_caught_up(member))
    }

    /// Applies a change returned by [`poll_committed`](Self::poll_committed), and returns the new
    /// configuration.
    ///
    /// Call this before reporting the entry to [`applied`](Self::applied). To discard a committed change,
    /// skip this call; every member must then make the same decision. Applying a change again after a restart
    /// has no further effect.
    pub fn apply_conf_change(&mut self, change: &ConfChange) -> &ConfState {
        let conf = self.conf.after(change);
        if conf != self.conf {
            self.outbox.conf_state(conf.clone());
            self.switch_conf(conf);
        }
        &self.conf
    }

    /// Replaces the configuration with `conf`. A leader that is no longer a voter steps down.
    pub(crate) fn switch_conf(&mut self, conf: ConfState) {
        self.conf = conf;
        self.sync_peers();
        if self.transfer.as_ref().is_some_and(|transfer| !self.conf.is_voter(transfer.to)) {
            self.abort_transfer();
        }
        if !self.is_leader() {
            return;
        }
        if !self.conf.is_voter(self.config.id) {
            self.become_follower(self.term, None);
            return;
        }
        // The quorum may have shrunk enough to commit waiting entries. A new member starts in the probe state
        // and needs its first `Append`.
        self.maybe_commit();
        let is_new = |(id, peer): (&MemberId, &Progress)| (peer.state == ProgressState::Probe).then_some(*id);
        let new: Vec<MemberId> = self.peers.iter().filter_map(is_new).collect();
        for to in new {
            self.send_append(to, true);
        }
        self.advance_reads();
    }

    /// Adds and removes [`Progress`] records so that there is one for every other member of the
    /// configuration.
    pub(crate) fn sync_peers(&mut self) {
        let id = self.config.id;
        self.peers.retain(|peer, _| {
            seeded!(CountRemovedMember, return true);
            self.conf.is_voter(*peer) || self.conf.is_learner(*peer)
        });
        let next = self.log.last_index().next();
        for peer in self.conf.members().filter(|&member| member != id) {
            self.peers.entry(peer).or_insert_with(|| Progress::for_new_member(&self.config, next));
        }
    }

    /// Returns the reason why `change` is not allowed in the current configuration, if there is one.
    fn conf_change_error(&self, change: &ConfChange) -> Option<ConfChangeError> {
        let member = change.member;
        let is_voter = self.conf.is_voter(member);
        match change.op {
            _ if member == MemberId(0) => Some(ConfChangeError::ZeroId),
            ConfChangeOp::Remove if self.conf.voters == [member] => Some(ConfChangeError::LastVoter),
            ConfChangeOp::AddLearner if is_voter => Some(ConfChangeError::AlreadyVoter),
            ConfChangeOp::AddVoter if self.conf.is_learner(member) && !self.is_caught_up(member) => {
                Some(ConfChangeError::LearnerNotReady)
            }
            _ => None,
        }
    }

    /// Returns whether `learner` has at least 90% of the leader's durable log (etcd's `isLearnerReady`).
    fn is_caught_up(&self, learner: MemberId) -> bool {
        let matched = self.peers.get(&learner).map_or(LogIndex(0), Progress::quorum_match_index);
        matched.0.saturating_mul(10) >= self.log.stable().0.saturating_mul(9)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(op: ConfChangeOp, member: u64) -> ConfChange {
        ConfChange { op, member: MemberId(member), context: Bytes::new() }
    }

    fn conf(voters: &[u64], learners: &[u64]) -> ConfState {
        let ids = |raw: &[u64]| raw.iter().copied().map(MemberId).collect::<Vec<_>>();
        ConfState::new(ids(voters), ids(learners))
    }

    fn applying_a_change(before: ConfState, op: ConfChangeOp, member: u64, expected: ConfState) {
        let change = change(op, member);
        let after = before.after(&change);
        assert_eq!(after, expected);
        assert_eq!(after.after(&change), expected, "applying a change twice must have no further effect");
        assert!(after.is_well_formed());
    }

    use ConfChangeOp::*;

    cases! {
        applying_a_change {
            adds_the_first_voter: (conf(&[], &[]), AddVoter, 1, conf(&[1], &[]));
            adds_another_voter: (conf(&[1, 3], &[]), AddVoter, 2, conf(&[1, 2, 3], &[]));
            ignores_adding_an_existing_voter: (conf(&[1, 2], &[]), AddVoter, 2, conf(&[1, 2], &[]));
            promotes_a_learner: (conf(&[1], &[2]), AddVoter, 2, conf(&[1, 2], &[]));
            adds_a_learner: (conf(&[1], &[]), AddLearner, 2, conf(&[1], &[2]));
            demotes_a_voter: (conf(&[1, 2], &[]), AddLearner, 2, conf(&[1], &[2]));
            ignores_demoting_the_last_voter: (conf(&[1], &[2]), AddLearner, 1, conf(&[1], &[2]));
            removes_a_voter: (conf(&[1, 2], &[3]), Remove, 2, conf(&[1], &[3]));
            removes_a_learner: (conf(&[1, 2], &[3]), Remove, 3, conf(&[1, 2], &[]));
            ignores_removing_the_last_voter: (conf(&[1], &[3]), Remove, 1, conf(&[1], &[3]));
            ignores_removing_an_unknown_member: (conf(&[1, 2], &[3]), Remove, 9, conf(&[1, 2], &[3]));
            keeps_the_members_on_update: (conf(&[1, 2], &[3]), Update, 2, conf(&[1, 2], &[3]));
        }
    }

    #[test]
    fn conf_change_round_trips_and_malformed_data_is_rejected() {
        for op in [AddVoter, AddLearner, Remove, Update] {
            let change = ConfChange { op, member: MemberId(77), context: Bytes::from_static(b"http://a:1") };
            assert_eq!(ConfChange::decode(&change.encode()), Ok(change));
        }
        for malformed in [&b""[..], b"\x00", b"\x00\x01\x02\x03\x04\x05\x06\x07", b"\x04\x01\0\0\0\0\0\0\0"] {
            assert_eq!(ConfChange::decode(&Bytes::copy_from_slice(malformed)), Err(MalformedConfChange));
        }
    }
}
