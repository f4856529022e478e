//! Gives the data directory of a stopped member to etcd. `docs/internals/migration.md#the-rollback` has the design.
//!
//! An imported member that has promised nothing since gets etcd's own files back. For any other member, new files
//! are written in five steps:
//!
//! 1. Read and check Kontiki's files.
//! 2. Write and sync etcd's database, `.snap` file and WAL under temporary names.
//! 3. Move the files that an import has kept to `kontiki.N`, and give their names to the new ones.
//! 4. Rename `identity` to `identity.rollback`, and hand the directory over to etcd (see `handover`).
//! 5. Move Kontiki's files to `kontiki.N`.
//!
//! Kontiki starts on its own files until step 4 is complete, and etcd can start from then on. After a crash, another
//! rollback completes the work.

mod entry;
mod error;
mod files;

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use datadir::{
    DataDir, DataDirError, DirState, ETCD_DATABASE, ETCD_SNAP, ETCD_WAL, IDENTITY, IDENTITY_IMPORT,
    IDENTITY_ROLLBACK, Identity, create_file, etcd_segments, free_bytes_in, inspect, lock_dir, make_dir,
    random, remove_file, rename, sync_dir,
};
use engine::progress::OnProgress;
use engine::types::Revision;
use recovery::offline::export::ExportError;
use recovery::offline::rollback::RollbackSource;
use rustix::fs::{FallocateFlags, fallocate};
use service::version::{EtcdVersion, SNAPSHOT_FILE_VERSION};
use storage::deletion::{self, Evidence};
use storage::disk::file::FileDisk;
use storage::wal;

pub use self::error::RollbackError;
use super::handover::{KeptFiles, Paths};
use super::import;

/// The temporary name of etcd's directory `snap`, in `member`.
const NEW_SNAP: &str = "snap.rollback";

/// The temporary name of the segment, in etcd's WAL directory.
const NEW_SEGMENT: &str = "segment.rollback";

/// The size that etcd gives a segment of its WAL. It also allocates the next one in advance.
const ETCD_SEGMENT_BYTES: u64 = 64_000_000;

/// The number of times that a dry run reads a running member before it reports an error.
const PREVIEW_ATTEMPTS: usize = 3;

/// The member to roll back, and the settings with which etcd will run.
#[derive(Clone, Copy, Debug)]
pub struct RollbackSettings<'a> {
    /// The value of `--data-dir`.
    pub data_dir: &'a Path,
    /// The value of `--wal-dir`.
    pub wal_dir: Option<&'a Path>,
    /// The version of etcd. It is not needed if etcd gets its own files back.
    pub etcd_version: Option<EtcdVersion>,
    /// etcd's storage quota in bytes, or `None` if it is disabled.
    pub quota_bytes: Option<u64>,
    /// The value of `--max-learners`.
    pub learners_max: usize,
    /// Whether to make only the checks. The member may then be running.
    pub is_dry_run: bool,
    /// How long to wait for each lock.
    pub wait: Duration,
}

/// The files that a rollback is about to write. They have passed all checks.
#[derive(Clone, Debug)]
pub struct Conversion {
    /// The IDs of the cluster and the member.
    pub identity: wal::Identity,
    /// The revision of the database.
    pub revision: Revision,
    /// The size of the database, in bytes.
    pub database_bytes: u64,
    /// The number of entries that follow the database. It is `None` for a running member, whose WAL is not read.
    pub entry_count: Option<usize>,
    /// The space that the new files need, in bytes.
    pub needed_bytes: u64,
    /// Messages about findings that do not prevent the rollback.
    pub warnings: Vec<String>,
}

/// The result of a rollback, or the result that a dry run predicts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RollbackOutcome {
    /// The directory belonged to etcd already.
    Unchanged,
    /// etcd has got its own files back, and the files of the import are deleted.
    ImportUndone,
    /// etcd has new files. Kontiki's are in the listed directories, of which a dry run has none.
    Converted(Vec<PathBuf>),
}

/// Gives a member to etcd, or completes a rollback that was interrupted. `on_checked` is called before the first
/// change if new files are to be written.
///
/// # Errors
///
/// Returns a [`RollbackError`] if the directory is in use, if a check fails, or if a file operation fails. Kontiki
/// can still start afterwards, and the call can be repeated.
pub fn roll_back(
    settings: &RollbackSettings<'_>,
    on_checked: &mut dyn FnMut(&Conversion),
    on_progress: OnProgress<'_>,
) -> Result<RollbackOutcome, RollbackError> {
    let paths = Paths::new(settings.data_dir, settings.wal_dir);
    let identity = match inspect(settings.data_dir, settings.wal_dir)?.state {
        DirState::Fresh | DirState::Unfinished => return Err(RollbackError::NoMember(paths.data_dir)),
        DirState::Etcd => {
            check_etcd_files(&paths, settings)?;
            return Ok(resume(&paths, settings)?);
        }
        DirState::Initialized(identity) => identity,
    };
    let wait = if settings.is_dry_run { Duration::ZERO } else { settings.wait };
    let dir = match DataDir::open(settings.data_dir, settings.wal_dir, wait) {
        Err(DataDirError::Locked(..)) if settings.is_dry_run => None,
        Err(DataDirError::Locked(..)) => return Err(RollbackError::Running(paths.data_dir)),
        // Another rollback has held the lock, and has moved the identity.
        Err(_) if !paths.has(IDENTITY) => return roll_back(settings, on_checked, on_progress),
        opened => Some(opened?),
    };
    if import::is_rollback_open(&paths.member) {
        check_etcd_files(&paths, settings)?;
        if let Some(dir) = dir.filter(|_| !settings.is_dry_run) {
            undo_import(&paths, &dir, wait)?;
        }
        return Ok(RollbackOutcome::ImportUndone);
    }
    if settings.etcd_version.is_none() {
        return Err(RollbackError::VersionMissing);
    }
    match dir {
        Some(dir) => convert(&paths, &dir, settings, on_checked, on_progress),
        None => {
            on_checked(&preview(&paths, &identity, settings, on_progress)?);
            Ok(RollbackOutcome::Converted(Vec::new()))
        }
    }
}

/// Gives etcd its own files back.
fn undo_import(paths: &Paths, dir: &DataDir, wait: Duration) -> Result<(), DataDirError> {
    let _database_lock = paths.lock_database(wait)?;
    dir.restore_guard()?;
    rename(&paths.member, IDENTITY, IDENTITY_IMPORT)?;
    import::undo(paths)
}

/// Performs the five steps on a stopped member, or only the first in a dry run.
fn convert(
    paths: &Paths,
    dir: &DataDir,
    settings: &RollbackSettings<'_>,
    on_checked: &mut dyn FnMut(&Conversion),
    on_progress: OnProgress<'_>,
) -> Result<RollbackOutcome, RollbackError> {
    if !settings.is_dry_run {
        remove_unfinished(dir)?;
    }
    let (mut disk, nonce) = (FileDisk::read_only(&paths.member, &paths.wal), u64::from_le_bytes(random()));
    let config = dir.identity().offline_config(nonce);
    let mut source =
        RollbackSource::open(config, &mut disk, SNAPSHOT_FILE_VERSION, nonce, Instant::now(), on_progress)?;
    let conversion = check(paths, dir.identity(), settings, &source)?;
    on_checked(&Conversion { entry_count: Some(source.tail.entries.len()), ..conversion.clone() });
    if settings.is_dry_run {
        return Ok(RollbackOutcome::Converted(Vec::new()));
    }
    write_files(paths, conversion.identity, &mut source, on_progress).inspect_err(|_| {
        // The first error is the one to report. The next start or rollback removes whatever is left.
        let _ = remove_unfinished(dir);
    })?;
    Ok(RollbackOutcome::Converted(hand_over(paths, dir, settings.wait)?))
}

/// Performs steps 3 to 5, and returns the directories that hold Kontiki's files.
fn hand_over(paths: &Paths, dir: &DataDir, wait: Duration) -> Result<Vec<PathBuf>, DataDirError> {
    let kept = KeptFiles::new(paths)?;
    dir.restore_guard()?;
    kept.take_etcd_files()?;
    rename(&paths.member, NEW_SNAP, ETCD_SNAP)?;
    rename(&paths.etcd_wal, NEW_SEGMENT, files::SEGMENT_NAME)?;
    let _database_lock = paths.lock_database(wait)?;
    rename(&paths.member, IDENTITY, IDENTITY_ROLLBACK)?;
    paths.give_to_etcd()?;
    kept.take_own_files()?;
    Ok(kept.directories())
}

/// Completes an interrupted rollback, or undoes an interrupted import.
fn resume(paths: &Paths, settings: &RollbackSettings<'_>) -> Result<RollbackOutcome, DataDirError> {
    let find_outcome = || match (paths.has(IDENTITY_ROLLBACK), paths.has(IDENTITY_IMPORT)) {
        (true, _) => RollbackOutcome::Converted(Vec::new()),
        (false, true) => RollbackOutcome::ImportUndone,
        (false, false) => RollbackOutcome::Unchanged,
    };
    let outcome = find_outcome();
    if settings.is_dry_run || (outcome == RollbackOutcome::Unchanged && paths.is_owned_by_etcd()) {
        return Ok(outcome);
    }
    let _database_lock = paths.lock_database(settings.wait)?;
    if paths.has(IDENTITY) || find_outcome() != outcome {
        return Err(DataDirError::InitializedConcurrently(paths.member.clone()));
    }
    let _wal_lock = lock_dir(&paths.etcd_wal, settings.wait)?;
    // A wrong `--wal-dir` may belong to another member.
    inspect::check_wal_is_unused(&paths.member, &paths.wal)?;
    if !paths.has(IDENTITY_ROLLBACK) {
        return import::undo(paths).map(|()| outcome);
    }
    paths.give_to_etcd()?;
    let kept = KeptFiles::resume(paths)?;
    kept.take_own_files()?;
    Ok(RollbackOutcome::Converted(kept.directories()))
}

/// Checks that etcd will start on the files that it already has.
fn check_etcd_files(paths: &Paths, settings: &RollbackSettings<'_>) -> Result<(), RollbackError> {
    if etcd_segments(&paths.etcd_wal)?.is_empty() {
        return Err(DataDirError::EtcdWalMissing(paths.etcd_wal.clone()).into());
    }
    let Some((version, found)) = settings.etcd_version.zip(import::stored_version(paths)) else {
        return Ok(());
    };
    // etcd starts on the files of its own minor version, and on those of the one before.
    let (major, minor) = version.downgrade_target();
    if found != [major, minor] && found != [major, minor + 1] {
        return Err(RollbackError::OtherVersion { found, requested: version.name() });
    }
    Ok(())
}

/// Makes the checks on the last checkpoint of a running member.
fn preview(
    paths: &Paths,
    identity: &Identity,
    settings: &RollbackSettings<'_>,
    on_progress: OnProgress<'_>,
) -> Result<Conversion, RollbackError> {
    let mut attempt = || {
        let (mut disk, config) = (FileDisk::read_only(&paths.member, &paths.wal), identity.offline_config(0));
        let source = RollbackSource::preview(config, &mut disk, SNAPSHOT_FILE_VERSION, &mut *on_progress)?;
        check(paths, identity, settings, &source)
    };
    for _ in 1..PREVIEW_ATTEMPTS {
        match attempt() {
            Err(RollbackError::Read(_)) => {}
            outcome => return outcome,
        }
    }
    attempt()
}

/// Checks that the files of `source` fit on the disk, and that etcd will start and accept writes with `settings`.
fn check(
    paths: &Paths,
    identity: &Identity,
    settings: &RollbackSettings<'_>,
    source: &RollbackSource<'_>,
) -> Result<Conversion, RollbackError> {
    let mut warnings = source.warnings.clone();
    if source.learners_max > settings.learners_max {
        return Err(RollbackError::Learners(source.learners_max));
    }
    if let Some(name) = &source.non_utf8_name
        && settings.etcd_version > Some(EtcdVersion::V3_6)
    {
        return Err(RollbackError::Name(name.clone()));
    }
    warnings.extend(source.alarms.iter().map(|kind| {
        format!("the last checkpoint has the alarm {}, during which etcd rejects writes too; see `etcdctl alarm list`", kind.name())
    }));
    warnings.extend(source.tail.reordered_roles.iter().map(|role| {
        format!(
            "the members may order the permissions of the role \"{}\" differently, and then disagree after a \
             grant; when etcd runs, note the role's permissions and users with `etcdctl role get` and `etcdctl user get`, \
             because deleting it discards both. Then delete the role, and create and grant it again",
            role.escape_ascii()
        )
    }));
    if source.tail.has_restricted_txn && settings.etcd_version == Some(EtcdVersion::V3_6) {
        warnings.push(
            "etcd will authorize the newest transactions again; start the newest patch release of etcd 3.6, \
             because an old one can decide them differently"
                .into(),
        );
    }
    // etcd does not fill its pages when it applies the entries.
    let grown_bytes = source.database_bytes() + 2 * source.tail.size_bytes;
    warnings.extend(check_quota(grown_bytes, settings.quota_bytes)?);

    let wal_bytes = source.tail.size_bytes + 2 * ETCD_SEGMENT_BYTES;
    let is_wal_apart = settings.wal_dir.is_some_and(|wal_dir| !is_same_device(wal_dir, &paths.member));
    let needs = if is_wal_apart {
        vec![(&paths.member, grown_bytes), (&paths.etcd_wal, wal_bytes)]
    } else {
        vec![(&paths.member, grown_bytes + wal_bytes)]
    };
    for (dir, needed_bytes) in needs {
        match free_bytes_in(dir)? {
            Some(free_bytes) if free_bytes < needed_bytes => {
                return Err(RollbackError::NoSpace { path: dir.clone(), needed_bytes, free_bytes });
            }
            Some(_) => {}
            None => {
                warnings.push(format!("the file system of {} does not report its free space", dir.display()))
            }
        }
    }
    Ok(Conversion {
        identity: wal::Identity { cluster: identity.cluster_id, member: identity.member_id },
        revision: source.revision,
        database_bytes: source.database_bytes(),
        entry_count: None,
        needed_bytes: grown_bytes + wal_bytes,
        warnings,
    })
}

/// Checks a database of `needed_bytes` against etcd's quota, and returns a warning if it fills more than 80 %.
fn check_quota(needed_bytes: u64, quota_bytes: Option<u64>) -> Result<Option<String>, RollbackError> {
    let Some(quota_bytes) = quota_bytes else { return Ok(None) };
    let suggested_bytes = (2 * needed_bytes).next_multiple_of(1 << 20);
    if needed_bytes >= quota_bytes {
        return Err(RollbackError::Quota { needed_bytes, quota_bytes, suggested_bytes });
    }
    let percent = u128::from(needed_bytes) * 100 / u128::from(quota_bytes);
    let advice = format!("give etcd --quota-backend-bytes={suggested_bytes}");
    Ok((percent > 80).then(|| format!("the database fills {percent} % of etcd's quota; {advice}")))
}

fn is_same_device(one: &Path, other: &Path) -> bool {
    let device = |path| rustix::fs::stat(path).ok().map(|status| status.st_dev);
    device(one) == device(other)
}

/// Performs step 2.
fn write_files(
    paths: &Paths,
    identity: wal::Identity,
    source: &mut RollbackSource<'_>,
    on_progress: OnProgress<'_>,
) -> Result<(), RollbackError> {
    let snap = paths.member.join(NEW_SNAP);
    for dir in [&snap, &paths.etcd_wal] {
        if !dir.is_dir() {
            make_dir(dir)?;
            paths.adopt(dir)?;
        }
    }
    let path = snap.join(ETCD_DATABASE);
    let mut database = create(paths, &path)?;
    match source.write_database(&mut database, on_progress).and_then(|()| Ok(database.sync_all()?)) {
        Err(ExportError::Write(error)) => return Err(DataDirError::Io(path, "write", error).into()),
        written => written.map_err(RollbackError::Read)?,
    }
    let (applied, conf_state) = (source.applied, source.conf_state());
    // Without a checkpoint, the log begins with its first entry, and there is no snapshot.
    if applied.index > 0 {
        let (name, contents) = files::snap_file(applied, &conf_state, &source.members, SNAPSHOT_FILE_VERSION);
        create_file(&snap, &name, &contents)?;
        paths.adopt(&snap.join(name))?;
    }
    sync_dir(&snap)?;

    let path = paths.etcd_wal.join(NEW_SEGMENT);
    let segment = create(paths, &path)?;
    // etcd allocates its own segments in the same way to make its syncs cheaper, but it does not rely on that.
    let _ = fallocate(&segment, FallocateFlags::empty(), 0, ETCD_SEGMENT_BYTES);
    let mut out = BufWriter::new(segment);
    files::write_segment(&mut out, identity, applied, &conf_state, &source.tail)
        .and_then(|()| out.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all())
        .map_err(|error| DataDirError::Io(path, "write", error))?;
    Ok(())
}

fn create(paths: &Paths, path: &Path) -> Result<File, DataDirError> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let file = file.map_err(|error| DataDirError::Io(path.to_owned(), "create", error))?;
    paths.adopt(path).map(|()| file)
}

/// Deletes the files of a rollback that was interrupted while it wrote them, if there are any.
///
/// # Errors
///
/// Returns [`DataDirError::Io`] if a file cannot be removed.
pub fn remove_unfinished(dir: &DataDir) -> Result<(), DataDirError> {
    for wal in [dir.path().join(ETCD_WAL).as_path(), dir.wal_dir()] {
        if wal.join(NEW_SEGMENT).exists() {
            remove_file(wal, NEW_SEGMENT, Evidence::UnfinishedCopy)?;
        }
    }
    let snap = dir.path().join(NEW_SNAP);
    if snap.is_dir() {
        deletion::remove_directory(&snap, Evidence::UnfinishedCopy)
            .map_err(|error| DataDirError::Io(snap, "remove", error))?;
        sync_dir(dir.path())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
