//! Socket bytes to engine requests and back.
//!
//! The modules stand in the order a request passes them.

// Listening sockets.
pub mod listen;

// Who may connect, and how it is kept from others' ears: the configurations of rustls.
pub mod tls;

// Tokens that say by themselves whose they are.
pub mod jwt;

// Sockets towards other members.
pub mod dial;

// HTTP/2 frames, streams and windows of one connection, sans-IO (RFC 9113).
pub mod h2;

// Header compression: blocks to fields and fields to blocks, bounded (RFC 7541).
pub mod hpack;

// gRPC calls of one connection, sans-IO: what a driver feeds and the API answers.
pub mod grpc;

// The services: wire types to engine types and back.
pub mod api;

// The messages of the wire.
pub mod pb;

// Locks and elections, as a client of this very server.
pub mod concurrency;

// HTTP/1.1: health, version, metrics, JSON.
pub mod http;

// All connections of one core, between socket bytes and the replica.
pub mod service;

// What members say to each other: the handshake, and messages as bytes.
pub mod peer;

mod slot_key;

pub mod gocompat;
