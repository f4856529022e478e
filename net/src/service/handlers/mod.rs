//! REWRITE: describe this module.

// The Lease service.
pub(crate) mod lease;

// The stream that keeps leases alive.
pub(crate) mod keep_alive;

// Changes of members and of the leader.
pub(crate) mod cluster;

// The Lock and Election services.
pub(crate) mod concurrency;

// Requests that are no gRPC.
pub(crate) mod http;

// The Auth service.
pub(crate) mod auth;

// The stream that tells whether the server serves.
pub(crate) mod health;

// Watch streams.
pub(crate) mod watch;
