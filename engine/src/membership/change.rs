//! Membership changes, and their encoding in the context field of a Raft configuration change.
//!
//! ```text
//!  offset  size
//!       0     1  format, 1
//!       1     1  kind: 0 add or remove, 1 promote, 2 update peer URLs, 3 register, 4 set cluster
//!       2     2  maximum number of learners
//!       4     8  request ID of the waiting call, or 0
//!      12     -  name, peer URLs, client URLs, encoded as in `record`; for kind 4, the cluster attributes
//! ```
//! Integers are little endian. An initial member with no known name or URLs has an empty context.

#![warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use bytes::{BufMut, Bytes};
use raft::{ConfChange, ConfChangeOp, MemberId};

use super::attributes::ClusterAttributes;
use super::record;
use crate::command::RequestId;
use crate::types::Member;

/// A change to one member of the cluster, or to the attributes of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a voter or a learner. It has no name until it has started.
    Add(Member),
    /// Removes the member with this ID. The ID can never be used again.
    Remove(MemberId),
    /// Promotes the learner with this ID to a voter.
    Promote(MemberId),
    /// Replaces a member's peer URLs.
    Update {
        /// The member ID.
        id: MemberId,
        /// The new peer URLs.
        peer_urls: Vec<String>,
    },
    /// Announces the name and client URLs of a member that has started.
    Register {
        /// The member ID.
        id: MemberId,
        /// The member's name.
        name: String,
        /// The member's client URLs.
        client_urls: Vec<String>,
    },
    /// Replaces the attributes of the cluster. Only the leader makes this change, and never on request.
    SetCluster {
        /// The ID of the leader. Raft requires every configuration change to name a member.
        proposer: MemberId,
        /// The new attributes.
        attributes: ClusterAttributes,
    },
}

/// A membership change together with the other data in its log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberProposal {
    /// The change to apply.
    pub change: MemberChange,
    /// The ID of the waiting request, or `None` for the entries that add the initial members.
    pub request: Option<RequestId>,
    /// Maximum number of learners. It is part of the entry because members may have different
    /// `--max-learners` flags but must reach the same result.
    pub learners_max: u16,
}

const FORMAT: u8 = 1;
const ADD_OR_REMOVE: u8 = 0;
const PROMOTION: u8 = 1;
const UPDATE: u8 = 2;
const REGISTRATION: u8 = 3;
const SET_CLUSTER: u8 = 4;

impl MemberChange {
    /// Returns the ID of the affected member.
    pub fn id(&self) -> MemberId {
        match self {
            MemberChange::Add(member) => member.id,
            MemberChange::Remove(id) | MemberChange::Promote(id) => *id,
            MemberChange::Update { id, .. } | MemberChange::Register { id, .. } => *id,
            MemberChange::SetCluster { proposer, .. } => *proposer,
        }
    }
}

impl MemberProposal {
    /// Encodes the proposal as a Raft configuration change.
    pub fn encode(&self) -> ConfChange {
        let MemberProposal { change, request, learners_max } = self;
        let mut attributes = Member::default();
        let (op, kind) = match change {
            MemberChange::Add(member) => {
                attributes = member.clone();
                let op = if member.is_learner { ConfChangeOp::AddLearner } else { ConfChangeOp::AddVoter };
                (op, ADD_OR_REMOVE)
            }
            MemberChange::Remove(_) => (ConfChangeOp::Remove, ADD_OR_REMOVE),
            MemberChange::Promote(_) => (ConfChangeOp::AddVoter, PROMOTION),
            MemberChange::Update { id: _, peer_urls } => {
                attributes.peer_urls.clone_from(peer_urls);
                (ConfChangeOp::Update, UPDATE)
            }
            MemberChange::Register { id: _, name, client_urls } => {
                attributes.name.clone_from(name);
                attributes.client_urls.clone_from(client_urls);
                (ConfChangeOp::Update, REGISTRATION)
            }
            MemberChange::SetCluster { proposer: _, attributes: _ } => (ConfChangeOp::Update, SET_CLUSTER),
        };
        let mut context = vec![FORMAT, kind];
        context.put_u16_le(*learners_max);
        context.put_u64_le(request.map_or(0, |request| request.0));
        if let MemberChange::SetCluster { proposer: _, attributes } = change {
            attributes.encode(&mut context);
        } else {
            record::put_attributes(&mut context, &attributes);
        }
        ConfChange { op, member: change.id(), context: context.into() }
    }

    /// Decodes a configuration change from the log or from a peer. Returns `None` if it is malformed.
    pub fn decode(change: &ConfChange) -> Option<MemberProposal> {
        let (id, op) = (change.member, change.op);
        let is_learner = op == ConfChangeOp::AddLearner;
        if change.context.is_empty() && op == ConfChangeOp::AddVoter {
            let change = MemberChange::Add(Member { id, ..Member::default() });
            return Some(MemberProposal { change, request: None, learners_max: 0 });
        }
        let (&[FORMAT, kind, low, high], rest) = change.context.split_first_chunk()? else { return None };
        let (request, rest) = rest.split_first_chunk()?;
        let request = Some(RequestId(u64::from_le_bytes(*request))).filter(|request| request.0 != 0);
        if (op, kind) == (ConfChangeOp::Update, SET_CLUSTER) {
            let change =
                MemberChange::SetCluster { proposer: id, attributes: ClusterAttributes::parse(rest)? };
            return Some(MemberProposal { change, request, learners_max: u16::from_le_bytes([low, high]) });
        }
        let attributes = record::parse_attributes(rest)?;
        let change = match (op, kind) {
            (ConfChangeOp::AddVoter | ConfChangeOp::AddLearner, ADD_OR_REMOVE) => {
                MemberChange::Add(Member { id, is_learner, ..attributes })
            }
            (ConfChangeOp::Remove, ADD_OR_REMOVE) => MemberChange::Remove(id),
            (ConfChangeOp::AddVoter, PROMOTION) => MemberChange::Promote(id),
            (ConfChangeOp::Update, UPDATE) => MemberChange::Update { id, peer_urls: attributes.peer_urls },
            (ConfChangeOp::Update, REGISTRATION) => {
                MemberChange::Register { id, name: attributes.name, client_urls: attributes.client_urls }
            }
            _ => return None,
        };
        Some(MemberProposal { change, request, learners_max: u16::from_le_bytes([low, high]) })
    }
}

/// Returns the context of the log entry that adds an initial member to a new cluster.
pub(crate) fn bootstrap_context(initial_member: &Member) -> Bytes {
    if *initial_member == (Member { id: initial_member.id, ..Member::default() }) {
        return Bytes::new();
    }
    let change = MemberChange::Add(initial_member.clone());
    MemberProposal { change, request: None, learners_max: 0 }.encode().context
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_round_trip_and_malformed_contexts_are_rejected() {
        let urls = || vec![String::from("http://a:1")];
        let member = Member { id: MemberId(3), name: "a".into(), peer_urls: urls(), ..Member::default() };
        let changes = [
            MemberChange::Add(member.clone()),
            MemberChange::Add(Member { is_learner: true, ..member.clone() }),
            MemberChange::Remove(MemberId(3)),
            MemberChange::Promote(MemberId(3)),
            MemberChange::Update { id: MemberId(3), peer_urls: urls() },
            MemberChange::Register { id: MemberId(3), name: "a".into(), client_urls: urls() },
            MemberChange::SetCluster { proposer: MemberId(3), attributes: ClusterAttributes::default() },
        ];
        for change in changes {
            let proposal = MemberProposal { change, request: Some(RequestId(9)), learners_max: 300 };
            let encoded = proposal.encode();
            assert_eq!(MemberProposal::decode(&encoded), Some(proposal.clone()));
            for len in 1..encoded.context.len() {
                let truncated = ConfChange { context: encoded.context.slice(..len), ..encoded.clone() };
                assert_eq!(MemberProposal::decode(&truncated), None, "{proposal:?} truncated to {len} bytes");
            }
            let other = ConfChange { context: Bytes::from_static(b"\x02"), ..encoded };
            assert_eq!(MemberProposal::decode(&other), None);
        }
        let bootstrap_change = |initial_member: &Member| {
            let context = bootstrap_context(initial_member);
            let change = ConfChange { op: ConfChangeOp::AddVoter, member: initial_member.id, context };
            MemberProposal::decode(&change).unwrap().change
        };
        let blank = Member { id: MemberId(3), ..Member::default() };
        assert!(bootstrap_context(&blank).is_empty());
        for initial_member in [blank, member] {
            assert_eq!(bootstrap_change(&initial_member), MemberChange::Add(initial_member));
        }
        let empty_update =
            ConfChange { op: ConfChangeOp::Update, member: MemberId(3), context: Bytes::new() };
        assert_eq!(MemberProposal::decode(&empty_update), None);
    }
}
