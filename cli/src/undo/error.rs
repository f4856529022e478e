//! The reasons why an undo writes no keys, or not all of them.

use std::io;
use std::path::PathBuf;

use recovery::snapshot_file::read;

use super::advice::Omissions;
use super::deletions::ChoiceError;
use super::namespace::NamespaceError;
use super::quotas::QuotaError;
use super::write::StopCause;
use crate::backup_source::FutureTime;
use crate::cluster::{CommandError, RequestError};
use crate::confirm::NotConfirmed;
use crate::connection::ConnectionError;
use crate::output::counted;

/// The reason why keys were not brought back.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UndoError {
    #[error(transparent)]
    Backup(#[from] ::backup::Error),
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    #[error(transparent)]
    Cluster(#[from] CommandError),
    #[error(transparent)]
    Confirm(#[from] NotConfirmed),
    #[error(transparent)]
    FutureTime(#[from] FutureTime),
    #[error(transparent)]
    Choice(#[from] ChoiceError),
    #[error(transparent)]
    Namespace(#[from] NamespaceError),
    #[error(transparent)]
    Quota(#[from] QuotaError),
    #[error("cannot write the output: {0}")]
    Output(io::Error),
    #[error("cannot open {0}: {1}")]
    Open(PathBuf, io::Error),
    #[error("cannot read {0} as a snapshot: {1}")]
    Snapshot(PathBuf, read::Error),
    #[error(
        "only a continuous backup records times. Give one with --from, or use --to-revision; `kontiki history KEY` \
         shows the revisions of a key"
    )]
    NoTimes,
    #[error("--from names a snapshot file, which has no chains. Leave out --chain")]
    NoChains,
    #[error(
        "nothing was written, because no deletion was chosen. Give a revision or a range with --deleted-at"
    )]
    NoChoice,
    #[error(
        "the endpoints belong to cluster {live:x}, but the source is of {}. Check --from and --endpoints. If the \
         cluster has been restored since, or if you mean to copy the keys, add --allow-other-cluster",
        .saved.map_or("an unknown cluster".to_owned(), |id| format!("cluster {id:x}"))
    )]
    OtherCluster { saved: Option<u64>, live: u64 },
    #[error("the endpoints now lead to another cluster, {0:x}, so nothing was written. Check --endpoints")]
    ClusterChanged(u64),
    #[error(
        "nothing was written, because the source has only the revisions {first} to {last}. Choose one of them, or \
         give a backup or a snapshot file that has revision {point} with --from"
    )]
    PointOutside { point: i64, first: i64, last: i64 },
    #[error(
        "nothing was written, because the history was compacted while it was being read. Run the command again. If \
         the deletion is no longer listed then, give a backup or a snapshot file with --from"
    )]
    CompactedMeanwhile,
    #[error(
        "nothing was written, because the member has reported the end of its history too early, as old releases of \
         etcd can. Save a snapshot with `etcdctl snapshot save`, which includes the history, and give it with --from"
    )]
    IncompleteHistory,
    #[error(
        "nothing was written, because no key {place} matches {}. Check the spelling, or choose another point or \
         source. `kontiki history KEY` shows when a key existed, and takes a backup with --from",
        .flags.join(" or ")
    )]
    Unmatched { flags: Vec<String>, place: String },
    #[error(
        "the backup may lack writes from before that time, and this restore would undo them. Find the revision \
         with `kontiki history KEY --from URL` and give --to-revision, or restore with --only-missing"
    )]
    UncertainTime,
    #[error("the NOSPACE alarm is active, so the cluster would reject the keys")]
    Alarm,
    #[error("{cause}\n{remedy}")]
    NoSpace { cause: Box<UndoError>, remedy: String },
    #[error(
        "{cause}\nThe command has stopped after {written} of {total} keys. {}Run it again to see what remains, and \
         to write it.",
        if *unknown == 0 { String::new() } else { format!("Another {unknown} may or may not have been written. ") }
    )]
    Stopped { cause: Box<StopCause>, written: u64, unknown: u64, total: u64 },
    #[error(
        "the command has left out {}, as listed above. Another run with --to-revision or --to-time would replace a \
         key that has changed, so look at it with `kontiki history` first.{omissions}",
        counted(*left_out, "key")
    )]
    Incomplete { written: u64, left_out: u64, omissions: Omissions },
    #[error("the result is incomplete.{omissions}")]
    Omitted { omissions: Omissions },
}

impl UndoError {
    /// Returns whether the result is partial, and not a failure. That is so if the command has changed some keys or may
    /// have, and also if it has done all that its rules and its source allow.
    pub(super) fn is_partial(&self) -> bool {
        match self {
            UndoError::Stopped { written, unknown, .. } => written + unknown > 0,
            UndoError::Incomplete { written, .. } => *written > 0,
            UndoError::Omitted { .. } => true,
            UndoError::NoSpace { cause, .. } => cause.is_partial(),
            _ => false,
        }
    }

    /// Returns whether the cluster needs more space before another run can succeed.
    pub(super) fn lacks_space(&self) -> bool {
        match self {
            UndoError::Alarm | UndoError::Quota(QuotaError::NoRoom(_)) => true,
            UndoError::Stopped { cause, .. } => {
                matches!(**cause, StopCause::Alarm | StopCause::Quota(QuotaError::NoRoom(_)))
            }
            _ => false,
        }
    }
}

impl From<client::Error> for UndoError {
    fn from(error: client::Error) -> UndoError {
        UndoError::Cluster(error.into())
    }
}

impl From<RequestError> for UndoError {
    fn from(error: RequestError) -> UndoError {
        UndoError::Cluster(error.into())
    }
}
