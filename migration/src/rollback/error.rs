//! The errors of a rollback to etcd.

use std::path::PathBuf;

use datadir::DataDirError;
use recovery::offline::export::ExportError;
use recovery::offline::rollback::{SourceError, UnfitMember};

/// The way back for a member whose own files cannot be used.
const REPLACE_ADVICE: &str = "roll back the other members, and then replace this one with \
    `etcdctl member remove` and `etcdctl member add`. If they have no quorum without it, save the data with \
    `kontiki utl snapshot export` and restore that file with `etcdutl snapshot restore`";

/// The reason why a member cannot be given to etcd. Unless a file operation has failed, nothing has changed.
#[derive(Debug, thiserror::Error)]
pub enum RollbackError {
    /// A directory is locked or unusable, or a file operation failed.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The given data directory holds no member.
    #[error("{0} holds no member; give this command the member's flags and ETCD_* variables")]
    NoMember(PathBuf),
    /// Another process holds the lock on the given data directory.
    #[error("cannot roll back {0}, because it is in use; stop the member first, or add --dry-run")]
    Running(PathBuf),
    /// etcd's files must be written, but its version is not known.
    #[error("cannot roll back without the version of etcd; add --etcd-version 3.6 or --etcd-version 3.7")]
    VersionMissing,
    /// etcd has files of its own, on which the requested version does not start.
    #[error(
        "cannot roll back to etcd {requested}: the member has the files of etcd {0}.{1}, and Kontiki has not used \
         them. Give them to that version. Or run Kontiki on all members until it serves, and then roll back again",
        found[0],
        found[1]
    )]
    OtherVersion {
        /// The major and the minor version of the files.
        found: [u64; 2],
        /// The version that was asked for.
        requested: &'static str,
    },
    /// The member has been removed from its cluster.
    #[error(
        "cannot roll back this member, because it has been removed from its cluster; etcd does not need it"
    )]
    Removed,
    /// The member is in a state that etcd cannot continue.
    #[error(
        "cannot roll back this member, because {0}. Start Kontiki and try again when /readyz succeeds. \
         Otherwise {REPLACE_ADVICE}"
    )]
    Unfit(UnfitMember),
    /// Kontiki's files cannot be read.
    #[error("cannot roll back this member: {0}. If Kontiki cannot repair it, {REPLACE_ADVICE}")]
    Read(ExportError),
    /// The database would not fit into etcd's quota.
    #[error(
        "cannot roll back: etcd's database needs {} MiB, so etcd would raise the NOSPACE alarm at its quota of \
         {} MiB. Give --quota-backend-bytes={suggested_bytes} to this command and to etcd",
        needed_bytes.div_ceil(1 << 20),
        quota_bytes >> 20
    )]
    Quota {
        /// The estimated size of the database once etcd has applied the log.
        needed_bytes: u64,
        /// The quota that the flags give.
        quota_bytes: u64,
        /// A quota that leaves room to grow.
        suggested_bytes: u64,
    },
    /// The cluster has this many learners, which is more than etcd would accept.
    #[error(
        "cannot roll back: the cluster has {0} learners, which etcd would reject. Give --max-learners={0} to \
         this command and to etcd"
    )]
    Learners(usize),
    /// A user or role has this name, which etcd 3.7 cannot decode.
    #[error(
        "cannot roll back to etcd 3.7: the name of the user or role \"{}\" is not valid UTF-8. Roll back to \
         etcd 3.6, or create it again under another name and then delete it",
        .0.escape_ascii()
    )]
    Name(Vec<u8>),
    /// The file system has too little free space.
    #[error(
        "cannot roll back: etcd's files need about {} MiB in {}, but only {} MiB are free. Free some space, for \
         example with `kontiki utl delete-etcd-files`, or move the directory to a larger disk",
        needed_bytes.div_ceil(1 << 20),
        path.display(),
        free_bytes >> 20
    )]
    NoSpace {
        /// A directory on the file system.
        path: PathBuf,
        /// The estimated size of the new files.
        needed_bytes: u64,
        /// The space that is available.
        free_bytes: u64,
    },
}

impl From<SourceError> for RollbackError {
    fn from(error: SourceError) -> RollbackError {
        match error {
            SourceError::Unfit(UnfitMember::Removed) => RollbackError::Removed,
            SourceError::Unfit(state) => RollbackError::Unfit(state),
            SourceError::Read(error) => RollbackError::Read(error),
        }
    }
}
