//! A WAL block under construction. Frames are encoded directly into the buffer that is written to disk.

use bytes::{Buf, Bytes, BytesMut};

use super::layout::{HEADER_BYTES, Header, padded};
use super::{EntryId, HardState};
use crate::disk::BLOCK_SIZE;

/// A block that has not been submitted to the disk yet.
pub(super) struct Block {
    /// Space reserved for the header, followed by the frames encoded so far.
    bytes: BytesMut,
    /// The hard state as of the last push into this block.
    pub hard_state: HardState,
    /// See [`Header::first_index`].
    pub first_index: u64,
    /// The last entry of the Raft log as of the last push into this block.
    pub last: EntryId,
    /// The configuration stored in this block, if any. Later head blocks repeat it.
    pub conf_state: Option<Bytes>,
    /// See [`super::frame::SegmentStart::recovery_target`].
    pub recovery_target: Option<EntryId>,
    /// The highest position that is durable once this block and all earlier ones are.
    pub position: u64,
    /// Header flags, in addition to those that [`super::tail::Tail::finish_block`] derives.
    pub flags: u32,
    /// Whether this is a head block or an idle seal. No caller waits for such a block, so it does not count
    /// toward the limit on writes in flight and does not delay the submission of other blocks.
    pub auxiliary: bool,
}

impl Block {
    /// Creates an empty block in the buffer `bytes`, discarding the buffer's contents. `last` is the last
    /// entry before this block.
    pub(super) fn new(mut bytes: BytesMut, last: EntryId, hard_state: HardState, position: u64) -> Block {
        bytes.clear();
        bytes.resize(HEADER_BYTES, 0);
        Block {
            bytes,
            hard_state,
            first_index: last.index + 1,
            last,
            conf_state: None,
            recovery_target: None,
            position,
            flags: 0,
            auxiliary: false,
        }
    }

    /// Returns the buffer to which frames are appended.
    pub(super) fn body(&mut self) -> &mut BytesMut {
        &mut self.bytes
    }

    /// Returns the total size of the frames so far, in bytes.
    pub(super) fn body_len(&self) -> usize {
        self.bytes.len() - HEADER_BYTES
    }

    /// Returns the size of the block on disk, including the header and padding, in bytes.
    pub(super) fn padded_len(&self) -> usize {
        padded(self.bytes.len())
    }

    /// Fills in the lengths and checksums of `header`, encodes it, and pads the block with zeroes. Returns
    /// the encoded block and its header CRC.
    pub(super) fn finish(self, mut header: Header) -> (Bytes, u32) {
        let mut bytes = self.bytes;
        header.body_length =
            u32::try_from(bytes.len() - HEADER_BYTES).expect("a block is smaller than 4 GiB");
        header.body_crc = crc32fast::hash(&bytes[HEADER_BYTES..]);
        let total_len = padded(bytes.len());
        header.length = u32::try_from(total_len).expect("a block is smaller than 4 GiB");
        bytes.resize(total_len, 0);
        let crc = header.encode(&mut bytes[..HEADER_BYTES]);
        (bytes.freeze(), crc)
    }
}

/// Returns an empty buffer with a capacity of at least `capacity` bytes, aligned for direct I/O.
pub(super) fn aligned_buffer(capacity: usize) -> BytesMut {
    let mut buffer = BytesMut::with_capacity(capacity + BLOCK_SIZE - 1);
    let address = buffer.as_ptr() as usize;
    buffer.resize(address.next_multiple_of(BLOCK_SIZE) - address, 0);
    buffer.advance(buffer.len());
    buffer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_buffer_keeps_its_alignment_and_capacity() {
        let mut buffer = aligned_buffer(8192);
        for round in 0..3 {
            buffer.resize(8192, round);
            assert_eq!(buffer.as_ptr() as usize % BLOCK_SIZE, 0, "round {round}");
            let written = buffer.freeze();
            buffer = written.try_into_mut().expect("the buffer has no other references");
            buffer.clear();
            assert!(buffer.capacity() >= 8192, "round {round}");
        }
    }
}
