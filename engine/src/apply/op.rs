//! Executes one range, put or delete, either as a standalone write or as part of a transaction.

use std::collections::VecDeque;

use storage::pager::page::WritePages;
use storage::sched::Budget;

use crate::mvcc::CacheMiss;
use crate::mvcc::index::entry::KeyEntry;
use crate::mvcc::range::{self, Progress, RangeTask};
use crate::mvcc::store::Store;
use crate::request::{DeleteRange, Op, RangeEnd};
use crate::response::{DeleteResponse, KvList, OpResponse, PutResponse};

/// Maximum number of keys that a range delete collects before deleting them. It works in batches because the
/// index cannot be modified during a scan.
const DELETE_BATCH: usize = 256;

/// The resumable state of one operation.
#[derive(Debug)]
pub(super) enum OpTask {
    /// A read of a key range.
    Range(Box<RangeTask>),
    /// An operation on a single key, which completes in one step and needs no state.
    SingleKey,
    /// A delete of a key range.
    Delete(Box<DeleteTask>),
}

/// The resumable state of a delete of a key range.
#[derive(Debug, Default)]
pub(super) struct DeleteTask {
    /// Keys that have been collected but not yet deleted.
    batch: VecDeque<(Vec<u8>, KeyEntry)>,
    /// The last key that the scan visited.
    last_key: Option<Vec<u8>>,
    /// Whether the scan has reached the end of the range.
    exhausted: bool,
    deleted: i64,
    prev: KvList,
    /// Whether the response has been dropped, so that `prev` stays empty.
    is_response_dropped: bool,
}

impl OpTask {
    /// Starts an operation that has passed the checks in [`txn`](super::txn).
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if a page or record must be loaded first.
    ///
    /// # Panics
    ///
    /// Panics if `op` reads a compacted or future revision.
    pub(super) fn new<W: WritePages>(store: &Store<W>, op: &Op<'_>) -> Result<OpTask, CacheMiss> {
        Ok(match op {
            Op::Range(range) if !range::is_single(range) => {
                let task = RangeTask::new(&store.building(), range)?;
                OpTask::Range(Box::new(task.expect("the revision was validated before execution")))
            }
            Op::DeleteRange(delete) if delete.keys.end != RangeEnd::Single => OpTask::Delete(Box::default()),
            _ => OpTask::SingleKey,
        })
    }

    /// Returns an estimate of the memory that the operation holds for its response, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        match self {
            OpTask::Range(task) => task.held_bytes(),
            OpTask::SingleKey => 0,
            OpTask::Delete(task) => task.prev.held_bytes(),
        }
    }

    /// Frees the previous versions that a delete has listed, and lists no more. The delete itself continues.
    pub(super) fn drop_response(&mut self) {
        if let OpTask::Delete(task) = self {
            task.prev = KvList::default();
            task.is_response_dropped = true;
        }
    }

    /// Continues the operation until it completes or `budget` is exhausted.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if a page or record must be loaded first; call again once it is loaded.
    ///
    /// # Panics
    ///
    /// May panic if `op` is not the operation that was passed to [`OpTask::new`], or has not been checked.
    pub(super) fn advance<W: WritePages>(
        &mut self,
        store: &mut Store<W>,
        budget: &mut Budget,
        op: &Op<'_>,
    ) -> Result<Progress<OpResponse>, CacheMiss> {
        Ok(Progress::Done(match (self, op) {
            (OpTask::Range(task), _) => {
                return Ok(task.advance(&store.building(), budget)?.map(OpResponse::Range));
            }
            (OpTask::SingleKey, _) if !budget.spend() => return Ok(Progress::More),
            (OpTask::SingleKey, Op::Range(range)) => {
                if range.revision > 0 {
                    budget.pay(Budget::OLD_VERSION_UNITS);
                }
                let response = range::read_one(&store.building(), range)?;
                OpResponse::Range(response.expect("the revision was validated before execution"))
            }
            (OpTask::SingleKey, Op::Put(put)) => {
                // A put that keeps the current value copies it, however short the request is.
                let put_bytes = store.put_bytes();
                let prev = store.put(put)?;
                budget.charge((store.put_bytes() - put_bytes) as usize);
                OpResponse::Put(PutResponse {
                    revision: store.next_revision(),
                    prev: prev.filter(|_| put.prev_kv),
                })
            }
            (OpTask::SingleKey, Op::DeleteRange(delete)) => {
                OpResponse::DeleteRange(delete_one(store, delete)?)
            }
            (OpTask::Delete(task), Op::DeleteRange(delete)) => {
                if !task.advance(store, budget, delete)? {
                    return Ok(Progress::More);
                }
                let (deleted, prev) = (task.deleted, std::mem::take(&mut task.prev));
                OpResponse::DeleteRange(DeleteResponse { revision: store.visible_revision(), deleted, prev })
            }
            (task, op) => unreachable!("{task:?} was not created for {op:?}"),
        }))
    }
}

/// Deletes one key, if it exists.
fn delete_one<W: WritePages>(
    store: &mut Store<W>,
    delete: &DeleteRange<'_>,
) -> Result<DeleteResponse, CacheMiss> {
    let key = delete.keys.key;
    let newest = store.building().index.get(key)?.filter(KeyEntry::is_live);
    let mut prev = KvList::default();
    if let Some(entry) = &newest {
        store.delete(key, entry)?;
        if delete.prev_kv {
            prev.push(entry.seq, entry.wire_len);
        }
    }
    Ok(DeleteResponse { revision: store.visible_revision(), deleted: i64::from(newest.is_some()), prev })
}

impl DeleteTask {
    /// Continues the delete. Returns true once all keys in the range have been deleted.
    fn advance<W: WritePages>(
        &mut self,
        store: &mut Store<W>,
        budget: &mut Budget,
        delete: &DeleteRange<'_>,
    ) -> Result<bool, CacheMiss> {
        loop {
            while let Some((key, entry)) = self.batch.front() {
                if !budget.spend() {
                    return Ok(false);
                }
                store.delete(key, entry)?;
                self.deleted += 1;
                if delete.prev_kv && !self.is_response_dropped {
                    self.prev.push(entry.seq, entry.wire_len);
                }
                self.batch.pop_front();
            }
            if self.exhausted {
                return Ok(true);
            }
            if budget.0 == 0 {
                return Ok(false);
            }
            self.collect_batch(store, budget, delete)?;
        }
    }

    /// Collects the next batch of keys to delete.
    fn collect_batch<W: WritePages>(
        &mut self,
        store: &Store<W>,
        budget: &mut Budget,
        delete: &DeleteRange<'_>,
    ) -> Result<(), CacheMiss> {
        let index = store.building().index;
        let mut scan = match &self.last_key {
            None => index.scan(delete.keys),
            Some(last) => index.scan_after(delete.keys, last),
        };
        scan.skip_tombstones();
        while self.batch.len() < DELETE_BATCH && budget.spend() {
            let Some((key, entry)) = scan.next()? else {
                self.exhausted = true;
                break;
            };
            budget.charge(key.len());
            if entry.is_live() {
                self.batch.push_back((key.to_vec(), entry));
            }
            let after = self.last_key.get_or_insert_default();
            after.clear();
            after.extend_from_slice(key);
        }
        Ok(())
    }
}
