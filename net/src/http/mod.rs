//! What is not gRPC on the client port, all of the metrics port, and strangers on the peer port: HTTP/1.1.

// What a connection speaks, from its first bytes.
pub mod sniff;

// How long each step may take.
pub mod timeouts;

// Who may ask.
pub mod access;

// The checks behind `/livez` and `/readyz`.
mod checks;

// Health, version and metrics: what is asked and what is answered, without a socket.
pub mod endpoints;

// JSON for who speaks no gRPC.
pub mod gateway;

// The peer port's part of it.
pub mod peer;

// Transports for `hyper`.
pub mod io;

// A connection, by `hyper`.
pub mod serve;
