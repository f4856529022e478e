//! Estimates the work of applying a write, before it is proposed.
//!
//! A request of a few bytes can name any number of keys, and every later entry of the log waits for it. The
//! service layer therefore limits the estimated work of the writes that it has in flight. An estimate is in the
//! units of a [`Budget`](storage::sched::Budget), and has no influence on the result of a write.
//!
//! The size of a range is read from the inner pages of the index, much as InnoDB estimates the rows of a range.
//! That takes logarithmic time, and includes the tombstones, which a count of the live keys would miss.

use storage::pager::page::ReadPages;

use super::authorize::LEASE_KEY_UNITS;
use crate::auth::{Auth, Principal};
use crate::lease::record;
use crate::mvcc::index::table::Table;
use crate::mvcc::index::{Error, IndexView};
use crate::request::{
    Compare, CompareTarget, KeyRange, Op, Put, Range, RangeEnd, SortOrder, SortTarget, Txn, Write,
};
use crate::types::LeaseId;

/// The work of an operation on one key, apart from that for the bytes of the request.
const KEY_UNITS: u64 = 16;

/// The work of a put that keeps the current value, which it copies. A value of 1 MiB takes that much.
const KEPT_VALUE_UNITS: u64 = 16 << 10;

/// The work of an operation on a range within one leaf of the index.
const RANGE_UNITS: u64 = 256;

/// The work for each further leaf of a range. It is enough to visit all of its keys, or to read it from the disk.
const LEAF_UNITS: u64 = 1024;

/// The work of reading a value whose size is not known. It is enough for the largest that is allowed by default.
const UNKNOWN_VALUE_UNITS: u64 = 2048;

/// Maximum number of keys of a lease that are counted one by one.
const COUNTED_LEASE_KEYS_MAX: u64 = 512;

/// An estimate of what applying a write takes. For a transaction, it is that of the more costly branch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Estimate {
    /// The units of work, apart from those for the bytes of the request. It is `u64::MAX` if a page of the index
    /// that tells the size of a range is not in memory.
    pub units: u64,
    /// The number of keys that the write can create or delete.
    pub changes: u64,
}

impl Estimate {
    fn of_units(units: u64) -> Estimate {
        Estimate { units, changes: 0 }
    }

    fn plus(self, other: Estimate) -> Estimate {
        Estimate { units: self.units.saturating_add(other.units), changes: self.changes + other.changes }
    }
}

/// Estimates the work of `write` on the keys in `index`. Every range is assumed to gain `earlier_changes` keys or
/// tombstones before the write is applied.
#[inline]
pub fn estimate<R: ReadPages>(index: &IndexView<'_, R>, write: &Write<'_>, earlier_changes: u64) -> Estimate {
    let estimator = Estimator { index, earlier_changes };
    match write {
        Write::Put(put) => of_put(put),
        Write::Txn(txn) => estimator.of_txn(txn),
        Write::DeleteRange(delete) => estimator.of_delete(delete.keys),
        Write::LeaseRevoke(id) => estimator.of_revoke(*id),
        // Only administrators can make users and roles large or numerous.
        Write::Auth(_) | Write::Compact(_) | Write::Alarm(_) | Write::LeaseCheckpoint(_) => {
            Estimate::of_units(RANGE_UNITS)
        }
        Write::LeaseGrant(_) => Estimate::of_units(KEY_UNITS),
    }
}

/// Estimates the further work of authorizing `write`. For each lease that it names, that visits up to one key for
/// each permission of `principal`.
pub fn authorization_units(auth: &Auth, principal: Principal<'_>, write: &Write<'_>) -> u64 {
    let lease_count = match write {
        Write::Put(put) => u64::from(put.lease != LeaseId::NONE),
        Write::Txn(txn) => leased_put_count(txn),
        Write::LeaseRevoke(_) => 1,
        Write::DeleteRange(_) | Write::Compact(_) | Write::Alarm(_) => 0,
        Write::LeaseGrant(_) | Write::LeaseCheckpoint(_) | Write::Auth(_) => 0,
    };
    if lease_count == 0 {
        return 0;
    }
    lease_count * auth.write_permission_count(principal) as u64 * u64::from(1 + LEASE_KEY_UNITS)
}

fn leased_put_count(txn: &Txn<'_>) -> u64 {
    let count = |op: &Op<'_>| match op {
        Op::Put(put) => u64::from(put.lease != LeaseId::NONE),
        Op::Txn(nested) => leased_put_count(nested),
        Op::Range(_) | Op::DeleteRange(_) | Op::Unset => 0,
    };
    txn.success.iter().chain(&txn.failure).map(count).sum()
}

#[inline]
fn of_put(put: &Put<'_>) -> Estimate {
    let Put { key: _, value: _, lease: _, prev_kv: _, ignore_value, ignore_lease: _ } = *put;
    Estimate { units: if ignore_value { KEPT_VALUE_UNITS } else { KEY_UNITS }, changes: 1 }
}

struct Estimator<'i, 'p, R> {
    index: &'i IndexView<'p, R>,
    earlier_changes: u64,
}

impl<R: ReadPages> Estimator<'_, '_, R> {
    fn of_txn(&self, txn: &Txn<'_>) -> Estimate {
        let of_branch =
            |ops: &[Op<'_>]| ops.iter().fold(Estimate::default(), |sum, op| sum.plus(self.of_op(op)));
        let (success, failure) = (of_branch(&txn.success), of_branch(&txn.failure));
        let units = success.units.max(failure.units).max(KEY_UNITS);
        let branch = Estimate { units, changes: success.changes.max(failure.changes) };
        txn.compare.iter().fold(branch, |sum, compare| sum.plus(self.of_compare(compare)))
    }

    /// Comparing a value reads all of the stored one, which takes one unit for each KiB.
    fn of_compare(&self, compare: &Compare<'_>) -> Estimate {
        let value_units = match (compare.target, compare.keys.end) {
            (CompareTarget::Value(_), RangeEnd::Single) => match self.index.get(compare.keys.key) {
                Ok(entry) => entry.map_or(0, |entry| u64::from(entry.wire_len >> 10)),
                Err(_) => LEAF_UNITS,
            },
            (CompareTarget::Value(_), _) => self.value_units(compare.keys),
            _ => 0,
        };
        self.of_keys(compare.keys).plus(Estimate::of_units(value_units))
    }

    /// Returns the work of reading the values of a range, whose sizes the inner pages do not tell.
    fn value_units(&self, keys: KeyRange<'_>) -> u64 {
        let key_count = self.index.count(keys).unwrap_or(u64::MAX).saturating_add(self.earlier_changes);
        key_count.saturating_mul(UNKNOWN_VALUE_UNITS)
    }

    fn of_range(&self, range: &Range<'_>) -> Estimate {
        let whole = self.of_keys(range.keys);
        let is_in_key_order = range.target == SortTarget::Key && range.order != SortOrder::Descend;
        // Finding an older version reads the records of the newer ones.
        let is_older = range.revision > 0;
        match (range.keys.end, u64::try_from(range.limit)) {
            (RangeEnd::Single, _) if is_older => Estimate::of_units(UNKNOWN_VALUE_UNITS),
            (RangeEnd::Single, _) => whole,
            // The index has the count.
            _ if range.count_only && !is_older => Estimate::of_units(RANGE_UNITS),
            _ if is_older || range.target == SortTarget::Value => {
                whole.plus(Estimate::of_units(self.value_units(range.keys)))
            }
            (_, Ok(limit @ 1..)) if is_in_key_order && range.filter.is_disabled() => {
                let first = self.of_leaves(self.index.estimate_first_leaves(range.keys.key, limit));
                Estimate::of_units(whole.units.min(first.units))
            }
            _ => whole,
        }
    }

    fn of_op(&self, op: &Op<'_>) -> Estimate {
        match op {
            Op::Put(put) => of_put(put),
            Op::Range(range) => self.of_range(range),
            Op::DeleteRange(delete) => self.of_delete(delete.keys),
            Op::Txn(nested) => self.of_txn(nested),
            Op::Unset => Estimate::default(),
        }
    }

    /// Deleting a key takes much more work than visiting it, so the live keys count in addition to their leaves.
    fn of_delete(&self, keys: KeyRange<'_>) -> Estimate {
        let key_count = if keys.end == RangeEnd::Single { 0 } else { self.index.count(keys).unwrap_or(0) };
        self.of_keys(keys).plus(Estimate { units: key_count * KEY_UNITS, changes: key_count })
    }

    fn of_revoke(&self, id: LeaseId) -> Estimate {
        let prefix = record::row(id);
        let (mut rows, mut key_count) = (self.index.rows(Table::LeaseKeys, &prefix), 0);
        while key_count < COUNTED_LEASE_KEYS_MAX && matches!(rows.next(), Ok(Some(_))) {
            key_count += 1;
        }
        let leaves = self.of_leaves(self.index.estimate_row_leaves(Table::LeaseKeys, &prefix));
        leaves.plus(Estimate { units: key_count * KEY_UNITS, changes: key_count })
    }

    fn of_keys(&self, keys: KeyRange<'_>) -> Estimate {
        match keys.end {
            RangeEnd::Single => Estimate::of_units(KEY_UNITS),
            RangeEnd::Before(_) | RangeEnd::Unbounded => self.of_leaves(self.index.estimate_leaves(keys)),
        }
    }

    /// Applying reports the pages that are corrupt, so they count like those that are not in memory.
    fn of_leaves(&self, leaves: Result<u64, Error>) -> Estimate {
        let further_units = leaves.map_or(u64::MAX, |leaves| (leaves - 1).saturating_mul(LEAF_UNITS));
        Estimate::of_units(further_units.saturating_add(RANGE_UNITS + self.earlier_changes))
    }
}
