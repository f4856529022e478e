//! Counts the keys of a range at a given revision without scanning the range, when that is cheap.
//!
//! The index provides the count at the current revision in O(log n). The count at an older revision is
//! derived from it by subtracting the keys created since and adding the keys deleted since. Kubernetes needs
//! this for every page of a list after the first, because those pages are read at the revision of the first.
//! If many keys have changed, the count of a page is derived from that of an
//! [earlier page](crate::mvcc::recent_counts) instead.

use std::ops::RangeInclusive;

use storage::pager::page::ReadPages;
use storage::sched::Budget;

use crate::mvcc::CacheMiss;
use crate::mvcc::existence::Existence;
use crate::mvcc::scan::KeyScan;
use crate::mvcc::view::{ReadPoint, View};
use crate::request::{Filter, KeyRange, RangeEnd};
use crate::types::Seq;

/// The number of keys that a scan counts in the time that it takes to look up one record, apart from its bytes.
const KEYS_PER_RECORD: u32 = 4;

/// The progress of counting the keys in a range.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Count {
    /// The final count.
    Known(i64),
    /// The count at a later revision, which is being corrected.
    Correcting {
        count: i64,
        /// The sequence numbers of the changes that have yet to be undone in `count`.
        changes: RangeInclusive<u64>,
        /// The work that the correction may still take before `fallback` would have been cheaper.
        allowance: Budget,
        fallback: Box<Count>,
    },
    /// The count of an earlier page, from which the keys before this range are being subtracted.
    Subtracting(Box<Subtraction>),
    /// The count is not cheap to compute. The caller must count the keys while it scans the range.
    Unknown(Existence),
}

/// The state of [`Count::Subtracting`].
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Subtraction {
    earlier_count: i64,
    /// The scan from the start of the earlier page to that of the range.
    gap: KeyScan,
    existence: Existence,
    /// The number of keys that `gap` has passed.
    gap_count: i64,
}

impl Count {
    /// Starts counting `keys` as of `at`, in the way that promises the least work.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page or a record table is not in memory.
    pub(super) fn new<R: ReadPages>(
        view: &View<'_, R>,
        keys: KeyRange<'_>,
        at: ReadPoint,
    ) -> Result<Count, CacheMiss> {
        if keys.end == RangeEnd::Single {
            // The scan finds one key sooner than the index counts it.
            return Ok(Count::Unknown(Existence::new(at.last, at.last, 1)));
        }
        let count = view.index.count(keys)?;
        if at.revision == view.revision {
            return Ok(Count::Known(count as i64));
        }
        let newest = view.now()?.last;
        // The number of keys that a range has now serves as an estimate of the work of scanning it.
        let mut scanned = count;
        let mut by_scan = Count::Unknown(Existence::new(at.last, newest, count));
        if let Some((start, earlier_count)) = view.history.recent_counts.enclosing(keys, at.last) {
            if *start == *keys.key {
                return Ok(Count::Known(earlier_count));
            }
            let gap = KeyRange::new(&start, keys.key);
            let gap_keys = view.index.count(gap)?;
            if gap_keys <= count {
                scanned = gap_keys;
                by_scan = Count::Subtracting(Box::new(Subtraction {
                    earlier_count,
                    gap: KeyScan::new(gap, at, Filter::default()),
                    existence: Existence::new(at.last, newest, gap_keys),
                    gap_count: 0,
                }));
            }
        }
        if (newest.0 - at.last.0) * u64::from(KEYS_PER_RECORD) > scanned {
            return Ok(by_scan);
        }
        Ok(Count::Correcting {
            count: count as i64,
            changes: at.last.0 + 1..=newest.0,
            allowance: Budget(u32::try_from(scanned).unwrap_or(u32::MAX)),
            fallback: Box::new(by_scan),
        })
    }

    /// Continues until the count is [`Count::Known`] or [`Count::Unknown`]. `keys` must be the range passed to
    /// [`Count::new`]. Returns `false` if the budget ran out first.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if data must be loaded first. The count resumes where it stopped.
    pub(super) fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        keys: KeyRange<'_>,
        budget: &mut Budget,
    ) -> Result<bool, CacheMiss> {
        if !self.correct(view, keys, budget) {
            return Ok(false);
        }
        if let Count::Subtracting(subtraction) = self {
            let Subtraction { earlier_count, gap, existence, gap_count } = &mut **subtraction;
            if !gap.count(view, budget, existence, gap_count)? {
                return Ok(false);
            }
            *self = Count::Known(*earlier_count - *gap_count);
        }
        Ok(true)
    }

    /// Continues the correction, if there is one. Returns `false` if the budget ran out first.
    fn correct<R: ReadPages>(&mut self, view: &View<'_, R>, keys: KeyRange<'_>, budget: &mut Budget) -> bool {
        let Count::Correcting { count, changes, allowance, fallback } = self else { return true };
        while !changes.is_empty() {
            if !budget.spend() {
                return false;
            }
            let seq = Seq(changes.next().expect("the loop condition checked that a change remains"));
            let Some(Ok(record)) = (allowance.0 > 0).then(|| view.history.record(seq)) else {
                // The records are large, or they are cold and might not all fit in the cold record cache.
                *self = Count::clone(fallback);
                return true;
            };
            let record = record.expect("records newer than a readable revision are not reclaimed");
            // Looking up a mapped record verifies all of its bytes.
            budget.charge(record.bytes().len());
            allowance.charge(record.bytes().len());
            allowance.pay(KEYS_PER_RECORD);
            let kv = record.fields();
            if keys.contains(kv.key) {
                // A tombstone means that the key existed before the change, and version 1 means that it did
                // not.
                *count += i64::from(record.is_tombstone()) - i64::from(kv.version == 1);
            }
        }
        *self = Count::Known(*count);
        true
    }

    /// Returns an estimate of the heap memory that the count holds, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        match self {
            Count::Known(_) => 0,
            Count::Correcting { fallback, .. } => fallback.held_bytes(),
            Count::Subtracting(subtraction) => {
                subtraction.gap.held_bytes() + subtraction.existence.held_bytes()
            }
            Count::Unknown(existence) => existence.held_bytes(),
        }
    }

    /// Returns the final count, or `None` if it is not known.
    pub(super) fn known(&self) -> Option<i64> {
        match self {
            Count::Known(count) => Some(*count),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::apply::tests::world::World;
    use crate::mvcc::range::{Progress, RangeTask};
    use crate::mvcc::reclaim::ReclaimBudget;
    use crate::request::{DeleteRange, Put, Range, Write};
    use crate::response::{RangeResponse, Response};
    use crate::types::Revision;

    /// Creates 40 keys at revisions 2 to 41, then overwrites two, adds one, deletes two, and recreates one of
    /// those.
    fn world() -> World {
        let mut world = World::in_memory();
        let mut put = |key: &str| drop(world.run(&Write::Put(Put { key: key.as_bytes(), ..Put::default() })));
        (0..40).for_each(|n| put(&format!("k{n:02}")));
        ["k03", "k04", "k40"].into_iter().for_each(&mut put);
        let delete = |key| Write::DeleteRange(DeleteRange { keys: KeyRange::new(key, b""), prev_kv: false });
        world.run(&delete(b"k05")).unwrap();
        world.run(&delete(b"k06")).unwrap();
        world.run(&Write::Put(Put { key: b"k06", ..Put::default() })).unwrap();
        world
    }

    #[test]
    fn count_at_an_old_revision_is_corrected_incrementally() {
        let world = world();
        let view = world.store.view();
        let count_at = |keys: KeyRange<'_>, at: ReadPoint| {
            let (mut count, mut slices) = (Count::new(&view, keys, at).unwrap(), 1);
            while !count.advance(&view, keys, &mut Budget(3)).unwrap() {
                slices += 1;
            }
            (count.known(), slices)
        };
        let all = KeyRange::new(b"k", b"l");
        let expected = |revision: i64| match revision {
            1..=41 => revision - 1,
            42 | 43 => 40,
            44 => 41,
            45 => 40,
            46 => 39,
            _ => 40,
        };
        for revision in 1..=view.revision.0 {
            let at = view.at(Revision(revision)).unwrap();
            let tail = view.revision.0 - revision;
            let (known, slices) = if tail * i64::from(KEYS_PER_RECORD) <= 40 {
                (Some(expected(revision)), (tail as usize).div_ceil(3).max(1))
            } else {
                (None, 1)
            };
            assert_eq!(count_at(all, at), (known, slices), "at {revision}");
            let none = (revision == view.revision.0).then_some(0);
            assert_eq!(count_at(KeyRange::new(b"x", b"y"), at), (none, 1), "at {revision}");
        }
    }

    #[test]
    fn count_falls_back_to_a_scan_when_later_changes_are_cold_or_large() {
        let mut world = World::new(1, 1000, 0, 0);
        let value = vec![b'v'; 100_000];
        for n in 0..100 {
            let key = format!("k{n:02}");
            world.run(&Write::Put(Put { key: key.as_bytes(), value: &value, ..Put::default() })).unwrap();
        }
        // Without a later deletion, the index alone would show that the newer keys did not exist.
        let delete = DeleteRange { keys: KeyRange::new(b"k99", b""), prev_kv: false };
        world.run(&Write::DeleteRange(delete)).unwrap();
        let all = KeyRange::new(b"k", b"l");
        let view = world.store.view();
        let mut count = Count::new(&view, all, view.at(Revision(78)).unwrap()).unwrap();
        assert!(matches!(count, Count::Correcting { .. }));
        assert_eq!(count.advance(&view, all, &mut Budget(100)), Ok(true));
        assert!(matches!(count, Count::Unknown(_)), "{count:?}");
        let range = Range { revision: 78, count_only: true, ..Range::of(all) };
        assert_eq!(world.range(&range).unwrap().to_string(), "range@102 77");
        assert!(world.history_misses > 0);
    }

    #[test]
    fn work_of_a_page_at_an_old_revision_does_not_depend_on_the_changes_to_the_other_keys() {
        let value = vec![b'v'; 16 << 10];
        for (keys, changed, updates) in [(200, 200, 3), (2000, 2000, 1), (2000, 400, 1)] {
            let mut world = World::in_memory();
            let mut put = |n: i64, value| {
                world
                    .run(&Write::Put(Put { key: format!("k{n:04}").as_bytes(), value, ..Put::default() }))
                    .unwrap();
            };
            (0..keys).for_each(|n| put(n, &[]));
            (0..changed * updates).for_each(|n| put(n % changed, &value));
            let view = world.store.view();
            for (limit, count_only) in [(0, true), (3, false)] {
                let range =
                    Range { revision: keys + 1, limit, count_only, ..Range::of(KeyRange::new(b"k", b"l")) };
                let (mut task, mut budget) =
                    (RangeTask::new(&view, &range).unwrap().unwrap(), Budget(u32::MAX));
                let Ok(Progress::Done(response)) = task.advance(&view, &mut budget) else {
                    panic!("{range:?}")
                };
                let units = i64::from(u32::MAX - budget.0);
                assert!(
                    response.count == keys && units <= 2 * keys + 100,
                    "{units} units for {keys} keys: {range:?}"
                );
            }
        }
    }

    fn name(n: usize) -> Vec<u8> {
        format!("k{n:05}").into_bytes()
    }

    fn put(world: &mut World, key: &[u8], value: &[u8]) {
        world.run(&Write::Put(Put { key, value, ..Put::default() })).unwrap();
    }

    fn delete(world: &mut World, key: &[u8], end: &[u8]) {
        world
            .run(&Write::DeleteRange(DeleteRange { keys: KeyRange::new(key, end), prev_kv: false }))
            .unwrap();
    }

    fn store_hash_parts(world: &mut World) {
        while world.store.reclaim_state().has_parts_to_write(world.store.history()) {
            let mut budget = ReclaimBudget { steps: 1000, bytes: 1 << 30 };
            if let Err(miss) = world.store.reclaim(Revision::NEVER_COMPACTED, &mut budget) {
                world.load(miss);
            }
            world.publish();
        }
    }

    /// Returns the count of the keys from `first` on at `revision`, and the units of work for it and `limit` keys.
    fn read_page(world: &World, revision: usize, first: usize, limit: i64) -> (usize, usize) {
        let (view, key, mut budget) = (world.store.view(), name(first), Budget(u32::MAX));
        let range = Range::of(KeyRange::new(&key, b"l"));
        let range = Range { revision: revision as i64, limit, count_only: limit == 0, ..range };
        let progress = RangeTask::new(&view, &range).unwrap().unwrap().advance(&view, &mut budget);
        let Ok(Progress::Done(response)) = progress else { panic!("{progress:?}") };
        (response.count as usize, (u32::MAX - budget.0) as usize)
    }

    #[test]
    fn work_of_a_list_at_an_old_revision_is_proportional_to_its_keys() {
        const KEYS: usize = 2000;
        for (deleted, written) in [(KEYS, KEYS), (KEYS, 0), (0, KEYS), (0, KEYS / 10)] {
            let mut world = World::in_memory();
            (0..KEYS).for_each(|n| put(&mut world, &name(n), b""));
            delete(&mut world, b"k", &name(deleted));
            (0..written).for_each(|n| put(&mut world, &name(n), b""));
            // A client of three members sends only every third page to this one.
            for stride in [10, 30] {
                let mut units = 0;
                for first in (0..KEYS).step_by(stride) {
                    let (count, page_units) = read_page(&world, KEYS + 1, first, 10);
                    assert_eq!(count, KEYS - first);
                    units += page_units;
                }
                let units_max = KEYS * if deleted + written < KEYS { 10 } else { 50 };
                assert!(units < units_max, "{units} units with {deleted} deleted and {written} written keys");
            }
        }
    }

    #[test]
    fn count_of_recreated_keys_searches_the_history_of_only_a_few() {
        const KEYS: usize = 2000;
        let mut world = World::with_chunks(0, 1 << 20, 0, 1 << 30, 32 << 10);
        (0..KEYS).for_each(|n| put(&mut world, &name(n), b""));
        delete(&mut world, b"k", b"l");
        (0..KEYS).for_each(|n| put(&mut world, &name(n), &[0; 4 << 10]));
        store_hash_parts(&mut world);
        let (count, units) = read_page(&world, KEYS + 1, 0, 0);
        assert!(count == KEYS && units < 5 * KEYS, "{units} units for {count} keys");
    }

    #[test]
    fn keys_that_were_created_after_the_revision_are_passed_without_a_search_of_each() {
        const KEYS: usize = 2000;
        for has_deletion in [false, true] {
            let mut world = World::with_chunks(0, 1 << 20, 0, 1 << 30, 32 << 10);
            (0..2 * KEYS).for_each(|n| put(&mut world, &name(n * 7 % KEYS), &[0; 1 << 10]));
            if has_deletion {
                delete(&mut world, &name(0), b"");
            }
            store_hash_parts(&mut world);
            let limits: &[i64] = if has_deletion { &[0] } else { &[0, 100] };
            for limit in limits {
                let (count, units) = read_page(&world, 11, 0, *limit);
                assert!(
                    count == 10 && units < 6 * KEYS,
                    "{units} units for {count} keys with a limit of {limit}"
                );
            }
        }
    }

    #[test]
    fn counts_at_old_revisions_match_a_model_despite_cache_misses_and_small_budgets() {
        for seed in 0..8 {
            let (evict_one_in, resident_bytes) = if seed % 2 == 0 { (0, 1 << 30) } else { (3, 0) };
            let mut world = World::with_chunks(seed, 100, evict_one_in, resident_bytes, 4096);
            let (mut live, mut past) = (BTreeSet::new(), Vec::new());
            for round in 0..4 {
                for n in (0..150).map(|n| n * 7 % 150) {
                    if world.random.below(5) > 0 {
                        put(&mut world, &name(n), b"value");
                        live.insert(n);
                    }
                }
                past.push((world.store.view().revision.0, live.clone()));
                let (first, end) = (world.random.below(40), 110 + world.random.below(40));
                delete(&mut world, &name(first), &name(end));
                live.retain(|n| !(first..end).contains(n));
                past.push((world.store.view().revision.0, live.clone()));
                if round < seed / 2 {
                    store_hash_parts(&mut world);
                }
                (0..150).step_by(2).for_each(|n| put(&mut world, &name(n), b""));
                live.extend((0..150).step_by(2));
            }
            for page in 0..200 {
                let (revision, live) = &past[world.random.below(past.len())];
                let first = if page < 20 { 0 } else { world.random.below(160) };
                let (end, limit) = (140 + 10 * world.random.below(2), world.random.below(5) as i64);
                let bounds = (name(first), name(end));
                let range = Range::of(KeyRange::new(&bounds.0, &bounds.1));
                let range = Range { revision: *revision, limit, count_only: limit == 0, ..range };
                let mut read = world.begin_range(&range).unwrap();
                let response = std::iter::repeat_with(|| world.read_slice(&mut read)).flatten().next();
                let Some(Ok(Response::Range(RangeResponse { count, .. }))) = response else {
                    panic!("{range:?}")
                };
                let expected = live.iter().filter(|n| (first..end).contains(n)).count();
                assert_eq!(count as usize, expected, "seed {seed}: {range:?}");
            }
        }
    }
}
