//! The errors of an import from etcd.

use std::path::PathBuf;

use datadir::DataDirError;
use recovery::snapshot_file::restore;
use storage::disk::DiskError;
use storage::wal::Identity;

use super::quota::QuotaUsage;

/// The remedy for a state that etcd leaves behind only when it is killed.
const RESTART_ADVICE: &str = "start etcd on this directory, wait until it is healthy, stop it with SIGTERM, \
    and start Kontiki again. If a majority already serves with Kontiki, move this member's data and WAL aside \
    instead, and start it with --initial-cluster-state=existing";

/// The reason why etcd's data cannot be imported or deleted. etcd's files are unchanged.
///
/// Unless noted otherwise, the first field is the path of the file or directory at fault.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// A directory is locked or unusable, or a file operation failed.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// A file is malformed, or contradicts another. The second field describes the fault.
    #[error(
        "cannot import etcd's data: {0} is damaged: {1}. etcd's files are unchanged. Replace this member \
         with `etcdctl member remove` and `etcdctl member add`, or restore a snapshot if it is the only one"
    )]
    Damaged(PathBuf, String),
    /// A compaction of etcd has removed a version from the database that it should have kept. The other members have
    /// made the same compaction, so a replacement would not help.
    #[error(
        "cannot import etcd's data: {} lacks a version that etcd's last compaction should have kept: {problem}. The \
         next compaction cures this. With etcd running, wait for it, or run `etcdctl compaction --physical {revision}`, \
         which discards the older history. Then try again",
        path.display()
    )]
    LostVersion {
        /// The path of the database.
        path: PathBuf,
        /// The description of the change that has no previous version.
        problem: String,
        /// The revision of that change.
        revision: i64,
    },
    /// A running etcd changed the file during every attempt to read it. This does not indicate damage.
    #[error(
        "cannot check {0}, because etcd kept changing it while it was read; try again when no \
         compaction is in progress"
    )]
    Changing(PathBuf),
    /// The WAL directory holds no segment of etcd.
    #[error(
        "cannot import etcd's data: its WAL was not found in {0}; give Kontiki the --wal-dir that etcd had, \
         and mount that volume. If only the file snap/db is left, restore it with --skip-hash-check and \
         --bump-revision, as `kontiki help utl snapshot restore` describes, which loses the newest writes"
    )]
    WalMissing(PathBuf),
    /// Both `--wal-dir` and etcd's default directory hold a WAL.
    #[error(
        "cannot import etcd's data: both {0} and {1} hold a WAL; move away the one that does not belong to \
         this database, which after a restore is the older one"
    )]
    TwoWals(PathBuf, PathBuf),
    /// Neither the database nor the entries that continue it know the member whose WAL this is.
    #[error(
        "cannot import etcd's data: the WAL in {wal} is that of member {:x} of cluster {:x}, which {database} does not \
         know. Give Kontiki the --data-dir and the --wal-dir that etcd had. If they are right, start etcd on them, and \
         wait until it is healthy. etcd's files are unchanged",
        identity.member.0,
        identity.cluster
    )]
    ForeignWal {
        /// The directory of the WAL.
        wal: PathBuf,
        /// The IDs in the WAL.
        identity: Identity,
        /// The path of the database.
        database: PathBuf,
    },
    /// The v2 store holds keys, users or roles.
    #[error(
        "cannot import etcd's data: {0} holds data of the v2 API, which Kontiki does not have; migrate and \
         delete that data with etcd 3.5, as for an upgrade to etcd 3.6"
    )]
    V2Data(PathBuf),
    /// The cluster is being downgraded.
    #[error(
        "cannot import etcd's data: {0} belongs to a cluster that is being downgraded; start etcd on it, \
         and finish the downgrade or run `etcdctl downgrade cancel`"
    )]
    Downgrade(PathBuf),
    /// The database was written by the version of etcd in the second field.
    #[error(
        "cannot import etcd's data: {0} was written by etcd {1}, but only 3.5 to 3.7 are supported; change \
         etcd to one of those versions first"
    )]
    Version(PathBuf, String),
    /// The `members` bucket and Raft's configuration have different members.
    #[error(
        "cannot import etcd's data: the members in {path} ({listed}) differ from Raft's configuration \
         ({configured}); {RESTART_ADVICE}. If they still differ under etcd, replace this member with \
         `etcdctl member remove` and `etcdctl member add` before the switch"
    )]
    Membership {
        /// The path of the database.
        path: PathBuf,
        /// The voters and learners according to the bucket.
        listed: String,
        /// The voters and learners according to Raft.
        configured: String,
    },
    /// The entry with the index in the second field cannot be converted, for the reason in the third.
    #[error(
        "cannot import etcd's data: entry {1} of the WAL in {0} cannot be converted: {2}; {RESTART_ADVICE}"
    )]
    Entry(PathBuf, u64, String),
    /// The file system has too little free space.
    #[error(
        "cannot import etcd's data: the import needs about {} MiB in {}, but only {} MiB are free; free \
         some space, or shrink the database with `etcdctl defrag`",
        needed_bytes >> 20,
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
    /// The store leaves too little room within the storage quota.
    #[error("cannot import etcd's data: {0}. etcd's files are unchanged")]
    Quota(QuotaUsage),
    /// The index, the history or the start of the WAL could not be written.
    #[error("cannot import etcd's data: {0}; etcd's files are unchanged")]
    Store(#[from] restore::Error),
    /// The WAL could not be written.
    #[error("cannot import etcd's data: {0}; etcd's files are unchanged")]
    Disk(#[from] DiskError),
    /// The member directory holds no files of etcd.
    #[error("{0} holds no files that were kept by an import from etcd, so there is nothing to do")]
    NotImported(PathBuf),
    /// Kontiki has not taken part in the cluster yet, so etcd's files are the only copy known to work.
    #[error(
        "cannot delete etcd's files in {0}: Kontiki has not used the imported data yet, and they are needed \
         for a rollback. Start Kontiki, complete the switch, and then run this command again"
    )]
    RollbackOpen(PathBuf),
    /// Kontiki's files have the problem in the second field, so etcd's may be the only copy of some keys.
    #[error(
        "cannot delete etcd's files in {0}, because Kontiki's own files are not intact: {1}. Nothing was deleted. Run \
         `kontiki utl verify` with the same arguments, and follow its advice"
    )]
    NotIntact(PathBuf, String),
}
