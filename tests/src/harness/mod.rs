//! REWRITE: describe this module.

// Clients that would run on other machines.
pub mod remote_clients;

/// Certificates.
pub mod certificates;

/// Typed calls over it.
pub mod client;

/// Several members as processes.
pub mod cluster;

/// Where members listen.
pub mod network;

/// Messages of the etcd API.
pub mod proto;

/// Choices from a seed.
pub mod random;

/// A port that is far away from another one.
pub mod relay;

/// Directories and ports to work with.
pub mod scratch;

/// Pages under TLS.
pub mod secure;

/// A server process.
pub mod server;

/// A way through TLS for all others.
pub mod tunnel;

/// Watch streams over it.
pub mod watch;

/// HTTP/2 as evidence.
pub mod wire;
