//! Sorts the results of a range request incrementally.
//!
//! Sorting a million records at once would block the thread for too long. The records are therefore sorted in short
//! *runs*, which are merged while the response is listed. If the request has a limit, only that many records are kept.
//! The work is charged to a [`Budget`], which is the amount of work that the request may do before it must
//! let other requests run.

use std::cmp::{Ordering, Reverse};
use std::collections::binary_heap::PeekMut;
use std::collections::{BinaryHeap, VecDeque};

use storage::sched::Budget;

use crate::mvcc::view::KeyVersion;
use crate::steps;

/// The budget charged for sorting one record, in keys scanned.
const RECORD_COST: u32 = 8;

/// The memory that one record takes, in bytes. A vector that is still growing may be only half full.
const RECORD_BYTES: usize = 2 * size_of::<Entry>();

/// The memory at which a run is sorted, in bytes. That takes about as long as a [`Budget::SLICE`].
const RUN_BYTES: usize = 256 << 10;

/// The value that a record is sorted by.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SortKey {
    /// The key's `version` field, create revision or mod revision, or the position of the key in key order.
    Number(i64),
    /// The value stored under the key.
    Value(Vec<u8>),
}

/// A record that waits to be listed.
#[derive(Debug)]
pub(super) struct SortedRecord {
    /// The key. It is empty unless the range is keys-only, because other responses copy it from the history.
    pub key: Box<[u8]>,
    /// The version of the key.
    pub version: KeyVersion,
}

/// A record and its position in the output: its sort key, and then the order in which it was found.
///
/// Records with equal sort keys therefore stay in ascending key order in both directions. etcd's sort does
/// the same for short lists.
#[derive(Debug)]
struct Entry {
    sort_key: SortKey,
    is_descending: bool,
    nth: u64,
    record: SortedRecord,
}

impl Entry {
    /// Returns the memory that the entry takes, in bytes.
    fn held_bytes(&self) -> usize {
        let value_bytes = if let SortKey::Value(value) = &self.sort_key { value.capacity() } else { 0 };
        RECORD_BYTES + value_bytes + self.record.key.len()
    }
}

impl Ord for Entry {
    #[inline]
    fn cmp(&self, other: &Entry) -> Ordering {
        steps::count();
        let order = self.sort_key.cmp(&other.sort_key);
        let order = if self.is_descending { order.reverse() } else { order };
        order.then(self.nth.cmp(&other.nth))
    }
}

impl PartialOrd for Entry {
    #[inline]
    fn partial_cmp(&self, other: &Entry) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Entry) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Entry {}

/// The records found so far.
#[derive(Debug, Default)]
pub(super) struct Sorter {
    descending: bool,
    /// Maximum number of records to keep.
    limit: Option<u64>,
    /// The records that are within the limit so far, with the last of them on top. It is unused without a limit.
    within_limit: BinaryHeap<Entry>,
    /// The run that is being filled, and its memory in bytes.
    unsorted: (Vec<Entry>, usize),
    /// The sorted runs, none of which is empty. The one with the first record is on top.
    runs: BinaryHeap<Reverse<VecDeque<Entry>>>,
    found: u64,
    held_bytes: usize,
}

impl Sorter {
    /// Creates an empty sorter that keeps the first `limit` records of the sort order, or all of them.
    pub(super) fn new(descending: bool, limit: Option<u64>) -> Sorter {
        Sorter { descending, limit, ..Sorter::default() }
    }

    /// Returns an estimate of the heap memory that the records take, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Adds the next record, and drops the last one in the order if the limit is exceeded. Records must
    /// be added in key order.
    pub(super) fn add(&mut self, sort_key: SortKey, record: SortedRecord, budget: &mut Budget) {
        budget.pay(RECORD_COST);
        let mut entry = Entry { sort_key, is_descending: self.descending, nth: self.found, record };
        self.found += 1;
        self.held_bytes += entry.held_bytes();
        match self.limit {
            None => self.add_to_run(entry),
            Some(limit) if self.found <= limit => self.within_limit.push(entry),
            Some(_) => {
                if let Some(mut last) = self.within_limit.peek_mut().filter(|last| entry < **last) {
                    std::mem::swap(&mut *last, &mut entry);
                }
                self.held_bytes -= entry.held_bytes();
            }
        }
    }

    fn add_to_run(&mut self, entry: Entry) {
        let (entries, bytes) = &mut self.unsorted;
        *bytes += entry.held_bytes();
        entries.push(entry);
        if *bytes >= RUN_BYTES {
            self.finish_run();
        }
    }

    fn finish_run(&mut self) {
        let (mut entries, _) = std::mem::take(&mut self.unsorted);
        if !entries.is_empty() {
            entries.sort_unstable();
            self.runs.push(Reverse(entries.into()));
        }
    }

    /// Removes the records in order and passes them to `each`. No record may be added afterwards.
    ///
    /// Returns `false` if the budget ran out first. The next call continues with the remaining records.
    pub(super) fn drain(&mut self, budget: &mut Budget, mut each: impl FnMut(&SortedRecord)) -> bool {
        while !self.within_limit.is_empty() {
            if !budget.spend() {
                return false;
            }
            let entry = self.within_limit.pop().expect("the heap is not empty");
            budget.charge(entry.held_bytes());
            self.add_to_run(entry);
        }
        self.finish_run();
        while let Some(mut run) = self.runs.peek_mut() {
            if !budget.spend() {
                return false;
            }
            let entry = run.0.pop_front().expect("a run is not empty");
            if run.0.is_empty() {
                PeekMut::pop(run);
            }
            self.held_bytes -= entry.held_bytes();
            budget.charge(entry.held_bytes());
            each(&entry.record);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LeaseId, Revision, Seq};

    /// Sorts one record per number. Returns their original positions in output order, and how many steps of
    /// budget 3 it took.
    fn sort(descending: bool, limit: Option<u64>, numbers: &[i64]) -> (Vec<u64>, usize) {
        let mut sorted = Sorter::new(descending, limit);
        for (seq, number) in numbers.iter().enumerate() {
            let (modified, created, lease) = (Revision(2), Revision(2), LeaseId::NONE);
            let version =
                KeyVersion { seq: Seq(seq as u64), wire_len: 0, modified, created, version: 1, lease };
            let record = SortedRecord { key: b"key"[..].into(), version };
            sorted.add(SortKey::Number(*number), record, &mut Budget(RECORD_COST));
            assert!(limit.is_none_or(|limit| sorted.within_limit.len() as u64 <= limit));
        }
        let (mut seqs, mut slices) = (Vec::new(), 1);
        while !sorted.drain(&mut Budget(3), |record| seqs.push(record.version.seq.0)) {
            slices += 1;
        }
        assert_eq!(sorted.held_bytes(), 0);
        (seqs, slices)
    }

    #[test]
    fn ties_stay_in_key_order_and_the_limit_keeps_the_first_records() {
        let numbers = [5, 3, 5, 1, 3, 9, 3];
        assert_eq!(sort(false, None, &numbers), (vec![3, 1, 4, 6, 0, 2, 5], 3));
        assert_eq!(sort(true, None, &numbers), (vec![5, 0, 2, 1, 4, 6, 3], 3));
        assert_eq!(sort(false, Some(3), &numbers), (vec![3, 1, 4], 2));
        assert_eq!(sort(true, Some(2), &numbers), (vec![5, 0], 2));
    }

    #[test]
    fn many_runs_are_merged_like_one_stable_sort() {
        let numbers: Vec<i64> = (0..5000).map(|n| n * 7919 % 1009).collect();
        for (descending, limit) in [(false, None), (true, None), (false, Some(3000)), (true, Some(9000))] {
            let mut expected: Vec<u64> = (0..5000).collect();
            expected.sort_by_key(|&n| if descending { -numbers[n as usize] } else { numbers[n as usize] });
            expected.truncate(limit.unwrap_or(5000) as usize);
            assert_eq!(sort(descending, limit, &numbers).0, expected);
        }
    }

    #[test]
    fn records_that_arrive_in_order_or_in_reverse_take_few_comparisons() {
        let numbers: Vec<i64> = (0..10_000).collect();
        for (descending, limit) in [(false, None), (true, None), (false, Some(100)), (true, Some(1))] {
            let comparisons = steps::measure(|| drop(sort(descending, limit, &numbers)));
            assert!(comparisons < 4 * numbers.len(), "{comparisons} for {descending}, {limit:?}");
        }
    }
}
