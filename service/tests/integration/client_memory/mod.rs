//! Compares the heap that the server holds for a client with the memory that it charges to that client.
//!
//! `allocation_counter` replaces the global allocator of the test binary. That allocator counts for each thread,
//! and a member under test runs entirely on its test's thread, so the figures are
//! exact and repeatable. Run it with `--nocapture` to see them.
//!
//! `probe` takes and judges the measurements, `routes` has the scenarios of each gRPC method, `gateway` has
//! those of the JSON gateway, and `http` has those of the other HTTP endpoints.
//! `docs/internals/testing/client-memory.md` describes the rules.

mod gateway;
mod http;
mod probe;
mod routes;
mod store;
