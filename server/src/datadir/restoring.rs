//! A data directory that a snapshot is restored to.
//!
//! It comes into being as at a first start, but one that ends on the way must not be taken for a fresh member: that would
//! serve an empty cluster in place of what was to come back. So a file says what is going on, before anything else is there
//! and until all is.

use std::fs;
use std::path::Path;

use super::{DataDir, DataDirError, Identity, RESTORING, make_dir, sync_dir};

impl DataDir {
    /// Begins a directory, in an empty place, that no server starts on before [`DataDir::end_restoring`].
    pub fn begin_restoring(
        path: &Path,
        wal_dir: Option<&Path>,
        identity: Identity,
    ) -> Result<DataDir, DataDirError> {
        make_dir(path)?;
        let sign = path.join(RESTORING);
        fs::write(&sign, []).map_err(|error| DataDirError::Io(sign, "create", error))?;
        sync_dir(path)?;
        DataDir::create(path, wal_dir, identity)
    }

    /// All is there, and durable.
    pub fn end_restoring(mut self) -> Result<(), DataDirError> {
        self.commit(None)?;
        let sign = self.path.join(RESTORING);
        fs::remove_file(&sign).map_err(|error| DataDirError::Io(sign, "remove", error))?;
        sync_dir(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::datadir::{Found, inspect};

    #[test]
    fn what_was_restored_by_half_is_no_fresh_member() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("data");
        let identity = Identity { cluster_id: 1, member_id: 2, founders: Vec::new() };
        let dir = DataDir::begin_restoring(&path, None, identity.clone()).unwrap();
        let error = inspect(&path, None).unwrap_err().to_string();
        assert!(error.contains("holds a part of a snapshot"), "{error}");
        dir.end_restoring().unwrap();
        assert_eq!(inspect(&path, None).unwrap().found, Found::Ours(identity));
        assert!(!path.join(RESTORING).exists());
    }
}
