//! The WAL manifest, which records the segments that are in use and how far the WAL is known to extend.
//!
//! The chain of blocks reveals a gap only if a later block survives. Without the manifest, a WAL whose last
//! segment was deleted would look like a shorter, intact WAL. The manifest is stored next to the index and
//! not in the WAL directory, so that it also exposes a WAL directory that was replaced by an older copy.
//!
//! ```text
//!  0       8        12      16        24       32            40              48                56
//!  ┌───────┬────────┬───────┬─────────┬────────┬─────────────┬───────────────┬─────────────────┬──────────┐
//!  │ magic │ format │ zero  │ cluster │ member │ incarnation │ durable block │ durable segment │ released │
//!  └───────┴────────┴───────┴─────────┴────────┴─────────────┴───────────────┴─────────────────┴──────────┘
//!  64      68                                      500          508   512      4096
//!  ┌───────┬───────────────────────────────────────┬────────────┬─────┬────────┐
//!  │ count │ per segment: number (8), length (4)   │ checkpoint │ CRC │ zeroes │
//!  └───────┴───────────────────────────────────────┴────────────┴─────┴────────┘
//! ```
//!
//! All integers are little-endian, and the CRC-32 covers the bytes before it. The record fits in one sector,
//! so it is overwritten in place and a power failure leaves either the old or the new version. It only states
//! what was already durable when it was written, so an old version never causes a false alarm.
//!
//! The format number is that of the segments. Every format keeps the magic, that number and the CRC in place.

use std::fmt;

use bytes::{Buf, BufMut, Bytes};
use raft::MemberId;

use super::Identity;
use super::layout::{FORMAT, HEAD_BLOCK_BYTES, HEADER_BYTES};
use crate::disk::{self, BLOCK_SIZE, Disk, DiskError, Durability, FileName, Op};

const MAGIC: [u8; 8] = *b"KontiMan";
const RECORD_BYTES: usize = 512;
const CRC_AT: usize = RECORD_BYTES - size_of::<u32>();
const CHECKPOINT_AT: usize = CRC_AT - size_of::<u64>();

/// The maximum number of segments that a manifest lists. If more are in use, the newest are listed. The loss
/// of an older one is still detected, because it leaves a gap in the chain.
const SEGMENTS_MAX: usize = 36;

/// The first bytes of the *stamp*, which is written to a spare before it becomes a segment.
const STAMP_MAGIC: [u8; 8] = *b"KontiSeg";

/// The offset of the stamp in a segment. The first block after the head block replaces it.
const STAMP_AT: u64 = HEAD_BLOCK_BYTES as u64;

/// The reason why a manifest can be neither used nor rebuilt.
#[derive(Debug)]
pub(super) enum ManifestError {
    Disk(DiskError),
    /// The file is intact, but has an unsupported format.
    Format {
        file: FileName,
        format: u32,
    },
}

/// The decoded manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Manifest {
    pub identity: Identity,
    /// The incarnation that wrote the manifest, or 0 if none has started yet.
    pub incarnation: u64,
    /// All blocks up to this number are durable. It is 0 if no block has been written.
    pub durable_block: u64,
    /// The number of the segment that holds `durable_block`.
    pub durable_segment: u64,
    /// The WAL may have deleted the entries up to this index, because a checkpoint contains them.
    pub released: u64,
    /// A checkpoint with the entries up to this index has been durable, so the history holds them.
    pub checkpoint: u64,
    /// The number and length in bytes of each segment that is in use or ready for use, in ascending order.
    pub segments: Vec<(u64, u64)>,
}

impl Manifest {
    /// Returns a manifest that states nothing about the WAL.
    pub(super) fn empty(identity: Identity) -> Manifest {
        Manifest {
            identity,
            incarnation: 0,
            durable_block: 0,
            durable_segment: 0,
            released: 0,
            checkpoint: 0,
            segments: Vec::new(),
        }
    }

    /// Reads the manifest or its copy from `file`, given the directory listing `files`. Returns `None` if it
    /// is missing or invalid.
    pub(super) fn read(
        disk: &mut dyn Disk,
        files: &[(FileName, u64)],
        file: FileName,
    ) -> Result<Option<Manifest>, ManifestError> {
        if !files.iter().any(|&(name, len)| name == file && len >= RECORD_BYTES as u64) {
            return Ok(None);
        }
        let bytes = disk::read(disk, file, 0, RECORD_BYTES).map_err(ManifestError::Disk)?;
        match verify(&bytes) {
            Some((format, _)) if format != FORMAT => Err(ManifestError::Format { file, format }),
            _ => Ok(Manifest::decode(&bytes)),
        }
    }

    /// Returns the operation that durably replaces the contents of the manifest file.
    pub(super) fn write(&self) -> Op {
        self.write_to(FileName::WalManifest)
    }

    /// Returns the operation that durably writes the manifest to `file`.
    pub(super) fn write_to(&self, file: FileName) -> Op {
        Op::Write { file, offset: 0, data: self.encode(), durability: Durability::Synced }
    }

    /// Returns whether the segment with the given number is listed.
    pub(super) fn lists(&self, segment: u64) -> bool {
        self.segments.iter().any(|&(number, _)| number == segment)
    }

    /// Returns the listed segments that are missing, truncated or zeroed, in ascending order.
    ///
    /// `found` gives the number and length of each existing segment, and whether it has a valid head block.
    pub(super) fn find_lost(
        &self,
        disk: &mut dyn Disk,
        found: &[(u64, u64, bool)],
    ) -> Result<Vec<LostSegment>, DiskError> {
        let mut lost = Vec::new();
        for &(segment, expected) in &self.segments {
            let damage = match found.iter().find(|&&(number, ..)| number == segment) {
                None => SegmentDamage::Missing,
                Some(&(_, len, _)) if len < expected => SegmentDamage::Truncated { len, expected },
                Some(&(_, len, false)) if lacks_stamp(disk, segment, len)? => SegmentDamage::Zeroed,
                Some(_) => continue,
            };
            lost.push(LostSegment { segment, damage });
        }
        Ok(lost)
    }

    fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(BLOCK_SIZE);
        out.put_slice(&MAGIC);
        out.put_u32_le(FORMAT);
        out.put_u32_le(0);
        out.put_u64_le(self.identity.cluster);
        out.put_u64_le(self.identity.member.0);
        out.put_u64_le(self.incarnation);
        out.put_u64_le(self.durable_block);
        out.put_u64_le(self.durable_segment);
        out.put_u64_le(self.released);
        let newest = &self.segments[self.segments.len().saturating_sub(SEGMENTS_MAX)..];
        out.put_u32_le(newest.len() as u32);
        for &(number, len) in newest {
            out.put_u64_le(number);
            out.put_u32_le(u32::try_from(len).expect("a segment is smaller than 4 GiB"));
        }
        assert!(out.len() <= CHECKPOINT_AT, "a manifest of {} bytes does not fit in a sector", out.len());
        out.resize(CHECKPOINT_AT, 0);
        out.put_u64_le(self.checkpoint);
        out.put_u32_le(crc32fast::hash(&out));
        out.resize(BLOCK_SIZE, 0);
        out.into()
    }

    fn decode(bytes: &[u8]) -> Option<Manifest> {
        let (FORMAT, mut fields) = verify(bytes)? else { return None };
        fields.advance(size_of::<u32>());
        let mut manifest = Manifest {
            identity: Identity { cluster: fields.get_u64_le(), member: MemberId(fields.get_u64_le()) },
            incarnation: fields.get_u64_le(),
            durable_block: fields.get_u64_le(),
            durable_segment: fields.get_u64_le(),
            released: fields.get_u64_le(),
            checkpoint: (&bytes[CHECKPOINT_AT..]).get_u64_le(),
            segments: Vec::new(),
        };
        let count = Some(fields.get_u32_le() as usize).filter(|&count| count <= SEGMENTS_MAX)?;
        manifest.segments = (0..count).map(|_| (fields.get_u64_le(), fields.get_u32_le().into())).collect();
        // The next incarnation counts upward from these numbers, which must not overflow.
        let numbers = manifest.segments.iter().map(|&(number, _)| number);
        let highest = numbers.chain([manifest.incarnation, manifest.durable_block]).max()?;
        (highest < u64::MAX / 2).then_some(manifest)
    }
}

/// Returns the format of a manifest and the fields that follow it, if the magic and the checksum are correct.
fn verify(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let (record, mut crc) = bytes.get(..RECORD_BYTES)?.split_at(CRC_AT);
    let mut fields = record.strip_prefix(&MAGIC)?;
    let format = fields.get_u32_le();
    (crc.get_u32_le() == crc32fast::hash(record)).then_some((format, fields))
}

/// Returns the operation that stamps the spare with the given number.
///
/// A segment that is ready but unwritten would otherwise consist of zeroes, and could not be told from a
/// written segment that was zeroed.
pub(super) fn write_stamp(spare: u64) -> Op {
    let mut data = STAMP_MAGIC.to_vec();
    data.resize(BLOCK_SIZE, 0);
    let (file, data) = (FileName::WalSpare(spare), data.into());
    Op::Write { file, offset: STAMP_AT, data, durability: Durability::Synced }
}

/// Returns whether a segment of `len` bytes has neither a stamp nor the block header that replaces it.
fn lacks_stamp(disk: &mut dyn Disk, segment: u64, len: u64) -> Result<bool, DiskError> {
    if len < STAMP_AT + HEADER_BYTES as u64 {
        return Ok(false);
    }
    Ok(disk::read(disk, FileName::Wal(segment), STAMP_AT, HEADER_BYTES)?.iter().all(|&byte| byte == 0))
}

/// A WAL segment that no longer has the contents that were written to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostSegment {
    /// The number of the segment.
    pub segment: u64,
    /// The way in which the segment was lost.
    pub damage: SegmentDamage,
}

/// The way in which the contents of a WAL segment were lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentDamage {
    /// The file does not exist.
    Missing,
    /// The file is empty or shorter than it was.
    Truncated {
        /// The length of the file, in bytes.
        len: u64,
        /// The length that the manifest records, in bytes.
        expected: u64,
    },
    /// The file has been overwritten with zeroes.
    Zeroed,
    /// The file lacks blocks that were durable, because it is an older copy or because they are corrupt.
    EndsEarly,
    /// The device cannot read the place at which the WAL would continue.
    Unreadable {
        /// The offset of the unreadable block in the file, in bytes.
        offset: u64,
    },
}

impl fmt::Display for LostSegment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WAL segment {} ", FileName::Wal(self.segment))?;
        match self.damage {
            SegmentDamage::Missing => write!(f, "is missing"),
            SegmentDamage::Truncated { len: 0, .. } => write!(f, "is empty"),
            SegmentDamage::Truncated { len, expected } => {
                write!(f, "is truncated to {len} of its {expected} bytes")
            }
            SegmentDamage::Zeroed => write!(f, "has been overwritten with zeroes"),
            SegmentDamage::Unreadable { offset } => write!(f, "cannot be read at offset {offset}"),
            SegmentDamage::EndsEarly => {
                write!(f, "ends too early (it is an older copy, or its end is corrupt)")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(segments: u64) -> Manifest {
        Manifest {
            identity: Identity { cluster: 0xc1, member: MemberId(0x3e) },
            incarnation: 3,
            durable_block: 77,
            durable_segment: 2,
            released: 40,
            checkpoint: 77,
            segments: (1..=segments).map(|number| (number, number << 16)).collect(),
        }
    }

    #[test]
    fn manifest_round_trips_and_keeps_the_newest_segments() {
        assert_eq!(Manifest::decode(&sample(3).encode()), Some(sample(3)));
        let decoded = Manifest::decode(&sample(100).encode()).unwrap();
        assert_eq!(decoded.segments, sample(100).segments[100 - SEGMENTS_MAX..]);
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_rejected() {
        let mut bytes = sample(3).encode().to_vec();
        for bit in 0..RECORD_BYTES * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Manifest::decode(&bytes), None, "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        assert!((0..RECORD_BYTES).all(|len| Manifest::decode(&bytes[..len]).is_none()));
        assert_eq!(Manifest::decode(&Manifest { incarnation: u64::MAX, ..sample(1) }.encode()), None);
    }
}
