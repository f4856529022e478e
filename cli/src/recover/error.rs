//! The errors of `kontiki recover`.

use std::io;
use std::path::{Path, PathBuf};

use datadir::{DataDirError, member_dir};
use recovery::plan::PlanError;
use recovery::snapshot_file::read;
use storage::shell;

use super::set_aside::UNFINISHED;
use super::settings::SettingsError;
use crate::backup_source::FutureTime;
use crate::confirm::NotConfirmed;
use crate::new_file::NewFileError;
use crate::utl::export::ExportToolError;
use crate::utl::restore::RestoreError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RecoverError {
    #[error(transparent)]
    Settings(#[from] SettingsError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Export(#[from] ExportToolError),
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error(transparent)]
    NewFile(#[from] NewFileError),
    #[error(transparent)]
    Plan(#[from] PlanError),
    #[error(transparent)]
    Confirm(#[from] NotConfirmed),
    #[error("cannot {operation} {path}: {error}")]
    Io { operation: &'static str, path: PathBuf, error: io::Error },
    #[error("the member is still running, so stop it first: {0}")]
    Running(DataDirError),
    #[error("a restore into {0} was interrupted while it moved the old data. Run that restore again")]
    InterruptedMove(PathBuf),
    #[error(
        "the WAL is missing, because {wal} is absent or empty, so nothing was changed. The settings may be wrong. Check \
         that they have the member's --wal-dir, and that this volume is mounted. Only if the WAL is lost, run this \
         command, and then repeat the restore:\n  mkdir {unfinished}",
        unfinished = shell::path(member.join(UNFINISHED))
    )]
    WalMissing { wal: PathBuf, member: PathBuf },
    #[error(
        "{0} already exists, and was left as it is. Add --overwrite to summarize the member again. An earlier export \
         that differs from the new one is then kept under another name"
    )]
    SummaryExists(PathBuf),
    #[error(
        "{0} already exists, and was left as it is. Add --overwrite to replace that plan and its copy of its source. \
         If that source no longer exists, choose another --out instead"
    )]
    PlanExists(PathBuf),
    #[error("{path} is not a valid {format}: {reason}")]
    Malformed { path: PathBuf, format: &'static str, reason: String },
    #[error("{0} has format version {1}, which this release cannot read. Use the same release on all hosts")]
    OtherVersion(PathBuf, u32),
    #[error("cannot use the snapshot {0}: {1}")]
    Snapshot(PathBuf, read::Error),
    #[error(
        "{0} is neither a summary nor a snapshot file with a hash. If it is a copy of etcd's member/snap/db, restore \
         it with --skip-hash-check and --bump-revision, as `kontiki help utl snapshot restore` describes"
    )]
    NoHash(PathBuf),
    #[error(transparent)]
    FutureTime(#[from] FutureTime),
    #[error("cannot use the backup {0}: {1}")]
    Backup(String, ::backup::Error),
    #[error(
        "{0} holds no backup. Name summaries and snapshot files one by one. To use a data directory, first save it \
         with `kontiki utl snapshot export`"
    )]
    NoBackup(String),
    #[error("the best source is {name}, but its data is not here. Copy it from the host of {name} to {path}")]
    ExportMissing { name: String, path: PathBuf },
    #[error(
        "{snapshot} is damaged, or is not the snapshot that {description} describes. It may be another good \
         snapshot, so rename it, and then copy or write both files again"
    )]
    WrongSnapshot { snapshot: PathBuf, description: String },
    #[error(
        "the new members would not form a cluster: {0}. Correct their settings, and summarize them again"
    )]
    InvalidMembers(RestoreError),
    #[error(
        "the plan has no member {name}, but only {members}. Nothing was changed. Check the name in the settings. \
         This member may have writes that the plan lacks, so summarize it, and write a new plan with that summary. \
         If you have left it out on purpose, keep its files"
    )]
    NotInPlan { name: String, members: String },
    #[error("the settings have --force-new-cluster, which would undo the plan at the next start. Remove it")]
    ForcedStart,
    #[error(
        "{0} has already been restored from this plan, and was left as it is. Start the member. To restore other \
         data, write a new plan. If clients have written since this restore, first summarize the members again"
    )]
    AlreadyRestored(PathBuf),
    #[error(
        "{data_dir} has a write at revision {written}, but the sources of the plan end at {known}. Nothing was \
         changed. Summarize every member again with --overwrite, which keeps the earlier exports, and write a new plan"
    )]
    UnseenWrites { data_dir: PathBuf, written: i64, known: i64 },
    #[error(
        "cannot find the revision of {0}, so nothing was changed: {cause}\nRemove the cause if you can, because the \
         restored cluster would lack any writes that only this member has. Otherwise run this command and repeat the \
         restore, which then sets the old files aside unread:\n  mkdir {unfinished}",
        cause = finding(.1),
        unfinished = shell::path(member_dir(.0).join(UNFINISHED))
    )]
    UnknownRevision(PathBuf, ExportToolError),
    #[error(
        "{0}\nThe restore is unfinished. Remove the cause, and run the command again. Do not delete or move `member` \
         or any `before-restore` directory, because they may hold the only copy of the old data"
    )]
    Unfinished(Box<RecoverError>),
}

/// Returns what `error` has found, without the advice that follows a semicolon or a line break. That advice is about
/// starting a server, and can discard files that a recovery must keep.
pub(super) fn finding(error: &dyn std::error::Error) -> String {
    let message = error.to_string();
    let line = message.lines().next().unwrap_or_default();
    line.split_once("; ").map_or(line, |(found, _)| found).to_owned()
}

impl RecoverError {
    /// Returns a function that describes a failure of `operation` on `path`.
    pub(super) fn io(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RecoverError {
        let path = path.to_owned();
        move |error| RecoverError::Io { operation, path, error }
    }
}
