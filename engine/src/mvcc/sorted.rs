//! Versions in the order that a range asks for. Each is put into its place when it is found: to sort a million of them in the
//! end would take longer than others can wait. Where the range has a limit, no more than that are kept.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::mvcc::scan::Budget;
use crate::types::Seq;

/// What a version costs that is put into its place, in keys that are passed.
const COST: u32 = 8;

/// What a version is sorted by.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SortKey {
    /// One of its numbers, or that of its key.
    Number(i64),
    /// Its value.
    Value(Vec<u8>),
}

/// The place of a version. Equal ones stay as they were found, which is in key order, whichever way the others go: so etcd
/// leaves them in short lists.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Ascending(SortKey, u64),
    Descending(Reverse<SortKey>, u64),
}

/// The versions found so far, with their lengths in the answer.
#[derive(Debug)]
pub struct Sorted {
    descending: bool,
    /// Versions kept at most.
    limit: u64,
    versions: BTreeMap<Rank, (Seq, u64)>,
    found: u64,
}

impl Sorted {
    /// None yet.
    pub fn new(descending: bool, limit: Option<u64>) -> Sorted {
        Sorted { descending, limit: limit.unwrap_or(u64::MAX), versions: BTreeMap::new(), found: 0 }
    }

    /// Puts the next version into its place.
    pub fn add(&mut self, key: SortKey, seq: Seq, encoded_len: u64, budget: &mut Budget) {
        budget.pay(COST);
        let rank = match self.descending {
            false => Rank::Ascending(key, self.found),
            true => Rank::Descending(Reverse(key), self.found),
        };
        self.found += 1;
        self.versions.insert(rank, (seq, encoded_len));
        if self.versions.len() as u64 > self.limit {
            self.versions.pop_last();
        }
    }

    /// Tells `each` of the versions in order. False if the budget is used up first; then the next call goes on.
    pub fn drain(&mut self, budget: &mut Budget, mut each: impl FnMut(Seq, u64)) -> bool {
        while let Some(first) = self.versions.first_entry() {
            if !budget.spend() {
                return false;
            }
            let (seq, encoded_len) = first.remove();
            each(seq, encoded_len);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What comes out for the numbers, a version each, and how many slices of three it takes.
    fn sort(descending: bool, limit: Option<u64>, numbers: &[i64]) -> (Vec<u64>, usize) {
        let mut sorted = Sorted::new(descending, limit);
        for (seq, number) in numbers.iter().enumerate() {
            sorted.add(SortKey::Number(*number), Seq(seq as u64), 10, &mut Budget(COST));
            assert!(limit.is_none_or(|limit| sorted.versions.len() as u64 <= limit));
        }
        let (mut seqs, mut slices) = (Vec::new(), 1);
        while !sorted.drain(&mut Budget(3), |seq, _| seqs.push(seq.0)) {
            slices += 1;
        }
        (seqs, slices)
    }

    #[test]
    fn equal_ones_stay_in_key_order_and_the_limit_keeps_the_first() {
        let numbers = [5, 3, 5, 1, 3, 9, 3];
        assert_eq!(sort(false, None, &numbers), (vec![3, 1, 4, 6, 0, 2, 5], 3));
        assert_eq!(sort(true, None, &numbers), (vec![5, 0, 2, 1, 4, 6, 3], 3));
        assert_eq!(sort(false, Some(3), &numbers), (vec![3, 1, 4], 1));
        assert_eq!(sort(true, Some(2), &numbers), (vec![5, 0], 1));
    }
}
