//! Creation of a data directory for a snapshot restore.
//!
//! The directory is created as on a first start. However, an interrupted first start is simply repeated,
//! whereas an interrupted restore must not turn into an empty cluster. The file `restoring` therefore is
//! created before any data and removed last, and the server does not start on an uncommitted directory
//! that contains it.

use std::path::Path;

use storage::deletion::{self, Evidence};

use super::{
    DataDir, DataDirError, Identity, RESTORING, create_or_open, guard, make_dir_for, member_dir, sync_dir,
};

impl DataDir {
    /// Creates a data directory for a restore. No server starts on it until [`DataDir::end_restoring`] is
    /// called. The caller must have checked that `data_dir` is empty or does not exist.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`DataDir::create`].
    pub fn begin_restoring(
        data_dir: &Path,
        wal_dir: Option<&Path>,
        identity: Identity,
    ) -> Result<DataDir, DataDirError> {
        let path = &member_dir(data_dir);
        make_dir_for(data_dir, path)?;
        guard::install(path)?;
        let marker = path.join(RESTORING);
        create_or_open(path, RESTORING).map_err(|error| DataDirError::Io(marker, "create", error))?;
        sync_dir(path)?;
        DataDir::create(data_dir, wal_dir, identity)
    }

    /// Marks the restore as complete. All restored files must already be durable.
    ///
    /// # Errors
    ///
    /// Returns [`DataDirError::Io`] if a file operation fails.
    pub fn end_restoring(mut self) -> Result<(), DataDirError> {
        self.commit(None)?;
        let marker = self.path.join(RESTORING);
        deletion::remove_file(&marker, Evidence::NoUserData)
            .map_err(|error| DataDirError::Io(marker, "remove", error))?;
        sync_dir(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DirState, inspect};
    use engine::types::MemberId;

    #[test]
    fn incomplete_restore_is_not_treated_as_a_new_member() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("data");
        let identity = Identity { cluster_id: 1, member_id: MemberId(2), initial_members: Vec::new() };
        let dir = DataDir::begin_restoring(&path, None, identity.clone()).unwrap();
        let error = inspect(&path, None).unwrap_err().to_string();
        assert!(error.contains("contains an incomplete snapshot restore"), "{error}");
        dir.end_restoring().unwrap();
        assert_eq!(inspect(&path, None).unwrap().state, DirState::Initialized(identity));
        assert!(!member_dir(&path).join(RESTORING).exists());
    }
}
