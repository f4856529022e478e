//! Load generators for workloads that need more than independent unary calls.
//!
//! - [`Watchers`] measures the delivery of watch events.
//! - [`Renewals`] measures lease keep-alives.
//! - [`run_reads`] measures counts and paginated lists.
//! - [`Mix`] imitates the requests of a Kubernetes API server.
//! - [`Updates`] sends compare-and-swap transactions, with compactions and a watch.
//!
//! All of them run on one thread, use the HTTP/2 connections of the `load` crate, and check the responses
//! that they receive. They run as closed loops, except that the last two can also run at a fixed rate.

mod connection;
mod fields;
mod mix;
mod reads;
mod renewals;
mod updates;
mod watch;

pub use mix::{Mix, MixPlan, MixSummary, Operation};
pub use reads::{ReadKind, ReadPlan, run_reads};
pub use renewals::{RenewalPlan, Renewals};
pub use updates::{Overload, Pace, STALL_MIN, Stall, UpdatePlan, Updates};
pub use watch::{WatchPlan, WatchScope, Watchers};
