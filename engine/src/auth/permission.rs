//! Permissions on key ranges.
//!
//! Granted ranges that overlap or are adjacent count as one range, as in etcd's `range_perm_cache.go`.

use std::sync::OnceLock;

use super::search_tree::SearchTree;
use crate::key_range::{KeyRange, RangeEnd};
use crate::steps;

/// A kind of access to keys. The discriminants are those of `authpb.Permission.Type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Read access.
    Read = 0,
    /// Write access.
    Write = 1,
    /// Read and write access.
    ReadWrite = 2,
}

impl Access {
    /// Converts an `authpb.Permission.Type` value. Returns `None` if it is not defined.
    pub fn from_number(number: u8) -> Option<Access> {
        [Access::Read, Access::Write, Access::ReadWrite].into_iter().find(|access| *access as u8 == number)
    }

    /// Returns whether this access includes `requested`, which is either `Read` or `Write`.
    pub fn covers(self, requested: Access) -> bool {
        self == requested || self == Access::ReadWrite
    }
}

/// A permission to access a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permission {
    /// The kind of access that is granted.
    pub access: Access,
    /// The first key of the range.
    pub key: Vec<u8>,
    /// The end of the range, with the same meaning as `range_end` in a request.
    pub range_end: Vec<u8>,
}

impl Permission {
    /// Returns the keys that the permission applies to.
    pub fn keys(&self) -> KeyRange<'_> {
        KeyRange::new(&self.key, &self.range_end)
    }

    /// Returns whether the key is non-empty and the range contains at least one key.
    pub fn is_valid(&self) -> bool {
        let ordered = matches!(&self.range_end[..], [] | [0]) || self.range_end > self.key;
        !self.key.is_empty() && ordered
    }
}

/// A union of granted key ranges that is searched in O(log n) time.
#[derive(Debug)]
pub(crate) struct GrantedRanges {
    /// The ranges, sorted by their first keys, and then by their ends.
    ranges: Vec<GrantedRange>,
    /// The positions in `ranges`, arranged as in etcd. It is built by the first check of an inverted range.
    tree: OnceLock<SearchTree>,
}

#[derive(Debug)]
struct GrantedRange {
    first: Vec<u8>,
    end: ExclusiveEnd,
    /// The position of the range before the ranges were sorted.
    given_at: usize,
    /// The position of the range with the greatest end among this one and those before it.
    furthest: usize,
    /// The position of the range with the greatest end among those that are joined to this one without a gap.
    merged: usize,
}

impl GrantedRanges {
    /// Builds the union of `granted` in O(n log n) time. Each range must contain a key, and they must be in the
    /// order of the user's roles and of each role's permissions.
    pub(crate) fn new<'a>(granted: impl Iterator<Item = KeyRange<'a>>) -> GrantedRanges {
        let range = |(given_at, keys): (usize, KeyRange<'_>)| {
            steps::count();
            GrantedRange {
                first: keys.key.to_vec(),
                end: ExclusiveEnd::of(keys),
                given_at,
                furthest: 0,
                merged: 0,
            }
        };
        let mut ranges: Vec<_> = granted.enumerate().map(range).collect();
        ranges.sort_by(|a, b| (&a.first, &a.end).cmp(&(&b.first, &b.end)));
        for at in 1..ranges.len() {
            let before = ranges[at - 1].furthest;
            ranges[at].furthest = if ranges[at].end > ranges[before].end { at } else { before };
        }
        for at in (0..ranges.len()).rev() {
            let furthest = ranges[at].furthest;
            let joined = ranges.get(at + 1).filter(|next| ranges[furthest].end.reaches(&next.first));
            ranges[at].merged = joined.map_or(furthest, |next| next.merged);
        }
        GrantedRanges { ranges, tree: OnceLock::new() }
    }

    /// Returns the number of ranges from which the union was built.
    pub(crate) fn count(&self) -> usize {
        self.ranges.len()
    }

    /// Returns whether two different ranges have the same first key.
    pub(crate) fn has_ties(&self) -> bool {
        self.ranges.windows(2).any(|pair| pair[0].first == pair[1].first && pair[0].end != pair[1].end)
    }

    /// Returns whether the union contains every key in `requested`. As in etcd, a range without keys is covered
    /// only if its first key is granted.
    pub(crate) fn covers(&self, requested: KeyRange<'_>) -> bool {
        match requested.end {
            RangeEnd::Single => self.merged_end(requested.key).is_some(),
            RangeEnd::Unbounded => self.merged_end(requested.key) == Some(&ExclusiveEnd::Unbounded),
            RangeEnd::Before(bound) if requested.key <= bound => {
                self.merged_end(requested.key).is_some_and(|end| end.reaches(bound))
            }
            RangeEnd::Before(bound) => self.covers_inverted(requested.key, bound),
        }
    }

    /// Decides on a range whose `bound` is below its `key`.
    ///
    /// etcd searches its tree for a range that contains `key`, but stops at one that lies between `bound` and
    /// `key`. The request touches no key either way, but the decision also applies to the rest of its transaction.
    fn covers_inverted(&self, key: &[u8], bound: &[u8]) -> bool {
        let tree = self.tree.get_or_init(|| {
            let mut order: Vec<usize> = (0..self.ranges.len()).collect();
            order.sort_unstable_by_key(|&at| self.ranges[at].given_at);
            SearchTree::new(&order)
        });
        let mut next = tree.root();
        while let Some(at) = next {
            steps::count();
            let (range, [lower, higher]) = (&self.ranges[at], tree.children(at));
            if key < &range.first[..] {
                next = lower;
            } else if bound <= &range.first[..] {
                return range.end.is_after(key);
            } else if self.ranges[range.furthest].end.is_after(key) {
                return true;
            } else {
                next = higher;
            }
        }
        false
    }

    /// Returns the end of the granted keys that follow `key` without a gap, or `None` if `key` is not granted.
    pub(crate) fn end_from(&self, key: &[u8]) -> Option<RangeEnd<'_>> {
        self.merged_end(key).map(|end| match end {
            ExclusiveEnd::Before(bound) => RangeEnd::Before(bound),
            ExclusiveEnd::Unbounded => RangeEnd::Unbounded,
        })
    }

    fn merged_end(&self, key: &[u8]) -> Option<&ExclusiveEnd> {
        let count = self.ranges.partition_point(|range| {
            steps::count();
            &range.first[..] <= key
        });
        let range = self.ranges[..count].last()?;
        Some(&self.ranges[range.merged].end).filter(|end| end.is_after(key))
    }
}

/// The exclusive end of a range, ordered so that an unbounded end is greater than any key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ExclusiveEnd {
    Before(Vec<u8>),
    Unbounded,
}

impl ExclusiveEnd {
    fn is_after(&self, key: &[u8]) -> bool {
        !matches!(self, ExclusiveEnd::Before(bound) if &bound[..] <= key)
    }

    fn reaches(&self, key: &[u8]) -> bool {
        !matches!(self, ExclusiveEnd::Before(bound) if &bound[..] < key)
    }

    fn of(keys: KeyRange<'_>) -> ExclusiveEnd {
        match keys.end {
            RangeEnd::Single => ExclusiveEnd::Before([keys.key, &[0]].concat()),
            RangeEnd::Before(bound) => ExclusiveEnd::Before(bound.to_vec()),
            RangeEnd::Unbounded => ExclusiveEnd::Unbounded,
        }
    }
}
