//! The file `member/snap`, which keeps etcd from starting on Kontiki's data.
//!
//! etcd does not recognize Kontiki's files, so it would serve an empty cluster beside them. Before it creates
//! any file of its own, and whatever `--wal-dir` is, etcd checks that it can write into the directory
//! `member/snap`. Kontiki puts a regular file there, so etcd logs `failed to create snapshot directory` and
//! exits. The file is inside `member`, so it moves, is copied and is deleted together with the data.

use std::fs;
use std::io::Write;
use std::path::Path;

use super::{DataDirError, GUARD, create_or_open, sync_dir};

/// An explanation for an operator who opens the file. Kontiki never reads it.
const TEXT: &str = "\
This directory holds the data of a Kontiki server, not of etcd.

etcd needs a directory where this file is. If etcd is started here by mistake, it therefore exits
instead of serving an empty cluster. Do not remove this file. To give the data to etcd, run
`kontiki migrate rollback`.
";

/// Durably creates the guard file in the member directory `member`, unless it exists. An empty directory of
/// the same name is replaced.
pub fn install(member: &Path) -> Result<(), DataDirError> {
    let path = member.join(GUARD);
    if path.is_dir() {
        fs::remove_dir(&path).map_err(|error| DataDirError::Io(path.clone(), "remove", error))?;
    }
    if !path.exists() {
        let file = create_or_open(member, GUARD);
        file.and_then(|mut file| file.write_all(TEXT.as_bytes()).and_then(|()| file.sync_all()))
            .map_err(|error| DataDirError::Io(path, "create", error))?;
    }
    // An earlier process may have created the file and stopped before this sync. It may likewise have removed
    // `rollback-open`, which must not come back after this process has voted.
    sync_dir(member)
}
