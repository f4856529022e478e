//! The files of etcd that an import leaves in the directory.
//!
//! They are out of date once the member has taken part in its cluster. If Kontiki's files are damaged, however, they may
//! hold the last copy of a key that has not changed since the switch.

use std::fs;
use std::path::Path;
use std::time::Instant;

use datadir::{
    DataDir, DataDirError, ETCD_DATABASE, ETCD_SNAP, ETCD_WAL, inspect, list, random, remove_file, sync_dir,
};
use engine::progress::OnProgress;
use recovery::offline::verify::{Severity, verify};
use storage::deletion::{self, Evidence};
use storage::disk::FileName;
use storage::disk::file::FileDisk;
use storage::shell;

use crate::error::ImportError;

/// Returns whether the member in the directory `member` was imported from etcd and has promised nothing since, so that
/// etcd's files are still up to date. The server may be running in it.
pub(crate) fn is_rollback_open(member: &Path) -> bool {
    member.join(FileName::RollbackOpen.path()).exists()
}

/// Returns what to add to the advice about damage in the directory `member`, if that still has etcd's database.
pub fn kept_files_advice(member: &Path) -> Option<String> {
    let database = member.join(ETCD_SNAP).join(ETCD_DATABASE);
    database.exists().then(|| {
        format!(
            "Keep etcd's files from before the switch. They lack the later writes, but may have keys that the damage has \
             destroyed. To copy such keys from a separate cluster, create its directory with `kontiki utl snapshot \
             restore --skip-hash-check --bump-revision 0 --data-dir before-switch {}`",
            shell::path(&database)
        )
    })
}

/// Deletes the files of etcd that the import has kept, after reading all of Kontiki's files to check that they are intact.
///
/// # Errors
///
/// Returns [`ImportError::NotImported`] if there are no such files, [`ImportError::RollbackOpen`] if
/// Kontiki has not used the imported data yet, [`ImportError::NotIntact`] if its files are damaged or
/// quarantined, and another error if a file operation fails. Calling it again completes the work.
pub fn delete_etcd_files(dir: &DataDir, on_progress: OnProgress<'_>) -> Result<(), ImportError> {
    let snap = dir.path().join(ETCD_SNAP);
    if !snap.is_dir() {
        return Err(ImportError::NotImported(dir.path().to_owned()));
    }
    if is_rollback_open(dir.path()) {
        return Err(ImportError::RollbackOpen(dir.path().to_owned()));
    }
    check_intact(dir, on_progress)?;
    let default_wal = dir.path().join(ETCD_WAL);
    for wal in [default_wal.as_path(), dir.wal_dir()] {
        list(wal)?
            .iter()
            .filter(|name| inspect::is_etcd_wal_file(name))
            .try_for_each(|name| remove_file(wal, name, Evidence::Operator))?;
    }
    if default_wal.canonicalize().ok() != dir.wal_dir().canonicalize().ok() {
        // A directory that is a mount point or holds other files stays, and does no harm.
        let _ = fs::remove_dir(default_wal);
    }
    // This directory goes last, because startup accepts etcd's segments only beside it.
    deletion::remove_directory(&snap, Evidence::Operator)
        .map_err(|error| DataDirError::Io(snap, "remove", error))?;
    Ok(sync_dir(dir.path())?)
}

/// Fails if the member is quarantined, or has a problem that it does not work around.
fn check_intact(dir: &DataDir, on_progress: OnProgress<'_>) -> Result<(), ImportError> {
    let nonce = u64::from_le_bytes(random());
    let mut disk = FileDisk::read_only(dir.path(), dir.wal_dir());
    let report = verify(dir.identity().offline_config(nonce), &mut disk, nonce, Instant::now(), on_progress);
    let problem = match report {
        Ok(report) => (report.problems.into_iter())
            .find(|problem| {
                problem.severity > Severity::Tolerated || problem.file == Some(FileName::Quarantine)
            })
            .map(|problem| problem.description),
        Err(error) => Some(error.to_string()),
    };
    problem.map_or(Ok(()), |problem| Err(ImportError::NotIntact(dir.path().to_owned(), problem)))
}
