//! Lets the leader record the founding of the cluster and its claimant, and raise the cluster version.
//!
//! These are configuration changes. Raft allows only one of those at a time, so the members whose versions the
//! leader has checked are exactly the members of the cluster when the new version takes effect.

use std::collections::BTreeMap;
use std::time::Instant;

use raft::{LogIndex, MemberId, Raft};
use storage::seeded;

use crate::membership::attributes::{ClusterAttributes, Founding, Origin};
use crate::membership::change::MemberProposal;
use crate::membership::version::ClusterVersion;
use crate::membership::{ClusterMembers, MemberChange};
use crate::replica::{Config, WallClock};

/// Proposes the changes of the [`ClusterAttributes`] that are due.
#[derive(Debug)]
pub(super) struct AttributeProposer {
    local_id: MemberId,
    local_version: ClusterVersion,
    /// The founding to record; see [`Config::founding`].
    founding: Option<Founding>,
    clock: Option<WallClock>,
    /// The highest cluster version that each connected peer supports. A peer that disconnects is forgotten,
    /// because it may return with another release.
    peer_versions: BTreeMap<MemberId, ClusterVersion>,
}

impl AttributeProposer {
    pub(super) fn new(config: &Config) -> AttributeProposer {
        AttributeProposer {
            local_id: config.member,
            local_version: config.versions.latest,
            founding: config.founding,
            clock: config.clock,
            peer_versions: BTreeMap::new(),
        }
    }

    pub(super) fn on_peer_version(&mut self, peer: MemberId, supported: ClusterVersion) {
        self.peer_versions.insert(peer, supported);
    }

    pub(super) fn on_disconnected(&mut self, peer: MemberId) {
        self.peer_versions.remove(&peer);
    }

    /// On the leader, proposes new attributes if they are due. Returns whether it proposed any.
    pub(super) fn poll(
        &self,
        now: Instant,
        raft: &mut Raft,
        members: &ClusterMembers,
        claimant: Option<MemberId>,
    ) -> bool {
        if !raft.is_leader() {
            return false;
        }
        let current = members.attributes();
        let founding = self.next_founding(current, raft.last_index().next());
        let is_bootstrap = founding.is_some_and(|founding| founding.origin == Origin::Bootstrap);
        let bootstrapped_at = match current.founding {
            Some(_) => current.bootstrapped_at,
            None => self.clock.map(|clock| clock.unix_seconds(now)),
        };
        let attributes = ClusterAttributes {
            version: self.next_version(members),
            founding,
            bootstrapped_at: bootstrapped_at.filter(|_| is_bootstrap),
            claimant: claimant.filter(|_| is_bootstrap),
        };
        if attributes == current || !raft.accepts_conf_changes() || members.get(self.local_id).is_none() {
            return false;
        }
        let change = MemberChange::SetCluster { proposer: self.local_id, attributes };
        // If Raft has no room for the entry, the next iteration tries again.
        raft.propose_conf_change(&MemberProposal { change, request: None, learners_max: 0 }.encode()).is_ok()
    }

    /// Returns the highest version that all voters and learners are known to support.
    fn next_version(&self, members: &ClusterMembers) -> ClusterVersion {
        let current = members.attributes().version;
        if current >= self.local_version {
            return current;
        }
        let peers = members.members().filter(|member| member.id != self.local_id);
        let supported = peers.map(|peer| self.peer_versions.get(&peer.id).copied().unwrap_or(current));
        supported.fold(self.local_version, ClusterVersion::min).max(current)
    }

    /// Returns the founding to record in the entry at `index`.
    fn next_founding(&self, current: ClusterAttributes, index: LogIndex) -> Option<Founding> {
        match (self.founding, current.founding) {
            (Some(Founding { id, origin: Origin::Forced { .. } }), _)
                if current.founding_id() != Some(id) =>
            {
                Some(Founding { id, origin: Origin::Forced { replaced: current.founding_id() } })
            }
            (Some(proposed), Some(Founding { id, origin: Origin::Restore { .. } }))
                if id.is_provisional() =>
            {
                let mut random = proposed.id;
                seeded!(ReuseRestoredFounding, random = id);
                Some(Founding { id: id.settle(random), origin: Origin::Restore { settled_index: index.0 } })
            }
            (proposed, current) => current.or(proposed),
        }
    }
}
