//! Hints: the part of a history record that the index needs.
//!
//! The receiver of a Raft snapshot saves a hint for each record as it arrives, so that it can later build the
//! index without reading the values back.
//!
//! The idea and the name come from Bitcask's hint files.
//!
//! ```text
//! length of key u32 │ length of entry u8 │ key │ entry, as the index stores it
//! ```

use crate::mvcc::history::record::Record;
use crate::mvcc::index::entry::KeyEntry;
use crate::types::{LeaseId, Revision};
use crate::wire::KeyValue;

/// A version of a key, without its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hint<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The index entry derived from this record alone. For a tombstone, it lacks the create revision and
    /// version of the deleted key.
    pub entry: KeyEntry,
}

impl<'a> Hint<'a> {
    /// Creates the hint for a record, which may come from a peer. Returns `None` if the record's revisions or
    /// version are inconsistent.
    pub fn from_record(record: &Record<'a>) -> Option<Hint<'a>> {
        Hint::from_fields(record, &record.fields())
    }

    /// Works like [`Hint::from_record`] for a caller that already has the record's `fields`.
    pub fn from_fields(record: &Record<'_>, fields: &KeyValue<'a>) -> Option<Hint<'a>> {
        let KeyValue { key, create_revision, mod_revision: _, version, value: _, lease } = *fields;
        let entry = KeyEntry {
            seq: record.seq(),
            modified: record.main(),
            created: Revision(create_revision),
            version,
            wire_len: record.wire().len() as u32,
            lease: LeaseId(lease),
            tombstone: record.is_tombstone(),
        };
        entry.is_valid().then_some(Hint { key, entry })
    }

    /// Appends the encoded hint to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let entry = self.entry.encode();
        out.extend_from_slice(&(self.key.len() as u32).to_le_bytes());
        out.push(entry.len() as u8);
        out.extend_from_slice(self.key);
        out.extend_from_slice(&entry);
    }

    /// Decodes the hint at the start of `bytes` and advances past it. Returns `None` if it is truncated or
    /// malformed.
    pub fn decode_next(bytes: &mut &'a [u8]) -> Option<Hint<'a>> {
        let (&[key_len @ .., entry_len], rest) = bytes.split_first_chunk::<5>()?;
        let (key, rest) = rest.split_at_checked(u32::from_le_bytes(key_len) as usize)?;
        let (entry, rest) = rest.split_at_checked(entry_len.into())?;
        *bytes = rest;
        Some(Hint { key, entry: KeyEntry::decode(entry)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::history::record::{self, Change, NewRecord};
    use crate::types::Seq;

    /// Encodes a record at revision 9.
    fn record(change: Change<'_>) -> Vec<u8> {
        let mut bytes = Vec::new();
        record::encode(
            &mut bytes,
            Seq(4),
            None,
            &NewRecord { main: Revision(9), sub: 0, prev: None, key: b"key", change },
        );
        bytes
    }

    fn put(created: i64, version: i64) -> Change<'static> {
        Change::Put { value: b"value", created: Revision(created), version, lease: LeaseId(-3) }
    }

    #[test]
    fn hints_round_trip_and_truncated_hints_are_rejected() {
        for record in [put(5, 2), Change::Delete].map(record) {
            let (hint, mut bytes) = (Hint::from_record(&Record::trusted(&record)).unwrap(), Vec::new());
            hint.encode(&mut bytes);
            let mut rest = &bytes[..];
            assert_eq!((Hint::decode_next(&mut rest), rest.len()), (Some(hint), 0));
            assert!((0..bytes.len()).all(|len| Hint::decode_next(&mut &bytes[..len]).is_none()));
        }
    }

    /// The index asserts that entries are consistent, so such a hint in a committed spool would make every
    /// startup panic.
    #[test]
    fn inconsistent_record_has_no_hint() {
        for record in [put(10, 1), put(-1, 1), put(5, -1)].map(record) {
            assert_eq!(Hint::from_record(&Record::trusted(&record)), None);
        }
    }
}
