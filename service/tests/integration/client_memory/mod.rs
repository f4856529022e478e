//! Compares the heap that the server holds for a client with the memory that it charges to that client.
//!
//! `allocation_counter` replaces the global allocator of the test binary. That allocator counts for each
//! thread, and a member under test runs entirely on its test's thread, so the figures are
//! exact and repeatable. Run it with `--nocapture` to see them.
//!
//! `probe` takes and checks the measurements. The scenarios of the gRPC methods are in `routes`, those of the
//! JSON gateway in `gateway`, and those of the other HTTP endpoints in `http`.
//!
//! In each *scenario*, one client holds as much as it can: it reads no responses, pipelines calls, leaves streams open,
//! or stops in the middle of a message. The output marks the runs on a frontend thread with `F`, those with a token
//! with `T`, and those without credentials with `N`.
//!
//! # Rules
//!
//! The heap is sampled in *steps*. A step is one frame from the client, one iteration of the event loop, or one poll of
//! the tasks of locks, elections and HTTP requests.
//!
//! | Column | Rule |
//! |---|---|
//! | `held` | After every step, the heap is at most 1.5 times the charged memory, plus 256 KiB. |
//! | `peak` | The same holds during every step, apart from scratch memory. |
//! | `left` | After the client has gone, nothing is charged and at most 256 KiB remain. |
//!
//! With a frontend thread, each rule allows 512 KiB more for the batches between the threads. *Scratch memory* is
//! allocated for one request and freed or charged within the same step, so it does not add up over clients. Every
//! scenario may use three times the length of its request, and a few declare more.
//!
//! # What is not measured
//!
//! The tests count the requested sizes, without the overhead of the allocator. They leave out what belongs to the
//! `server` crate: sockets, TLS sessions, the buffers of HTTP/1.1 connections and the real metrics. In a scenario that
//! writes, `held` is what the disconnection frees, because the growth of the store cannot be told from the client's
//! memory.

mod gateway;
mod http;
mod probe;
mod routes;
mod store;
