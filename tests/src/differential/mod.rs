//! Differential testing against real etcd.
//!
//! The test sends the same calls in the same order to two servers: the *reference* (etcd) and the *subject*
//! (the server under test). It compares everything that a client can observe: every response field, status
//! codes and messages, and the sequence of HTTP/2 frames. Run with etcd on both sides, it must report no
//! difference, which validates the test itself.
//!
//! Calls come from two sources. [`run_cases`] runs the hand-written cases, each of which covers some *rows*
//! of the checklist in `tests/differential/rows.toml`. [`run_generated`] sends random KV calls from a seed
//! and shrinks a failing sequence to a short reproduction. Both use a [`Pair`], which owns the two servers
//! and records their differences.

mod auth;
pub mod call;
mod cases;
mod generate;
mod http1;
mod keys_only;
mod pair;
mod ranges;
mod report;
mod rows;
mod shrink;
mod terse;
mod ties;
mod watch_pair;

pub use cases::{Suite, run_cases};
pub use generate::{Generator, Kind};
pub use http1::{HttpResponse, http1};
pub use pair::{Finding, Pair, Servers};
pub use report::{CaseReport, GeneratedReport};
pub use rows::Rows;
pub use shrink::run_generated;
