//! The data directory: its layout, its lock, and its creation.
//!
//! ```text
//! <data-dir>/        0700
//!   member           a marker file; etcd needs a directory of this name, so it refuses to start here
//!   identity         the cluster ID and member ID; locked while a process uses the directory
//!   identity.new     the identity file during the first start, before any request was served
//!   restoring        exists while a snapshot is being restored into the directory
//!   log/             WAL segments, unless --wal-dir names another directory
//!   history/         history segments, which hold the revisions of the keys
//!   index.db         the key index
//!   reserve          preallocated space that is released when the disk is full
//! ```
//!
//! **A directory with unexpected contents never becomes a new cluster.** Given a directory of unknown files,
//! etcd logs a warning and serves an empty cluster, and a kubelet that sees an empty cluster deletes every
//! pod (kubernetes#38918). Kontiki instead fails to start if the directory holds etcd's `member` directory,
//! or holds unknown files and no identity. The error says what was found and what to do.
//!
//! The first start has four steps. After a crash between any two, the next start can tell what happened.
//!
//! 1. [`DataDir::create`] creates and syncs the directory, the marker file and `identity.new`, which it
//!    locks.
//! 2. The caller creates and syncs the WAL, the history and the index.
//! 3. [`DataDir::commit`] renames `identity.new` to `identity` and syncs the directory.
//! 4. The member starts serving requests.
//!
//! A directory with `identity.new` but no `identity` has therefore never served a request. [`inspect`]
//! reports it as [`DirState::Unfinished`], and it is created again.

mod error;
mod identity;
mod lock;
mod restoring;

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use engine::disk::FileName;
use engine::disk::file::free_bytes;
use engine::disk::record::Recorder;
pub use error::DataDirError;
pub use identity::{Identity, IdentityError};

const MARKER: &str = "member";
const IDENTITY: &str = "identity";
const IDENTITY_NEW: &str = "identity.new";
const WAL: &str = "log";
const HISTORY: &str = "history";
const INDEX: &str = "index.db";
const RESERVE: &str = "reserve";
const INCOMING: &str = "incoming";
const RESTORING: &str = "restoring";

/// The top-level names that Kontiki uses. Any other name is reported as an unknown file.
const KNOWN_NAMES: &[&str] =
    &[MARKER, IDENTITY, IDENTITY_NEW, WAL, HISTORY, INDEX, RESERVE, INCOMING, RESTORING];

/// Unknown names that may exist in a new data directory: `lost+found` on a new file system, and `fixtures`,
/// where automatic TLS stores its certificates before the directory is initialized.
const ALLOWED_WHEN_FRESH: &[&str] = &["lost+found", "fixtures"];

/// How long startup waits for another process to release the directory. A process that is exiting may hold
/// the lock until its last writes have completed.
pub const LOCK_WAIT: Duration = Duration::from_secs(10);

/// The contents of the marker file. Existing directories are recognized by this exact text, so it must not
/// change.
const MARKER_TEXT: &str = "\
This directory holds the data of a Kontiki server, not of etcd.

This file has the name of the folder in which etcd keeps its data. It is here so that an etcd started on this
directory by mistake stops, instead of serving an empty cluster in place of the data below. Leave it where it is.
To move the data to etcd, take a snapshot with `etcdctl snapshot save` and restore it with `etcdutl snapshot restore`.
";

/// The result of [`inspect`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// The state of the directory.
    pub state: DirState,
    /// The top-level names that Kontiki does not use. As in etcd, the server logs
    /// `found invalid file under data directory` for each of them.
    pub unknown_files: Vec<String>,
    /// The permission bits of the directory, if they grant any access to the group or to other users.
    pub permissive_mode: Option<u32>,
}

/// The state of a usable data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirState {
    /// The directory does not exist or holds no data.
    Fresh,
    /// An earlier first start was interrupted before the member served any request.
    Unfinished,
    /// The directory holds the data of the given member.
    Initialized(Identity),
}

/// Determines the state of the data directory at `path` without modifying it.
///
/// `wal_dir` is the value of `--wal-dir`. If it is directly inside `path`, it is not counted as an unknown
/// file.
///
/// # Errors
///
/// Fails if the directory cannot be read, holds etcd's data, holds files but no identity, holds an incomplete
/// restore, or has an invalid identity file.
pub fn inspect(path: &Path, wal_dir: Option<&Path>) -> Result<Inspection, DataDirError> {
    let mut names = match list(path) {
        Ok(names) => names,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(Inspection {
                state: DirState::Fresh,
                unknown_files: Vec::new(),
                permissive_mode: None,
            });
        }
        Err(error) => return Err(DataDirError::Io(path.to_owned(), "read directory", error)),
    };
    names.retain(|name| wal_dir.is_none_or(|wal_dir| path.join(name) != wal_dir));
    if path.join(MARKER).is_dir() {
        return Err(DataDirError::Etcd(path.to_owned()));
    }
    let (known, unknown_files): (Vec<_>, Vec<_>) =
        names.into_iter().partition(|name| KNOWN_NAMES.contains(&name.as_str()));
    let has = |name: &str| known.iter().any(|known| known == name);
    let state = if has(IDENTITY) {
        let file = path.join(IDENTITY);
        let bytes = fs::read(&file).map_err(|error| DataDirError::Io(file.clone(), "read", error))?;
        DirState::Initialized(Identity::decode(&bytes).map_err(|error| DataDirError::Identity(file, error))?)
    } else if has(RESTORING) {
        return Err(DataDirError::IncompleteRestore(path.to_owned()));
    } else if has(IDENTITY_NEW) {
        DirState::Unfinished
    } else if !known.is_empty() && known != [MARKER] {
        return Err(DataDirError::IdentityMissing(path.to_owned(), known));
    } else if has(MARKER) && !is_kontiki_marker(path) {
        return Err(DataDirError::UnknownFiles(path.to_owned(), known));
    } else if unknown_files.iter().any(|name| !ALLOWED_WHEN_FRESH.contains(&name.as_str())) {
        return Err(DataDirError::UnknownFiles(path.to_owned(), unknown_files));
    } else {
        DirState::Fresh
    };
    let mode = fs::metadata(path).map(|meta| meta.permissions().mode() & 0o777).unwrap_or(0o700);
    Ok(Inspection { state, unknown_files, permissive_mode: Some(mode).filter(|mode| mode & 0o077 != 0) })
}

/// Returns true if Kontiki wrote the marker file. Any other file of that name must not be overwritten.
fn is_kontiki_marker(path: &Path) -> bool {
    fs::read(path.join(MARKER)).is_ok_and(|text| text == MARKER_TEXT.as_bytes())
}

fn list(path: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(path)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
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
    _locks: [File; 2],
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
    /// [`DataDirError::InitializedConcurrently`] if another process has already done so, and
    /// [`DataDirError::Io`] if a file operation fails.
    pub fn create(path: &Path, wal_dir: Option<&Path>, identity: Identity) -> Result<DataDir, DataDirError> {
        make_dir(path)?;
        let new = path.join(IDENTITY_NEW);
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(&new);
        let mut file = file.map_err(|error| DataDirError::Io(new.clone(), "create", error))?;
        lock::acquire(&file, Duration::ZERO).map_err(|error| lock_error(path, error))?;
        // Another process may have initialized the directory since the caller inspected it. Its data must not
        // be removed.
        if path.join(IDENTITY).exists() {
            return Err(DataDirError::InitializedConcurrently(path.to_owned()));
        }
        clear_unfinished(path)?;
        let write = |file: &mut File, bytes: &[u8]| {
            file.set_len(0)?;
            file.write_all(bytes)?;
            file.sync_all()
        };
        write(&mut file, &identity.encode()).map_err(|error| DataDirError::Io(new, "write", error))?;
        let marker = path.join(MARKER);
        OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&marker)
            .and_then(|mut file| write(&mut file, MARKER_TEXT.as_bytes()))
            .map_err(|error| DataDirError::Io(marker, "write", error))?;
        let wal = wal_dir.map_or_else(|| path.join(WAL), Path::to_owned);
        make_dir(&wal)?;
        let wal_lock = lock_dir(&wal, Duration::ZERO)?;
        make_dir(&path.join(HISTORY))?;
        sync_dir(path)?;
        Ok(DataDir { path: path.to_owned(), wal, identity, _locks: [file, wal_lock] })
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

    /// Opens and locks an initialized data directory, waiting up to `wait` for each lock.
    ///
    /// # Errors
    ///
    /// Fails if another process holds a lock, if the identity file is missing or invalid, or if the WAL
    /// directory contains no segment.
    pub fn open(path: &Path, wal_dir: Option<&Path>, wait: Duration) -> Result<DataDir, DataDirError> {
        let file_path = path.join(IDENTITY);
        let io = |operation, error| DataDirError::Io(file_path.clone(), operation, error);
        let file = OpenOptions::new().read(true).write(true).open(&file_path).map_err(|e| io("open", e))?;
        lock::acquire(&file, wait).map_err(|error| lock_error(path, error))?;
        let bytes = fs::read(&file_path).map_err(|error| io("read", error))?;
        let identity =
            Identity::decode(&bytes).map_err(|error| DataDirError::Identity(file_path.clone(), error))?;
        let wal = wal_dir.map_or_else(|| path.join(WAL), Path::to_owned);
        if !has_wal(&wal)? {
            return Err(DataDirError::WalMissing(path.to_owned(), wal));
        }
        let wal_lock = lock_dir(&wal, wait)?;
        Ok(DataDir { path: path.to_owned(), wal, identity, _locks: [file, wal_lock] })
    }

    /// Deletes the reserve file to free space on a full disk. Returns false if there was no reserve file.
    ///
    /// # Errors
    ///
    /// Returns [`DataDirError::Io`] if the file cannot be removed or the directory cannot be synced.
    pub fn release_reserve(&self) -> Result<bool, DataDirError> {
        let file = self.path.join(RESERVE);
        match fs::remove_file(&file) {
            Ok(()) => sync_dir(&self.path).map(|()| true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(DataDirError::Io(file, "remove", error)),
        }
    }

    /// Returns false if a received Raft snapshot is waiting to be installed and the disk has less than 1 MiB
    /// free for its index, so that an attempt is not worthwhile.
    pub fn has_space_for_snapshot(&self) -> bool {
        const FREE_BYTES_MIN: u64 = 1 << 20;
        let free = || File::open(&self.path).and_then(|dir| free_bytes(&dir));
        !self.path.join(FileName::Incoming.path()).exists() || free().is_ok_and(|free| free >= FREE_BYTES_MIN)
    }

    /// Returns the identity of the member.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the path of the data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory of the WAL segments.
    pub fn wal_dir(&self) -> &Path {
        &self.wal
    }

    /// Returns the directory of the history segments.
    pub fn history_dir(&self) -> PathBuf {
        self.path.join(HISTORY)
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
    match list(dir) {
        Ok(names) => Ok(names.iter().any(is_segment)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(DataDirError::Io(dir.to_owned(), "read directory", error)),
    }
}

/// Removes the files of an interrupted first start. A separate `--wal-dir` is not touched: WAL recovery
/// checks which member its segments belong to.
fn clear_unfinished(path: &Path) -> Result<(), DataDirError> {
    for name in [WAL, HISTORY, INDEX, RESERVE] {
        let leftover = path.join(name);
        let removed = match name {
            INDEX | RESERVE => fs::remove_file(&leftover),
            _ => fs::remove_dir_all(&leftover),
        };
        match removed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(DataDirError::Io(leftover, "remove", error));
            }
            _ => {}
        }
    }
    Ok(())
}

fn lock_dir(path: &Path, wait: Duration) -> Result<File, DataDirError> {
    let dir = File::open(path).map_err(|error| DataDirError::Io(path.to_owned(), "open", error))?;
    lock::acquire(&dir, wait).map_err(|error| lock_error(path, error))?;
    Ok(dir)
}

fn lock_error(path: &Path, error: lock::LockError) -> DataDirError {
    match error {
        lock::LockError::Held(pid) => DataDirError::Locked(path.to_owned(), pid),
        lock::LockError::Io(error) => DataDirError::Io(path.to_owned(), "lock", error),
    }
}

/// Creates `path` and its missing parents with mode 0700, and syncs the parent of each new directory.
fn make_dir(path: &Path) -> Result<(), DataDirError> {
    if path.is_dir() {
        return Ok(());
    }
    let parent = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    make_dir(parent)?;
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            Err(DataDirError::Io(path.to_owned(), "create directory", error))
        }
        // Another process may have created the directory at the same time. The lock decides which one
        // continues.
        _ => sync_dir(parent),
    }
}

fn sync_dir(path: &Path) -> Result<(), DataDirError> {
    let synced = File::open(path).and_then(|dir| dir.sync_all());
    synced.map_err(|error| DataDirError::Io(path.to_owned(), "sync directory", error))
}

#[cfg(test)]
mod tests;
