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
//! [`serve`] is the entry point. `lock` and `election` contain the methods, `contender` creates and withdraws the
//! keys, `session` makes the KV, Lease and Watch calls, and [`cancel`] reports that the client has gone away.

pub mod cancel;
mod contender;
mod election;
mod error;
mod lock;
mod session;

use std::time::Duration;

use bytes::Bytes;
use cancel::CancelToken;
pub use contender::Winners;
use net::grpc::{LocalCall, Status};
use prost::Message;
use session::Session;
pub(crate) use session::{key_prefix, prefix_end};

use super::{Action, Job};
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

    /// Opens a local call of the method at `path` as [`LocalCaller::Member`](crate::LocalCaller::Member).
    ///
    /// # Errors
    ///
    /// Returns `Unimplemented` if there is no such method.
    fn call_as_member(&self, path: &str) -> Result<LocalCall, Status>;

    /// Ends the call that is being served with `status`, unless it has already ended. Its task continues.
    fn fail(&self, status: Status);

    /// Returns the value that all Lock and Election calls of this member share.
    fn winners(&self) -> &Winners;

    /// Returns whether a write through this member is known to have made `revision` after its call had ended.
    fn is_unreported(&self, revision: i64) -> bool;

    /// Waits until `duration` has passed.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()>;
}

/// Handles a new Lock or Election request by passing it to a task.
pub(super) fn begin(message: &[u8]) -> Action<'static> {
    Action::Defer(Job::Concurrency(Bytes::copy_from_slice(message)))
}

/// Serves one Lock or Election call whose encoded request is `message`.
///
/// Each encoded response is passed to `send`: any number of them for `Observe`, and one for the other methods. If
/// `Lock` or `Campaign` fails, or `cancel` fires before it returns, the contender's key is withdrawn. If that is not
/// possible at once, the error is first reported through [`Host::fail`].
///
/// # Errors
///
/// Returns the status with which the call fails. As in etcd, an underlying error keeps its text but has the
/// code `UNKNOWN`. The exceptions are server shutdown, a stuck member and a wait that has lost its permission, which
/// are `UNAVAILABLE`, and the limit on client memory, which is `RESOURCE_EXHAUSTED` as for every other method.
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
    let session = Session::new(host, message.len());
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
            let observed = session.observe(message, cancel, |response| send(response.encode_to_vec()));
            let outcome = cancel.run_until_cancelled(observed).await;
            return outcome.unwrap_or(Ok(())).map_err(|error| error.status());
        }
        method => unreachable!("{method:?} is not a Lock or Election method"),
    };
    outcome.map(send).map_err(|error| match method {
        Method::Lock | Method::ElectionCampaign => error.contender_status(),
        _ => error.status(),
    })
}
