//! Tracks the other members, and decides which of them may connect.
//!
//! | module | responsibility |
//! |---|---|
//! | [`handshake`] | check a peer's founding and version before any message is exchanged |
//! | `dispute` | notice that a new cluster may have been founded by members that started without their data |
//! | `liveness` | track which peers are active, and choose a successor for the leader |
//! | `leader` | detect a change of the leader |
//! | `recovery` | tell the operator which members have lost data |
//! | `attributes` | record the founding and raise the cluster version |
//! | `local_member` | register this member's name and client URLs |
//!
//! Changes of the set of members are in `replica::membership`.

mod attributes;
pub(super) mod dispute;
pub mod handshake;
mod leader;
pub(super) mod liveness;
mod local_member;
pub(super) mod recovery;

use std::collections::BTreeSet;
use std::time::Instant;

use raft::{ConfChange, Evidence, LogIndex, MemberId, Raft};
use storage::disk::FileName;
use storage::wal;

use super::condition::StuckCause;
use super::message::Message;
use super::shared::SharedState;
use super::{Config, Notice};
use crate::checkpoint_meta::CONF_CHANGE;
use crate::error::ApiError;
use crate::membership::change::MemberProposal;
use crate::membership::version::ClusterVersion;
use crate::membership::{ClusterMembers, MemberChange};
use attributes::AttributeProposer;
use dispute::Dispute;
use handshake::StopReason;
use leader::LeaderTracker;
use liveness::PeerLiveness;
use local_member::LocalMember;
use recovery::{NoOtherVoter, RecoveryMonitor};

/// The part of a replica that owns the state of its peers and of the connections to them.
#[derive(Debug)]
pub(super) struct Peers {
    liveness: PeerLiveness,
    leader: LeaderTracker,
    recovery: RecoveryMonitor,
    attributes: AttributeProposer,
    dispute: Dispute,
    local_member: LocalMember,
    /// The members whose registration was in the WAL at startup. Even an uncommitted one shows that the
    /// member has run.
    registered_in_wal: BTreeSet<MemberId>,
    /// The applied index at which this process first had the final identifier of its founding.
    founded_at: Option<LogIndex>,
    /// The first reason to stop that a handshake has revealed.
    stop_reason: Option<StopReason>,
}

impl Peers {
    /// Creates the part. `entries` are the entries that the WAL holds after the checkpoint.
    pub(super) fn new(config: &Config, entries: &[wal::Entry]) -> Peers {
        Peers {
            liveness: PeerLiveness::new(config),
            leader: LeaderTracker::new(config),
            recovery: RecoveryMonitor::default(),
            attributes: AttributeProposer::new(config),
            dispute: Dispute::default(),
            local_member: LocalMember::new(config),
            registered_in_wal: entries.iter().filter_map(registered_member).collect(),
            founded_at: None,
            stop_reason: None,
        }
    }

    /// Returns the recent activity of each peer.
    pub(super) fn liveness(&self) -> &PeerLiveness {
        &self.liveness
    }

    /// Returns the member that disputes the founding of `members`, if any.
    pub(super) fn claimant(&self, members: &ClusterMembers) -> Option<MemberId> {
        self.dispute.claimant(members)
    }

    /// Takes note of a message from a member that has not been removed, before it is handled.
    pub(super) fn on_message(&mut self, now: Instant, message: &Message) {
        // Health messages go to all members, and need no durable term. They are no evidence that their sender still
        // hears or follows this one.
        if matches!(message, Message::Health { .. }) {
            self.liveness.on_sign_of_life(now, message.from());
        } else {
            self.liveness.on_message(now, message.from());
        }
    }

    /// Records on the leader whether `peer` is recovering, after Raft has handled a message from it.
    pub(super) fn after_message(&mut self, peer: MemberId, raft: &Raft) {
        if raft.is_leader() {
            let is_recovering = raft.is_follower_recovering(peer);
            self.recovery.on_follower(peer, is_recovering);
            if is_recovering {
                self.liveness.mark_down(peer);
            }
        }
    }

    /// Records that a message of `peer` was dropped, because its `term` is too far ahead.
    pub(super) fn on_term_rejected(&mut self, now: Instant, peer: MemberId, term: u64) {
        self.recovery.on_term_rejected(now, peer, term);
    }

    /// Records that `peer` has asked for a snapshot to replace its damaged store.
    pub(super) fn on_damaged(&mut self, now: Instant, peer: MemberId) {
        self.liveness.on_damaged(now, peer);
    }

    /// Replaces the list of the members that are stuck, which may include this one.
    pub(super) fn set_stuck(&mut self, stuck: impl Iterator<Item = (MemberId, StuckCause)>) {
        self.liveness.set_stuck(stuck);
    }

    /// Records Raft's current term and leader. Returns whether either has changed since the previous call.
    pub(super) fn observe_leader(&mut self, now: Instant, raft: &Raft) -> bool {
        self.leader.observe(now, raft.term(), raft.leader())
    }

    /// Returns the error for a proposed request that was admitted at `admitted_at` and has timed out.
    pub(super) fn timeout_error(&self, admitted_at: Instant) -> ApiError {
        self.leader.timeout_error(admitted_at)
    }

    /// Records that two or more of Raft's ticks were due at once.
    pub(super) fn on_late_tick(&mut self, raft: &Raft) {
        self.leader.on_late_tick(raft);
    }

    /// Reports on this member's recovery, if that is due.
    pub(super) fn tick(&mut self, now: Instant, raft: &Raft) {
        self.recovery.on_tick(now, raft);
    }

    /// Takes over the claims that the replica before a Raft snapshot has heard.
    pub(super) fn inherit(&mut self, old: &mut Peers) {
        self.dispute = std::mem::take(&mut old.dispute);
    }

    /// Takes note of a `change` that a follower has forwarded. Returns whether it only reports a claimant.
    pub(super) fn on_forwarded(&mut self, change: &ConfChange) -> bool {
        self.dispute.on_forwarded(change)
    }

    /// On the leader, proposes the founding, its claimant or a higher cluster version if that is due. Returns whether it
    /// did. A follower reports its claimant to the leader instead.
    pub(super) fn propose_attributes(&mut self, now: Instant, shared: &mut SharedState) -> bool {
        self.dispute.advance(now, shared);
        let members = shared.store.members();
        !shared.is_stopping
            && self.attributes.poll(now, &mut shared.raft, members, self.dispute.claimant(members))
    }

    /// Returns the change that registers this member's name and client URLs, if an attempt is due.
    pub(super) fn poll_register(&mut self, now: Instant, shared: &SharedState) -> Option<MemberChange> {
        let raft = &shared.raft;
        if self.founded_at.is_none()
            && shared.store.members().attributes().founding_id().is_some_and(|id| !id.is_provisional())
        {
            self.founded_at = Some(LogIndex(shared.applies.applied().index));
        }
        // A handshake tells a registered member whose log lacks the founding that it has lost its data. A member that
        // takes part in handshakes therefore registers only when that entry is durable.
        let may_register = self.founded_at.is_some_and(|index| index <= raft.durable_index())
            || shared.config.founding.is_none();
        if !may_register || raft.leader().is_none() {
            return None;
        }
        self.local_member.poll_register(now, shared.store.members())
    }

    pub(super) fn poll_notice(&mut self) -> Option<Notice> {
        self.recovery.poll_notice().or_else(|| self.dispute.poll_notice())
    }

    pub(super) fn late_heartbeat_count(&self) -> u64 {
        self.leader.late_heartbeat_count()
    }

    pub(super) fn rejected_term_count(&self) -> u64 {
        self.recovery.rejected_term_count()
    }

    pub(super) fn recovering_follower_count(&self) -> usize {
        self.recovery.recovering_follower_count()
    }
}

/// Returns the ID of the member that registers its name and client URLs in `entry`, if any.
fn registered_member(entry: &wal::Entry) -> Option<MemberId> {
    let change = (entry.kind == CONF_CHANGE).then(|| ConfChange::decode(&entry.data).ok())??;
    match MemberProposal::decode(&change)?.change {
        MemberChange::Register { id, .. } => Some(id),
        _ => None,
    }
}

/// The driver's read access to the state of the peers, from [`Replica::peers`](super::Replica::peers).
#[derive(Clone, Copy)]
pub struct PeersView<'a> {
    pub(super) peers: &'a Peers,
    pub(super) shared: &'a SharedState,
}

impl PeersView<'_> {
    /// Returns whether the cluster's membership records this member's current name and client URLs.
    pub fn is_registered(self) -> bool {
        self.peers.local_member.is_registered(self.shared.store.members())
    }

    /// Returns the initial member that disputes the founding of this new cluster, because it has the data of an earlier
    /// one. While there is such a member, the driver must serve no keys; see [`dispute_advice`](super::dispute_advice).
    #[inline]
    pub fn claimant(self) -> Option<MemberId> {
        self.peers.dispute.claimant(self.shared.store.members())
    }

    /// Returns whether another member is a voter, and could therefore repair damage to this member's data.
    pub fn has_other_voters(self) -> bool {
        self.shared.has_other_voters()
    }

    /// Returns how many more voters must connect to this member before they can form a quorum.
    pub fn voters_missing_for_quorum(self) -> usize {
        let voters = &self.shared.raft.conf_state().voters;
        let is_present =
            |id: MemberId| id == self.shared.config.member || self.peers.liveness.is_connected(id);
        (voters.len() / 2 + 1).saturating_sub(voters.iter().filter(|voter| is_present(**voter)).count())
    }

    /// Returns whether this member has lost its connections with so many voters that no write or linearizable read can
    /// complete. A follower needs only its leader.
    pub fn lacks_quorum(self) -> bool {
        let (raft, liveness) = (&self.shared.raft, &self.peers.liveness);
        let Some(leader) = raft.leader() else { return self.voters_missing_for_quorum() > 0 };
        let voters = &raft.conf_state().voters;
        let remaining = voters.iter().filter(|voter| !liveness.has_closed(**voter)).count();
        remaining <= voters.len() / 2 && (raft.is_leader() || liveness.has_closed(leader))
    }

    /// Returns the followers that have been silent for an election timeout, or that are repairing their data. The
    /// list is empty unless this member is the leader, because followers do not send messages to each other.
    pub fn inactive_followers(self, now: Instant) -> Vec<MemberId> {
        let raft = &self.shared.raft;
        let peers = raft.conf_state().members().filter(|id| *id != self.shared.config.member);
        peers.filter(|peer| raft.is_leader() && self.peers.liveness.is_down(now, *peer)).collect()
    }

    /// Returns why the driver must stop this member, if a handshake has revealed a reason. The driver uses
    /// [`Replica::stop`](super::Replica::stop), which waits until a reason that must outlast the process is durable.
    #[inline]
    pub fn stop_reason(self) -> Option<StopReason> {
        self.peers.stop_reason
    }
}

/// The driver's access to the state of the peers, from [`Replica::peers_mut`](super::Replica::peers_mut).
pub struct PeersHandle<'a> {
    pub(super) peers: &'a mut Peers,
    pub(super) shared: &'a mut SharedState,
}

impl PeersHandle<'_> {
    fn view(&self) -> PeersView<'_> {
        PeersView { peers: self.peers, shared: self.shared }
    }

    /// Reports that `member` is connected, whichever of the two has dialled.
    ///
    /// A member that has restarted starts a pre-vote as soon as it is connected to all voters. For an imported member,
    /// a quorum is enough. A majority has then left etcd, so there is no earlier leader to wait for.
    pub fn on_connected(&mut self, now: Instant, member: MemberId) {
        self.peers.liveness.on_connected(now, member);
        self.shared.raft.report_connected(member);
        if self.shared.markers.has(FileName::UnverifiedImport) && self.view().voters_missing_for_quorum() == 0
        {
            self.shared.raft.campaign_if_leaderless();
        }
    }

    /// Reports that the last connection with `member` has ended. If it was the leader and stays silent, an
    /// election starts after half an election timeout. If it has been removed, the election starts at once.
    pub fn on_disconnected(&mut self, member: MemberId) {
        self.peers.liveness.on_disconnected(member);
        self.peers.attributes.on_disconnected(member);
        // A leader steps down when it applies its own removal, but may no longer say so.
        let is_removed = self.shared.store.members().is_removed(member);
        let evidence = if is_removed { Evidence::Resigned } else { Evidence::Disconnected };
        self.shared.raft.report_leader_loss(member, evidence);
    }

    /// Reports that the process of `member` has ended: its address has refused a connection after the last one had
    /// closed, or a new process has answered. If it was the leader, an election starts at once.
    pub fn on_stopped(&mut self, member: MemberId) {
        self.shared.raft.report_leader_loss(member, Evidence::Stopped);
    }

    /// Reports the highest cluster version that `peer` supports. It holds until
    /// [`PeersHandle::on_disconnected`].
    pub fn on_peer_version(&mut self, peer: MemberId, supported: ClusterVersion) {
        self.peers.attributes.on_peer_version(peer, supported);
    }

    /// Reports that a peer has rejected this member's connection because this member was removed.
    pub fn mark_removed(&mut self) {
        self.shared.is_removed = true;
    }

    /// Reports evidence from a peer that this member has lost data, for example because its data directory
    /// was rolled back. The member steps down if it is the leader, and recovers as described for
    /// [`Config::has_lost_data`]. Repeated calls have no further effect until it has recovered.
    ///
    /// # Errors
    ///
    /// Returns [`NoOtherVoter`] if this member is the only voter that it knows. It may then have committed
    /// entries on its own that conflict with the cluster's, so the driver must exit.
    pub fn report_data_loss(&mut self) -> Result<(), NoOtherVoter> {
        let SharedState { raft, config, .. } = self.shared;
        if !raft.has_unknown_loss() && raft.conf_state().voters == [config.member] {
            return Err(NoOtherVoter);
        }
        raft.report_data_loss();
        Ok(())
    }
}

#[cfg(test)]
mod tests;
