//! How many keys a range has at some revision, if that is cheap to know: those alive now, without those created since, with
//! those deleted since. Every further page of a Kubernetes list asks for it.

use std::ops::RangeInclusive;

use crate::mvcc::Cold;
use crate::mvcc::scan::Budget;
use crate::mvcc::view::{At, View};
use crate::pager::page::ReadPages;
use crate::request::KeyRange;
use crate::types::Seq;

/// Changes that are looked at; beyond this the range is passed.
const TAIL_MAX: u64 = 16 * 1024;

/// What is known of a range's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Count {
    /// How many there are.
    Known(i64),
    /// How many there are without the changes of these records, which are not looked at yet.
    Correcting(i64, RangeInclusive<u64>),
    /// Nothing: whoever passes the range will know.
    Unknown,
}

impl Count {
    /// Begins with the newest count.
    pub fn new<R: ReadPages>(view: &View<'_, R>, keys: KeyRange<'_>, at: At) -> Result<Count, Cold> {
        let count = view.index.count(keys)?;
        if at.revision == view.revision {
            return Ok(Count::Known(count as i64));
        }
        let newest = view.now()?.last;
        // Looking at one change costs about as much as passing one key.
        Ok(match newest.0 - at.last.0 > TAIL_MAX.min(count) {
            true => Count::Unknown,
            false => Count::Correcting(count as i64, at.last.0 + 1..=newest.0),
        })
    }

    /// Goes on with the range it was begun with; false if the budget is used up first.
    pub fn advance<R: ReadPages>(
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
            let seq = Seq(changes.next().expect("it is not empty"));
            let Ok(record) = view.history.record(seq) else {
                // Not cheap any more, and more than the cache of cold records might hold at once.
                *self = Count::Unknown;
                return true;
            };
            let record = record.expect("records above a readable revision are kept");
            let kv = record.fields();
            if keys.contains(kv.key) {
                // Only a key that exists can be deleted, and version 1 creates one.
                *count += i64::from(record.is_tombstone()) - i64::from(kv.version == 1);
            }
        }
        *self = Count::Known(*count);
        true
    }

    /// The count, if it is known.
    pub fn known(&self) -> Option<i64> {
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

    /// 40 keys, one revision each from 2 on; then two are overwritten, one deleted, one made anew and one added.
    fn world() -> World {
        let mut world = World::calm();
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
    fn an_old_count_is_corrected_by_what_changed_since_in_slices() {
        let world = world();
        let view = world.store.view();
        let count_at = |keys: KeyRange<'_>, at: At| {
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
            // The tail must be shorter than the range.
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
    fn a_count_whose_tail_is_cold_is_left_to_the_walk() {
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
        assert!(world.cold_records > 0);
    }
}
