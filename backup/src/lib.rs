//! Continuous backups of an etcd cluster, and restores to a revision or a time.
//!
//! A backup is written to a [`Target`], which is a directory or an S3 bucket. It consists of *chains*. A chain
//! records one unbroken history of one cluster, as compressed etcd snapshot files and as *segments*, which hold
//! the events of a watch on all keys. `docs/internals/formats/backup.md` describes the design.
//!
//! - [`run()`] follows a cluster and writes the backup.
//! - [`list`] and [`verify`] inspect a backup, and a [`Removal`] deletes one of its chains.
//! - [`compare()`] proves that the newest point restores to what the cluster had.
//! - [`rebuild`] combines a snapshot and the segments after it into a new snapshot file, which the usual
//!   restore then turns into a data directory.
//! - An [`Extract`] takes some keys and their deletions from a backup or a snapshot file, as [`SavedKeys`].
//! - [`history()`] lists the versions of one key.
//! - A target with [`Recipients`] encrypts what it writes, and one with [`Identities`] decrypts what it reads.
//!
//! The modules `catalog`, `location`, `segment`, `recorder`, `timeline`, `retention` and `select` make the decisions
//! and do no I/O. The asynchronous functions need a Tokio runtime, and may block it while they work on temporary files.
//!
//! The glossary, `docs/internals/glossary.md`, defines the terms that are specific to Kontiki.

mod bucket;
mod catalog;
mod codec;
mod compare;
mod deletion;
mod download;
mod error;
mod extract;
mod history;
mod inspect;
mod keys;
mod location;
mod merge;
mod read_back;
mod rebuild;
mod recorder;
mod remove;
mod retention;
mod run;
mod s3;
mod s3_failure;
mod segment;
mod select;
mod spool;
mod stall;
mod target;
#[cfg(test)]
mod tests;
mod time;
mod timeline;
mod undecrypted;

pub use codec::{Identities, KeyError, Recipients};
pub use compare::{Comparison, compare};
pub use error::Error;
pub use extract::{Extract, ExtractError, KeyFilter};
pub use history::{HistoryGaps, SavedVersion, history};
pub use inspect::{ChainSummary, RestorableRange, SnapshotSummary, Verification, list, verify};
pub use keys::{IsTerminating, KeyState, LastVersion, SavedDeletion, SavedKey, SavedKeys, ValueDigest};
pub use rebuild::{Rebuilt, rebuild};
pub use remove::Removal;
pub use run::{Level, ReadTls, RunOptions, run};
pub use select::RestorePoint;
pub use target::Target;
pub use time::Time;

/// Receives the progress of a long operation: the name of the current step, the units of work that are
/// complete, and the total for that step.
pub type ReportProgress<'a> = &'a mut dyn FnMut(&'static str, u64, u64);
