//! The data directory: its layout, its lock, and its creation.
//!
//! `docs/reference/data-directory.md` lists the files. This crate owns the identity, the guard, the stamps and
//! `restoring`. The engine owns every file that has a [`FileName`].
//!
//! As in etcd, `member` is the unit that operators delete, move and copy, and files beside it only cause a
//! warning. The engine's file names are relative to it.
//!
//! **Data that Kontiki cannot use never turns into a new cluster**, because a kubelet that sees an empty
//! cluster deletes every pod (kubernetes#38918). Startup fails if it finds only part of etcd's files, files in
//! `member` but no identity, or a WAL whose `member` is gone. The error says what was found and what to do.
//! No cluster is founded either if the path is a mistaken form of a member's (see [`check_no_member_nearby`]).
//!
//! The first start has four steps. After a crash between any two, the next start can tell what happened.
//!
//! 1. [`DataDir::create`] creates and syncs the directory, the guard file, `identity.new`, which it locks,
//!    and the stamps, in this order.
//! 2. The caller creates and syncs the WAL, the history and the index.
//! 3. [`DataDir::commit`] renames `identity.new` to `identity` and syncs the directory.
//! 4. The member starts serving requests.
//!
//! A directory with `identity.new` but no `identity` has therefore never served a request. [`inspect()`]
//! reports it as [`DirState::Unfinished`], and it is created again.

mod error;
pub mod guard;
mod identity;
pub mod inspect;
pub mod links;
pub mod lock;
mod random;
mod restoring;
pub mod stamp;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use storage::deletion::{self, Evidence};
use storage::disk::file::{FileDisk, free_bytes};
use storage::disk::record::Recorder;
use storage::disk::{FileName, ownership};

pub use error::DataDirError;
pub use identity::{Identity, IdentityError};
pub use inspect::{DirState, Inspection, check_no_member_nearby, has_member, inspect};
pub use random::random;

const MEMBER: &str = "member";
const IDENTITY_NEW: &str = "identity.new";
const RESERVE: &str = "reserve";
const INCOMING: &str = "incoming";
const WAL_MANIFEST: &str = "wal.manifest";
const RESTORING: &str = "restoring";

/// The name of the [`guard`] file, which is also that of etcd's directory of snapshots.
pub const GUARD: &str = "snap";
/// The name of the file that holds the [`Identity`] of an initialized member.
pub const IDENTITY: &str = "identity";
/// The name of the default WAL directory.
pub const WAL: &str = "log";
/// The name of the directory of the history's segments.
pub const HISTORY: &str = "history";
/// The name of the index file.
pub const INDEX: &str = "index.db";
/// The name of the identity file during an import.
pub const IDENTITY_IMPORT: &str = "identity.import";
/// The name of the identity file during a rollback.
pub const IDENTITY_ROLLBACK: &str = "identity.rollback";
/// The name of the marker among the files that a rollback has kept.
pub const ROLLED_BACK: &str = "rolled-back";

/// The name under which an import keeps etcd's directory `snap`.
pub const ETCD_SNAP: &str = "snap.etcd";

/// etcd's database, inside its directory `snap`.
pub const ETCD_DATABASE: &str = "db";

/// etcd's default WAL directory, inside `member`.
pub const ETCD_WAL: &str = "wal";

/// The names in `member` that show that it has held a member's data.
const KNOWN_NAMES: &[&str] =
    &[IDENTITY, IDENTITY_NEW, WAL, WAL_MANIFEST, HISTORY, INDEX, RESERVE, INCOMING, RESTORING, ETCD_SNAP];

/// How long startup waits for another process to release the directory. A process that is exiting may hold
/// the lock until its last writes have completed.
pub const LOCK_WAIT: Duration = Duration::from_secs(10);

/// Returns the directory in `data_dir` that holds the member's state.
pub fn member_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(MEMBER)
}

/// Returns whether the member directory `member` has the marker [`FileName::Refounded`]. The engine refuses to
/// run such a member, and this function tells so without opening it.
pub fn is_refounded(member: &Path) -> bool {
    member.join(FileName::Refounded.path()).exists()
}

/// Returns whether the member directory `member` holds the files that a rollback has kept. They lack the writes and
/// the votes that the member has had under etcd, so no server may run on them.
pub fn is_kept_by_rollback(member: &Path) -> bool {
    member.join(ROLLED_BACK).exists()
}

/// Returns whether an import or a rollback has begun in the member directory `member`, and has not ended.
pub fn is_changing_servers(member: &Path) -> bool {
    [IDENTITY_IMPORT, IDENTITY_ROLLBACK].iter().any(|name| member.join(name).exists())
}

/// Returns the WAL directory of the member directory `member`. `wal_dir` is the value of `--wal-dir`.
pub fn wal_path(member: &Path, wal_dir: Option<&Path>) -> PathBuf {
    wal_dir.map_or_else(|| member.join(WAL), Path::to_owned)
}

/// Returns the sorted names in the directory `path`, or none if it does not exist.
pub fn list(path: &Path) -> Result<Vec<String>, DataDirError> {
    let names = fs::read_dir(path).and_then(|entries| {
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    });
    let mut names: Vec<String> = match names {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        names => names.map_err(|error| DataDirError::Io(path.to_owned(), "read directory", error))?,
    };
    names.sort();
    Ok(names)
}

/// A data directory that this process has locked. The locks are released when the value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    wal: PathBuf,
    identity: Identity,
    /// The identity file and the WAL directory, kept open for their locks. The first lock belongs to the
    /// inode, so it survives the rename in [`DataDir::commit`]. The second excludes other members that are
    /// given the same `--wal-dir`.
    _locks: Vec<File>,
}

impl DataDir {
    /// Creates and locks a new data directory, which is step 1 of the first start. `wal_dir` overrides the
    /// location of the WAL.
    ///
    /// The directory may also be [`DirState::Unfinished`]. In that case the WAL, history and index of the
    /// interrupted start are removed first.
    ///
    /// # Errors
    ///
    /// Returns [`DataDirError::Locked`] if another process is creating the directory,
    /// [`DataDirError::InitializedConcurrently`] if another process has already done so,
    /// [`DataDirError::LeftoverWal`] if the WAL directory holds the WAL of an earlier member, and
    /// [`DataDirError::Io`] if a file operation fails.
    pub fn create(
        data_dir: &Path,
        wal_dir: Option<&Path>,
        identity: Identity,
    ) -> Result<DataDir, DataDirError> {
        let path = &member_dir(data_dir);
        let wal = wal_path(path, wal_dir);
        make_dir_for(data_dir, path)?;
        guard::install(path)?;
        let new = path.join(IDENTITY_NEW);
        let file = create_or_open(path, IDENTITY_NEW);
        let mut file = file.map_err(|error| DataDirError::Io(new.clone(), "create", error))?;
        lock::acquire(&file, Duration::ZERO).map_err(|error| lock_error(path, error))?;
        // Another process may have initialized the directory since the caller inspected it. Its data must not
        // be removed.
        if path.join(IDENTITY).exists() || is_changing_servers(path) {
            // If this file stayed and the identity were lost, the data would pass for an unfinished start.
            deletion::remove_file(&new, Evidence::NoUserData)
                .map_err(|error| DataDirError::Io(new, "remove", error))?;
            return Err(DataDirError::InitializedConcurrently(path.to_owned()));
        }
        sync_dir(path)?;
        make_dir_for(path, &wal)?;
        let wal_lock = lock_dir(&wal, Duration::ZERO)?;
        inspect::check_wal_is_unused(path, &wal)?;
        clear_unfinished(path, &wal, Evidence::UnfinishedCopy)?;
        let write = |file: &mut File, bytes: &[u8]| {
            file.set_len(0)?;
            file.write_all(bytes)?;
            file.sync_all()
        };
        write(&mut file, &identity.encode()).map_err(|error| DataDirError::Io(new, "write", error))?;
        stamp::renew(path, &wal)?;
        make_dir_for(path, &path.join(HISTORY))?;
        sync_dir(path)?;
        Ok(DataDir { path: path.to_owned(), wal, identity, _locks: vec![file, wal_lock] })
    }

    /// Durably marks the directory as initialized, which is step 3 of the first start. Tests can pass a
    /// `recorder` to record the rename.
    ///
    /// # Errors
    ///
    /// Returns [`DataDirError::Io`] if the rename or the sync fails.
    pub fn commit(&mut self, recorder: Option<&Recorder>) -> Result<(), DataDirError> {
        let recording = recorder.map(|r| (r, r.begin_rename(IDENTITY_NEW.as_ref(), IDENTITY.as_ref())));
        let (from, to) = (self.path.join(IDENTITY_NEW), self.path.join(IDENTITY));
        let renamed = fs::rename(&from, &to).map_err(|error| DataDirError::Io(to, "create", error));
        let committed = renamed.and_then(|()| sync_dir(&self.path));
        if let Some((recorder, operation)) = recording {
            recorder.end(operation, committed.is_ok());
        }
        committed
    }

    /// Reverses [`DataDir::commit`] for a member whose log has never been used, so that the next start creates the
    /// directory again.
    ///
    /// # Errors
    ///
    /// Returns [`DataDirError::Io`] if the rename or the sync fails.
    pub fn uncommit(&self) -> Result<(), DataDirError> {
        let (from, to) = (self.path.join(IDENTITY), self.path.join(IDENTITY_NEW));
        fs::rename(&from, to).map_err(|error| DataDirError::Io(from, "rename", error))?;
        sync_dir(&self.path)
    }

    /// Opens and locks an initialized data directory, waiting up to `wait` for each lock.
    ///
    /// # Errors
    ///
    /// Fails if another process holds a lock, if the identity file is missing or invalid, if the directory
    /// has another layout, or if the WAL directory is not there or belongs to other data.
    pub fn open(data_dir: &Path, wal_dir: Option<&Path>, wait: Duration) -> Result<DataDir, DataDirError> {
        // A directory without segments may be the mount point of an absent volume. If it is known to be the
        // member's own, the segments are lost, and WAL recovery deals with that.
        let is_wal = |wal: &Path| {
            Ok(has_wal(wal)? || !stamp::read(wal)?.is_empty() || (wal_dir.is_none() && wal.is_dir()))
        };
        DataDir::open_if(data_dir, wal_dir, wait, is_wal)
    }

    /// Like [`DataDir::open`], for a tool that only reads. It accepts an empty WAL directory. If the identity file is
    /// missing or damaged, the IDs are taken from the WAL, and the problem with the file is returned as well.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`DataDir::open`].
    pub fn open_for_reading(
        data_dir: &Path,
        wal_dir: Option<&Path>,
        wait: Duration,
    ) -> Result<(DataDir, Option<DataDirError>), DataDirError> {
        let Some(problem) = inspect(data_dir, wal_dir).err().filter(DataDirError::is_lost_identity) else {
            return Ok((DataDir::open_if(data_dir, wal_dir, wait, |wal| Ok(wal.is_dir()))?, None));
        };
        let path = member_dir(data_dir);
        let wal = wal_path(&path, wal_dir);
        let Some(ids) = storage::wal::inspect::identity(&mut FileDisk::read_only(&path, &wal)) else {
            return Err(problem);
        };
        let wal_lock = lock_dir(&wal, wait)?;
        stamp::check(&path, &wal)?;
        let identity =
            Identity { cluster_id: ids.cluster, member_id: ids.member, initial_members: Vec::new() };
        Ok((DataDir { path, wal, identity, _locks: vec![wal_lock] }, Some(problem)))
    }

    /// Opens the data directory if `is_wal` accepts its WAL directory.
    fn open_if(
        data_dir: &Path,
        wal_dir: Option<&Path>,
        wait: Duration,
        is_wal: impl Fn(&Path) -> Result<bool, DataDirError>,
    ) -> Result<DataDir, DataDirError> {
        let path = &member_dir(data_dir);
        if inspect::check_layout(data_dir, wal_dir)? == inspect::Layout::Etcd {
            return Err(DataDirError::NotImported(path.to_owned()));
        }
        let file_path = path.join(IDENTITY);
        let io = |operation, error| DataDirError::Io(file_path.clone(), operation, error);
        // NFS locks only files that are open for writing, but the offline tools must accept a read-only copy.
        let file = OpenOptions::new().read(true).write(true).open(&file_path);
        let file = file.or_else(|_| File::open(&file_path)).map_err(|error| io("open", error))?;
        lock::acquire(&file, wait).map_err(|error| lock_error(path, error))?;
        let bytes = fs::read(&file_path).map_err(|error| io("read", error))?;
        let identity =
            Identity::decode(&bytes).map_err(|error| DataDirError::Identity(file_path.clone(), error))?;
        let wal = wal_path(path, wal_dir);
        if !is_wal(&wal)? {
            return Err(DataDirError::WalMissing(data_dir.to_owned(), wal));
        }
        let wal_lock = lock_dir(&wal, wait)?;
        stamp::check(path, &wal)?;
        Ok(DataDir { path: path.to_owned(), wal, identity, _locks: vec![file, wal_lock] })
    }

    /// Creates the file that keeps etcd from starting on this directory again, if it has been deleted.
    ///
    /// # Errors
    ///
    /// Returns [`DataDirError::Io`] if the file cannot be created.
    pub fn restore_guard(&self) -> Result<(), DataDirError> {
        guard::install(&self.path)
    }

    /// Deletes the reserve file to free space on a full disk. Returns false if there was no reserve file.
    ///
    /// # Errors
    ///
    /// Returns [`DataDirError::Io`] if the file cannot be removed or the directory cannot be synced.
    pub fn release_reserve(&self) -> Result<bool, DataDirError> {
        let file = self.path.join(RESERVE);
        match deletion::remove_file(&file, Evidence::NoUserData) {
            Ok(()) => sync_dir(&self.path).map(|()| true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(DataDirError::Io(file, "remove", error)),
        }
    }

    /// Returns false if a received Raft snapshot is waiting to be installed and the disk has less than 1 MiB
    /// free for its index, so that an attempt is not worthwhile.
    pub fn has_space_for_snapshot(&self) -> bool {
        const FREE_BYTES_MIN: u64 = 1 << 20;
        !self.path.join(FileName::Incoming.path()).exists()
            || self.free_bytes().is_none_or(|free| free >= FREE_BYTES_MIN)
    }

    /// Returns the free space on the disk of the index and the history in bytes, or `None` if it cannot be
    /// found.
    pub fn free_bytes(&self) -> Option<u64> {
        free_bytes_in(&self.path).ok().flatten()
    }

    /// Returns the free space on the disk of the WAL in bytes, or `None` if it cannot be found.
    pub fn free_wal_bytes(&self) -> Option<u64> {
        free_bytes_in(&self.wal).ok().flatten()
    }

    /// Returns the identity of the member.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the path of `member`, to which the engine's file names are relative.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory of the WAL segments.
    pub fn wal_dir(&self) -> &Path {
        &self.wal
    }

    /// Returns the WAL directory, unless it is the default one in `member`.
    pub fn separate_wal_dir(&self) -> Option<&Path> {
        (self.wal != wal_path(&self.path, None)).then_some(&self.wal)
    }

    /// Returns the path of the index file.
    pub fn index_file(&self) -> PathBuf {
        self.path.join(INDEX)
    }
}

/// Returns true if `dir` contains a WAL segment.
///
/// The WAL is created before the identity is committed, so an initialized member always has one. Starting
/// without it would create an empty cluster.
fn has_wal(dir: &Path) -> Result<bool, DataDirError> {
    let is_segment =
        |name: &String| matches!(FileName::parse(&Path::new(WAL).join(name)), Some(FileName::Wal(_)));
    Ok(list(dir)?.iter().any(is_segment))
}

/// Returns the paths of the segments of etcd's WAL in `dir`, oldest first.
pub fn etcd_segments(dir: &Path) -> Result<Vec<PathBuf>, DataDirError> {
    Ok(list(dir)?.iter().filter(|name| inspect::is_etcd_segment(name)).map(|name| dir.join(name)).collect())
}

/// Returns true if the engine uses the name `name` in the WAL directory.
fn is_wal_file(name: &str) -> bool {
    FileName::parse(&Path::new(WAL).join(name)).is_some()
}

/// Returns the names of the engine's files in `dir`, which is the engine's directory `prefix`.
pub fn engine_files(dir: &Path, prefix: &str) -> Result<Vec<String>, DataDirError> {
    let mut names = list(dir)?;
    names.retain(|name| FileName::parse(&Path::new(prefix).join(name)).is_some());
    Ok(names)
}

/// Durably removes the engine's files of an interrupted first start. Other files stay, because the WAL
/// directory may be shared with them.
pub fn clear_unfinished(member: &Path, wal: &Path, evidence: Evidence) -> Result<(), DataDirError> {
    for (dir, prefix) in [(member, ""), (&member.join(HISTORY), HISTORY), (wal, WAL)] {
        let names = engine_files(dir, prefix)?;
        for leftover in names.iter().map(|name| dir.join(name)) {
            deletion::remove_file(&leftover, evidence)
                .map_err(|error| DataDirError::Io(leftover, "remove", error))?;
        }
        if !names.is_empty() {
            sync_dir(dir)?;
        }
    }
    Ok(())
}

/// Locks the directory `path` until the result is dropped, waiting up to `wait`.
pub fn lock_dir(path: &Path, wait: Duration) -> Result<File, DataDirError> {
    let dir = File::open(path).map_err(|error| DataDirError::Io(path.to_owned(), "open", error))?;
    lock::acquire(&dir, wait).map_err(|error| lock_error(path, error))?;
    Ok(dir)
}

/// Converts the failure to lock `path`.
pub fn lock_error(path: &Path, error: lock::LockError) -> DataDirError {
    match error {
        lock::LockError::Held(pid) => DataDirError::Locked(path.to_owned(), pid),
        lock::LockError::Io(error) => DataDirError::Io(path.to_owned(), "lock", error),
    }
}

/// Creates `path` and its missing parents with mode 0700, and syncs the parent of each new directory.
pub fn make_dir(path: &Path) -> Result<(), DataDirError> {
    // A directory that is new has no other owner to pass on.
    make_dir_for(path, path)
}

/// Works like [`make_dir`], and gives the new directories to the owner of `member`, which is a member directory or
/// the data directory around it.
pub fn make_dir_for(member: &Path, path: &Path) -> Result<(), DataDirError> {
    ownership::create_directories(member, path)
        .map_err(|error| DataDirError::Io(path.to_owned(), "create directory", error))
}

/// Opens the file `name` in the member directory `member`. If it is missing, it is created for the owner of `member`.
fn create_or_open(member: &Path, name: &str) -> io::Result<File> {
    let path = member.join(name);
    match ownership::create_file(member, &path, 0o600) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            OpenOptions::new().read(true).write(true).open(path)
        }
        created => created,
    }
}

/// Durably creates the file `name` in `dir`, for the owner of `dir`.
pub fn create_file(dir: &Path, name: &str, contents: &[u8]) -> Result<(), DataDirError> {
    let path = dir.join(name);
    let file = ownership::create_file(dir, &path, 0o600);
    file.and_then(|mut file| file.write_all(contents).and_then(|()| file.sync_all()))
        .map_err(|error| DataDirError::Io(path, "create", error))?;
    sync_dir(dir)
}

/// Durably removes the file `name` from `dir`. The directory is synced even if the file is already gone,
/// because an earlier process may have stopped before its sync.
pub fn remove_file(dir: &Path, name: &str, evidence: Evidence) -> Result<(), DataDirError> {
    match deletion::remove_file(&dir.join(name), evidence) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(DataDirError::Io(dir.join(name), "remove", error))
        }
        _ => sync_dir(dir),
    }
}

/// Durably renames a file within `dir`.
pub fn rename(dir: &Path, from: &str, to: &str) -> Result<(), DataDirError> {
    fs::rename(dir.join(from), dir.join(to))
        .map_err(|error| DataDirError::Io(dir.join(from), "rename", error))?;
    sync_dir(dir)
}

/// Returns the free space in `dir` in bytes, or `None` if its file system reports no size.
pub fn free_bytes_in(dir: &Path) -> Result<Option<u64>, DataDirError> {
    let free = File::open(dir).and_then(|dir| free_bytes(&dir));
    free.map_err(|error| DataDirError::Io(dir.to_owned(), "find the free space of", error))
}

/// Makes the names in the directory `path` durable.
pub fn sync_dir(path: &Path) -> Result<(), DataDirError> {
    let synced = File::open(path).and_then(|dir| dir.sync_all());
    synced.map_err(|error| DataDirError::Io(path.to_owned(), "sync directory", error))
}

#[cfg(test)]
mod tests;
