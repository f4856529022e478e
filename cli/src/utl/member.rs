//! What the tools that read a stopped member have in common: their arguments, opening the data directory, and
//! printing progress.

use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use engine::disk::file::FileDisk;
use engine::offline::StageProgress;
use engine::replica;
use server::datadir::{DataDir, DataDirError, LOCK_WAIT};

/// The minimum time between two progress messages of one stage.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(crate) struct DirArgs {
    /// Data directory of the stopped member
    pub(super) data_dir: PathBuf,

    /// WAL directory, if the server was started with --wal-dir
    #[arg(long, value_name = "DIR")]
    pub(super) wal_dir: Option<PathBuf>,
}

impl fmt::Display for DirArgs {
    /// Formats the arguments for a suggested command.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(wal_dir) = &self.wal_dir {
            write!(f, "--wal-dir {} ", wal_dir.display())?;
        }
        write!(f, "{}", self.data_dir.display())
    }
}

/// A member whose files are open for reading.
pub(super) struct StoppedMember {
    /// The locked data directory. No server can start on it until this value is dropped.
    pub dir: DataDir,
    pub disk: FileDisk,
    pub config: replica::Config,
    pub nonce: u64,
}

impl StoppedMember {
    pub fn open(dirs: &DirArgs) -> Result<StoppedMember, DataDirError> {
        let dir = DataDir::open(&dirs.data_dir, dirs.wal_dir.as_deref(), LOCK_WAIT)?;
        let nonce = u64::from_le_bytes(server::lifecycle::random());
        let mut config = replica::Config::new(dir.identity().cluster_id, dir.identity().member_id, nonce);
        config.initial_members = dir.identity().initial_members.clone();
        config.has_served = true;
        Ok(StoppedMember { disk: FileDisk::read_only(dir.path(), dir.wal_dir()), dir, config, nonce })
    }
}

/// Returns a callback that prints each stage to standard error when it begins, and then its percentage at
/// intervals.
pub(super) fn progress_printer() -> impl FnMut(StageProgress) {
    let (mut last_stage, mut printed_at) = ("", Instant::now());
    move |StageProgress { stage, done, total }| {
        if stage != last_stage {
            eprintln!("{stage}...");
        } else if total > 0 && printed_at.elapsed() >= PROGRESS_INTERVAL {
            eprintln!("{stage}: {}%", u128::from(done) * 100 / u128::from(total));
        } else {
            return;
        }
        (last_stage, printed_at) = (stage, Instant::now());
    }
}
