//! Evaluates the compares of a transaction, checks the chosen operations, and assembles the response.
//!
//! All compares, including those of nested transactions, see the state before the outermost transaction, as
//! in etcd's `server/etcdserver/txn`. The *path*, meaning the branch taken at every nesting level, is
//! therefore known before anything is written. [`CheckTask`] then verifies every operation on the path. If
//! it passes, execution cannot fail, so a transaction never has to be rolled back.

use storage::pager::page::ReadPages;
use storage::sched::Budget;

use crate::error::ApiError;
use crate::mvcc::CacheMiss;
use crate::mvcc::range::Progress;
use crate::mvcc::scan::KeyScan;
use crate::mvcc::view::{KeyVersion, ReadPoint, View};
use crate::request::{Compare, CompareResult, CompareTarget, Filter, Op, Put, RangeEnd, Txn};
use crate::response::{OpResponse, TxnResponse};
use crate::steps;
use crate::types::{LeaseId, Revision};
use crate::validate::overlap::DeleteSet;

/// The branch taken by a transaction and by each transaction nested in that branch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BranchChoice {
    /// Whether all compares held, which selects the success branch.
    pub succeeded: bool,
    /// The choices of the nested transactions in the chosen branch, in order.
    nested: Vec<BranchChoice>,
}

impl BranchChoice {
    fn branch<'t, 'a>(&self, txn: &'t Txn<'a>) -> &'t [Op<'a>] {
        if self.succeeded { &txn.success } else { &txn.failure }
    }
}

/// The resumable state of evaluating the compares of a transaction.
///
/// The state before the transaction does not change between calls, so earlier results remain valid.
#[derive(Debug, Default)]
pub struct CompareTask {
    /// The transactions that have been entered but not finished, outermost first.
    levels: Vec<Level>,
    /// The compare over a key range that is in progress, if any.
    range: Option<RangeCompare>,
}

/// The progress within one transaction on the path.
#[derive(Debug)]
struct Level {
    /// The outcome of the compares and nested transactions that are finished.
    choice: BranchChoice,
    next_compare: usize,
    next_op: usize,
}

/// The state of a compare over a key range.
#[derive(Debug)]
struct RangeCompare {
    scan: KeyScan,
    /// Whether the scan has found no key yet.
    empty: bool,
    /// Whether all keys found so far satisfy the compare.
    holds: bool,
}

impl CompareTask {
    /// Returns an estimate of the heap memory that the task holds, in bytes.
    pub fn held_bytes(&self) -> usize {
        size_of_val(&self.levels[..]) + self.range.as_ref().map_or(0, |range| range.scan.held_bytes())
    }

    /// Continues until the path is known or `budget` is exhausted.
    ///
    /// `at` is the point in the history just before the transaction. Every call must pass the same `txn`.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if a page or record must be loaded first; call again once it is loaded.
    pub fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        at: ReadPoint,
        txn: &Txn<'_>,
        budget: &mut Budget,
    ) -> Result<Progress<BranchChoice>, CacheMiss> {
        PathTraversal { view, at, compares: self, budget }.choose(txn, 0)
    }
}

/// One slice of the traversal of a transaction. It descends to the position at which the last one stopped.
struct PathTraversal<'d, 'v, R> {
    view: &'d View<'v, R>,
    at: ReadPoint,
    compares: &'d mut CompareTask,
    budget: &'d mut Budget,
}

impl<R: ReadPages> PathTraversal<'_, '_, R> {
    fn choose(&mut self, txn: &Txn<'_>, depth: usize) -> Result<Progress<BranchChoice>, CacheMiss> {
        if self.compares.levels.len() == depth {
            let choice = BranchChoice { succeeded: true, nested: Vec::new() };
            self.compares.levels.push(Level { choice, next_compare: 0, next_op: 0 });
        }
        while self.level(depth).choice.succeeded
            && let Some(compare) = txn.compare.get(self.level(depth).next_compare)
        {
            steps::count();
            let Progress::Done(holds) = self.evaluate(compare)? else { return Ok(Progress::More) };
            self.level(depth).choice.succeeded = holds;
            self.level(depth).next_compare += 1;
        }
        let branch = self.level(depth).choice.branch(txn);
        while let Some(op) = branch.get(self.level(depth).next_op) {
            steps::count();
            if let Op::Txn(nested) = op {
                let Progress::Done(nested) = self.choose(nested, depth + 1)? else {
                    return Ok(Progress::More);
                };
                self.level(depth).choice.nested.push(nested);
            }
            self.level(depth).next_op += 1;
        }
        Ok(Progress::Done(self.compares.levels.pop().expect("the level was entered above").choice))
    }

    fn level(&mut self, depth: usize) -> &mut Level {
        &mut self.compares.levels[depth]
    }

    fn evaluate(&mut self, compare: &Compare<'_>) -> Result<Progress<bool>, CacheMiss> {
        Ok(match compare.keys.end {
            RangeEnd::Single if !self.budget.spend() => Progress::More,
            RangeEnd::Single => {
                let found = self.view.get_at(compare.keys.key, self.at)?;
                Progress::Done(evaluate_key(self.view, compare, found, self.budget)?)
            }
            _ => self.evaluate_range(compare)?,
        })
    }

    /// Evaluates whether all keys in the compare's range satisfy it.
    fn evaluate_range(&mut self, compare: &Compare<'_>) -> Result<Progress<bool>, CacheMiss> {
        let at = self.at;
        let range = self.compares.range.get_or_insert_with(|| {
            let scan = KeyScan::new(compare.keys, at, Filter::default());
            RangeCompare { scan, empty: true, holds: true }
        });
        let RangeCompare { scan, empty, holds } = range;
        let finished = scan.advance(self.view, self.budget, |_, found, _, budget| {
            *holds = evaluate_key(self.view, compare, Some(found), budget)?;
            *empty = false;
            Ok(*holds)
        })?;
        if !finished {
            return Ok(Progress::More);
        }
        // An empty range behaves like a missing key.
        let holds = if *empty { evaluate_key(self.view, compare, None, self.budget)? } else { *holds };
        self.compares.range = None;
        Ok(Progress::Done(holds))
    }
}

/// Evaluates `compare` for one key. For a missing key, numeric fields are zero and a value compare fails.
fn evaluate_key<R: ReadPages>(
    view: &View<'_, R>,
    compare: &Compare<'_>,
    found: Option<KeyVersion>,
    budget: &mut Budget,
) -> Result<bool, CacheMiss> {
    let number = |of: fn(&KeyVersion) -> i64| found.as_ref().map_or(0, of);
    let order = match compare.target {
        CompareTarget::Version(given) => number(|f| f.version).cmp(&given),
        CompareTarget::Create(given) => number(|f| f.created.0).cmp(&given),
        CompareTarget::Mod(given) => number(|f| f.modified.0).cmp(&given),
        CompareTarget::Lease(given) => number(|f| f.lease.0).cmp(&given),
        CompareTarget::Unknown(_) => std::cmp::Ordering::Equal,
        CompareTarget::Value(given) => {
            let Some(found) = found else { return Ok(false) };
            let record =
                view.history.record(found.seq)?.expect("a visible version must have a history record");
            // Looking up a mapped record verifies all of its bytes.
            budget.charge(record.bytes().len());
            record.fields().value.cmp(given)
        }
    };
    Ok(match compare.result {
        CompareResult::Equal => order.is_eq(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
        CompareResult::NotEqual => order.is_ne(),
        CompareResult::Unknown(_) => true,
    })
}

/// The resumable state of checking that every operation on the chosen path can be executed.
///
/// Operations are checked in execution order against the state before the transaction. A put that keeps part
/// of the current version also needs that version to still exist when the put runs.
#[derive(Debug, Default)]
pub(super) struct CheckTask {
    /// The number of operations that have passed.
    passed: usize,
    /// The result of [`first_put_of_deleted_key`], which is computed in the first slice.
    put_of_deleted_key: Option<Option<usize>>,
}

impl CheckTask {
    /// Continues until all of `ops` are checked or `budget` is exhausted. Each operation costs one unit.
    ///
    /// Every call must pass the same [`chosen_ops`]. The result is the first failure, to be returned to the
    /// client: a missing key or lease, or a compacted or future revision.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first; call again once it is loaded.
    pub(super) fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        ops: &[Op<'_>],
        budget: &mut Budget,
    ) -> Result<Progress<Result<(), ApiError>>, CacheMiss> {
        let put_of_deleted_key =
            *self.put_of_deleted_key.get_or_insert_with(|| first_put_of_deleted_key(ops));
        while let Some(op) = ops.get(self.passed) {
            if !budget.spend() {
                return Ok(Progress::More);
            }
            if put_of_deleted_key == Some(self.passed) {
                return Ok(Progress::Done(Err(ApiError::KeyNotFound)));
            }
            if let Err(error) = check_op(view, op)? {
                return Ok(Progress::Done(Err(error)));
            }
            self.passed += 1;
        }
        Ok(Progress::Done(Ok(())))
    }
}

/// Returns the position of the first put that keeps part of a version which an earlier operation deletes.
/// This takes O(n log n) time for n operations, and does not read the store.
fn first_put_of_deleted_key(ops: &[Op<'_>]) -> Option<usize> {
    let last = ops.iter().rposition(|op| matches!(op, Op::Put(put) if keeps_value_or_lease(put)))?;
    let mut deleted = DeleteSet::default();
    // The lowest first key of the deletes that have no end.
    let mut deleted_from: Option<&[u8]> = None;
    ops[..=last].iter().position(|op| match op {
        Op::DeleteRange(delete) => {
            let keys = delete.keys;
            if keys.end == RangeEnd::Unbounded && deleted_from.is_none_or(|from| keys.key < from) {
                deleted_from = Some(keys.key);
            }
            deleted.add(keys);
            false
        }
        Op::Put(put) if keeps_value_or_lease(put) => {
            deleted.covers(put.key) || deleted_from.is_some_and(|from| from <= put.key)
        }
        _ => false,
    })
}

fn keeps_value_or_lease(put: &Put<'_>) -> bool {
    let Put { key: _, value: _, lease: _, prev_kv: _, ignore_value, ignore_lease } = *put;
    ignore_value || ignore_lease
}

/// Checks one operation against the state before the transaction.
fn check_op<R: ReadPages>(view: &View<'_, R>, op: &Op<'_>) -> Result<Result<(), ApiError>, CacheMiss> {
    match op {
        Op::Range(range) => Ok(check_revision(view, range.revision)),
        // To match etcd's errors, check the key before the lease. `check_single` uses the opposite order.
        Op::Put(put) => {
            check_key_exists(view, put)?.map_or_else(|error| Ok(Err(error)), |()| check_lease(view, put))
        }
        Op::DeleteRange(_) => Ok(Ok(())),
        Op::Txn(_) => unreachable!("nested transactions are flattened before they are checked"),
        Op::Unset => Ok(Err(ApiError::KeyNotFound)),
    }
}

/// Checks a put or delete that is not part of a transaction.
///
/// # Errors
///
/// The outer error is a [`CacheMiss`] on the index. The inner error reports a missing lease or key.
///
/// # Panics
///
/// Panics if `op` is a nested transaction.
pub(super) fn check_single<R: ReadPages>(
    view: &View<'_, R>,
    op: &Op<'_>,
) -> Result<Result<(), ApiError>, CacheMiss> {
    match op {
        Op::Put(put) => {
            check_lease(view, put)?.map_or_else(|error| Ok(Err(error)), |()| check_key_exists(view, put))
        }
        op => check_op(view, op),
    }
}

/// Checks the revision of a range inside a transaction.
///
/// Outside a transaction, any negative revision means the current one. Here, as in etcd, a negative revision
/// fails if it is below the compaction revision.
fn check_revision<R>(view: &View<'_, R>, requested: i64) -> Result<(), ApiError> {
    match requested {
        _ if requested > view.revision.0 => Err(ApiError::FutureRevision),
        0 => Ok(()),
        _ if requested < view.compacted.0 => Err(ApiError::Compacted),
        _ => Ok(()),
    }
}

/// Checks that the key exists if the put keeps its current value or lease.
fn check_key_exists<R: ReadPages>(
    view: &View<'_, R>,
    put: &Put<'_>,
) -> Result<Result<(), ApiError>, CacheMiss> {
    Ok(if keeps_value_or_lease(put) && view.get(put.key)?.is_none() {
        Err(ApiError::KeyNotFound)
    } else {
        Ok(())
    })
}

/// Checks that the lease exists if the put names one.
fn check_lease<R: ReadPages>(view: &View<'_, R>, put: &Put<'_>) -> Result<Result<(), ApiError>, CacheMiss> {
    let exists = put.lease == LeaseId::NONE || view.lease(put.lease)?.is_some();
    Ok(if exists { Ok(()) } else { Err(ApiError::LeaseNotFound) })
}

/// Returns the operations on the path in execution order, with nested transactions flattened.
///
/// # Panics
///
/// Panics if `choice` was not computed for `txn`.
pub fn chosen_ops<'a>(txn: &Txn<'a>, choice: &BranchChoice) -> Vec<Op<'a>> {
    let mut ops = Vec::with_capacity(choice.branch(txn).len());
    push_chosen_ops(txn, choice, &mut ops);
    ops
}

fn push_chosen_ops<'a>(txn: &Txn<'a>, choice: &BranchChoice, ops: &mut Vec<Op<'a>>) {
    let mut nested = choice.nested.iter();
    for op in choice.branch(txn) {
        steps::count();
        match op {
            Op::Txn(txn) => {
                push_chosen_ops(txn, nested.next().expect("missing choice for a nested txn"), ops)
            }
            op => ops.push(op.clone()),
        }
    }
}

/// Builds the nested response of `txn` from the flat list of responses to its [`chosen_ops`].
///
/// # Panics
///
/// Panics if `choice` was not computed for `txn`, or if the numbers of responses and operations differ.
pub(super) fn assemble(
    txn: &Txn<'_>,
    choice: &BranchChoice,
    responses: Vec<OpResponse>,
    revision: Revision,
) -> TxnResponse {
    let mut responses = responses.into_iter();
    let response = assemble_level(txn, choice, &mut responses, revision);
    assert!(responses.next().is_none(), "there are more responses than operations");
    response
}

fn assemble_level(
    txn: &Txn<'_>,
    choice: &BranchChoice,
    responses: &mut impl Iterator<Item = OpResponse>,
    revision: Revision,
) -> TxnResponse {
    let mut nested = choice.nested.iter();
    let ops = choice.branch(txn).iter().map(|op| match op {
        Op::Txn(txn) => {
            let choice = nested.next().expect("missing choice for a nested txn");
            OpResponse::Txn(assemble_level(txn, choice, responses, revision))
        }
        _ => responses.next().expect("there are fewer responses than operations"),
    });
    TxnResponse { revision, succeeded: choice.succeeded, ops: ops.collect() }
}

/// Returns whether any branch at any nesting level contains a put, and so could grow the store.
pub(super) fn has_puts(txn: &Txn<'_>) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Txn(nested) => has_puts(nested),
        op => matches!(op, Op::Put(_)),
    })
}
