//! Buffered sequential reading of a WAL segment.
//!
//! One read of 1 MiB is much faster than 256 reads of 4 KiB, so the reader reads ahead and serves small
//! requests from its buffer.

use bytes::Bytes;

use super::layout::{HEAD_BLOCK_BYTES, HEADER_BYTES, Header};
use super::recover::RecoverError;
use crate::disk::{self, BLOCK_SIZE, Disk, FileName};

/// The number of bytes read at a time when readahead is enabled.
const READAHEAD_BYTES: u64 = 1 << 20;

/// Reads the part of a segment that holds blocks, which excludes the copy of the head block.
pub(super) struct SegmentReader<'a> {
    disk: &'a mut dyn Disk,
    pub segment: u64,
    /// The offset at which the blocks end and the copy of the head block begins.
    pub end: u64,
    /// Whether to read as little as possible, because the caller is skipping over large blocks.
    pub no_readahead: bool,
    buffer_offset: u64,
    buffer: Bytes,
}

impl<'a> SegmentReader<'a> {
    /// Creates a reader for a segment file of `len` bytes. Any length is accepted, even an invalid one.
    pub(super) fn new(disk: &'a mut dyn Disk, segment: u64, len: u64) -> SegmentReader<'a> {
        let whole_blocks = len / BLOCK_SIZE as u64 * BLOCK_SIZE as u64;
        let end = whole_blocks.saturating_sub(HEAD_BLOCK_BYTES as u64);
        SegmentReader { disk, segment, end, no_readahead: false, buffer_offset: 0, buffer: Bytes::new() }
    }

    /// Returns `len` bytes at offset `at`, reading from the disk if they are not buffered. The range must not
    /// extend past `self.end`.
    pub(super) fn bytes(&mut self, at: u64, len: usize) -> Result<Bytes, RecoverError> {
        let is_buffered =
            at >= self.buffer_offset && at + len as u64 <= self.buffer_offset + self.buffer.len() as u64;
        if !is_buffered {
            assert!(
                at + len as u64 <= self.end,
                "read of {len} bytes at {at} exceeds the segment end {}",
                self.end
            );
            let read_len = if self.no_readahead { BLOCK_SIZE as u64 } else { READAHEAD_BYTES };
            let read_len = read_len.max(len as u64).min(self.end - at);
            self.buffer = disk::read(self.disk, FileName::Wal(self.segment), at, read_len as usize)?;
            self.buffer_offset = at;
        }
        let from = (at - self.buffer_offset) as usize;
        Ok(self.buffer.slice(from..from + len))
    }

    /// Returns the body of the block at `at`, or `None` if the block does not fit in the segment or the body
    /// does not match the checksum in `header`.
    pub(super) fn body(&mut self, at: u64, header: &Header) -> Result<Option<Bytes>, RecoverError> {
        if at + u64::from(header.length) > self.end {
            return Ok(None);
        }
        let body = self.bytes(at, HEADER_BYTES + header.body_length as usize)?.slice(HEADER_BYTES..);
        Ok((crc32fast::hash(&body) == header.body_crc).then_some(body))
    }
}
