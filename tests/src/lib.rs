//! Judges of a running server, from outside: everything here talks to a process over its sockets and files and
//! knows nothing of the crates that make it. Any etcd-compatible binary can stand on either side.

/// Real etcd and the server under test, call by call.
pub mod differential;

/// The server as a process.
pub mod process;

pub mod harness;
