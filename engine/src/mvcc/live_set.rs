//! The set of records that are the newest version of their key at a given revision.
//!
//! A compaction at that revision would keep exactly these records, apart from tombstones. A sequential
//! pass over the history must know, for each old record, whether a newer version of its key exists. Looking
//! up each record's key would read index pages in random order, so the set is built beforehand with one scan
//! that reads each index page once.
//!
//! The set is a sparse bitmap of sequence numbers. It takes about two bits per record where its members are
//! dense, and at most about 60 bytes per key where they are not.

use std::collections::BTreeMap;

use crate::mvcc::CacheMiss;
use crate::mvcc::view::{ReadPoint, View};
use crate::pager::page::ReadPages;
use crate::request::KeyRange;
use crate::sched::Budget;
use crate::types::Seq;

/// The set of each key's newest record at one revision, built incrementally from a scan of the index.
#[derive(Debug)]
pub struct LiveSet {
    at: ReadPoint,
    /// The highest sequence number that will be queried. Later records are not stored.
    bound: Seq,
    /// The last key scanned so far.
    after: Option<Vec<u8>>,
    complete: bool,
    any_live: bool,
    blocks: BTreeMap<u64, Block>,
}

/// One bit for each of `BLOCK_RECORDS` consecutive sequence numbers.
type Block = [u64; 4];

const BLOCK_RECORDS: u64 = 4 * 64;
const _: () = assert!(size_of::<Block>() as u64 * 8 == BLOCK_RECORDS);

impl LiveSet {
    /// Starts building the set of each key's newest record as of `at`, including tombstones. Records after
    /// `bound` are left out.
    pub fn new(at: ReadPoint, bound: Seq) -> LiveSet {
        let complete = bound == Seq(0);
        LiveSet { at, bound, after: None, complete, any_live: false, blocks: BTreeMap::new() }
    }

    /// Continues building the set until the budget is used up. Returns `true` when the set is complete.
    ///
    /// Each key costs one step of the budget, and `old_version_steps` more if it has a newer version.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page or a record must be loaded first. The scan resumes at the
    /// same key.
    pub fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
        old_version_steps: u32,
    ) -> Result<bool, CacheMiss> {
        if self.complete {
            return Ok(true);
        }
        let all = KeyRange::new(b"\0", b"\0");
        let mut scan = match &self.after {
            None => view.index.scan(all),
            Some(last) => view.index.scan_after(all, last),
        };
        loop {
            let Some((key, entry)) = scan.next()? else {
                self.complete = true;
                return Ok(true);
            };
            if !budget.spend() {
                return Ok(false);
            }
            if entry.seq > self.at.last {
                budget.pay(old_version_steps);
            }
            if let Some(seq) = view.history.seq_at(key, entry.seq, self.at.last)? {
                // Once one live key has been found, no further records need to be read for `any_live`.
                if !self.any_live {
                    self.any_live = match seq == entry.seq {
                        true => entry.is_live(),
                        false => view.history.record(seq)?.is_some_and(|record| !record.is_tombstone()),
                    };
                }
                if seq <= self.bound {
                    self.blocks.entry(seq.0 / BLOCK_RECORDS).or_default()[word_of(seq)] |= bit_of(seq);
                }
            }
            let after = self.after.get_or_insert_default();
            after.clear();
            after.extend_from_slice(key);
        }
    }

    /// Returns whether record `seq` is in the set. The set must be complete, and `seq` must not exceed the
    /// bound.
    pub fn contains(&self, seq: Seq) -> bool {
        debug_assert!(
            self.complete && seq <= self.bound,
            "the set is incomplete, or record {seq} is beyond its bound {:?}",
            self.bound
        );
        self.blocks.get(&(seq.0 / BLOCK_RECORDS)).is_some_and(|block| block[word_of(seq)] & bit_of(seq) != 0)
    }

    /// Returns the first record in the set that is not before `from`, if there is one.
    pub fn first_from(&self, from: Seq) -> Option<Seq> {
        let words = self
            .blocks
            .range(from.0 / BLOCK_RECORDS..)
            .flat_map(|(block, words)| (block * BLOCK_RECORDS..).step_by(64).zip(words));
        let mut remaining = words.filter(|(first, _)| first + 64 > from.0);
        remaining.find_map(|(first, word)| {
            let word = word & u64::MAX << from.0.saturating_sub(first);
            (word != 0).then(|| Seq(first + u64::from(word.trailing_zeros())))
        })
    }

    /// Returns an estimate of the heap memory that the set holds, in bytes. The nodes of the map are half full.
    pub fn held_bytes(&self) -> usize {
        2 * self.blocks.len() * size_of::<(u64, Block)>() + self.after.as_ref().map_or(0, Vec::capacity)
    }

    /// Returns the point in the history that the set describes.
    pub fn at(&self) -> ReadPoint {
        self.at
    }

    /// Returns whether any key existed at that point. The set must be complete and have a nonzero bound.
    pub fn any_live(&self) -> bool {
        self.any_live
    }
}

fn word_of(seq: Seq) -> usize {
    (seq.0 % BLOCK_RECORDS / 64) as usize
}

fn bit_of(seq: Seq) -> u64 {
    1 << (seq.0 % 64)
}

// The tests of `rows` and `hash` cover the contents of the set in more detail.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::tests::world::World;
    use crate::request::{DeleteRange, Put, Write};

    #[test]
    fn live_set_is_unaffected_by_writes_while_it_is_built() {
        let mut world = World::in_memory();
        let put = |world: &mut World, n: u64| {
            let key = format!("key{:03}", n % 300).into_bytes();
            world.run(&Write::Put(Put { key: &key, ..Put::default() })).unwrap();
        };
        (0..1000).for_each(|n| put(&mut world, n));
        let now = world.store.view().now().unwrap();
        let mut live_set = LiveSet::new(now, Seq(950));
        assert!(!live_set.advance(&world.store.view(), &mut Budget(100), 16).unwrap());
        (0..500).for_each(|n| put(&mut world, n));
        let keys = KeyRange::new(b"\0", b"\0");
        world.run(&Write::DeleteRange(DeleteRange { keys, prev_kv: false })).unwrap();
        // The 200 remaining keys have all changed.
        let mut budget = Budget(4000);
        assert!(live_set.advance(&world.store.view(), &mut budget, 16).unwrap());
        assert_eq!(4000 - budget.0, 200 * 17);
        assert!(live_set.any_live());
        for seq in 1..=950 {
            assert_eq!(live_set.contains(Seq(seq)), seq > 700, "record {seq}");
            assert_eq!(live_set.first_from(Seq(seq)), Some(Seq(seq.max(701))));
        }
        assert_eq!(live_set.first_from(Seq(951)), None);
    }
}
