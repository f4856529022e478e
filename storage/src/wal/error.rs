//! The errors that prevent a WAL from being recovered or opened. Their messages are meant for operators.
//!
//! The WAL does not know its path, so the server adds the commands to run after damage.

use super::frame::MalformedFrame;
use super::layout::FORMAT;
use super::manifest::{LostSegment, ManifestError};
use super::{EntryId, Identity};
use crate::disk::{DiskError, FileName};

/// The reason why a WAL cannot be recovered or opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoverError {
    /// A disk operation failed.
    #[error("cannot open the WAL: {0}")]
    Disk(#[from] DiskError),
    /// The WAL belongs to another cluster or member.
    #[error(
        "WAL segment {file} belongs to a different member (member {:x} of cluster {:x}); check that the \
         data directory and the WAL directory both belong to this member",
        .found.member,
        .found.cluster
    )]
    WrongIdentity {
        /// A segment with the unexpected identity.
        file: FileName,
        /// The identity recorded in that segment.
        found: Identity,
    },
    /// The WAL has a format that this version of the server does not support.
    #[error(
        "WAL file {file} has format {format}, but this version of Kontiki supports only format {FORMAT}; \
         use the version that wrote it"
    )]
    Format {
        /// A segment or a manifest in the unsupported format.
        file: FileName,
        /// The format version of that file.
        format: u32,
    },
    /// A segment file is larger than any that the server writes.
    #[error("{file} is not a valid WAL segment: its size of {len} bytes exceeds the maximum")]
    SegmentLength {
        /// The oversized file.
        file: FileName,
        /// The length of the file, in bytes.
        len: u64,
    },
    /// Acknowledged data is corrupt, and this member has the only copy.
    #[error(
        "the WAL is corrupt at block {block} (offset {offset} of {file}), and acknowledged entries from \
         index {index} onward may be lost"
    )]
    Corrupt {
        /// The segment that should contain the first corrupt block.
        file: FileName,
        /// The offset of that block in the file, in bytes.
        offset: u64,
        /// The number of that block.
        block: u64,
        /// The index of the first entry that may be lost.
        index: u64,
    },
    /// A segment that may have held acknowledged data is lost, and this member has the only copy.
    #[error(
        "{lost}, and acknowledged entries from index {index} onward may be lost; if the file was moved, put it back"
    )]
    Lost {
        /// The segment, and what happened to it.
        lost: LostSegment,
        /// The index of the first entry that may be lost.
        index: u64,
    },
    /// Neither a block nor the manifest is left of the WAL of a member that has been started before.
    #[error(
        "the WAL is missing, but this member has been started before (its index includes the entries up to \
         {applied}); if the WAL directory was moved, put it back"
    )]
    Missing {
        /// The index of the last entry in the checkpoint, or 0 if there is no checkpoint.
        applied: u64,
    },
    /// The index lacks entries that the WAL has already deleted, and this member has the only copy.
    #[error(
        "index.db is missing, empty or an older copy: it contains the entries up to {applied}, and the WAL \
         no longer holds those that follow; if the current index.db was moved, put it back"
    )]
    IndexBehind {
        /// The index of the last entry in the checkpoint, or 0 if there is no checkpoint.
        applied: u64,
    },
    /// A block header records a commit index beyond the last entry, and this member has the only copy.
    #[error("entries up to index {commit} were committed, but the WAL ends at index {last}")]
    CommitLost {
        /// The highest index known to be committed.
        commit: u64,
        /// The index of the last valid entry.
        last: u64,
    },
    /// The member lost acknowledged entries earlier and has not fetched them again, but it is now the only
    /// voter.
    #[error(
        "this member lost acknowledged entries up to index {} (term {}) and has not recovered them from its \
         cluster, so it cannot run as the only voter",
        .acknowledged.index,
        .acknowledged.term
    )]
    StillRecovering {
        /// The highest index and term that the member may have acknowledged.
        acknowledged: EntryId,
    },
    /// The WAL and the checkpoint disagree about the term of the applied entry.
    #[error(
        "entry {} has term {} in index.db but term {term} in the WAL; check that both belong to the same \
         member",
        .applied.index,
        .applied.term
    )]
    Mismatch {
        /// The last entry in the checkpoint.
        applied: EntryId,
        /// The term that the WAL records for that index.
        term: u64,
    },
    /// The WAL continues from a Raft snapshot, and the checkpoint that contained the snapshot is lost.
    #[error(
        "entries {} to {last} are missing: the WAL continues from a Raft snapshot whose checkpoint in \
         index.db is corrupt",
        .last_available + 1
    )]
    Gap {
        /// The index of the last entry before the gap.
        last_available: u64,
        /// The index at which the Raft log ends according to the WAL.
        last: u64,
    },
    /// A block passed its checksums, but its contents cannot be replayed. This usually indicates a bug in
    /// the writer.
    #[error(
        "the WAL block at offset {offset} of {file} has valid checksums but cannot be replayed: {reason}"
    )]
    Malformed {
        /// The segment that contains the block.
        file: FileName,
        /// The offset of the block in the file, in bytes.
        offset: u64,
        /// The problem with the block.
        reason: ReplayError,
    },
}

/// The reason why a block with valid checksums cannot be replayed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// The body passed its checksum during the scan, but failed it when it was read again.
    #[error("its contents changed during recovery")]
    Changed,
    /// A frame cannot be decoded.
    #[error(transparent)]
    Frame(MalformedFrame),
    /// An entry does not have the next index, or has a lower term than its predecessor.
    #[error("entry {entry:?} cannot follow {previous:?}")]
    EntryOrder {
        /// The entry that is out of order.
        entry: EntryId,
        /// The last entry of the Raft log before it.
        previous: EntryId,
    },
}

impl From<ManifestError> for RecoverError {
    fn from(error: ManifestError) -> RecoverError {
        match error {
            ManifestError::Disk(error) => RecoverError::Disk(error),
            ManifestError::Format { file, format } => RecoverError::Format { file, format },
        }
    }
}

impl RecoverError {
    /// Returns whether the WAL has lost data or does not continue from the checkpoint. The other errors mean
    /// that it belongs to another member or release, or that the disk is unusable.
    pub fn is_damage(&self) -> bool {
        match self {
            RecoverError::Disk(error) => error.is_damage(),
            error => !matches!(error, RecoverError::Format { .. } | RecoverError::WrongIdentity { .. }),
        }
    }
}
