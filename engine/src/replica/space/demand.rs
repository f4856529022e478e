//! Decides how much room a write needs, from the growth of the prefixes to which it writes.
//!
//! The *room* of a database is the distance from its size to the end of the quota's reserve. A write is admitted if
//! the room that it leaves is at least the growth of its prefix, or the whole reserve. The second condition means that
//! it fits within the quota. The first is the dynamic threshold of shared-memory switches (Choudhury and Hahne, 1998).
//! Growth is counted from one reserve below the quota, so a single filler stops near the quota, several share a part
//! of the reserve, and some room always remains for the prefixes that grow less.

use super::quota::StorageQuota;
use crate::mvcc::CacheMiss;
use crate::mvcc::growth::{Prefix, WriteKind};
use crate::replica::WritableStore;
use crate::request::{AlarmKind, Op, Txn, Write};

/// The room that a write needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Demand {
    /// The estimated number of bytes that the write adds.
    pub(super) cost_bytes: u64,
    /// The write is admitted with this much room.
    pub(super) room_bytes: u64,
    /// With less room than this, no prefix explains the refusal, so it raises the NOSPACE alarm.
    pub(super) alarm_room_bytes: u64,
}

impl Demand {
    /// Returns the demand of `write`, which adds `cost_bytes`. A transaction needs as much as its neediest put.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded to tell a creation from an overwrite.
    pub(super) fn of(
        write: &Write<'_>,
        cost_bytes: u64,
        quota: &StorageQuota,
        store: &WritableStore,
    ) -> Result<Demand, CacheMiss> {
        let room = quota.room_bytes(store.db_size());
        let needed = |growth_bytes| quota.needed_room_bytes(cost_bytes, growth_bytes);
        // These are the largest growth among the named prefixes of the write, and that of its keys without a prefix.
        let (mut named_bytes, mut unnamed_bytes) = (0, None);
        if let Write::LeaseGrant(_) = write {
            named_bytes = store.growth().bytes(Prefix::Leases, WriteKind::Creation);
        }
        let mut add_put = |key| {
            let prefix = Prefix::of(key);
            let [created, overwritten] =
                [WriteKind::Creation, WriteKind::Overwrite].map(|kind| store.growth().bytes(prefix, kind));
            // Most writes are admitted either way, and need no lookup.
            let is_overwrite = needed(created.max(overwritten)) > room && store.view().get(key)?.is_some();
            let growth_bytes = if is_overwrite { overwritten } else { created };
            if prefix == Prefix::Missing {
                unnamed_bytes = unnamed_bytes.max(Some(growth_bytes));
            } else {
                named_bytes = named_bytes.max(growth_bytes);
            }
            Ok(())
        };
        match write {
            Write::Put(put) => add_put(put.key)?,
            Write::Txn(txn) => for_each_put(txn, &mut add_put)?,
            _ => {}
        }
        let unnamed_room_bytes = unnamed_bytes.map_or(0, needed);
        // A filler must not stop the others merely because its writes are large compared with the room that is left.
        let named_alarm_bytes = if quota.is_large_growth(named_bytes) { 1 } else { needed(0) };
        Ok(Demand {
            cost_bytes,
            room_bytes: needed(named_bytes).max(unnamed_room_bytes),
            alarm_room_bytes: named_alarm_bytes.max(unnamed_room_bytes),
        })
    }
}

/// Calls `visit` with the key of each put in both branches of `txn`.
fn for_each_put<'a>(
    txn: &Txn<'a>,
    visit: &mut impl FnMut(&'a [u8]) -> Result<(), CacheMiss>,
) -> Result<(), CacheMiss> {
    txn.success.iter().chain(&txn.failure).try_for_each(|op| match op {
        Op::Put(put) => visit(put.key),
        Op::Txn(nested) => for_each_put(nested, visit),
        Op::Range(_) | Op::DeleteRange(_) | Op::Unset => Ok(()),
    })
}

/// Writes that this member refuses, because they have been filling the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Filler<'a> {
    /// The data to which they write.
    pub prefix: Prefix<'a>,
    /// Whether they create keys or overwrite them. A prefix can fill the store in both ways.
    pub kind: WriteKind,
    /// The space that they have taken since the store came close to its quota, in bytes.
    pub growth_bytes: u64,
    /// The part of `growth_bytes` that a compaction would free.
    pub superseded_bytes: u64,
}

/// Returns the fillers, largest first. These are the writers whose largest write so far would not be admitted again.
///
/// The NOSPACE alarm stops every writer, so while it is active, only those with a large growth count.
pub(super) fn fillers<'a>(quota: &StorageQuota, store: &'a WritableStore) -> Vec<Filler<'a>> {
    let room = quota.room_bytes(store.db_size());
    let has_alarm = store.has_alarm(AlarmKind::NoSpace);
    let counts = |bytes| if has_alarm { quota.is_large_growth(bytes) } else { bytes > 0 };
    let mut fillers = Vec::new();
    for (prefix, kind, growth) in store.growth().iter().filter(|(_, _, growth)| counts(growth.bytes())) {
        let cost_bytes = growth.largest_write_bytes() + crate::apply::quota::PUT_OVERHEAD;
        if quota.needed_room_bytes(cost_bytes, growth.bytes()) > room {
            fillers.push(Filler {
                prefix,
                kind,
                growth_bytes: growth.bytes(),
                superseded_bytes: growth.superseded_bytes(),
            });
        }
    }
    fillers.sort_by_key(|filler| std::cmp::Reverse(filler.growth_bytes));
    fillers
}

/// Returns whether the database calls for the alarm, whichever member its writes have passed. It does at the end of
/// the reserve, and if keys without a prefix have filled it.
pub(super) fn is_exhausted(quota: &StorageQuota, store: &WritableStore) -> bool {
    let size = store.db_size();
    let is_refused = |kind| {
        quota.needed_room_bytes(1, store.growth().bytes(Prefix::Missing, kind)) > quota.unused_bytes(size)
    };
    quota.is_reached(size) && [WriteKind::Creation, WriteKind::Overwrite].into_iter().any(is_refused)
}
