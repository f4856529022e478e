//! The HTTP endpoints other than gRPC, with or without TLS, on the client, metrics and peer ports.
//!
//! [`sniff`] detects which protocol a new connection uses. [`serve`] runs an HTTP/1.1 connection on `hyper`,
//! with the stream adapters in [`io`] and the time limits in [`timeouts`]. Requests that arrive over HTTP/2
//! are collected by [`net::grpc::http`] and use the same handlers. `charge.rs` charges every request to its
//! client, and `router.rs` then finds its handler. [`body`] hands out the response in parts.
//!
//! The handlers are [`endpoints`] for health, version and metrics, [`gateway`] for the JSON API under `/v3/`,
//! [`status`] for the status page, and [`peer`] and [`join`] for the peer port. [`access`] checks the `Host` and `Origin`
//! headers on the client port, and [`loopback`] on local connections to any port. `path.rs` normalizes request paths.

pub mod access;
pub mod body;
mod charge;
mod checks;
pub mod endpoints;
pub mod gateway;
pub mod io;
pub mod join;
pub mod loopback;
mod path;
pub mod peer;
mod router;
pub mod serve;
pub mod sniff;
pub mod status;
pub mod timeouts;
