//! Prometheus metrics with etcd's names, types and bucket bounds.
//!
//! [`Metrics`] is the registry of the process, built on the `prometheus` crate. Its values are atomic and
//! shared, so the request path does not touch it. Each thread counts in its own [`ThreadMetrics`] and in its
//! dispatcher, and adds its counts to the registry from time to time: the replica thread on every scrape,
//! and a frontend thread four times a second. Metrics that describe the replica or the process are set at
//! the time of the scrape.
//!
//! A metric is omitted instead of being reported as a misleading zero. etcd metrics with no equivalent here
//! (those of bbolt, the v2 store and the gRPC proxy, for example) are not defined. A gauge appears when it is
//! first set, and a labelled series when it is first used.
//!
//! `docs/reference/metrics.md` is generated from the table in `registry.rs` by the test in `reference.rs`.

mod grpc;
mod local;
mod peer;
mod process;
#[cfg(test)]
mod reference;
mod registry;
mod requests;
mod series;
mod summary;
#[cfg(test)]
mod tests;

pub(crate) use local::ThreadMetrics;
pub(crate) use peer::{PeerMetrics, PeerSeries};
pub use process::resident_bytes;
pub(crate) use registry::Metrics;
pub(crate) use summary::MetricsSummary;
