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

use cancel::CancelToken;
use engine::error::ApiError;
use error::ConcurrencyError;
use net::grpc::{Code, LocalCall, Status};
use prost::Message;
use session::Session;

use crate::api::route::Method;
use crate::dispatcher::LocalCaller;

/// The services that locks and elections need from the event loop.
pub trait Host {
    /// Opens a call with [`Dispatcher::call_local`](crate::dispatcher::Dispatcher::call_local).
    ///
    /// # Errors
    ///
    /// Returns the error of that method.
    fn call_local(&self, path: &str, caller: LocalCaller) -> Result<LocalCall, Status>;

    /// Waits until `duration` has passed.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()>;
}

/// Returns whether a method belongs to the Lock or Election service.
pub fn is_concurrency_method(method: Method) -> bool {
    use Method::*;
    matches!(
        method,
        Lock | Unlock
            | ElectionCampaign
            | ElectionProclaim
            | ElectionLeader
            | ElectionObserve
            | ElectionResign
    )
}

/// Serves one Lock or Election call whose encoded request is `message`.
///
/// Every step is authorized as `user`. Each encoded response is passed to `send`: any number of them for
/// `Observe`, and one for the other methods. If `Lock` or `Campaign` fails while it waits, or `cancel` fires
/// before it returns, the contender's key is deleted.
///
/// # Errors
///
/// Returns the status with which the call fails. As in etcd, an underlying error keeps its text but has the
/// code `UNKNOWN`. The exception is server shutdown, which is `UNAVAILABLE`.
///
/// # Panics
///
/// Panics if `method` does not satisfy [`is_concurrency_method`].
pub async fn serve(
    method: Method,
    message: &[u8],
    host: &impl Host,
    user: Option<&str>,
    cancel: &CancelToken,
    mut send: impl FnMut(Vec<u8>),
) -> Result<(), Status> {
    let session = Session { host, user };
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
    outcome.map(send).map_err(to_status)
}

fn to_status(error: ConcurrencyError) -> Status {
    let text = error.to_string();
    // When etcd stops, the connection breaks and clients that wait for a lock retry on another member.
    // `UNAVAILABLE` has the same effect.
    let code = if text == ApiError::Stopped.text() { Code::Unavailable } else { Code::Unknown };
    Status::new(code, text)
}
