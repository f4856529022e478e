//! Opens whatever a disaster has left in the directories of the member on this host.
//!
//! Damaged or missing data is an ordinary result here. A running member, etcd's data, and a directory that this process
//! may not read are errors, because the data is then probably intact and must not pass for lost.

use std::io::ErrorKind;

use server::config::Config;
use server::datadir::{DataDirError, DirState, inspect, member_dir};
use storage::disk::FileName;
use tempfile::TempDir;

use super::error::RecoverError;
use crate::utl::member::{DirArgs, StoppedMember};

pub(super) enum OldData {
    Readable(Box<OldMember>),
    /// Nothing can be read, for this reason.
    Lost(String),
}

/// A member that is open and locked.
pub(super) struct OldMember {
    pub member: StoppedMember,
    /// A sentence that says so if the WAL directory does not exist.
    pub missing_wal: Option<String>,
    /// The empty directory that stands in for a missing WAL directory, so that the checkpoint can be read.
    _empty_wal: Option<TempDir>,
}

pub(super) fn open(config: &Config) -> Result<OldData, RecoverError> {
    let found = inspect(&config.data_dir, config.wal_dir.as_deref()).map(|found| found.state);
    if matches!(found, Ok(DirState::Fresh | DirState::Unfinished)) {
        return Ok(OldData::Lost(format!("{} holds no member", config.data_dir.display())));
    }
    let mut dirs = DirArgs { data_dir: config.data_dir.clone(), wal_dir: config.wal_dir.clone() };
    let default_wal = member_dir(&config.data_dir).join(FileName::Wal(0).path()).with_file_name("");
    let wal = config.wal_dir.as_ref().unwrap_or(&default_wal);
    let mut empty_wal = None;
    let mut missing_wal = None;
    if matches!(wal.try_exists(), Ok(false)) {
        let empty = tempfile::tempdir().map_err(RecoverError::io("write to", &std::env::temp_dir()))?;
        dirs.wal_dir = Some(empty.path().to_owned());
        empty_wal = Some(empty);
        missing_wal = Some(format!(
            "The WAL directory {} does not exist. Check the settings, and that its volume is mounted.",
            wal.display()
        ));
    }
    match StoppedMember::open(&dirs) {
        Ok(member) => {
            Ok(OldData::Readable(Box::new(OldMember { member, missing_wal, _empty_wal: empty_wal })))
        }
        Err(error @ DataDirError::Locked(..)) => Err(RecoverError::Running(error)),
        Err(error) if may_be_intact(&error) => Err(error.into()),
        // The inspection explains a missing identity file better than the failure to open it does.
        Err(error) => Ok(OldData::Lost(found.err().unwrap_or(error).to_string())),
    }
}

/// Returns whether `error` is about the settings or the permissions, and not about the data.
fn may_be_intact(error: &DataDirError) -> bool {
    match error {
        DataDirError::Io(_, _, error) | DataDirError::IdentityUnreadable(_, error) => {
            error.kind() == ErrorKind::PermissionDenied
        }
        DataDirError::NotImported(_)
        | DataDirError::IsMemberDir(_)
        | DataDirError::NotADirectory(_)
        | DataDirError::OldLayout(_)
        | DataDirError::WalInGuard(_) => true,
        _ => false,
    }
}
