//! Imports the data directory of a stopped etcd member in place. `docs/internals/migration.md#the-import` has the design.
//!
//! etcd's files are only read. While etcd can start on them, Kontiki's files mean nothing. An import has four steps:
//!
//! 1. Read and check etcd's files.
//! 2. Create `identity.import`, and then write and sync Kontiki's files beside etcd's.
//! 3. Hand the directory over to Kontiki (see `handover`). The first operation of that is the commit point.
//! 4. Rename `identity.import` to `identity`.
//!
//! After a crash before step 3, the next start deletes Kontiki's files and begins again, because etcd may
//! have run in between. After a later crash it completes steps 3 and 4.
//!
//! [`ImportPreview`] makes the checks of step 1 while etcd is still running. A [`rehearsal`] also builds the store then,
//! which steps 1 and 2 only have to bring up to date and move.

mod event;
mod kept;
mod preview;

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use datadir::{
    DataDirError, HISTORY, IDENTITY, IDENTITY_IMPORT, IDENTITY_ROLLBACK, Identity, WAL, clear_unfinished,
    create_file, free_bytes_in, inspect, is_changing_servers, lock_dir, make_dir_for, random, remove_file,
    rename, stamp,
};
use engine::replica::mark_imported;
use recovery::snapshot_file::read::Database;
use recovery::snapshot_file::restore::{self, RestorePlan};
use storage::deletion::Evidence;
use storage::disk::file::FileDisk;
use storage::disk::write_behind::WriteBehindDisk;
use storage::disk::{Disk, DiskError};
use storage::wal::recover::Voters;
use storage::wal::{self as kontiki_wal, HardState};

pub use self::event::{ImportEvent, ImportPosition};
use self::event::{OnEvent, Progress};
pub(crate) use self::kept::is_rollback_open;
pub use self::kept::{delete_etcd_files, kept_files_advice};
pub use self::preview::{DatabaseSummary, ImportPreview};
pub use crate::error::ImportError;
use crate::etcd::database::{DatabaseFile, EtcdState};
pub use crate::etcd::entry::ApplyLimits;
pub use crate::etcd::inspect::SegmentReading;
use crate::etcd::member::{EtcdMember, ImportedLog};
use crate::handover::{KeptFiles, Paths};
pub use crate::quota::QuotaUsage;
use crate::rehearsal::{self, CaughtUp, PreparedDir};

/// The space that a WAL needs in addition to its entries: its first segment and the preallocated ones.
const WAL_OVERHEAD_BYTES: u64 = 32 << 20;

/// Returns whether etcd can start on `data_dir`, which it cannot from the commit point of an import on.
pub fn is_owned_by_etcd(data_dir: &Path) -> bool {
    Paths::new(data_dir, None).is_owned_by_etcd()
}

/// Checks that the import can rename `member/snap` in `data_dir`.
///
/// # Errors
///
/// Returns [`DataDirError::SnapIsMountPoint`] if it cannot.
pub fn check_snap_is_movable(data_dir: &Path) -> Result<(), DataDirError> {
    Paths::new(data_dir, None).check_snap_is_movable()
}

/// Imports etcd's data in `data_dir`, or completes an import that was interrupted. It also takes back a directory
/// that an interrupted rollback has not given to etcd yet.
///
/// The directory must be in
/// the state [`DirState::Etcd`](datadir::DirState::Etcd), and can then be opened with [`DataDir::open`](datadir::DataDir::open).
///
/// `wal_dir` is the value of `--wal-dir`. The call blocks, and waits up to `wait` for each lock.
///
/// # Errors
///
/// Returns an [`ImportError`] if etcd is still running, if its data is damaged, unsupported or too large for the
/// quota, or if the new files cannot be written. etcd's files are never modified.
pub fn import(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    limits: ApplyLimits,
    wait: Duration,
    on_event: &dyn Fn(ImportEvent<'_>),
) -> Result<(), ImportError> {
    let paths = Paths::new(data_dir, wal_dir);
    let member = &paths.member;
    let _database_lock = paths.lock_database(wait)?;
    if member.join(IDENTITY).exists() {
        return Err(DataDirError::InitializedConcurrently(member.clone()).into());
    }
    if paths.is_owned_by_etcd() || !is_changing_servers(member) {
        on_event(ImportEvent::Began);
        paths.check_snap_is_movable()?;
        // An interrupted handover may have left its outer guard, although etcd's files are still in place.
        paths.give_to_etcd()?;
        convert(&paths, limits, wait, on_event)?;
    }
    paths.give_to_kontiki()?;
    if paths.has(IDENTITY_ROLLBACK) {
        rename(member, IDENTITY_ROLLBACK, IDENTITY)?;
        on_event(ImportEvent::CancelledRollback);
        return Ok(());
    }
    rename(member, IDENTITY_IMPORT, IDENTITY)?;
    on_event(ImportEvent::Imported);
    Ok(())
}

/// Performs steps 1 and 2, with a prepared store if there is one that fits.
fn convert(
    paths: &Paths,
    limits: ApplyLimits,
    wait: Duration,
    on_event: OnEvent<'_>,
) -> Result<(), ImportError> {
    let warn = |reason: &dyn std::error::Error| on_event(ImportEvent::RejectedPreparedStore(reason));
    let prepared = PreparedDir::claim(&paths.member).inspect_err(|error| warn(error)).unwrap_or(None);
    if let Some(dir) = &prepared {
        match rehearsal::catch_up(dir, paths, limits).map(|store| adopt(paths, dir, &store, wait, on_event)) {
            Ok(Ok(())) => return Ok(prepared.map_or(Ok(()), PreparedDir::discard)?),
            Ok(Err(error)) => warn(&error),
            Err(error) => warn(&error),
        }
    }
    convert_in_full(paths, prepared, limits, wait, on_event)
}

/// Performs step 2 by moving the prepared `store` out of `dir`. If that fails, the new files are removed again.
fn adopt(
    paths: &Paths,
    dir: &PreparedDir,
    store: &CaughtUp,
    wait: Duration,
    on_event: OnEvent<'_>,
) -> Result<(), ImportError> {
    store.warnings.iter().for_each(|warning| on_event(ImportEvent::Warning(warning)));
    let _wal_lock = clear_for_import(paths, wait)?;
    check_import_space(paths, store.log.entries.iter().map(|entry| entry.data.len() as u64).sum(), 0)?;
    write_own_files(paths, &store.log, |_| Ok(dir.move_store(&paths.member)?))?;
    let position = ImportPosition {
        identity: store.log.identity,
        applied_index: store.applied.index,
        commit_index: store.log.hard_state.commit,
    };
    on_event(ImportEvent::AdoptedPreparedStore { position, compared_versions: store.compared_versions });
    Ok(())
}

/// Performs steps 1 and 2 from etcd's files alone. If writing fails or the store is too large, the new files are removed
/// again. `prepared` is a preparation that does not fit.
fn convert_in_full(
    paths: &Paths,
    prepared: Option<PreparedDir>,
    limits: ApplyLimits,
    wait: Duration,
    on_event: OnEvent<'_>,
) -> Result<(), ImportError> {
    let source = EtcdMember::read(paths, limits, EtcdState::Stopped)?;
    let position = ImportPosition {
        identity: source.identity,
        applied_index: source.applied.index,
        commit_index: source.hard_state.commit,
    };
    on_event(ImportEvent::ReadWal {
        position,
        database: &source.database.path,
        unapplied_entries: source.entries.len(),
    });
    source.warnings.iter().for_each(|warning| on_event(ImportEvent::Warning(warning)));
    let progress = Progress::new(on_event);
    let read_at = |buffer: &mut [u8], offset: u64| {
        progress.on_read(buffer.len());
        source.database.read_at(buffer, offset)
    };
    let damaged = |error| source.database.error(error);
    let database = Database::open(&read_at, source.database.len, true).map_err(damaged)?;

    let _wal_lock = clear_for_import(paths, wait)?;
    // A preparation stays for as long as the import may still ask for etcd to be started again. Its space is needed now.
    prepared.map_or(Ok(()), PreparedDir::discard)?;
    check_import_space(paths, source.entry_bytes(), database.size_bytes())?;

    progress.begin("checking etcd's database", database.size_bytes());
    let plan = RestorePlan::new(&database, 0).map_err(damaged)?;
    for warning in plan.warnings() {
        on_event(ImportEvent::Warning(warning));
    }
    progress.begin("converting etcd's database", database.size_bytes());
    write_own_files(paths, &source.log(), |disk| {
        let rows = source.membership_rows(&plan)?;
        let store_bytes = restore::build_store(&plan, &rows, source.applied, &source.members(), disk)?;
        check_quota(store_bytes + source.entry_bytes(), limits)
    })
}

fn check_quota(store_bytes: u64, limits: ApplyLimits) -> Result<(), ImportError> {
    let usage = QuotaUsage { store_bytes, quota_bytes: limits.quota_bytes };
    if usage.is_importable() { Ok(()) } else { Err(ImportError::Quota(usage)) }
}

/// Takes the files of an interrupted import or rollback out of the way. Returns the lock of etcd's WAL directory.
fn clear_for_import(paths: &Paths, wait: Duration) -> Result<File, ImportError> {
    let wal_lock = lock_dir(&paths.etcd_wal, wait)?;
    inspect::check_wal_is_unused(&paths.member, &paths.wal)?;
    if paths.has(IDENTITY_ROLLBACK) {
        KeptFiles::resume(paths)?.take_own_files()?;
    }
    remove_own_files(paths, Evidence::UnfinishedCopy)?;
    Ok(wal_lock)
}

/// Checks that Kontiki's files fit beside etcd's. Returns their estimated size in bytes, and whether that
/// space is known to be free.
fn check_import_space(
    paths: &Paths,
    entry_bytes: u64,
    database_bytes: u64,
) -> Result<(u64, bool), ImportError> {
    let wal_bytes = 2 * entry_bytes + WAL_OVERHEAD_BYTES;
    let is_data_known = check_space(&paths.member, database_bytes + wal_bytes)?;
    let is_wal_known = check_space(&paths.etcd_wal, wal_bytes)?;
    Ok((database_bytes + wal_bytes, is_data_known && is_wal_known))
}

/// Checks that `dir` has `needed_bytes` of free space. Returns false if its file system reports no size.
fn check_space(dir: &Path, needed_bytes: u64) -> Result<bool, ImportError> {
    match free_bytes_in(dir)? {
        Some(free_bytes) if free_bytes < needed_bytes => {
            Err(ImportError::NoSpace { path: dir.to_owned(), needed_bytes, free_bytes })
        }
        known => Ok(known.is_some()),
    }
}

/// Performs step 2, in which `put_store` provides the index and the history. If it fails, the new files are removed again.
fn write_own_files(
    paths: &Paths,
    log: &ImportedLog,
    put_store: impl FnOnce(&mut dyn Disk) -> Result<(), ImportError>,
) -> Result<(), ImportError> {
    let Paths { member, wal, .. } = paths;
    let write = || {
        // Like a member that has joined a cluster, an imported one finds the membership in its index and its log.
        let identity = Identity {
            cluster_id: log.identity.cluster,
            member_id: log.identity.member,
            initial_members: Vec::new(),
        };
        create_file(member, IDENTITY_IMPORT, &identity.encode())?;
        make_dir_for(member, wal)?;
        make_dir_for(member, &member.join(HISTORY))?;
        stamp::renew(member, wal)?;
        let mut disk = WriteBehindDisk::start(FileDisk::with_wal_dir(member, wal)?)?;
        put_store(&mut disk)?;
        write_wal(log, &mut disk)?;
        Ok(mark_imported(&mut disk)?)
    };
    write().inspect_err(|_| {
        // The first error is the one to report. The next start removes whatever is left.
        let _ = remove_own_files(paths, Evidence::UnfinishedCopy);
    })
}

/// Creates Kontiki's WAL with the contents of `source`.
fn write_wal(source: &ImportedLog, disk: &mut dyn Disk) -> Result<(), ImportError> {
    let mut log = kontiki_wal::recover(disk, source.identity, source.boundary, Voters::Single)
        .map_err(restore::Error::Wal)?;
    log.hard_state = HardState { commit: source.boundary.index, ..source.hard_state };
    log.conf_state = Some(source.members.encode());
    let nonce = u64::from_le_bytes(random());
    let writer = kontiki_wal::open(disk, &log, kontiki_wal::Config::default(), nonce);
    let mut writer = writer.map_err(restore::Error::Wal)?;
    writer.push_entries(1, &source.entries);
    writer.push_hard_state(2, source.hard_state);
    writer.push_shutdown(3);
    while let Some((token, op)) = writer.poll(true) {
        writer.on_completed(token, disk.run(op)).map_err(|failure| failure.error)?;
    }
    // The writer stops without an error only if it cannot allocate the next segment.
    if writer.durable() < 3 {
        return Err(DiskError::new("write the WAL", &io::ErrorKind::StorageFull.into()).into());
    }
    Ok(())
}

/// Removes Kontiki's files from a directory that etcd owns. `identity.import` goes last, because it shows
/// that the others may be removed.
fn remove_own_files(paths: &Paths, evidence: Evidence) -> Result<(), DataDirError> {
    let Paths { member, wal, .. } = paths;
    if !member.join(IDENTITY_IMPORT).exists() {
        return Ok(());
    }
    clear_unfinished(member, wal, evidence)?;
    for dir in [wal, member] {
        stamp::read(dir)?.iter().try_for_each(|name| remove_file(dir, name, Evidence::NoUserData))?;
    }
    for dir in [member.join(HISTORY), member.join(WAL)] {
        // A directory that is a mount point or holds other files stays, and does no harm.
        let _ = fs::remove_dir(dir);
    }
    remove_file(member, IDENTITY_IMPORT, Evidence::NoUserData)
}

/// Returns the major and the minor cluster version in etcd's database, if that can be read. etcd may be running.
pub(crate) fn stored_version(paths: &Paths) -> Option<[u64; 2]> {
    DatabaseFile::open(paths.database(), EtcdState::Running).ok()?.cluster_version()
}

/// Takes steps 3 and 2 backwards, which leaves the directory as it was before the import. It passes through the same
/// states as an import, so either can follow a crash of the other. The caller holds the locks.
pub(crate) fn undo(paths: &Paths) -> Result<(), DataDirError> {
    paths.give_to_etcd()?;
    remove_own_files(paths, Evidence::Operator)
}

#[cfg(test)]
pub(crate) mod tests;
