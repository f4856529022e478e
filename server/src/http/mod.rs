//! The server side of the HTTP endpoints: health checks, `/metrics`, `/version`, `/status` and the JSON gateway.
//!
//! `service::http` parses and routes the requests and formats the responses. It reaches the running server
//! through traits, which `probes`, `status` and `gateway` implement. `http2` serves requests that arrive on HTTP/2
//! connections. HTTP/1 connections are driven by `conn::http1`. `join` serves the hosts that ask to join.

mod backups;
mod gateway;
mod http2;
mod join;
mod probes;
mod status;

pub(crate) use http2::serve_http2_request;
pub(crate) use join::JoinPolicy;
pub(crate) use probes::{HttpSettings, ProbeTimeouts, ReplicaQueries};
pub(crate) use status::StatusSource;
