//! Tracks the space used in each segment file, and decides when an empty one can be deleted.
//!
//! A segment is *vacated* when its last chunk has been rewritten or dropped and nothing is appended to it any
//! more. At that point checkpoints may still reference it: the two durable ones, and one that may be in
//! progress. Recovery opens the newest checkpoint, and falls back to the previous one if the newest meta page
//! is corrupt. A segment can therefore be deleted only when both durable checkpoints were pinned after it was
//! vacated:
//!
//! ```text
//!  vacated ─► checkpoint n pinned ─► n durable ─► n+1 durable ─► removed
//!             (n releases it; n-1 still uses it)
//! ```
//! Checkpoint n stores the list of segments that it releases, so that a restart from n keeps the files that
//! n-1 needs.

use std::collections::BTreeMap;

use storage::seeded;

use crate::mvcc::history::directory::ChunkInfo;

/// The space used in one segment file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SegmentUsage {
    /// Number of chunks in use.
    pub chunks: u32,
    /// Total size of the chunks in use, in bytes.
    pub bytes: u64,
    /// The highest offset at which a chunk has ended, including chunks that have been removed.
    pub end: u64,
}

/// The segments that hold finished chunks, and the empty segments that are waiting to be deleted.
#[derive(Debug, Default)]
pub(super) struct SegmentTable {
    usage: BTreeMap<u64, SegmentUsage>,
    /// Segments that became empty after the newest checkpoint was pinned.
    vacated: Vec<u64>,
    /// Segments released by the checkpoint that is pinned but not yet durable.
    pinned: Vec<u64>,
    /// Segments released by the newest durable checkpoint. The previous checkpoint may still reference them.
    held: Vec<u64>,
    /// The segment and the length in bytes of the file that was active before a crash, if it has data after the checkpoint.
    stale_tail: Option<(u64, u64)>,
}

impl SegmentTable {
    /// Creates the table after a restart. `held` lists the segments that the opened checkpoint released.
    pub(super) fn opened(held: Vec<u64>) -> SegmentTable {
        SegmentTable { held, ..SegmentTable::default() }
    }

    /// Accounts for a new chunk in its segment.
    pub(super) fn add(&mut self, info: &ChunkInfo) {
        let usage = self.usage.entry(info.segment).or_default();
        usage.chunks += 1;
        usage.bytes += u64::from(info.region);
        usage.end = usage.end.max(info.offset + u64::from(info.region));
    }

    /// Notes that `segment` is in use and that its file extends to `end` bytes.
    ///
    /// A checkpoint lists only the chunks in use. Without this call after a restart, a segment whose last
    /// chunks have been rewritten would look full.
    pub(super) fn extend_to(&mut self, segment: u64, end: u64) {
        let usage = self.usage.entry(segment).or_default();
        usage.end = usage.end.max(end);
    }

    /// Notes that an earlier process has written `segment` up to `len` bytes, which is beyond the checkpoint.
    ///
    /// Replay may pack the same records more tightly, and then leaves old copies of them at the end of the file.
    pub(super) fn set_stale_tail(&mut self, segment: u64, len: u64) {
        self.stale_tail = Some((segment, len));
    }

    /// Iterates over the segments whose files have data that belongs to no chunk in use, including the empty ones.
    pub(super) fn with_unused_data(&self) -> impl Iterator<Item = u64> + '_ {
        let has_unused_data = |(segment, usage): &(u64, SegmentUsage)| {
            usage.bytes < usage.end
                || self.stale_tail.is_some_and(|(stale, len)| stale == *segment && usage.end < len)
        };
        self.usage().filter(has_unused_data).map(|(segment, _)| segment).chain(self.waiting())
    }

    /// Iterates over the empty segments that wait for a checkpoint.
    pub(super) fn waiting(&self) -> impl Iterator<Item = u64> + '_ {
        self.vacated.iter().chain(&self.pinned).chain(&self.held).copied()
    }

    /// Returns the total size in bytes of the chunks in `segment`, or `None` if it is not in use.
    pub(super) fn used_bytes(&self, segment: u64) -> Option<u64> {
        self.usage.get(&segment).map(|usage| usage.bytes)
    }

    /// Accounts for the removal of a chunk that was added before.
    pub(super) fn remove(&mut self, info: &ChunkInfo) {
        let usage =
            self.usage.get_mut(&info.segment).expect("the segment of a removed chunk is in the table");
        usage.chunks -= 1;
        usage.bytes -= u64::from(info.region);
    }

    /// Marks the segment as vacated if it has no chunks left. The segment must not be one that is still
    /// appended to.
    pub(super) fn vacate(&mut self, segment: u64) {
        if self.usage.get(&segment).is_some_and(|usage| usage.chunks == 0) {
            self.usage.remove(&segment);
            self.vacated.push(segment);
        }
    }

    /// Iterates over the segments in use, in ascending order.
    pub(super) fn usage(&self) -> impl Iterator<Item = (u64, SegmentUsage)> + '_ {
        self.usage.iter().map(|(segment, usage)| (*segment, *usage))
    }

    /// Returns whether the segment is in use or is held for the previous checkpoint.
    pub(super) fn contains(&self, segment: u64) -> bool {
        self.usage.contains_key(&segment) || self.held.contains(&segment)
    }

    /// Returns the segments that the next checkpoint will release.
    pub(super) fn vacated(&self) -> &[u64] {
        &self.vacated
    }

    /// Returns whether any empty segment is waiting for a checkpoint to be pinned or to become durable.
    pub(super) fn is_waiting(&self) -> bool {
        !(self.vacated.is_empty() && self.pinned.is_empty() && self.held.is_empty())
    }

    /// Reports that a checkpoint was pinned and has recorded the vacated segments as released.
    pub(super) fn on_pinned(&mut self) {
        assert!(self.pinned.is_empty(), "the previous checkpoint is not durable yet");
        self.pinned = std::mem::take(&mut self.vacated);
    }

    /// Reports that the pinned checkpoint is durable, and returns the segments that may now be deleted.
    pub(super) fn on_durable(&mut self) -> Vec<u64> {
        let released_segments = std::mem::take(&mut self.pinned);
        seeded!(RemoveFileEarly, return released_segments);
        std::mem::replace(&mut self.held, released_segments)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Revision, Seq};

    fn info(segment: u64, offset: u64) -> ChunkInfo {
        ChunkInfo {
            first_seq: Seq(1),
            last_seq: Seq(1),
            first_main: Revision(2),
            last_main: Revision(2),
            segment,
            offset,
            region: 4096,
            records: 1,
            obsolete: 0,
        }
    }

    #[test]
    fn segment_is_deleted_once_two_later_checkpoints_are_durable() {
        let mut segments = SegmentTable::default();
        [info(1, 0), info(1, 4096), info(2, 0)].iter().for_each(|info| segments.add(info));
        assert_eq!(segments.usage().next(), Some((1, SegmentUsage { chunks: 2, bytes: 8192, end: 8192 })));
        segments.remove(&info(1, 4096));
        segments.vacate(1);
        assert!(!segments.is_waiting(), "the segment still holds a chunk");
        assert_eq!(segments.usage().next(), Some((1, SegmentUsage { chunks: 1, bytes: 4096, end: 8192 })));
        segments.remove(&info(1, 0));
        segments.vacate(1);
        assert_eq!(segments.vacated(), [1]);
        segments.on_pinned();
        assert_eq!(segments.vacated(), []);
        // A segment that is vacated during a checkpoint is released by the next checkpoint.
        segments.remove(&info(2, 0));
        segments.vacate(2);
        assert_eq!(segments.on_durable(), [], "the previous checkpoint still references the segment");
        segments.on_pinned();
        assert_eq!(segments.on_durable(), [1]);
        segments.on_pinned();
        assert_eq!(segments.on_durable(), [2]);
        assert!(!segments.is_waiting());
    }

    #[test]
    fn removed_chunks_and_the_tail_of_a_crash_count_as_unused_data() {
        let mut segments = SegmentTable::opened(vec![7]);
        [info(1, 0), info(2, 0), info(2, 4096), info(3, 0)].iter().for_each(|info| segments.add(info));
        segments.remove(&info(2, 0));
        segments.set_stale_tail(3, 8192);
        assert_eq!(segments.with_unused_data().collect::<Vec<_>>(), [2, 3, 7]);
        segments.add(&info(3, 4096));
        assert_eq!(segments.with_unused_data().collect::<Vec<_>>(), [2, 7], "the tail has been overwritten");
    }

    #[test]
    fn restart_holds_segments_of_the_previous_checkpoint() {
        let mut segments = SegmentTable::opened(vec![7]);
        assert!(segments.is_waiting());
        segments.on_pinned();
        assert_eq!(segments.on_durable(), [7]);
    }
}
