//! Opens the replica at startup or after a Raft snapshot, even when the disk is full. With
//! `--force-new-cluster`, it first removes all other members from the stored membership.
//!
//! Opening can need disk space, for example to install a Raft snapshot. If there is none, startup first
//! deletes the *reserve file*, which the data directory keeps for this purpose. If that is not enough, it
//! waits until an operator frees space, instead of exiting.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use datadir::DataDir;
use engine::replica;
use engine::replica::force_new_cluster::force_new_cluster;
use engine::replica::open::{self, OpenedReplica};
use engine::snapshot::BuildError;
use storage::disk::DiskError;
use storage::pager::mapping;

use super::error::RunError;
use super::install_progress::{InstallProgressDisk, PROGRESS_INTERVAL};
use crate::damage;
use crate::disk_io::BlockingIo;
use crate::process::reexec::was_reexeced;
use crate::runtime::random;
use crate::telemetry::logging::Logger;
use crate::telemetry::rate_limit::LogRateLimiter;

/// Delay between two attempts to open the replica on a full disk.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The reason why one attempt to open the replica failed.
enum AttemptError {
    /// The attempt can be repeated once there is free space.
    DiskFull(open::Error),
    Fatal(RunError),
}

/// The inputs for opening the replica.
pub(super) struct ReplicaOpener<'a> {
    pub settings: replica::Config,
    pub dir: &'a DataDir,
    /// The value of `--data-dir`, for messages.
    pub data_dir: &'a Path,
    pub blocking_io: &'a BlockingIo,
    /// Whether the index and the history may be memory-mapped.
    pub use_mmap: bool,
    pub log: &'a Logger,
}

impl ReplicaOpener<'_> {
    /// Opens the replica, retrying for as long as the disk is full. With `force_new_cluster`, all other
    /// members are removed first. `on_space` is told whether the disk is full, before each attempt and each wait.
    pub(super) fn run(
        &self,
        mut force_new_cluster: bool,
        on_space: impl Fn(bool),
    ) -> Result<OpenedReplica, RunError> {
        if force_new_cluster && was_reexeced() {
            // The process has re-executed itself with the same arguments. The flag took effect before that.
            // Applying it again would remove the members that have been added since.
            self.log.warn(
                "ignoring --force-new-cluster, which was already applied when this process started",
                &[],
            );
            force_new_cluster = false;
        }
        let (mut warnings, mut has_waited) = (LogRateLimiter::default(), false);
        loop {
            on_space(has_waited && !self.dir.has_space_for_snapshot());
            let error = match self.attempt(&mut force_new_cluster, has_waited) {
                Ok(opened) => return Ok(opened),
                Err(AttemptError::Fatal(error)) => return Err(error),
                Err(AttemptError::DiskFull(error)) => error,
            };
            if release_reserve(self.dir, self.log)? {
                continue;
            }
            if warnings.check(Instant::now(), ()).is_some() {
                self.log.warn("waiting for free disk space to start", &[("reason", &error.to_string())]);
            }
            has_waited = true;
            on_space(true);
            std::thread::sleep(DISK_FULL_RETRY_INTERVAL);
        }
    }

    /// Makes one attempt. `force_new_cluster` is cleared as soon as that step has succeeded.
    fn attempt(&self, force_new_cluster: &mut bool, has_waited: bool) -> Result<OpenedReplica, AttemptError> {
        if *force_new_cluster {
            self.remove_other_members()?;
            *force_new_cluster = false;
        }
        if has_waited && !self.dir.has_space_for_snapshot() {
            // Do not read the whole pending snapshot again when it clearly still does not fit.
            return Err(AttemptError::DiskFull(open::Error::Snapshot(BuildError::DiskFull)));
        }
        self.open_replica()
    }

    /// Implements `--force-new-cluster`.
    fn remove_other_members(&self) -> Result<(), AttemptError> {
        let mut disk = self.blocking_io.disk();
        let nonce = u64::from_le_bytes(random());
        let removed = match force_new_cluster(self.settings.clone(), &mut *disk, nonce, Instant::now()) {
            Ok(removed) => removed,
            Err(replica::force_new_cluster::Error::Open(error)) if error.is_full() => {
                return Err(AttemptError::DiskFull(error));
            }
            Err(error) => return Err(AttemptError::Fatal(RunError::ForceNewCluster(error.into()))),
        };
        for id in removed {
            self.log
                .warn("--force-new-cluster removed a member", &[("removed-member-id", &format!("{id:x}"))]);
        }
        Ok(())
    }

    fn open_replica(&self) -> Result<OpenedReplica, AttemptError> {
        let mut files = self.blocking_io.disk();
        let mut disk = InstallProgressDisk::new(&mut *files, PROGRESS_INTERVAL, |bytes| {
            self.log.info(
                "still installing the Raft snapshot",
                &[
                    ("read-bytes", &bytes.read),
                    ("total-bytes", &bytes.total),
                    ("written-bytes", &bytes.written),
                ],
            );
        });
        let open_index = || File::open(self.dir.index_file());
        let mapping = self.use_mmap.then_some(&open_index as &dyn Fn() -> io::Result<File>);
        let nonce = u64::from_le_bytes(random());
        let mut settings = self.settings.clone();
        if !self.use_mmap {
            settings.history.mapped_bytes = 0;
        }
        open::open_or_repair(settings, &mut disk, mapping, nonce, Instant::now()).map_err(|error| {
            if error.is_full() {
                AttemptError::DiskFull(error)
            } else if error == open::Error::Refounded {
                AttemptError::Fatal(RunError::Refounded(self.dir.path().to_owned()))
            } else if error == open::Error::Diverged {
                let advice = damage::divergence_advice(self.data_dir, self.dir.separate_wal_dir());
                AttemptError::Fatal(RunError::Damaged { error, advice })
            } else if error.is_data_loss() {
                let advice = damage::advice(self.data_dir, self.dir.separate_wal_dir());
                AttemptError::Fatal(RunError::Damaged { error, advice })
            } else {
                AttemptError::Fatal(RunError::OpenReplica(error))
            }
        })
    }
}

/// Returns whether the file system makes ordinary writes visible in memory mappings, which the index needs in
/// order to be mapped.
///
/// Call this before any other probe of the disk. On a full disk it deletes the reserve file, and the later
/// probes can then use that space.
pub(super) fn supports_mmap(dir: &DataDir, log: &Logger) -> Result<bool, RunError> {
    let probe = || {
        tempfile::tempfile_in(dir.path())
            .and_then(|file| mapping::is_coherent(&file))
            .map_err(|error| DiskError::new(format!("a temporary file in {}", dir.path().display()), &error))
    };
    let outcome = match probe() {
        Err(error) if error.is_full() && release_reserve(dir, log)? => probe(),
        outcome => outcome,
    };
    match outcome {
        // The index also works without a mapping.
        Err(error) if error.is_full() => Ok(false),
        outcome => Ok(outcome?),
    }
}

/// Deletes the reserve file, so that the server can start on a full disk and clients can delete data. Returns
/// `false` if the file is already gone.
fn release_reserve(dir: &DataDir, log: &Logger) -> Result<bool, RunError> {
    let was_present = dir.release_reserve().map_err(RunError::data_dir)?;
    if was_present {
        log.warn(
            "disk is full; deleted the reserve file so that the server can start. Free space on the disk, or \
             enlarge it",
            &[],
        );
    }
    Ok(was_present)
}
