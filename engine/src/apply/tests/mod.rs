//! Tests that commands give etcd's responses, regardless of slicing and cache misses.
//!
//! `recorded` checks responses that were recorded from etcd, and `random` compares random commands with the
//! reference implementation in `model`. Both run on the test store in `world`, which tests of other modules
//! also use. `resolved` defines the form in which responses are compared. `bounds` counts the work and the
//! memory that commands need.

mod bounds;
mod model;
mod random;
mod recorded;
mod resolved;
mod txn_checks;
pub(crate) mod world;
