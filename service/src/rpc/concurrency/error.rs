//! The error type of the Lock and Election services.

use net::grpc::Status;
use net::pb::wire::Malformed;

/// The reason why a Lock or Election call failed.
///
/// Clients see only the text, so the fixed texts are those of etcd and must not change.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConcurrencyError {
    /// The client's request could not be decoded.
    #[error(transparent)]
    MalformedRequest(#[from] Malformed),
    /// A KV, Lease or Watch call to this server failed.
    #[error("{}", .0.message)]
    Call(Status),
    /// The response of such a call could not be decoded.
    #[error(transparent)]
    MalformedResponse(#[from] prost::DecodeError),
    /// A watch ended without giving a reason.
    #[error("lost watcher waiting for delete")]
    WatchLost,
    /// The server cancelled a watcher for this reason.
    #[error("{0}")]
    WatchCancelled(String),
    /// The client cancelled the call or disconnected.
    #[error("context canceled")]
    Cancelled,
    /// The contender's key was deleted while it waited for the lock, usually because its lease expired.
    #[error("mutex: session is expired")]
    SessionExpired,
    /// The election has no candidates.
    #[error("election: no leader")]
    NoLeader,
    /// The leader key in the request has been deleted or recreated.
    #[error("election: not leader")]
    NotLeader,
    /// The request has no `leader` field.
    #[error("\"leader\" field must be provided")]
    MissingLeader,
}
