//! The marker of a member that founded a new cluster by accident.
//!
//! Such a member learns the truth only when a member of its old cluster connects to it. Without the marker,
//! it would serve its unrelated data again for a moment after every restart.

use std::path::Path;
use std::{fs, io};

use engine::deletion::{self, Evidence};

use super::{DataDir, DataDirError, sync_dir};

const REFOUNDED: &str = "refounded";

/// Returns whether [`DataDir::set_refounded`] has marked the member directory `member`.
pub fn is_refounded(member: &Path) -> bool {
    member.join(REFOUNDED).exists()
}

impl DataDir {
    /// Durably records whether the member has founded a second cluster beside its old one.
    ///
    /// # Errors
    ///
    /// Returns [`DataDirError::Io`] if a file operation fails.
    pub fn set_refounded(&self, is_refounded: bool) -> Result<(), DataDirError> {
        let marker = self.path.join(REFOUNDED);
        let (operation, outcome) = match is_refounded {
            true => ("create", fs::write(&marker, [])),
            false => ("remove", deletion::remove_file(&marker, Evidence::NoUserData)),
        };
        match outcome {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !is_refounded => Ok(()),
            Err(error) => Err(DataDirError::Io(marker, operation, error)),
            Ok(()) => sync_dir(&self.path),
        }
    }
}
