//! Black-box tests of an etcd-compatible server.
//!
//! The code in this crate reaches a server only through its command line, sockets, log output and files. It
//! does not depend on any of the crates that make up Kontiki. Real etcd can therefore take the place of the
//! server under test, which is how most of the tests are themselves validated.
//!
//! - [`harness`] starts servers and clusters as child processes and provides clients for them. The benchmarks
//!   use it too.
//! - [`differential`] sends the same requests to etcd and to the server under test, and compares the
//!   responses. Run it with `cargo xtask diff`.
//! - The test target in `tests/process` subjects real server processes to kills, power cuts, network
//!   partitions, floods and resource limits. Run it with `cargo xtask process`.
//! - [`scenarios`] holds the parts of those tests that the benchmarks also time.
//!
//! The deterministic simulator, which does link Kontiki's engine, is the separate crate in `tests/sim`.
//! `docs/internals/testing/README.md` describes all the test layers.
//!
//! # Example
//!
//! The test client represents a gRPC call as plain headers and bytes, so that a test can inspect or alter any
//! part of it before sending it. This example builds a `Put` call and decodes it again, without a server.
//!
//! ```
//! use kontiki_tests::harness::requests::put;
//! use kontiki_tests::harness::proto::etcdserverpb::PutRequest;
//! use kontiki_tests::harness::wire::{Request, messages};
//! use prost::Message;
//!
//! let message = PutRequest { prev_kv: true, ..put("color", "blue") };
//! let request = Request::grpc("/etcdserverpb.KV/Put", &message.encode_to_vec()).with("hasleader", "true");
//! assert!(request.headers.contains(&("hasleader".to_owned(), "true".to_owned())));
//!
//! let body = messages(&request.body)?;
//! assert_eq!(PutRequest::decode(body[0].bytes.as_slice())?, message);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod differential;
pub mod harness;
pub mod scenarios;
