//! `kontiki utl rollback` and `kontiki utl delete-etcd-files`, which follow an import of etcd's data.

use server::datadir::import::{self, ImportError};
use server::datadir::{DataDir, LOCK_WAIT};

use super::member::DirArgs;

/// Gives the directory back to etcd, and returns the report to print.
pub(super) fn roll_back(dirs: &DirArgs) -> Result<String, ImportError> {
    import::roll_back(&dirs.data_dir, dirs.wal_dir.as_deref(), LOCK_WAIT)?;
    Ok(format!("Deleted Kontiki's files in {}. etcd can start on it again.\n", dirs.data_dir.display()))
}

/// Deletes etcd's files, and returns the report to print.
pub(super) fn delete_etcd_files(dirs: &DirArgs) -> Result<String, ImportError> {
    DataDir::open(&dirs.data_dir, dirs.wal_dir.as_deref(), LOCK_WAIT)?.delete_etcd_files()?;
    Ok(format!("Deleted etcd's files in {}.\n", dirs.data_dir.display()))
}
