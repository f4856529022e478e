//! Applies lease grants, checkpoints and revocations: the replicated part of etcd's `server/lease`.

use std::collections::VecDeque;

use storage::pager::page::WritePages;
use storage::sched::Budget;
use storage::seeded;

use super::ApplyResult;
use crate::error::ApiError;
use crate::lease::record::{Lease, TTL_MAX};
use crate::mvcc::CacheMiss;
use crate::mvcc::index::entry::KeyEntry;
use crate::mvcc::range::Progress;
use crate::mvcc::store::Store;
use crate::request::{LeaseCheckpoint, LeaseGrant};
use crate::response::Response;
use crate::types::LeaseId;

/// Maximum number of keys that a revocation collects before deleting them. It works in batches because the
/// index cannot be modified during a scan.
const REVOKE_BATCH: usize = 256;

/// Creates a lease, unless its ID is zero or in use or its TTL is too large.
pub(super) fn grant<W: WritePages>(
    store: &mut Store<W>,
    grant: LeaseGrant,
) -> Result<ApplyResult, CacheMiss> {
    let LeaseGrant { id, ttl } = grant;
    if id == LeaseId::NONE {
        return Ok(Err(ApiError::LeaseNotFound));
    }
    if ttl > TTL_MAX {
        return Ok(Err(ApiError::LeaseTtlTooLarge));
    }
    if store.building().lease(id)?.is_some() {
        return Ok(Err(ApiError::LeaseExists));
    }
    store.put_lease(id, Lease { ttl, remaining: 0 })?;
    Ok(Ok(Response::LeaseGrant { revision: store.applied_revision(), id, ttl }))
}

/// Continues storing the remaining TTLs of leases. `completed` counts those that have been stored.
pub(super) fn checkpoint<W: WritePages>(
    store: &mut Store<W>,
    budget: &mut Budget,
    checkpoints: &[LeaseCheckpoint],
    completed: &mut usize,
) -> Result<Progress<ApplyResult>, CacheMiss> {
    while let Some(&LeaseCheckpoint { id, remaining }) = checkpoints.get(*completed) {
        if !budget.spend() {
            return Ok(Progress::More);
        }
        if let Some(lease) = store.building().lease(id)? {
            store.put_lease(id, Lease { remaining, ..lease })?;
        }
        *completed += 1;
    }
    let (revision, checkpoints) = (store.applied_revision(), checkpoints.to_vec());
    Ok(Progress::Done(Ok(Response::LeaseCheckpoint { revision, checkpoints })))
}

/// The resumable state of a lease revocation. It deletes the lease's keys in ascending order, in one
/// revision.
#[derive(Debug, Default)]
pub(super) struct RevokeTask {
    /// Keys that have been collected but not yet deleted.
    batch: VecDeque<Vec<u8>>,
    /// Whether the scan has reached the end of the lease's key list.
    exhausted: bool,
}

impl RevokeTask {
    /// Continues the revocation. Returns true once all keys and the lease itself have been deleted.
    pub(super) fn advance<W: WritePages>(
        &mut self,
        store: &mut Store<W>,
        budget: &mut Budget,
        id: LeaseId,
    ) -> Result<bool, CacheMiss> {
        loop {
            while let Some(key) = self.batch.front() {
                if !budget.spend() {
                    return Ok(false);
                }
                budget.charge(key.len());
                let entry = attached_entry(store, id, key)?;
                store.delete(key, &entry)?;
                self.batch.pop_front();
                seeded!(SplitRevoke, store.end_transaction());
            }
            if self.exhausted {
                store.remove_lease(id)?;
                return Ok(true);
            }
            if budget.0 == 0 {
                return Ok(false);
            }
            // Deleting a key removes it from the lease's key list, so each scan starts at the beginning.
            let batch = &mut self.batch;
            self.exhausted = store.building().lease_keys(id, None, |key| {
                batch.push_back(key.to_vec());
                batch.len() < REVOKE_BATCH
            })?;
        }
    }
}

/// Returns the index entry of `key`, which is in the key list of lease `id`. Reports corruption if the entry
/// is not live or names another lease.
fn attached_entry<W: WritePages>(store: &Store<W>, id: LeaseId, key: &[u8]) -> Result<KeyEntry, CacheMiss> {
    let entry = store.building().index.get(key)?.filter(|entry| entry.is_live() && entry.lease == id);
    entry.ok_or_else(|| {
        let key = key.escape_ascii();
        CacheMiss::Corrupt(format!(
            "the index lists key {key} under lease {}, but the key is not attached to it",
            id.0
        ))
    })
}
