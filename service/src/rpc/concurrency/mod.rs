//! The Lock and Election services.
//!
//! Both are built from keys, leases and watches, by acting as a client of this server. They use the same keys
//! as etcd's Go client library (`client/v3/concurrency`), so users of the services and users of the library
//! exclude each other.
//!
//! Each contender creates the key `<name>/<lease ID in hex>`, attached to its lease. The contender whose key
//! has the lowest create revision holds the lock or is the leader. Every other contender watches the key just
//! before its own and waits for it to be deleted.
//!
//! [`serve`] is the entry point. `lock` and `election` contain the algorithms, `session` makes the KV, Lease
//! and Watch calls, and [`cancel`] reports that the client has gone away.

pub mod cancel;
mod election;
mod error;
mod lock;
mod session;

use std::time::Duration;

use bytes::Bytes;
use cancel::CancelToken;
use engine::error::ApiError;
use engine::replica::Replica;
use error::ConcurrencyError;
use net::grpc::{Code, LocalCall, Status};
use prost::Message;
use session::Session;
pub(crate) use session::{key_prefix, prefix_end};

use super::{Action, Context, Job, Stop};
use crate::error::RpcError;
use crate::route::Method;

/// The services that locks and elections need from the event loop.
pub trait Host {
    /// Opens a local call of the method at `path`, as one step of the call that is being served. The step is
    /// authorized and charged like that call.
    ///
    /// # Errors
    ///
    /// Returns `Unimplemented` if there is no such method.
    fn call_local(&self, path: &str) -> Result<LocalCall, Status>;

    /// Waits until `duration` has passed.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()>;
}

/// Handles a new Lock or Election request by passing it to a task.
pub(super) fn begin(
    context: &Context<'_>,
    message: &[u8],
    replica: &Replica,
) -> Result<Action<'static>, Stop> {
    // The steps carry only the user name, so an outdated auth revision must be detected here.
    replica.auth().check_revision(context.caller.principal())?;
    Ok(Action::Defer(Job::Concurrency(Bytes::copy_from_slice(message))))
}

/// Serves one Lock or Election call whose encoded request is `message`.
///
/// Each encoded response is passed to `send`: any number of them for
/// `Observe`, and one for the other methods. If `Lock` or `Campaign` fails while it waits, or `cancel` fires
/// before it returns, the contender's key is deleted. A stuck member cannot do that, so it reports an unknown outcome.
///
/// # Errors
///
/// Returns the status with which the call fails. As in etcd, an underlying error keeps its text but has the
/// code `UNKNOWN`. The exceptions are server shutdown and a stuck member, which are `UNAVAILABLE`, and the limit
/// on client memory, which is `RESOURCE_EXHAUSTED` as for every other method.
///
/// # Panics
///
/// Panics if `method` belongs to another service.
pub async fn serve(
    method: Method,
    message: &[u8],
    host: &impl Host,
    cancel: &CancelToken,
    mut send: impl FnMut(Vec<u8>),
) -> Result<(), Status> {
    let session = Session { host, request_bytes: message.len() };
    let outcome = match method {
        Method::Lock => session.lock(message, cancel).await.map(|response| response.encode_to_vec()),
        Method::Unlock => session.unlock(message).await.map(|response| response.encode_to_vec()),
        Method::ElectionCampaign => {
            session.campaign(message, cancel).await.map(|response| response.encode_to_vec())
        }
        Method::ElectionProclaim => session.proclaim(message).await.map(|response| response.encode_to_vec()),
        Method::ElectionLeader => session.leader(message).await.map(|response| response.encode_to_vec()),
        Method::ElectionResign => session.resign(message).await.map(|response| response.encode_to_vec()),
        Method::ElectionObserve => {
            let observed = session.observe(message, |response| send(response.encode_to_vec()));
            return cancel.run_until_cancelled(observed).await.unwrap_or(Ok(())).map_err(to_status);
        }
        method => unreachable!("{method:?} is not a Lock or Election method"),
    };
    let is_contender = matches!(method, Method::Lock | Method::ElectionCampaign);
    outcome
        .map(send)
        .map_err(to_status)
        .map_err(|status| if is_contender { with_unknown_outcome(status) } else { status })
}

/// Replaces a stuck member's refusal, which means that a call has had no effect, and keeps its cause. The refusal of
/// one step of a contender says nothing about the key that an earlier step has written.
fn with_unknown_outcome(status: Status) -> Status {
    match status.message.strip_prefix(ApiError::Stuck.text()) {
        Some(cause) => Status::new(status.code, format!("{}{cause}", ApiError::TimeoutStuck)),
        None => status,
    }
}

/// Returns whether the limit on client memory has ended a step with `status`. The code alone does not say so,
/// because some of etcd's errors have it too, such as that of a full quota.
fn is_eviction(status: &Status) -> bool {
    status.code == Code::ResourceExhausted && status.message.contains("too much memory")
}

fn to_status(error: ConcurrencyError) -> Status {
    let text = match error {
        ConcurrencyError::Call(status) if is_eviction(&status) => return status,
        error => error.to_string(),
    };
    // When etcd stops or loses its disk, the connection breaks and clients that wait for a lock retry on another
    // member. `UNAVAILABLE` has the same effect.
    let code = match RpcError::parse(&text) {
        Some(ApiError::Stopped | ApiError::Stuck | ApiError::TimeoutStuck) => Code::Unavailable,
        _ => Code::Unknown,
    };
    Status::new(code, text)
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
            let status = to_status(ConcurrencyError::Call(Status::new(Code::ResourceExhausted, text)));
            assert_eq!(status, Status::new(expected, text));
        }
    }
}
