//! Notices that a new cluster may have been founded by members that merely started without their data.
//!
//! A majority that starts empty cannot tell that from a first start, so it founds a cluster. The mistake shows when the
//! remaining member dials with the data of an earlier founding, in which the others had registered. That handshake is a
//! *claim*, its sender is the *claimant*, and the new founding is *disputed*. The service layer then refuses requests for
//! keys.
//!
//! A member acts on a claim at once, and passes it to the leader, which records the claimant in the
//! [`ClusterAttributes`]. The dispute thus reaches the members that the claimant cannot dial, and outlasts restarts. It
//! ends only when the claimant is removed or registers, because neither time nor the claimant's silence says which side
//! has the right data. `docs/internals/cluster-identity.md` gives the reasons for the conditions.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft::{ConfChange, MemberId};

use super::PeersHandle;
use super::handshake::{Listing, PeerState};
use crate::membership::{ClusterAttributes, ClusterMembers, FoundingId, MemberChange, MemberProposal};
use crate::replica::Notice;
use crate::replica::message::MembershipBody;
use crate::replica::shared::SharedState;

/// The time after a bootstrap in which a claim counts, in seconds. By its end, clients rely on the new cluster, and the
/// claimant is more likely a forgotten host.
const FIRST_DAY_SECONDS: u64 = 24 * 3600;

/// The time between two notices about a dispute that persists.
const NOTICE_INTERVAL: Duration = Duration::from_secs(60);

/// Returns why a cluster that `claimant` disputes serves no keys, and how to go on with either side.
pub fn dispute_advice(claimant: MemberId) -> String {
    format!(
        "Member {claimant:x} has never joined this new cluster, and has the data of an earlier one with the same \
         members. To go on with the earlier data, save what has been written here with `etcdctl snapshot save NEW_FILE`, \
         stop the members that started empty, and start them with their original data directories. If those are lost, \
         follow \"Restore the cluster\" in the disaster recovery guide. To go on with the new cluster instead, run \
         `etcdctl member remove {claimant:x}`, which leaves that member's files as they are, and restart all clients"
    )
}

/// The first handshake in which an initial member has claimed that this one should have data.
#[derive(Clone, Copy, Debug)]
struct Claim {
    founding: FoundingId,
    unix_seconds: u64,
}

impl Claim {
    /// Returns whether the claim disputes the founding in `attributes`. A claim can precede that founding, and the clock
    /// of a host that has just booted can be wrong in either direction.
    fn disputes(self, attributes: ClusterAttributes) -> bool {
        attributes.founding_id().is_some_and(|ours| !ours.is_related_to(self.founding))
            && attributes.bootstrapped_at.is_some_and(|at| at.abs_diff(self.unix_seconds) < FIRST_DAY_SECONDS)
    }
}

/// The claims that this process knows of. The cluster may not have recorded them yet.
#[derive(Debug, Default)]
pub(super) struct Dispute {
    /// At most one claim for each initial member.
    claims: BTreeMap<MemberId, Claim>,
    /// The claimant that a follower has reported.
    reported: Option<MemberId>,
    /// When this member last reported a claimant to its leader.
    reported_at: Option<Instant>,
    /// The claimant and the time of the last notice, until the end of the dispute has been noticed.
    noticed: Option<(MemberId, Instant)>,
    notice: Option<Notice>,
}

impl Dispute {
    /// Returns the member that disputes the founding of `members`, if any. Every request asks for it.
    #[inline]
    pub(super) fn claimant(&self, members: &ClusterMembers) -> Option<MemberId> {
        if self.has_no_candidate(members) { None } else { self.find_claimant(members) }
    }

    #[inline]
    fn has_no_candidate(&self, members: &ClusterMembers) -> bool {
        members.attributes().claimant.is_none() && self.reported.is_none() && self.claims.is_empty()
    }

    #[cold]
    fn find_claimant(&self, members: &ClusterMembers) -> Option<MemberId> {
        let attributes = members.attributes();
        let own = self.claims.iter().filter(|(_, claim)| claim.disputes(attributes)).map(|(id, _)| *id);
        attributes.claimant.into_iter().chain(self.reported).chain(own).find(|id| is_awaited(*id, members))
    }

    /// Takes note of a `change` that a follower has forwarded. Returns whether it is the report of a claimant, which must
    /// not be proposed as it is.
    pub(super) fn on_forwarded(&mut self, change: &ConfChange) -> bool {
        let claimant = match MemberProposal::decode(change).map(|proposal| proposal.change) {
            Some(MemberChange::SetCluster { attributes, .. }) => attributes.claimant,
            _ => None,
        };
        self.reported = claimant.or(self.reported);
        claimant.is_some()
    }

    /// Forgets the claims that do not count, reports a new claimant to the leader, and tells the operator.
    #[inline]
    pub(super) fn advance(&mut self, now: Instant, shared: &mut SharedState) {
        let members = shared.store.members();
        if self.has_no_candidate(members) && self.noticed.is_none() {
            return;
        }
        let attributes = members.attributes();
        if attributes.founding.is_some() {
            self.claims.retain(|id, claim| claim.disputes(attributes) && is_awaited(*id, members));
        }
        self.reported.take_if(|id| !is_awaited(*id, members));
        let claimant = self.claimant(members);
        // The entries that are being replayed may end a dispute.
        if shared.applies.is_empty() {
            self.update_notice(now, claimant);
        }
        if claimant.is_some() && claimant != attributes.claimant {
            self.report(now, ClusterAttributes { claimant, ..attributes }, shared);
        }
    }

    /// On a follower, asks the leader for `attributes`, unless it has just done so.
    fn report(&mut self, now: Instant, attributes: ClusterAttributes, shared: &mut SharedState) {
        let SharedState { raft, config, outbox, .. } = shared;
        let Some(leader) = raft.leader().filter(|leader| *leader != config.member) else { return };
        if self.reported_at.is_some_and(|at| now < at + config.retry_interval()) {
            return;
        }
        self.reported_at = Some(now);
        let change = MemberChange::SetCluster { proposer: config.member, attributes };
        let change = MemberProposal { change, request: None, learners_max: 0 }.encode();
        outbox.send_membership(leader, MembershipBody::Change { term: raft.term(), request_id: 0, change });
    }

    fn update_notice(&mut self, now: Instant, claimant: Option<MemberId>) {
        self.notice = match (self.noticed, claimant) {
            (None, None) => return,
            (Some((noticed, at)), Some(claimant)) if noticed == claimant && now < at + NOTICE_INTERVAL => {
                return;
            }
            (_, Some(claimant)) => Some(Notice::Disputed(claimant)),
            (Some(_), None) => Some(Notice::DisputeEnded),
        };
        self.noticed = claimant.map(|claimant| (claimant, now));
    }

    pub(super) fn poll_notice(&mut self) -> Option<Notice> {
        self.notice.take()
    }
}

/// Returns whether `id` is a member that has never registered.
fn is_awaited(id: MemberId, members: &ClusterMembers) -> bool {
    members.get(id).is_some_and(|member| !member.has_registered())
}

impl PeersHandle<'_> {
    /// Reports a hello that was meant for this member, whether or not it will be accepted. The `dialer` has sent its own
    /// IDs, its `peer_urls` and its `state`. The driver must have authenticated it if that is configured.
    ///
    /// The dialer is also recognized by its URLs, because a restore, an import or a replacement changes the IDs.
    pub fn on_hello(&mut self, now: Instant, dialer: Listing, peer_urls: &[String], state: &PeerState) {
        let config = &self.shared.config;
        let Some((founding, clock)) = state.founding.zip(config.clock) else { return };
        let sender = config.initial_members.iter().find(|member| {
            dialer == Listing { cluster: config.cluster, member: member.id }
                || member.peer_urls.iter().any(|url| peer_urls.contains(url))
        });
        let Some(id) = sender.map(|member| member.id).filter(|id| *id != config.member) else { return };
        if (state.receiver_has_run || state.is_restored) && !self.view().has_run(id) {
            let claim = Claim { founding, unix_seconds: clock.unix_seconds(now) };
            self.peers.dispute.claims.entry(id).or_insert(claim);
        }
    }
}
