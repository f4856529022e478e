//! The RPCs of etcd's services. Each module decodes the requests of one service, handles them, and encodes
//! the responses.
//!
//! A handler is a function from a request and the store to an [`Action`]. It keeps no state and cannot reach
//! a connection, so it can neither wait on its own nor hold memory that is not charged. To add an RPC, write
//! its handler, add its row to the [route table](crate::route), and name it in [`on_replica`].
//!
//! Checks run in the same order as in etcd, so that clients get the same error: decoding, the quota,
//! validation of the request's fields, and finally the checks that depend on stored state.
//!
//! - [`kv`], [`lease`], [`cluster`], [`maintenance`], [`auth`], [`concurrency`] and [`health`] are the
//!   services. `Watch` has a component of its own, because its streams share state.
//! - [`scan`] lists the reads that run in slices.
//! - `work` estimates what a request costs to decode and check.
//! - [`header`] builds the `ResponseHeader`.
//! - [`encoder`] encodes responses of any size incrementally, following a layout computed by `plan`. It reads
//!   stored key-value pairs through [`records`].

mod action;
pub mod auth;
pub mod cluster;
pub mod concurrency;
pub(crate) mod deferred;
pub mod encoder;
pub mod header;
pub mod health;
pub mod health_report;
pub mod kv;
pub mod lease;
pub mod maintenance;
mod plan;
pub mod records;
pub mod request_key;
pub mod scan;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod work;

use engine::apply::is_read_only;
use engine::replica::Replica;
use engine::request::{Txn, Write};
use net::pb::wire::Malformed;

use crate::route::{KvMethod, Method, OnLearner};
pub use action::{
    Action, Condition, Context, HandlerStop, Job, Reply, Stage, StreamAction, Submission, replica_of,
};
use kv::{Read, hot};

/// A request with a single message, sorted by the thread that can serve it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request<'a> {
    /// Any thread can serve the request with [`kv::read`].
    Read(Read<'a>),
    /// Only the replica thread can serve the request, with [`on_replica`].
    ForReplica(ReplicaRequest<'a>),
}

/// A request that needs the replica. It is decoded only as far as was necessary to find that out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaRequest<'a> {
    /// A transaction that may write.
    Txn {
        /// The decoded request.
        txn: Txn<'a>,
        /// Whether a frontend thread has run the checks that need no stored data.
        is_validated: bool,
    },
    /// The method and the encoded message of any other request.
    Encoded(Method, &'a [u8]),
}

/// Decides which thread can serve a request. `txn_ops_max` is `--max-txn-ops`.
///
/// As in etcd, a transaction is a read if both branches contain only ranges. A nested transaction always
/// makes it a write. The request is not validated, because the errors of authentication and of the quota take
/// precedence.
///
/// # Errors
///
/// Returns [`Malformed`] if a range or a transaction is not valid protobuf.
#[inline]
pub fn classify(method: Method, message: &[u8], txn_ops_max: usize) -> Result<Request<'_>, Malformed> {
    Ok(match method {
        Method::Kv(KvMethod::Range) => Request::Read(Read::Range(hot::decode_range(message)?)),
        Method::Kv(KvMethod::RangeStream) => Request::Read(Read::Stream(hot::decode_range(message)?)),
        Method::Kv(KvMethod::Txn) => match hot::decode_txn(message, txn_ops_max)? {
            txn if is_read_only(&txn) => Request::Read(Read::Txn(txn)),
            txn => Request::ForReplica(ReplicaRequest::Txn { txn, is_validated: false }),
        },
        _ => Request::ForReplica(ReplicaRequest::Encoded(method, message)),
    })
}

/// Returns whether a learner serves a request. An undecodable range is admitted, so that it fails with a
/// decoding error.
pub fn learner_serves(method: Method, message: &[u8]) -> bool {
    match method.on_learner() {
        OnLearner::Served => true,
        OnLearner::Rejected => false,
        OnLearner::IfSerializable => hot::decode_range(message).map_or(true, |range| range.serializable),
    }
}

/// Runs the handler of a request that needs the replica.
///
/// # Errors
///
/// Returns the handler's [`HandlerStop`].
///
/// # Panics
///
/// Panics if the request is not a result of [`classify`], or if its method takes a request stream.
#[inline]
pub fn on_replica<'a>(
    context: &Context<'_>,
    request: ReplicaRequest<'a>,
    replica: &mut Replica,
) -> Result<Action<'a>, HandlerStop> {
    use Method::*;
    let (method, message) = match request {
        ReplicaRequest::Txn { txn, is_validated } => {
            return kv::write(context, Write::Txn(txn), is_validated, replica);
        }
        ReplicaRequest::Encoded(method, message) => (method, message),
    };
    match method {
        Kv(KvMethod::Put) => kv::write(context, Write::Put(hot::decode_put(message)?), false, replica),
        Kv(KvMethod::DeleteRange) => {
            kv::write(context, Write::DeleteRange(hot::decode_delete_range(message)?), false, replica)
        }
        Kv(KvMethod::Compact) => {
            kv::write(context, Write::Compact(hot::decode_compact(message)?), false, replica)
        }
        LeaseGrant => lease::grant(context, message, replica),
        LeaseRevoke => lease::revoke(message),
        LeaseTimeToLive => lease::time_to_live(context, message, replica),
        LeaseLeases => lease::list(context, message, replica),
        MemberList => cluster::list(context, message, replica),
        MemberAdd => cluster::add(context, message, replica),
        MemberRemove | MemberUpdate | MemberPromote => cluster::change(context, method, message, replica),
        Alarm => maintenance::alarm(context, message, replica),
        Status => maintenance::status(context, message, replica),
        Defragment => maintenance::defragment(context, replica),
        Hash => maintenance::hash(context, replica),
        HashKV => maintenance::hash_kv(context, message, replica),
        Snapshot => maintenance::snapshot(context, message, replica),
        MoveLeader => maintenance::move_leader(context, message, replica),
        Downgrade => maintenance::downgrade(context, message, replica),
        AuthEnable
        | AuthDisable
        | AuthStatus
        | Authenticate
        | AuthUserAdd
        | AuthUserGet
        | AuthUserList
        | AuthUserDelete
        | AuthUserChangePassword
        | AuthUserGrantRole
        | AuthUserRevokeRole
        | AuthRoleAdd
        | AuthRoleGet
        | AuthRoleList
        | AuthRoleDelete
        | AuthRoleGrantPermission
        | AuthRoleRevokePermission => auth::handle(context, method, message, replica),
        Lock | Unlock | ElectionCampaign | ElectionProclaim | ElectionLeader | ElectionObserve
        | ElectionResign => Ok(concurrency::begin(message)),
        HealthCheck | HealthList | HealthWatch => health::handle(method, message, replica),
        Kv(KvMethod::Range | KvMethod::RangeStream | KvMethod::Txn) | Watch | LeaseKeepAlive => {
            unreachable!("{method:?} is not classified as an encoded request")
        }
    }
}

#[cfg(test)]
mod tests {
    use engine::error::ApiError;

    use super::*;

    /// Returns whether a request is a serializable read, or `None` if it needs the replica.
    fn is_serializable(method: KvMethod, message: &[u8]) -> Option<bool> {
        match classify(Method::Kv(method), message, 128).unwrap() {
            Request::Read(read) => Some(read.is_serializable()),
            Request::ForReplica(_) => None,
        }
    }

    #[test]
    fn requests_are_classified_as_serializable_linearizable_or_proposed() {
        assert_eq!(is_serializable(KvMethod::Range, b""), Some(false));
        assert_eq!(is_serializable(KvMethod::Range, b"\x38\x01"), Some(true));
        for method in [KvMethod::Put, KvMethod::DeleteRange, KvMethod::Compact] {
            assert_eq!(is_serializable(method, b""), None);
        }
        let (range, serializable) = (b"\x12\x02\x0a\0", b"\x12\x04\x0a\x02\x38\x01");
        let in_failure = b"\x1a\x02\x0a\0";
        let (put, nested) = (b"\x12\x02\x12\0", b"\x12\x02\x22\0");
        let txn = |message: &[u8]| is_serializable(KvMethod::Txn, message);
        assert_eq!(txn(b""), Some(true));
        assert_eq!(txn(serializable), Some(true));
        assert_eq!(txn(range), Some(false));
        assert_eq!(txn(&[&serializable[..], in_failure].concat()), Some(false));
        assert_eq!(txn(&[&range[..], put].concat()), None);
        assert_eq!(txn(nested), None);
    }

    #[test]
    fn requests_are_decoded_and_checked_by_their_method() {
        let range = |message| Read::Range(hot::decode_range(message).unwrap()).check(128);
        assert_eq!(range(b"\x0a\x01a"), Ok(()));
        assert_eq!(range(b"\x0a\x01a\x28\x7f"), Err(ApiError::InvalidSortOption.into()));
        let write = |write: Write<'_>| kv::check_write(&write, 128);
        assert_eq!(write(Write::Put(hot::decode_put(b"\x12\x01v").unwrap())), Err(ApiError::EmptyKey));
        assert_eq!(
            write(Write::DeleteRange(hot::decode_delete_range(b"").unwrap())),
            Err(ApiError::EmptyKey)
        );
        assert_eq!(write(Write::Compact(hot::decode_compact(b"").unwrap())), Ok(()));
        let txn = |message: &[u8]| write(Write::Txn(hot::decode_txn(message, 128).unwrap()));
        assert_eq!(txn(b"\x12\x00"), Err(ApiError::KeyNotFound));
        assert_eq!(txn(&b"\x12\0".repeat(1000)), Err(ApiError::TooManyOps));
    }
}
