//! The only interface through which the server and its subcommands delete or reuse files that can hold user
//! data.
//!
//! Every function takes the [`Evidence`] that the data is no longer the last good copy, and checks that this
//! kind of evidence can apply to the file. `cargo xtask tidy` rejects deletions anywhere else, and
//! `docs/internals/deletion.md` lists the callers.

use std::path::Path;
use std::{fs, io};

use crate::disk::{FileName, Op};

/// The reason why deleting a file loses no data that a user may still need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// The file never holds user data. It is a marker, preallocated space or a scratch file.
    NoUserData,
    /// The file belongs to a copy that was never completed, and the source of that copy is unchanged.
    UnfinishedCopy,
    /// A durable checkpoint contains everything of the WAL segment that the Raft log still needs.
    Checkpoint,
    /// The Raft log of this member or of a leader holds every committed entry that the file may contain.
    RaftLog,
    /// Both durable checkpoints refer only to other history files, because a compaction or a verified
    /// snapshot has made this one obsolete.
    Compaction,
    /// A snapshot or a rebuilt store has passed its checksums and is durable.
    VerifiedSnapshot,
    /// An operator has asked for the deletion with a command or a flag.
    Operator,
}

impl Evidence {
    /// Returns whether this kind of evidence can justify the deletion of `file`.
    fn applies_to(self, file: FileName) -> bool {
        use Evidence::*;
        let accepted: &[Evidence] = match file {
            FileName::Wal(_) => &[Checkpoint, RaftLog],
            FileName::History(_) => &[Compaction, RaftLog, UnfinishedCopy],
            FileName::Index => &[VerifiedSnapshot],
            FileName::Incoming | FileName::NewIndex => &[UnfinishedCopy, VerifiedSnapshot],
            FileName::WalManifest => &[],
            FileName::WalSpare(_)
            | FileName::WalManifestCopy(_)
            | FileName::Reserve
            | FileName::Quarantine
            | FileName::Repaired(_)
            | FileName::UnverifiedRepair
            | FileName::UnverifiedImport
            | FileName::RollbackOpen
            | FileName::Refounded
            | FileName::Founding { .. } => &[NoUserData],
        };
        self == Operator || accepted.contains(&self)
    }
}

/// Returns the operation that deletes `file` from a data directory.
///
/// # Panics
///
/// Panics if `evidence` cannot apply to this kind of file.
pub fn remove(file: FileName, evidence: Evidence) -> Op {
    assert!(evidence.applies_to(file), "{evidence:?} does not justify the deletion of {file}");
    Op::Remove { file }
}

/// Returns the operation that turns the WAL segment `segment` into the spare file `spare`, whose contents are
/// then overwritten.
///
/// # Panics
///
/// Panics if `evidence` cannot apply to a WAL segment.
pub fn recycle(segment: u64, spare: u64, evidence: Evidence) -> Op {
    Op::Rename { from: remove(FileName::Wal(segment), evidence).file(), to: FileName::WalSpare(spare) }
}

/// Deletes the file at `path`, for callers that work without a [`Disk`](crate::disk::Disk). The caller syncs
/// the directory.
///
/// # Errors
///
/// Returns the error of the system call.
pub fn remove_file(path: &Path, _: Evidence) -> io::Result<()> {
    fs::remove_file(path)
}

/// Deletes the directory at `path` with all its contents. The caller syncs the parent directory.
///
/// # Errors
///
/// Returns the first error of a system call.
///
/// # Panics
///
/// Panics unless the directory is an unfinished copy, or an operator has asked for its deletion.
pub fn remove_directory(path: &Path, evidence: Evidence) -> io::Result<()> {
    let is_justified = matches!(evidence, Evidence::UnfinishedCopy | Evidence::Operator);
    assert!(is_justified, "{evidence:?} does not justify the deletion of {}", path.display());
    fs::remove_dir_all(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_with_user_data_are_never_deleted_as_markers() {
        for file in [FileName::Wal(1), FileName::History(1), FileName::Index, FileName::Incoming] {
            assert!(!Evidence::NoUserData.applies_to(file), "{file}");
            assert!(Evidence::Operator.applies_to(file), "{file}");
        }
    }
}
