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

use std::collections::{BTreeMap, BTreeSet};

use crate::error::ApiError;
use crate::request::{KeyRange, Op, RangeEnd};

/// Checks one branch of an outermost transaction.
///
/// # Errors
///
/// Returns [`ApiError::DuplicateKey`] if the branch violates the rules in the module documentation.
pub fn check(ops: &[Op<'_>]) -> Result<(), ApiError> {
    // Fast path for most transactions: a single operation cannot conflict unless it is a nested transaction.
    if let [] | [Op::Range(_) | Op::Put(_) | Op::DeleteRange(_)] = ops {
        return Ok(());
    }
    written(ops).map(drop)
}

/// The keys that a list of operations might put or delete.
#[derive(Default)]
struct Written<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Deletes<'a>,
}

fn written<'a>(ops: &[Op<'a>]) -> Result<Written<'a>, ApiError> {
    let mut all = Written::default();
    for op in ops {
        if let Op::DeleteRange(delete) = op {
            all.deletes.add(delete.keys);
        }
    }
    for op in ops {
        if let Op::Txn(txn) = op {
            all.nest(written(&txn.success)?, written(&txn.failure)?)?;
        }
    }
    for op in ops {
        if let Op::Put(put) = op {
            all.put(put.key)?;
        }
    }
    Ok(all)
}

impl<'a> Written<'a> {
    fn put(&mut self, key: &'a [u8]) -> Result<(), ApiError> {
        if self.deletes.cover(key) || !self.puts.insert(key) { Err(ApiError::DuplicateKey) } else { Ok(()) }
    }

    /// Adds the writes of both branches of a nested transaction. Only one will run, so they may share keys.
    fn nest(&mut self, success: Written<'a>, failure: Written<'a>) -> Result<(), ApiError> {
        for key in &success.puts {
            self.put(key)?;
        }
        for key in failure.puts.difference(&success.puts) {
            self.put(key)?;
        }
        self.deletes.extend(success.deletes);
        self.deletes.extend(failure.deletes);
        Ok(())
    }
}

/// A union of deleted ranges.
#[derive(Default)]
struct Deletes<'a> {
    points: BTreeSet<&'a [u8]>,
    /// Disjoint intervals, as a map from the first key to the exclusive end.
    spans: BTreeMap<&'a [u8], &'a [u8]>,
}

impl<'a> Deletes<'a> {
    fn add(&mut self, keys: KeyRange<'a>) {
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

    fn cover(&self, key: &[u8]) -> bool {
        self.points.contains(key)
            || self.spans.range(..=key).next_back().is_some_and(|(_, bound)| key < *bound)
    }

    fn extend(&mut self, other: Deletes<'a>) {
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
    fn duplicate_key_check_follows_the_overlap_rules() {
        let fine = |ops: &[Op<'_>]| assert_eq!(check(ops), Ok(()), "{ops:?}");
        let refused = |ops: &[Op<'_>]| assert_eq!(check(ops), Err(ApiError::DuplicateKey), "{ops:?}");

        fine(&[]);
        fine(&[put("a")]);
        fine(&[put("a"), put("b")]);
        refused(&[put("a"), put("b"), put("a")]);
        fine(&[put("a"), get("a", ""), get("a", "z")]);

        // Deletes and puts at the same level conflict in either order.
        refused(&[delete("a", ""), put("a")]);
        refused(&[put("a"), delete("a", "")]);
        refused(&[put("b"), delete("a", "c")]);
        fine(&[put("c"), delete("a", "c")]);
        fine(&[put("aa"), delete("a", "")]);
        fine(&[delete("a", ""), delete("a", ""), delete("a", "c"), delete("b", "d")]);
        refused(&[delete("a", "c"), delete("b", "d"), put("cc")]);
        refused(&[delete("a", "b"), delete("b", "c"), put("b")]);
        refused(&[delete("c", "d"), delete("a", "b"), delete("a", "z"), put("f")]);

        // Only single keys and non-empty bounded intervals count as conflicts.
        fine(&[put("b"), delete("a", "\0")]);
        fine(&[put("a"), delete("a", "\0")]);
        fine(&[put("b"), delete("c", "a")]);
        fine(&[put("a"), delete("a", "a")]);

        // The two branches of a nested transaction may share a key. Siblings and the parent may not.
        fine(&[txn(&[put("a")], &[put("a")])]);
        refused(&[txn(&[put("a"), put("a")], &[])]);
        refused(&[txn(&[], &[put("a"), delete("a", "")])]);
        fine(&[txn(&[put("a")], &[delete("a", "")])]);
        refused(&[txn(&[put("a")], &[put("b")]), put("a")]);
        refused(&[put("b"), txn(&[put("a")], &[put("b")])]);
        refused(&[txn(&[put("a")], &[]), txn(&[], &[put("a")])]);
        fine(&[txn(&[put("a")], &[]), txn(&[put("b")], &[put("b")]), put("c")]);
        refused(&[txn(&[put("a")], &[]), delete("a", "b")]);
        refused(&[txn(&[], &[delete("a", "")]), put("a")]);
        refused(&[put("a"), txn(&[], &[delete("a", "b")])]);
        // Between siblings, a delete followed by a put is rejected, but the reverse is accepted.
        refused(&[txn(&[delete("a", "")], &[]), txn(&[put("a")], &[])]);
        fine(&[txn(&[put("a")], &[]), txn(&[delete("a", "")], &[])]);
        refused(&[txn(&[], &[delete("a", "b")]), txn(&[], &[put("aa")])]);

        // Writes at deeper levels count as writes of their parent.
        refused(&[txn(&[txn(&[put("a")], &[])], &[]), put("a")]);
        refused(&[txn(&[txn(&[], &[delete("a", "")])], &[]), put("a")]);
        fine(&[txn(&[txn(&[put("a")], &[put("a")])], &[txn(&[put("a")], &[])])]);
    }
}
