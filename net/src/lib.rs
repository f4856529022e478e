//! The network protocols of Kontiki: everything between the bytes on a socket and the requests that the
//! `engine` crate executes.
//!
//! The protocol code is sans-IO. It takes received bytes and the current time, and returns events and bytes
//! to send. Threads, event loops and timers belong to the `server` crate. Only [`listen`] and [`dial`] create
//! network sockets.
//!
//! # The path of a client request
//!
//! 1. [`listen`] creates the listening socket, and [`tls`] builds the rustls configuration for it.
//! 2. [`http::sniff`] decides from the first bytes whether a connection uses HTTP/2, HTTP/1.1 or the peer
//!    protocol.
//! 3. [`h2`] turns bytes into HTTP/2 streams, using [`hpack`] for header compression.
//! 4. [`grpc`] turns streams into calls and messages.
//! 5. [`service`] holds all connections of one thread. It authenticates each call (using [`jwt`] for signed
//!    tokens), passes it to the engine, and writes the response.
//! 6. [`api`] converts between etcd's protobuf messages, defined in [`pb`], and the engine's types.
//!
//! # Example
//!
//! This example decodes the headers of two requests on one connection. The decoder reads no socket. It keeps
//! the state of the connection, so the second request can refer to a header of the first with a single byte.
//!
//! ```
//! use net::hpack::{Decoder, FieldList, FieldName};
//!
//! let mut decoder = Decoder::new();
//! let mut fields = FieldList::new(16 << 10);
//! let expected = [(FieldName::Method, &b"POST"[..]), (FieldName::Path, b"/etcdserverpb.KV/Put")];
//!
//! // 0x83 stands for `:method: POST`. 0x44 starts a `:path` that the decoder must remember, and 0x14 is the
//! // length of its value.
//! decoder.decode(b"\x83\x44\x14/etcdserverpb.KV/Put", &mut fields)?;
//! assert!(fields.iter().eq(expected));
//!
//! // 0xbe refers to the header that was remembered last.
//! decoder.decode(b"\x83\xbe", &mut fields)?;
//! assert!(fields.iter().eq(expected));
//! # Ok::<(), net::hpack::DecodeError>(())
//! ```
//!
//! # Other modules
//!
//! - [`http`] serves the health, version and metrics endpoints and the JSON gateway.
//! - [`concurrency`] implements etcd's Lock and Election services as a client of the local server.
//! - [`peer`] encodes the messages that cluster members exchange, and [`dial`] opens the connections that
//!   carry them.
//! - [`usage`] finds the busiest clients and key prefixes.
//! - [`gocompat`] reproduces Go's syntax and error texts where they are visible to etcd's users.

pub mod api;
pub mod concurrency;
pub mod dial;
pub mod gocompat;
pub mod grpc;
pub mod h2;
pub mod hpack;
pub mod http;
pub mod jwt;
pub mod listen;
pub mod pb;
pub mod peer;
pub mod service;
mod slot_key;
pub mod tls;
pub mod usage;
