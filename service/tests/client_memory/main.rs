//! Compares the heap that the server holds for a client with the memory that it charges to that client.
//!
//! This is a test binary of its own because `allocation_counter` replaces the global allocator. That allocator
//! counts for each thread, and a member under test runs entirely on its test's thread, so the figures are
//! exact and repeatable. Run it with `--nocapture` to see them.
//!
//! `probe` takes and judges the measurements, `routes` has the scenarios of each gRPC method, and `gateway` has
//! those of the JSON gateway. `docs/internals/testing/client-memory.md` describes the rules.

mod gateway;
#[allow(dead_code, reason = "the unit tests of the service layer use the rest of the harness")]
#[path = "../../src/dispatcher/tests/node.rs"]
mod node;
mod probe;
mod routes;
mod store;

// The harness names these modules relative to the root of its crate.
use service::api;
use service::dispatcher;
use service::http;
use service::jwt;
