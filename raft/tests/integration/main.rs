//! The integration tests of the Raft crate. They share one test binary to keep the build time low.
//!
//! - [`thesis`] tests each rule of Ongaro's Raft thesis, "Consensus: Bridging Theory and Practice" (2014),
//!   separately and mostly on a single member.
//! - [`scenarios`] runs the scripts in `tests/testdata` and compares their traces.
//! - [`properties`] runs random schedules of faults and requests against a cluster.
//! - [`single_voter`] tests a cluster with one member.
//! - [`arbitrary_messages`] checks that no incoming message causes a panic.
//!
//! [`harness`] provides the in-memory cluster and the invariant checks. To run one module, pass its name:
//! `cargo test -p kontiki-raft --test integration thesis::`.

mod arbitrary_messages;
mod harness;
mod properties;
mod scenarios;
mod single_voter;
mod thesis;
