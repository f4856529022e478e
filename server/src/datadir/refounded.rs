//! The marker of a member that founded a new cluster by accident.
//!
//! Such a member learns the truth only when a member of its old cluster connects to it. Without the marker,
//! it would serve its unrelated data again for a moment after every restart.

use std::{fs, io};

use super::{DataDir, DataDirError, sync_dir};

const REFOUNDED: &str = "refounded";

impl DataDir {
    /// Returns whether [`DataDir::set_refounded`] has marked the directory.
    pub fn is_refounded(&self) -> bool {
        self.path.join(REFOUNDED).exists()
    }

    /// Durably records whether the member has founded a second cluster with the IDs of its old one.
    ///
    /// # Errors
    ///
    /// Returns [`DataDirError::Io`] if a file operation fails.
    pub fn set_refounded(&self, is_refounded: bool) -> Result<(), DataDirError> {
        let marker = self.path.join(REFOUNDED);
        let (operation, outcome) = match is_refounded {
            true => ("create", fs::write(&marker, [])),
            false => ("remove", fs::remove_file(&marker)),
        };
        match outcome {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !is_refounded => Ok(()),
            Err(error) => Err(DataDirError::Io(marker, operation, error)),
            Ok(()) => sync_dir(&self.path),
        }
    }
}
