//! The multi-version key-value store, which corresponds to etcd's `mvcc` package.
//!
//! # Data model
//!
//! The model is etcd's. Each transaction that changes something creates a *revision*, and the changes within
//! it are numbered by *sub revision*. A key lives in *generations*: the first put creates the key at version
//! 1, further puts increment the version, and a delete ends the generation with a *tombstone*. *Compaction*
//! at revision R discards, for every key, all versions before the newest one at or below R.
//!
//! # Storage
//!
//! - The [`history`] is an append-only log with one record for every version of every key.
//! - The [`index`] is a copy-on-write B+tree that maps each key to its newest record. It also holds the
//!   metadata tables, such as leases, users and members.
//! - `reclaim` frees the space of the records that a compaction has made obsolete.
//! - `growth` counts the space that each prefix takes when the store is close to its quota.
//! - `results` defines what a read returns.
//!
//! # Writing and reading
//!
//! The `store` applies changes and publishes them as immutable versions. Readers use a `view` of one
//! version, and `published` passes a version to other threads. [`range`] and `range_stream` execute range
//! requests on top of `scan`. [`hash`] implements HashKV. For that and for snapshots, it reconstructs the
//! contents of etcd's `key` bucket.
//!
//! No operation here waits for the disk. One that needs data that is not in memory returns a [`CacheMiss`].
//! Long operations take a [`Budget`](scan::Budget), stop when it is used up, and resume in a later call.

mod count;
mod existence;
pub(crate) mod growth;
pub mod hash;
pub mod history;
pub mod index;
pub(crate) mod published;
pub mod range;
mod range_stream;
mod recent_counts;
pub(crate) mod reclaim;
pub(crate) mod results;
pub(crate) mod scan;
mod sorted;
pub(crate) mod store;
pub(crate) mod view;

use storage::pager::page::PageNo;

pub use growth::{Prefix, WriteKind};
pub use hash::rows::{BucketRow, BucketScan, RowKey, RowPurpose};
pub use range_stream::{RangeChunk, RangeStream, RangeSummary};
pub use reclaim::{Purge, Reclaim, ReclaimStats};
pub use scan::KeyScan;
pub use store::{Store, StoreState, parse_alarm_row};
pub use view::{KeyVersion, ReadPoint, View};

/// The reason why a read cannot continue: data must be loaded from disk first, or the stored data is corrupt.
///
/// For every variant except [`CacheMiss::Corrupt`], the caller requests the load and retries the read when it
/// has completed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CacheMiss {
    /// This page of the index is not in memory.
    Page(PageNo),
    /// This record of the history is not in memory.
    Record(crate::types::Seq),
    /// Like [`CacheMiss::Record`], for a record that a list needs. The number says how many keys the list's range
    /// has, including those of later pages. It decides whether the record's whole chunk is read. A list reads many
    /// records once, so this load may also bypass the page cache.
    Listed(crate::types::Seq, u64),
    /// The record table of the history chunk that starts at this sequence number is not in memory.
    Table(crate::types::Seq),
    /// A sequential reader needs the whole history chunk that starts at this sequence number. The following
    /// chunks are read ahead.
    Run(crate::types::Seq),
    /// Reclaim needs the whole history chunk that starts at this sequence number.
    Chunk(crate::types::Seq),
    /// Stored data failed validation, and the message says where. The error is fatal and the process must
    /// exit.
    Corrupt(String),
}

impl From<index::Error> for CacheMiss {
    fn from(error: index::Error) -> CacheMiss {
        match error {
            index::Error::Miss(page) => CacheMiss::Page(page),
            index::Error::Corrupt { .. } => CacheMiss::Corrupt(error.to_string()),
        }
    }
}
