//! Adds up old versions by prefix in bounded memory, although they arrive in the order of their revisions.
//!
//! The sums are exact while the prefixes fit in [`TABLE_BYTES_MAX`]. Beyond that, the smaller half of them is merged into
//! one sum, as in lossy counting (Manku and Motwani, "Approximate Frequency Counts over Data Streams", 2002). A prefix that
//! comes back is ranked as if it had lost the most that is possible, so a large one is found however late it begins.

use std::collections::BTreeMap;

use super::grouping::Grouping;
use super::usage::Amount;

/// The memory for the sums, which suffices for about 200,000 prefixes.
const TABLE_BYTES_MAX: usize = 32 << 20;
/// The memory that a sum takes besides its prefix.
const ENTRY_BYTES: usize = 128;

/// The sum of one prefix.
struct Entry {
    amount: Amount,
    /// The most that the prefix can have lost before this entry was created.
    lost_bytes_max: u64,
    is_direct: bool,
}

impl Entry {
    fn bytes_max(&self) -> u64 {
        self.amount.bytes + self.lost_bytes_max
    }
}

/// The old versions of each prefix.
pub(super) struct UnorderedSums<'a> {
    grouping: Grouping<'a>,
    entries: BTreeMap<Vec<u8>, Entry>,
    table_bytes: usize,
    table_bytes_max: usize,
    /// The versions whose prefix has been forgotten.
    merged: Amount,
    error_bytes_max: u64,
}

impl<'a> UnorderedSums<'a> {
    pub(super) fn new(grouping: Grouping<'a>) -> UnorderedSums<'a> {
        UnorderedSums {
            grouping,
            entries: BTreeMap::new(),
            table_bytes: 0,
            table_bytes_max: TABLE_BYTES_MAX,
            merged: Amount::default(),
            error_bytes_max: 0,
        }
    }

    pub(super) fn clear(&mut self) {
        *self = UnorderedSums::new(self.grouping);
    }

    pub(super) fn add(&mut self, key: &[u8], amount: Amount) {
        let (prefix, is_direct) = self.grouping.group_of(key);
        if let Some(entry) = self.entries.get_mut(prefix) {
            return entry.amount.add(amount);
        }
        self.entries
            .insert(prefix.to_vec(), Entry { amount, lost_bytes_max: self.error_bytes_max, is_direct });
        self.table_bytes += prefix.len() + ENTRY_BYTES;
        while self.table_bytes > self.table_bytes_max {
            self.merge_smaller_half();
        }
    }

    fn merge_smaller_half(&mut self) {
        let mut sizes: Vec<u64> = self.entries.values().map(Entry::bytes_max).collect();
        let median = *sizes.select_nth_unstable((self.entries.len() - 1) / 2).1;
        self.error_bytes_max = self.error_bytes_max.max(median);
        self.entries.retain(|prefix, entry| {
            let stays = entry.bytes_max() > median;
            if !stays {
                self.merged.add(entry.amount);
                self.table_bytes -= prefix.len() + ENTRY_BYTES;
            }
            stays
        });
    }

    /// Returns the most that the sum of any prefix lacks, in bytes. It is 0 if all sums are exact.
    pub(super) fn error_bytes_max(&self) -> u64 {
        self.error_bytes_max
    }

    /// Returns the versions that are in the sum of no prefix.
    pub(super) fn merged(&self) -> Amount {
        self.merged
    }

    /// Removes the sum of `prefix`, and returns it. Nothing may be added afterwards.
    pub(super) fn take(&mut self, prefix: &[u8]) -> Amount {
        self.entries.remove(prefix).map(|entry| entry.amount).unwrap_or_default()
    }

    /// Removes any sum, and returns its prefix, whether that has only the keys of its own level, and the amount.
    pub(super) fn pop(&mut self) -> Option<(Vec<u8>, bool, Amount)> {
        self.entries.pop_first().map(|(prefix, entry)| (prefix, entry.is_direct, entry.amount))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_prefix_is_found_among_too_many_others_even_if_it_begins_late_and_grows_slowly() {
        const ENTRIES_MAX: usize = 100;
        let grouping = Grouping { start: 0, separator: b"/", depth: None };
        let mut sums =
            UnorderedSums { table_bytes_max: ENTRIES_MAX * ENTRY_BYTES, ..UnorderedSums::new(grouping) };
        let version = |bytes| Amount { bytes, versions: 1 };
        (0..90).for_each(|n| sums.add(format!("early{n}/k").as_bytes(), version(1_000)));
        assert_eq!((sums.error_bytes_max(), sums.merged()), (0, Amount::default()));
        for n in 0..10_000 {
            sums.add(format!("{n}/k").as_bytes(), version(10));
            sums.add(b"loop/k", version(5));
            assert!(sums.entries.len() <= ENTRIES_MAX);
        }
        let (found, error_bytes_max) = (sums.take(b"loop/"), sums.error_bytes_max());
        assert!((1..5_000).contains(&error_bytes_max), "{error_bytes_max}");
        assert!((50_000 - error_bytes_max..=50_000).contains(&found.bytes), "{found:?}");
        let mut total = sums.merged();
        std::iter::from_fn(|| sums.pop())
            .map(|(.., amount)| amount)
            .chain([found])
            .for_each(|sum| total.add(sum));
        assert_eq!(total, Amount { bytes: 240_000, versions: 20_090 });
    }
}
