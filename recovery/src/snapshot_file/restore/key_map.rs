//! A compact hash map from keys to small values, for checking the millions of keys of a snapshot file.
//!
//! All keys share one buffer, because allocating and freeing each of them would take longer than the checks.

use std::hash::BuildHasher;

use foldhash::quality::RandomState;
use hashbrown::HashTable;

/// A map with fewer than 2^32 keys. It iterates in the order of insertion, so no result depends on the random hash.
pub(super) struct KeyMap<V> {
    hasher: RandomState,
    table: HashTable<Slot>,
    /// The offset in `keys` at which each key ends, and its value.
    entries: Vec<(usize, V)>,
    keys: Vec<u8>,
}

/// The position of an entry, and the hash of its key, with which the table can grow without reading the keys.
#[derive(Clone, Copy)]
struct Slot {
    hash: u32,
    position: u32,
}

impl Slot {
    /// Returns the hash twice, because the table uses both the lowest and the highest of 64 bits.
    fn wide_hash(&self) -> u64 {
        u64::from(self.hash) << 32 | u64::from(self.hash)
    }
}

impl<V: Copy> KeyMap<V> {
    pub(super) fn new() -> KeyMap<V> {
        KeyMap {
            hasher: RandomState::default(),
            table: HashTable::new(),
            entries: Vec::new(),
            keys: Vec::new(),
        }
    }

    /// Sets the value of `key`, and returns its previous value.
    pub(super) fn insert(&mut self, key: &[u8], value: V) -> Option<V> {
        let new = self.slot(key, self.entries.len());
        let is_match = |slot: &Slot| slot.hash == new.hash && self.key(slot.position as usize) == key;
        if let Some(found) = self.table.find(new.wide_hash(), is_match) {
            return Some(std::mem::replace(&mut self.entries[found.position as usize].1, value));
        }
        self.table.insert_unique(new.wide_hash(), new, Slot::wide_hash);
        self.keys.extend_from_slice(key);
        self.entries.push((self.keys.len(), value));
        None
    }

    /// Removes the entries for which `keep` returns false, without using more memory.
    pub(super) fn retain(&mut self, keep: impl Fn(&[u8]) -> bool) {
        let mut start = 0;
        let mut kept_bytes = 0;
        self.entries.retain_mut(|(end, _)| {
            let key = start..*end;
            start = *end;
            let is_kept = keep(&self.keys[key.clone()]);
            if is_kept {
                self.keys.copy_within(key.clone(), kept_bytes);
                kept_bytes += key.len();
                *end = kept_bytes;
            }
            is_kept
        });
        self.keys.truncate(kept_bytes);
        self.table.clear();
        for position in 0..self.entries.len() {
            let slot = self.slot(self.key(position), position);
            self.table.insert_unique(slot.wide_hash(), slot, Slot::wide_hash);
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &V)> {
        self.entries.iter().enumerate().map(|(position, (_, value))| (self.key(position), value))
    }

    /// Returns the approximate memory of the entries in bytes, for a table that is half full.
    pub(super) fn bytes(&self) -> usize {
        self.keys.len() + self.entries.len() * (size_of::<(usize, V)>() + 2 * size_of::<Slot>())
    }

    fn slot(&self, key: &[u8], position: usize) -> Slot {
        let position = position.try_into().expect("the map has fewer than 2^32 keys");
        Slot { hash: self.hasher.hash_one(key) as u32, position }
    }

    fn key(&self, position: usize) -> &[u8] {
        let start = position.checked_sub(1).map_or(0, |previous| self.entries[previous].0);
        &self.keys[start..self.entries[position].0]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use storage::disk::pcg::Pcg;

    use super::*;

    #[test]
    fn map_agrees_with_a_tree_across_removals() {
        let mut rng = Pcg::new(1);
        let mut map = KeyMap::new();
        let mut model = BTreeMap::new();
        for value in 0..20_000 {
            let key = rng.below(3000).to_string().into_bytes();
            assert_eq!(map.insert(&key, value), model.insert(key, value));
            if value % 3000 == 0 {
                map.retain(|key| key[0] > b'3');
                model.retain(|key, _| key[0] > b'3');
            }
        }
        assert_eq!(map.iter().map(|(key, value)| (key.to_vec(), *value)).collect::<BTreeMap<_, _>>(), model);
    }
}
