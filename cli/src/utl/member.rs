//! Code shared by the tools that read a stopped member: their arguments, opening the data directory, and
//! printing progress.

use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use datadir::{DataDir, DataDirError, LOCK_WAIT};
use engine::progress::StageProgress;
use engine::replica;
use storage::disk::file::FileDisk;
use storage::shell;

use crate::output::note;

/// The minimum time between two progress messages of one stage.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(crate) struct DirArgs {
    /// Data directory of the stopped member
    pub(crate) data_dir: PathBuf,

    /// WAL directory, if the server was started with --wal-dir
    #[arg(long, value_name = "DIR")]
    pub(crate) wal_dir: Option<PathBuf>,
}

impl fmt::Display for DirArgs {
    /// Formats the arguments for a suggested command.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(wal_dir) = &self.wal_dir {
            write!(f, "--wal-dir {} ", shell::path(wal_dir))?;
        }
        f.write_str(&shell::path(&self.data_dir))
    }
}

/// A member whose files are open for reading.
pub(crate) struct StoppedMember {
    /// The locked data directory. No server can start on it until this value is dropped.
    pub dir: DataDir,
    pub disk: FileDisk,
    pub config: replica::Config,
    pub nonce: u64,
    /// The problem with the identity file, if there is one. It keeps the server from starting, but loses no
    /// data.
    pub lost_identity: Option<DataDirError>,
}

impl StoppedMember {
    /// Opens the member even if its WAL directory is empty. The tools then report the WAL as lost, and can
    /// still check and export the checkpoint.
    pub(crate) fn open(dirs: &DirArgs) -> Result<StoppedMember, DataDirError> {
        let (dir, lost_identity) =
            DataDir::open_for_reading(&dirs.data_dir, dirs.wal_dir.as_deref(), LOCK_WAIT)?;
        let nonce = u64::from_le_bytes(server::lifecycle::random());
        let config = dir.identity().offline_config(nonce);
        let disk = FileDisk::read_only(dir.path(), dir.wal_dir());
        Ok(StoppedMember { disk, dir, config, nonce, lost_identity })
    }
}

/// Returns a callback that prints each stage to standard error when it begins, and then its percentage at
/// intervals.
pub(crate) fn progress_printer() -> impl FnMut(StageProgress) {
    let (mut last_stage, mut printed_at) = ("", Instant::now());
    move |StageProgress { stage, done, total }| {
        if stage != last_stage {
            note(format_args!("{stage}..."));
        } else if total > 0 && printed_at.elapsed() >= PROGRESS_INTERVAL {
            note(format_args!("{stage}: {}%", u128::from(done) * 100 / u128::from(total)));
        } else {
            return;
        }
        last_stage = stage;
        printed_at = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use datadir::Identity;

    use super::*;
    use engine::types::MemberId;

    #[test]
    fn member_opens_after_its_wal_volume_was_replaced() {
        let parent = tempfile::tempdir().unwrap();
        let (data_dir, wal) = (parent.path().join("data"), parent.path().join("wal"));
        let identity = Identity { cluster_id: 1, member_id: MemberId(2), initial_members: Vec::new() };
        DataDir::create(&data_dir, Some(&wal), identity).unwrap().commit(None).unwrap();
        let dirs = DirArgs { data_dir, wal_dir: Some(wal.clone()) };
        fs::remove_dir_all(&wal).unwrap();
        assert!(matches!(StoppedMember::open(&dirs), Err(DataDirError::WalMissing(..))));
        fs::create_dir(&wal).unwrap();
        assert!(StoppedMember::open(&dirs).is_ok());
    }
}
