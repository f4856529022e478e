//! Records which rows of a snapshot file become history records, and which row holds the previous version of each.
//!
//! The check of the file looks up every key anyway. It leaves the links here, so that the conversion needs no lookup.

use std::num::NonZeroU32;

use engine::types::Seq;
use fixedbitset::FixedBitSet;

/// The number of rows that share one count of the obsolete rows before them.
const GROUP_ROWS: usize = 256;

/// The obsolete rows of the `key` bucket, and the links between the versions of a key. A row is identified by its
/// position, which counts from 0.
#[derive(Default)]
pub(super) struct RowLinks {
    obsolete: FixedBitSet,
    /// The distance from each row back to the previous one of its key that is not obsolete. It ends with the last link.
    distances: Vec<Option<NonZeroU32>>,
    /// The number of obsolete rows before each group of rows. It is empty until [`RowLinks::finish`] is called.
    obsolete_counts: Vec<usize>,
}

impl RowLinks {
    pub(super) fn mark_obsolete(&mut self, row: u32) {
        self.obsolete.grow_and_insert(row as usize);
    }

    pub(super) fn is_obsolete(&self, row: u32) -> bool {
        self.obsolete.contains(row as usize)
    }

    /// Records that `row` is the next version after `older`. If `older` is obsolete, it must have been marked.
    pub(super) fn link(&mut self, row: u32, older: u32) {
        let previous = if self.is_obsolete(older) { self.previous(older) } else { Some(older) };
        if let Some(previous) = previous {
            self.distances.resize(self.distances.len().max(row as usize + 1), None);
            self.distances[row as usize] = NonZeroU32::new(row - previous);
        }
    }

    /// Prepares for [`RowLinks::previous_seq`], once all rows have been marked and linked.
    pub(super) fn finish(&mut self) {
        self.obsolete.grow(self.distances.len().next_multiple_of(GROUP_ROWS));
        let mut count = 0;
        for start in (0..self.distances.len()).step_by(GROUP_ROWS) {
            self.obsolete_counts.push(count);
            count += self.obsolete.count_ones(start..start + GROUP_ROWS);
        }
    }

    /// Returns the sequence number of the version before `row`. The rows that are not obsolete are numbered from 1.
    pub(super) fn previous_seq(&self, row: u32) -> Option<Seq> {
        let previous = self.previous(row)? as usize;
        let group = previous / GROUP_ROWS;
        let skipped = self.obsolete_counts[group] + self.obsolete.count_ones(group * GROUP_ROWS..previous);
        Some(Seq((previous - skipped + 1) as u64))
    }

    fn previous(&self, row: u32) -> Option<u32> {
        self.distances.get(row as usize)?.map(|distance| row - distance.get())
    }
}
