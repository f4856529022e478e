//! The only interface through which the server and its subcommands delete, replace or reuse files that can hold
//! user data.
//!
//! Every function that can destroy data takes the [`Evidence`] that the data is no longer the last good copy,
//! so that each caller must name it. `cargo xtask tidy` rejects deletions anywhere else, and
//! `docs/internals/recovery.md#deleting-user-data` lists the main ones.

use std::path::Path;
use std::{fs, io};

use rustix::fs::{CWD, RenameFlags, renameat_with};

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
            | FileName::Purge(_)
            | FileName::Repaired(_)
            | FileName::UnverifiedRepair
            | FileName::UnverifiedImport
            | FileName::RollbackOpen
            | FileName::Refounded
            | FileName::Diverged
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

/// Renames the file `from` to `to`, and thereby deletes any file at `to`. The caller syncs the directory.
///
/// # Errors
///
/// Returns the error of the system call.
pub fn replace_file(from: &Path, to: &Path, _: Evidence) -> io::Result<()> {
    fs::rename(from, to)
}

/// Renames the file or directory `from` to `to`, unless that would replace anything but an empty directory. The
/// caller syncs the directory.
///
/// The check is atomic on every file system. On one that has neither `RENAME_NOREPLACE` nor hard links, a crash can
/// leave an empty file at `to`.
///
/// # Errors
///
/// Returns [`io::ErrorKind::AlreadyExists`] if a file cannot be renamed because `to` exists, even as a dangling
/// symbolic link. Otherwise it returns the error of a system call.
pub fn rename_without_replacing(from: &Path, to: &Path) -> io::Result<()> {
    if from.symlink_metadata()?.is_dir() {
        // The kernel lets a directory replace only an empty one.
        return fs::rename(from, to);
    }
    // File systems report a missing feature with many different errors. Any real problem recurs in the last method.
    let is_final = |error: &io::Error| error.kind() == io::ErrorKind::AlreadyExists;
    rename_with_flag(from, to)
        .or_else(|error| if is_final(&error) { Err(error) } else { rename_by_link(from, to) })
        .or_else(|error| if is_final(&error) { Err(error) } else { rename_over_placeholder(from, to) })
}

fn rename_with_flag(from: &Path, to: &Path) -> io::Result<()> {
    Ok(renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)?)
}

fn rename_by_link(from: &Path, to: &Path) -> io::Result<()> {
    fs::hard_link(from, to)?;
    // The file has its new name, and a second name that remains does no harm.
    let _ = fs::remove_file(from);
    Ok(())
}

/// Claims the name `to` by creating an empty file there, and then replaces that file.
fn rename_over_placeholder(from: &Path, to: &Path) -> io::Result<()> {
    drop(fs::File::create_new(to)?);
    fs::rename(from, to).inspect_err(|_| _ = fs::remove_file(to))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_method_of_renaming_replaces_a_file_or_a_symbolic_link() {
        for rename in [rename_without_replacing, rename_with_flag, rename_by_link, rename_over_placeholder] {
            let dir = tempfile::tempdir().unwrap();
            let [from, file, link, free] = ["from", "file", "link", "free"].map(|name| dir.path().join(name));
            fs::write(&from, "new").unwrap();
            fs::write(&file, "old").unwrap();
            std::os::unix::fs::symlink(&free, &link).unwrap();
            for taken in [&file, &link] {
                assert_eq!(rename(&from, taken).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
            }
            rename(&from, &free).unwrap();
            assert_eq!([file, free].map(|path| fs::read_to_string(path).unwrap()), ["old", "new"]);
            assert!(!from.exists());
        }
    }

    #[test]
    fn files_with_user_data_are_never_deleted_as_markers() {
        for file in [FileName::Wal(1), FileName::History(1), FileName::Index, FileName::Incoming] {
            assert!(!Evidence::NoUserData.applies_to(file), "{file}");
            assert!(Evidence::Operator.applies_to(file), "{file}");
        }
    }
}
