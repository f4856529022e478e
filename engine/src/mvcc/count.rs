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

/// Maximum number of later changes to examine. If there are more, the range is counted by scanning it.
const CHANGES_MAX: u64 = 16 * 1024;

/// The progress of counting the keys in a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Count {
    /// The final count.
    Known(i64),
    /// A provisional count, and the sequence numbers of the changes that have yet to be undone in it.
    Correcting(i64, RangeInclusive<u64>),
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
        // Examining one change costs about as much as scanning one key, so scan if there are more changes
        // than keys.
        Ok(match newest.0 - at.last.0 > CHANGES_MAX.min(count) {
            true => Count::Unknown,
            false => Count::Correcting(count as i64, at.last.0 + 1..=newest.0),
        })
    }

    /// Continues the correction. `keys` must be the range passed to [`Count::new`]. Returns `false` if the
    /// budget ran out first.
    pub(super) fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        keys: KeyRange<'_>,
        budget: &mut Budget,
    ) -> bool {
        let Count::Correcting(count, changes) = self else { return true };
        while !changes.is_empty() {
            if !budget.spend() {
                return false;
            }
            let seq = Seq(changes.next().expect("the loop condition checked that a change remains"));
            let Ok(record) = view.history.record(seq) else {
                // Loading cold records is not cheap, and they might not all fit in the cold record cache.
                *self = Count::Unknown;
                return true;
            };
            let record = record.expect("records newer than a readable revision are not reclaimed");
            // Looking up a mapped record verifies all of its bytes.
            budget.charge(record.bytes().len());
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
            while !count.advance(&view, keys, &mut Budget(10)) {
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
            // The correction is used only if there are no more later changes than keys in the range.
            let tail = view.revision.0 - revision;
            let (known, slices) = match tail <= 40 {
                true => (Some(expected(revision)), (tail as usize).div_ceil(10).max(1)),
                false => (None, 1),
            };
            assert_eq!(count_at(all, at), (known, slices), "at {revision}");
            let none = (revision == view.revision.0).then_some(0);
            assert_eq!(count_at(KeyRange::new(b"x", b"y"), at), (none, 1), "at {revision}");
        }
    }

    #[test]
    fn count_falls_back_to_a_scan_when_later_changes_are_cold() {
        let mut world = World::new(1, 1000, 0, 0);
        let value = vec![b'v'; 10_000];
        for n in 0..100 {
            let key = format!("k{n:02}");
            world.run(&Write::Put(Put { key: key.as_bytes(), value: &value, ..Put::default() })).unwrap();
        }
        let all = KeyRange::new(b"k", b"l");
        let view = world.store.view();
        let mut count = Count::new(&view, all, view.at(Revision(60)).unwrap()).unwrap();
        assert!(count.advance(&view, all, &mut Budget(100)));
        assert_eq!(count, Count::Unknown);
        let range = Range { revision: 60, count_only: true, ..Range::of(all) };
        assert_eq!(world.range(&range).unwrap().to_string(), "range@101 59");
        assert!(world.history_misses > 0);
    }
}
