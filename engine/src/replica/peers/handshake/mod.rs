//! Decides whether two members may exchange messages.
//!
//! Both ends of a connection send their [`PeerState`] in the handshake, and each checks the other's with
//! [`PeersHandle::check`] before it reads or sends any message. The check compares the foundings and the versions
//! of the two members. `docs/internals/cluster-identity.md` gives the reasons for the rules.
//!
//! Members that disagree about their IDs never exchange messages, but one of them may learn from the other's
//! [`Listing`] that it has lost its data.

use raft::{ConfChange, Entry};
use storage::seeded;

use super::{PeersHandle, PeersView};
use crate::membership::attributes::{Founding, FoundingId, Origin};
use crate::membership::change::MemberProposal;
use crate::membership::version::{ClusterVersion, TooOld, VersionSupport};
use crate::membership::{ClusterMembers, MemberChange};
use crate::mvcc::store::StoreState;
use crate::replica::shared::{Mode, SharedState};
use crate::types::MemberId;

/// The state that a member sends to a peer in a handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerState {
    /// The highest cluster version that the sender's release supports.
    pub supported_version: ClusterVersion,
    /// The cluster version as of the last entry that the sender has applied.
    pub cluster_version: ClusterVersion,
    /// The identifier of the sender's founding, if the sender has learnt it.
    pub founding: Option<FoundingId>,
    /// The index of the sender's last applied entry if its identifier is provisional. Otherwise it is the
    /// index of the entry that settled the identifier, or 0.
    pub founding_index: u64,
    /// Whether the sender's log starts from a restored or imported store, which only a snapshot can transfer.
    pub is_restored: bool,
    /// Whether the sender's log shows that the receiver has registered, and so has run before.
    pub receiver_has_run: bool,
    /// Whether the sender speaks for its cluster, because it is the leader or the only voter besides the
    /// receiver. Otherwise it may have an outdated membership, or be a leftover of a cluster that no longer
    /// exists.
    pub speaks_for_cluster: bool,
}

/// The IDs under which a cluster knows the member at some peer URL.
///
/// An empty member derives its IDs from its flags. Those of its cluster differ after a restore with another
/// token, after an import, and after the member has been replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listing {
    /// The ID of the cluster.
    pub cluster: u64,
    /// The ID of the member.
    pub member: MemberId,
}

/// The reason why a member does not accept messages from a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The peer has been removed from the cluster.
    Removed,
    /// The peer's release does not support the given version of the cluster.
    PeerTooOld(ClusterVersion),
    /// The peer belongs to another founding than this member's, which is given.
    OtherFounding(FoundingId),
    /// The peer's log starts from a restored or imported store, and this member's log from an empty one.
    RestoredPeer,
    /// The peer lists this member in an earlier cluster, but this member has since founded one with other empty
    /// members.
    EarlierCluster,
    /// The peer is not a member, and either it knows no founding or this member is the only voter.
    UnknownPeer,
    /// The peer has shown that this member must stop.
    MustStop(StopReason),
}

/// The reason why a member must stop because of what it learnt in a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// This member's release does not support the version of the cluster.
    TooOld(TooOld),
    /// This member lost its data and founded a new cluster, or was rolled back to a time when it was the only
    /// voter, although its old cluster still exists.
    Refounded {
        /// The member of the old cluster that has connected to this member.
        peer: MemberId,
    },
    /// This member started empty, and a cluster with data lists its peer URL under other IDs. Its own log is
    /// unused, so it must start again under those IDs, as a member that has lost its data.
    Listed(Listing),
}

/// The state of the local member that a peer's handshake is checked against.
struct PeerCheck<'a> {
    versions: VersionSupport,
    members: &'a ClusterMembers,
    /// The founding, which a quarantined member knows even if `members` is empty.
    founding: Option<Founding>,
    /// The member's own [`PeerState::founding_index`].
    founding_index: u64,
    /// Whether the member was bootstrapped with an `--initial-cluster` that names only itself.
    is_sole_initial_member: bool,
    /// Whether no key has ever been written.
    is_store_unused: bool,
}

impl PeerCheck<'_> {
    /// Checks the handshake in which the member `peer` sent `state`.
    ///
    /// The foundings are compared first, so a member of another founding can neither be told that it was
    /// removed nor report a cluster version.
    fn check(&self, peer: MemberId, state: &PeerState) -> Result<(), Refusal> {
        let attributes = self.members.attributes();
        let is_removed = self.members.is_removed(peer);
        match (self.founding, state.founding) {
            (Some(ours), Some(theirs)) if self.is_unrelated(state) => {
                return Err(match ours.origin {
                    Origin::Forced { replaced: Some(replaced) }
                        if [replaced, replaced.to_provisional()].contains(&theirs) && is_removed =>
                    {
                        Refusal::Removed
                    }
                    Origin::Bootstrap if self.is_refounded(state) => {
                        Refusal::MustStop(StopReason::Refounded { peer })
                    }
                    _ => Refusal::OtherFounding(ours.id),
                });
            }
            (Some(_), None)
                if !is_removed && !self.members.is_empty() && self.members.get(peer).is_none() =>
            {
                return Err(Refusal::UnknownPeer);
            }
            _ => {}
        }
        if is_removed {
            return Err(Refusal::Removed);
        }
        if state.supported_version < attributes.version {
            return Err(Refusal::PeerTooOld(attributes.version));
        }
        self.versions.check(state.cluster_version).map_err(|old| Refusal::MustStop(StopReason::TooOld(old)))
    }

    /// Returns whether the foundings show that this member and the peer that sent `state` have different
    /// logs.
    fn is_unrelated(&self, state: &PeerState) -> bool {
        let Some((ours, theirs)) = self.founding.map(|founding| founding.id).zip(state.founding) else {
            return false;
        };
        if !ours.is_related_to(theirs) {
            return true;
        }
        seeded!(IgnoreSettledIndex, return false);
        // A member that had followed the same log that far would have settled its identifier too.
        let has_passed = |applied: u64, settled: u64| settled != 0 && applied >= settled;
        match (ours.is_provisional(), theirs.is_provisional()) {
            (true, false) => has_passed(self.founding_index, state.founding_index),
            (false, true) => has_passed(state.founding_index, self.founding_index),
            _ => false,
        }
    }

    /// Returns whether a peer of another founding proves that this member was bootstrapped by accident.
    ///
    /// A cluster that has ever had a second member is never stopped. A single member that holds data is not
    /// stopped by a peer that may be a leftover.
    fn is_refounded(&self, state: &PeerState) -> bool {
        self.is_sole_initial_member
            && self.members.has_only_had_one_member()
            && state.receiver_has_run
            && (state.speaks_for_cluster || self.is_store_unused)
    }
}

/// The state that this member shows in a handshake, and the conclusions that it draws from a peer's.
impl<'a> PeersView<'a> {
    /// Returns the state to send in a handshake with `peer`.
    ///
    /// Returns `None` for a short time after the start, while the member may be about to apply the entry that
    /// records its founding. It must then neither open nor accept a connection.
    pub fn handshake_state(self, peer: MemberId) -> Option<PeerState> {
        let members = self.shared.store.members();
        let attributes = members.attributes();
        let is_unfounded = attributes.founding.is_none() && self.shared.config.founding.is_some();
        let founds_alone = self.shared.config.is_sole_initial_member()
            && self.shared.raft.conf_state().members().count() == 1;
        let is_provisional = attributes.founding_id().is_some_and(FoundingId::is_provisional);
        if (is_unfounded && founds_alone)
            || ((is_unfounded || is_provisional) && !self.shared.applies.is_empty())
        {
            return None;
        }
        let founding = self.founding();
        let is_only_other_voter =
            members.voters().all(|voter| [self.shared.config.member, peer].contains(&voter.id));
        Some(PeerState {
            supported_version: self.shared.config.versions.latest,
            cluster_version: attributes.version,
            founding: founding.map(|founding| founding.id),
            founding_index: self.founding_index(),
            is_restored: founding.is_some_and(Founding::is_restored),
            receiver_has_run: self.has_run(peer),
            speaks_for_cluster: self.shared.is_caught_up_leader() || is_only_other_voter,
        })
    }

    /// Returns whether the peer that sent `state` has a log that is unrelated to this member's, so that no
    /// message may be sent to it. The driver repeats the check on open connections when the membership has
    /// changed, because this member may have learnt its founding since the handshake.
    pub fn is_of_other_founding(self, state: &PeerState) -> bool {
        self.peer_check().is_unrelated(state)
            || self.conflicts_with_restored(state)
            || self.is_in_later_founding(state)
    }

    /// Returns whether this member has founded a cluster alone and holds no data, so that any member of an
    /// earlier cluster would stop it.
    pub fn may_be_refounded(self) -> bool {
        let check = self.peer_check();
        check.founding.is_none_or(|founding| founding.origin == Origin::Bootstrap)
            && check.is_refounded(&PeerState { receiver_has_run: true, ..PeerState::default() })
    }

    /// Returns the IDs that a dialer should have instead of its `own`, if it may be an emptied member of this
    /// cluster. It has sent `peer_urls` and `state`. The driver rejects such a dialer with these IDs, which the
    /// dialer passes to [`PeersHandle::on_listed`].
    pub fn listing_of(self, own: Listing, peer_urls: &[String], state: &PeerState) -> Option<Listing> {
        let (members, config) = (self.shared.store.members(), &self.shared.config);
        if state.founding.is_some() || (own.cluster == config.cluster && members.get(own.member).is_some()) {
            return None;
        }
        let listed = members.members().find(|member| {
            member.id != config.member && member.peer_urls.iter().any(|url| peer_urls.contains(url))
        })?;
        let should_have_data = self.has_run(listed.id) || self.founding().is_some_and(Founding::is_restored);
        should_have_data.then_some(Listing { cluster: config.cluster, member: listed.id })
    }

    /// Returns whether this member's log shows that `peer` has registered.
    pub(super) fn has_run(self, peer: MemberId) -> bool {
        self.shared.store.members().get(peer).is_some_and(|member| member.has_registered())
            || self.peers.registered_in_wal.contains(&peer)
    }

    /// Returns whether this member is one of several initial members, and holds nothing but what it has derived
    /// from its flags.
    fn is_unused_initial_member(self) -> bool {
        let SharedState { config, raft, .. } = self.shared;
        config.initial_members.len() > 1
            && self.founding().is_none()
            && self.peer_check().is_store_unused
            && !self.shared.mode().is_quarantined()
            && !self.shared.mode().is_installing()
            && !raft.is_from_leader(raft.last_index())
    }

    /// Returns the founding of this member's log, if it is known.
    pub fn founding(self) -> Option<Founding> {
        let mut recorded = self.shared.markers.founding();
        seeded!(ForgetFounding, recorded = None);
        let Some(stored) = self.shared.store.members().attributes().founding else { return recorded };
        // After a restart, the entry that settles the identifier may not have been applied again.
        Some(recorded.filter(|recorded| recorded.id.to_provisional() == stored.id).unwrap_or(stored))
    }

    fn founding_index(self) -> u64 {
        match self.founding() {
            // The applied index of a quarantined member is not that of its founding.
            Some(Founding { id, .. }) if id.is_provisional() && !self.shared.mode().is_quarantined() => {
                self.shared.applies.published().index
            }
            Some(Founding { origin: Origin::Restore { settled_index }, .. }) => settled_index,
            _ => 0,
        }
    }

    fn peer_check(self) -> PeerCheck<'a> {
        PeerCheck {
            versions: self.shared.config.versions,
            members: self.shared.store.members(),
            founding: self.founding(),
            founding_index: self.founding_index(),
            is_sole_initial_member: self.shared.config.is_sole_initial_member(),
            is_store_unused: self.shared.store.applied_revision() == StoreState::INITIAL.revision,
        }
    }

    /// Returns whether `state` is that of a restored or imported peer, whereas this member knows no founding
    /// and its log starts from an empty store.
    fn is_empty_beside_restored(self, state: &PeerState) -> bool {
        seeded!(IgnoreRestoredPeer, return false);
        // A checkpoint may have compacted the start of the log. An initial member that was restored would
        // know its founding, so one that knows none has bootstrapped.
        let has_bootstrapped =
            !self.shared.config.initial_members.is_empty() && !self.shared.mode().is_installing();
        state.is_restored
            && self.founding().is_none()
            && !self.shared.mode().is_quarantined()
            && (self.shared.raft.first_index().0 == 1 || has_bootstrapped)
            && self.shared.raft.last_index().0 > 0
    }

    /// Returns whether this member has already followed another empty member, whose founding it has yet to
    /// learn.
    fn conflicts_with_restored(self, state: &PeerState) -> bool {
        self.is_empty_beside_restored(state) && self.shared.raft.is_from_leader(self.shared.raft.last_index())
    }

    /// Returns whether this member takes part in a founding whose identifier it has yet to apply, and the peer that
    /// sent `state` is left from an earlier one.
    ///
    /// The entry that has recorded the peer's identifier is committed. If the two had a common log, this member would
    /// hold that entry before it could register or be elected. The exception is a member that has lost data.
    fn is_in_later_founding(self, state: &PeerState) -> bool {
        let SharedState { raft, store, config, .. } = self.shared;
        let Some(theirs) = state.founding.filter(|theirs| !theirs.is_provisional()) else { return false };
        let is_founding = self.founding().is_none_or(|ours| ours.id == theirs.to_provisional())
            && raft.is_from_leader(raft.last_index())
            && !raft.is_recovering()
            && self.shared.mode() == Mode::Serving;
        // An imported member has registered under etcd, before any founding.
        let has_registered_there = || {
            state.receiver_has_run
                && store.members().get(config.member).is_some()
                && !self.has_run(config.member)
        };
        is_founding
            && (raft.is_leader() || has_registered_there())
            && !raft.unapplied_conf_changes().any(|entry| recorded_founding(entry) == Some(theirs))
    }

    /// Keeps a member that is the only voter apart from a peer of its own founding that it does not list.
    ///
    /// The only voter has every committed entry, so such a peer joined in a part of the log that this member
    /// has lost. It cannot be repaired like another rolled-back member, because it elects itself at startup
    /// and commits entries that conflict with the cluster's.
    fn check_sole_voter(self, peer: MemberId, state: &PeerState) -> Result<(), Refusal> {
        let members = self.shared.store.members();
        let is_sole_voter = self.shared.raft.conf_state().voters == [self.shared.config.member]
            && !self.shared.raft.is_recovering()
            && !self.shared.mode().is_quarantined();
        let Some((ours, theirs)) = members.attributes().founding_id().zip(state.founding) else {
            return Ok(());
        };
        if !is_sole_voter || !ours.is_related_to(theirs) || members.get(peer).is_some() {
            return Ok(());
        }
        let has_common_log = ours == theirs && !ours.is_provisional();
        // Until this member has caught up, it may be about to replay the entry that adds the peer.
        if has_common_log
            && self.shared.is_caught_up_leader()
            && state.receiver_has_run
            && state.speaks_for_cluster
        {
            return Err(Refusal::MustStop(StopReason::Refounded { peer }));
        }
        Err(Refusal::UnknownPeer)
    }

    /// Returns whether an accepted handshake, in either direction, proves that this member lacks data that it
    /// should have. Its log has never been used, but the peer knows that it has registered, or the peer was
    /// restored or imported while this member has bootstrapped. The driver must then call
    /// [`PeersHandle::report_data_loss`] before it exchanges any message with that peer.
    ///
    /// A first start is never mistaken for this, because a member registers only once its log is durably in
    /// use.
    pub fn reveals_data_loss(self, state: &PeerState) -> bool {
        let has_lost_log = state.receiver_has_run && !self.shared.raft.is_recovering();
        let lacks_store = self.is_empty_beside_restored(state) && !self.shared.raft.has_unknown_loss();
        (has_lost_log || lacks_store) && !self.shared.raft.is_from_leader(self.shared.raft.last_index())
    }
}

/// Returns the identifier that the configuration change in `entry` records, if any.
fn recorded_founding(entry: &Entry) -> Option<FoundingId> {
    match MemberProposal::decode(&ConfChange::decode(&entry.data).ok()?)?.change {
        MemberChange::SetCluster { attributes, .. } => attributes.founding_id(),
        _ => None,
    }
}

/// The checks of a handshake that can stop this member.
impl PeersHandle<'_> {
    /// Checks the handshake in which the member `peer` sent `state`. The driver repeats the check on open
    /// connections, because the founding, the version and the membership can change.
    ///
    /// # Errors
    ///
    /// Returns the reason why no message from `peer` may be accepted. After [`Refusal::MustStop`],
    /// [`PeersView::stop_reason`] returns the reason.
    pub fn check(&mut self, peer: MemberId, state: &PeerState) -> Result<(), Refusal> {
        let view = self.view();
        if view.conflicts_with_restored(state) {
            return Err(Refusal::RestoredPeer);
        }
        if view.is_in_later_founding(state) {
            return Err(view
                .founding()
                .map_or(Refusal::EarlierCluster, |ours| Refusal::OtherFounding(ours.id)));
        }
        let outcome = view.peer_check().check(peer, state).and_then(|()| view.check_sole_voter(peer, state));
        if let Err(Refusal::MustStop(reason)) = outcome {
            self.request_stop(reason);
        }
        outcome
    }

    /// Checks the handshake of a `peer` that has dialled one of this member's own peer URLs, but `expected` other
    /// IDs there. The driver must have authenticated the peer if that is configured, and must reject it.
    ///
    /// Returns a refusal if the peer's cluster is the one that this member has belonged to. The peer may then hold
    /// the only copy of the data, so it must not be told that it is the one with the wrong ID.
    pub fn check_other_ids(
        &mut self,
        peer: MemberId,
        expected: Listing,
        state: &PeerState,
    ) -> Option<Refusal> {
        if (state.receiver_has_run || state.is_restored) && self.on_listed(expected) {
            return Some(Refusal::MustStop(StopReason::Listed(expected)));
        }
        let check = self.view().peer_check();
        let is_bootstrapped = check.founding.is_some_and(|founding| founding.origin == Origin::Bootstrap);
        if !is_bootstrapped || expected.cluster == self.shared.config.cluster {
            return None;
        }
        if check.is_refounded(state) {
            self.request_stop(StopReason::Refounded { peer });
            return Some(Refusal::MustStop(StopReason::Refounded { peer }));
        }
        (state.receiver_has_run && !check.is_sole_initial_member).then_some(Refusal::EarlierCluster)
    }

    /// Reports that a cluster with data lists this member's peer URL under the IDs in `listing`. Returns whether
    /// this member stops for that reason, with [`StopReason::Listed`]. It then no longer votes.
    pub fn on_listed(&mut self, listing: Listing) -> bool {
        let config = &self.shared.config;
        // A peer that expects another initial member has merely dialled an outdated address.
        let is_initial_member = listing.cluster == config.cluster
            && config.initial_members.iter().any(|member| member.id == listing.member);
        if is_initial_member || !self.view().is_unused_initial_member() {
            return false;
        }
        self.shared.raft.report_data_loss();
        self.request_stop(StopReason::Listed(listing));
        true
    }

    /// Reports that a peer has rejected this member's handshake because the cluster is at version `cluster`.
    pub fn on_rejected_as_too_old(&mut self, cluster: ClusterVersion) {
        if let Err(too_old) = self.shared.config.versions.check(cluster) {
            self.request_stop(StopReason::TooOld(too_old));
        }
    }

    /// Records that this member must stop. The first reason is kept.
    fn request_stop(&mut self, reason: StopReason) {
        self.peers.stop_reason.get_or_insert(reason);
        if matches!(reason, StopReason::Refounded { .. }) {
            self.shared.markers.mark_refounded();
        }
    }
}

#[cfg(test)]
mod tests;
