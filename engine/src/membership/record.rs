//! Stores members as rows of the index. Sizes are in bytes.
//!
//! ```text
//! table Member   id, big endian, 8  ->  format 1, state 1, reserved 2, name, peer URLs, client URLs
//! ```
//! The state is 0 for a voter, 1 for a learner and 2 for a removed member. A string is a 4-byte length
//! followed by its bytes, and a list is a 4-byte count followed by its strings; both numbers are little
//! endian. A removed member keeps a row with empty attributes forever, so that its ID cannot be reused.
//!
//! No member has the ID zero. That row has the state 3, followed by the [`ClusterAttributes`].

use bytes::BufMut;

use super::attributes::ClusterAttributes;
use crate::types::{Member, MemberId};

const FORMAT: u8 = 1;
const VOTER: u8 = 0;
const LEARNER: u8 = 1;
const REMOVED: u8 = 2;
const CLUSTER: u8 = 3;

/// The key of the row that holds the attributes of the cluster.
pub(crate) const CLUSTER_KEY: [u8; 8] = [0; 8];

/// A decoded row of the member table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberRow {
    /// A current member.
    Member(Member),
    /// The ID of a removed member.
    Removed(MemberId),
    /// The attributes of the cluster.
    Cluster(ClusterAttributes),
}

impl MemberRow {
    /// Returns the key of the row.
    pub fn key(&self) -> [u8; 8] {
        match self {
            MemberRow::Member(member) => member.id.0.to_be_bytes(),
            MemberRow::Removed(id) => id.0.to_be_bytes(),
            MemberRow::Cluster(_) => CLUSTER_KEY,
        }
    }

    /// Encodes the value of the row.
    pub fn encode(&self) -> Vec<u8> {
        let (state, member) = match self {
            MemberRow::Member(member) => (if member.is_learner { LEARNER } else { VOTER }, member),
            MemberRow::Removed(_) => (REMOVED, &Member::default()),
            MemberRow::Cluster(attributes) => {
                let mut out = vec![FORMAT, CLUSTER, 0, 0];
                attributes.encode(&mut out);
                return out;
            }
        };
        let mut out = vec![FORMAT, state, 0, 0];
        put_attributes(&mut out, member);
        out
    }

    /// Decodes a row of the member table. Returns `None` if it is malformed.
    pub fn parse(key: &[u8], value: &[u8]) -> Option<MemberRow> {
        let id = MemberId(u64::from_be_bytes(key.try_into().ok()?));
        let (&[FORMAT, state, 0, 0], rest) = value.split_first_chunk()? else { return None };
        if state == CLUSTER && key == CLUSTER_KEY {
            return ClusterAttributes::parse(rest).map(MemberRow::Cluster);
        }
        let member = parse_attributes(rest)?;
        match state {
            VOTER | LEARNER => Some(MemberRow::Member(Member { id, is_learner: state == LEARNER, ..member })),
            REMOVED => (member == Member::default()).then_some(MemberRow::Removed(id)),
            _ => None,
        }
    }
}

/// Appends the member's name, peer URLs and client URLs.
pub(super) fn put_attributes(out: &mut Vec<u8>, member: &Member) {
    // The row or the configuration change around the attributes holds the ID and the learner flag.
    let Member { id: _, name, peer_urls, client_urls, is_learner: _ } = member;
    put_string(out, name);
    put_strings(out, peer_urls);
    put_strings(out, client_urls);
}

/// Decodes the output of [`put_attributes`]. Returns `None` if it is malformed or has trailing bytes.
pub(super) fn parse_attributes(mut rest: &[u8]) -> Option<Member> {
    let name = read_string(&mut rest)?;
    let peer_urls = read_strings(&mut rest)?;
    let client_urls = read_strings(&mut rest)?;
    rest.is_empty().then_some(Member { id: MemberId(0), name, peer_urls, client_urls, is_learner: false })
}

fn put_string(out: &mut Vec<u8>, string: &str) {
    out.put_u32_le(string.len() as u32);
    out.put_slice(string.as_bytes());
}

fn put_strings(out: &mut Vec<u8>, strings: &[String]) {
    out.put_u32_le(strings.len() as u32);
    strings.iter().for_each(|string| put_string(out, string));
}

fn read_len(rest: &mut &[u8]) -> Option<usize> {
    let (len, tail) = rest.split_first_chunk()?;
    *rest = tail;
    Some(u32::from_le_bytes(*len) as usize)
}

fn read_string(rest: &mut &[u8]) -> Option<String> {
    let len = read_len(rest)?;
    let (bytes, tail) = rest.split_at_checked(len)?;
    *rest = tail;
    String::from_utf8(bytes.to_vec()).ok()
}

fn read_strings(rest: &mut &[u8]) -> Option<Vec<String>> {
    // Each string takes at least four bytes. Reject a larger count before it can cause a large allocation.
    let count = read_len(rest)?;
    if count > rest.len() / 4 {
        return None;
    }
    (0..count).map(|_| read_string(rest)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_round_trip_and_malformed_rows_are_rejected() {
        let urls = |string: &str| string.split_whitespace().map(String::from).collect();
        let member = Member {
            id: MemberId(0x0102),
            name: "é".into(),
            peer_urls: urls("http://a:1 http://b:2"),
            client_urls: urls("http://c:3"),
            is_learner: true,
        };
        let blank = Member { id: MemberId(u64::MAX), ..Member::default() };
        for row in [MemberRow::Member(member), MemberRow::Member(blank), MemberRow::Removed(MemberId(7))] {
            let (key, value) = (row.key(), row.encode());
            assert_eq!(MemberRow::parse(&key, &value), Some(row.clone()));
            for len in 0..value.len() {
                assert_eq!(MemberRow::parse(&key, &value[..len]), None, "{row:?} truncated to {len} bytes");
            }
            assert_eq!(MemberRow::parse(&key[1..], &value), None);
            assert_eq!(MemberRow::parse(&key, &[&value[..], b"x"].concat()), None);
            for at in 0..4 {
                let mut other = value.clone();
                other[at] = 9;
                assert_eq!(MemberRow::parse(&key, &other), None, "{row:?} with byte {at} changed");
            }
        }
        assert_eq!(MemberRow::parse(&[0; 8], &[1, 0, 0, 0, 0, 0, 0, 0, 255, 255, 255, 255]), None);
    }
}
