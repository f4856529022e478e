//! The folder `member/prepared`, which holds everything that a preparation makes.
//!
//! | name | contents |
//! |---|---|
//! | `index.db`, `history/` | The store. |
//! | `record` | See [`record`](super::record). Without it, the store means nothing. |
//! | `difference` | The description of a difference, which disqualifies the store. |
//! | `stop` | A request to the holder of the lock to give the folder up. |
//!
//! Only the process that holds the `flock` of the folder changes the store. The server and the command may run in
//! different containers, between which no signal passes, so a request is a file.

use std::fs::{self, DirBuilder, File};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use datadir::{
    DataDirError, HISTORY, INDEX, clear_unfinished, create_file, engine_files, links, lock_dir, make_dir,
    remove_file, sync_dir,
};
use storage::deletion::{self, Evidence};

pub(super) const PREPARED: &str = "prepared";
pub(super) const RECORD: &str = "record";
const DIFFERENCE: &str = "difference";
const STOP: &str = "stop";

/// How long the holder of the lock is given to follow a request. It looks for one every few milliseconds.
const STOP_WAIT: Duration = Duration::from_secs(2);

/// The folder of a preparation, which this process has locked.
#[derive(Debug)]
pub(crate) struct PreparedDir {
    path: PathBuf,
    lock: File,
}

impl PreparedDir {
    /// Creates the folder in `member` if it is missing, and locks it without waiting. `member` itself is never created,
    /// because an operator may just have moved it away.
    pub(super) fn create(member: &Path) -> Result<PreparedDir, DataDirError> {
        let path = member.join(PREPARED);
        create_folder(&path)?;
        let dir = PreparedDir { lock: lock_dir(&path, Duration::ZERO)?, path };
        // The process that made this request has given up or died.
        remove_file(&dir.path, STOP, Evidence::NoUserData)?;
        Ok(dir)
    }

    /// Locks the folder in `member`, if there is one. If another process holds the lock, asks it to stop.
    pub(crate) fn claim(member: &Path) -> Result<Option<PreparedDir>, DataDirError> {
        let path = member.join(PREPARED);
        if !path.is_dir() {
            return Ok(None);
        }
        let lock = lock_dir(&path, Duration::ZERO).or_else(|_| {
            let stop = path.join(STOP);
            fs::write(&stop, []).map_err(|error| DataDirError::Io(stop, "create", error))?;
            lock_dir(&path, STOP_WAIT)
        })?;
        // The holder removes the folder itself if the member has been switched.
        Ok(Some(PreparedDir { path, lock }).filter(|dir| !dir.has_moved()))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether the path no longer leads to the folder that was locked.
    pub(super) fn has_moved(&self) -> bool {
        let identify = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        self.path.metadata().map(identify).ok() != self.lock.metadata().map(identify).ok()
    }

    pub(super) fn is_asked_to_stop(&self) -> bool {
        self.path.join(STOP).exists()
    }

    /// Returns the description of the difference that has disqualified the store, if there is one.
    pub(super) fn difference(&self) -> Option<String> {
        read_difference(&self.path)
    }

    /// Durably disqualifies the store.
    pub(super) fn record_difference(&self, description: &str) -> Result<(), DataDirError> {
        create_file(&self.path, DIFFERENCE, format!("{description}\n").as_bytes())
    }

    /// Removes the store, and leaves the folder ready for a new one. The record goes first.
    pub(super) fn clear(&self) -> Result<(), DataDirError> {
        remove_file(&self.path, RECORD, Evidence::NoUserData)?;
        clear_unfinished(&self.path, &self.path, Evidence::UnfinishedCopy)?;
        create_folder(&self.path.join(HISTORY))
    }

    /// Moves the store into `member`. The record goes first, so that a crash leaves no part of a store that counts.
    pub(crate) fn move_store(&self, member: &Path) -> Result<(), DataDirError> {
        remove_file(&self.path, RECORD, Evidence::NoUserData)?;
        make_dir(&member.join(HISTORY))?;
        let segments = engine_files(&self.path.join(HISTORY), HISTORY)?;
        for name in segments.iter().map(|name| Path::new(HISTORY).join(name)).chain([INDEX.into()]) {
            let from = self.path.join(&name);
            fs::rename(&from, member.join(name)).map_err(|error| DataDirError::Io(from, "move", error))?;
        }
        sync_dir(&member.join(HISTORY))?;
        sync_dir(member)
    }

    /// Removes the folder, unless it holds the evidence of a difference. etcd's own files have all that the store has.
    pub(crate) fn discard(self) -> Result<(), DataDirError> {
        if self.difference().is_some() { Ok(()) } else { self.remove(Evidence::UnfinishedCopy) }
    }

    /// Removes the folder. The record goes first.
    pub(super) fn remove(self, evidence: Evidence) -> Result<(), DataDirError> {
        if self.path.join(RECORD).exists() {
            remove_file(&self.path, RECORD, Evidence::NoUserData)?;
        }
        deletion::remove_directory(&self.path, evidence)
            .map_err(|error| DataDirError::Io(self.path, "remove", error))
    }
}

/// Works like [`PreparedDir::difference`] for the folder in `member`, without its lock.
pub(super) fn difference_in(member: &Path) -> Option<String> {
    read_difference(&member.join(PREPARED))
}

fn read_difference(folder: &Path) -> Option<String> {
    match links::read(&folder.join(DIFFERENCE)) {
        Ok(text) => Some(String::from_utf8_lossy(&text).trim_end().to_owned()),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => Some(format!("its description cannot be read: {error}")),
    }
}

/// Durably creates the folder `path` if it is missing, but not its parent.
fn create_folder(path: &Path) -> Result<(), DataDirError> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(DataDirError::Io(path.to_owned(), "create directory", error)),
        Ok(()) => path.parent().map_or(Ok(()), sync_dir),
    }
}
