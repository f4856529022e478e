//! Sorts the results of a range request incrementally.
//!
//! Each record is inserted into an ordered map when the scan finds it, because sorting a million records at
//! the end would block the thread for too long. If the request has a limit, only that many records are kept.
//! The work is charged to a [`Budget`], which is the amount of work that the request may do before it must
//! let other requests run.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use storage::sched::Budget;

use crate::mvcc::view::KeyVersion;

/// The budget charged for inserting one record, in keys scanned.
const INSERT_COST: u32 = 8;

/// The memory that one record takes in the ordered map, in bytes. The nodes of the map are only half full if
/// the records arrive in order.
const RECORD_BYTES: usize = 2 * size_of::<(Rank, SortedRecord)>();

/// The value that a record is sorted by.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SortKey {
    /// The key's `version` field, create revision or mod revision, or the position of the key in key order.
    Number(i64),
    /// The value stored under the key.
    Value(Vec<u8>),
}

/// The position of a record in the output: its sort key, and then the order in which it was found.
///
/// Records with equal sort keys therefore stay in ascending key order in both directions. etcd's sort does
/// the same for short lists.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Ascending(SortKey, u64),
    Descending(Reverse<SortKey>, u64),
}

/// A record that waits to be listed.
#[derive(Debug)]
pub(super) struct SortedRecord {
    /// The key. It is empty unless the range is keys-only, because other responses copy it from the history.
    pub key: Box<[u8]>,
    /// The version of the key.
    pub version: KeyVersion,
}

/// Returns the memory that `record` takes in the ordered map, in bytes.
fn entry_bytes(rank: &Rank, record: &SortedRecord) -> usize {
    let value_bytes = match rank {
        Rank::Ascending(SortKey::Value(value), _) | Rank::Descending(Reverse(SortKey::Value(value)), _) => {
            value.capacity()
        }
        _ => 0,
    };
    RECORD_BYTES + value_bytes + record.key.len()
}

/// The records found so far, in sorted order.
#[derive(Debug)]
pub(super) struct Sorter {
    descending: bool,
    /// Maximum number of records to keep.
    limit: u64,
    records: BTreeMap<Rank, SortedRecord>,
    found: u64,
    held_bytes: usize,
}

impl Sorter {
    /// Creates an empty sorter that keeps the first `limit` records of the sort order, or all of them.
    pub(super) fn new(descending: bool, limit: Option<u64>) -> Sorter {
        let limit = limit.unwrap_or(u64::MAX);
        Sorter { descending, limit, records: BTreeMap::new(), found: 0, held_bytes: 0 }
    }

    /// Returns an estimate of the heap memory that the records take, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Inserts the next record, and drops the last one in the order if the limit is exceeded. Records must
    /// be added in key order.
    pub(super) fn add(&mut self, key: SortKey, record: SortedRecord, budget: &mut Budget) {
        budget.pay(INSERT_COST);
        let rank = if self.descending {
            Rank::Descending(Reverse(key), self.found)
        } else {
            Rank::Ascending(key, self.found)
        };
        self.found += 1;
        self.held_bytes += entry_bytes(&rank, &record);
        self.records.insert(rank, record);
        if self.records.len() as u64 > self.limit
            && let Some((rank, dropped)) = self.records.pop_last()
        {
            self.held_bytes -= entry_bytes(&rank, &dropped);
        }
    }

    /// Removes the records in order and passes them to `each`.
    ///
    /// Returns `false` if the budget ran out first. The next call continues with the remaining records.
    pub(super) fn drain(&mut self, budget: &mut Budget, mut each: impl FnMut(&SortedRecord)) -> bool {
        while let Some(first) = self.records.first_entry() {
            if !budget.spend() {
                return false;
            }
            let (rank, record) = first.remove_entry();
            self.held_bytes -= entry_bytes(&rank, &record);
            budget.charge(record.key.len());
            each(&record);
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
            sorted.add(SortKey::Number(*number), record, &mut Budget(INSERT_COST));
            assert!(limit.is_none_or(|limit| sorted.records.len() as u64 <= limit));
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
        assert_eq!(sort(false, Some(3), &numbers), (vec![3, 1, 4], 1));
        assert_eq!(sort(true, Some(2), &numbers), (vec![5, 0], 1));
    }
}
