//! REWRITE: describe this module.

// Log lines.
pub mod logging;

// Numbers for Prometheus.
pub mod metrics;

// Lines about leaders, alarms, members and a full disk.
pub(crate) mod cluster_events;

// Lines about requests that took long.
pub(crate) mod slow_requests;

// Lines about clients that a limit turned away.
pub(crate) mod rate_limit;
