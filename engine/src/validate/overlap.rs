//! Detects transactions that might write the same key twice (etcd's "duplicate key" error).
//!
//! The two branches of the outermost transaction are checked separately. For one list of operations, the
//! check builds a set `puts` of keys and a set `deletes` of key ranges:
//!
//! 1. All deletes at this level are added to `deletes`, regardless of their position.
//! 2. For each nested transaction in order, its two branches are checked recursively. No put of either branch
//!    may be in `puts` or covered by `deletes`, but the two branches may share a key. The transaction's puts
//!    are then added, followed by its deletes.
//! 3. Each put at this level must be neither in `puts` nor covered by `deletes`, and is then added.
//!
//! Order therefore matters between sibling transactions (a delete followed by a put is rejected, the reverse
//! is accepted), but not between the puts and deletes of one level. `deletes` holds single keys and non-empty
//! bounded intervals.
//!
//! Two sets are always compared and merged by visiting the smaller one. The check therefore takes O(n log² n) time
//! for n operations, however deeply they are nested.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::ApiError;
use crate::request::{KeyRange, Op, RangeEnd};
use crate::steps;

/// Checks one branch of an outermost transaction.
///
/// # Errors
///
/// Returns [`ApiError::DuplicateKey`] if the branch violates the rules in the module documentation.
pub(crate) fn check(ops: &[Op<'_>]) -> Result<(), ApiError> {
    // Fast path for most transactions: a single operation cannot conflict unless it is a nested transaction.
    if let [] | [Op::Range(_) | Op::Put(_) | Op::DeleteRange(_)] = ops {
        return Ok(());
    }
    collect_writes(ops).map(drop)
}

/// The keys that a list of operations might put or delete.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: DeleteSet<'a>,
}

fn collect_writes<'a>(ops: &[Op<'a>]) -> Result<WriteSet<'a>, ApiError> {
    let mut all = WriteSet::default();
    for op in ops {
        if let Op::DeleteRange(delete) = op {
            all.deletes.add(delete.keys);
        }
    }
    for op in ops {
        if let Op::Txn(txn) = op {
            all.add_nested(collect_writes(&txn.success)?, collect_writes(&txn.failure)?)?;
        }
    }
    for op in ops {
        if let Op::Put(put) = op {
            all.add_put(put.key)?;
        }
    }
    Ok(all)
}

impl<'a> WriteSet<'a> {
    fn add_put(&mut self, key: &'a [u8]) -> Result<(), ApiError> {
        if self.deletes.covers(key) || !self.puts.insert(key) { Err(ApiError::DuplicateKey) } else { Ok(()) }
    }

    /// Adds the writes of both branches of a nested transaction. Only one will run, so they may share keys.
    fn add_nested(&mut self, success: WriteSet<'a>, failure: WriteSet<'a>) -> Result<(), ApiError> {
        let nested = success.union(failure);
        let conflicts = if nested.puts.len() <= self.len() {
            nested.puts.iter().any(|key| self.puts.contains(key) || self.deletes.covers(key))
        } else {
            self.puts.iter().any(|key| nested.puts.contains(key)) || self.deletes.covers_any(&nested.puts)
        };
        *self = std::mem::take(self).union(nested);
        if conflicts { Err(ApiError::DuplicateKey) } else { Ok(()) }
    }

    fn union(mut self, mut other: WriteSet<'a>) -> WriteSet<'a> {
        if self.len() < other.len() {
            std::mem::swap(&mut self, &mut other);
        }
        for key in other.puts {
            steps::count();
            self.puts.insert(key);
        }
        self.deletes.extend(other.deletes);
        self
    }

    fn len(&self) -> usize {
        self.puts.len() + self.deletes.points.len() + self.deletes.spans.len()
    }
}

/// A union of deleted ranges. Ranges without an end are left out.
#[derive(Default)]
pub(crate) struct DeleteSet<'a> {
    points: BTreeSet<&'a [u8]>,
    /// Disjoint intervals, as a map from the first key to the exclusive end.
    spans: BTreeMap<&'a [u8], &'a [u8]>,
}

impl<'a> DeleteSet<'a> {
    pub(crate) fn add(&mut self, keys: KeyRange<'a>) {
        match keys.end {
            RangeEnd::Single => {
                self.points.insert(keys.key);
            }
            RangeEnd::Before(bound) if keys.key < bound => self.add_span(keys.key, bound),
            RangeEnd::Before(_) | RangeEnd::Unbounded => {}
        }
    }

    /// Adds an interval and merges it with those that it overlaps or touches.
    fn add_span(&mut self, mut first: &'a [u8], mut bound: &'a [u8]) {
        while let Some((&begin, &end)) =
            self.spans.range(..=bound).next_back().filter(|(_, end)| **end >= first)
        {
            self.spans.remove(begin);
            first = first.min(begin);
            bound = bound.max(end);
        }
        self.spans.insert(first, bound);
    }

    /// Returns whether one of `keys` is deleted. This visits the deleted ranges, and not the keys.
    fn covers_any(&self, keys: &BTreeSet<&'a [u8]>) -> bool {
        self.points.iter().any(|key| keys.contains(key))
            || self.spans.iter().any(|(first, bound)| keys.range::<&[u8], _>(first..bound).next().is_some())
    }

    pub(crate) fn covers(&self, key: &[u8]) -> bool {
        steps::count();
        self.points.contains(key)
            || self.spans.range(..=key).next_back().is_some_and(|(_, bound)| key < *bound)
    }

    fn extend(&mut self, other: DeleteSet<'a>) {
        self.points.extend(other.points);
        for (first, bound) in other.spans {
            self.add_span(first, bound);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::{DeleteRange, Put, Range, Txn};

    fn put(key: &str) -> Op<'_> {
        Op::Put(Put { key: key.as_bytes(), ..Put::default() })
    }

    fn get<'a>(key: &'a str, end: &'a str) -> Op<'a> {
        Op::Range(Range::of(KeyRange::new(key.as_bytes(), end.as_bytes())))
    }

    fn delete<'a>(key: &'a str, end: &'a str) -> Op<'a> {
        Op::DeleteRange(DeleteRange { keys: KeyRange::new(key.as_bytes(), end.as_bytes()), prev_kv: false })
    }

    fn txn<'a>(success: &[Op<'a>], failure: &[Op<'a>]) -> Op<'a> {
        Op::Txn(Txn { compare: Vec::new(), success: success.to_vec(), failure: failure.to_vec() })
    }

    #[test]
    fn conflicts_are_found_whichever_side_is_larger() {
        let many = [put("a"), put("c"), put("e"), put("g")];
        for (other, is_conflict) in [
            (put("c"), true),
            (put("d"), false),
            (delete("c", ""), true),
            (delete("d", ""), false),
            (delete("c", "d"), true),
            (delete("b", "c"), false),
        ] {
            let earlier = txn(&[other], &[]);
            assert_eq!(check(&[earlier.clone(), txn(&many, &[])]).is_err(), is_conflict, "{earlier:?}");
            let larger = txn(&["1", "2", "3", "4", "5"].map(put), &[]);
            assert_eq!(check(&[larger, earlier, txn(&many, &[])]).is_err(), is_conflict);
        }
    }

    #[test]
    fn work_does_not_grow_with_the_depth_of_the_operations() {
        let keys = ["a", "b", "c", "d"].map(put);
        let steps_at = |depth| {
            let nested = (0..depth).fold(txn(&keys, &[]), |inner, _| txn(&[inner], &[]));
            steps::measure(|| assert_eq!(check(&[nested]), Ok(())))
        };
        assert_eq!(steps_at(1), steps_at(8));
    }

    #[test]
    fn duplicate_key_check_follows_the_overlap_rules() {
        let accepted = |ops: &[Op<'_>]| assert_eq!(check(ops), Ok(()), "{ops:?}");
        let rejected = |ops: &[Op<'_>]| assert_eq!(check(ops), Err(ApiError::DuplicateKey), "{ops:?}");

        accepted(&[]);
        accepted(&[put("a")]);
        accepted(&[put("a"), put("b")]);
        rejected(&[put("a"), put("b"), put("a")]);
        accepted(&[put("a"), get("a", ""), get("a", "z")]);

        // Deletes and puts at the same level conflict in either order.
        rejected(&[delete("a", ""), put("a")]);
        rejected(&[put("a"), delete("a", "")]);
        rejected(&[put("b"), delete("a", "c")]);
        accepted(&[put("c"), delete("a", "c")]);
        accepted(&[put("aa"), delete("a", "")]);
        accepted(&[delete("a", ""), delete("a", ""), delete("a", "c"), delete("b", "d")]);
        rejected(&[delete("a", "c"), delete("b", "d"), put("cc")]);
        rejected(&[delete("a", "b"), delete("b", "c"), put("b")]);
        rejected(&[delete("c", "d"), delete("a", "b"), delete("a", "z"), put("f")]);

        // Only single keys and non-empty bounded intervals count as conflicts.
        accepted(&[put("b"), delete("a", "\0")]);
        accepted(&[put("a"), delete("a", "\0")]);
        accepted(&[put("b"), delete("c", "a")]);
        accepted(&[put("a"), delete("a", "a")]);

        // The two branches of a nested transaction may share a key. Siblings and the parent may not.
        accepted(&[txn(&[put("a")], &[put("a")])]);
        rejected(&[txn(&[put("a"), put("a")], &[])]);
        rejected(&[txn(&[], &[put("a"), delete("a", "")])]);
        accepted(&[txn(&[put("a")], &[delete("a", "")])]);
        rejected(&[txn(&[put("a")], &[put("b")]), put("a")]);
        rejected(&[put("b"), txn(&[put("a")], &[put("b")])]);
        rejected(&[txn(&[put("a")], &[]), txn(&[], &[put("a")])]);
        accepted(&[txn(&[put("a")], &[]), txn(&[put("b")], &[put("b")]), put("c")]);
        rejected(&[txn(&[put("a")], &[]), delete("a", "b")]);
        rejected(&[txn(&[], &[delete("a", "")]), put("a")]);
        rejected(&[put("a"), txn(&[], &[delete("a", "b")])]);
        // Between siblings, a delete followed by a put is rejected, but the reverse is accepted.
        rejected(&[txn(&[delete("a", "")], &[]), txn(&[put("a")], &[])]);
        accepted(&[txn(&[put("a")], &[]), txn(&[delete("a", "")], &[])]);
        rejected(&[txn(&[], &[delete("a", "b")]), txn(&[], &[put("aa")])]);

        // Writes at deeper levels count as writes of their parent.
        rejected(&[txn(&[txn(&[put("a")], &[])], &[]), put("a")]);
        rejected(&[txn(&[txn(&[], &[delete("a", "")])], &[]), put("a")]);
        accepted(&[txn(&[txn(&[put("a")], &[put("a")])], &[txn(&[put("a")], &[])])]);
    }
}
