//! Permission checks for writes, following etcd's `apply/apply_auth.go`.
//!
//! Writes are authorized when they are applied, identically on every member, because a permission may have
//! been revoked since the write was proposed. The service layer also uses [`Authorizer`] for reads.

use std::collections::BTreeSet;

use storage::pager::page::ReadPages;
use storage::sched::Budget;
use storage::seeded;

use crate::auth::permission::Access;
use crate::auth::{Auth, AuthRequest, Principal};
use crate::error::ApiError;
use crate::lease::record;
use crate::mvcc::CacheMiss;
use crate::mvcc::index::table::Table;
use crate::mvcc::range::Progress;
use crate::mvcc::view::View;
use crate::request::{AlarmAction, DeleteRange, KeyRange, Op, Put, RangeEnd, Txn, Write};
use crate::steps;
use crate::types::LeaseId;

/// The cost of finding and checking one key of a lease, beyond one unit. It takes two lookups in the index.
pub(super) const LEASE_KEY_UNITS: u32 = 7;

/// The result of a permission check. The outer error is a cache miss, and the inner error is a denial.
type AuthzResult = Result<Result<(), ApiError>, CacheMiss>;

/// The resumable state of authorizing one write.
///
/// A write needs a fixed sequence of checks, each of a key range or of the keys attached to a lease. Every
/// slice descends to the compare or operation at which the last one stopped, and skips those of its checks
/// that have already passed.
#[derive(Debug, Default)]
pub struct AuthorizeTask {
    /// For each transaction that has been entered, outermost first, the number of its compares and operations
    /// that have passed.
    positions: Vec<usize>,
    /// The number of checks of the current compare or operation that have passed.
    passed: usize,
    /// The leases whose keys have passed. Many puts of a transaction may name the same lease.
    passed_leases: BTreeSet<LeaseId>,
    /// In the lease that is being checked, all keys before this one have passed.
    next_lease_key: Vec<u8>,
}

impl AuthorizeTask {
    /// Continues checking whether `principal` may perform `write`, until it is decided or `budget` is
    /// exhausted. The result is the denial to return to the client, if any.
    ///
    /// Each key range costs one unit, and each visited lease key a few. Every call must pass the same write and the
    /// same state.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first; call again once it is loaded.
    pub fn advance<R: ReadPages>(
        &mut self,
        auth: &Auth,
        view: &View<'_, R>,
        principal: Principal<'_>,
        write: &Write<'_>,
        budget: &mut Budget,
    ) -> Result<Progress<Result<(), ApiError>>, CacheMiss> {
        if !auth.enabled || principal == Principal::Member {
            return Ok(Progress::Done(Ok(())));
        }
        match (Traversal { auth, view, principal, task: self, visited: 0, budget }).check_write(write) {
            Ok(()) => Ok(Progress::Done(Ok(()))),
            Err(CheckInterruption::Denied(error)) => Ok(Progress::Done(Err(error))),
            Err(CheckInterruption::Missed(miss)) => Err(miss),
            Err(CheckInterruption::OutOfBudget) => Ok(Progress::More),
        }
    }
}

/// Checks that `write` does not fail because `principal` is anonymous, does not exist or was authenticated at
/// an outdated auth revision. Authentication must be enabled. The check takes constant time.
///
/// # Errors
///
/// Returns the error with which the write would be denied. Unless it is a login, the write of a caller that is
/// anonymous or does not exist is denied even if it names no key. Applying must accept such a write, as etcd does.
pub(crate) fn check_credentials<R: ReadPages>(
    auth: &Auth,
    view: &View<'_, R>,
    principal: Principal<'_>,
    write: &Write<'_>,
) -> Result<(), ApiError> {
    match (principal, write) {
        (_, Write::Auth(AuthRequest::Authenticate(..))) => Ok(()),
        (Principal::Anonymous, _) => Err(ApiError::UserEmpty),
        (Principal::User(name, revision), _) if revision < auth.revision || !auth.has_user(name) => {
            // The first check of a key range fails, if the write has one.
            if let Ok(Progress::Done(decision)) =
                AuthorizeTask::default().advance(auth, view, principal, write, &mut Budget(1))
            {
                decision?;
            }
            seeded!(ProposeForUnknownUser, return Ok(()));
            match write {
                _ if auth.has_user(name) => Ok(()),
                Write::Auth(_) => auth.check_admin(principal),
                _ => auth.check_revision(principal).and(Err(ApiError::PermissionDenied)),
            }
        }
        (Principal::User(..) | Principal::Member, _) => Ok(()),
    }
}

/// Checks the permissions of one principal, in one step, for requests that are not written to the log.
pub struct Authorizer<'a, 'v, R> {
    auth: &'a Auth,
    view: &'a View<'v, R>,
    principal: Principal<'a>,
}

impl<'a, 'v, R: ReadPages> Authorizer<'a, 'v, R> {
    /// Creates an authorizer for `principal`. The keys attached to leases are looked up in `view`.
    pub fn new(auth: &'a Auth, view: &'a View<'v, R>, principal: Principal<'a>) -> Self {
        Authorizer { auth, view, principal }
    }

    /// Checks a transaction, which may be read-only. All compares and both branches must be permitted,
    /// regardless of which branch will run.
    ///
    /// # Errors
    ///
    /// The outer error is a [`CacheMiss`] on the index. The inner error is the denial to return to the
    /// client.
    pub fn check_txn(&self, txn: &Txn<'_>) -> AuthzResult {
        self.run(&mut 0, |traversal| traversal.check_txn(txn, 0))
    }

    /// Checks that the principal has `access` to every key attached to lease `id`. This visits at most one
    /// key for each of the principal's permissions, and one that is denied. The work is added to `units`.
    ///
    /// # Errors
    ///
    /// The outer error is a [`CacheMiss`] on the index. The inner error is the denial to return to the
    /// client.
    pub fn check_lease_keys(&self, access: Access, id: LeaseId, units: &mut u32) -> AuthzResult {
        self.run(units, |traversal| {
            traversal.check_authenticated()?;
            traversal.check_lease_keys(access, id)
        })
    }

    fn run(
        &self,
        units: &mut u32,
        check: impl Fn(&mut Traversal<'_, 'v, R>) -> Result<(), CheckInterruption>,
    ) -> AuthzResult {
        let (auth, view, principal) = (self.auth, self.view, self.principal);
        let task = &mut AuthorizeTask::default();
        loop {
            let budget = &mut Budget(u32::MAX);
            let outcome = check(&mut Traversal { auth, view, principal, task, visited: 0, budget });
            *units = units.saturating_add(u32::MAX - budget.0);
            match outcome {
                Ok(()) => return Ok(Ok(())),
                Err(CheckInterruption::Denied(error)) => return Ok(Err(error)),
                Err(CheckInterruption::Missed(miss)) => return Err(miss),
                Err(CheckInterruption::OutOfBudget) => {}
            }
        }
    }
}

/// The reason why a traversal ended before all checks had passed.
enum CheckInterruption {
    Denied(ApiError),
    Missed(CacheMiss),
    OutOfBudget,
}

/// One slice of the traversal of a request.
struct Traversal<'a, 'v, R> {
    auth: &'a Auth,
    view: &'a View<'v, R>,
    principal: Principal<'a>,
    task: &'a mut AuthorizeTask,
    /// The number of checks of the current compare or operation that this slice has reached.
    visited: usize,
    budget: &'a mut Budget,
}

impl<R: ReadPages> Traversal<'_, '_, R> {
    fn check_write(&mut self, write: &Write<'_>) -> Result<(), CheckInterruption> {
        match write {
            Write::Put(put) => self.check_put(put),
            Write::DeleteRange(delete) => self.check_delete(delete),
            Write::Txn(txn) => self.check_txn(txn, 0),
            Write::Alarm(alarm) if alarm.action == AlarmAction::Get => self.check_authenticated(),
            Write::Compact(_) | Write::Alarm(_) | Write::LeaseCheckpoint(_) => {
                self.auth.check_admin(self.principal).map_err(CheckInterruption::Denied)
            }
            Write::LeaseGrant(_) => self.check_authenticated(),
            // As in etcd, this needs no user if the lease has no keys. Only `check_credentials` requires one.
            Write::LeaseRevoke(id) => self.check_lease_keys(Access::Write, *id),
            // `Auth::execute` does its own permission checks.
            Write::Auth(_) => Ok(()),
        }
    }

    fn check_authenticated(&self) -> Result<(), CheckInterruption> {
        self.auth.check_authenticated(self.principal).map_err(CheckInterruption::Denied)
    }

    fn check_txn(&mut self, txn: &Txn<'_>, depth: usize) -> Result<(), CheckInterruption> {
        if self.task.positions.len() == depth {
            self.task.positions.push(0);
        }
        for position in self.task.positions[depth]..txn.compare.len() + txn.success.len() + txn.failure.len()
        {
            steps::count();
            match position.checked_sub(txn.compare.len()) {
                None => self.check_keys(Access::Read, txn.compare[position].keys)?,
                Some(op) if op < txn.success.len() => self.check_op(&txn.success[op], depth)?,
                Some(op) => self.check_op(&txn.failure[op - txn.success.len()], depth)?,
            }
            self.task.positions[depth] = position + 1;
            self.task.passed = 0;
            self.visited = 0;
        }
        self.task.positions.pop();
        Ok(())
    }

    fn check_op(&mut self, op: &Op<'_>, depth: usize) -> Result<(), CheckInterruption> {
        match op {
            Op::Unset => Ok(()),
            Op::Range(range) => self.check_keys(Access::Read, range.keys),
            Op::Put(put) => self.check_put(put),
            Op::DeleteRange(delete) => self.check_delete(delete),
            Op::Txn(nested) => self.check_txn(nested, depth + 1),
        }
    }

    fn check_put(&mut self, put: &Put<'_>) -> Result<(), CheckInterruption> {
        let Put { key, value: _, lease, prev_kv, ignore_value: _, ignore_lease: _ } = *put;
        let keys = KeyRange::new(key, &[]);
        self.check_keys(Access::Write, keys)?;
        if lease != LeaseId::NONE {
            // Attaching a key to a lease requires write access to all of the lease's keys, as revoking it
            // does.
            self.check_lease_keys(Access::Write, lease)?;
        }
        if prev_kv { self.check_keys(Access::Read, keys) } else { Ok(()) }
    }

    fn check_delete(&mut self, delete: &DeleteRange<'_>) -> Result<(), CheckInterruption> {
        let DeleteRange { keys, prev_kv } = *delete;
        self.check_keys(Access::Write, keys)?;
        if prev_kv { self.check_keys(Access::Read, keys) } else { Ok(()) }
    }

    fn check_keys(&mut self, access: Access, keys: KeyRange<'_>) -> Result<(), CheckInterruption> {
        self.visited += 1;
        if self.visited > self.task.passed {
            self.spend()?;
            self.auth.check(self.principal, access, keys).map_err(CheckInterruption::Denied)?;
            self.task.passed = self.visited;
        }
        Ok(())
    }

    /// Checks the keys attached to a lease. Within one request, `access` is the same for all leases.
    ///
    /// The permission that covers one key also covers all later keys up to the end of its range, so those are
    /// skipped. The work therefore depends on the number of permissions, and not on the size of the lease.
    fn check_lease_keys(&mut self, access: Access, id: LeaseId) -> Result<(), CheckInterruption> {
        if self.auth.is_root(self.principal) || self.task.passed_leases.contains(&id) {
            return Ok(());
        }
        loop {
            self.spend()?;
            let next = first_lease_key(self.view, id, &self.task.next_lease_key)
                .map_err(CheckInterruption::Missed)?;
            let Some(key) = next else { break };
            self.budget.pay(LEASE_KEY_UNITS);
            self.budget.charge(key.len());
            self.auth
                .check(self.principal, access, KeyRange::new(&key, &[]))
                .map_err(CheckInterruption::Denied)?;
            self.task.next_lease_key = match self.auth.granted_end(self.principal, access, &key) {
                RangeEnd::Single => [&key[..], &[0]].concat(),
                RangeEnd::Before(bound) => bound.to_vec(),
                RangeEnd::Unbounded => break,
            };
        }
        self.task.next_lease_key.clear();
        self.task.passed_leases.insert(id);
        Ok(())
    }

    fn spend(&mut self) -> Result<(), CheckInterruption> {
        if self.budget.spend() { Ok(()) } else { Err(CheckInterruption::OutOfBudget) }
    }
}

/// Returns the first key attached to lease `id` that is not less than `from`.
fn first_lease_key<R: ReadPages>(
    view: &View<'_, R>,
    id: LeaseId,
    from: &[u8],
) -> Result<Option<Vec<u8>>, CacheMiss> {
    let from = Some(from).filter(|from| !from.is_empty());
    if let Some(from) = from
        && view.index.row(Table::LeaseKeys, &record::attachment_row(id, from))?.is_some()
    {
        return Ok(Some(from.to_vec()));
    }
    let mut first = None;
    view.lease_keys(id, from, |key| {
        first = Some(key.to_vec());
        false
    })?;
    Ok(first)
}
