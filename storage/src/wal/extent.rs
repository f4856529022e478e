//! Finds and decodes durable entries in an open WAL, so that a leader can send them to a lagging follower.
//!
//! An *extent* is a run of adjacent blocks in one segment, and is read with one disk operation. The WAL keeps
//! a list of its extents in memory, which takes 48 bytes for every 2 MiB. This module performs no I/O.
//!
//! A truncation leaves the replaced entries on the disk, so the WAL can hold several entries with the same
//! index. The one that was written last is in the Raft log. An extent therefore supplies only the entries
//! before the first one of the next extent, and within an extent a later entry replaces an earlier one.
//! The blocks that recovery has ignored, because they follow a snapshot that was never installed, are in no extent.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::Entry;
use super::config::Config;
use super::frame::{self, Frame};
use super::layout::{HEADER_BYTES, Header};
use crate::disk::{Caching, FileName, Op};
use crate::seeded;

/// The size up to which an extent grows, in bytes. A larger block is an extent of its own.
const EXTENT_BYTES_MAX: u64 = 2 << 20;

/// The minimum number of extents in a full segment, which makes extents smaller if segments are small.
const EXTENTS_PER_SEGMENT_MIN: u64 = 8;

/// The location of a run of adjacent blocks with consecutive numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockRun {
    pub segment: u64,
    /// The offset of the first block in the segment, in bytes.
    pub offset: u64,
    /// The total size of the blocks, in bytes.
    pub len: u64,
    /// The number of the first block.
    pub number: u64,
    /// The nonce of the incarnation that wrote the blocks.
    pub nonce: u64,
}

/// A durable block, and the lowest index of the entries that it adds to the Raft log, if it adds any.
pub(super) type DurableBlock = (BlockRun, Option<u64>);

#[derive(Clone, Copy, Debug)]
struct Extent {
    blocks: BlockRun,
    /// The lowest index of the entries in the blocks.
    first_index: u64,
}

/// The extents of a WAL, in ascending order of their first index.
#[derive(Debug)]
pub(super) struct ExtentList {
    extents: VecDeque<Extent>,
    extent_bytes_max: u64,
    /// The number of the last block that was added.
    last_number: u64,
}

impl ExtentList {
    pub(super) fn new(config: &Config) -> ExtentList {
        let extent_bytes_max = EXTENT_BYTES_MAX.min(config.segment_bytes / EXTENTS_PER_SEGMENT_MIN);
        ExtentList { extents: VecDeque::new(), extent_bytes_max, last_number: 0 }
    }

    /// Adds the next durable block of the WAL.
    pub(super) fn push(&mut self, (block, first_index): DurableBlock) {
        let is_next = self.last_number + 1 == block.number;
        self.last_number = block.number;
        let is_replaced = |extent: &mut Extent| first_index.is_some_and(|first| first <= extent.first_index);
        while self.extents.pop_back_if(is_replaced).is_some() {}
        if let Some(Extent { blocks, .. }) = self.extents.back_mut()
            && is_next
            && (blocks.segment, blocks.offset + blocks.len) == (block.segment, block.offset)
            && blocks.len + block.len <= self.extent_bytes_max
        {
            blocks.len += block.len;
        } else if let Some(first_index) = first_index {
            self.extents.push_back(Extent { blocks: block, first_index });
        }
    }

    /// Forgets the extents that supply no entry after `index`.
    pub(super) fn forget_up_to(&mut self, index: u64) {
        while self.extents.get(1).is_some_and(|next| next.first_index <= index.saturating_add(1)) {
            self.extents.pop_front();
        }
    }

    /// Returns the read of the extent that supplies the first of `indexes`.
    pub(super) fn find(&self, indexes: RangeInclusive<u64>) -> Option<ExtentRead> {
        let (first, last) = indexes.into_inner();
        let next = self.extents.partition_point(|extent| extent.first_index <= first);
        let blocks = self.extents.get(next.checked_sub(1)?)?.blocks;
        let mut bound = self.extents.get(next);
        seeded!(ReadReplacedEntries, bound = None);
        let last = bound.map_or(last, |next| last.min(next.first_index - 1));
        Some(ExtentRead { blocks, indexes: first..=last })
    }
}

/// A read of entries from the WAL, created by [`Writer::read_entries`](super::Writer::read_entries).
#[derive(Clone, Debug)]
pub struct ExtentRead {
    blocks: BlockRun,
    indexes: RangeInclusive<u64>,
}

/// A read from the WAL has returned something other than the block that was written there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the block at offset {offset} of {file} is corrupt")]
pub struct DamagedBlock {
    /// The segment that was read.
    pub file: FileName,
    /// The offset of the block in the segment, in bytes.
    pub offset: u64,
}

impl ExtentRead {
    /// Returns the disk operation whose data [`ExtentRead::decode`] expects.
    pub fn op(&self) -> Op {
        let BlockRun { segment, offset, len, .. } = self.blocks;
        Op::Read { file: FileName::Wal(segment), offset, len: len as usize, caching: Caching::Buffered }
    }

    /// Verifies the blocks in `data`, and returns the requested entries among them. The entries share the
    /// memory of `data`.
    ///
    /// # Errors
    ///
    /// Returns [`DamagedBlock`] if a block is corrupt, or is a valid block from another time or place.
    pub fn decode(&self, data: &Bytes) -> Result<Vec<Entry>, DamagedBlock> {
        let BlockRun { segment, offset, len, mut number, .. } = self.blocks;
        let (mut entries, mut at) = (Vec::<Entry>::new(), 0);
        while (at as u64) < len {
            let damaged = DamagedBlock { file: FileName::Wal(segment), offset: offset + at as u64 };
            let (frames, block_len) = self.decode_block(data, at, number).ok_or(damaged)?;
            for frame in frames {
                let Frame::Entry(entry) = frame else { continue };
                let is_replaced = |earlier: &mut Entry| {
                    seeded!(ReadReplacedEntries, return false);
                    earlier.index >= entry.index
                };
                while entries.pop_if(is_replaced).is_some() {}
                entries.push(entry);
            }
            at += block_len;
            number += 1;
        }
        entries.retain(|entry| self.indexes.contains(&entry.index));
        Ok(entries)
    }

    /// Returns the frames and the size of the block at offset `at` of `data`, if it is the intact block
    /// `number`.
    fn decode_block(&self, data: &Bytes, at: usize, number: u64) -> Option<(Vec<Frame>, usize)> {
        let (header, _) = Header::decode(data.get(at..)?).ok()?;
        let body = at + HEADER_BYTES..at + HEADER_BYTES + header.body_length as usize;
        let mut is_intact = crc32fast::hash(data.get(body.clone())?) == header.body_crc;
        seeded!(SendUnverifiedEntries, is_intact = true);
        if !is_intact || (header.nonce, header.number) != (self.blocks.nonce, number) {
            return None;
        }
        Some((frame::decode(&data.slice(body)).ok()?, header.length as usize))
    }
}
