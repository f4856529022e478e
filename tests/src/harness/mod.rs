//! Support code shared by the differential tests, the process tests and the benchmarks.
//!
//! - Servers: [`server`] runs one etcd-compatible program as a child process, and [`cluster`] runs several as
//!   the members of one cluster. [`scratch`] provides temporary directories and free ports, and [`rollback`] gives a
//!   Kontiki member to etcd.
//! - Networks: [`network`] assigns addresses to members and can partition them. [`relay`] is a TCP proxy that
//!   delays or records traffic.
//! - Faults: [`disk`] mounts a file system that can be filled or frozen, and [`hang`] blocks system calls.
//!   [`outage`] has the faults that stay in place while clients must be served.
//! - Clients: [`wire`] is a minimal HTTP/2 and gRPC client that can also send malformed input. [`client`] and
//!   [`watch`] add typed calls on top of it, using the messages in [`proto`]. [`requests`] has short
//!   constructors for KV requests, and [`auth`] creates users and logs in.
//! - TLS: [`certificates`] issues test certificates, [`secure`] is an HTTPS client, and [`tunnel`] lets the
//!   plaintext clients reach a TLS port. [`tls_server`] starts a server with such a port.
//! - Workloads: [`random`] is a seeded random number generator, and [`remote_clients`] keeps load generators
//!   from competing with the server for CPU time.
//! - Simple clients: [`bulk`] fills a store, and [`background`] sends requests while a test does other work.
//! - Verification: [`workload`] sends a random mix of operations and records every call, [`watcher`] collects
//!   the resulting events, and [`model`] says what the calls and events should have been.

pub mod auth;
pub mod background;
pub mod bulk;
pub mod certificates;
pub mod client;
pub mod cluster;
pub mod disk;
pub mod hang;
pub mod latency;
pub mod memory;
pub mod model;
pub mod network;
pub mod outage;
pub mod proto;
pub mod random;
pub mod range_reader;
pub mod relay;
pub mod remote_clients;
pub mod requests;
pub mod rollback;
pub mod scratch;
pub mod secure;
pub mod server;
pub mod tls_server;
pub mod tunnel;
pub mod wait;
pub mod watch;
pub mod watcher;
pub mod websocket;
pub mod wire;
pub mod workload;
