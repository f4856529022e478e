//! gRPC over HTTP/2 for one connection, as a sans-IO state machine that behaves like grpc-go in etcd.
//!
//! [`Server`] turns received bytes into calls, and responses into bytes to send. It handles the errors that
//! do not depend on the method (wrong content type, unknown method, truncated or oversized message, expired
//! deadline) itself. It does not read the clock or use a socket, and it stays on one thread.
//!
//! [`metadata`] parses request headers, [`frame`] parses the message prefix, [`status`] encodes the outcome
//! of a call, and [`stats`] counts calls for the metrics. [`http`] handles requests on the same connection
//! that are not gRPC. [`local`] carries a call within one thread, without HTTP/2.
//!
//! # Driving a connection
//!
//! For each connection, the caller owns a [`Server`] and a read buffer of at least
//! [`crate::h2::INPUT_LEN_MIN`] bytes (256 KiB works well). The server owns the output buffer. One event-loop
//! iteration does the following:
//!
//! 1. Read from the socket into the free part of the buffer. Let `input` be all unprocessed bytes.
//! 2. Call [`Server::poll_event`] until it returns `None`, and handle each event. An event borrows from
//!    `input` and from the server, so copy anything that is needed later, or encode it into a proposal. After
//!    dropping the event, respond by its [`CallHandle`], either immediately or in a later iteration.
//! 3. Write responses, including those that completed elsewhere in the meantime. Then call
//!    [`Server::poll_writable`] until it returns `None`, to send queued data and continue large responses (see
//!    [`Server::begin_message`] and [`Server::want_writable`]).
//! 4. Write [`Server::output`] to the socket in one call, and pass the number of bytes written to
//!    [`Server::consume_output`]. This may make calls writable, so repeat from step 3 until the output stays
//!    empty or the socket is full.
//! 5. If `input` is not empty and [`Server::wants_input`] was false in step 2, return to step 2 once output
//!    has been sent. Otherwise the remaining input is an incomplete frame: move it to the front of the buffer
//!    and read more.
//! 6. If [`Server::next_timeout`] has passed, call [`Server::handle_timeout`]. It may queue events and
//!    output, so repeat steps 2 and 4. Query the next timeout again after every iteration.
//!
//! Any `Err` ends the connection. Send the remaining output, which contains the GOAWAY frame, close the
//! socket, and treat all calls of the connection as cancelled. Treat them as cancelled too if the socket
//! closes. After [`Server::shutdown`], continue as usual until [`Server::is_drained`] returns true, and then
//! close the socket.
//!
//! # The events of a call
//!
//! - A call with one request message (unary or server-streaming) produces a single [`Event::Request`].
//! - A call with a stream of request messages produces [`Event::Call`], any number of [`Event::Message`]
//!   events, and then [`Event::HalfClosed`].
//! - [`Event::Cancelled`] means that the client reset the call, its deadline expired, or its input was
//!   malformed. The client already knows that the call has ended.
//!
//! The caller must end every call that was reported and not cancelled exactly once, with
//! [`Server::reply_unary`] or [`Server::finish`]. For a call that has already ended,
//! these methods do nothing and return `false`. That is not an error, because a client may disappear at any
//! time.
//!
//! # Large responses
//!
//! A gRPC message starts with its length, so the caller first passes the total length to
//! [`Server::begin_message`]. [`Server::poll_writable`] then reports the call, with a budget in bytes,
//! whenever it is the turn of its stream. The caller adds about that many bytes
//! with [`Server::push_chunk`], and finishes the call when the message is complete.
//!
//! If the data is not available yet, the caller can push it later. The call is reported again only after a
//! push or a call to [`Server::want_writable`].
//!
//! # Differences from grpc-go
//!
//! The behaviour was compared frame by frame with grpc-go 1.71. The remaining differences are deliberate:
//!
//! - Fewer PINGs are sent to measure the link, and the receive window can also shrink; see [`crate::h2::flow`].
//! - HTTP/2 rules are enforced more strictly. A `te` other than `trailers`, a missing `:path` or `:scheme`, a
//!   wrong `content-length`, and frames for idle or closed streams are errors.
//! - Binary (`-bin`) headers, which etcd does not use, are not decoded.
//! - If a response ends before its request, RST_STREAM is delayed briefly, which usually makes it
//!   unnecessary.
//! - A call whose request ends with its HEADERS frame fails with `EOF` immediately.

pub mod call;
mod deadline;
pub mod frame;
pub mod gzip;
pub mod http;
pub mod local;
pub mod metadata;
pub mod server;
pub mod stats;
pub mod status;

pub use call::CallHandle;
pub use http::HttpRequest;
pub use local::LocalCall;
pub use metadata::{Lookup, Metadata, MethodId, MethodKind, Route};
pub use server::{Config, Event, Server};
pub use stats::CallStats;
pub use status::{Code, Status};
