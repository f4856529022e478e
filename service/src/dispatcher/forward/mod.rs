//! Forwarding of calls from a frontend thread to the replica thread.
//!
//! A frontend thread serves the calls that need only the store: ranges, read-only transactions and watches.
//! It admits and authenticates all other calls, and passes them to the replica thread's dispatcher in a
//! [`RequestBatch`]. The results come back in a [`ResponseBatch`]. The dispatchers only fill and consume
//! batches. The event loop must deliver every batch once and in order, and may delay it for any time.
//!
//! | frontend thread | | replica thread |
//! |---|---|---|
//! | [`start_forwarding`](super::Dispatcher::start_forwarding) | | [`accept_frontend`](super::Dispatcher::accept_frontend) |
//! | [`poll_requests`](super::Dispatcher::poll_requests) | → | [`handle_requests`](super::Dispatcher::handle_requests) |
//! | [`handle_responses`](super::Dispatcher::handle_responses) | ← | [`poll_responses`](super::Dispatcher::poll_responses) |
//!
//! The replica thread encodes streamed responses in
//! [`run_streams`](super::Dispatcher::run_streams).
//!
//! # Bounds
//!
//! - Requests that have not been polled wait in the frontend thread's *backlog*. Each one is charged to its
//!   client's connection, and so is whatever the replica thread reports that it holds for the call. No call
//!   fails because the backlog is long, unless the memory limit selects its client.
//! - The replica thread takes no requests from a frontend thread, and encodes no streamed responses for it,
//!   while a full batch of responses has not been polled.
//! - A streamed response pauses while 64 KiB of it have not been passed on to the client.

mod batch;
mod frontend;
mod replica;

pub use batch::{
    Batch, Request as ForwardedRequest, RequestBatch, Response as ForwardedResponse, ResponseBatch,
};
pub(super) use frontend::{ForwardedCall, Forwarder};
pub(super) use replica::FrontendServer;

/// The bytes of a streamed response that the replica thread may send before it needs more credit.
const WINDOW_BYTES: usize = 64 << 10;
