//! The integration tests of the network crate. They share one test binary to keep the build time low.
//!
//! - [`h2_connection`] and [`grpc_calls`] test the server side of a connection, using the scripted client in
//!   [`support`].
//! - [`hpack_stories`] decodes header blocks that an independent encoder produced.
//! - [`local_calls`] tests calls whose two ends are on one thread.
//!
//! To run one module, pass its name: `cargo test -p kontiki-net --test integration grpc_calls::`.

mod grpc_calls;
mod h2_connection;
mod hpack_stories;
mod local_calls;
mod support;
