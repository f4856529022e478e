//! The WAL's sync mode, block sizes and segment sizes.

use std::time::Duration;

use super::layout::{FRAME_HEADER_BYTES, HEAD_BLOCK_BYTES, HEADER_BYTES, SEGMENT_BYTES_MAX, padded};

/// Specifies how WAL blocks are made durable. The mode is fixed while the WAL is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Each write is durable when it completes, as with `O_DSYNC`.
    Dsync {
        /// The maximum number of blocks in flight, from 1 to 64.
        depth: usize,
    },
    /// Each write is followed by an `fdatasync` once it has completed. One block is in flight at a time.
    Fdatasync,
    /// A completed write is treated as durable although it is not. Selected by `--unsafe-no-fsync`.
    NoFsync {
        /// The maximum number of blocks in flight, from 1 to 64.
        depth: usize,
    },
}

/// The configuration of a WAL. Block and segment sizes must be multiples of 4096 bytes.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The way in which blocks are made durable.
    pub mode: Mode,
    /// The maximum size of a block, in bytes. An entry that is larger gets an oversized block of its own.
    pub block_bytes_max: usize,
    /// While other blocks are in flight, a block is submitted without waiting for more proposals once this
    /// many bytes are queued.
    pub batch_bytes: usize,
    /// The maximum size of an entry proposed by this member, in bytes: the request size limit plus the
    /// overhead of the command encoding and of Raft. Larger entries from a leader with a higher limit are
    /// still accepted.
    pub entry_bytes_max: usize,
    /// The size of a segment once the WAL of a large store has grown, in bytes.
    pub segment_bytes: u64,
    /// The size of the first segment of a new WAL, in bytes. Later segments double in size up to
    /// `segment_bytes`.
    pub segment_bytes_first: u64,
    /// The minimum amount of preallocated space to keep ahead of the write position, in bytes.
    pub preallocated_bytes_min: u64,
    /// The idle time after which a seal is written. A seal is an empty block that records the preceding
    /// blocks as durable, so that recovery cannot mistake corruption in them for a torn write.
    pub seal_after: Duration,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            mode: Mode::Dsync { depth: 4 },
            block_bytes_max: 256 << 10,
            batch_bytes: 16 << 10,
            entry_bytes_max: (1536 << 10) + (512 << 10),
            segment_bytes: 16 << 20,
            segment_bytes_first: 4 << 20,
            preallocated_bytes_min: 8 << 20,
            seal_after: Duration::from_millis(100),
        }
    }
}

impl Config {
    /// Returns this configuration with segments enlarged as needed to hold entries of up to `entry_bytes_max`
    /// bytes, which must not exceed [`ENTRY_BYTES_MAX`].
    pub fn for_entries(self, entry_bytes_max: usize) -> Config {
        let mut config = Config { entry_bytes_max, ..self };
        let shortest = config.min_segment_bytes();
        let at_least = |bytes: u64| bytes.min(SEGMENT_BYTES_MAX).max(shortest);
        config.segment_bytes_first = config.segment_bytes_first.max(at_least(2 * shortest));
        config.segment_bytes = config.segment_bytes.max(at_least(4 * shortest));
        config
    }

    /// Returns the size of the largest block, in bytes. This is `block_bytes_max` or the size of a block that
    /// holds one entry of the maximum size, whichever is greater.
    pub fn largest_block_bytes(&self) -> usize {
        padded(HEADER_BYTES + FRAME_HEADER_BYTES + self.entry_bytes_max).max(self.block_bytes_max)
    }

    /// Returns the size of the smallest segment that can hold the largest block, in bytes.
    pub fn min_segment_bytes(&self) -> u64 {
        segment_bytes_for_block(self.largest_block_bytes())
    }

    /// Panics if the depth is out of range or the sizes are inconsistent.
    pub(super) fn check(&self) {
        let depth = self.depth();
        assert!((1..=DEPTH_MAX).contains(&depth), "WAL depth {depth} is out of range");
        assert!(
            self.segment_bytes_first >= self.min_segment_bytes()
                && self.segment_bytes >= self.segment_bytes_first,
            "WAL segments of {} (first) and {} bytes must not shrink and must hold a block of {} bytes",
            self.segment_bytes_first,
            self.segment_bytes,
            self.largest_block_bytes()
        );
        assert!(
            self.segment_bytes <= SEGMENT_BYTES_MAX,
            "WAL segment size {} exceeds the maximum",
            self.segment_bytes
        );
    }

    /// Returns whether writes are never synced, so that a completion does not prove durability.
    pub(super) fn is_no_fsync(&self) -> bool {
        matches!(self.mode, Mode::NoFsync { .. })
    }

    /// Returns the maximum number of blocks in flight, not counting head blocks and idle seals.
    pub(super) fn depth(&self) -> usize {
        match self.mode {
            Mode::Dsync { depth } | Mode::NoFsync { depth } => depth,
            Mode::Fdatasync => 1,
        }
    }
}

/// Returns the size of the smallest segment that holds a head block, a block of `block_bytes` bytes, and the
/// copy of the head block.
pub(super) fn segment_bytes_for_block(block_bytes: usize) -> u64 {
    (2 * HEAD_BLOCK_BYTES + padded(block_bytes)) as u64
}

/// The size of the largest entry that the WAL supports, in bytes. It is limited by the maximum segment size.
pub const ENTRY_BYTES_MAX: usize = SEGMENT_BYTES_MAX as usize - 4 * HEAD_BLOCK_BYTES;

/// The maximum depth. A greater depth would only widen the range of blocks in which recovery cannot tell
/// corruption from a torn write.
const DEPTH_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: `--max-request-bytes` set to 256 MiB used to cause a panic at startup.
    #[test]
    fn segment_sizes_are_valid_for_every_entry_size_limit() {
        for len in [0, 2 << 20, 256 << 20, 512 << 20, ENTRY_BYTES_MAX] {
            let config = Config::default().for_entries(len);
            config.check();
            let needed = segment_bytes_for_block(HEADER_BYTES + FRAME_HEADER_BYTES + len);
            assert!(config.segment_bytes_first >= needed, "the first segment cannot hold {len} bytes");
        }
    }
}
