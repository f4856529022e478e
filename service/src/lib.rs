//! The service layer of Kontiki: everything between a gRPC call or an HTTP request and the requests that the
//! `engine` crate executes.
//!
//! The code is sans-IO. It takes received bytes and the current time, and returns bytes to send. Sockets,
//! threads, event loops and timers belong to the `server` crate, and the protocols to the `net` crate.
//!
//! The glossary, `docs/internals/glossary.md`, defines the terms that are specific to Kontiki.
//!
//! # The path of a client request
//!
//! 1. [`http::sniff`] decides from the first bytes whether a connection uses HTTP/2, HTTP/1.1 or the peer
//!    protocol.
//! 2. [`dispatcher`] holds all connections of one thread. It authenticates each call (using [`jwt`] for signed
//!    tokens), passes it to the engine, and writes the response.
//! 3. [`api`] converts between etcd's protobuf messages, defined in [`net::pb`], and the engine's types.
//!
//! # Other modules
//!
//! - [`http`] serves the health, version and metrics endpoints and the JSON gateway.
//! - [`concurrency`] implements etcd's Lock and Election services as a client of the local server.

pub mod api;
pub mod concurrency;
pub mod dispatcher;
pub mod http;
pub mod jwt;
mod slot_key;
