//! The error type of the Lock and Election services.

use engine::error::ApiError;
use net::grpc::{Code, Status};
use net::pb::wire::Malformed;

use crate::error::{PERMISSION_LOST_MESSAGE, RpcError};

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

impl ConcurrencyError {
    /// Returns the status that the client gets.
    pub(super) fn status(&self) -> Status {
        let text = match self {
            ConcurrencyError::Call(status) if is_eviction(status) => return status.clone(),
            error => error.to_string(),
        };
        // When etcd stops or loses its disk, the connection breaks and clients that wait for a lock retry on another
        // member. `UNAVAILABLE` has the same effect.
        let code = match RpcError::parse(&text) {
            Some(ApiError::Stopped | ApiError::Stuck | ApiError::TimeoutStuck) => Code::Unavailable,
            None if text == PERMISSION_LOST_MESSAGE => Code::Unavailable,
            _ => Code::Unknown,
        };
        Status::new(code, text)
    }

    /// Returns the status of a `Lock` or `Campaign` call. It replaces a stuck member's refusal, which means that a
    /// call has had no effect, because the refusal of one step says nothing about the steps before it.
    pub(super) fn contender_status(&self) -> Status {
        let status = self.status();
        match status.message.strip_prefix(ApiError::Stuck.text()) {
            Some(cause) => Status::new(status.code, format!("{}{cause}", ApiError::TimeoutStuck)),
            None => status,
        }
    }

    /// Returns whether a step has failed because the member cannot serve it, for example without a quorum.
    pub(super) fn is_unavailable(&self) -> bool {
        self.step_status()
            .is_some_and(|status| matches!(status.code, Code::Unavailable | Code::DeadlineExceeded))
    }

    /// Returns whether a step has failed that may succeed if it is repeated later.
    pub(super) fn is_temporary(&self) -> bool {
        self.step_status().is_some_and(|status| match RpcError::parse(&status.message) {
            Some(ApiError::Stopped) => false,
            Some(ApiError::TooManyRequests | ApiError::ResponseDropped) => true,
            _ => self.is_unavailable() || is_eviction(status),
        })
    }

    /// Returns whether a write that the replica had admitted may take effect despite this error. One that has found no
    /// leader before its deadline does not.
    pub(super) fn may_have_effect(&self) -> bool {
        self.is_temporary() && self.step_status().is_some_and(|status| status.code != Code::DeadlineExceeded)
    }

    /// Returns whether a step has failed authentication or authorization.
    pub(super) fn is_denial(&self) -> bool {
        self.step_status()
            .is_some_and(|status| RpcError::new(status.code, status.message.clone()).is_denial())
    }

    fn step_status(&self) -> Option<&Status> {
        match self {
            ConcurrencyError::Call(status) => Some(status),
            _ => None,
        }
    }
}

/// Returns whether the limit on client memory has ended a step with `status`. The code alone does not say so,
/// because some of etcd's errors have it too, such as that of a full quota.
fn is_eviction(status: &Status) -> bool {
    status.code == Code::ResourceExhausted && status.message.contains("too much memory")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_keeps_its_code_only_if_the_memory_limit_has_ended_it() {
        for (text, expected) in [
            (
                "etcdserver: the call was ended because the server holds too much memory",
                Code::ResourceExhausted,
            ),
            ("etcdserver: clients hold too much memory", Code::ResourceExhausted),
            (ApiError::NoSpace.text(), Code::Unknown),
            (ApiError::TooManyRequests.text(), Code::Unknown),
        ] {
            let status = ConcurrencyError::Call(Status::new(Code::ResourceExhausted, text)).status();
            assert_eq!(status, Status::new(expected, text));
        }
    }
}
