//! Authorization: checks whether the authenticated caller may perform a request.
//!
//! The checks are methods of the [`Caller`] that `authn` determined, and they all pass when authentication is
//! disabled. Writes are not checked here. They carry the user name into the Raft log and are authorized when
//! they are applied.
//!
//! A check may have to read the store, so it returns a nested result. The outer error is a cache miss, after
//! which the check must be repeated. The inner result is the decision.

use engine::apply::authorize::Authorizer;
use engine::auth::permission::Access;
use engine::error::ApiError;
use engine::mvcc::CacheMiss;
use engine::replica::Replica;
use engine::replica::view::ReadStore;
use engine::types::LeaseId;

use super::authn::Caller;
use crate::api::kv::KvRequest;
use crate::api::route::Method;
use crate::api::{cluster, lease};
use crate::concurrency::is_concurrency_method;

impl Caller {
    /// Checks that the caller may read every key that a range or a read-only transaction accesses.
    pub(super) fn authorize_read(
        &self,
        request: &KvRequest<'_>,
        store: &impl ReadStore,
    ) -> Result<Result<(), ApiError>, CacheMiss> {
        let auth = store.auth();
        if !auth.enabled {
            return Ok(Ok(()));
        }
        match request {
            KvRequest::Range(range) => Ok(auth.check(self.principal(), Access::Read, range.keys)),
            KvRequest::Txn(txn) => Authorizer::new(auth, &store.view(), self.principal()).check_txn(txn),
            request => unreachable!("expected a read request, got {request:?}"),
        }
    }

    /// Checks that the caller has `access` to every key attached to a lease.
    pub(super) fn authorize_lease(
        &self,
        access: Access,
        id: LeaseId,
        replica: &Replica,
    ) -> Result<Result<(), ApiError>, CacheMiss> {
        Authorizer::new(replica.auth(), &replica.view(), self.principal()).check_lease_keys(access, id)
    }

    /// Checks that the caller may call a method outside the KV service. Proposed writes and Auth requests
    /// pass here, because they are authorized when they are applied.
    pub(super) fn authorize_method(
        &self,
        method: Method,
        message: &[u8],
        replica: &Replica,
    ) -> Result<Result<(), ApiError>, CacheMiss> {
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
            | Snapshot | MoveLeader | Downgrade => Ok(auth.check_admin(self.principal())),
            LeaseTimeToLive => match lease::decode_time_to_live(message) {
                Ok((id, true)) => self.authorize_lease(Access::Read, id, replica),
                _ => Ok(auth.check_authenticated(self.principal())),
            },
            // The scan that serves `LeaseLeases` also checks the keys of each lease.
            MemberList | Status | LeaseLeases => Ok(auth.check_authenticated(self.principal())),
            // The internal calls that implement locks and elections carry only the user name, so an outdated
            // auth revision must be detected here.
            method if is_concurrency_method(method) => Ok(auth.check_revision(self.principal())),
            _ => Ok(Ok(())),
        }
    }
}
