//! The reasons why a preparation fails, or must begin again.

use std::path::PathBuf;

use datadir::DataDirError;
use storage::shell;

use super::in_use::Abandoned;
use crate::error::ImportError;

/// The reason why `kontiki migrate prepare` has failed. etcd's files are unchanged.
#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    /// An import of this member would fail, or a file operation has failed.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// The data directory has no member that etcd could start.
    #[error(
        "{0} holds no member of etcd, so there is nothing to prepare. If the member has been switched already, nothing \
         is left to do. Otherwise give this command etcd's flags and ETCD_* variables"
    )]
    NoEtcdMember(PathBuf),
    /// The member runs on another directory than this one.
    #[error("etcd does not use {0}: {1}")]
    Abandoned(PathBuf, Abandoned),
    /// The data directory does not exist.
    #[error("{0} does not exist. Give this command the member's --data-dir")]
    NoDataDir(PathBuf),
    /// This process may not read the member's directory.
    #[error("cannot read {0}: permission denied. Run the command as root, or as etcd's user")]
    NoAccess(PathBuf),
    /// Another process holds the lock of the folder.
    #[error("{0} is in use by another `kontiki migrate prepare`. Stop that process first")]
    InUse(PathBuf),
    /// The member's place in its cluster is not settled yet.
    #[error("the etcd member has not had a leader yet. Start etcd, wait until it is healthy, and try again")]
    NoLeaderYet,
    /// The store in this data directory has the difference that the text describes.
    #[error(
        "the prepared store differs from etcd's database: {1}.\nIf this command lacks etcd's --election-timeout, \
         --heartbeat-interval or --max-learners, run `kontiki migrate prepare --remove --data-dir {dir}`, and start again \
         with them. Otherwise do not switch this cluster, and report the difference. The files in {0}/member/prepared are \
         kept for that, and hold your keys. A switch does not use them",
        dir = shell::path(.0)
    )]
    Different(PathBuf, String),
    /// As [`PrepareError::Different`], but the run that has found the difference had other settings.
    #[error(
        "an earlier run has found that the prepared store differs from etcd's database: {1}.\nThat run had another \
         --election-timeout, --heartbeat-interval or --max-learners. If this one has etcd's, run `kontiki migrate prepare \
         --remove --data-dir {dir}`, and start again. Otherwise do not switch this cluster, and report the difference",
        dir = shell::path(.0)
    )]
    DifferentWithOtherFlags(PathBuf, String),
    /// The files have been removed, or were not created, because etcd may need the space.
    #[error(
        "only {} MiB are free in {}, but the preparation needs {} MiB there, so that etcd does not run out of space. Its \
         files have been removed. Free some space, or enlarge the disk",
        free_bytes >> 20,
        path.display(),
        needed_bytes >> 20
    )]
    NoSpace {
        /// The member's directory.
        path: PathBuf,
        /// The space that must be free.
        needed_bytes: u64,
        /// The space that is free.
        free_bytes: u64,
    },
    /// The folder is no longer at its path.
    #[error(
        "{0} has been moved or deleted, so the command has stopped. If you have moved the data directory in order to \
         switch, go on: the switch finds the store there. Otherwise start the command again"
    )]
    Moved(PathBuf),
    /// The command was stopped before it had done what it was asked for.
    #[error("the command was stopped before the member was prepared. Run it again to continue")]
    Interrupted,
    /// Several builds in a row have been discarded, the last one for this reason.
    #[error(
        "the store had to be built again too often, the last time because {0}. The switch works without it"
    )]
    KeepsFailing(Unfit),
}

impl From<DataDirError> for PrepareError {
    fn from(error: DataDirError) -> PrepareError {
        PrepareError::Import(error.into())
    }
}

/// The reason why a prepared store cannot be continued. Its text completes a sentence that begins with "because".
#[derive(Debug, thiserror::Error)]
pub enum Unfit {
    /// No build has been completed.
    #[error("there is no prepared store yet")]
    Absent,
    /// The record cannot be read.
    #[error("the record of the prepared store is damaged")]
    DamagedRecord,
    /// The release with this number has made the store.
    #[error("Kontiki {0} has prepared the store")]
    OtherRelease(String),
    /// The entries were converted with other settings.
    #[error("the store was prepared with another --election-timeout, --heartbeat-interval or --max-learners")]
    OtherSettings,
    /// The index or the history has failed in the way that the text describes.
    #[error("the prepared store is unusable: {0}")]
    Store(String),
    /// etcd's WAL lacks the entries that the store has, or those that follow them.
    #[error(
        "etcd's WAL does not continue the prepared store, which may be too old, of another member, or from before a \
         restore or a Raft snapshot"
    )]
    Discontinued,
    /// The switch would have to read more than this number of bytes of etcd's WAL.
    #[error(
        "the prepared store is more than {} MiB of WAL behind etcd, which would take longer than a full import",
        .0 >> 20
    )]
    TooOld(u64),
    /// A compaction has removed nearly all of the store's data from etcd's database.
    #[error("etcd has since compacted most of the prepared store's data away, so a full import is faster")]
    Shrunk,
    /// etcd's database lacks the version that the text describes.
    #[error(
        "etcd's last compaction has removed {0}, which it should have kept. If you need that key, put it again"
    )]
    LostVersion(String),
    /// The store would fill this percentage of the quota.
    #[error(
        "the prepared store would fill {0} % of the quota, including the compacted versions that it still holds"
    )]
    TooLarge(u64),
    /// The entry with this index has an unknown effect, for the reason in the text.
    #[error("the effect of entry {0} is unknown: {1}")]
    Entry(u64, String),
    /// etcd may have overwritten pages that the build has read.
    #[error("etcd has compacted its database during the build")]
    Compacted,
}

/// The reason why a store has not been brought to the index of etcd's database and found equal to it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CatchUpError {
    #[error(transparent)]
    Unfit(#[from] Unfit),
    #[error("the prepared store differs from etcd's database: {0}")]
    Different(String),
    /// etcd's own files cannot be read, or cannot be imported.
    #[error(transparent)]
    Etcd(#[from] ImportError),
}
