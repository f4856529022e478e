//! The errors of the data directory.

use std::io;
use std::path::PathBuf;

use storage::shell;

use super::identity::IdentityError;

/// The advice for a lost identity file. Starting with an empty directory is not offered, because a single
/// member would then begin a new cluster.
const IDENTITY_ADVICE: &str = "copy the file from a backup of this member's directory; without one, move the \
    directory `member` away and start the member with --initial-cluster-state=existing if its cluster has a \
    quorum, and otherwise save its data with `kontiki utl snapshot export` and restore that file";

/// The reason why a data directory cannot be used.
///
/// Each message says what was found and what the operator can do. Unless noted otherwise, the first field is
/// the path of the directory `member`.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// The given directory holds files of etcd, but etcd's database is missing.
    #[error(
        "directory {0} contains etcd data, but etcd's database member/snap/db is missing; mount or move back \
         the rest of the member's files, or move this directory away to discard the data"
    )]
    PartOfEtcd(PathBuf),
    /// The given directory holds files of etcd, and the member directory also holds a Kontiki member.
    #[error(
        "directory {0} contains etcd data, but the member directory also holds Kontiki's files, and either \
         may be the newer; move away the files of the one that is out of date"
    )]
    EtcdBesideKontiki(PathBuf),
    /// The given WAL directory holds no segment of etcd, so etcd must not be started.
    #[error(
        "etcd's WAL is not in {0}, and etcd would found a new cluster without it; give this command the member's \
         --wal-dir, and mount that volume"
    )]
    EtcdWalMissing(PathBuf),
    /// etcd's directory `snap`, which has the given path, cannot be renamed.
    #[error(
        "{0} is a mount point, but the import must rename it; mount that volume at the data directory instead, or \
         stop the clients and move the data with `etcdctl snapshot save FILE` and \
         `kontiki utl snapshot restore FILE --bump-revision 0`"
    )]
    SnapIsMountPoint(PathBuf),
    /// The directory holds the files that a rollback to etcd has kept.
    #[error(
        "directory {0} holds files from before a rollback to etcd, which lack all later writes and votes; start \
         the server on the member's own data directory. To return to this old state, save it with \
         `kontiki utl snapshot export` and restore that file"
    )]
    KeptByRollback(PathBuf),
    /// An offline tool was given etcd's data.
    #[error(
        "directory {0} contains etcd data that has not been imported; start Kontiki on it, or use etcdutl"
    )]
    NotImported(PathBuf),
    /// The given data directory is itself a member directory, of Kontiki or of etcd.
    #[error(
        "data directory {0} holds the contents of a member directory; the data directory must be the parent \
         of a directory named member that holds these files"
    )]
    IsMemberDir(PathBuf),
    /// The given data directory has no member, but its subdirectory in the second field has one.
    #[error(
        "data directory {0} holds no member, but its subdirectory {1} does, so a new cluster would hide that \
         data; set --data-dir to {1}, or move {1} elsewhere to start an empty cluster"
    )]
    MemberBelow(PathBuf, PathBuf),
    /// The given data directory has no member, but its path begins with the second one, which has.
    #[error(
        "data directory {} holds no member, but {member} does, so a new cluster would hide that data; a comment, a \
         carriage return or a missing newline has probably lengthened ETCD_DATA_DIR. Set it or --data-dir to exactly \
         {member}, or choose a different name to start an empty cluster",
        storage::shell::path(.0),
        member = storage::shell::path(.1)
    )]
    LengthenedPath(PathBuf, PathBuf),
    /// `member` is a file or a broken symbolic link.
    #[error(
        "{0} is not a directory; if it is a symbolic link, mount or create its target, and otherwise move \
         it away"
    )]
    NotADirectory(PathBuf),
    /// `--wal-dir` is at or below the given path, where Kontiki keeps the file that stops etcd.
    #[error(
        "--wal-dir cannot be in {0}, because Kontiki keeps a file with that name so that etcd does not start \
         on its data; set --wal-dir to any other directory"
    )]
    WalInGuard(PathBuf),
    /// There is no member, but the WAL directory in the second field holds segments.
    #[error(
        "WAL directory {1} holds the WAL of a member, but {0} holds no member; to keep the data, mount or \
         move back that directory; to start without the data, set the WAL aside with \
         `cd {wal} && mkdir old-wal && mv *.walseg *.stamp old-wal`",
        wal = shell::path(.1)
    )]
    LeftoverWal(PathBuf, PathBuf),
    /// The WAL directory in the second field was created with another member directory.
    #[error(
        "the WAL in {1} was not created with {0}; set --wal-dir to the WAL that was; after a restore \
         without --wal-dir, that is {0}/log, whose files you can also move into an empty WAL directory"
    )]
    WalOfOtherMember(PathBuf, PathBuf),
    /// One member directory was copied over another.
    #[error(
        "directory {0} mixes the files of two members, because one was copied over the other; move it \
         away, and copy or restore the member again"
    )]
    MixedMembers(PathBuf),
    /// The directory has no identity file, and contains the listed files that do not belong to Kontiki.
    #[error(
        "directory {} holds no member but contains unknown files ({}); if they are a member's data, move \
         that data directly into this directory, and otherwise move them away",
        .0.display(),
        .1.join(", ")
    )]
    UnknownFiles(PathBuf, Vec<String>),
    /// The directory has no identity file, but contains the listed files of a member.
    #[error(
        "directory {} has no identity file but still contains {}; {IDENTITY_ADVICE}",
        .0.display(),
        .1.join(", ")
    )]
    IdentityMissing(PathBuf, Vec<String>),
    /// A snapshot restore into the directory was interrupted.
    #[error(
        "data directory {0} contains an incomplete snapshot restore; if `kontiki recover restore` has begun it, \
         run that command again, and otherwise move the directory away and restore the snapshot again"
    )]
    IncompleteRestore(PathBuf),
    /// The identity file at the given path is invalid.
    #[error("cannot read identity file {0}: {1}; {advice}", advice = identity_advice(.1))]
    Identity(PathBuf, IdentityError),
    /// The identity file at the given path cannot be read.
    #[error(
        "cannot read identity file {0}: {1}; check its permissions. If the disk is damaged, {IDENTITY_ADVICE}"
    )]
    IdentityUnreadable(PathBuf, io::Error),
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
    /// The given data directory is initialized, but the WAL directory in the second field contains no
    /// segment.
    #[error(
        "data directory {0} belongs to a member, but its WAL was not found in {1}; mount the volume that \
         holds the WAL, or set --wal-dir to its directory, which is {0}/member/log after a restore \
         without --wal-dir. If the WAL is lost, create {1}, and see what is left with \
         `kontiki utl verify {dir}` and the server's --wal-dir",
        dir = shell::path(.0)
    )]
    WalMissing(PathBuf, PathBuf),
    /// A file operation failed. The fields are the path, the operation and the system's error.
    #[error("cannot {1} {0}: {2}")]
    Io(PathBuf, &'static str, io::Error),
}

impl DataDirError {
    /// Returns whether the identity file of a member is missing or damaged.
    pub(super) fn is_lost_identity(&self) -> bool {
        match self {
            DataDirError::Identity(_, error) => !matches!(error, IdentityError::Format(_)),
            error => {
                matches!(error, DataDirError::IdentityMissing(..) | DataDirError::IdentityUnreadable(..))
            }
        }
    }
}

fn identity_advice(error: &IdentityError) -> &'static str {
    match error {
        IdentityError::Format(_) => {
            "use the release of Kontiki that wrote it, or save a snapshot with that release and restore it \
             with this one"
        }
        _ => IDENTITY_ADVICE,
    }
}

fn describe_process(pid: Option<u32>) -> String {
    pid.map_or("another process".to_owned(), |pid| format!("process {pid}"))
}
