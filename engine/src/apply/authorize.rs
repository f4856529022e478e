//! Permission checks for writes, following etcd's `apply/apply_auth.go`.
//!
//! Writes are authorized when they are applied, identically on every member, because a permission may have
//! been revoked since the write was proposed. The service layer also uses [`Authorizer`] for reads.

use crate::auth::permission::Access;
use crate::auth::{Auth, Principal};
use crate::error::ApiError;
use crate::mvcc::CacheMiss;
use crate::mvcc::scan::Budget;
use crate::mvcc::view::View;
use crate::pager::page::ReadPages;
use crate::request::{AlarmAction, KeyRange, Op, Put, Txn, Write};
use crate::types::LeaseId;

/// The result of a permission check. The outer error is a cache miss, and the inner error is a denial.
type AuthzResult = Result<Result<(), ApiError>, CacheMiss>;

/// Returns from the enclosing function if the given check was denied.
macro_rules! allowed {
    ($verdict:expr) => {
        if let Err(error) = $verdict {
            return Ok(Err(error));
        }
    };
}

/// Checks whether `principal` may perform `write` on the state in `view`.
///
/// Each lease key that the check visits costs one unit of `budget`. The check always runs to completion, even
/// if that exhausts the budget.
///
/// # Errors
///
/// The outer error is a [`CacheMiss`] on the index. The inner error is the denial to return to the client.
pub fn check<R: ReadPages>(
    auth: &Auth,
    view: &View<'_, R>,
    principal: Principal<'_>,
    write: &Write<'_>,
    budget: &mut Budget,
) -> AuthzResult {
    if !auth.enabled || principal == Principal::Member {
        return Ok(Ok(()));
    }
    let mut authorizer = Authorizer::new(auth, view, principal);
    let result = authorizer.check_write(write);
    budget.pay(authorizer.lease_keys_visited);
    result
}

/// Checks the permissions of one principal for requests that involve several keys or a lease.
pub struct Authorizer<'a, 'v, R> {
    auth: &'a Auth,
    view: &'a View<'v, R>,
    principal: Principal<'a>,
    /// The number of lease keys visited so far. A lease can have many, so they are charged to the budget.
    lease_keys_visited: u32,
}

impl<'a, 'v, R: ReadPages> Authorizer<'a, 'v, R> {
    /// Creates an authorizer for `principal`. The keys attached to leases are looked up in `view`.
    pub fn new(auth: &'a Auth, view: &'a View<'v, R>, principal: Principal<'a>) -> Self {
        Authorizer { auth, view, principal, lease_keys_visited: 0 }
    }

    fn check_write(&mut self, write: &Write<'_>) -> AuthzResult {
        match write {
            Write::Put(put) => self.check_put(put),
            Write::DeleteRange(delete) => Ok(self.check_delete(delete.keys, delete.prev_kv)),
            Write::Txn(txn) => self.check_txn(txn),
            Write::Alarm(alarm) if alarm.action == AlarmAction::Get => {
                Ok(self.auth.check_authenticated(self.principal))
            }
            Write::Compact(_) | Write::Alarm(_) | Write::LeaseCheckpoint(_) => {
                Ok(self.auth.check_admin(self.principal))
            }
            Write::LeaseGrant(_) => Ok(self.auth.check_authenticated(self.principal)),
            Write::LeaseRevoke(id) => self.check_lease_keys(Access::Write, *id),
            // `Auth::execute` does its own permission checks.
            Write::Auth(_) => Ok(Ok(())),
        }
    }

    /// Checks a transaction, which may be read-only. All compares and both branches must be permitted,
    /// regardless of which branch will run.
    ///
    /// # Errors
    ///
    /// The outer error is a [`CacheMiss`] on the index. The inner error is the denial to return to the
    /// client.
    pub fn check_txn(&mut self, txn: &Txn<'_>) -> AuthzResult {
        for compare in &txn.compare {
            allowed!(self.auth.check(self.principal, Access::Read, compare.keys));
        }
        for op in txn.success.iter().chain(&txn.failure) {
            allowed!(match op {
                Op::Unset => Ok(()),
                Op::Range(range) => self.auth.check(self.principal, Access::Read, range.keys),
                Op::Put(put) => self.check_put(put)?,
                Op::DeleteRange(delete) => self.check_delete(delete.keys, delete.prev_kv),
                Op::Txn(nested) => self.check_txn(nested)?,
            });
        }
        Ok(Ok(()))
    }

    fn check_put(&mut self, put: &Put<'_>) -> AuthzResult {
        let keys = KeyRange::new(put.key, &[]);
        allowed!(self.auth.check(self.principal, Access::Write, keys));
        if put.lease != LeaseId::NONE {
            // Attaching a key to a lease requires write access to all of the lease's keys, as revoking it
            // does.
            allowed!(self.check_lease_keys(Access::Write, put.lease)?);
        }
        Ok(if put.prev_kv { self.auth.check(self.principal, Access::Read, keys) } else { Ok(()) })
    }

    fn check_delete(&self, keys: KeyRange<'_>, prev_kv: bool) -> Result<(), ApiError> {
        self.auth.check(self.principal, Access::Write, keys)?;
        if prev_kv { self.auth.check(self.principal, Access::Read, keys) } else { Ok(()) }
    }

    /// Checks that the principal has `access` to every key attached to lease `id`.
    ///
    /// # Errors
    ///
    /// The outer error is a [`CacheMiss`] on the index. The inner error is the denial to return to the
    /// client.
    pub fn check_lease_keys(&mut self, access: Access, id: LeaseId) -> AuthzResult {
        allowed!(self.auth.check_authenticated(self.principal));
        if !self.auth.enabled || self.auth.is_root(self.principal) {
            return Ok(Ok(()));
        }
        let mut result = Ok(());
        self.view.lease_keys(id, None, |key| {
            self.lease_keys_visited += 1;
            result = self.auth.check(self.principal, access, KeyRange::new(key, &[]));
            result.is_ok()
        })?;
        Ok(result)
    }
}
