//! Applies committed commands to the store.
//!
//! Applying is deterministic: the result depends only on the command and the store, never on a clock or on
//! which member proposed the command. Every member and every WAL replay therefore reaches the same state.
//!
//! A large command is applied in *slices*, so that it does not block the event loop. [`ApplyTask::advance`]
//! returns when its [`Budget`] is exhausted or on a cache miss, and the next call resumes from there. The new
//! version of the store is not published in between, so neither readers nor later commands see a partly
//! applied command.
//!
//! The response of a transaction or a delete can be much larger than its command. Its memory is limited
//! ([`ApplyTask::limit_response`]), and the limit may differ between members. It decides only whether the
//! response is built, and never changes what the command does to the store.
//!
//! Checks run in the order of etcd's `apply` package: alarms, then permissions (`authorize`), then the
//! errors of the operation itself. `txn` evaluates and checks transactions, and `op` executes single
//! operations. Three submodules serve requests outside the log: `read_txn` executes read-only transactions,
//! and `quota` and `work` estimate the size and the work of a write before it is proposed.

pub(crate) mod authorize;
mod decoded;
mod lease;
mod op;
pub(crate) mod quota;
mod read_txn;
mod txn;
mod work;

use bytes::Bytes;
use storage::pager::page::WritePages;
use storage::sched::Budget;

use crate::auth::{AuthRequest, Principal};
use crate::command::{self, Command, RequestId, Undecodable};
use crate::error::ApiError;
use crate::mvcc::CacheMiss;
use crate::mvcc::range::Progress;
use crate::mvcc::store::Store;
use crate::request::{Alarm, AlarmAction, AlarmKind, Compact, Op, Txn, Write};
use crate::request_type::RequestType;
use crate::response::{OpResponse, Response};
use crate::types::{LeaseId, Revision};
use decoded::{Decoded, OwnedCommand};
use lease::RevokeTask;
use op::OpTask;
use txn::CheckTask;

pub use authorize::{AuthorizeTask, Authorizer};
pub use read_txn::{ReadTxn, is_read_only, is_serializable};
pub use txn::{BranchChoice, CompareTask, chosen_ops};
pub use work::{Estimate, authorization_units, estimate};

/// The cost of copying one user, role or permission, in units of [`Budget`].
const AUTH_ITEM_UNITS: usize = 4;

/// The outcome of a write: its response, or the error to return to the client.
pub type ApplyResult = Result<Response, ApiError>;

/// The resumable state of one command that is being applied.
#[derive(Debug)]
pub struct ApplyTask {
    /// The encoded command.
    entry: Bytes,
    id: RequestId,
    /// The type of the command, once the first slice has run.
    request_type: Option<RequestType>,
    /// The decoded command, from the second slice on.
    decoded: Option<OwnedCommand>,
    /// Whether the permission checks have passed. Like the check of the alarms, they run only once, because
    /// neither can change before this command completes.
    is_allowed: bool,
    authorization: AuthorizeTask,
    /// The transaction's compares that have been evaluated so far.
    compares: CompareTask,
    /// The branches that the transaction takes, known once all compares have been evaluated.
    choice: Option<BranchChoice>,
    /// The checks of the transaction's chosen operations.
    checks: CheckTask,
    /// The number of the transaction's operations, or of the lease checkpoints, that are complete.
    completed_ops: usize,
    /// The operation in progress, if one has started.
    op_task: Option<OpTask>,
    /// The responses of the transaction's completed operations, in execution order.
    responses: Vec<OpResponse>,
    /// The memory that `responses` holds, in bytes.
    response_bytes: usize,
    /// The memory at which the response is dropped, in bytes. It is zero once the response has been dropped.
    response_bytes_max: usize,
    /// The lease revocation in progress, if one has started.
    revoke_task: Option<RevokeTask>,
    has_added_data: bool,
}

impl ApplyTask {
    /// Creates a task for the payload of a committed entry.
    ///
    /// # Errors
    ///
    /// Returns [`Undecodable`] if the entry is too short to be a command. The entry is committed, so this is
    /// corruption and the process must stop.
    pub fn new(entry: Bytes) -> Result<ApplyTask, Undecodable> {
        let id = command::request_id(&entry)?;
        let (compares, responses) = (CompareTask::default(), Vec::new());
        Ok(ApplyTask {
            entry,
            id,
            request_type: None,
            decoded: None,
            is_allowed: false,
            authorization: AuthorizeTask::default(),
            compares,
            choice: None,
            checks: CheckTask::default(),
            completed_ops: 0,
            op_task: None,
            responses,
            response_bytes: 0,
            response_bytes_max: usize::MAX,
            revoke_task: None,
            has_added_data: false,
        })
    }

    /// Returns the request ID of the command.
    pub fn id(&self) -> RequestId {
        self.id
    }

    /// Returns the type of the command, or `None` before the first call of [`ApplyTask::advance`].
    pub fn request_type(&self) -> Option<RequestType> {
        self.request_type
    }

    /// Returns whether the command has stored a value or a lease.
    pub fn has_added_data(&self) -> bool {
        self.has_added_data
    }

    /// Lowers the limit on the memory that the response of a transaction or a delete may hold, in bytes.
    ///
    /// The limit is checked before each operation and each slice. Once it is reached, the response is dropped
    /// and the remaining reads are skipped. All writes still take effect, and the result is
    /// [`ApiError::ResponseDropped`]. With a limit of zero, no response is built at all.
    pub fn limit_response(&mut self, bytes_max: usize) {
        self.response_bytes_max = self.response_bytes_max.min(bytes_max);
    }

    /// Returns an estimate of the memory that the task holds for its response, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.response_bytes + self.op_task.as_ref().map_or(0, OpTask::held_bytes)
    }

    /// Drops the response if it has reached its limit, now or earlier. Returns whether it is dropped.
    fn enforce_response_limit(&mut self) -> bool {
        let is_dropped = self.held_bytes() >= self.response_bytes_max;
        if is_dropped {
            self.responses = Vec::new();
            self.response_bytes = 0;
            self.response_bytes_max = 0;
            self.op_task.iter_mut().for_each(OpTask::drop_response);
        }
        is_dropped
    }

    /// Continues until the command is fully applied or `budget` is exhausted.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if a page or record must be loaded first; call again once it is loaded. The
    /// same type reports corruption, which is fatal. That includes an entry that cannot be decoded, because
    /// it is corrupt or was written by a newer version.
    pub fn advance<W: WritePages>(
        &mut self,
        store: &mut Store<W>,
        budget: &mut Budget,
    ) -> Result<Progress<ApplyResult>, CacheMiss> {
        let before = *budget;
        let is_first = self.request_type.is_none();
        let progress = if is_first { self.start(store, budget) } else { self.resume(store, budget) }?;
        self.has_added_data |=
            matches!(progress, Progress::Done(Ok(Response::Put(_) | Response::LeaseGrant { .. })));
        // Every command costs at least one unit, even if it is rejected or changes no key.
        if *budget == before {
            budget.pay(1);
        }
        Ok(progress)
    }

    /// Runs the first slice. Almost all commands need no other, so the decoded command stays on the stack.
    fn start<W: WritePages>(
        &mut self,
        store: &mut Store<W>,
        budget: &mut Budget,
    ) -> Result<Progress<ApplyResult>, CacheMiss> {
        // The command borrows from the entry while the task changes. Moving it is cheaper than a clone.
        let entry = std::mem::take(&mut self.entry);
        let progress = self.start_entry(store, budget, &entry);
        self.entry = entry;
        progress
    }

    fn start_entry<W: WritePages>(
        &mut self,
        store: &mut Store<W>,
        budget: &mut Budget,
        entry: &[u8],
    ) -> Result<Progress<ApplyResult>, CacheMiss> {
        let mut decoded = Decoded::new(entry).map_err(|Undecodable| self.decode_error())?;
        self.request_type = Some(RequestType::of(&decoded.command.write));
        if let Some(error) = alarm_error(&decoded.command.write, |kind| store.has_alarm(kind)) {
            return Ok(Progress::Done(Err(error)));
        }
        self.advance_command(store, budget, &mut decoded)
    }

    /// Runs a later slice.
    fn resume<W: WritePages>(
        &mut self,
        store: &mut Store<W>,
        budget: &mut Budget,
    ) -> Result<Progress<ApplyResult>, CacheMiss> {
        let mut owned = match self.decoded.take() {
            Some(owned) => owned,
            None => OwnedCommand::decode(self.entry.clone()).map_err(|Undecodable| self.decode_error())?,
        };
        let progress = owned.with_dependent_mut(|_, decoded| self.advance_command(store, budget, decoded));
        self.decoded = Some(owned);
        progress
    }

    fn advance_command<W: WritePages>(
        &mut self,
        store: &mut Store<W>,
        budget: &mut Budget,
        decoded: &mut Decoded<'_>,
    ) -> Result<Progress<ApplyResult>, CacheMiss> {
        let Command { principal, ref write, .. } = decoded.command;
        if !self.is_allowed {
            match self.authorization.advance(store.auth(), &store.building(), principal, write, budget)? {
                Progress::Done(Ok(())) => self.is_allowed = true,
                Progress::Done(Err(error)) => return Ok(Progress::Done(Err(error))),
                Progress::More => return Ok(Progress::More),
            }
        }
        match *write {
            Write::Compact(compact) => Ok(Progress::Done(apply_compact(store, compact))),
            Write::Alarm(alarm) => apply_alarm(store, alarm).map(Progress::Done),
            Write::LeaseGrant(grant) => lease::grant(store, grant).map(Progress::Done),
            Write::LeaseRevoke(id) => self.advance_revoke(store, budget, id),
            Write::LeaseCheckpoint(ref checkpoints) => {
                lease::checkpoint(store, budget, checkpoints, &mut self.completed_ops)
            }
            Write::Auth(ref request) => {
                let units = store.auth().items_visited_by(request).saturating_mul(AUTH_ITEM_UNITS);
                budget.pay(u32::try_from(units).unwrap_or(u32::MAX));
                apply_auth(store, principal, request).map(Progress::Done)
            }
            Write::Put(put) => self.advance_single(store, budget, Op::Put(put)),
            Write::DeleteRange(delete) => self.advance_single(store, budget, Op::DeleteRange(delete)),
            Write::Txn(ref txn) => self.advance_txn(store, budget, txn, &mut decoded.chosen_ops),
        }
    }

    fn decode_error(&self) -> CacheMiss {
        CacheMiss::Corrupt(format!(
            "cannot decode committed command {}: it is corrupt, or a newer version of kontiki wrote it",
            self.id.0
        ))
    }

    fn advance_revoke<W: WritePages>(
        &mut self,
        store: &mut Store<W>,
        budget: &mut Budget,
        id: LeaseId,
    ) -> Result<Progress<ApplyResult>, CacheMiss> {
        if self.revoke_task.is_none() && store.building().lease(id)?.is_none() {
            return Ok(Progress::Done(Err(ApiError::LeaseNotFound)));
        }
        let revoke_task = self.revoke_task.get_or_insert_default();
        if !revoke_task.advance(store, budget, id)? {
            return Ok(Progress::More);
        }
        store.end_transaction();
        Ok(Progress::Done(Ok(Response::LeaseRevoke { revision: store.applied_revision(), id })))
    }

    /// Applies a put or delete that is not part of a transaction.
    fn advance_single<W: WritePages>(
        &mut self,
        store: &mut Store<W>,
        budget: &mut Budget,
        op: Op<'_>,
    ) -> Result<Progress<ApplyResult>, CacheMiss> {
        if self.op_task.is_none() {
            if let Err(error) = txn::check_single(&store.building(), &op)? {
                return Ok(Progress::Done(Err(error)));
            }
            self.op_task = Some(OpTask::new(store, &op)?);
        }
        let is_dropped = matches!(op, Op::DeleteRange(_)) && self.enforce_response_limit();
        let op_task = self.op_task.as_mut().expect("the operation was started above");
        let Progress::Done(response) = op_task.advance(store, budget, &op)? else {
            return Ok(Progress::More);
        };
        store.end_transaction();
        if is_dropped {
            return Ok(Progress::Done(Err(ApiError::ResponseDropped)));
        }
        Ok(Progress::Done(Ok(match response {
            OpResponse::Put(put) => Response::Put(put),
            OpResponse::DeleteRange(delete) => Response::DeleteRange(delete),
            other => unreachable!("a put or delete returned {other:?}"),
        })))
    }

    /// Applies a transaction: evaluates the compares, checks the chosen operations, and then executes them.
    fn advance_txn<'a, W: WritePages>(
        &mut self,
        store: &mut Store<W>,
        budget: &mut Budget,
        txn: &Txn<'a>,
        chosen_ops: &mut Option<Vec<Op<'a>>>,
    ) -> Result<Progress<ApplyResult>, CacheMiss> {
        if self.choice.is_none() {
            let view = store.building();
            let progress = self.compares.advance(&view, view.now()?, txn, budget)?;
            let Progress::Done(choice) = progress else { return Ok(Progress::More) };
            self.choice = Some(choice);
        }
        let choice = self.choice.as_ref().expect("the branch was chosen above");
        let ops = chosen_ops.get_or_insert_with(|| txn::chosen_ops(txn, choice));
        // Once all checks have passed, this call returns without reading the store, which may have changed.
        match self.checks.advance(&store.building(), ops, budget)? {
            Progress::Done(Ok(())) => {}
            Progress::Done(Err(error)) => return Ok(Progress::Done(Err(error))),
            Progress::More => return Ok(Progress::More),
        }
        while let Some(op) = ops.get(self.completed_ops) {
            if !self.advance_txn_op(store, budget, op)? {
                return Ok(Progress::More);
            }
            self.op_task = None;
            self.completed_ops += 1;
        }
        let revision = store.visible_revision();
        store.end_transaction();
        if self.enforce_response_limit() {
            return Ok(Progress::Done(Err(ApiError::ResponseDropped)));
        }
        let choice = self.choice.as_ref().expect("the branch was chosen above");
        let responses = std::mem::take(&mut self.responses);
        Ok(Progress::Done(Ok(Response::Txn(txn::assemble(txn, choice, responses, revision)))))
    }

    /// Continues one operation of a transaction. Returns true once it is complete.
    fn advance_txn_op<W: WritePages>(
        &mut self,
        store: &mut Store<W>,
        budget: &mut Budget,
        op: &Op<'_>,
    ) -> Result<bool, CacheMiss> {
        if matches!(op, Op::Range(_)) && self.enforce_response_limit() {
            return Ok(true);
        }
        if self.op_task.is_none() {
            // Starting a range counts its keys, even if it then finds none to visit.
            if matches!(op, Op::Range(_)) && budget.0 == 0 {
                return Ok(false);
            }
            self.op_task = Some(OpTask::new(store, op)?);
        }
        let is_dropped = self.enforce_response_limit();
        let op_task = self.op_task.as_mut().expect("the operation was started above");
        let Progress::Done(response) = op_task.advance(store, budget, op)? else { return Ok(false) };
        if matches!(op_task, OpTask::Range(_)) {
            budget.pay(1);
        }
        self.has_added_data |= matches!(op, Op::Put(_));
        if !is_dropped {
            self.response_bytes += response.held_bytes();
            self.responses.push(response);
        }
        Ok(true)
    }
}

/// Returns the error with which an active alarm rejects `write`, if any.
///
/// CORRUPT rejects changes to keys, lease grants and revocations, and compactions. NOSPACE rejects only the
/// writes that can grow the store.
pub fn alarm_error(write: &Write<'_>, is_active: impl Fn(AlarmKind) -> bool) -> Option<ApiError> {
    let (writes, grows) = match write {
        Write::Put(_) => (true, true),
        Write::DeleteRange(_) | Write::Compact(_) => (true, false),
        // Every transaction in the log counts as a write, even one that only contains nested reads.
        Write::Txn(txn) => (true, txn::has_puts(txn)),
        Write::LeaseGrant(_) => (true, true),
        Write::LeaseRevoke(_) => (true, false),
        Write::Alarm(_) | Write::LeaseCheckpoint(_) | Write::Auth(_) => (false, false),
    };
    if writes && is_active(AlarmKind::Corrupt) {
        return Some(ApiError::Corrupt);
    }
    (grows && is_active(AlarmKind::NoSpace)).then_some(ApiError::NoSpace)
}

fn apply_compact<W: WritePages>(store: &mut Store<W>, compact: Compact) -> ApplyResult {
    let revision = Revision(compact.revision);
    if revision <= store.compacted() {
        return Err(ApiError::Compacted);
    }
    if revision > store.applied_revision() {
        return Err(ApiError::FutureRevision);
    }
    store.compact(revision);
    Ok(Response::Compact { revision: store.applied_revision() })
}

/// Applies a request of the Auth service. After a cache miss it is safe to repeat from the beginning.
fn apply_auth<W: WritePages>(
    store: &mut Store<W>,
    principal: Principal<'_>,
    request: &AuthRequest<'_>,
) -> Result<ApplyResult, CacheMiss> {
    let (response, new_auth, invalidated) = match store.auth().execute(principal, request) {
        Ok(outcome) => outcome,
        Err(error) => return Ok(Err(error)),
    };
    if let Some(new_auth) = new_auth {
        store.change_auth(new_auth, request)?;
    }
    Ok(Ok(Response::Auth { revision: store.applied_revision(), response, invalidated }))
}

fn apply_alarm<W: WritePages>(store: &mut Store<W>, alarm: Alarm) -> Result<ApplyResult, CacheMiss> {
    let Alarm { action, member, kind } = alarm;
    let alarms = match (action, kind) {
        (AlarmAction::Get, kind) => store.list_alarms(kind),
        (_, AlarmKind::None) => Vec::new(),
        (AlarmAction::Activate, kind) => {
            store.set_alarm(member, kind, true)?;
            vec![(member, kind)]
        }
        (AlarmAction::Deactivate, kind) => {
            let was_raised = store.set_alarm(member, kind, false)?;
            if was_raised { vec![(member, kind)] } else { Vec::new() }
        }
    };
    Ok(Ok(Response::Alarm { revision: store.applied_revision(), alarms }))
}

#[cfg(test)]
pub(crate) mod tests;
