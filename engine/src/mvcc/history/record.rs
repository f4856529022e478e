//! The on-disk format of a history record, which holds one version of one key.
//!
//! ```text
//!  offset  size
//!       0     4  length of the whole record, header included, padding excluded
//!       4     4  CRC-32 (ISO HDLC) of bytes 8..length
//!       8     8  sequence number
//!      16     8  sequence number of the key's previous version, 0 for none
//!      24     8  jump: sequence number of a much older version, 0 for none
//!      32     8  main revision
//!      40     4  sub revision: position within the transaction
//!      44     4  flags
//!      48     -  mvccpb.KeyValue, canonical: fields 1..6 ascending, zeros omitted, minimal varints
//! ```
//! All integers are little-endian. Records start at multiples of 8 bytes so that the header of a resident
//! record can be read in place, and the gaps are zeroed. A length of 0 means that the current 4 KiB block has
//! no more records. A checkpoint pads to the next block in this way, so that a block that it refers to is
//! never written again.
//!
//! The `KeyValue` is stored in its protobuf encoding (the "wire form") because range responses, watch events
//! and HashKV copy it unchanged. etcd hashes exactly these bytes (see its `mvcc/hash.go`), so only the
//! canonical encoding is allowed, although protobuf permits others.

use storage::field::{u32_at, u64_at};

use crate::types::{LeaseId, Revision, Seq};
use crate::wire;

/// Size of the record header that precedes the `KeyValue`, in bytes.
pub const HEADER_LEN: usize = JUMP + 8 + 8 + 4 + 4;

// Byte offsets of the header fields.
const LENGTH: usize = 0;
const CRC: usize = LENGTH + 4;
const SEQ: usize = CRC + 4;
const PREV: usize = SEQ + 8;
const JUMP: usize = PREV + 8;
const MAIN: usize = JUMP + 8;
const SUB: usize = MAIN + 8;
const FLAGS: usize = SUB + 4;
const _: () = assert!(HEADER_LEN == FLAGS + 4 && HEADER_LEN == 48);

/// Alignment of the start of a record, in bytes.
pub const ALIGN: usize = 8;

// Flag bits. `FIRST` and `LAST` mark the first and the last record of a transaction.
const TOMBSTONE: u32 = 1 << 0;
const FIRST: u32 = 1 << 1;
const LAST: u32 = 1 << 2;
const KNOWN_FLAGS: u32 = TOMBSTONE | FIRST | LAST;

/// A version of a key that is about to be appended to the history.
#[derive(Clone, Copy, Debug)]
pub struct NewRecord<'a> {
    /// Main revision of the transaction.
    pub main: Revision,
    /// Position of the change within the transaction, from 0.
    pub sub: u32,
    /// Sequence number of the key's previous record, which may be a tombstone.
    pub prev: Option<Seq>,
    /// The key, which must not be empty.
    pub key: &'a [u8],
    /// The put or delete that is applied to the key.
    pub change: Change<'a>,
}

/// The change that a record makes to its key.
#[derive(Clone, Copy, Debug)]
pub enum Change<'a> {
    /// Sets the key's value.
    Put {
        /// The new value.
        value: &'a [u8],
        /// The key's create revision.
        created: Revision,
        /// The key's version, which is 1 when the key is created.
        version: i64,
        /// The attached lease, or [`LeaseId::NONE`].
        lease: LeaseId,
    },
    /// Deletes the key. The record is a tombstone.
    Delete,
}

impl NewRecord<'_> {
    /// Returns the length of the encoded `KeyValue`, in bytes. The index stores this as `wire_len`.
    pub fn wire_len(&self) -> usize {
        let head = wire::bytes_field_len(self.key.len()) + wire::int_field_len(self.main.0);
        match self.change {
            Change::Delete => head,
            Change::Put { value, created, version, lease } => {
                head + wire::int_field_len(created.0)
                    + wire::int_field_len(version)
                    + wire::bytes_field_len(value.len())
                    + wire::int_field_len(lease.0)
            }
        }
    }

    fn put_wire(&self, out: &mut Vec<u8>) {
        wire::put_bytes_field(out, 1, self.key);
        match self.change {
            Change::Delete => wire::put_int_field(out, 3, self.main.0),
            Change::Put { value, created, version, lease } => {
                wire::put_int_field(out, 2, created.0);
                wire::put_int_field(out, 3, self.main.0);
                wire::put_int_field(out, 4, version);
                wire::put_bytes_field(out, 5, value);
                wire::put_int_field(out, 6, lease.0);
            }
        }
    }
}

/// Appends `record` to `out` with sequence number `seq`, and pads it to [`ALIGN`].
///
/// The checksum is left as zero. [`seal`] fills it in once it is known whether the record is the last of its
/// transaction.
///
/// # Panics
///
/// Panics if the length of `out` is not a multiple of [`ALIGN`], or if the record is 4 GiB or larger.
pub fn encode(out: &mut Vec<u8>, seq: Seq, jump: Option<Seq>, record: &NewRecord<'_>) {
    let start = out.len();
    assert!(start.is_multiple_of(ALIGN), "record {seq} would start at unaligned offset {start}");
    let len = HEADER_LEN + record.wire_len();
    let first = if record.sub == 0 { FIRST } else { 0 };
    let tombstone = if matches!(record.change, Change::Delete) { TOMBSTONE } else { 0 };
    out.extend_from_slice(&u32::try_from(len).expect("a record is smaller than 4 GiB").to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&seq.0.to_le_bytes());
    out.extend_from_slice(&record.prev.map_or(0, |p| p.0).to_le_bytes());
    out.extend_from_slice(&jump.map_or(0, |j| j.0).to_le_bytes());
    out.extend_from_slice(&record.main.0.to_le_bytes());
    out.extend_from_slice(&record.sub.to_le_bytes());
    out.extend_from_slice(&(first | tombstone).to_le_bytes());
    debug_assert_eq!(out.len(), start + HEADER_LEN);
    record.put_wire(out);
    assert_eq!(out.len(), start + len, "wire length of record {seq} was miscounted");
    out.resize(out.len().next_multiple_of(ALIGN), 0);
}

/// Writes the checksum of the record at the start of `bytes`. If `last` is set, first flags it as the end of
/// its transaction.
///
/// # Panics
///
/// Panics if `bytes` does not start with a record from [`encode`].
pub fn seal(bytes: &mut [u8], last: bool) {
    let len = u32_at(bytes, LENGTH) as usize;
    if last {
        let flags = u32_at(bytes, FLAGS) | LAST;
        bytes[FLAGS..FLAGS + 4].copy_from_slice(&flags.to_le_bytes());
    }
    let crc = crc32fast::hash(&bytes[SEQ..len]);
    bytes[CRC..CRC + 4].copy_from_slice(&crc.to_le_bytes());
}

/// The fields of a header that locate its record.
#[derive(Clone, Copy, Debug)]
pub struct HeaderFields {
    /// The length of the whole record, in bytes.
    pub len: usize,
    /// The sequence number.
    pub seq: Seq,
    /// The main revision.
    pub main: Revision,
    /// The position in the transaction.
    pub sub: u32,
}

/// Decodes `header` without any validation, for a record that may be damaged.
pub fn header_fields(header: &[u8; HEADER_LEN]) -> HeaderFields {
    HeaderFields {
        len: u32_at(header, LENGTH) as usize,
        seq: Seq(u64_at(header, SEQ)),
        main: Revision(u64_at(header, MAIN) as i64),
        sub: u32_at(header, SUB),
    }
}

/// Returns the key's previous record according to the header at the start of `bytes`, which may be damaged or incomplete.
pub(super) fn claimed_prev(bytes: &[u8]) -> Option<Seq> {
    pointer(u64_at(bytes.get(..HEADER_LEN)?, PREV))
}

/// A borrowed record whose bytes are known to be valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    bytes: &'a [u8],
}

/// The reason why [`Record::parse`] rejected its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CorruptRecord {
    /// The length field is smaller than the header or larger than the input.
    #[error("invalid record length")]
    Length,
    /// The checksum does not match the contents.
    #[error("checksum mismatch")]
    Checksum,
    /// A flag is set that this version of Kontiki does not know.
    #[error("unknown record flags")]
    Flags,
    /// The `prev` or `jump` pointer does not lead to an older record, so following it might never terminate.
    #[error("a pointer to an older version leads to a record that is not older")]
    Links,
    /// The checksum is correct, but the payload is not a canonically encoded `KeyValue`.
    #[error("malformed KeyValue")]
    Message,
}

impl<'a> Record<'a> {
    /// Parses and validates the record at the start of `bytes`. Use this for data from a disk or a peer.
    ///
    /// # Errors
    ///
    /// Returns a [`CorruptRecord`] that names the first check that failed.
    pub fn parse(bytes: &'a [u8]) -> Result<Record<'a>, CorruptRecord> {
        if bytes.len() < HEADER_LEN {
            return Err(CorruptRecord::Length);
        }
        let len = u32_at(bytes, LENGTH) as usize;
        if len < HEADER_LEN || len > bytes.len() {
            return Err(CorruptRecord::Length);
        }
        if crc32fast::hash(&bytes[SEQ..len]) != u32_at(bytes, CRC) {
            return Err(CorruptRecord::Checksum);
        }
        if u32_at(bytes, FLAGS) & !KNOWN_FLAGS != 0 {
            return Err(CorruptRecord::Flags);
        }
        let record = Record { bytes: &bytes[..len] };
        if record.prev().max(record.jump()).is_some_and(|older| older >= record.seq()) {
            return Err(CorruptRecord::Links);
        }
        if wire::KeyValue::parse(record.wire()).is_none() {
            return Err(CorruptRecord::Message);
        }
        Ok(record)
    }

    /// Returns the length in the header at the start of `bytes`, if that header is plausible. This does not
    /// compute the checksum, so it is cheap enough for a search through damaged data.
    pub fn claimed_len(bytes: &[u8]) -> Option<usize> {
        let header = bytes.get(..HEADER_LEN)?;
        let (len, flags) = (u32_at(header, LENGTH) as usize, u32_at(header, FLAGS));
        let is_plausible = (HEADER_LEN..=bytes.len()).contains(&len)
            && flags & !KNOWN_FLAGS == 0
            && (flags & FIRST != 0) == (u32_at(header, SUB) == 0)
            && u64_at(header, PREV) < u64_at(header, SEQ);
        is_plausible.then_some(len)
    }

    /// Returns record `seq` if it is stored intact at `offset` in `chunk`, which may have come from a disk.
    pub fn verified(chunk: &'a [u8], offset: usize, seq: Seq) -> Option<Record<'a>> {
        Record::parse(chunk.get(offset..)?).ok().filter(|record| record.seq() == seq)
    }

    /// Wraps the record at the start of `bytes` without validation. This process must have written or
    /// validated it before.
    ///
    /// # Panics
    ///
    /// Panics if `bytes` is shorter than the record's length field says.
    pub fn trusted(bytes: &'a [u8]) -> Record<'a> {
        let len = u32_at(bytes, LENGTH) as usize;
        debug_assert!(
            (HEADER_LEN..=bytes.len()).contains(&len),
            "record length {len} in {} bytes",
            bytes.len()
        );
        Record { bytes: &bytes[..len] }
    }

    /// Returns the bytes of the record, including the header and excluding padding.
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Returns the length of the record including the padding up to the next record, in bytes.
    pub fn padded_len(&self) -> usize {
        self.bytes.len().next_multiple_of(ALIGN)
    }

    /// Returns the record's sequence number.
    pub fn seq(&self) -> Seq {
        Seq(u64_at(self.bytes, SEQ))
    }

    /// Returns the sequence number of the key's previous record, if it had one.
    pub fn prev(&self) -> Option<Seq> {
        pointer(u64_at(self.bytes, PREV))
    }

    /// Returns the jump pointer, which leads to an older record of the same key and may skip many versions.
    pub fn jump(&self) -> Option<Seq> {
        pointer(u64_at(self.bytes, JUMP))
    }

    /// Returns the main revision of the transaction that wrote the record.
    pub fn main(&self) -> Revision {
        Revision(u64_at(self.bytes, MAIN) as i64)
    }

    /// Returns the sub revision, which is the record's position in its transaction.
    pub fn sub(&self) -> u32 {
        u32_at(self.bytes, SUB)
    }

    /// Returns whether the record deletes its key.
    pub fn is_tombstone(&self) -> bool {
        u32_at(self.bytes, FLAGS) & TOMBSTONE != 0
    }

    /// Returns whether the record is the first of its transaction.
    pub fn is_first(&self) -> bool {
        u32_at(self.bytes, FLAGS) & FIRST != 0
    }

    /// Returns whether the record is the last of its transaction.
    pub fn is_last(&self) -> bool {
        u32_at(self.bytes, FLAGS) & LAST != 0
    }

    /// Returns the encoded `mvccpb.KeyValue`.
    pub fn wire(&self) -> &'a [u8] {
        &self.bytes[HEADER_LEN..]
    }

    /// Returns the key without decoding the other fields.
    pub fn key(&self) -> &'a [u8] {
        wire::key_of(self.wire()).expect("a validated record contains a canonical KeyValue")
    }

    /// Decodes all fields of the `KeyValue`.
    pub fn fields(&self) -> wire::KeyValue<'a> {
        wire::KeyValue::parse(self.wire()).expect("a validated record contains a canonical KeyValue")
    }
}

fn pointer(seq: u64) -> Option<Seq> {
    (seq != 0).then_some(Seq(seq))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static [u8], value: &'static [u8]) -> NewRecord<'static> {
        NewRecord {
            main: Revision(300),
            sub: 0,
            prev: Some(Seq(7)),
            key,
            change: Change::Put { value, created: Revision(2), version: 3, lease: LeaseId(-5) },
        }
    }

    #[test]
    fn put_record_round_trips() {
        let mut bytes = Vec::new();
        encode(&mut bytes, Seq(9), Some(Seq(1)), &put(b"key", b"value"));
        seal(&mut bytes, true);
        let record = Record::parse(&bytes).unwrap();
        assert_eq!((record.seq(), record.prev(), record.jump()), (Seq(9), Some(Seq(7)), Some(Seq(1))));
        assert_eq!((record.main(), record.sub()), (Revision(300), 0));
        assert!(record.is_first() && record.is_last() && !record.is_tombstone());
        let kv = record.fields();
        assert_eq!((kv.key, kv.value), (&b"key"[..], &b"value"[..]));
        assert_eq!((kv.create_revision, kv.mod_revision, kv.version, kv.lease), (2, 300, 3, -5));
        assert_eq!(record.padded_len(), bytes.len());
    }

    #[test]
    fn tombstone_contains_only_key_and_revision() {
        let mut bytes = Vec::new();
        let delete = NewRecord { change: Change::Delete, sub: 4, prev: None, ..put(b"k", b"") };
        encode(&mut bytes, Seq(1), None, &delete);
        seal(&mut bytes, false);
        let record = Record::parse(&bytes).unwrap();
        assert!(record.is_tombstone() && !record.is_first() && !record.is_last());
        assert_eq!(record.prev(), None);
        assert_eq!(record.wire(), [0x0a, 1, b'k', 0x18, 0xac, 0x02]);
    }

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        let mut bytes = Vec::new();
        encode(&mut bytes, Seq(9), None, &put(b"key", b"value"));
        seal(&mut bytes, true);
        let len = Record::parse(&bytes).unwrap().bytes.len();
        for bit in 0..len * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(Record::parse(&corrupt).is_err(), "flipping bit {bit} was not detected");
        }
        for cut in 0..len {
            assert!(Record::parse(&bytes[..cut]).is_err(), "truncation to {cut} bytes was not detected");
        }
    }

    #[test]
    fn malformed_record_with_valid_checksum_is_rejected() {
        let check = |change: &dyn Fn(&mut [u8]), expected: CorruptRecord| {
            let mut bytes = Vec::new();
            encode(&mut bytes, Seq(9), Some(Seq(1)), &put(b"key", b"value"));
            change(&mut bytes);
            seal(&mut bytes, true);
            assert_eq!(Record::parse(&bytes), Err(expected));
        };
        check(&|bytes| bytes[FLAGS + 1] = 1, CorruptRecord::Flags);
        check(&|bytes| bytes[PREV] = 9, CorruptRecord::Links);
        check(&|bytes| bytes[JUMP + 7] = 1, CorruptRecord::Links);
        check(&|bytes| bytes[HEADER_LEN] = 0x7a, CorruptRecord::Message);
    }
}
