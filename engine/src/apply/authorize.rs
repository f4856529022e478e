//! Permission checks for writes, following etcd's `apply/apply_auth.go`.
//!
//! Writes are authorized when they are applied, identically on every member, because a permission may have
//! been revoked since the write was proposed. The service layer also uses [`Authorizer`] for reads.

use crate::auth::permission::Access;
use crate::auth::{Auth, By};
use crate::error::ApiError;
use crate::mvcc::Cold;
use crate::mvcc::scan::Budget;
use crate::mvcc::view::View;
use crate::pager::page::ReadPages;
use crate::request::{AlarmAction, KeyRange, Op, Put, Txn, Write};
use crate::types::LeaseId;

/// The result of a permission check. The outer error is a cache miss, and the inner error is a denial.
type Verdict = Result<Result<(), ApiError>, Cold>;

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
    by: By<'_>,
    write: &Write<'_>,
    budget: &mut Budget,
) -> Verdict {
    if !auth.enabled || by == By::Member {
        return Ok(Ok(()));
    }
    let mut judge = Judge::new(auth, view, by);
    let verdict = judge.write(write);
    budget.pay(judge.passed);
    verdict
}

/// Checks the permissions of one principal for requests that involve several keys or a lease.
pub struct Judge<'a, 'v, R> {
    auth: &'a Auth,
    view: &'a View<'v, R>,
    by: By<'a>,
    /// The number of lease keys visited so far. A lease can have many, so they are charged to the budget.
    passed: u32,
}

impl<'a, 'v, R: ReadPages> Judge<'a, 'v, R> {
    /// Creates an authorizer for `principal`. The keys attached to leases are looked up in `view`.
    pub fn new(auth: &'a Auth, view: &'a View<'v, R>, by: By<'a>) -> Self {
        Judge { auth, view, by, passed: 0 }
    }

    fn write(&mut self, write: &Write<'_>) -> Verdict {
        match write {
            Write::Put(put) => self.put(put),
            Write::DeleteRange(delete) => Ok(self.delete(delete.keys, delete.prev_kv)),
            Write::Txn(txn) => self.txn(txn),
            Write::Alarm(alarm) if alarm.action == AlarmAction::Get => Ok(self.auth.check_known(self.by)),
            Write::Compact(_) | Write::Alarm(_) | Write::LeaseCheckpoint(_) => {
                Ok(self.auth.check_admin(self.by))
            }
            Write::LeaseGrant(_) => Ok(self.auth.check_known(self.by)),
            Write::LeaseRevoke(id) => self.lease(Access::Write, *id),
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
    pub fn txn(&mut self, txn: &Txn<'_>) -> Verdict {
        for compare in &txn.compare {
            allowed!(self.auth.check(self.by, Access::Read, compare.keys));
        }
        for op in txn.success.iter().chain(&txn.failure) {
            allowed!(match op {
                Op::Unset => Ok(()),
                Op::Range(range) => self.auth.check(self.by, Access::Read, range.keys),
                Op::Put(put) => self.put(put)?,
                Op::DeleteRange(delete) => self.delete(delete.keys, delete.prev_kv),
                Op::Txn(nested) => self.txn(nested)?,
            });
        }
        Ok(Ok(()))
    }

    fn put(&mut self, put: &Put<'_>) -> Verdict {
        let keys = KeyRange::new(put.key, &[]);
        allowed!(self.auth.check(self.by, Access::Write, keys));
        if put.lease != LeaseId::NONE {
            // Attaching a key to a lease requires write access to all of the lease's keys, as revoking it
            // does.
            allowed!(self.lease(Access::Write, put.lease)?);
        }
        Ok(if put.prev_kv { self.auth.check(self.by, Access::Read, keys) } else { Ok(()) })
    }

    fn delete(&self, keys: KeyRange<'_>, prev_kv: bool) -> Result<(), ApiError> {
        self.auth.check(self.by, Access::Write, keys)?;
        if prev_kv { self.auth.check(self.by, Access::Read, keys) } else { Ok(()) }
    }

    /// Checks that the principal has `access` to every key attached to lease `id`.
    ///
    /// # Errors
    ///
    /// The outer error is a [`CacheMiss`] on the index. The inner error is the denial to return to the
    /// client.
    pub fn lease(&mut self, access: Access, id: LeaseId) -> Verdict {
        allowed!(self.auth.check_known(self.by));
        if !self.auth.enabled || self.auth.is_root(self.by) {
            return Ok(Ok(()));
        }
        let mut verdict = Ok(());
        self.view.lease_keys(id, None, |key| {
            self.passed += 1;
            verdict = self.auth.check(self.by, access, KeyRange::new(key, &[]));
            verdict.is_ok()
        })?;
        Ok(verdict)
    }
}
