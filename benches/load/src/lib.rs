//! A load generator: one thread, raw HTTP/2 frames from a template, about a microsecond of client work a request.
//! Closed loop (a fixed number of streams always under way) or open loop (a fixed rate, latency counted from the
//! moment a request was due, so that a stalled server cannot hide its stalls).
//!
//! It speaks just enough HTTP/2 for gRPC calls and trusts the server to frame correctly; it is no judge. Whoever speaks
//! something else brings a [`Caller`] of its own.

mod caller;
mod crowd;
mod latencies;
mod link;
mod once;
mod run;
mod socket;
mod workload;

pub use caller::{Caller, Unary};
pub use latencies::Latencies;
pub use link::{Frame, Input, Link, REFILL_AT, Trailers, WINDOW_DEFAULT, frame_header, kind};
pub use once::call;
pub use run::{DRAIN_MAX, Pace, Plan, Progress, Summary, run, run_watched, run_with};
pub use socket::{Socket, Target, wait};
pub use workload::{
    INDEXED_BLOCK, KEY_LEN, Method, VALUE_LEN_MAX, Workload, block_of, first_block, key_bytes, scatter,
};
