//! Chooses and verifies the parts of the history files that the scrub reads.

use storage::disk::{Caching, FileName, Op};

use super::directory::ChunkInfo;
use super::{History, HistoryError, run};
use crate::types::Seq;

/// A part of a history file that has been written completely.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ScrubExtent {
    /// A finished chunk.
    Finished(ChunkInfo),
    /// The start of the active chunk, as far as it has been synced.
    Active {
        /// The number of the segment that holds the chunk.
        segment: u64,
        /// The offset of the chunk in the segment, in bytes.
        offset: u64,
        /// The number of bytes that have been written.
        len: usize,
    },
}

impl ScrubExtent {
    /// Returns the read of the whole extent.
    pub(crate) fn read(&self) -> Op {
        let (segment, offset, len) = match *self {
            ScrubExtent::Finished(info) => (info.segment, info.offset, info.region as usize),
            ScrubExtent::Active { segment, offset, len } => (segment, offset, len),
        };
        Op::Read { file: FileName::History(segment), offset, len, caching: Caching::Buffered }
    }
}

impl History {
    /// Returns the first written chunk that starts after the record `after`. The active chunk comes last.
    pub(crate) fn next_scrub_extent(&self, after: Seq) -> Option<ScrubExtent> {
        let mut later = self.records.finished.starting_at(after).iter();
        if let Some(chunk) = later.find(|chunk| chunk.info.first_seq > after && chunk.written) {
            return Some(ScrubExtent::Finished(chunk.info));
        }
        let active = ScrubExtent::Active { segment: self.segment, offset: self.offset, len: self.synced };
        (self.synced > 0 && self.is_stable()).then_some(active)
    }

    /// Returns whether `extent` is still part of the history. Reclaim may have rewritten it and deleted its
    /// file since it was chosen.
    pub(crate) fn contains_extent(&self, extent: &ScrubExtent) -> bool {
        match *extent {
            ScrubExtent::Finished(info) => (self.records.finished.find_by_seq(info.first_seq))
                .is_some_and(|chunk| (chunk.info.segment, chunk.info.offset) == (info.segment, info.offset)),
            ScrubExtent::Active { segment, offset, .. } => (segment, offset) == (self.segment, self.offset),
        }
    }

    /// Verifies `data`, which was read from an extent that the history still contains.
    ///
    /// # Errors
    ///
    /// Returns [`HistoryError::Corrupt`] if the data is not as it was written.
    pub(crate) fn verify_extent(&self, extent: &ScrubExtent, data: &[u8]) -> Result<(), HistoryError> {
        match *extent {
            ScrubExtent::Finished(info) => run::verify_chunk(&info, data).map(drop),
            ScrubExtent::Active { segment, offset, .. } => match &self.records.active {
                Some(active) if !active.bytes().starts_with(data) => Err(HistoryError::Corrupt(format!(
                    "{} is corrupt: the chunk at offset {offset} differs from what was written",
                    FileName::History(segment)
                ))),
                _ => Ok(()),
            },
        }
    }
}
