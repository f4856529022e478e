//! Counts the keys of a range at a given revision without scanning the range, when that is cheap.
//!
//! The index provides the count at the current revision in O(log n). The count at an older revision is
//! derived from it by subtracting the keys created since and adding the keys deleted since. Kubernetes needs
//! this for every page of a list after the first, because those pages are read at the revision of the first.

use std::ops::RangeInclusive;

use storage::pager::page::ReadPages;
use storage::sched::Budget;

use crate::mvcc::CacheMiss;
use crate::mvcc::view::{ReadPoint, View};
use crate::request::KeyRange;
use crate::types::Seq;

/// The number of keys that a scan counts in the time that it takes to look up one record, apart from its bytes.
const KEYS_PER_RECORD: u32 = 4;

/// The progress of counting the keys in a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Count {
    /// The final count.
    Known(i64),
    /// The count at a later revision, which is being corrected.
    Correcting {
        count: i64,
        /// The sequence numbers of the changes that have yet to be undone in `count`.
        changes: RangeInclusive<u64>,
        /// The work that the correction may still take before a scan would have been cheaper.
        allowance: Budget,
    },
    /// The count is not cheap to compute. The caller must count the keys while it scans the range.
    Unknown,
}

impl Count {
    /// Starts counting `keys` as of `at`, from the index's count at the view's revision.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page or a record table is not in memory.
    pub(super) fn new<R: ReadPages>(
        view: &View<'_, R>,
        keys: KeyRange<'_>,
        at: ReadPoint,
    ) -> Result<Count, CacheMiss> {
        let count = view.index.count(keys)?;
        if at.revision == view.revision {
            return Ok(Count::Known(count as i64));
        }
        let newest = view.now()?.last;
        if (newest.0 - at.last.0) * u64::from(KEYS_PER_RECORD) > count {
            return Ok(Count::Unknown);
        }
        let allowance = Budget(u32::try_from(count).unwrap_or(u32::MAX));
        Ok(Count::Correcting { count: count as i64, changes: at.last.0 + 1..=newest.0, allowance })
    }

    /// Continues the correction. `keys` must be the range passed to [`Count::new`]. Returns `false` if the
    /// budget ran out first.
    pub(super) fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        keys: KeyRange<'_>,
        budget: &mut Budget,
    ) -> bool {
        let Count::Correcting { count, changes, allowance } = self else { return true };
        while !changes.is_empty() {
            if !budget.spend() {
                return false;
            }
            let seq = Seq(changes.next().expect("the loop condition checked that a change remains"));
            let Some(Ok(record)) = (allowance.0 > 0).then(|| view.history.record(seq)) else {
                // The records are large, or they are cold and might not all fit in the cold record cache.
                *self = Count::Unknown;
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
    use super::*;
    use crate::apply::tests::world::World;
    use crate::mvcc::range::{Progress, RangeTask};
    use crate::request::{DeleteRange, Put, Range, Write};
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
            while !count.advance(&view, keys, &mut Budget(3)) {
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
        let all = KeyRange::new(b"k", b"l");
        let view = world.store.view();
        let mut count = Count::new(&view, all, view.at(Revision(78)).unwrap()).unwrap();
        assert!(matches!(count, Count::Correcting { .. }));
        assert!(count.advance(&view, all, &mut Budget(100)));
        assert_eq!(count, Count::Unknown);
        let range = Range { revision: 78, count_only: true, ..Range::of(all) };
        assert_eq!(world.range(&range).unwrap().to_string(), "range@101 77");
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
}
