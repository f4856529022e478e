//! Measures the disk space of the files of a running process.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Returns the disk space of `path` and everything below it. Files may be deleted meanwhile.
pub(crate) fn allocated_bytes(path: &Path) -> u64 {
    let below =
        fs::read_dir(path).into_iter().flatten().flatten().map(|entry| allocated_bytes(&entry.path()));
    path.metadata().map_or(0, |metadata| 512 * metadata.blocks()) + below.sum::<u64>()
}
