//! A load generator for servers that implement the etcd v3 API.
//!
//! `kontiki bench` and the benchmark suite in `benches/` both use this crate. It runs on one thread and
//! builds each request by copying prepared HTTP/2 frames, so a request costs the client about a microsecond
//! and most of the machine is left to the server.
//!
//! A [`Plan`] describes a run: the [`Workload`] (the RPC, the keys and the value size), the number of
//! connections, and one of two modes:
//!
//! - In a closed loop, each connection keeps a fixed number of requests in flight. This measures throughput.
//! - In an open loop, requests are sent at a fixed rate, and latency is measured from the time at which each
//!   request was due. A stall is therefore charged to every request that it delays, which avoids coordinated
//!   omission.
//!
//! [`run()`] executes a plan against a [`Target`] and returns a [`Summary`].
//!
//! The crate implements only the parts of HTTP/2 that gRPC calls need, and it trusts the server's framing, so
//! it cannot serve as a conformance test. To generate load in another protocol, implement [`LoadConnection`] and
//! call [`run_on_connections`].
//!
//! # Example
//!
//! ```
//! use std::time::Duration;
//!
//! use load::{LoadMode, Method, Plan, Workload, key_bytes};
//!
//! // 10 connections, each with 100 puts of 256 bytes in flight, for 5 seconds.
//! let workload = Workload { method: Method::Put, prefix: "bench/", keys: 100_000, value_len: 256 };
//! let plan = Plan {
//!     workload,
//!     connections: 10,
//!     mode: LoadMode::ClosedLoop { streams: 100 },
//!     duration: Duration::from_secs(5),
//!     requests: None,
//!     seed: 1,
//! };
//!
//! // `load::run(&address.into(), &plan)` would send requests like this one.
//! assert_eq!(plan.workload.path(), "/etcdserverpb.KV/Put");
//! let request = plan.workload.message(&key_bytes(0));
//! assert_eq!(&request[2..24], b"bench/e220a8397b1dcdaf");
//! ```

mod connection;
mod http2;
mod latencies;
mod poller;
mod run;
mod single_call;
mod socket;
mod workload;

pub use connection::{LoadConnection, UnaryConnection};
pub use http2::{
    CallError, Frame, Http2ClientConnection, ReadBuffer, TrailerChecker, WINDOW_DEFAULT,
    WINDOW_UPDATE_THRESHOLD, frame_header, kind,
};
pub use latencies::Latencies;
pub use run::{
    DRAIN_TIMEOUT, LoadMode, Plan, Progress, ProgressCallback, Summary, run, run_on_connections,
    run_with_callback,
};
pub use single_call::call_once;
pub use socket::{Socket, Target, flush_and_wait};
pub use workload::{
    INDEXED_HEADER_BLOCK, KEY_LEN, Method, VALUE_LEN_MAX, Workload, first_header_block,
    header_block_for_path, key_bytes, random_value, splitmix64,
};
