//! Transactions that only read: they never enter the log (etcd's `isTxnReadonly`).
//!
//! One sees what was published when it began, however far the store has moved on meanwhile: first its compares are
//! evaluated, then the ranges of one branch are read, all in slices.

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

/// Whether a transaction is answered without the log: all operations of both branches are ranges. One that holds
/// nested transactions is not, even if those only read.
pub fn is_read_only(txn: &Txn<'_>) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| matches!(op, Op::Range(_)))
}

/// Whether a read-only transaction may be answered without asking the leader: all ranges are serializable, which is
/// so when there are none.
pub fn is_serializable(txn: &Txn<'_>) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| matches!(op, Op::Range(range) if range.serializable))
}

/// A read-only transaction under way.
#[derive(Debug)]
pub struct ReadTxn {
    /// What it sees.
    seen: State,
    pinned: Revision,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// The compares are evaluated. The transaction is kept as the log would have it: what it was read from is gone.
    Deciding(Vec<u8>, Compares),
    /// The ranges of a branch are read.
    Reading {
        succeeded: bool,
        /// Ranges not read yet, last first.
        tasks: Vec<RangeTask>,
        answers: Vec<OpAnswer>,
    },
}

impl ReadTxn {
    /// Begins with what `view` shows.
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

    /// The oldest revision that it may read.
    pub fn pinned(&self) -> Revision {
        self.pinned
    }

    /// Goes on until all ranges are read or the budget is used up.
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
            unreachable!("the branch is known");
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

/// Goes on with the compares until the branch is known, and begins to read that.
fn decide<R: ReadPages>(
    view: &View<'_, R>,
    seen: State,
    command: &[u8],
    compares: &mut Compares,
    budget: &mut Budget,
) -> Result<Progress<Result<Stage, ApiError>>, Cold> {
    let Ok(Write::Txn(txn)) = command::decode(command).map(|command| command.write) else {
        unreachable!("a transaction was encoded");
    };
    let decided = compares.advance(view, view.at(seen.revision)?, &txn, budget)?;
    let Progress::Done(choice) = decided else { return Ok(Progress::More) };
    // Revisions are judged by what it sees, too.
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
