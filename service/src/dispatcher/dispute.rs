//! Keeps the data of a cluster from its clients while it may have been founded by members that started without their own.
//!
//! The replica decides whether the founding is *disputed* (`MemberStatus::claimant`). The calls with which an operator
//! examines, saves and changes the cluster then continue to work, and all others fail with [`ApiError::Disputed`].
//!
//! Its code is `UNAVAILABLE`, because that is what clients would get if the members had not started at all. etcd's Go
//! client then repeats reads, and reopens its watches and renewals until the right data is served. It would close the
//! watches for good after `no leader` or `corrupt cluster`. The stream of a call is not refused, as by a member that sheds
//! its clients, because no other member would serve the call, and a refusal carries no message.
//!
//! [`ApiError::Disputed`]: engine::error::ApiError::Disputed

use engine::replica::view::ReadStore;
use engine::types::MemberId;

use crate::calls::lifecycle::OpenCalls;
use crate::calls::table::CallState;
use crate::error::RpcError;
use crate::route::Method;

/// Returns the error for a request of `method`, if a dispute keeps the member from serving it.
///
/// A call is checked at each of its steps, so a linearizable read sees every dispute that was recorded before it began.
#[inline]
pub(super) fn refusal(method: Method, store: &impl ReadStore) -> Option<RpcError> {
    store.claimant().filter(|_| !is_for_operators(method)).map(RpcError::disputed)
}

/// Returns whether `method` reports on the cluster or administers it, and neither shows nor changes keys, leases or users.
#[cold]
fn is_for_operators(method: Method) -> bool {
    use Method::*;
    method.is_health_check()
        || matches!(method, MemberAdd | MemberRemove | MemberUpdate | MemberList | MemberPromote)
        || matches!(method, Alarm | Status | Defragment | Hash | HashKV | Snapshot | MoveLeader | Downgrade)
        || matches!(method, Authenticate | AuthStatus)
}

/// Ends the watches and the renewals of one thread, because `claimant` has begun a dispute. The locks and the elections
/// that are waiting end with their watches.
#[cold]
pub(super) fn end_streams(claimant: MemberId, open: &mut OpenCalls) {
    let status = RpcError::disputed(claimant).into();
    let is_stream = |state: &mut CallState| {
        matches!(state, CallState::Watch(_) | CallState::KeepAlive(_) | CallState::AwaitingAuth(_))
    };
    for call_key in open.resources.calls.select(is_stream) {
        open.cut_short(call_key, &status);
    }
}
