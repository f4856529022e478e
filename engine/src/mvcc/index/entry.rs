//! The value that the index stores for a key: every field that a range returns or filters by, except the
//! key's value.
//!
//! ```text
//! flags │ seq    │ modified │ modified - created │ version │ wire_len │ [lease]
//! u8    │ varint │ varint   │ varint             │ varint  │ varint   │ i64
//! ```
//! Varints are LEB128 in their shortest form. The lease is little-endian and is present only if its flag is
//! set. A new key at a revision in the millions takes 13 bytes, whereas fixed-width fields would take 27. The
//! saving is about a third of the whole tree.

use crate::types::{LeaseId, Revision, Seq};

/// The metadata of the newest version of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyEntry {
    /// Sequence number of the version's history record.
    pub seq: Seq,
    /// The mod revision, at which this version was written.
    pub modified: Revision,
    /// The create revision, from 0 to `modified`. A tombstone keeps the create revision of the deleted key.
    pub created: Revision,
    /// Number of puts since the key was created, including the first. It is never negative.
    pub version: i64,
    /// Length of the encoded `KeyValue` in bytes, so that the size of a response is known without reading the
    /// record.
    pub wire_len: u32,
    /// The attached lease, or [`LeaseId::NONE`].
    pub lease: LeaseId,
    /// Whether the key is deleted. The entry is then not counted as live, and is removed after a later
    /// compaction.
    pub tombstone: bool,
}

impl KeyEntry {
    /// Returns whether the key exists at the newest revision.
    pub fn is_live(&self) -> bool {
        !self.tombstone
    }

    /// Returns whether `created` is between 0 and `modified`, and `version` is not negative.
    pub fn is_valid(&self) -> bool {
        (0..=self.modified.0).contains(&self.created.0) && self.version >= 0
    }

    /// Encodes the entry as it is stored in the tree.
    ///
    /// # Panics
    ///
    /// Panics if [`KeyEntry::is_valid`] is false.
    pub(crate) fn encode(&self) -> EncodedEntry {
        assert!(self.is_valid(), "cannot encode an invalid key entry: {self:?}");
        let age = self.modified.0 - self.created.0;
        let mut out = EncodedEntry { bytes: [0; ENCODED_MAX], len: 0 };
        let flag = |set, bit| if set { bit } else { 0 };
        out.push(&[flag(self.tombstone, TOMBSTONE) | flag(self.lease != LeaseId::NONE, LEASE)]);
        for value in
            [self.seq.0, self.modified.0 as u64, age as u64, self.version as u64, self.wire_len.into()]
        {
            out.push_varint(value);
        }
        if self.lease != LeaseId::NONE {
            out.push(&self.lease.0.to_le_bytes());
        }
        out
    }

    /// Decodes the result of `KeyEntry::encode`. Returns `None` for any bytes that `encode` would not
    /// produce.
    pub fn decode(bytes: &[u8]) -> Option<KeyEntry> {
        let (EntryStart { seq, modified, created, tombstone }, mut rest) = EntryStart::decode(bytes)?;
        let flags = bytes[0];
        let version = i64::try_from(varint(&mut rest)?).ok()?;
        let wire_len = u32::try_from(varint(&mut rest)?).ok()?;
        let lease = match flags & LEASE {
            0 if rest.is_empty() => LeaseId::NONE,
            0 => return None,
            _ => LeaseId(i64::from_le_bytes(rest.try_into().ok()?)),
        };
        if flags & !(TOMBSTONE | LEASE) != 0 || (flags & LEASE != 0) != (lease != LeaseId::NONE) {
            return None;
        }
        Some(KeyEntry { seq, modified, created, version, wire_len, lease, tombstone })
    }

    /// Returns the fields that come first in the encoding.
    pub(crate) fn start(&self) -> EntryStart {
        EntryStart {
            seq: self.seq,
            modified: self.modified,
            created: self.created,
            tombstone: self.tombstone,
        }
    }
}

/// The first fields of an encoded [`KeyEntry`], which say when the key has existed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryStart {
    /// See [`KeyEntry::seq`].
    pub seq: Seq,
    /// See [`KeyEntry::modified`].
    pub modified: Revision,
    /// See [`KeyEntry::created`].
    pub created: Revision,
    /// See [`KeyEntry::tombstone`].
    pub tombstone: bool,
}

impl EntryStart {
    /// Decodes the start of an encoded entry, and returns the remaining bytes too.
    #[inline(always)]
    pub(super) fn decode(bytes: &[u8]) -> Option<(EntryStart, &[u8])> {
        let (&flags, mut rest) = bytes.split_first()?;
        let seq = Seq(varint(&mut rest)?);
        let modified = i64::try_from(varint(&mut rest)?).ok()?;
        let created = modified.checked_sub_unsigned(varint(&mut rest)?).filter(|&created| created >= 0)?;
        let (modified, created, tombstone) = (Revision(modified), Revision(created), flags & TOMBSTONE != 0);
        Some((EntryStart { seq, modified, created, tombstone }, rest))
    }
}

/// An encoded [`KeyEntry`], held without a heap allocation. It dereferences to its bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EncodedEntry {
    bytes: [u8; ENCODED_MAX],
    len: u8,
}

impl EncodedEntry {
    fn push(&mut self, bytes: &[u8]) {
        let at = usize::from(self.len);
        self.bytes[at..at + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len() as u8;
    }

    fn push_varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.push(&[value as u8 | 0x80]);
            value >>= 7;
        }
        self.push(&[value as u8]);
    }
}

impl std::ops::Deref for EncodedEntry {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }
}

/// Decodes and consumes the varint at the start of `bytes`. Returns `None` if it is truncated, too large or
/// not in its shortest form.
#[inline(always)]
fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0u64;
    // The compiler unrolls a loop with a constant bound, which halves its instructions.
    for i in 0..VARINT_MAX {
        let byte = *bytes.get(i)?;
        let bits = u64::from(byte & 0x7f);
        value |= bits << (7 * i);
        if byte < 0x80 {
            *bytes = &bytes[i + 1..];
            let overflows = i + 1 == VARINT_MAX && bits > 1;
            let padded = i > 0 && byte == 0;
            return (!overflows && !padded).then_some(value);
        }
    }
    None
}

const TOMBSTONE: u8 = 1;
const LEASE: u8 = 2;
/// Maximum length of a 64-bit LEB128 varint, in bytes.
const VARINT_MAX: usize = 10;
/// Maximum length of an encoded entry: the flags, four 64-bit varints, one 32-bit varint and a lease.
const ENCODED_MAX: usize = 1 + 4 * VARINT_MAX + 5 + 8;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(seq: u64, modified: i64, created: i64, version: i64) -> KeyEntry {
        let (seq, modified, created) = (Seq(seq), Revision(modified), Revision(created));
        KeyEntry { seq, modified, created, version, wire_len: 300, lease: LeaseId::NONE, tombstone: false }
    }

    #[test]
    fn entries_round_trip_with_the_expected_length() {
        let check = |entry: KeyEntry, len| {
            assert_eq!(entry.encode().len(), len, "{entry:?}");
            assert_eq!(KeyEntry::decode(&entry.encode()), Some(entry));
        };
        check(entry(0, 0, 0, 0), 7);
        check(entry(5_000_000, 5_000_000, 5_000_000, 1), 13);
        check(entry(5_000_000, 5_000_000, 9, 1000), 17);
        check(KeyEntry { lease: LeaseId(-3), tombstone: true, ..entry(1, 2, 1, 1) }, 15);
        let most = entry(u64::MAX, i64::MAX, 0, i64::MAX);
        check(KeyEntry { wire_len: u32::MAX, lease: LeaseId(i64::MIN), ..most }, 51);
    }

    #[test]
    fn malformed_entries_are_rejected() {
        let good = entry(300, 200, 100, 1).encode().to_vec();
        for len in 0..good.len() {
            assert_eq!(KeyEntry::decode(&good[..len]), None, "{len}");
        }
        let malformed: [&[u8]; 6] = [
            &[4, 1, 1, 0, 1, 1],                          // unknown flag
            &[0, 1, 1, 0, 1, 1, 0],                       // trailing byte
            &[0, 1, 1, 2, 1, 1],                          // created below 0
            &[0, 0x81, 0, 1, 0, 1, 1],                    // padded varint
            &[2, 1, 1, 0, 1, 1, 0, 0],                    // short lease
            &[0, 1, 1, 0, 1, 0xff, 0xff, 0xff, 0xff, 16], // wire length above 32 bits
        ];
        for bytes in malformed {
            assert_eq!(KeyEntry::decode(bytes), None, "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn every_decodable_entry_is_canonical(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
            if let Some(entry) = KeyEntry::decode(&bytes) {
                prop_assert_eq!(&entry.encode()[..], &bytes[..]);
            }
        }
    }
}
