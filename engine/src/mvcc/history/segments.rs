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

use crate::mvcc::history::directory::ChunkInfo;
use crate::seeded::{self, Bug};

/// The space used in one segment file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Use {
    /// Number of chunks in use.
    pub chunks: u32,
    /// Total size of the chunks in use, in bytes.
    pub bytes: u64,
    /// The highest offset at which a chunk has ended, including chunks that have been removed since startup.
    pub end: u64,
}

/// The segments that hold finished chunks, and the empty segments that are waiting to be deleted.
#[derive(Debug, Default)]
pub struct Shelf {
    uses: BTreeMap<u64, Use>,
    /// Segments that became empty after the newest checkpoint was pinned.
    vacated: Vec<u64>,
    /// Segments released by the checkpoint that is pinned but not yet durable.
    pinned: Vec<u64>,
    /// Segments released by the newest durable checkpoint. The previous checkpoint may still reference them.
    held: Vec<u64>,
}

impl Shelf {
    /// Creates the table after a restart. `held` lists the segments that the opened checkpoint released.
    pub fn opened(held: Vec<u64>) -> Shelf {
        Shelf { held, ..Shelf::default() }
    }

    /// Accounts for a new chunk in its segment.
    pub fn add(&mut self, info: &ChunkInfo) {
        let using = self.uses.entry(info.segment).or_default();
        using.chunks += 1;
        using.bytes += u64::from(info.region);
        using.end = using.end.max(info.offset + u64::from(info.region));
    }

    /// Accounts for the removal of a chunk that was added before.
    pub fn remove(&mut self, info: &ChunkInfo) {
        let using = self.uses.get_mut(&info.segment).expect("the segment of a removed chunk is in the table");
        using.chunks -= 1;
        using.bytes -= u64::from(info.region);
    }

    /// Marks the segment as vacated if it has no chunks left. The segment must not be one that is still
    /// appended to.
    pub fn vacate(&mut self, segment: u64) {
        if self.uses.get(&segment).is_some_and(|using| using.chunks == 0) {
            self.uses.remove(&segment);
            self.vacated.push(segment);
        }
    }

    /// Iterates over the segments in use, in ascending order.
    pub fn uses(&self) -> impl Iterator<Item = (u64, Use)> + '_ {
        self.uses.iter().map(|(segment, using)| (*segment, *using))
    }

    /// Returns whether the segment is in use or is held for the previous checkpoint.
    pub fn has(&self, segment: u64) -> bool {
        self.uses.contains_key(&segment) || self.held.contains(&segment)
    }

    /// Returns the segments that the next checkpoint will release.
    pub fn vacated(&self) -> &[u64] {
        &self.vacated
    }

    /// Returns whether any empty segment is waiting for a checkpoint to be pinned or to become durable.
    pub fn is_waiting(&self) -> bool {
        !(self.vacated.is_empty() && self.pinned.is_empty() && self.held.is_empty())
    }

    /// Reports that a checkpoint was pinned and has recorded the vacated segments as released.
    pub fn on_pinned(&mut self) {
        assert!(self.pinned.is_empty(), "the previous checkpoint is not durable yet");
        self.pinned = std::mem::take(&mut self.vacated);
    }

    /// Reports that the pinned checkpoint is durable, and returns the segments that may now be deleted.
    pub fn on_durable(&mut self) -> Vec<u64> {
        let let_go = std::mem::take(&mut self.pinned);
        if seeded::is(Bug::RemoveFileEarly) {
            return let_go;
        }
        std::mem::replace(&mut self.held, let_go)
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
            dead: 0,
        }
    }

    #[test]
    fn segment_is_deleted_once_two_later_checkpoints_are_durable() {
        let mut shelf = Shelf::default();
        [info(1, 0), info(1, 4096), info(2, 0)].iter().for_each(|info| shelf.add(info));
        assert_eq!(shelf.uses().next(), Some((1, Use { chunks: 2, bytes: 8192, end: 8192 })));
        shelf.remove(&info(1, 4096));
        shelf.vacate(1);
        assert!(!shelf.is_waiting(), "the segment still holds a chunk");
        assert_eq!(shelf.uses().next(), Some((1, Use { chunks: 1, bytes: 4096, end: 8192 })));
        shelf.remove(&info(1, 0));
        shelf.vacate(1);
        assert_eq!(shelf.vacated(), [1]);
        shelf.on_pinned();
        assert_eq!(shelf.vacated(), []);
        // A segment that is vacated during a checkpoint is released by the next checkpoint.
        shelf.remove(&info(2, 0));
        shelf.vacate(2);
        assert_eq!(shelf.on_durable(), [], "the previous checkpoint still references the segment");
        shelf.on_pinned();
        assert_eq!(shelf.on_durable(), [1]);
        shelf.on_pinned();
        assert_eq!(shelf.on_durable(), [2]);
        assert!(!shelf.is_waiting());
    }

    #[test]
    fn restart_holds_segments_of_the_previous_checkpoint() {
        let mut shelf = Shelf::opened(vec![7]);
        assert!(shelf.is_waiting());
        shelf.on_pinned();
        assert_eq!(shelf.on_durable(), [7]);
    }
}
