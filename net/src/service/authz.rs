//! Authorization: checks whether the authenticated caller may perform a request.
//!
//! The checks use the caller that `authn` determined most recently, and they all pass when authentication is
//! disabled. Writes are not checked here. They carry the user name into the Raft log and are authorized when
//! they are applied.
//!
//! A check may have to read the store, so it returns a nested result. The outer error is a cache miss, after
//! which the check must be repeated. The inner result is the decision.

use engine::apply::authorize::Judge;
use engine::auth::permission::Access;
use engine::error::ApiError;
use engine::mvcc::Cold;
use engine::replica::Replica;
use engine::replica::view::Backend;
use engine::types::LeaseId;

use super::Front;
use crate::api::kv::KvRequest;
use crate::api::route::Method;
use crate::api::{cluster, lease};
use crate::concurrency::is_recipe;

impl Front {
    /// Checks that the caller may read every key that a range or a read-only transaction accesses.
    pub(super) fn check_read(
        &self,
        request: &KvRequest<'_>,
        backend: &impl Backend,
    ) -> Result<Result<(), ApiError>, Cold> {
        let Some(auth) = backend.auth_here().filter(|auth| auth.enabled) else { return Ok(Ok(())) };
        match request {
            KvRequest::Range(range) => Ok(auth.check(self.by(), Access::Read, range.keys)),
            KvRequest::Txn(txn) => Judge::new(auth, &backend.view(), self.by()).txn(txn),
            request => unreachable!("expected a read request, got {request:?}"),
        }
    }

    /// Checks that the caller has `access` to every key attached to a lease.
    pub(super) fn check_lease(
        &self,
        access: Access,
        id: LeaseId,
        replica: &Replica,
    ) -> Result<Result<(), ApiError>, Cold> {
        Judge::new(replica.auth(), &replica.view(), self.by()).lease(access, id)
    }

    /// Checks that the caller may call a method outside the KV service. Proposed writes and Auth requests
    /// pass here, because they are authorized when they are applied.
    pub(super) fn check_method(
        &self,
        method: Method,
        message: &[u8],
        replica: &Replica,
    ) -> Result<Result<(), ApiError>, Cold> {
        use Method::*;
        let auth = replica.auth();
        if !auth.enabled {
            return Ok(Ok(()));
        }
        match method {
            // As in etcd, invalid peer URLs are reported before missing permissions. The handler rejects the
            // request.
            MemberAdd if cluster::decode_member_add(message, 0).is_err() => Ok(Ok(())),
            MemberAdd | MemberRemove | MemberUpdate | MemberPromote | Defragment | Hash | HashKV
            | Snapshot | MoveLeader | Downgrade => Ok(auth.check_admin(self.by())),
            LeaseTimeToLive => match lease::decode_time_to_live(message) {
                Ok((id, true)) => self.check_lease(Access::Read, id, replica),
                _ => Ok(auth.check_known(self.by())),
            },
            LeaseLeases if !auth.is_root(self.by()) => {
                for id in replica.lessor().by_due() {
                    if let Err(error) = self.check_lease(Access::Read, id, replica)? {
                        return Ok(Err(error));
                    }
                }
                Ok(auth.check_known(self.by()))
            }
            MemberList | Status | LeaseLeases => Ok(auth.check_known(self.by())),
            // The internal calls that implement locks and elections carry only the user name, so an outdated
            // auth revision must be detected here.
            method if is_recipe(method) => Ok(auth.check_revision(self.by())),
            _ => Ok(Ok(())),
        }
    }
}
