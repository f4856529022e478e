//! The errors of the data directory.

use std::io;
use std::path::PathBuf;

use super::identity::IdentityError;

/// The reason why a data directory cannot be used.
///
/// Each message says what was found and what the operator can do. Unless noted otherwise, the first field is
/// the path of the data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// The directory holds etcd's data.
    #[error(
        "data directory {0} contains etcd data (member/ is a directory), which Kontiki cannot open; to keep \
         the data, save a snapshot with etcdctl and restore it into a new directory with \
         `kontiki utl snapshot restore`"
    )]
    Etcd(PathBuf),
    /// The directory has no identity file, and contains the listed files that do not belong to Kontiki.
    #[error(
        "data directory {} contains unknown files ({}); move them away, or set --data-dir to an empty \
         directory",
        .0.display(),
        .1.join(", ")
    )]
    UnknownFiles(PathBuf, Vec<String>),
    /// The directory has no identity file, but contains the listed files of a member.
    #[error(
        "data directory {} has no identity file but still contains {}; restore the file from a backup, or \
         set --data-dir to an empty directory",
        .0.display(),
        .1.join(", ")
    )]
    IdentityMissing(PathBuf, Vec<String>),
    /// A snapshot restore into the directory was interrupted.
    #[error(
        "data directory {0} contains an incomplete snapshot restore; remove the directory and restore the \
         snapshot again"
    )]
    IncompleteRestore(PathBuf),
    /// The identity file at the given path is invalid.
    #[error("cannot read identity file {0}: {1}; restore it from a backup of this member")]
    Identity(PathBuf, IdentityError),
    /// Another process has locked the data directory or the WAL directory. Its ID is given if it is known.
    #[error(
        "directory {} is in use by {}; stop that process or use a different directory",
        .0.display(),
        describe_process(*.1)
    )]
    Locked(PathBuf, Option<u32>),
    /// Another process initialized the directory while this one was starting.
    #[error(
        "data directory {0} was initialized by another process during startup; make sure that only one \
         server uses it, and start again"
    )]
    InitializedConcurrently(PathBuf),
    /// The directory is initialized, but the WAL directory in the second field contains no segment.
    #[error(
        "data directory {0} belongs to a member, but its WAL was not found in {1}; mount the volume that \
         holds the WAL, or set --wal-dir to its directory"
    )]
    WalMissing(PathBuf, PathBuf),
    /// A file operation failed. The fields are the path, the operation and the system's error.
    #[error("cannot {1} {0}: {2}")]
    Io(PathBuf, &'static str, io::Error),
}

fn describe_process(pid: Option<u32>) -> String {
    pid.map_or("another process".to_owned(), |pid| format!("process {pid}"))
}
