//! Components that run on the replica thread beside its event loop.
//!
//! - `internal_calls` lets the server issue reads, compactions and corruption checks on its own behalf.
//! - `maintenance` runs the automatic compactions that `auto_compaction` schedules.
//! - `monitor` derives log messages and the status value from the replica's state.
//! - `readiness` decides when clients may connect after startup.
//! - `service_jobs` runs password hashing and the Lock and Election calls for the dispatcher.

mod auto_compaction;
mod internal_calls;
pub(crate) mod maintenance;
mod monitor;
mod readiness;
mod service_jobs;

pub(crate) use internal_calls::InternalCalls;
pub(crate) use monitor::ReplicaMonitor;
pub(crate) use readiness::Readiness;
pub(crate) use service_jobs::ServiceJobs;
