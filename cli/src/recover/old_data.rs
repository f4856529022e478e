//! Opens whatever a disaster has left in the directories of the member on this host.
//!
//! Damaged or missing data is an ordinary result here. A running member, etcd's data, and a directory that this process
//! may not read are errors, because the data is then probably intact and must not pass for lost.

use std::io::ErrorKind;
use std::path::PathBuf;

use datadir::{DataDirError, DirState, inspect, member_dir};
use server::config::Config;
use storage::disk::FileName;
use tempfile::TempDir;

use super::error::{RecoverError, finding};
use super::set_aside::{IDENTITY, default_wal, entries};
use crate::utl::member::{DirArgs, StoppedMember};

pub(super) enum OldData {
    Readable(Box<OldMember>),
    /// Nothing can be read, for this reason.
    Lost(String),
}

/// A member that is open and locked.
pub(super) struct OldMember {
    pub member: StoppedMember,
    /// The empty directory that stands in for a missing WAL directory, so that the checkpoint can be read.
    _empty_wal: Option<TempDir>,
}

pub(super) fn open(config: &Config) -> Result<OldData, RecoverError> {
    let found = inspect(&config.data_dir, config.wal_dir.as_deref()).map(|found| found.state);
    if matches!(found, Ok(DirState::Fresh | DirState::Unfinished)) {
        return Ok(OldData::Lost(format!("{} holds no member", config.data_dir.display())));
    }
    let mut dirs = DirArgs { data_dir: config.data_dir.clone(), wal_dir: config.wal_dir.clone() };
    let mut empty_wal = None;
    if missing_wal(config).is_some() {
        let empty = tempfile::tempdir().map_err(RecoverError::io("write to", &std::env::temp_dir()))?;
        dirs.wal_dir = Some(empty.path().to_owned());
        empty_wal = Some(empty);
    }
    match StoppedMember::open(&dirs) {
        Ok(member) => Ok(OldData::Readable(Box::new(OldMember { member, _empty_wal: empty_wal }))),
        Err(error @ DataDirError::Locked(..)) => Err(RecoverError::Running(error)),
        // The server's message about this file goes on to advise moving the member away.
        Err(DataDirError::IdentityUnreadable(path, error)) if error.kind() == ErrorKind::PermissionDenied => {
            Err(RecoverError::io("read", &path)(error))
        }
        Err(error) if may_be_intact(&error) => Err(error.into()),
        // The inspection explains a missing identity file better than the failure to open it does.
        Err(error) => Ok(OldData::Lost(finding(&found.err().unwrap_or(error)))),
    }
}

/// Returns the WAL directory of `config` if it does not exist or is empty, although there is a member. The files do not
/// show whether the WAL is lost, whether its volume is not mounted, or whether the settings lack `--wal-dir`.
pub(super) fn missing_wal(config: &Config) -> Option<PathBuf> {
    let member = member_dir(&config.data_dir);
    let has_member = member.join(IDENTITY).exists() || member.join(FileName::Index.path()).exists();
    let wal = config.wal_dir.clone().unwrap_or_else(|| default_wal(&config.data_dir));
    let is_empty = entries(&wal).is_ok_and(|names| names.iter().all(|name| name == "lost+found"));
    (has_member && is_empty).then_some(wal)
}

/// Returns whether `error` is about the settings or the permissions, and not about the data.
fn may_be_intact(error: &DataDirError) -> bool {
    match error {
        DataDirError::Io(_, _, error) => error.kind() == ErrorKind::PermissionDenied,
        DataDirError::NotImported(_)
        | DataDirError::IsMemberDir(_)
        | DataDirError::NotADirectory(_)
        | DataDirError::WalInGuard(_) => true,
        _ => false,
    }
}
