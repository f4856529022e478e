//! The one way in which a command writes an output file.
//!
//! A [`NewFile`] is written under a temporary name beside its destination, and gets its final name only when it is
//! complete and durable. It replaces an existing file only if the operator has given `--overwrite`, even if that
//! file appears while the command runs. It never replaces or follows a symbolic link.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use storage::deletion::{self, Evidence};
use tempfile::NamedTempFile;
use tokio::signal::unix::{SignalKind, signal};

use crate::output::note;

/// The permissions of a file that only its owner may read.
const PRIVATE_MODE: u32 = 0o600;

/// The reason why an output file was not written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NewFileError {
    #[error(
        "{0} already exists, and was left as it is. Choose another name, or add --overwrite to replace it"
    )]
    Exists(PathBuf),
    #[error("{0} is a directory, a symbolic link or a special file; choose another path")]
    NotRegular(PathBuf),
    #[error("cannot write {0}: {1}")]
    Write(PathBuf, io::Error),
}

/// An output file that is being written. Dropping it before [`NewFile::finish`] leaves nothing behind.
#[derive(Debug)]
pub(crate) struct NewFile {
    temporary: NamedTempFile,
    path: PathBuf,
    overwrite: bool,
}

impl NewFile {
    /// Checks that a file may be written to `path`. `overwrite` is the value of `--overwrite`.
    pub(crate) fn check(path: &Path, overwrite: bool) -> Result<(), NewFileError> {
        // `Path` ignores a final slash or dot, with which a path can name only a directory.
        let last = path.as_os_str().as_encoded_bytes().rsplit(|byte| *byte == b'/').next();
        if matches!(last, Some(b"" | b"." | b"..")) {
            return Err(NewFileError::NotRegular(path.to_owned()));
        }
        match path.symlink_metadata() {
            Ok(existing) if !existing.is_file() => Err(NewFileError::NotRegular(path.to_owned())),
            Ok(_) if !overwrite => Err(NewFileError::Exists(path.to_owned())),
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(NewFileError::Write(path.to_owned(), error))
            }
            _ => Ok(()),
        }
    }

    /// Begins a file that only its owner may read. Call this before any long work, so that an unusable
    /// destination is reported at once.
    pub(crate) fn create(path: &Path, overwrite: bool) -> Result<NewFile, NewFileError> {
        NewFile::with_mode(path, overwrite, PRIVATE_MODE)
    }

    /// Works like [`NewFile::create`], but gives the file the permissions `mode`, less the umask.
    pub(crate) fn with_mode(path: &Path, overwrite: bool, mode: u32) -> Result<NewFile, NewFileError> {
        NewFile::check(path, overwrite)?;
        // If the process is killed, the file remains. It may hold all values, so its name must not hide it.
        let mut prefix = path.file_name().unwrap_or_default().to_owned();
        prefix.push(".part-");
        let temporary = tempfile::Builder::new()
            .prefix(&prefix)
            .permissions(Permissions::from_mode(mode))
            .tempfile_in(directory_of(path))
            .map_err(|error| NewFileError::Write(path.to_owned(), error))?;
        Ok(NewFile { temporary, path: path.to_owned(), overwrite })
    }

    /// Returns the file, which is open for reading and writing.
    pub(crate) fn file(&self) -> &File {
        self.temporary.as_file()
    }

    /// Returns the name that the file has until it is finished.
    pub(crate) fn temporary_path(&self) -> PathBuf {
        self.temporary.path().to_owned()
    }

    /// Describes a failure to write this file.
    pub(crate) fn error(&self, error: io::Error) -> NewFileError {
        NewFileError::Write(self.path.clone(), error)
    }

    /// Makes the file durable under its final name.
    pub(crate) fn finish(mut self) -> Result<(), NewFileError> {
        self.file().sync_all().map_err(|error| self.error(error))?;
        let renamed = if self.overwrite {
            deletion::replace_file(self.temporary.path(), &self.path, Evidence::Operator)
        } else {
            deletion::rename_without_replacing(self.temporary.path(), &self.path)
        };
        renamed.map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => NewFileError::Exists(self.path.clone()),
            _ => self.error(error),
        })?;
        self.temporary.disable_cleanup(true);
        File::open(directory_of(&self.path)).and_then(|dir| dir.sync_all()).map_err(|error| self.error(error))
    }
}

/// Returns the directory that contains the file at `path`.
pub(crate) fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Makes Ctrl-C and SIGTERM remove the temporary files and directories at `paths`, and then end the process with
/// status 1. This is for commands that do not handle these signals themselves.
pub(crate) fn remove_if_interrupted(paths: Vec<PathBuf>) {
    let (has_handlers, handlers) = std::sync::mpsc::channel::<()>();
    let wait_for_signal = async move {
        let mut interrupt = signal(SignalKind::interrupt()).map_err(client::Error::Runtime)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(client::Error::Runtime)?;
        drop(has_handlers);
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        Ok::<_, client::Error>(())
    };
    // Without the thread or the handlers, a signal ends the process as usual, and only the files remain.
    let _ = std::thread::Builder::new().spawn(move || {
        if client::block_on(wait_for_signal).is_ok() {
            for path in paths {
                let _ = if path.is_dir() {
                    deletion::remove_directory(&path, Evidence::UnfinishedCopy)
                } else {
                    deletion::remove_file(&path, Evidence::UnfinishedCopy)
                };
            }
            note("error: the command was interrupted, and has removed its unfinished files");
            std::process::exit(1);
        }
    });
    let _ = handlers.recv();
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;
    use std::os::unix::fs::symlink;

    use super::*;

    fn begin(path: &Path, overwrite: bool) -> NewFile {
        let new = NewFile::create(path, overwrite).unwrap();
        new.file().write_all(b"new").unwrap();
        new
    }

    #[test]
    fn existing_file_is_replaced_only_with_the_flag_and_only_by_a_finished_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = &dir.path().join("file");
        let contents = || (fs::read_to_string(path).unwrap(), fs::read_dir(&dir).unwrap().count());

        let overtaken = begin(path, false);
        fs::write(path, "old").unwrap();
        assert!(matches!(overtaken.finish(), Err(NewFileError::Exists(_))));
        assert!(matches!(NewFile::create(path, false), Err(NewFileError::Exists(_))));
        drop(begin(path, true));
        assert_eq!(contents(), ("old".into(), 1));

        begin(path, true).finish().unwrap();
        assert_eq!(contents(), ("new".into(), 1));
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, PRIVATE_MODE);
    }

    #[test]
    fn only_a_regular_file_can_be_the_destination() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "old").unwrap();
        fs::create_dir(dir.path().join("dir")).unwrap();
        symlink("file", dir.path().join("link")).unwrap();
        symlink("absent", dir.path().join("dangling")).unwrap();
        for name in ["dir", "link", "dangling", "absent/", "absent/.", "..", "/dev/null"] {
            for overwrite in [false, true] {
                let result = NewFile::create(&dir.path().join(name), overwrite);
                assert!(matches!(result, Err(NewFileError::NotRegular(_))), "{name}: {result:?}");
            }
        }
    }
}
