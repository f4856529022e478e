//! Keeps track of the obsolete records of one chunk.
//!
//! A chunk's row has room for one number, which is read as a share of the chunk's records. Records differ in size, however.
//! If one large value is overwritten between many small keys that stay, a few records are obsolete but nearly all bytes,
//! and a count alone would never make reclaim free them. The row therefore gets the larger of the two shares.
//!
//! Which records they are is known only in memory, and only for those that have been found since the start.

use fixedbitset::FixedBitSet;

use super::chunk::RecordTable;
use super::directory::ChunkInfo;
use crate::types::Seq;

/// The records of one chunk that reclaim has found to be obsolete.
#[derive(Clone, Debug, Default)]
pub(crate) struct ObsoleteRecords {
    pub records: u32,
    /// The size of those records, including the padding after them.
    pub bytes: u64,
    /// The positions in the chunk's table of those that this process has found.
    pub positions: FixedBitSet,
}

impl ObsoleteRecords {
    /// Continues the count of a chunk whose row is `info`. Either number may then be too high.
    pub(crate) fn of(info: &ChunkInfo) -> ObsoleteRecords {
        ObsoleteRecords {
            records: info.obsolete,
            bytes: info.obsolete_bytes(),
            positions: FixedBitSet::new(),
        }
    }

    /// Adds record `seq` of the chunk that has `table`, and whose records end at the offset `end`.
    pub(crate) fn add(&mut self, seq: Seq, table: &RecordTable, end: usize) {
        self.records = self.records.saturating_add(1);
        if let Some(position) = table.position_of(seq) {
            self.bytes += table.extent_at(position, end).1 as u64;
            self.positions.grow(table.len());
            self.positions.insert(position);
        }
    }

    /// Returns [`ChunkInfo::obsolete`] for a chunk of `region` bytes with `records` records.
    pub(crate) fn for_row(&self, region: u32, records: u32) -> u32 {
        let by_size = self.bytes * u64::from(records) / u64::from(region);
        // The clamp keeps a counting error from producing an invalid row.
        by_size.max(self.records.into()).min(records.into()) as u32
    }
}
