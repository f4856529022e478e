//! Finds the watchers that cover a key. Single keys are looked up in a hash map, and ranges in an interval
//! tree.
//!
//! Watchers of exactly the same keys form a group, so a thousand of them cost only one lookup.

use std::collections::HashMap;
use std::sync::Arc;

use super::interest::Interest;
use super::intervals::{End, Intervals};
use crate::request::{KeyRange, RangeEnd};

/// The maximum number of keys and ranges in an [`Interest`]. The replica thread compares written keys with each of them,
/// which for more would take as long as waking the thread.
const LISTED_GROUPS_MAX: usize = 64;

/// The maximum length of a key in an [`Interest`], or of both bounds of a range, in bytes.
const LISTED_BYTES_MAX: usize = 1024;

/// The key or range that a watcher covers. Clones share the key bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Keys {
    /// A single key.
    One(Arc<[u8]>),
    /// A range with an inclusive start and an exclusive end.
    Range(Arc<[u8]>, End),
}

impl Keys {
    /// Copies a key range from a request. The caller must already have rejected empty ranges.
    pub(super) fn new(keys: KeyRange<'_>) -> Keys {
        match keys.end {
            RangeEnd::Single => Keys::One(keys.key.into()),
            RangeEnd::Unbounded => Keys::Range(keys.key.into(), End::Unbounded),
            RangeEnd::Before(end) => Keys::Range(keys.key.into(), End::Before(end.into())),
        }
    }

    /// Returns the keys in the form that a permission check takes.
    pub(super) fn range(&self) -> KeyRange<'_> {
        match self {
            Keys::One(key) => KeyRange { key, end: RangeEnd::Single },
            Keys::Range(key, End::Before(end)) => KeyRange { key, end: RangeEnd::Before(end) },
            Keys::Range(key, End::Unbounded) => KeyRange { key, end: RangeEnd::Unbounded },
        }
    }

    /// Returns whether `key` is covered.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        match self {
            Keys::One(one) => **one == *key,
            Keys::Range(first, End::Before(end)) => **first <= *key && *key < **end,
            Keys::Range(first, End::Unbounded) => **first <= *key,
        }
    }

    /// Returns the smallest range that covers two ranges.
    pub(super) fn span(self, other: Keys) -> Keys {
        match (self, other) {
            (Keys::Range(first, end), Keys::Range(other_first, other_end)) => {
                Keys::Range(first.min(other_first), end.max(other_end))
            }
            both => unreachable!("{both:?} are not two ranges"),
        }
    }
}

/// The watchers, by slot, that cover exactly the same keys.
#[derive(Debug)]
struct Group {
    keys: Keys,
    watchers: Vec<u32>,
}

/// A watcher's group and its position in that group, which allow removal in constant time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Membership {
    pub group: u32,
    position: u32,
}

/// An index from keys to the watchers that cover them.
#[derive(Debug, Default)]
pub(super) struct KeyIndex {
    groups: Vec<Option<Group>>,
    free: Vec<u32>,
    single_keys: HashMap<Arc<[u8]>, u32>,
    ranges: Intervals,
    /// The groups that fit in an [`Interest`]. While there is any other, the thread is interested in every write.
    listed: Vec<u32>,
    /// The result of [`KeyIndex::interest`], unless `listed` has changed since.
    interest: Option<Interest>,
}

impl KeyIndex {
    /// Adds the watcher with slot number `watcher`. The caller keeps the result in order to remove it later.
    pub(super) fn insert(&mut self, keys: &Keys, watcher: u32) -> Membership {
        let group = self.find(keys).unwrap_or_else(|| self.create_group(keys));
        let watchers = &mut self.groups[group as usize].as_mut().expect("an indexed group exists").watchers;
        watchers.push(watcher);
        Membership { group, position: watchers.len() as u32 - 1 }
    }

    /// Removes a watcher.
    ///
    /// If another watcher is moved into its position, returns that watcher's slot and new membership, which
    /// the caller must store.
    pub(super) fn remove(&mut self, membership: Membership) -> Option<(u32, Membership)> {
        let group = self.groups[membership.group as usize].as_mut().expect("a watcher's group exists");
        group.watchers.swap_remove(membership.position as usize);
        if group.watchers.is_empty() {
            self.remove_group(membership.group);
            return None;
        }
        group.watchers.get(membership.position as usize).map(|&moved| (moved, membership))
    }

    /// Returns the keys that a watcher covers.
    pub(super) fn keys(&self, membership: Membership) -> &Keys {
        &self.groups[membership.group as usize].as_ref().expect("a watcher's group exists").keys
    }

    /// Replaces the contents of `found` with the numbers of the groups that cover `key`.
    pub(super) fn stab(&self, key: &[u8], found: &mut Vec<u32>) {
        found.clear();
        found.extend(self.single_keys.get(key));
        self.ranges.stab(key, found);
    }

    /// Works like [`KeyIndex::stab`], but omits the watchers of single keys.
    pub(super) fn stab_ranges(&self, key: &[u8], found: &mut Vec<u32>) {
        found.clear();
        self.ranges.stab(key, found);
    }

    /// Returns the slots of the watchers in a group that [`KeyIndex::stab`] found.
    pub(super) fn watchers(&self, group: u32) -> &[u32] {
        &self.groups[group as usize].as_ref().expect("a group that was found exists").watchers
    }

    /// Returns an interest that includes the keys of all watchers.
    pub(super) fn interest(&mut self) -> Interest {
        if self.listed.len() < self.groups.len() - self.free.len() {
            return Interest::EVERYTHING;
        }
        let groups = self.listed.iter().filter_map(|&number| self.groups[number as usize].as_ref());
        self.interest
            .get_or_insert_with(|| Interest::of(groups.map(|group| group.keys.clone()).collect()))
            .clone()
    }

    fn find(&self, keys: &Keys) -> Option<u32> {
        match keys {
            Keys::One(key) => self.single_keys.get(key).copied(),
            Keys::Range(first, end) => self.ranges.find(first, end),
        }
    }

    fn create_group(&mut self, keys: &Keys) -> u32 {
        let group = Some(Group { keys: keys.clone(), watchers: Vec::new() });
        let number = match self.free.pop() {
            Some(number) => {
                self.groups[number as usize] = group;
                number
            }
            None => {
                self.groups.push(group);
                self.groups.len() as u32 - 1
            }
        };
        match keys {
            Keys::One(key) => drop(self.single_keys.insert(Arc::clone(key), number)),
            Keys::Range(first, end) => self.ranges.insert(Arc::clone(first), end.clone(), number),
        }
        if self.listed.len() < LISTED_GROUPS_MAX && keys.range().byte_count() <= LISTED_BYTES_MAX {
            self.listed.push(number);
            self.interest = None;
        }
        number
    }

    fn remove_group(&mut self, number: u32) {
        let group = self.groups[number as usize].take().expect("a group is removed only once");
        match &group.keys {
            Keys::One(key) => drop(self.single_keys.remove(key)),
            Keys::Range(first, end) => self.ranges.remove(first, end),
        }
        if let Some(position) = self.listed.iter().position(|&listed| listed == number) {
            self.listed.swap_remove(position);
            self.interest = None;
        }
        self.free.push(number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(index: &KeyIndex, key: &str) -> Vec<u32> {
        let mut groups = Vec::new();
        index.stab(key.as_bytes(), &mut groups);
        let mut found: Vec<u32> = groups.iter().flat_map(|&group| index.watchers(group)).copied().collect();
        found.sort_unstable();
        found
    }

    #[test]
    fn interest_includes_every_watched_key_and_others_only_while_the_watched_ones_do_not_fit() {
        let (mut index, key) = (KeyIndex::default(), |n: usize| format!("k{n}").into_bytes());
        let mut members = Vec::new();
        for n in 0..2 * LISTED_GROUPS_MAX {
            members.push(index.insert(&Keys::One(key(n).into()), n as u32));
            assert!((0..=n).all(|n| index.interest().contains(&key(n))));
            assert_eq!(index.interest().contains(b"other"), n >= LISTED_GROUPS_MAX);
            assert!(index.interest().is_same(&index.interest()));
        }
        while let Some(member) = members.pop() {
            index.remove(member);
            assert!((0..members.len()).all(|n| index.interest().contains(&key(n))));
            assert_eq!(index.interest().contains(&key(members.len())), members.len() > LISTED_GROUPS_MAX);
        }
        assert!(index.interest().is_empty());
        index.insert(&Keys::One(vec![1; LISTED_BYTES_MAX + 1].into()), 0);
        assert!(index.interest().contains(b"other"));
    }

    #[test]
    fn watchers_are_found_by_key_and_by_range() {
        let mut index = KeyIndex::default();
        let keys = |key: &str, end: &str| Keys::new(KeyRange::new(key.as_bytes(), end.as_bytes()));
        let all =
            [keys("b", ""), keys("b", ""), keys("a", "c"), keys("a", "c"), keys("b", "\0"), keys("x", "z")];
        let mut members: Vec<Membership> =
            all.iter().zip(0..).map(|(keys, n)| index.insert(keys, n)).collect();
        let check =
            |index: &KeyIndex, key, expected: &[u32]| assert_eq!(found(index, key), expected, "{key}");
        check(&index, "b", &[0, 1, 2, 3, 4]);
        check(&index, "a", &[2, 3]);
        check(&index, "bb", &[2, 3, 4]);
        check(&index, "c", &[4]);
        check(&index, "y", &[4, 5]);
        check(&index, "", &[]);
        for (watcher, keys) in all.iter().enumerate() {
            assert_eq!(index.keys(members[watcher]), keys);
        }
        for removed in [0u32, 2, 4, 5, 3, 1] {
            if let Some((moved, membership)) = index.remove(members[removed as usize]) {
                members[moved as usize] = membership;
            }
            assert!(!found(&index, "b").contains(&removed) && !found(&index, "y").contains(&removed));
        }
        check(&index, "b", &[]);
        assert_eq!((index.free.len(), index.single_keys.len()), (index.groups.len(), 0));
    }
}
