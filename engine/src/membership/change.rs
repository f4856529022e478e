//! Membership changes, and their encoding in the context field of a Raft configuration change.
//!
//! ```text
//!  offset  size
//!       0     1  format, 1
//!       1     1  kind: 0 add or remove, 1 promote, 2 update peer URLs, 3 publish
//!       2     2  maximum number of learners
//!       4     8  request ID of the waiting call, or 0
//!      12     -  name, peer URLs, client URLs, encoded as in `record`
//! ```
//! Integers are little endian. An initial member with no known name or URLs has an empty context. Early
//! versions wrote an empty context for all initial members.

use bytes::{BufMut, Bytes};
use raft::{ConfChange, ConfChangeOp, MemberId};

use super::record;
use crate::command::RequestId;
use crate::types::Member;

/// A change to one member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a voter or a learner. It has no name until it has started.
    Add(Member),
    /// Removes the member with this ID. The ID can never be used again.
    Remove(u64),
    /// Promotes the learner with this ID to a voter.
    Promote(u64),
    /// Replaces a member's peer URLs.
    Update {
        /// The member ID.
        id: u64,
        /// The new peer URLs.
        peer_urls: Vec<String>,
    },
    /// Announces the name and client URLs of a member that has started.
    Publish {
        /// The member ID.
        id: u64,
        /// The member's name.
        name: String,
        /// The member's client URLs.
        client_urls: Vec<String>,
    },
}

/// A membership change together with the other data in its log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposed {
    /// The change to apply.
    pub change: MemberChange,
    /// The ID of the waiting request, or `None` for the entries that add the initial members.
    pub request: Option<RequestId>,
    /// Maximum number of learners. It is part of the entry because members may have different
    /// `--max-learners` flags but must reach the same result.
    pub learners_max: u16,
}

const FORMAT: u8 = 1;
const PLAIN: u8 = 0;
const PROMOTION: u8 = 1;
const UPDATE: u8 = 2;
const PUBLICATION: u8 = 3;

impl MemberChange {
    /// Returns the ID of the affected member.
    pub fn id(&self) -> u64 {
        match self {
            MemberChange::Add(member) => member.id,
            MemberChange::Remove(id) | MemberChange::Promote(id) => *id,
            MemberChange::Update { id, .. } | MemberChange::Publish { id, .. } => *id,
        }
    }
}

impl Proposed {
    /// Encodes the proposal as a Raft configuration change.
    pub fn encode(&self) -> ConfChange {
        let mut attributes = Member::default();
        let (op, kind) = match &self.change {
            MemberChange::Add(member) => {
                attributes = member.clone();
                let op = if member.is_learner { ConfChangeOp::AddLearner } else { ConfChangeOp::AddVoter };
                (op, PLAIN)
            }
            MemberChange::Remove(_) => (ConfChangeOp::Remove, PLAIN),
            MemberChange::Promote(_) => (ConfChangeOp::AddVoter, PROMOTION),
            MemberChange::Update { peer_urls, .. } => {
                attributes.peer_urls.clone_from(peer_urls);
                (ConfChangeOp::Update, UPDATE)
            }
            MemberChange::Publish { name, client_urls, .. } => {
                attributes.name.clone_from(name);
                attributes.client_urls.clone_from(client_urls);
                (ConfChangeOp::Update, PUBLICATION)
            }
        };
        let mut context = vec![FORMAT, kind];
        context.put_u16_le(self.learners_max);
        context.put_u64_le(self.request.map_or(0, |request| request.0));
        record::put_attributes(&mut context, &attributes);
        ConfChange { op, member: MemberId(self.change.id()), context: context.into() }
    }

    /// Decodes a configuration change from the log or from a peer. Returns `None` if it is malformed.
    pub fn decode(change: &ConfChange) -> Option<Proposed> {
        let (id, op) = (change.member.0, change.op);
        let is_learner = op == ConfChangeOp::AddLearner;
        if change.context.is_empty() && op == ConfChangeOp::AddVoter {
            let change = MemberChange::Add(Member { id, ..Member::default() });
            return Some(Proposed { change, request: None, learners_max: 0 });
        }
        let (&[FORMAT, kind, low, high], rest) = change.context.split_first_chunk()? else { return None };
        let (request, rest) = rest.split_first_chunk()?;
        let request = Some(RequestId(u64::from_le_bytes(*request))).filter(|request| request.0 != 0);
        let attributes = record::parse_attributes(rest)?;
        let change = match (op, kind) {
            (ConfChangeOp::AddVoter | ConfChangeOp::AddLearner, PLAIN) => {
                MemberChange::Add(Member { id, is_learner, ..attributes })
            }
            (ConfChangeOp::Remove, PLAIN) => MemberChange::Remove(id),
            (ConfChangeOp::AddVoter, PROMOTION) => MemberChange::Promote(id),
            (ConfChangeOp::Update, UPDATE) => MemberChange::Update { id, peer_urls: attributes.peer_urls },
            (ConfChangeOp::Update, PUBLICATION) => {
                MemberChange::Publish { id, name: attributes.name, client_urls: attributes.client_urls }
            }
            _ => return None,
        };
        Some(Proposed { change, request, learners_max: u16::from_le_bytes([low, high]) })
    }
}

/// Returns the context of the log entry that adds an initial member to a new cluster.
pub fn founding_context(founder: &Member) -> Bytes {
    if *founder == (Member { id: founder.id, ..Member::default() }) {
        return Bytes::new();
    }
    let change = MemberChange::Add(founder.clone());
    Proposed { change, request: None, learners_max: 0 }.encode().context
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_round_trip_and_malformed_contexts_are_rejected() {
        let urls = || vec![String::from("http://a:1")];
        let member = Member { id: 3, name: "a".into(), peer_urls: urls(), ..Member::default() };
        let changes = [
            MemberChange::Add(member.clone()),
            MemberChange::Add(Member { is_learner: true, ..member.clone() }),
            MemberChange::Remove(3),
            MemberChange::Promote(3),
            MemberChange::Update { id: 3, peer_urls: urls() },
            MemberChange::Publish { id: 3, name: "a".into(), client_urls: urls() },
        ];
        for change in changes {
            let proposed = Proposed { change, request: Some(RequestId(9)), learners_max: 300 };
            let encoded = proposed.encode();
            assert_eq!(Proposed::decode(&encoded), Some(proposed.clone()));
            for len in 1..encoded.context.len() {
                let cut = ConfChange { context: encoded.context.slice(..len), ..encoded.clone() };
                assert_eq!(Proposed::decode(&cut), None, "{proposed:?} truncated to {len} bytes");
            }
            let other = ConfChange { context: Bytes::from_static(b"\x02"), ..encoded };
            assert_eq!(Proposed::decode(&other), None);
        }
        let founding = |founder: &Member| {
            let context = founding_context(founder);
            let change = ConfChange { op: ConfChangeOp::AddVoter, member: MemberId(founder.id), context };
            Proposed::decode(&change).unwrap().change
        };
        let blank = Member { id: 3, ..Member::default() };
        assert!(founding_context(&blank).is_empty());
        for founder in [blank, member] {
            assert_eq!(founding(&founder), MemberChange::Add(founder));
        }
        let nothing = ConfChange { op: ConfChangeOp::Update, member: MemberId(3), context: Bytes::new() };
        assert_eq!(Proposed::decode(&nothing), None);
    }
}
