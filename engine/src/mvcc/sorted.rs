//! Sorts the results of a range request incrementally.
//!
//! Each result is a *record*: one key and its value at one revision. The sorter identifies a record by its
//! *sequence number* ([`Seq`]), which is its position in the history of all writes.
//!
//! Each record is inserted into an ordered map when the scan finds it, because sorting a million records at
//! the end would block the thread for too long. If the request has a limit, only that many records are kept.
//! The work is charged to a [`Budget`], which is the amount of work that the request may do before it must
//! let other requests run.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::sched::Budget;
use crate::types::Seq;

/// The budget charged for inserting one record, in keys scanned.
const INSERT_COST: u32 = 8;

/// The memory that one record takes in the ordered map, in bytes. The nodes of the map are only half full if
/// the records arrive in order.
const RECORD_BYTES: usize = 2 * size_of::<(Rank, (Seq, u64))>();

/// The value that a record is sorted by.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SortKey {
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

impl Rank {
    /// Returns the memory that a record of this rank takes in the ordered map, in bytes.
    fn held_bytes(&self) -> usize {
        let (Rank::Ascending(key, _) | Rank::Descending(Reverse(key), _)) = self;
        match key {
            SortKey::Number(_) => RECORD_BYTES,
            SortKey::Value(value) => RECORD_BYTES + value.capacity(),
        }
    }
}

/// The records found so far in sorted order, each with its encoded length in the response.
#[derive(Debug)]
pub struct Sorter {
    descending: bool,
    /// Maximum number of records to keep.
    limit: u64,
    records: BTreeMap<Rank, (Seq, u64)>,
    found: u64,
    held_bytes: usize,
}

impl Sorter {
    /// Creates an empty sorter that keeps the first `limit` records of the sort order, or all of them.
    pub fn new(descending: bool, limit: Option<u64>) -> Sorter {
        let limit = limit.unwrap_or(u64::MAX);
        Sorter { descending, limit, records: BTreeMap::new(), found: 0, held_bytes: 0 }
    }

    /// Returns an estimate of the heap memory that the records take, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Inserts the next record, and drops the last one in the order if the limit is exceeded. Records must
    /// be added in key order.
    pub fn add(&mut self, key: SortKey, seq: Seq, encoded_len: u64, budget: &mut Budget) {
        budget.pay(INSERT_COST);
        let rank = match self.descending {
            false => Rank::Ascending(key, self.found),
            true => Rank::Descending(Reverse(key), self.found),
        };
        self.found += 1;
        self.held_bytes += rank.held_bytes();
        self.records.insert(rank, (seq, encoded_len));
        if self.records.len() as u64 > self.limit
            && let Some((dropped, _)) = self.records.pop_last()
        {
            self.held_bytes -= dropped.held_bytes();
        }
    }

    /// Removes the records in order and calls `each` with the sequence number and encoded length of each.
    ///
    /// Returns `false` if the budget ran out first. The next call continues with the remaining records.
    pub fn drain(&mut self, budget: &mut Budget, mut each: impl FnMut(Seq, u64)) -> bool {
        while let Some(first) = self.records.first_entry() {
            if !budget.spend() {
                return false;
            }
            let (rank, (seq, encoded_len)) = first.remove_entry();
            self.held_bytes -= rank.held_bytes();
            each(seq, encoded_len);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sorts one record per number. Returns their original positions in output order, and how many steps of
    /// budget 3 it took.
    fn sort(descending: bool, limit: Option<u64>, numbers: &[i64]) -> (Vec<u64>, usize) {
        let mut sorted = Sorter::new(descending, limit);
        for (seq, number) in numbers.iter().enumerate() {
            sorted.add(SortKey::Number(*number), Seq(seq as u64), 0, &mut Budget(INSERT_COST));
            assert!(limit.is_none_or(|limit| sorted.records.len() as u64 <= limit));
        }
        let (mut seqs, mut slices) = (Vec::new(), 1);
        while !sorted.drain(&mut Budget(3), |seq, _| seqs.push(seq.0)) {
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
