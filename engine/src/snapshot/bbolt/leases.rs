//! Copies the lease table in slices, for a snapshot in etcd's format.
//!
//! The copy is exact for the version of the store that is published when the last slice ends. The snapshot
//! is then taken at that version.

use std::collections::BTreeMap;

use storage::pager::page::{ReadPages, WritePages};
use storage::sched::Budget;

use crate::lease::changes::ChangedLeases;
use crate::lease::record::{self, Lease};
use crate::mvcc::CacheMiss;
use crate::mvcc::index::table::Table;
use crate::mvcc::range::Progress;
use crate::mvcc::store::Store;
use crate::mvcc::view::View;

/// Leases by their row key, which is the big-endian lease ID both in the index and in etcd's database.
pub type Leases = BTreeMap<[u8; 8], Lease>;

/// Returns an estimate of the heap memory that `leases` holds, in bytes. The nodes of the map are half full.
pub(super) fn held_bytes(leases: &Leases) -> usize {
    2 * leases.len() * size_of::<([u8; 8], Lease)>()
}

/// Reads all leases in `view` in one step, for a store that serves no requests.
///
/// # Errors
///
/// Returns a [`CacheMiss`] if an index page must be loaded first. The same type reports a corrupt row.
pub fn read_all_leases<R: ReadPages>(view: &View<'_, R>) -> Result<Leases, CacheMiss> {
    let mut copy = LeaseCopy::default();
    while !copy.scan(view, &mut { Budget::SLICE })? {}
    Ok(copy.leases)
}

/// The resumable state of copying all leases while the store changes.
#[derive(Debug, Default)]
pub struct LeaseCopy {
    leases: Leases,
    /// The last row that the scan has read.
    after: Option<[u8; 8]>,
    is_scanned: bool,
    changed: ChangedLeases,
}

impl LeaseCopy {
    /// Continues until the copy equals the published leases of `store`, or `budget` is exhausted.
    ///
    /// Each lease costs one unit. The leases that have changed since the previous call are read again even if
    /// that exceeds the budget, so that no rate of changes can keep the copy from finishing.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first; call again once it is loaded. The same
    /// type reports a corrupt row.
    pub fn advance<W: WritePages>(
        &mut self,
        store: &Store<W>,
        budget: &mut Budget,
    ) -> Result<Progress<Leases>, CacheMiss> {
        if !self.changed.is_subscribed() {
            // This is the first call, or a Raft snapshot has replaced the store.
            *self = LeaseCopy { changed: store.subscribe_to_leases(), ..LeaseCopy::default() };
        }
        let view = store.view();
        self.is_scanned = self.is_scanned || self.scan(&view, budget)?;
        let mut changed = self.changed.ids();
        while let Some(&id) = changed.first() {
            match view.lease(id)? {
                Some(lease) => self.leases.insert(record::row(id), lease),
                None => self.leases.remove(&record::row(id)),
            };
            changed.pop_first();
            budget.pay(1);
        }
        Ok(if self.is_scanned { Progress::Done(std::mem::take(&mut self.leases)) } else { Progress::More })
    }

    /// Returns an estimate of the heap memory that the copy holds, in bytes.
    pub fn held_bytes(&self) -> usize {
        held_bytes(&self.leases)
    }

    /// Copies the next rows. Returns `false` if the budget ran out before the end of the table.
    fn scan<R: ReadPages>(&mut self, view: &View<'_, R>, budget: &mut Budget) -> Result<bool, CacheMiss> {
        let mut rows = match self.after {
            None => view.index.rows(Table::Lease, &[]),
            Some(last) => view.index.rows_after(Table::Lease, &[], &last),
        };
        while let Some((key, value)) = rows.next()? {
            if !budget.spend() {
                return Ok(false);
            }
            let (id, lease) = record::parse_row(key, &value)
                .ok_or_else(|| CacheMiss::Corrupt(format!("malformed lease table row {key:?}")))?;
            self.leases.insert(record::row(id), lease);
            self.after = Some(record::row(id));
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::tests::world::World;
    use crate::request::{LeaseCheckpoint, LeaseGrant, Write};
    use crate::types::LeaseId;

    /// Grants, checkpoints or revokes a random lease, without publishing the change.
    fn change_lease(world: &mut World) {
        let id = LeaseId(world.random.below(600) as i64 - 300);
        let seconds = 1 + world.random.below(1000) as i64;
        let write = match world.random.below(4) {
            0 => Write::LeaseRevoke(id),
            1 => Write::LeaseCheckpoint(vec![LeaseCheckpoint { id, remaining: seconds }]),
            _ => Write::LeaseGrant(LeaseGrant { id, ttl: seconds }),
        };
        let mut pending = world.begin(&write);
        while world.apply_slice(&mut pending).is_none() {}
    }

    fn world_with_leases(seed: u64) -> World {
        let mut world = World::new(seed, 8, 3, 1 << 20);
        (0..600).for_each(|_| change_lease(&mut world));
        world.publish();
        world
    }

    #[test]
    fn copy_finishes_in_slices_and_equals_the_published_leases_while_they_change() {
        for seed in 0..4 {
            let (mut world, mut copy, mut slices) = (world_with_leases(seed), LeaseCopy::default(), 0);
            let leases = loop {
                (0..10).for_each(|_| change_lease(&mut world));
                if slices % 2 == 1 {
                    world.publish();
                }
                slices += 1;
                match copy.advance(&world.store, &mut Budget(5)) {
                    Ok(Progress::Done(leases)) => break leases,
                    Ok(Progress::More) => {}
                    Err(miss) => world.load(miss),
                }
                assert!(slices < 1000, "the copy makes no progress");
            };
            assert!(slices > 30, "{slices} slices");
            assert_eq!(leases, world.read(read_all_leases));
        }
    }

    #[test]
    fn copy_starts_again_when_the_store_is_replaced() {
        let (mut world, mut copy) = (world_with_leases(1), LeaseCopy::default());
        while let Err(miss) = copy.advance(&world.store, &mut Budget(50)) {
            world.load(miss);
        }
        world = world_with_leases(2);
        let leases = loop {
            match copy.advance(&world.store, &mut Budget(50)) {
                Ok(Progress::Done(leases)) => break leases,
                Ok(Progress::More) => {}
                Err(miss) => world.load(miss),
            }
        };
        assert_eq!(leases, world.read(read_all_leases));
    }
}
