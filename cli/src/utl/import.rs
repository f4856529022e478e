//! `kontiki utl delete-etcd-files`, which follows an import of etcd's data.

use datadir::{DataDir, LOCK_WAIT};
use migration::import::{self, ImportError};

use super::member::{DirArgs, progress_printer};

/// Deletes etcd's files, and returns the report to print.
pub(super) fn delete_etcd_files(dirs: &DirArgs) -> Result<String, ImportError> {
    let dir = DataDir::open(&dirs.data_dir, dirs.wal_dir.as_deref(), LOCK_WAIT)?;
    import::delete_etcd_files(&dir, &mut progress_printer())?;
    Ok(format!("Deleted etcd's files in {}.\n", dirs.data_dir.display()))
}
