//! The local calls that a member makes on its own behalf: for health checks, automatic compaction and startup.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use engine::error::ApiError;
use engine::replica::{CallId, Replica};
use engine::types::Revision;
use net::grpc::LocalCall;
use net::grpc::local::LOCAL_CALL_ID;
use net::pb::etcdserverpb::{CompactionRequest, MemberListRequest};
use prost::Message;

use super::{CallKey, Dispatcher, LocalCaller, PendingCall};
use crate::api::RpcError;

/// A call by [`LocalCaller::Member`]. It is a future of the call's outcome, and dropping it cancels the call.
///
/// The call fails with [`ApiError::Reopening`] if the store is being replaced.
#[derive(Debug)]
pub struct MemberCall(LocalCall);

impl Future for MemberCall {
    type Output = Result<(), ApiError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), ApiError>> {
        self.0.poll_unary(context).map_ok(drop).map_err(|status| {
            let error = ApiError::ALL.iter().find(|error| error.text() == status.message);
            error.copied().unwrap_or(ApiError::Stopped)
        })
    }
}

impl Dispatcher {
    /// Starts a call that completes when a linearizable read could be served: the leader has confirmed a read
    /// index, and this member has applied it. It fails as a client's read would.
    pub fn linearizable_read(&mut self, now: Instant) -> MemberCall {
        // This request waits for a read index like a range, but needs nothing from the disk.
        let request = MemberListRequest { linearizable: true };
        self.call_as_member(now, "/etcdserverpb.Cluster/MemberList", &request)
    }

    /// Starts a compaction at `revision`. It fails as a client's `Compact` call would.
    pub fn compact(&mut self, now: Instant, revision: Revision) -> MemberCall {
        let request = CompactionRequest { revision: revision.0, physical: false };
        self.call_as_member(now, "/etcdserverpb.KV/Compact", &request)
    }

    /// Starts the initial corruption check, which compares this member's data with that of the other members.
    /// It fails with [`ApiError::Corrupt`] if the data differs.
    pub fn check_for_corruption(&mut self, now: Instant, replica: &mut Replica) -> MemberCall {
        // Clients have no method for this check, so the call is never sent a request. It only carries the
        // result.
        let (conn, call) = self
            .open_local(now, "/etcdserverpb.Maintenance/HashKV", LocalCaller::Member)
            .expect("the method is in the route table");
        let call_key = CallKey { conn, call: LOCAL_CALL_ID };
        if self.is_suspended {
            self.end_call(call_key, &RpcError::from(ApiError::Reopening).into());
        } else {
            let key = self.pending.insert(PendingCall::CorruptionCheck(call_key));
            replica.begin_initial_corruption_check(CallId(key.to_u64()));
        }
        MemberCall(call)
    }

    fn call_as_member(&mut self, now: Instant, path: &str, request: &impl Message) -> MemberCall {
        let call = self.call_local(now, path, LocalCaller::Member).expect("the method is in the route table");
        call.send(request.encode_to_vec());
        MemberCall(call)
    }
}
