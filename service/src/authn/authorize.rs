//! Authorization: checks whether the authenticated caller may perform a request.
//!
//! The checks are methods of the [`Caller`], and they all pass when authentication is
//! disabled. Writes are not checked here. They carry the user name into the Raft log and are authorized when
//! they are applied.
//!
//! A check may have to read the store, so it returns a nested result. The outer error is a cache miss, after
//! which the check must be repeated. The inner result is the decision.

use engine::apply::Authorizer;
use engine::auth::Access;
use engine::error::ApiError;
use engine::mvcc::CacheMiss;
use engine::replica::Replica;
use engine::replica::view::ReadStore;
use engine::request::Txn;
use engine::types::LeaseId;

use super::Caller;

impl Caller {
    /// Checks that the caller may read every key that a read-only transaction accesses.
    pub fn authorize_txn(
        &self,
        txn: &Txn<'_>,
        store: &impl ReadStore,
    ) -> Result<Result<(), ApiError>, CacheMiss> {
        let auth = store.auth();
        if !auth.enabled {
            return Ok(Ok(()));
        }
        Authorizer::new(auth, &store.view(), self.principal()).check_txn(txn)
    }

    /// Checks that the caller has `access` to every key attached to a lease, and adds the work to `units`.
    pub fn authorize_lease(
        &self,
        access: Access,
        id: LeaseId,
        replica: &Replica,
        units: &mut u32,
    ) -> Result<Result<(), ApiError>, CacheMiss> {
        Authorizer::new(replica.auth(), &replica.view(), self.principal()).check_lease_keys(access, id, units)
    }
}
