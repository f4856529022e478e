//! The local calls that a member makes on its own behalf: for health checks, automatic compaction and
//! startup.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use engine::error::ApiError;
use engine::types::Revision;
use net::grpc::LocalCall;
use net::pb::etcdserverpb::{CompactionRequest, MemberListRequest};
use prost::Message;

use super::{Connections, LocalCaller};
use crate::error::RpcError;

/// A call by [`LocalCaller::Member`]. It is a future of the call's outcome, and dropping it cancels the call.
///
/// The call fails with [`ApiError::Reopening`] if the store is being replaced, and with [`ApiError::Stuck`]
/// while the member sends its clients elsewhere.
#[derive(Debug)]
pub struct MemberCall(pub(crate) LocalCall);

impl Future for MemberCall {
    type Output = Result<(), ApiError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), ApiError>> {
        let outcome = self.0.poll_unary(context).map_ok(drop);
        outcome.map_err(|status| RpcError::parse(&status.message).unwrap_or(ApiError::Stopped))
    }
}

impl MemberCall {
    /// Starts a call that completes when a linearizable read could be served: the leader has confirmed a read
    /// index, and this member has applied it. It fails as a client's read would.
    pub fn linearizable_read(connections: &mut Connections, now: Instant) -> MemberCall {
        // This request waits for a read index like a range, but needs nothing from the disk.
        let request = MemberListRequest { linearizable: true };
        MemberCall::start(connections, now, "/etcdserverpb.Cluster/MemberList", &request)
    }

    /// Starts a compaction at `revision`. It fails as a client's `Compact` call would.
    pub fn compact(connections: &mut Connections, now: Instant, revision: Revision) -> MemberCall {
        let request = CompactionRequest { revision: revision.0, physical: false };
        MemberCall::start(connections, now, "/etcdserverpb.KV/Compact", &request)
    }

    fn start(connections: &mut Connections, now: Instant, path: &str, request: &impl Message) -> MemberCall {
        let call =
            connections.call_local(now, path, LocalCaller::Member).expect("the method is in the route table");
        call.send(request.encode_to_vec());
        MemberCall(call)
    }
}
