//! Decides whether two members with the same cluster ID may exchange messages.
//!
//! The member that opens a connection sends its [`PeerState`] in the handshake, and the other member checks
//! it with [`Replica::check_peer`] before it reads any message. The check compares the foundings and the
//! versions of the two members. `docs/internals/cluster-identity.md` gives the reasons for each rule.
//!
//! A member *publishes* its name and client URLs by recording them in the cluster's membership.

use super::Replica;
pub use super::cluster::local_member::StopReason;
use crate::membership::ClusterMembers;
use crate::membership::attributes::{FoundingId, Origin};
use crate::membership::version::{ClusterVersion, VersionSupport};
use crate::mvcc::store::StoreState;

/// The state that a member sends to a peer when it connects to that peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerState {
    /// The highest cluster version that the sender's release supports.
    pub supported_version: ClusterVersion,
    /// The cluster version as of the last entry that the sender has applied.
    pub cluster_version: ClusterVersion,
    /// The identifier of the sender's founding, if the sender has learnt it.
    pub founding: Option<FoundingId>,
    /// Whether the sender's log shows that the receiver has published, and so has run before.
    pub receiver_has_run: bool,
    /// Whether the sender speaks for its cluster, because it knows a leader or is the only voter besides the
    /// receiver. Otherwise it may be a leftover of a cluster that no longer exists.
    pub speaks_for_cluster: bool,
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
    /// The peer is not a member, and either it knows no founding or this member is the only voter.
    UnknownPeer,
    /// The peer has shown that this member must stop.
    MustStop(StopReason),
}

/// The state of the local member that a peer's handshake is checked against.
struct PeerCheck<'a> {
    versions: VersionSupport,
    members: &'a ClusterMembers,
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
    fn check(&self, peer: u64, state: &PeerState) -> Result<(), Refusal> {
        let attributes = self.members.attributes();
        let is_removed = self.members.is_removed(peer);
        match (attributes.founding, state.founding) {
            (Some(ours), Some(theirs)) if ours.id != theirs => {
                return Err(match ours.origin {
                    Origin::Forced { replaced } if replaced == Some(theirs) && is_removed => Refusal::Removed,
                    Origin::Bootstrap if self.is_refounded(state) => {
                        Refusal::MustStop(StopReason::Refounded { peer })
                    }
                    _ => Refusal::OtherFounding(ours.id),
                });
            }
            (Some(_), None) if !is_removed && self.members.get(peer).is_none() => {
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

impl Replica {
    /// Returns the state to send in a handshake with `peer`.
    ///
    /// Returns `None` for a short time after the start, while the member may be about to apply the entry that
    /// records its founding. It must then neither open nor accept a connection.
    pub fn handshake_state(&self, peer: u64) -> Option<PeerState> {
        let members = self.members();
        let attributes = members.attributes();
        let is_unfounded = attributes.founding.is_none() && self.config.founding.is_some();
        let founds_alone =
            self.config.is_sole_initial_member() && self.raft.conf_state().members().count() == 1;
        if is_unfounded && (founds_alone || !self.applies.is_empty()) {
            return None;
        }
        let is_only_other_voter =
            members.voters().all(|voter| [self.config.member, peer].contains(&voter.id));
        Some(PeerState {
            supported_version: self.config.versions.latest,
            cluster_version: attributes.version,
            founding: attributes.founding_id(),
            receiver_has_run: members.get(peer).is_some_and(|member| member.has_published())
                || self.cluster.published_in_wal.contains(&peer),
            speaks_for_cluster: self.raft.leader().is_some() || is_only_other_voter,
        })
    }

    /// Checks the handshake in which the member `peer` sent `state`. The driver repeats the check on open
    /// connections, because the founding, the version and the membership can change.
    ///
    /// # Errors
    ///
    /// Returns the reason why no message from `peer` may be accepted. After [`Refusal::MustStop`],
    /// [`Replica::stop_reason`] returns the reason.
    pub fn check_peer(&mut self, peer: u64, state: &PeerState) -> Result<(), Refusal> {
        let check = PeerCheck {
            versions: self.config.versions,
            members: self.members(),
            is_sole_initial_member: self.config.is_sole_initial_member(),
            is_store_unused: self.store.revision() == StoreState::INITIAL.revision,
        };
        let outcome = check.check(peer, state).and_then(|()| self.check_sole_voter(peer, state));
        if let Err(Refusal::MustStop(reason)) = outcome {
            self.cluster.local_member.request_stop(reason);
        }
        outcome
    }

    /// Keeps a member that is the only voter apart from a peer of its own founding that it does not list.
    ///
    /// The only voter has every committed entry, so such a peer joined in a part of the log that this member
    /// has lost. It cannot be repaired like another rolled-back member, because it elects itself at startup
    /// and commits entries that conflict with the cluster's.
    fn check_sole_voter(&self, peer: u64, state: &PeerState) -> Result<(), Refusal> {
        let members = self.members();
        let is_sole_voter = self.raft.conf_state().voters == [self.config.raft_id()]
            && !self.raft.is_recovering()
            && !self.is_quarantined();
        let has_same_founding =
            state.founding.is_some() && state.founding == members.attributes().founding_id();
        if !is_sole_voter || !has_same_founding || members.get(peer).is_some() {
            return Ok(());
        }
        // Until this member has caught up, it may be about to replay the entry that adds the peer.
        if self.is_caught_up_leader() && state.receiver_has_run && state.speaks_for_cluster {
            return Err(Refusal::MustStop(StopReason::Refounded { peer }));
        }
        Err(Refusal::UnknownPeer)
    }

    /// Returns whether an accepted handshake proves that this member has lost its data: the peer knows that
    /// the member has published, but its log has never been used. The driver must then call
    /// [`Replica::report_data_loss`] before it delivers any message from that peer.
    ///
    /// A first start is never mistaken for this, because a member publishes only once its log is durably in
    /// use.
    pub fn reveals_data_loss(&self, state: &PeerState) -> bool {
        state.receiver_has_run
            && !self.config.is_log_in_use(self.raft.last_index())
            && !self.raft.is_recovering()
    }

    /// Reports that a peer has rejected this member's handshake because the cluster is at version `cluster`.
    pub fn on_rejected_as_too_old(&mut self, cluster: ClusterVersion) {
        if let Err(too_old) = self.config.versions.check(cluster) {
            self.cluster.local_member.request_stop(StopReason::TooOld(too_old));
        }
    }

    /// Returns why the driver must stop this member, if a handshake has revealed a reason.
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.cluster.local_member.stop_reason()
    }

    /// Reports the highest cluster version that `peer` supports. It holds until [`Replica::on_disconnected`].
    pub fn on_peer_version(&mut self, peer: u64, supported: ClusterVersion) {
        self.cluster.attributes.on_peer_version(peer, supported);
    }
}

#[cfg(test)]
mod tests;
