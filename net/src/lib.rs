//! The network protocols of Kontiki: everything between the bytes on a socket and a gRPC call.
//!
//! The crate depends on no other crate of the workspace, so clients can use it as well as the server. Its
//! code is sans-IO. It takes received bytes and the current time, and returns events and bytes to send.
//! Sockets, threads, event loops and timers belong to the `server` crate, and the handlers of the calls to
//! the `service` crate.
//!
//! The glossary, `docs/internals/glossary.md`, defines the terms that are specific to Kontiki.
//!
//! # The path of a client request
//!
//! 1. [`tls`] builds the rustls configuration of a listener.
//! 2. [`h2`] turns bytes into HTTP/2 streams, using [`hpack`] for header compression.
//! 3. [`grpc`] turns streams into calls and messages.
//! 4. [`pb`] defines etcd's protobuf messages.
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
//! - [`status`] defines the report that the status page and the subcommands read.
//! - [`usage`] finds the busiest clients and key prefixes.
//! - [`gocompat`] reproduces Go's syntax and error texts where they are visible to etcd's users.

mod buffer;
pub mod gocompat;
pub mod grpc;
pub mod h2;
pub mod hpack;
mod method_id;
pub mod pb;
pub mod status;
pub mod tls;
pub mod usage;
