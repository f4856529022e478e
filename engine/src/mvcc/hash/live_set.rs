//! The set of records that are the newest version of their key at a given revision.
//!
//! A compaction at that revision would keep exactly these records, apart from tombstones. A sequential
//! pass over the history must know, for each old record, whether a newer version of its key exists. Looking
//! up each record's key would read index pages in random order, so the set is built beforehand with one scan
//! that reads each index page once.
//!
//! The index does not show which version a key had if it has changed since. Those versions are the predecessors of
//! later records, which the [hash parts](crate::mvcc::hash::parts) name. Following the chain of each such key instead
//! would take a disk read per key, and a hash could then never catch up with the writes.
//!
//! The set is a sparse bitmap of sequence numbers. It takes about two bits per record where its members are
//! dense, and at most about 60 bytes per key where they are not.

use std::collections::BTreeMap;

use storage::pager::page::ReadPages;
use storage::sched::Budget;

use crate::mvcc::CacheMiss;
use crate::mvcc::hash::parts::{self, Predecessor};
use crate::mvcc::view::{ReadPoint, View};
use crate::request::KeyRange;
use crate::types::Seq;

/// The set of each key's newest record at one revision, built incrementally from a scan of the index.
#[derive(Debug)]
pub(super) struct LiveSet {
    at: ReadPoint,
    /// The highest sequence number that will be queried. Later records are not stored.
    bound: Seq,
    /// The last key scanned so far.
    after: Option<Vec<u8>>,
    /// Once all keys have been scanned, the first and the last of the later records that are still to be examined.
    later: Option<(Seq, Seq)>,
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
    pub(super) fn new(at: ReadPoint, bound: Seq) -> LiveSet {
        let complete = bound == Seq(0);
        LiveSet { at, bound, after: None, later: None, complete, any_live: false, blocks: BTreeMap::new() }
    }

    /// Continues building the set until the budget is used up. Returns `true` when the set is complete.
    ///
    /// Each key costs one step of the budget, and so does each record after the set's point.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page or a chunk must be loaded first. No progress is lost.
    pub(super) fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<bool, CacheMiss> {
        if !self.complete && self.later.is_none() && self.add_unchanged_keys(view, budget)? {
            self.later = Some((Seq(self.at.last.0 + 1), view.now()?.last));
        }
        if let Some((mut next, last)) = self.later {
            let add = |_, prev: Predecessor| self.add(prev.seq, prev.is_live);
            let result = parts::visit_predecessors(view, &mut next, last, budget, add);
            self.complete = next > last;
            self.later = (!self.complete).then_some((next, last));
            result?;
        }
        Ok(self.complete)
    }

    /// Continues the scan of the index. Returns `true` when it has ended.
    fn add_unchanged_keys<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<bool, CacheMiss> {
        let all = KeyRange::new(b"\0", b"\0");
        let mut scan = match &self.after {
            None => view.index.scan(all),
            Some(last) => view.index.scan_after(all, last),
        };
        while let Some((key, entry)) = scan.next()? {
            if !budget.spend() {
                return Ok(false);
            }
            self.add(entry.seq, entry.is_live());
            let after = self.after.get_or_insert_default();
            after.clear();
            after.extend_from_slice(key);
        }
        Ok(true)
    }

    /// Adds a record that is the newest of its key or has a successor after the set's point, unless it is after
    /// that point itself.
    fn add(&mut self, seq: Seq, is_live: bool) {
        if seq <= self.at.last {
            self.any_live |= is_live;
            if seq <= self.bound {
                self.blocks.entry(seq.0 / BLOCK_RECORDS).or_default()[word_of(seq)] |= bit_of(seq);
            }
        }
    }

    /// Returns whether record `seq` is in the set. The set must be complete, and `seq` must not exceed the
    /// bound.
    pub(super) fn contains(&self, seq: Seq) -> bool {
        debug_assert!(
            self.complete && seq <= self.bound,
            "the set is incomplete, or record {seq} is beyond its bound {:?}",
            self.bound
        );
        self.blocks.get(&(seq.0 / BLOCK_RECORDS)).is_some_and(|block| block[word_of(seq)] & bit_of(seq) != 0)
    }

    /// Returns the first record in the set that is not before `from`, if there is one.
    pub(super) fn first_from(&self, from: Seq) -> Option<Seq> {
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
    pub(super) fn held_bytes(&self) -> usize {
        2 * self.blocks.len() * size_of::<(u64, Block)>() + self.after.as_ref().map_or(0, Vec::capacity)
    }

    /// Returns the point in the history that the set describes.
    pub(super) fn at(&self) -> ReadPoint {
        self.at
    }

    /// Returns whether any key existed at that point. The set must be complete and have a nonzero bound.
    pub(super) fn any_live(&self) -> bool {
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
        assert!(!live_set.advance(&world.store.view(), &mut Budget(100)).unwrap());
        (0..500).for_each(|n| put(&mut world, n));
        let keys = KeyRange::new(b"\0", b"\0");
        world.run(&Write::DeleteRange(DeleteRange { keys, prev_kv: false })).unwrap();
        assert!(live_set.advance(&world.store.view(), &mut Budget(4000)).unwrap());
        assert!(live_set.any_live());
        for seq in 1..=950 {
            assert_eq!(live_set.contains(Seq(seq)), seq > 700, "record {seq}");
            assert_eq!(live_set.first_from(Seq(seq)), Some(Seq(seq.max(701))));
        }
        assert_eq!(live_set.first_from(Seq(951)), None);
    }
}
