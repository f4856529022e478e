//! Compares the heap that the server holds for a client with the memory that it charges to that client.
//!
//! `allocation_counter` replaces the global allocator of the test binary. That allocator counts for each
//! thread, and a member under test runs entirely on its test's thread, so the figures are
//! exact and repeatable. Run it with `--nocapture` to see them.
//!
//! `probe` takes and checks the measurements. The scenarios of the gRPC methods are in `routes`, those of the
//! JSON gateway in `gateway`, and those of the other HTTP endpoints in `http`.
//! `docs/internals/testing/client-memory.md` describes the rules.

mod gateway;
mod http;
mod probe;
mod routes;
mod store;
