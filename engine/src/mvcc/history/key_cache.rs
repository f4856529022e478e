//! Caches the keys of the chunks that many searches pass, so that range watchers share the work of catching up.
//!
//! When clients reconnect, hundreds of watchers resume at about the same revision, and each needs only a few of
//! the records since then. With the sorted keys of a chunk, a watcher finds its records by binary search, and
//! does not read the chunk at all if it has none there.
//!
//! The key of a record never changes, so an entry needs no update when reclaim drops records from its chunk.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::collections::VecDeque;
use std::ops::Range;

use foldhash::HashMap;
use storage::sched::Budget;

use super::Records;
use crate::types::Seq;

/// The number of passes over a chunk at which its keys are cached. Sorting them costs several passes, and a
/// watcher that is alone makes at most three: to find its events, to measure them and to send them.
const PASSES_BEFORE_CACHING: u32 = 4;

/// Maximum size of the cache of one thread, in bytes.
const BYTES_MAX: usize = 4 << 20;

/// The memory that an entry takes without its keys, in bytes.
const ENTRY_BYTES: usize = 2 * size_of::<(Range<Seq>, Entry)>();

/// The budget for a search in cached keys, and for adding one key to them.
const SEARCH_UNITS: u32 = 4;

/// A bounded cache of the keys of finished chunks. The chunk that was first seen is evicted first.
#[derive(Debug, Default)]
pub(super) struct KeyCache(RefCell<Entries>);

#[derive(Debug, Default)]
struct Entries {
    /// The entries by the records that their chunks cover.
    by_chunk: HashMap<Range<Seq>, Entry>,
    order: VecDeque<Range<Seq>>,
    bytes: usize,
}

#[derive(Debug, Default)]
struct Entry {
    /// The number of searches that have entered the chunk at its beginning.
    passes: u32,
    keys: Option<ChunkKeys>,
}

/// The keys of the records of one chunk.
#[derive(Debug)]
struct ChunkKeys {
    /// The concatenated keys, in ascending order.
    bytes: Vec<u8>,
    /// The place of each key in `bytes`.
    sorted: Vec<Range<u32>>,
    /// Each record, in ascending order, with the position of its key in `sorted`.
    records: Vec<(Seq, usize)>,
}

impl Records {
    /// Returns a sequence number such that no record from `from` up to it has a key in a range. `compare` says
    /// whether a key is before that range, in it, or after it.
    ///
    /// The result is `from` unless the keys of its chunk are cached, and is at most the end of that chunk.
    pub fn skip_other_keys(
        &self,
        from: Seq,
        compare: impl Fn(&[u8]) -> Ordering,
        budget: &mut Budget,
    ) -> Seq {
        let Some(slot) = self.finished.from_seq(from).first() else { return from };
        let chunk = slot.info.first_seq..Seq(slot.info.last_seq.0 + 1);
        let entries = &mut *self.key_cache.0.borrow_mut();
        if from <= chunk.start {
            entries.count_pass(&chunk, || ChunkKeys::read(self, chunk.start, budget));
        }
        let Some(Entry { keys: Some(keys), .. }) = entries.by_chunk.get(&chunk) else { return from };
        let found = keys.first_in_range(from, compare).unwrap_or(chunk.end);
        if found > from {
            budget.pay(SEARCH_UNITS);
        }
        found
    }
}

impl Entries {
    /// Counts a pass over `chunk`, and caches its keys from `read` if there have been enough.
    fn count_pass(&mut self, chunk: &Range<Seq>, read: impl FnOnce() -> Option<ChunkKeys>) {
        let entry = self.by_chunk.entry(chunk.clone()).or_insert_with(|| {
            self.order.push_back(chunk.clone());
            self.bytes += ENTRY_BYTES;
            Entry::default()
        });
        entry.passes = entry.passes.saturating_add(1);
        if entry.keys.is_none() && entry.passes >= PASSES_BEFORE_CACHING {
            entry.keys = read();
            self.bytes += entry.key_bytes();
        }
        while self.bytes > BYTES_MAX {
            let oldest = self.order.pop_front().and_then(|oldest| self.by_chunk.remove(&oldest));
            self.bytes -= ENTRY_BYTES + oldest.expect("the counted bytes belong to an entry").key_bytes();
        }
    }
}

impl Entry {
    fn key_bytes(&self) -> usize {
        self.keys.as_ref().map_or(0, |keys| {
            keys.bytes.len() + size_of_val(&keys.sorted[..]) + size_of_val(&keys.records[..])
        })
    }
}

impl ChunkKeys {
    /// Reads the keys of the chunk that starts at `first`. Returns `None` if it is not in memory.
    fn read(history: &Records, first: Seq, budget: &mut Budget) -> Option<ChunkKeys> {
        let (mut keys, mut records) = (Vec::new(), Vec::new());
        for record in history.run(first).ok()?? {
            let record = record.ok()?;
            budget.pay(SEARCH_UNITS);
            budget.charge(record.bytes().len());
            keys.push((record.key(), records.len()));
            records.push((record.seq(), 0));
        }
        keys.sort_unstable();
        let mut bytes = Vec::with_capacity(keys.iter().map(|(key, _)| key.len()).sum());
        let mut sorted = Vec::with_capacity(keys.len());
        for (key, record) in keys {
            records[record].1 = sorted.len();
            sorted.push(bytes.len() as u32..(bytes.len() + key.len()) as u32);
            bytes.extend_from_slice(key);
        }
        records.shrink_to_fit();
        Some(ChunkKeys { bytes, sorted, records })
    }

    /// Returns the first record from `from` on whose key is in the range.
    fn first_in_range(&self, from: Seq, compare: impl Fn(&[u8]) -> Ordering) -> Option<Seq> {
        let compare = |key: &Range<u32>| compare(&self.bytes[key.start as usize..key.end as usize]);
        let start = self.sorted.partition_point(|key| compare(key).is_lt());
        if compare(self.sorted.get(start)?).is_gt() {
            return None;
        }
        let matching = start..self.sorted.partition_point(|key| compare(key).is_le());
        let later = &self.records[self.records.partition_point(|(seq, _)| *seq < from)..];
        later.iter().find(|(_, position)| matching.contains(position)).map(|(seq, _)| *seq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::tests::world::World;
    use crate::request::{Put, Write};

    #[test]
    fn search_skips_exactly_the_other_keys_once_a_chunk_has_been_passed_often() {
        let mut world = World::with_chunks(1, 100, 0, 1 << 30, 4096);
        let keys: Vec<[u8; 1]> = (0..300).map(|_| [1 + world.random.below(40) as u8]).collect();
        for key in &keys {
            world.run(&Write::Put(Put { key, ..Put::default() })).unwrap();
        }
        let history = world.store.history().records();
        let skip = |from: u64, range: Range<u8>| {
            let compare = |key: &[u8]| key[0].cmp(&key[0].clamp(range.start, range.end - 1));
            history.skip_other_keys(Seq(from), compare, &mut Budget(1000)).0
        };
        assert!(history.chunks().count() > 3);
        for info in history.chunks() {
            let (first, end) = (info.first_seq.0, info.last_seq.0 + 1);
            (1..PASSES_BEFORE_CACHING).for_each(|_| assert_eq!(skip(first, 50..60), first));
            for range in [50..60, 0..1, 7..8, 10..20, 0..255] {
                for from in first..end {
                    let expected = (from..end).find(|seq| range.contains(&keys[*seq as usize - 1][0]));
                    assert_eq!(skip(from, range.clone()), expected.unwrap_or(end), "{range:?} from {from}");
                }
            }
        }
    }

    #[test]
    fn size_of_the_cache_is_bounded() {
        let mut entries = Entries::default();
        for first in (0..100).flat_map(|first| [first; PASSES_BEFORE_CACHING as usize]) {
            let keys = ChunkKeys { bytes: vec![0; BYTES_MAX / 10], sorted: Vec::new(), records: Vec::new() };
            entries.count_pass(&(Seq(first)..Seq(first + 1)), || Some(keys));
        }
        assert_eq!((entries.by_chunk.len(), entries.order.len()), (9, 9));
    }
}
