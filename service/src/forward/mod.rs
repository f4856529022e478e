//! Forwarding of calls from a frontend thread to the replica thread.
//!
//! A frontend thread serves the calls that need only the store: ranges, read-only transactions and watches.
//! It admits and authenticates all other calls, and passes them to the replica thread's dispatcher in a
//! [`RequestBatch`]. The results come back in a [`ResponseBatch`]. The dispatchers only fill and consume
//! batches. The event loop must deliver every batch once and in order, and may delay it for any time.
//!
//! | frontend thread | | replica thread |
//! |---|---|---|
//! | [`start_forwarding`](crate::Dispatcher::start_forwarding) | | [`accept_frontend`](crate::Connections::accept_frontend) |
//! | [`poll_requests`](crate::Dispatcher::poll_requests) | → | [`handle_requests`](crate::Dispatcher::handle_requests) |
//! | [`handle_responses`](crate::Dispatcher::handle_responses) | ← | [`poll_responses`](crate::Connections::poll_responses) |
//!
//! The replica thread encodes streamed responses in
//! [`run_streams`](crate::Dispatcher::run_streams).
//!
//! # Bounds
//!
//! - Requests that have not been polled wait in the frontend thread's *backlog*. Each one is charged to its
//!   client's connection, and so is whatever the replica thread reports that it holds for the call. No call
//!   fails because the backlog is long, unless the memory limit selects its client.
//! - The replica thread serves forwarded calls within the shares of their clients, and keeps the others in its
//!   call table. Costly requests of one client therefore hold up neither the batches nor Raft.
//! - While a full batch waits in the backlog, the clients get no new shares of the frontend thread's time. Those
//!   that send the most are then paused, so the backlog stays short for the others.
//! - The replica thread takes no requests from a frontend thread, and encodes no streamed responses for it,
//!   while a full batch of responses has not been polled.
//! - A streamed response is at most one turn of its stream ahead of the client, which is between 16 and 64 KiB.

mod batch;
mod frontend;
mod replica;

pub use batch::{
    Batch, Request as ForwardedRequest, RequestBatch, Response as ForwardedResponse, ResponseBatch,
};
pub(crate) use batch::{CallHead, ForwardedIdentity};
pub(crate) use frontend::{ForwardedCall, Forwarder};
pub(crate) use replica::FrontendServer;

/// The bytes of a streamed response that the replica thread may send before it needs more credit.
const WINDOW_BYTES: usize = 64 << 10;

/// The credit that is withheld from a new call, and from one whose connection is saturated. It leaves one turn.
const WITHHELD_BYTES_MAX: usize = WINDOW_BYTES - net::h2::TURN_BYTES;
