//! Estimates the work of applying a write, before it is proposed.
//!
//! A request of a few bytes can name any number of keys, and every later entry of the log waits for it. The
//! service layer therefore limits the estimated work of the writes that it has in flight. An estimate is in the
//! units of a [`Budget`](storage::sched::Budget), and has no influence on the result of a write.
//!
//! The size of a range is read from the inner pages of the index, much as InnoDB estimates the rows of a range.
//! That takes logarithmic time, and includes the tombstones, which a count of the live keys would miss.

use storage::pager::page::ReadPages;

use crate::lease::record;
use crate::mvcc::index::table::Table;
use crate::mvcc::index::{Error, IndexView};
use crate::request::{KeyRange, Op, Put, RangeEnd, Txn, Write};

/// The work of an operation on one key, apart from that for the bytes of the request.
const KEY_UNITS: u64 = 16;

/// The work of a put that keeps the current value, which it copies. A value of 1 MiB takes that much.
const KEPT_VALUE_UNITS: u64 = 16 << 10;

/// The work of an operation on a range within one leaf of the index.
const RANGE_UNITS: u64 = 256;

/// The work for each further leaf of a range. It is enough to delete all of its keys, or to read it from the disk.
const LEAF_UNITS: u64 = 1024;

/// An estimate of what applying a write takes. For a transaction, it is that of the more costly branch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Estimate {
    /// The units of work, apart from those for the bytes of the request. It is `u64::MAX` if a page of the index
    /// that tells the size of a range is not in memory.
    pub units: u64,
    /// The number of keys that the write can create.
    pub puts: u64,
}

impl Estimate {
    fn of_units(units: u64) -> Estimate {
        Estimate { units, puts: 0 }
    }

    fn plus(self, other: Estimate) -> Estimate {
        Estimate { units: self.units.saturating_add(other.units), puts: self.puts + other.puts }
    }
}

/// Estimates the work of `write` on the keys in `index`. Every range is assumed to gain `earlier_puts` keys before
/// the write is applied.
#[inline]
pub fn estimate<R: ReadPages>(index: &IndexView<'_, R>, write: &Write<'_>, earlier_puts: u64) -> Estimate {
    let estimator = Estimator { index, earlier_puts };
    match write {
        Write::Put(put) => of_put(put),
        Write::Txn(txn) => estimator.of_txn(txn),
        Write::DeleteRange(delete) => estimator.of_keys(delete.keys),
        Write::LeaseRevoke(id) => {
            estimator.of_leaves(index.estimate_row_leaves(Table::LeaseKeys, &record::row(*id)))
        }
        // Only administrators can make users and roles large or numerous.
        Write::Auth(_) | Write::Compact(_) | Write::Alarm(_) | Write::LeaseCheckpoint(_) => {
            Estimate::of_units(RANGE_UNITS)
        }
        Write::LeaseGrant(_) => Estimate::of_units(KEY_UNITS),
    }
}

#[inline]
fn of_put(put: &Put<'_>) -> Estimate {
    Estimate { units: if put.ignore_value { KEPT_VALUE_UNITS } else { KEY_UNITS }, puts: 1 }
}

struct Estimator<'i, 'p, R> {
    index: &'i IndexView<'p, R>,
    earlier_puts: u64,
}

impl<R: ReadPages> Estimator<'_, '_, R> {
    fn of_txn(&self, txn: &Txn<'_>) -> Estimate {
        let of_branch =
            |ops: &[Op<'_>]| ops.iter().fold(Estimate::default(), |sum, op| sum.plus(self.of_op(op)));
        let (success, failure) = (of_branch(&txn.success), of_branch(&txn.failure));
        let units = success.units.max(failure.units).max(KEY_UNITS);
        let branch = Estimate { units, puts: success.puts.max(failure.puts) };
        txn.compare.iter().fold(branch, |sum, compare| sum.plus(self.of_keys(compare.keys)))
    }

    fn of_op(&self, op: &Op<'_>) -> Estimate {
        match op {
            Op::Put(put) => of_put(put),
            Op::Range(range) => self.of_keys(range.keys),
            Op::DeleteRange(delete) => self.of_keys(delete.keys),
            Op::Txn(nested) => self.of_txn(nested),
            Op::Unset => Estimate::default(),
        }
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
        Estimate::of_units(further_units.saturating_add(RANGE_UNITS + self.earlier_puts))
    }
}
