//! The Lock and Election services: recipes made of keys, leases and watches, as a client of this very server.
//!
//! Keys are those of etcd's Go client (`client/v3/concurrency`), so users of either wait for each other. Whoever has the
//! oldest key below `name/` holds the lock, or leads; the others each wait for the end of the one before.

// Locks.
mod lock;

// Elections.
mod election;

// Calls of the server.
mod session;

// When the client that asked is gone.
pub mod cancel;

use std::io;

use engine::error::ApiError;
use futures_io::{AsyncRead, AsyncWrite};
use prost::Message;

use crate::api::route::Method;
use crate::grpc::{Code, Status};
use cancel::Gone;
use session::Session;

/// Whether a method is one of these services.
pub fn is_recipe(method: Method) -> bool {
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

/// Why something came to nothing. Clients see the text; codes are lost on this way, as in etcd.
type Failure = String;

/// Serves a request, with `connect` to reach the server as whoever shows `token`. Answers go to `tell`, which takes one,
/// or of `Observe` any number. When the client is `gone`, what waits is cleaned up.
pub async fn serve<C: AsyncRead + AsyncWrite + Unpin>(
    method: Method,
    message: &[u8],
    connect: impl Fn() -> io::Result<C>,
    token: Option<&str>,
    gone: &Gone,
    mut tell: impl FnMut(Vec<u8>),
) -> Result<(), Status> {
    let session = Session::new(connect, token);
    let outcome = match method {
        Method::Lock => session.lock(message, gone).await.map(|answer| answer.encode_to_vec()),
        Method::Unlock => session.unlock(message).await.map(|answer| answer.encode_to_vec()),
        Method::ElectionCampaign => {
            session.campaign(message, gone).await.map(|answer| answer.encode_to_vec())
        }
        Method::ElectionProclaim => session.proclaim(message).await.map(|answer| answer.encode_to_vec()),
        Method::ElectionLeader => session.leader(message).await.map(|answer| answer.encode_to_vec()),
        Method::ElectionResign => session.resign(message).await.map(|answer| answer.encode_to_vec()),
        Method::ElectionObserve => {
            let observed = session.observe(message, |answer| tell(answer.encode_to_vec()));
            return gone.or(observed).await.unwrap_or(Ok(())).map_err(failed);
        }
        method => unreachable!("{method:?} is no recipe"),
    };
    outcome.map(tell).map_err(failed)
}

fn failed(why: Failure) -> Status {
    // In etcd the connection breaks, and clients that wait for a lock go elsewhere.
    let code = if why == ApiError::Stopped.text() { Code::Unavailable } else { Code::Unknown };
    Status::new(code, why)
}
