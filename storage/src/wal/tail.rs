//! The state at the end of the WAL, from which the next block header and the next head block are built.

use bytes::{Bytes, BytesMut};

use super::block::Block;
use super::frame::{self, SegmentStart};
use super::layout::{HEAD_BLOCK_BYTES, Header, flags};
use super::recover::UNKNOWN_TARGET;
use super::{EntryId, HardState, Identity};

/// The state of the WAL as of the last submitted block.
pub(super) struct Tail {
    pub writer_id: WriterId,
    /// The number of the last submitted block.
    pub number: u64,
    pub header_crc: u32,
    pub hard_state: HardState,
    pub last: EntryId,
    /// The latest Raft configuration. It is empty if none has been written.
    pub conf_state: Bytes,
    /// Whether the last submitted block contains a configuration.
    pub after_conf_state: bool,
    pub recovery_target: Option<EntryId>,
    /// The highest position that is durable once all submitted blocks are.
    pub position: u64,
}

/// The header fields that are the same in every block of one incarnation.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriterId {
    pub identity: Identity,
    pub incarnation: u64,
    pub nonce: u64,
}

impl Tail {
    /// Builds the head block of a new segment. It supersedes the blocks of earlier incarnations from number
    /// `cut` onward.
    pub(super) fn head_block(&self, buffer: BytesMut, cut: u64) -> Block {
        let mut block = Block::new(buffer, self.last, self.hard_state, self.position);
        frame::put_segment_start(
            block.body(),
            &SegmentStart { cut, last: self.last, recovery_target: self.recovery_target },
        );
        frame::put_conf_state(block.body(), &self.conf_state);
        block.recovery_target = self.recovery_target;
        block.auxiliary = true;
        assert!(
            block.padded_len() == HEAD_BLOCK_BYTES,
            "head block has the wrong size: {} bytes",
            block.padded_len()
        );
        block
    }

    /// Encodes `block` as the next block of the WAL, advances the tail to it, and returns its bytes.
    /// `durable_upto` is `None` if the WAL is written without syncing.
    pub(super) fn finish_block(&mut self, block: Block, durable_upto: Option<u64>) -> Bytes {
        let no_fsync = if durable_upto.is_none() { flags::NO_FSYNC } else { 0 };
        let recovering = match block.recovery_target {
            None => 0,
            Some(UNKNOWN_TARGET) => flags::RECOVERING | flags::UNKNOWN_LOSS,
            Some(_) => flags::RECOVERING,
        };
        let after_conf_state = if self.after_conf_state { flags::AFTER_CONF_STATE } else { 0 };
        let header = Header {
            flags: block.flags | recovering | no_fsync | after_conf_state,
            identity: self.writer_id.identity,
            incarnation: self.writer_id.incarnation,
            nonce: self.writer_id.nonce,
            number: self.number + 1,
            length: 0,
            previous: self.header_crc,
            hard_state: block.hard_state,
            first_index: block.first_index,
            last_index: block.last.index,
            durable_upto: durable_upto.unwrap_or(0),
            body_length: 0,
            body_crc: 0,
        };
        self.number += 1;
        self.hard_state = block.hard_state;
        self.last = block.last;
        self.recovery_target = block.recovery_target;
        self.position = block.position;
        self.after_conf_state = block.conf_state.is_some();
        if let Some(conf_state) = &block.conf_state {
            self.conf_state = conf_state.clone();
        }
        let (bytes, header_crc) = block.finish(header);
        self.header_crc = header_crc;
        bytes
    }
}
