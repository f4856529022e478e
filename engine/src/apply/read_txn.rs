//! Executes read-only transactions, which bypass the Raft log (etcd's `isTxnReadonly`).
//!
//! A read-only transaction sees the version of the store that was published when it began, even if later
//! writes are applied while it runs. It first evaluates its compares and then reads the ranges of the chosen
//! branch. Both stages are resumable and bounded by a [`Budget`].

use std::collections::VecDeque;

use storage::pager::page::ReadPages;
use storage::sched::Budget;

use super::decoded::{Decoded, OwnedCommand};
use super::txn::{self, CheckTask, CompareTask};
use crate::auth::Principal;
use crate::command::{self, RequestId};
use crate::error::ApiError;
use crate::mvcc::CacheMiss;
use crate::mvcc::range::{self, Progress, RangeTask};
use crate::mvcc::store::StoreState;
use crate::mvcc::view::View;
use crate::request::{Op, Txn, Write};
use crate::response::{OpResponse, TxnResponse};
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
    start_state: StoreState,
    pinned: Revision,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// The compares are being evaluated, or the ranges of the chosen branch are being started. The transaction
    /// is copied, because the buffer that the request borrowed from does not outlive the first call.
    Preparing(OwnedCommand, Preparation),
    /// The ranges of the chosen branch are being read.
    Reading {
        succeeded: bool,
        /// The ranges that remain to be read.
        tasks: VecDeque<RangeTask>,
        responses: Vec<OpResponse>,
    },
}

/// The progress of the steps that precede reading.
#[derive(Debug, Default)]
struct Preparation {
    /// The memory of the decoded compares and operations, in bytes.
    decoded_bytes: usize,
    compares: CompareTask,
    /// Whether all compares held, once they have been evaluated.
    succeeded: Option<bool>,
    checks: CheckTask,
    /// The ranges that have been started.
    tasks: VecDeque<RangeTask>,
}

impl ReadTxn {
    /// Starts `txn` at the version of the store that `view` shows.
    ///
    /// # Panics
    ///
    /// Panics if `txn` does not satisfy [`is_read_only`].
    pub fn new<R>(view: &View<'_, R>, txn: &Txn<'_>) -> ReadTxn {
        let start_state = view.state();
        let revisions = txn.success.iter().chain(&txn.failure).filter_map(|op| match op {
            Op::Range(range) => {
                range::resolve(range.revision, start_state.revision, start_state.compacted).ok()
            }
            _ => unreachable!("{op:?} in a read-only transaction"),
        });
        let pinned = revisions.fold(start_state.revision, Revision::min);
        let mut command = Vec::new();
        command::encode(&mut command, RequestId(0), Principal::Anonymous, &Write::Txn(txn.clone()));
        let command = OwnedCommand::decode(command.into()).expect("the command was just encoded");
        let decoded_bytes =
            size_of_val(&txn.compare[..]) + size_of_val(&txn.success[..]) + size_of_val(&txn.failure[..]);
        let stage = Stage::Preparing(command, Preparation { decoded_bytes, ..Preparation::default() });
        ReadTxn { start_state, pinned, stage }
    }

    /// Returns the oldest revision that the transaction may read. Reclaim must keep it readable until the
    /// transaction is done.
    pub fn pinned(&self) -> Revision {
        self.pinned
    }

    /// Returns an estimate of the heap memory that the transaction holds, in bytes.
    pub fn held_bytes(&self) -> usize {
        match &self.stage {
            Stage::Preparing(command, Preparation { compares, tasks, decoded_bytes, .. }) => {
                command.borrow_owner().len()
                    + decoded_bytes
                    + compares.held_bytes()
                    + tasks.iter().map(RangeTask::held_bytes).sum::<usize>()
            }
            Stage::Reading { tasks, responses, .. } => {
                let pending: usize = tasks.iter().map(RangeTask::held_bytes).sum();
                pending + responses.iter().map(OpResponse::held_bytes).sum::<usize>()
            }
        }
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
    ) -> Result<Progress<Result<TxnResponse, ApiError>>, CacheMiss> {
        if let Stage::Preparing(command, preparation) = &mut self.stage {
            let start_state = self.start_state;
            match command.with_dependent_mut(|_, txn| preparation.advance(view, start_state, txn, budget))? {
                Progress::Done(Ok(reading)) => self.stage = reading,
                Progress::Done(Err(error)) => return Ok(Progress::Done(Err(error))),
                Progress::More => return Ok(Progress::More),
            }
        }
        let Stage::Reading { succeeded, tasks, responses } = &mut self.stage else {
            unreachable!("the compares have been evaluated");
        };
        while let Some(task) = tasks.front_mut() {
            match task.advance(view, budget)? {
                Progress::Done(response) => responses.push(OpResponse::Range(response)),
                Progress::More => return Ok(Progress::More),
            }
            tasks.pop_front();
        }
        let (revision, succeeded, ops) = (self.start_state.revision, *succeeded, std::mem::take(responses));
        Ok(Progress::Done(Ok(TxnResponse { revision, succeeded, ops })))
    }
}

impl Preparation {
    /// Continues evaluating the compares and starting the chosen ranges, each of which costs one unit. Then
    /// returns the stage that reads the ranges.
    fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        start_state: StoreState,
        decoded: &mut Decoded<'_>,
        budget: &mut Budget,
    ) -> Result<Progress<Result<Stage, ApiError>>, CacheMiss> {
        let Write::Txn(txn) = &decoded.command.write else {
            unreachable!("the command was encoded from a transaction");
        };
        if self.succeeded.is_none() {
            let progress = self.compares.advance(view, view.at(start_state.revision)?, txn, budget)?;
            let Progress::Done(choice) = progress else { return Ok(Progress::More) };
            self.succeeded = Some(choice.succeeded);
            decoded.chosen_ops = Some(txn::chosen_ops(txn, &choice));
        }
        let (succeeded, ops) = self.succeeded.zip(decoded.chosen_ops.as_ref()).expect("the branch is chosen");
        // Check the requested revisions against the state at the start of the transaction as well.
        let start_view = View { revision: start_state.revision, compacted: start_state.compacted, ..*view };
        match self.checks.advance(&start_view, ops, budget)? {
            Progress::Done(Ok(())) => {}
            Progress::Done(Err(error)) => return Ok(Progress::Done(Err(error))),
            Progress::More => return Ok(Progress::More),
        }
        while let Some(op) = ops.get(self.tasks.len()) {
            let Op::Range(range) = op else { unreachable!("{op:?} in a read-only transaction") };
            if !budget.spend() {
                return Ok(Progress::More);
            }
            match RangeTask::with_state(view, start_state, range)? {
                Ok(task) => self.tasks.push_back(task),
                Err(error) => return Ok(Progress::Done(Err(error))),
            }
        }
        let tasks = std::mem::take(&mut self.tasks);
        Ok(Progress::Done(Ok(Stage::Reading { succeeded, tasks, responses: Vec::new() })))
    }
}
