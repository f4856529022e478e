//! Raft snapshots, which bring up to date a follower that is too far behind to catch up from the leader's
//! log.
//!
//! This module defines the format ([`chunk`]) and the follower's side. The follower writes what it receives
//! to disk through a [`spool`], keeping a hint for each record. When the replica is reopened, [`install`]
//! feeds the hints to [`builder`](super::builder), which creates the new index. `replica::snapshot` sends and receives the
//! messages.
//!
//! ```text
//!   leader                                follower
//!   pins the revision, the compaction
//!   and the applied index
//!   sends the metadata tables,       ──►  1. writes records to new history files, the rest to `incoming`
//!   then the records in order             2. syncs the files and reports the snapshot to Raft
//!                                         3. makes a snapshot marker in the WAL durable
//!                                         4. appends `Commit` to `incoming`
//!                                         5. reopens the replica, which builds the index for the new history
//! ```
//! Records are sent in their stored form, in bulk. The follower packs them into its own history chunks as
//! they arrive, so each record is written once and never read back. The leader keeps accepting writes; those
//! after the pinned state reach the follower through the log.
//!
//! Each [`SnapshotChunk`] carries the range of sequence numbers that it covers ([`SnapshotChunk::start`] and
//! [`SnapshotChunk::end`]), so a lost chunk can be resent and a transfer resumes after a broken connection. A
//! failure before the new index's meta page is durable leaves the old state intact, and a spool without a
//! `Commit` is discarded.

pub(crate) mod chunk;
pub(crate) mod install;
pub(crate) mod spool;

#[cfg(test)]
mod tests;

pub use chunk::{SnapshotChunk, SnapshotHeader};
