//! Stores leases and their attached keys as rows of the index. Sizes are in bytes.
//!
//! ```text
//! table Lease      id, big endian, 8         ->  TTL 8 │ remaining TTL 8      seconds, little endian
//! table LeaseKeys  id, big endian, 8 │ key   ->  empty
//! ```
//! The remaining TTL is 0 unless the lease has a checkpoint (see `lessor::checkpoint`).

use crate::types::LeaseId;

/// The maximum TTL in seconds, as in etcd.
pub const TTL_MAX: i64 = 9_000_000_000;

/// The persistent state of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The granted TTL in seconds.
    pub ttl: i64,
    /// The remaining TTL in seconds at the last checkpoint. It is 0 if the lease has never been checkpointed
    /// or has been renewed since.
    pub remaining: i64,
}

impl Lease {
    /// Encodes the value of the lease's row.
    pub fn encode(&self) -> [u8; 16] {
        let Lease { ttl, remaining } = self;
        let mut row = [0; 16];
        row[..8].copy_from_slice(&ttl.to_le_bytes());
        row[8..].copy_from_slice(&remaining.to_le_bytes());
        row
    }
}

/// Returns the key of the lease's row.
pub fn row(id: LeaseId) -> [u8; 8] {
    id.0.to_be_bytes()
}

/// Decodes a row of the lease table. Returns `None` if it is malformed.
pub fn parse_row(key: &[u8], value: &[u8]) -> Option<(LeaseId, Lease)> {
    let id = LeaseId(i64::from_be_bytes(key.try_into().ok()?));
    let (ttl, remaining) = value.split_first_chunk::<8>()?;
    let ttl = i64::from_le_bytes(*ttl);
    let remaining = i64::from_le_bytes(remaining.try_into().ok()?);
    Some((id, Lease { ttl, remaining })).filter(|_| id != LeaseId::NONE)
}

/// Returns the key of the row that attaches `key` to lease `id`.
pub(crate) fn attachment_row(id: LeaseId, key: &[u8]) -> Vec<u8> {
    [&row(id)[..], key].concat()
}

/// Extracts the attached key from the key of an attachment row.
///
/// # Panics
///
/// Panics if `row` is shorter than 8 bytes.
pub(crate) fn attached_key(row: &[u8]) -> &[u8] {
    &row[8..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_rows_round_trip() {
        for (id, ttl, remaining) in [(1, 2, 0), (-1, TTL_MAX, 300), (i64::MIN, -5, 1)] {
            let lease = Lease { ttl, remaining };
            assert_eq!(parse_row(&row(LeaseId(id)), &lease.encode()), Some((LeaseId(id), lease)));
        }
        let row = attachment_row(LeaseId(0x0102), b"key");
        assert_eq!((&row[..], attached_key(&row)), (&b"\0\0\0\0\0\0\x01\x02key"[..], &b"key"[..]));
    }

    #[test]
    fn malformed_rows_are_rejected() {
        let check = |key: &[u8], value: &[u8]| assert_eq!(parse_row(key, value), None, "{key:?} {value:?}");
        check(b"1234567", &[0; 16]);
        check(b"123456789", &[0; 16]);
        check(b"12345678", &[0; 15]);
        check(b"12345678", &[0; 17]);
        check(b"12345678", &[]);
        check(&[0; 8], &[0; 16]);
    }
}
