//! Remembers how far the searches for old versions have got, so that they continue after a cache miss.
//!
//! A search follows the version chain of a key from its newest record. After a cache miss the caller repeats
//! its read, and the search starts at the newest record again. The records that it passed earlier may have
//! been evicted by then, and without a bookmark a chain that is larger than the cache would never be
//! finished.
//!
//! A bookmark belongs to a key and a point in the history. It does not depend on the key's newest record, so
//! it stays valid while the key is written. The links of a record never change, so a bookmark affects only
//! the number of steps, and never the result.
//!
//! A watcher of one key needs its versions from the oldest to the newest, against the direction of the chain. Its
//! searches therefore remember every version that they pass, in [`KnownVersions`], and start from the nearest one.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::hash::BuildHasher;

use foldhash::HashMap;
use foldhash::fast::FixedState;
use sha2::{Digest, Sha256};

use crate::types::Seq;

/// The number of bookmarks in one generation. A bookmark is kept until at least this many other searches have
/// saved one, which is far more than can happen while a search waits for one record.
const GENERATION_LEN: usize = 16 * 1024;

/// The maximum number of [`KnownVersions`] of all keys. Each takes about 30 bytes.
const KNOWN_VERSIONS_MAX: usize = if cfg!(test) { 256 } else { 16 * 1024 };

/// The SHA-256 digest of a key, which stands in for a key that may be long.
type KeyDigest = [u8; 32];

/// Identifies the search for the version of a key that was current when a record was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct SearchId(KeyDigest, Seq);

impl SearchId {
    /// Identifies the search for the version of `key` at the record `last`.
    pub(super) fn new(key: &[u8], last: Seq) -> SearchId {
        SearchId(Sha256::digest(key).into(), last)
    }
}

/// A bounded table of the oldest record that each recent search has reached.
#[derive(Debug, Default)]
pub(super) struct Bookmarks {
    /// The current generation, followed by the previous one.
    generations: RefCell<[HashMap<SearchId, Seq>; 2]>,
    known_versions: RefCell<BTreeSet<(u64, Seq)>>,
}

impl Bookmarks {
    /// Returns the record at which `search` last stopped.
    pub(super) fn get(&self, search: SearchId) -> Option<Seq> {
        self.generations.borrow().iter().find_map(|generation| generation.get(&search).copied())
    }

    /// Records that `search` has reached record `at`. A full generation replaces the previous one.
    pub(super) fn save(&self, search: SearchId, at: Seq) {
        let [current, previous] = &mut *self.generations.borrow_mut();
        if current.len() >= GENERATION_LEN {
            *previous = std::mem::take(current);
        }
        current.insert(search, at);
    }

    /// Returns the known versions of `key`.
    pub(super) fn known_versions(&self, key: &[u8]) -> KnownVersions<'_> {
        KnownVersions { all: &self.known_versions, key: FixedState::default().hash_one(key) }
    }
}

/// Some of the records in the version chain of one key. They may have been reclaimed since they were added, and may
/// belong to another key with the same hash.
#[derive(Debug)]
pub struct KnownVersions<'a> {
    all: &'a RefCell<BTreeSet<(u64, Seq)>>,
    key: u64,
}

impl KnownVersions<'_> {
    /// Returns the oldest known record from `first` on.
    pub fn first_from(&self, first: Seq) -> Option<Seq> {
        self.all
            .borrow()
            .range((self.key, first)..)
            .next()
            .filter(|(key, _)| *key == self.key)
            .map(|(_, seq)| *seq)
    }

    /// Adds the record `seq`. If there are too many, every second one is dropped first, so that those which remain are
    /// still spread over their chains.
    pub fn insert(&self, seq: Seq) {
        let all = &mut *self.all.borrow_mut();
        if all.len() >= KNOWN_VERSIONS_MAX {
            *all = all.iter().copied().step_by(2).collect();
        }
        all.insert((self.key, seq));
    }

    /// Removes the record `seq`.
    pub fn remove(&self, seq: Seq) {
        self.all.borrow_mut().remove(&(self.key, seq));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_bounded_and_keeps_the_most_recent_generation() {
        let (bookmarks, len) = (Bookmarks::default(), GENERATION_LEN as u64);
        let search = |n| SearchId([0; 32], Seq(n));
        (0..=2 * len).for_each(|n| bookmarks.save(search(n), Seq(n + 1)));
        assert!((0..len).all(|n| bookmarks.get(search(n)).is_none()));
        assert!((len..=2 * len).all(|n| bookmarks.get(search(n)) == Some(Seq(n + 1))));
    }
}
