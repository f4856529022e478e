//! Counts the obsolete records of one chunk.
//!
//! A chunk's row has room for one number, which is read as a share of the chunk's records. Records differ in size, however.
//! If one large value is overwritten between many small keys that stay, a few records are obsolete but nearly all bytes,
//! and a count alone would never make reclaim free them. The row therefore gets the larger of the two shares.

use super::directory::ChunkInfo;

/// The number and the size of the records of one chunk that reclaim has found to be obsolete.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ObsoleteCount {
    pub records: u32,
    /// The size of those records, including the padding after them.
    pub bytes: u64,
}

impl ObsoleteCount {
    /// Continues the count of a chunk whose row is `info`. Either number may then be too high.
    pub(crate) fn of(info: &ChunkInfo) -> ObsoleteCount {
        ObsoleteCount { records: info.obsolete, bytes: info.obsolete_bytes() }
    }

    /// Counts one record. `extent` is its offset and its length, or `None` if the chunk lacks it.
    pub(crate) fn add(&mut self, extent: Option<(usize, usize)>) {
        self.records = self.records.saturating_add(1);
        self.bytes += extent.map_or(0, |(_, len)| len as u64);
    }

    /// Returns [`ChunkInfo::obsolete`] for a chunk of `region` bytes with `records` records.
    pub(crate) fn for_row(self, region: u32, records: u32) -> u32 {
        let by_size = self.bytes * u64::from(records) / u64::from(region);
        // The clamp keeps a counting error from producing an invalid row.
        by_size.max(self.records.into()).min(records.into()) as u32
    }
}
