//! The on-disk format of WAL segments and block headers.
//!
//! A segment is a sequence of blocks, each a multiple of 4 KiB long. The first one is the *head block*. The
//! last 4 KiB of the file hold a copy of the head block, so that corruption in one place cannot destroy the
//! record of which incarnation (process run) wrote the segment. The header field shown as `start` holds the
//! incarnation number.
//!
//! ```text
//!  segment   ┌──────┬───────┬───────┬─ ─ ─┬──────────────┬───────────┐
//!            │ head │ block │ block │     │ zeroes or    │ head copy │
//!            │ 4 KiB│ n * 4 KiB     │     │ stale blocks │ 4 KiB     │
//!            └──────┴───────┴───────┴─ ─ ─┴──────────────┴───────────┘
//!  block     ┌────────────────┬────────┬────────┬─ ─ ─┬───────────────┐
//!            │ header (128 B) │ frame  │ frame  │     │ zero padding  │
//!            └────────────────┴────────┴────────┴─ ─ ─┴───────────────┘
//!  header    0       8        12      16        24       32      40      48       56       60
//!            ┌───────┬────────┬───────┬─────────┬────────┬───────┬───────┬────────┬────────┬──────────┐
//!            │ magic │ format │ flags │ cluster │ member │ start │ nonce │ number │ length │ previous │
//!            └───────┴────────┴───────┴─────────┴────────┴───────┴───────┴────────┴────────┴──────────┘
//!            64     72     80       88            96           104
//!            ┌──────┬──────┬────────┬─────────────┬────────────┬──────────────┐
//!            │ term │ vote │ commit │ first_index │ last_index │ durable_upto │
//!            └──────┴──────┴────────┴─────────────┴────────────┴──────────────┘
//!            112           116        120 124
//!            ┌─────────────┬──────────┬───┬────────────┐
//!            │ body length │ body CRC │ 0 │ header CRC │
//!            └─────────────┴──────────┴───┴────────────┘
//!  frame     ┌──────┬────────────┬───┬────────┬───────┬──────┬─────────┐
//!            │ kind │ entry kind │ 0 │ length │ index │ term │ payload │
//!            └──────┴────────────┴───┴────────┴───────┴──────┴─────────┘
//!            0      1            2   4        8       16     24
//! ```
//!
//! All integers are little-endian. The header CRC covers the header bytes before it, and the body CRC covers
//! the frames without the padding. Both are CRC-32 (IEEE). `previous` is the header CRC of the preceding
//! block in the WAL.
//!
//! Format 1 is the only format so far. Future formats must keep `magic` and `format` at the same offsets.

use raft::MemberId;

use super::{HardState, Identity};
use crate::disk::BLOCK_SIZE;
use crate::field::{put_u32, put_u64, u32_at, u64_at};

/// The format version that this code writes, and the only one that it reads.
pub const FORMAT: u32 = 1;

/// The first eight bytes of every block.
pub const MAGIC: [u8; 8] = *b"KontiLog";

// The byte offsets of the header fields that follow the magic.
const FORMAT_AT: usize = 8;
const FLAGS_AT: usize = 12;
const CLUSTER_AT: usize = 16;
const MEMBER_AT: usize = 24;
const INCARNATION_AT: usize = 32;
const NONCE_AT: usize = 40;
const NUMBER_AT: usize = 48;
const LENGTH_AT: usize = 56;
const PREVIOUS_AT: usize = 60;
const TERM_AT: usize = 64;
const VOTE_AT: usize = 72;
const COMMIT_AT: usize = 80;
const FIRST_INDEX_AT: usize = 88;
const LAST_INDEX_AT: usize = 96;
const DURABLE_UPTO_AT: usize = 104;
const BODY_LENGTH_AT: usize = 112;
const BODY_CRC_AT: usize = 116;
const RESERVED_AT: usize = 120;
const HEADER_CRC_AT: usize = 124;

/// The size of a block header, in bytes.
pub const HEADER_BYTES: usize = HEADER_CRC_AT + 4;

/// The size of a frame header, which precedes the frame's payload, in bytes.
pub const FRAME_HEADER_BYTES: usize = 24;

/// The size of a segment's head block, and of its copy at the end of the file, in bytes.
pub const HEAD_BLOCK_BYTES: usize = BLOCK_SIZE;

/// The maximum size of an encoded Raft configuration, in bytes. It must fit in a head block.
pub const CONF_STATE_BYTES_MAX: usize = 2048;

/// The size of the largest segment that recovery accepts, in bytes.
pub const SEGMENT_BYTES_MAX: u64 = 1 << 30;

const _: () = assert!(HEADER_BYTES == 128, "the header size is part of the format");
const _: () = assert!(
    HEADER_BYTES + 2 * FRAME_HEADER_BYTES + super::frame::START_PAYLOAD_BYTES + CONF_STATE_BYTES_MAX
        <= HEAD_BLOCK_BYTES,
    "a head block must have space for the segment start frame and the configuration"
);

/// Rounds `len` up to a multiple of [`BLOCK_SIZE`].
pub const fn padded(len: usize) -> usize {
    len.next_multiple_of(BLOCK_SIZE)
}

/// The bits of [`Header::flags`].
pub mod flags {
    /// The block was written without syncing, so it proves nothing about the durability of earlier blocks.
    pub const NO_FSYNC: u32 = 1;
    /// The member lost acknowledged data and had not yet recovered it when the block was written.
    pub const RECOVERING: u32 = 1 << 1;
    /// The block is the last one written before a graceful shutdown.
    pub const CLEAN_SHUTDOWN: u32 = 1 << 2;
    /// The previous block contains a configuration, so a scan that skips frames must read that block.
    pub const AFTER_CONF_STATE: u32 = 1 << 3;
    /// The member is recovering and does not know how much it has lost. This overrides the recovery target in
    /// the segment's head block, which may have been written before the loss was detected.
    pub const UNKNOWN_LOSS: u32 = 1 << 4;
}

/// The decoded header of a WAL block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// A combination of the bits in [`flags`].
    pub flags: u32,
    /// The cluster and member that wrote the block.
    pub identity: Identity,
    /// The number of times the WAL had been opened for writing, including the time that wrote this block.
    pub incarnation: u64,
    /// A random number chosen by this incarnation. Clients do not know it, so it distinguishes real blocks
    /// from client data that looks like a block.
    pub nonce: u64,
    /// The block number. It increases by one within an incarnation, and may skip ahead between incarnations.
    pub number: u64,
    /// The size of the whole block including padding, in bytes. It is a multiple of 4096.
    pub length: u32,
    /// The header CRC of the preceding block, or 0 for the first block of a new WAL.
    pub previous: u32,
    /// The term, vote and commit index as of the end of this block.
    pub hard_state: HardState,
    /// The lowest entry index that this block writes or truncates, or `last_index + 1` if it does neither.
    /// All entries below this index come from earlier blocks.
    pub first_index: u64,
    /// The index of the last entry of the Raft log as of the end of this block.
    pub last_index: u64,
    /// All blocks up to and including this number were known to be durable when this block was submitted.
    pub durable_upto: u64,
    /// The total size of the frames, in bytes.
    pub body_length: u32,
    /// The CRC of the frames.
    pub body_crc: u32,
}

/// The reason why bytes could not be decoded as a block header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderError {
    /// The bytes do not start with [`MAGIC`], as in unwritten space, or are shorter than a header.
    NoMagic,
    /// The magic is present but the checksum is wrong. The value is the unverified format field.
    Checksum(u32),
    /// The checksum is correct, but the block has this unsupported format version.
    Format(u32),
    /// The checksum is correct, but the lengths or counters are inconsistent.
    Inconsistent,
}

impl Header {
    /// Encodes the header into the first [`HEADER_BYTES`] of `block` and returns the header CRC.
    ///
    /// # Panics
    ///
    /// Panics if `block` is too short or the vote is for member 0, which is the encoding of no vote.
    pub fn encode(&self, block: &mut [u8]) -> u32 {
        assert!(self.hard_state.vote != Some(MemberId(0)), "cannot encode a vote for member ID 0");
        block[..MAGIC.len()].copy_from_slice(&MAGIC);
        put_u32(block, FORMAT_AT, FORMAT);
        put_u32(block, FLAGS_AT, self.flags);
        put_u64(block, CLUSTER_AT, self.identity.cluster);
        put_u64(block, MEMBER_AT, self.identity.member.0);
        put_u64(block, INCARNATION_AT, self.incarnation);
        put_u64(block, NONCE_AT, self.nonce);
        put_u64(block, NUMBER_AT, self.number);
        put_u32(block, LENGTH_AT, self.length);
        put_u32(block, PREVIOUS_AT, self.previous);
        put_u64(block, TERM_AT, self.hard_state.term);
        put_u64(block, VOTE_AT, self.hard_state.vote.map_or(0, |member| member.0));
        put_u64(block, COMMIT_AT, self.hard_state.commit);
        put_u64(block, FIRST_INDEX_AT, self.first_index);
        put_u64(block, LAST_INDEX_AT, self.last_index);
        put_u64(block, DURABLE_UPTO_AT, self.durable_upto);
        put_u32(block, BODY_LENGTH_AT, self.body_length);
        put_u32(block, BODY_CRC_AT, self.body_crc);
        put_u32(block, RESERVED_AT, 0);
        let crc = crc32fast::hash(&block[..HEADER_CRC_AT]);
        put_u32(block, HEADER_CRC_AT, crc);
        crc
    }

    /// Decodes the header at the start of `bytes` and returns it with its CRC. The body is not verified.
    ///
    /// # Errors
    ///
    /// Returns a [`HeaderError`] if the bytes are not a valid header of the current format.
    pub fn decode(bytes: &[u8]) -> Result<(Header, u32), HeaderError> {
        if bytes.len() < HEADER_BYTES || bytes[..MAGIC.len()] != MAGIC {
            return Err(HeaderError::NoMagic);
        }
        let format = u32_at(bytes, FORMAT_AT);
        let crc = crc32fast::hash(&bytes[..HEADER_CRC_AT]);
        if crc != u32_at(bytes, HEADER_CRC_AT) {
            return Err(HeaderError::Checksum(format));
        }
        if format != FORMAT {
            return Err(HeaderError::Format(format));
        }
        let vote = u64_at(bytes, VOTE_AT);
        let header = Header {
            flags: u32_at(bytes, FLAGS_AT),
            identity: Identity {
                cluster: u64_at(bytes, CLUSTER_AT),
                member: MemberId(u64_at(bytes, MEMBER_AT)),
            },
            incarnation: u64_at(bytes, INCARNATION_AT),
            nonce: u64_at(bytes, NONCE_AT),
            number: u64_at(bytes, NUMBER_AT),
            length: u32_at(bytes, LENGTH_AT),
            previous: u32_at(bytes, PREVIOUS_AT),
            hard_state: HardState {
                term: u64_at(bytes, TERM_AT),
                vote: (vote != 0).then_some(MemberId(vote)),
                commit: u64_at(bytes, COMMIT_AT),
            },
            first_index: u64_at(bytes, FIRST_INDEX_AT),
            last_index: u64_at(bytes, LAST_INDEX_AT),
            durable_upto: u64_at(bytes, DURABLE_UPTO_AT),
            body_length: u32_at(bytes, BODY_LENGTH_AT),
            body_crc: u32_at(bytes, BODY_CRC_AT),
        };
        let expected_len = padded(HEADER_BYTES.saturating_add(header.body_length as usize));
        let counters = [header.incarnation, header.number, header.first_index, header.last_index];
        if header.length as usize != expected_len
            || header.number == 0
            || header.durable_upto >= header.number
            || counters.contains(&u64::MAX)
        {
            return Err(HeaderError::Inconsistent);
        }
        Ok((header, crc))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn sample() -> Header {
        Header {
            flags: flags::CLEAN_SHUTDOWN,
            identity: Identity { cluster: 0xc1, member: MemberId(0x3e) },
            incarnation: 7,
            nonce: 0x0123_4567_89ab_cdef,
            number: 42,
            length: 4096,
            previous: 0xdead_beef,
            hard_state: HardState { term: 3, vote: Some(MemberId(2)), commit: 17 },
            first_index: 18,
            last_index: 20,
            durable_upto: 41,
            body_length: 300,
            body_crc: 0x1234_5678,
        }
    }

    #[test]
    fn headers_round_trip() {
        let no_vote = Header { hard_state: HardState { vote: None, ..sample().hard_state }, ..sample() };
        for header in [sample(), no_vote] {
            let mut bytes = [0xff; HEADER_BYTES];
            let crc = header.encode(&mut bytes);
            assert_eq!(Header::decode(&bytes), Ok((header, crc)));
        }
    }

    #[test]
    fn every_flipped_header_bit_is_detected() {
        let mut bytes = [0; HEADER_BYTES];
        sample().encode(&mut bytes);
        for bit in 0..HEADER_BYTES * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(Header::decode(&bytes).is_err(), "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn inconsistent_header_with_a_valid_checksum_is_rejected() {
        let inconsistent = [
            Header { length: 8192, ..sample() },
            Header { length: 0, ..sample() },
            Header { body_length: u32::MAX, ..sample() },
            Header { number: 0, ..sample() },
            Header { durable_upto: 42, ..sample() },
            Header { last_index: u64::MAX, ..sample() },
        ];
        for header in inconsistent {
            let mut bytes = [0; HEADER_BYTES];
            header.encode(&mut bytes);
            assert_eq!(Header::decode(&bytes), Err(HeaderError::Inconsistent), "{header:?}");
        }
    }
}
