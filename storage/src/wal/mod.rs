//! The write-ahead log (WAL), which makes Raft entries and votes durable before they are acknowledged.
//!
//! Raft entries, configurations and snapshot marks are encoded as *frames*. Frames are batched into *blocks*,
//! whose headers also carry the Raft hard state. Each block is a single disk write, and several may be in
//! flight at once. A block's contents may be acknowledged when it and all earlier blocks are durable. Blocks
//! are stored in preallocated *segment* files and are never rewritten.
//!
//! Recovery distinguishes a torn write at the end of the WAL, which is discarded, from corruption of
//! acknowledged data, which is never discarded silently. The handling of storage faults follows the ideas of
//! "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018). `docs/internals/formats/wal.md`
//! explains the design and the assumptions about the disk.
//!
//! # Terms
//!
//! - An *incarnation* is one opening of the WAL for writing, normally one process run. Each has a number and
//!   a random nonce, and begins a new segment.
//! - An incarnation *cuts* the WAL after the last block that recovery accepted. Older blocks beyond the cut
//!   stay on disk, but are *superseded*, which means that recovery ignores them.
//! - The *head block* is the first block of a segment. It repeats the state that must outlive older segments.
//!   A copy is stored at the end of the file.
//! - The *applied entry* is the last entry included in the checkpoint of the index from which the member
//!   starts. Entries up to it are no longer needed.
//! - The *durable watermark* is the highest block number that any valid block header reports as durable. A
//!   missing block above it is a torn write. A missing block at or below it is corruption.
//! - A *seal* is an empty block that is written when the WAL becomes idle, to raise the durable watermark
//!   over the last real block.
//! - The *manifest* is a small file outside the WAL directory that lists the segments in use, so that a lost
//!   segment is not mistaken for one that was never written.
//!
//! # Modules
//!
//! At startup, [`recover()`] reads the WAL and [`open()`] returns a [`Writer`]. Both block on I/O, because
//! they run before any event loop. The writer is a state machine that performs no I/O and reads no clock.
//! An [`ExtentRead`] fetches durable entries again while the WAL is open.
//! [`layout`] and [`frame`] define the on-disk format, and [`inspect`] implements the offline tools.
//!
//! The WAL does not interpret entries (the replica does), decide on votes (Raft does), or access the device
//! ([`crate::disk`] does).

use bytes::Bytes;
use raft::MemberId;

mod block;
mod boundary;
mod chain;
pub mod config;
mod error;
mod extent;
mod fast_scan;
pub mod frame;
pub mod inspect;
pub mod layout;
mod loss;
mod manifest;
mod older;
pub mod open;
mod reader;
pub mod recover;
mod replay;
mod scan;
mod segment;
mod tail;
mod undo;
pub mod writer;

/// The cluster and member that a WAL belongs to. Every block header records them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identity {
    /// The cluster ID.
    pub cluster: u64,
    /// The member ID, which is never 0.
    pub member: MemberId,
}

/// Identifies a Raft entry by index and term. Index 0 denotes the position before the first entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    /// The entry's index in the Raft log.
    pub index: u64,
    /// The term in which the entry was proposed.
    pub term: u64,
}

/// A Raft entry. The WAL stores its kind and data without interpreting them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The term in which the entry was proposed.
    pub term: u64,
    /// The entry's index in the Raft log, starting at 1.
    pub index: u64,
    /// The entry type, as encoded by the Raft layer.
    pub kind: u8,
    /// The entry's payload.
    pub data: Bytes,
}

impl Entry {
    /// Returns the entry's index and term.
    #[inline]
    pub fn id(&self) -> EntryId {
        EntryId { index: self.index, term: self.term }
    }
}

/// The Raft state that must be persisted in addition to the entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The member's current term.
    pub term: u64,
    /// The member that this member voted for in the current term, if any.
    pub vote: Option<MemberId>,
    /// The highest index known to be committed. This is only a hint: it may lag behind the true commit index,
    /// but it never exceeds what is durable on some member.
    pub commit: u64,
}

pub use boundary::oldest_boundary;
pub use config::{Config, Mode};
pub use extent::{DamagedBlock, ExtentRead};
pub use loss::{Loss, WalLoss};
pub use manifest::{LostSegment, SegmentDamage};
pub use open::open;
pub use recover::{Recovered, recover};
pub use undo::{save_manifest, undo_cut_for_export};
pub use writer::{WalFailure, Writer};
