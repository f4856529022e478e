//! The `identity` file, which records the cluster and the member that a data directory belongs to.
//!
//! ```text
//!  0        8        12       16               24               32
//!  ├────────┼────────┼────────┼────────────────┼────────────────┼──────────┬────────┐
//!  │ magic  │ format │ zero   │ cluster id     │ member id      │ members  │ CRC    │
//!  └────────┴────────┴────────┴────────────────┴────────────────┴──────────┴────────┘
//! each initial member: ID (8 bytes), length (4 bytes), row (see `engine/src/membership/record.rs`)
//! ```
//!
//! The format is 2. Integers are little-endian, and the CRC-32 covers every byte before it. Every format keeps the
//! header and ends with that CRC, so that damage is never taken for another format. The file is written once,
//! before the member serves its first request.
//!
//! The initial members are stored here because the process may stop before they reach the WAL, and the next
//! start may have different flags. Without the list, one member of three could restart alone and form a
//! second cluster. The list is empty for a member that joined an existing cluster.

use bytes::{Buf, BufMut};
use engine::membership::MemberRow;
use engine::types::{Member, MemberId};

const MAGIC: [u8; 8] = *b"KONTIKI\0";
const FORMAT: u32 = 2;

const MAGIC_AT: usize = 0;
const FORMAT_AT: usize = MAGIC_AT + size_of_val(&MAGIC);
const ZERO_AT: usize = FORMAT_AT + size_of::<u32>();
const CLUSTER_AT: usize = ZERO_AT + size_of::<u32>();
const MEMBER_AT: usize = CLUSTER_AT + size_of::<u64>();
const INITIAL_MEMBERS_AT: usize = MEMBER_AT + size_of::<u64>();
const CRC_LEN: usize = size_of::<u32>();

const _: () = assert!(INITIAL_MEMBERS_AT == 32, "changing the header size requires a new format version");

/// The IDs of a member and of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The ID of the cluster.
    pub cluster_id: u64,
    /// The ID of the member.
    pub member_id: MemberId,
    /// The initial members of the cluster, including this member. The list is empty if this member joined an
    /// existing cluster.
    pub initial_members: Vec<Member>,
}

/// The reason why the contents of an identity file are invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The file has the given length in bytes, which is impossible for its format.
    #[error("the file has an invalid length of {0} bytes")]
    Length(usize),
    /// The file does not begin with the magic bytes.
    #[error("not an identity file")]
    Magic,
    /// The file has the given format version, which this release does not support.
    #[error("the file has format {0}, but this release reads only format {FORMAT}")]
    Format(u32),
    /// The checksum does not match.
    #[error("the file is corrupt (checksum mismatch)")]
    Checksum,
    /// The checksum matches, but the initial members cannot be decoded.
    #[error("the initial member list is malformed")]
    InitialMembers,
}

impl Identity {
    /// Returns the settings with which an offline tool opens the member. `nonce` is a random number.
    pub fn offline_config(&self, nonce: u64) -> engine::replica::Config {
        let mut config = engine::replica::Config::new(self.cluster_id, self.member_id, nonce);
        config.initial_members.clone_from(&self.initial_members);
        config.has_served = true;
        config
    }

    /// Clears the names of the initial members. With DNS discovery, a member's name is unknown to the others
    /// until it has started.
    pub fn without_names(mut self) -> Identity {
        self.initial_members.iter_mut().for_each(|member| member.name.clear());
        self
    }

    /// Returns the contents of the identity file.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.put_u32_le(FORMAT);
        bytes.put_u32_le(0);
        bytes.put_u64_le(self.cluster_id);
        bytes.put_u64_le(self.member_id.0);
        for member in &self.initial_members {
            let row = MemberRow::Member(member.clone()).encode();
            bytes.put_u64_le(member.id.0);
            bytes.put_u32_le(row.len() as u32);
            bytes.put_slice(&row);
        }
        bytes.put_u32_le(crc32fast::hash(&bytes));
        bytes
    }

    /// Parses the contents of an identity file.
    ///
    /// # Errors
    ///
    /// Fails if `bytes` is not an identity file, is corrupt, or has another format.
    pub fn decode(bytes: &[u8]) -> Result<Identity, IdentityError> {
        if !bytes.starts_with(&MAGIC) {
            return Err(IdentityError::Magic);
        }
        let format = le_u32(bytes, FORMAT_AT).ok_or(IdentityError::Length(bytes.len()))?;
        let crc_at = bytes.len().saturating_sub(CRC_LEN);
        if crc_at < INITIAL_MEMBERS_AT {
            return Err(IdentityError::Length(bytes.len()));
        }
        if le_u32(bytes, crc_at) != Some(crc32fast::hash(&bytes[..crc_at])) {
            return Err(IdentityError::Checksum);
        }
        if format != FORMAT {
            return Err(IdentityError::Format(format));
        }
        let mut ids = &bytes[CLUSTER_AT..INITIAL_MEMBERS_AT];
        let cluster_id = ids.get_u64_le();
        let member_id = MemberId(ids.get_u64_le());
        let initial_members =
            decode_members(&bytes[INITIAL_MEMBERS_AT..crc_at]).ok_or(IdentityError::InitialMembers)?;
        Ok(Identity { cluster_id, member_id, initial_members })
    }
}

fn decode_members(mut bytes: &[u8]) -> Option<Vec<Member>> {
    let mut members = Vec::new();
    while !bytes.is_empty() {
        let (id, len) = (bytes.try_get_u64_le().ok()?, bytes.try_get_u32_le().ok()?);
        let (row, rest) = bytes.split_at_checked(len as usize)?;
        let MemberRow::Member(member) = MemberRow::parse(&id.to_be_bytes(), row)? else { return None };
        members.push(member);
        bytes = rest;
    }
    Some(members)
}

fn le_u32(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> Identity {
        let member = |id, name: &str| Member {
            id,
            name: name.into(),
            peer_urls: vec![format!("http://{name}:2380")],
            ..Member::default()
        };
        let initial_members = vec![member(MemberId(1), "a"), member(MemberId(0xbe2d219f31d83897), "b")];
        Identity { cluster_id: 0xbe8a890b9c0f3327, member_id: MemberId(0xbe2d219f31d83897), initial_members }
    }

    #[test]
    fn identity_round_trips() {
        let joined = Identity { initial_members: Vec::new(), ..identity() };
        for identity in [identity(), joined] {
            assert_eq!(Identity::decode(&identity.encode()), Ok(identity));
        }
    }

    #[test]
    fn format_2_encoding_is_stable() {
        let bytes = identity().encode();
        let member =
            b"\x01\0\0\0\0\0\0\0\x22\0\0\0\x01\0\0\0\x01\0\0\0a\x01\0\0\0\x0d\0\0\0http://a:2380\0\0\0\0";
        assert_eq!(bytes[FORMAT_AT], 2);
        let ids = b"\x27\x33\x0f\x9c\x0b\x89\x8a\xbe\x97\x38\xd8\x31\x9f\x21\x2d\xbe";
        assert_eq!(bytes[CLUSTER_AT..INITIAL_MEMBERS_AT], *ids);
        assert_eq!(
            bytes[INITIAL_MEMBERS_AT..][..member.len()].escape_ascii().to_string(),
            member.escape_ascii().to_string()
        );
    }

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        let good = identity().encode();
        for at in 0..good.len() {
            for bit in 0..8 {
                let mut bad = good.clone();
                bad[at] ^= 1 << bit;
                let error = Identity::decode(&bad).unwrap_err();
                assert!(!matches!(error, IdentityError::Format(_)), "byte {at} bit {bit}");
            }
            assert!(Identity::decode(&good[..at]).is_err(), "truncated at {at}");
        }
    }

    #[test]
    fn unknown_format_is_reported_with_its_version() {
        for format in [1, 3] {
            let mut other = identity().encode();
            other[FORMAT_AT] = format;
            assert_eq!(Identity::decode(&other), Err(IdentityError::Checksum));
            other.extend([0; 100]);
            other.put_u32_le(crc32fast::hash(&other));
            assert_eq!(Identity::decode(&other), Err(IdentityError::Format(format.into())));
        }
    }
}
