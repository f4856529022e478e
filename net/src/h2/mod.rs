//! The server side of one HTTP/2 connection (RFC 9113), as a sans-IO state machine.
//!
//! [`Http2Connection`] parses received bytes into events that borrow from those bytes, and collects outgoing
//! frames in one output buffer. It handles frames, streams, flow control and resource limits. It knows
//! nothing about gRPC, which [`crate::grpc`] implements on top of it.
//!
//! The implementation covers what a server needs for gRPC clients, graceful and immediate shutdown, and
//! keep-alive. The memory and the work that a peer causes are counted or bounded (see [`abuse`]).
//! Server push and upgrade
//! from HTTP/1.1 are not supported, and priorities are parsed but ignored.
//!
//! [`frame`] and [`settings`] define the wire format, [`stream`] tracks stream states, [`flow`] tracks
//! flow-control windows, and [`connection`] combines them.
//!
//! # Usage
//!
//! In each iteration of its event loop, the caller does the following:
//!
//! 1. Call [`Http2Connection::poll_event`] until it returns `None`. It consumes complete frames and leaves a
//!    trailing incomplete frame in the input, so the read buffer must hold at least [`INPUT_LEN_MIN`] bytes.
//! 2. Write responses. This is allowed at any time. Then call [`Http2Connection::poll_writable`] until it returns `None`.
//! 3. Send [`Http2Connection::output`] to the socket, and pass the number of bytes written to
//!    [`Http2Connection::consume_output`].
//! 4. Call [`Http2Connection::handle_timeout`] if [`Http2Connection::next_timeout`] has passed.

pub mod abuse;
mod cancellations;
pub mod connection;
pub mod error;
pub mod flow;
pub mod frame;
mod output;
mod request;
mod send;
pub mod settings;
pub mod stream;

pub(crate) use connection::BYTES_PER_UNIT;
pub use connection::{Config, Event, Http2Connection};
pub use error::{ConnectionError, Reason};
pub use send::TURN_BYTES;
pub use stream::StreamKey;

/// Minimum size of the read buffer, in bytes. It equals the largest frame that must be buffered in full.
pub const INPUT_LEN_MIN: usize = frame::HEAD_LEN + frame::PAYLOAD_LEN_MAX;
