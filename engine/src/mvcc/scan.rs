//! An incremental scan of a key range at a fixed revision.
//!
//! A scan stops when its [`Budget`] is used up or when it has a cache miss. It remembers only the last key
//! that it visited, so it can resume on any later version of the store and still see the same revision.

use storage::pager::page::ReadPages;

use crate::mvcc::CacheMiss;
use crate::mvcc::existence::Existence;
use crate::mvcc::history::SEARCHES_MAX;
use crate::mvcc::index::EntryScan;
use crate::mvcc::index::entry::{EntryStart, KeyEntry};
use crate::mvcc::view::{KeyVersion, ReadPoint, View};
use crate::request::{Filter, KeyRange};
use crate::types::Revision;
pub(crate) use storage::sched::Budget;

/// An owned copy of a key range, because a scan outlives the buffer of its request.
#[derive(Clone, Debug, PartialEq, Eq)]
struct OwnedKeys {
    key: Vec<u8>,
    range_end: Vec<u8>,
}

impl OwnedKeys {
    fn new(keys: KeyRange<'_>) -> OwnedKeys {
        OwnedKeys { key: keys.key.to_vec(), range_end: keys.range_end().to_vec() }
    }

    fn as_range(&self) -> KeyRange<'_> {
        KeyRange::new(&self.key, &self.range_end)
    }
}

/// The keys that a scan has passed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RangeSize {
    /// The number of keys that existed, regardless of the filter and the limit.
    pub existing: i64,
    /// The number of those that have passed the filter and were fetched.
    pub kept: u64,
    /// The encoded size of the pairs to return, in bytes; see [`KvList::encoded_len`](super::results::KvList::encoded_len).
    pub encoded_len: u64,
}

/// A resumable scan of the keys that exist in a range at one revision, in key order.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyScan {
    keys: OwnedKeys,
    at: ReadPoint,
    filter: Filter,
    /// The last key visited. The scan resumes after it.
    after: Option<Vec<u8>>,
}

impl KeyScan {
    /// Creates a scan of `keys` as of `at`. `KeyScan::advance` reports for each version whether it passes
    /// `filter`.
    pub fn new(keys: KeyRange<'_>, at: ReadPoint, filter: Filter) -> KeyScan {
        KeyScan { keys: OwnedKeys::new(keys), at, filter, after: None }
    }

    /// Returns a copy of this scan that starts at the beginning of the range.
    pub fn rewound(&self) -> KeyScan {
        KeyScan { keys: self.keys.clone(), at: self.at, filter: self.filter, after: None }
    }

    /// Returns the revision that the scan reads.
    pub fn revision(&self) -> Revision {
        self.at.revision
    }

    /// Returns the point in the history that the scan reads.
    pub(super) fn read_point(&self) -> ReadPoint {
        self.at
    }

    /// Returns the range that the scan covers.
    pub fn keys(&self) -> KeyRange<'_> {
        self.keys.as_range()
    }

    /// Returns the memory that the scan holds, in bytes.
    pub fn held_bytes(&self) -> usize {
        let after = self.after.as_ref().map_or(0, Vec::capacity);
        size_of::<KeyScan>() + self.keys.key.capacity() + self.keys.range_end.capacity() + after
    }

    /// Calls `each` for the next existing keys.
    ///
    /// `each` receives the key, its version, whether that passes the filter, and the budget, to which it should
    /// charge any work of its own. It returns whether to continue. This method returns `true` if the range
    /// has ended or `each` returned `false`, and `false` if the budget ran out.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] from the store or from `each`. The next call visits the same key again.
    pub(crate) fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
        mut each: impl FnMut(&[u8], KeyVersion, bool, &mut Budget) -> Result<bool, CacheMiss>,
    ) -> Result<bool, CacheMiss> {
        let mut scan = self.entries(view)?;
        loop {
            let Some((key, entry)) = scan.next()? else { return Ok(true) };
            if !budget.spend() {
                return Ok(false);
            }
            budget.charge(key.len());
            let found = find_version(view, key, &entry, self.at, budget)?;
            let should_continue = match found {
                None => true,
                Some(found) => {
                    each(key, found, self.filter.matches(found.modified.0, found.created.0), budget)?
                }
            };
            self.move_past(key);
            if !should_continue {
                return Ok(true);
            }
            prefetch_versions(view, &mut scan, &entry, self.at);
            if found.is_none() {
                // One unit is left for the next key, because the scan can only resume after that.
                scan.skip_some(|next| {
                    view.existed_at(next, self.at) == Some(false) && budget.0 > 1 && budget.spend()
                });
            }
        }
    }

    /// Adds the next existing keys to `count`, whether they pass the filter or not. Returns `true` if the range has ended,
    /// and `false` if the budget ran out.
    ///
    /// Unlike `KeyScan::advance`, this reads the history only for keys that were created at the scan's revision or later,
    /// and only if `existence` does not know them.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] from the store. The next call visits the same key again.
    pub(super) fn count<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
        existence: &mut Existence,
        count: &mut i64,
    ) -> Result<bool, CacheMiss> {
        let (at, mut scan) = (self.at, self.entries(view)?);
        let existed = |entry: EntryStart, existence: &Existence| {
            view.existed_at(entry, at).or_else(|| existence.of(entry.seq))
        };
        while budget.spend() {
            // The skipped keys are added together with the next one, because the scan can only resume after that.
            let mut skipped = 0;
            scan.skip_some(|entry| {
                existed(entry, existence)
                    .filter(|_| budget.spend())
                    .inspect(|existed| skipped += i64::from(*existed))
                    .is_some()
            });
            let Some((key, entry)) = scan.next()? else {
                *count += skipped;
                return Ok(true);
            };
            budget.charge(key.len());
            let known = existed(entry.start(), existence);
            let is_found = known.is_none() && find_version(view, key, &entry, at, budget)?.is_some();
            *count += skipped + i64::from(known.unwrap_or(is_found));
            self.move_past(key);
            if known.is_none() {
                existence.on_search(view, budget)?;
            }
        }
        Ok(false)
    }

    /// Adds the rest of the range to `size`, which is that of a keys-only response if `keys_only` is set. Returns `true` if
    /// the range has ended, and `false` if the budget ran out.
    ///
    /// Unlike `KeyScan::advance`, this assembles only a few of the keys, and so does not read the overflow pages of long ones.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] from the store. The next call visits the same key again.
    pub(super) fn measure<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
        keys_only: bool,
        size: &mut RangeSize,
    ) -> Result<bool, CacheMiss> {
        let (at, filter, mut scan) = (self.at, self.filter, self.entries(view)?);
        let add = |size: &mut RangeSize, key_len, found: KeyVersion| {
            size.existing += 1;
            if filter.matches(found.modified.0, found.created.0) {
                size.kept += 1;
                size.encoded_len += found.listed_len(key_len, keys_only);
            }
        };
        while budget.spend() {
            // The skipped keys are added together with the next one, because the scan can only resume after that.
            let mut with_next = *size;
            scan.skip_some_measured(|key_len, entry| {
                let is_skipped = entry.seq <= at.last && budget.spend();
                if is_skipped && entry.is_live() {
                    add(&mut with_next, key_len, KeyVersion::of_entry(entry));
                }
                is_skipped
            });
            let Some((key, entry)) = scan.next()? else {
                *size = with_next;
                return Ok(true);
            };
            budget.charge(key.len());
            if let Some(found) = find_version(view, key, &entry, at, budget)? {
                add(&mut with_next, key.len(), found);
            }
            *size = with_next;
            self.move_past(key);
            prefetch_versions(view, &mut scan, &entry, at);
        }
        Ok(false)
    }

    /// Returns the index entries of the keys that have not been visited. At the newest revision, it leaves out tombstones.
    fn entries<'a, R: ReadPages>(&self, view: &View<'a, R>) -> Result<EntryScan<'a, R>, CacheMiss> {
        let mut scan = match &self.after {
            None => view.index.scan(self.keys()),
            Some(last) => view.index.scan_after(self.keys(), last),
        };
        if view.revision == self.at.revision && view.now()? == self.at {
            scan.skip_tombstones();
        }
        Ok(scan)
    }

    fn move_past(&mut self, key: &[u8]) {
        let last = self.after.get_or_insert_default();
        last.clear();
        last.extend_from_slice(key);
    }
}

/// Calls [`View::version_at`], and charges `budget` if that searches the history.
#[inline]
fn find_version<R: ReadPages>(
    view: &View<'_, R>,
    key: &[u8],
    newest: &KeyEntry,
    at: ReadPoint,
    budget: &mut Budget,
) -> Result<Option<KeyVersion>, CacheMiss> {
    if view.existed_at(newest.start(), at) == Some(false) {
        return Ok(None);
    }
    if newest.seq > at.last {
        budget.pay(Budget::OLD_VERSION_UNITS);
    }
    view.version_at(key, newest, at)
}

/// Prefetches what [`find_version`] will read for the next keys of `scan`, if it has searched the history for the last one,
/// whose entry is `last`. A search misses the CPU's cache four times in a row, but the misses of several keys can overlap.
#[inline]
fn prefetch_versions<R: ReadPages>(
    view: &View<'_, R>,
    scan: &mut EntryScan<'_, R>,
    last: &KeyEntry,
    at: ReadPoint,
) {
    let needs_search = |entry: &EntryStart| entry.seq > at.last && view.existed_at(*entry, at) != Some(false);
    if needs_search(&last.start()) {
        let mut newest = scan.look_ahead(SEARCHES_MAX).filter(needs_search).map(|entry| entry.seq).peekable();
        if newest.peek().is_some() {
            view.history.prefetch_searches(newest, at.last);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::tests::world::World;
    use crate::request::{DeleteRange, Put, Write};
    use crate::types::Seq;

    fn put(world: &mut World, key: &str) {
        world.run(&Write::Put(Put { key: key.as_bytes(), ..Put::default() })).unwrap();
    }

    /// Runs the scan in steps of `budget`, with a write before each step. Returns the visited versions and
    /// the number of steps.
    fn run_scan(world: &mut World, scan: &mut KeyScan, budget: u32) -> (Vec<(i64, bool)>, usize) {
        let (mut visited, mut slices) = (Vec::new(), 0);
        loop {
            put(world, &format!("k{slices:02}-later"));
            slices += 1;
            let view = world.store.view();
            let is_done = scan.advance(&view, &mut Budget(budget), |_, found, kept, _| {
                visited.push((found.modified.0, kept));
                Ok(true)
            });
            if is_done.unwrap() {
                return (visited, slices);
            }
        }
    }

    #[test]
    fn scan_resumes_where_it_stopped_and_sees_one_revision() {
        let mut world = World::in_memory();
        (0..10).for_each(|n| put(&mut world, &format!("k{n:02}")));
        let keys = KeyRange::new(b"k03", b"k08");
        let filter = Filter { min_mod: 7, ..Filter::default() };
        let now = world.store.view().now().unwrap();
        let mut scan = KeyScan::new(keys, now, filter);
        let expected = vec![(5, false), (6, false), (7, true), (8, true), (9, true)];
        let initial = scan.clone();
        assert_eq!(run_scan(&mut world, &mut scan, 100), (expected.clone(), 1));
        // Keys that were written in the meantime use up budget but are not reported.
        let (visited, slices) = run_scan(&mut world, &mut scan.rewound(), 1);
        assert_eq!(visited, expected);
        assert!(slices >= 5, "{slices} slices");
        assert_eq!(scan.rewound(), initial);
        let delete = DeleteRange { keys: KeyRange::new(b"\0", b"\0"), prev_kv: false };
        world.run(&Write::DeleteRange(delete)).unwrap();
        assert_eq!(run_scan(&mut world, &mut scan.rewound(), 2).0, expected);
        let early = ReadPoint { revision: Revision(6), ..world.store.view().at(Revision(6)).unwrap() };
        let mut scan = KeyScan::new(keys, early, Filter::default());
        assert_eq!(run_scan(&mut world, &mut scan, 3).0, [(5, true), (6, true)]);
    }

    #[test]
    fn key_is_visited_again_after_a_cache_miss() {
        let mut world = World::in_memory();
        (0..3).for_each(|n| put(&mut world, &format!("k{n}")));
        let view = world.store.view();
        let mut scan = KeyScan::new(KeyRange::new(b"k", b"l"), view.now().unwrap(), Filter::default());
        let mut seen = Vec::new();
        let mut miss = Some(CacheMiss::Record(Seq(2)));
        let mut each = |_: &[u8], found: KeyVersion, _: bool, _: &mut Budget| {
            if found.seq.0 == 2
                && let Some(miss) = miss.take()
            {
                return Err(miss);
            }
            seen.push(found.seq.0);
            Ok(true)
        };
        assert!(scan.advance(&view, &mut Budget::SLICE.clone(), &mut each).is_err());
        assert_eq!(scan.advance(&view, &mut Budget::SLICE.clone(), &mut each), Ok(true));
        assert_eq!(seen, [1, 2, 3]);
    }

    /// Keys can be as long as values. If their length were not charged, a step could take a thousand times as
    /// long as usual.
    #[test]
    fn long_keys_use_more_budget() {
        let mut world = World::in_memory();
        (0..10).for_each(|n| put(&mut world, &format!("k{n}{}", "-".repeat(10 << 10))));
        let view = world.store.view();
        let mut scan = KeyScan::new(KeyRange::new(b"k", b"l"), view.now().unwrap(), Filter::default());
        let mut visited = 0;
        let is_done = scan.advance(&view, &mut Budget(33), |_, _, _, _| {
            visited += 1;
            Ok(true)
        });
        assert_eq!((is_done, visited), (Ok(false), 3));
    }

    #[test]
    fn keys_that_have_changed_since_the_revision_use_more_budget() {
        let mut world = World::in_memory();
        (0..10).for_each(|n| put(&mut world, &format!("k{n}")));
        let before = world.store.view().now().unwrap();
        (0..3).for_each(|n| put(&mut world, &format!("k{n}")));
        let (view, mut budget) = (world.store.view(), Budget(1000));
        let mut scan = KeyScan::new(KeyRange::new(b"k", b"l"), before, Filter::default());
        assert_eq!(scan.advance(&view, &mut budget, |_, _, _, _| Ok(true)), Ok(true));
        assert_eq!(1000 - budget.0, 10 + 3 * Budget::OLD_VERSION_UNITS);
    }

    #[test]
    fn work_for_the_first_key_does_not_grow_with_the_deleted_keys_before_it() {
        for deleted in [1_000, 10_000] {
            let mut world = World::in_memory();
            (0..deleted + 2).for_each(|n| put(&mut world, &format!("k{n:05}")));
            let head = format!("k{deleted:05}");
            let delete = DeleteRange { keys: KeyRange::new(b"k", head.as_bytes()), prev_kv: false };
            world.run(&Write::DeleteRange(delete)).unwrap();
            let (view, mut budget) = (world.store.view(), Budget(10));
            let mut scan = KeyScan::new(KeyRange::new(b"k", b"l"), view.now().unwrap(), Filter::default());
            let leaves = crate::steps::measure(|| {
                assert_eq!(
                    scan.advance(&view, &mut budget, |key, _, _, _| Ok(key != head.as_bytes())),
                    Ok(true)
                );
            });
            assert!(
                leaves <= 2 && budget == Budget(9),
                "{leaves} leaves, {budget:?}, {deleted} deleted keys"
            );
        }
    }

    #[test]
    fn budget_allows_exactly_its_number_of_units() {
        let mut budget = Budget(2);
        assert_eq!([(); 4].map(|()| budget.spend()), [true, true, false, false]);
    }
}
