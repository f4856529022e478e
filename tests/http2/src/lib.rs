//! The HTTP/2 and gRPC client of all tests. It is sans-IO, and it can also violate the protocols.
//!
//! [`Client`] tracks the streams of one connection. The black-box tests connect it to a socket, and the
//! simulator and the tests of `service` connect it directly to the service layer. A test that scripts every
//! frame uses only the encoders in [`frame`], [`hpack`] and [`grpc`].
//!
//! This crate shares no code with the server, so that a bug in the server's codec cannot hide itself.

mod client;
pub mod frame;
pub mod grpc;
pub mod hpack;

pub use client::{Client, Stream, StreamEnd};

/// Returns the error for data that violates a protocol.
fn invalid(text: impl Into<String>) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, text.into())
}
