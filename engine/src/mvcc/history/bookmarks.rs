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

use std::cell::RefCell;

use foldhash::HashMap;
use sha2::{Digest, Sha256};

use crate::types::Seq;

/// The number of bookmarks in one generation. A bookmark is kept until at least this many other searches have
/// saved one, which is far more than can happen while a search waits for one record.
const GENERATION_LEN: usize = 16 * 1024;

/// The version of a key that a search looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Target {
    /// The version that was current when this record was written.
    CurrentAt(Seq),
    /// The oldest version whose sequence number is at least this one.
    FirstFrom(Seq),
}

/// Identifies a search by the digest of its key, which may be long, and by its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct SearchId([u8; 32], Target);

impl SearchId {
    /// Identifies the search for the `target` version of `key`.
    pub(super) fn new(key: &[u8], target: Target) -> SearchId {
        SearchId(Sha256::digest(key).into(), target)
    }
}

/// A bounded table of the oldest record that each recent search has reached.
#[derive(Debug, Default)]
pub(super) struct Bookmarks {
    /// The current generation, followed by the previous one.
    generations: RefCell<[HashMap<SearchId, Seq>; 2]>,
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_bounded_and_keeps_the_most_recent_generation() {
        let (bookmarks, len) = (Bookmarks::default(), GENERATION_LEN as u64);
        let search = |n| SearchId([0; 32], Target::CurrentAt(Seq(n)));
        (0..=2 * len).for_each(|n| bookmarks.save(search(n), Seq(n + 1)));
        assert!((0..len).all(|n| bookmarks.get(search(n)).is_none()));
        assert!((len..=2 * len).all(|n| bookmarks.get(search(n)) == Some(Seq(n + 1))));
    }
}
