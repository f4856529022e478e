//! Whether whoever asked for a write may have it: etcd's `apply/apply_auth.go`. Judged when it is applied, alike on all
//! members, for a right may have gone since it was proposed.

use crate::auth::permission::Access;
use crate::auth::{Auth, By};
use crate::error::ApiError;
use crate::mvcc::Cold;
use crate::mvcc::scan::Budget;
use crate::mvcc::view::View;
use crate::pager::page::ReadPages;
use crate::request::{AlarmAction, KeyRange, Op, Put, Txn, Write};
use crate::types::LeaseId;

/// A verdict, unless something is cold.
type Verdict = Result<Result<(), ApiError>, Cold>;

/// Goes on only if something is allowed.
macro_rules! allowed {
    ($verdict:expr) => {
        if let Err(error) = $verdict {
            return Ok(Err(error));
        }
    };
}

/// Judges a write, of which `view` is what it would change. What it looks at costs the `budget`, and none of that is left out
/// when it is used up.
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

/// Judges what somebody asks for.
pub struct Judge<'a, 'v, R> {
    auth: &'a Auth,
    view: &'a View<'v, R>,
    by: By<'a>,
    /// Keys of leases that were looked at. There may be many.
    passed: u32,
}

impl<'a, 'v, R: ReadPages> Judge<'a, 'v, R> {
    /// Who asks is `by`, about what `view` shows.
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
            // It judges for itself.
            Write::Auth(_) => Ok(Ok(())),
        }
    }

    /// A transaction, one that only reads as well: all of it counts, whatever branch it takes.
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
            // Whoever may attach a key may end the lease, and with it the others.
            allowed!(self.lease(Access::Write, put.lease)?);
        }
        Ok(if put.prev_kv { self.auth.check(self.by, Access::Read, keys) } else { Ok(()) })
    }

    fn delete(&self, keys: KeyRange<'_>, prev_kv: bool) -> Result<(), ApiError> {
        self.auth.check(self.by, Access::Write, keys)?;
        if prev_kv { self.auth.check(self.by, Access::Read, keys) } else { Ok(()) }
    }

    /// All keys that are attached to a lease, to be read or written.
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
