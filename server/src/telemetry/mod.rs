//! Logs and metrics.
//!
//! [`logging`] writes log messages in etcd's format, and `metrics` exports Prometheus metrics under etcd's
//! names. The state machines neither log nor export anything themselves, so the other modules derive
//! messages from their state: `cluster_events` for leader changes, alarms and membership, `transfers`
//! for snapshots, and `slow_requests` for slow calls. `usage` collects the busiest clients and key prefixes.
//! `status` defines the summary of the replica that health checks and
//! metrics read, and `rate_limit` keeps repeated warnings from flooding the log. `tracing` exports spans.

pub mod audit;
pub(crate) mod cluster_events;
pub mod logging;
pub(crate) mod metrics;
pub(crate) mod rate_limit;
pub(crate) mod repairs;
pub(crate) mod slow_requests;
pub(crate) mod space;
pub(crate) mod status;
pub(crate) mod tracing;
pub(crate) mod transfers;
pub(crate) mod usage;

pub use metrics::resident_bytes;
