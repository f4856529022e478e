//! Summarizes the snapshot files that the commands read and write.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use ::backup::Rebuilt;
use recovery::snapshot_file::read::Error;
use recovery::source::SourceSummary;
use storage::disk::DiskError;

/// Makes the checks of a restore on the snapshot in `file`, which is open at `path`, and summarizes it. A list of lost
/// data that an export has left beside it counts as a loss.
pub(crate) fn of_file(file: &File, path: &Path) -> Result<SourceSummary, Error> {
    let mut summary = of_snapshot(file)?;
    let list = path.with_added_extension("lost");
    if list.exists() {
        summary.add_listed_loss(list.display());
    }
    Ok(summary)
}

/// Summarizes the snapshot in `file`, which `rebuilt` describes.
pub(crate) fn of_rebuilt(file: &File, rebuilt: &Rebuilt) -> Result<SourceSummary, Error> {
    let mut summary = of_snapshot(file)?;
    summary.cluster = rebuilt.cluster.or(summary.cluster);
    if rebuilt.may_lack_writes || rebuilt.is_outdated || rebuilt.may_have_older_users {
        summary.losses.extend(rebuilt.warnings.iter().chain(&rebuilt.member_warnings).cloned());
    }
    Ok(summary)
}

fn of_snapshot(file: &File) -> Result<SourceSummary, Error> {
    let len = file.metadata().map_err(read_error)?.len();
    SourceSummary::of_snapshot(&|buffer, offset| file.read_exact_at(buffer, offset), len)
}

/// Describes a failed read of a snapshot file.
pub(crate) fn read_error(error: io::Error) -> Error {
    Error::Disk(DiskError::new("read the snapshot", &error))
}
