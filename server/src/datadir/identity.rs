//! The file `identity`: whose data this is.
//!
//! ```text
//!  0        8        12       16               24               32
//!  ├────────┼────────┼────────┼────────────────┼────────────────┼──────────┬────────┐
//!  │ magic  │ format │ zero   │ cluster id     │ member id      │ founders │ CRC    │
//!  └────────┴────────┴────────┴────────────────┴────────────────┴──────────┴────────┘
//! founder: id 8, length 4, its row as the index stores it (`engine/src/members/record.rs`)
//! ```
//!
//! Little-endian; the CRC-32 covers every byte before it. Written once, before the member serves for the
//! first time.
//!
//! The founders stand here because a start may end before they are in the log, and flags may be gone at the next: a
//! member of three that came back alone would be a second cluster. One that joined has none.
//!
//! | format | since | change |
//! |---|---|---|
//! | 1 | 0.1 | first; of clusters of one member, without founders |
//! | 2 | 0.1 | founders |

use std::fmt;

use bytes::{Buf, BufMut};
use engine::membership::record::Row;
use engine::types::Member;

const MAGIC: [u8; 8] = *b"KONTIKI\0";
const FORMAT: u32 = 2;

/// Of members that were alone and did not write themselves down.
const FORMAT_ALONE: u32 = 1;

const MAGIC_AT: usize = 0;
const FORMAT_AT: usize = MAGIC_AT + size_of_val(&MAGIC);
const ZERO_AT: usize = FORMAT_AT + size_of::<u32>();
const CLUSTER_AT: usize = ZERO_AT + size_of::<u32>();
const MEMBER_AT: usize = CLUSTER_AT + size_of::<u64>();
const FOUNDERS_AT: usize = MEMBER_AT + size_of::<u64>();
const CRC_LEN: usize = size_of::<u32>();

const _: () = assert!(FOUNDERS_AT == 32, "a change of the size is a new format");

/// Which member of which cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Id of the cluster.
    pub cluster_id: u64,
    /// Id of the member.
    pub member_id: u64,
    /// Who began the cluster, this member among them; nobody if it joined.
    pub founders: Vec<Member>,
}

/// Why bytes are no identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdentityError {
    /// Not as long as one.
    Length(usize),
    /// Does not begin like one.
    Magic,
    /// Written by a newer release.
    Format(u32),
    /// Damaged.
    Checksum,
    /// The founders cannot be read, though the checksum is right.
    Founders,
}

impl fmt::Display for IdentityError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            IdentityError::Length(len) => write!(f, "{len} bytes are none"),
            IdentityError::Magic => f.write_str("not an identity file"),
            IdentityError::Format(format) => {
                write!(f, "format {format}, of a newer release; this one reads up to {FORMAT}")
            }
            IdentityError::Checksum => f.write_str("damaged: its checksum does not match"),
            IdentityError::Founders => f.write_str("its list of founders makes no sense"),
        }
    }
}

impl Identity {
    /// Founders whose names nobody knows before they have started.
    pub fn without_names(mut self) -> Identity {
        self.founders.iter_mut().for_each(|founder| founder.name.clear());
        self
    }

    /// The file's bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.put_u32_le(FORMAT);
        bytes.put_u32_le(0);
        bytes.put_u64_le(self.cluster_id);
        bytes.put_u64_le(self.member_id);
        for founder in &self.founders {
            let row = Row::Member(founder.clone()).encode();
            bytes.put_u64_le(founder.id);
            bytes.put_u32_le(row.len() as u32);
            bytes.put_slice(&row);
        }
        bytes.put_u32_le(crc32fast::hash(&bytes));
        bytes
    }

    /// Reads the file's bytes.
    pub fn decode(bytes: &[u8]) -> Result<Identity, IdentityError> {
        // Format before length: a newer one may be longer, and its reader should hear of the release.
        if !bytes.starts_with(&MAGIC) {
            return Err(IdentityError::Magic);
        }
        let format = match le_u32(bytes, FORMAT_AT) {
            Some(format @ (FORMAT_ALONE | FORMAT)) => format,
            Some(format) if format > FORMAT => return Err(IdentityError::Format(format)),
            _ => return Err(IdentityError::Checksum),
        };
        let crc_at = bytes.len().saturating_sub(CRC_LEN);
        if crc_at < FOUNDERS_AT || (format == FORMAT_ALONE && crc_at > FOUNDERS_AT) {
            return Err(IdentityError::Length(bytes.len()));
        }
        if le_u32(bytes, crc_at) != Some(crc32fast::hash(&bytes[..crc_at])) {
            return Err(IdentityError::Checksum);
        }
        let mut ids = &bytes[CLUSTER_AT..FOUNDERS_AT];
        let (cluster_id, member_id) = (ids.get_u64_le(), ids.get_u64_le());
        let founders = match format {
            FORMAT_ALONE => vec![Member { id: member_id, ..Member::default() }],
            _ => founders(&bytes[FOUNDERS_AT..crc_at]).ok_or(IdentityError::Founders)?,
        };
        Ok(Identity { cluster_id, member_id, founders })
    }
}

fn founders(mut bytes: &[u8]) -> Option<Vec<Member>> {
    let mut founders = Vec::new();
    while !bytes.is_empty() {
        let (id, len) = (bytes.try_get_u64_le().ok()?, bytes.try_get_u32_le().ok()?);
        let (row, rest) = bytes.split_at_checked(len as usize)?;
        let Row::Member(founder) = Row::parse(&id.to_be_bytes(), row)? else { return None };
        founders.push(founder);
        bytes = rest;
    }
    Some(founders)
}

fn le_u32(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT_1: [u8; 32] =
        *b"KONTIKI\0\x01\0\0\0\0\0\0\0\x27\x33\x0f\x9c\x0b\x89\x8a\xbe\x97\x38\xd8\x31\x9f\x21\x2d\xbe";

    fn identity() -> Identity {
        let founder = |id, name: &str| Member {
            id,
            name: name.into(),
            peer_urls: vec![format!("http://{name}:2380")],
            ..Member::default()
        };
        let founders = vec![founder(1, "a"), founder(0xbe2d219f31d83897, "b")];
        Identity { cluster_id: 0xbe8a890b9c0f3327, member_id: 0xbe2d219f31d83897, founders }
    }

    #[test]
    fn round_trip() {
        let joined = Identity { founders: Vec::new(), ..identity() };
        for identity in [identity(), joined] {
            assert_eq!(Identity::decode(&identity.encode()), Ok(identity));
        }
    }

    /// The bytes of format 1 are understood for ever.
    #[test]
    fn format_1_is_of_a_member_alone() {
        let file = [&FORMAT_1[..], &crc32fast::hash(&FORMAT_1).to_le_bytes()].concat();
        let alone = Member { id: identity().member_id, ..Member::default() };
        assert_eq!(Identity::decode(&file), Ok(Identity { founders: vec![alone], ..identity() }));
        assert_eq!(Identity::decode(&[&file[..], &[0]].concat()), Err(IdentityError::Length(37)));
    }

    /// Nor do those of format 2 change.
    #[test]
    fn format_2_is_fixed() {
        let bytes = identity().encode();
        let founder =
            b"\x01\0\0\0\0\0\0\0\x22\0\0\0\x01\0\0\0\x01\0\0\0a\x01\0\0\0\x0d\0\0\0http://a:2380\0\0\0\0";
        assert_eq!(bytes[FORMAT_AT], 2);
        assert_eq!(bytes[CLUSTER_AT..FOUNDERS_AT], FORMAT_1[CLUSTER_AT..]);
        assert_eq!(
            bytes[FOUNDERS_AT..][..founder.len()].escape_ascii().to_string(),
            founder.escape_ascii().to_string()
        );
    }

    #[test]
    fn damage_is_noticed_wherever_it_is() {
        let good = identity().encode();
        for at in 0..good.len() {
            for bit in 0..8 {
                let mut bad = good.clone();
                bad[at] ^= 1 << bit;
                assert!(Identity::decode(&bad).is_err(), "byte {at} bit {bit}");
            }
            assert!(Identity::decode(&good[..at]).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn a_newer_format_is_named() {
        let mut newer = identity().encode();
        newer[FORMAT_AT] = 3;
        newer.extend([0; 100]);
        assert_eq!(Identity::decode(&newer), Err(IdentityError::Format(3)));
    }
}
