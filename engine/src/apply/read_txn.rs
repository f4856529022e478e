//! Executes read-only transactions, which bypass the Raft log (etcd's `isTxnReadonly`).
//!
//! A read-only transaction sees the version of the store that was published when it began, even if later
//! writes are applied while it runs. It first evaluates its compares and then reads the ranges of the chosen
//! branch. Both stages are resumable and bounded by a [`Budget`].

use super::txn::{self, Compares};
use crate::auth::By;
use crate::command::{self, RequestId};
use crate::error::ApiError;
use crate::mvcc::Cold;
use crate::mvcc::range::{self, Progress, RangeTask};
use crate::mvcc::scan::Budget;
use crate::mvcc::store::State;
use crate::mvcc::view::View;
use crate::pager::page::ReadPages;
use crate::request::{Op, Txn, Write};
use crate::response::{OpAnswer, TxnAnswer};
use crate::types::Revision;

/// Returns whether `txn` can bypass the log, which requires all operations of both branches to be ranges.
///
/// A transaction that contains nested transactions does not qualify, even if they only read.
pub fn is_read_only(txn: &Txn<'_>) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| matches!(op, Op::Range(_)))
}

/// Returns whether a read-only transaction may be served without contacting the leader. That is the case if
/// all of its ranges are serializable, or if it has none.
pub fn is_serializable(txn: &Txn<'_>) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| matches!(op, Op::Range(range) if range.serializable))
}

/// The resumable state of a read-only transaction.
#[derive(Debug)]
pub struct ReadTxn {
    /// The current and compaction revisions at the time the transaction began.
    seen: State,
    pinned: Revision,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// The compares are being evaluated. The transaction is kept as an encoded command, because the buffer
    /// that the request borrowed from does not outlive the first call.
    Deciding(Vec<u8>, Compares),
    /// The ranges of the chosen branch are being read.
    Reading {
        succeeded: bool,
        /// The ranges that remain to be read, in reverse order.
        tasks: Vec<RangeTask>,
        answers: Vec<OpAnswer>,
    },
}

impl ReadTxn {
    /// Starts `txn` at the version of the store that `view` shows.
    ///
    /// # Panics
    ///
    /// Panics if `txn` does not satisfy [`is_read_only`].
    pub fn new<R>(view: &View<'_, R>, txn: &Txn<'_>) -> ReadTxn {
        let seen = view.state();
        let revisions = txn.success.iter().chain(&txn.failure).filter_map(|op| match op {
            Op::Range(range) => range::resolve(range.revision, seen.revision, seen.compacted).ok(),
            _ => unreachable!("{op:?} in a read-only transaction"),
        });
        let pinned = revisions.fold(seen.revision, Revision::min);
        let mut command = Vec::new();
        command::encode(&mut command, RequestId(0), By::Nobody, &Write::Txn(txn.clone()));
        ReadTxn { seen, pinned, stage: Stage::Deciding(command, Compares::default()) }
    }

    /// Returns the oldest revision that the transaction may read. Reclaim must keep it readable until the
    /// transaction is done.
    pub fn pinned(&self) -> Revision {
        self.pinned
    }

    /// Continues until all ranges have been read or `budget` is exhausted.
    ///
    /// The final result is an [`ApiError`] if a range requests a compacted or future revision.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if a page or record must be loaded first; call again once it is loaded.
    pub fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<Progress<Result<TxnAnswer, ApiError>>, Cold> {
        if let Stage::Deciding(command, compares) = &mut self.stage {
            match decide(view, self.seen, command, compares, budget)? {
                Progress::Done(Ok(reading)) => self.stage = reading,
                Progress::Done(Err(error)) => return Ok(Progress::Done(Err(error))),
                Progress::More => return Ok(Progress::More),
            }
        }
        let Stage::Reading { succeeded, tasks, answers } = &mut self.stage else {
            unreachable!("the compares have been evaluated");
        };
        while let Some(task) = tasks.last_mut() {
            match task.advance(view, budget)? {
                Progress::Done(answer) => answers.push(OpAnswer::Range(answer)),
                Progress::More => return Ok(Progress::More),
            }
            tasks.pop();
        }
        let (revision, succeeded, ops) = (self.seen.revision, *succeeded, std::mem::take(answers));
        Ok(Progress::Done(Ok(TxnAnswer { revision, succeeded, ops })))
    }
}

/// Continues evaluating the compares. Once the branch is known, returns the stage that reads its ranges.
fn decide<R: ReadPages>(
    view: &View<'_, R>,
    seen: State,
    command: &[u8],
    compares: &mut Compares,
    budget: &mut Budget,
) -> Result<Progress<Result<Stage, ApiError>>, Cold> {
    let Ok(Write::Txn(txn)) = command::decode(command).map(|command| command.write) else {
        unreachable!("the command was encoded from a transaction");
    };
    let decided = compares.advance(view, view.at(seen.revision)?, &txn, budget)?;
    let Progress::Done(choice) = decided else { return Ok(Progress::More) };
    // Check the requested revisions against the state at the start of the transaction as well.
    let then = View { revision: seen.revision, compacted: seen.compacted, ..*view };
    if let Err(error) = txn::check(&then, &txn, &choice)? {
        return Ok(Progress::Done(Err(error)));
    }
    let mut tasks = Vec::new();
    for op in txn::chosen(&txn, &choice).into_iter().rev() {
        let Op::Range(range) = op else { unreachable!("{op:?} in a read-only transaction") };
        match RangeTask::seen_at(view, seen, range)? {
            Ok(task) => tasks.push(task),
            Err(error) => return Ok(Progress::Done(Err(error))),
        }
    }
    Ok(Progress::Done(Ok(Stage::Reading { succeeded: choice.succeeded, tasks, answers: Vec::new() })))
}
