//! Adds up keys by prefix, and keeps the largest prefixes.
//!
//! Keys arrive in order, so a prefix is complete as soon as a key does not start with it. The memory therefore does not
//! depend on the number of keys or prefixes.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::grouping::Grouping;
use super::unordered::UnorderedSums;
use super::usage::{Amount, Usage};

/// The keys under one prefix.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Group {
    pub(super) prefix: Vec<u8>,
    /// Whether the group has only the keys directly under `prefix`, because deeper levels have their own groups.
    pub(super) is_direct: bool,
    pub(super) usage: Usage,
}

/// The result of a [`Tally`].
#[derive(Debug)]
pub(super) struct Totals {
    /// The largest groups, in descending order of the size of all their versions.
    pub(super) largest: Vec<Group>,
    /// The sum of all other groups.
    pub(super) other: Usage,
}

impl Totals {
    pub(super) fn total(&self) -> Usage {
        let mut total = self.other;
        self.largest.iter().for_each(|group| total.add(group.usage));
        total
    }
}

/// Adds up keys that arrive in ascending order.
pub(super) struct Tally<'a> {
    grouping: Grouping<'a>,
    /// The old versions that have been counted in advance, and whose groups have not been opened yet.
    old: UnorderedSums<'a>,
    /// The groups that later keys may still belong to. Each is a prefix of the latest key.
    open: Vec<Group>,
    /// The largest complete groups, at most `limit` of them.
    largest: BTreeSet<(Reverse<Amount>, Group)>,
    limit: usize,
    /// The sum of the complete groups that are not in `largest`.
    other: Usage,
}

impl<'a> Tally<'a> {
    pub(super) fn new(grouping: Grouping<'a>, limit: usize, old: UnorderedSums<'a>) -> Tally<'a> {
        let other = Usage { old: old.merged(), ..Usage::default() };
        Tally { grouping, old, open: Vec::new(), largest: BTreeSet::new(), limit, other }
    }

    pub(super) fn add(&mut self, key: &[u8], mut usage: Usage) {
        while let Some(at) = self.open.iter().position(|group| !key.starts_with(&group.prefix)) {
            let group = self.open.swap_remove(at);
            self.complete(group);
        }
        let (prefix, is_direct) = self.grouping.group_of(key);
        match self.open.iter_mut().find(|group| group.prefix == prefix) {
            Some(group) => group.usage.add(usage),
            None => {
                usage.old.add(self.old.take(prefix));
                self.open.push(Group { prefix: prefix.to_vec(), is_direct, usage });
            }
        }
    }

    fn complete(&mut self, group: Group) {
        self.largest.insert((Reverse(group.usage.sum()), group));
        if self.largest.len() > self.limit
            && let Some((_, smallest)) = self.largest.pop_last()
        {
            self.other.add(smallest.usage);
        }
    }

    pub(super) fn finish(mut self) -> Totals {
        while let Some(group) = self.open.pop() {
            self.complete(group);
        }
        // All keys of these prefixes have been deleted.
        while let Some((prefix, is_direct, old)) = self.old.pop() {
            self.complete(Group { prefix, is_direct, usage: Usage { old, ..Usage::default() } });
        }
        Totals { largest: self.largest.into_iter().map(|(_, group)| group).collect(), other: self.other }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_does_not_grow_with_the_number_of_prefixes() {
        let grouping = Grouping { start: 0, separator: b"/", depth: Some(2) };
        let mut tally = Tally::new(grouping, 3, UnorderedSums::new(grouping));
        for number in 0..1000 {
            for key in [format!("{number:04}/a"), format!("{number:04}/b/c")] {
                let current = Amount { bytes: key.len() as u64 + number, versions: 1 };
                tally.add(key.as_bytes(), Usage { current, ..Usage::default() });
                assert!(tally.open.len() <= 2 && tally.largest.len() <= 3);
            }
        }
        let totals = tally.finish();
        assert_eq!(totals.largest[0].prefix, b"0999/b/");
        assert_eq!((totals.other.current.versions, totals.total().current.versions), (1997, 2000));
    }
}
