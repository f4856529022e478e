//! Probes the host and chooses the server's I/O settings for it.
//!
//! At startup the server uses these modules:
//!
//! - [`probe`] queries the kernel and measures the disk, with one submodule for each property.
//! - [`profile`] turns the results into settings, each with the reason for its value.
//! - [`wal_sizes`] chooses the settings that depend on the disk's latency.
//!
//! The `kontiki tune` command uses these:
//!
//! - [`check`] lists host settings that increase latency.
//! - [`disk`] runs a longer benchmark of durable writes.
//!
//! Probes are best effort and leave no files behind. They are also quick: the disk probe is the slowest, and
//! takes tens of milliseconds. A problem is reported as a [`ProbeError`] that includes its remedy.
//!
//! This crate depends on no other part of Kontiki, and none of its code runs on the request path.
//!
//! The glossary, `docs/internals/glossary.md`, defines the terms that are specific to Kontiki.
//!
//! # Example
//!
//! Probe the host with a temporary WAL directory, and choose the settings:
//!
//! ```
//! use tuning::profile::{Host, decide};
//!
//! let wal_dir = tempfile::tempdir()?;
//! let host = Host::probe(wal_dir.path(), None);
//!
//! // With no I/O backend requested, `decide` falls back to epoll instead of failing.
//! let profile = decide(&host, None)?;
//! assert!(profile.threads.value >= 1);
//! println!("using {} threads ({})", profile.threads.value, profile.threads.reason);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod check;
pub mod disk;
pub mod probe;
pub mod profile;
pub mod wal_sizes;

/// A property of the host that prevents the server from using a feature.
///
/// The text is a message for an operator that names the problem and its remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ProbeError(pub String);
