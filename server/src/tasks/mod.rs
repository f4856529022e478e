//! Components that run on the replica thread beside its event loop.
//!
//! - `compaction_warning` warns that the history is not being compacted.
//! - `filler_log` logs which prefixes are refused because they have filled the quota.
//! - `free_space` reports the free disk space to the replica.
//! - `maintenance` runs the automatic compactions that `auto_compaction` schedules.
//! - `monitor` derives log messages and the status value from the replica's state.
//! - `readiness` decides when clients are served after startup.
//! - `rolling_switch` reports the progress of a member that was imported from etcd.
//! - `service_jobs` runs password hashing and the Lock and Election calls for the dispatcher.

mod auto_compaction;
mod compaction_warning;
mod filler_log;
pub(crate) mod free_space;
pub(crate) mod maintenance;
mod monitor;
pub(crate) mod readiness;
pub(crate) mod rolling_switch;
mod service_jobs;

pub(crate) use monitor::ReplicaMonitor;
pub(crate) use service_jobs::ServiceJobs;
