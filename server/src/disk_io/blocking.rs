//! Blocking access to the files of the data directory, for startup and for the blocking thread pool.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use storage::disk::file::FileDisk;
use storage::disk::record::{Recorder, RecordingDisk};
use storage::disk::{Disk, DiskError, FileName, IoLimiter, Outcome};

/// The longest time for which the WAL holds a member's only copy of a write, however few writes there are.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(3600);

/// The checkpoint interval of a member whose WAL is on another disk than its data. Under light writes, nothing else
/// would sync the data disk for an hour, so neither its latency nor its failure would be noticed. These syncs do not
/// delay the WAL.
const SEPARATE_DISK_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

/// A source of blocking [`Disk`] handles for one data directory. It can be cloned and sent to other threads.
#[derive(Clone)]
pub(crate) struct BlockingIo {
    data_dir: PathBuf,
    disk: FileDisk,
    is_wal_on_data_disk: bool,
    recorder: Option<Recorder>,
    read_delay: Duration,
}

impl BlockingIo {
    /// Opens `data_dir`, whose WAL is in `wal_dir`.
    ///
    /// The other two parameters exist for tests: `recorder` records every operation, and `read_delay` is
    /// added to every read for a cache miss.
    ///
    /// # Errors
    ///
    /// Fails if the directories cannot be opened.
    pub(crate) fn new(
        data_dir: PathBuf,
        wal_dir: PathBuf,
        recorder: Option<Recorder>,
        read_delay: Duration,
    ) -> Result<BlockingIo, DiskError> {
        let disk = FileDisk::with_wal_dir(&data_dir, &wal_dir)?;
        let device = |dir: &Path| dir.metadata().ok().map(|metadata| metadata.dev());
        let is_wal_on_data_disk = device(&data_dir) == device(&wal_dir);
        Ok(BlockingIo { data_dir, disk, is_wal_on_data_disk, recorder, read_delay })
    }

    /// Returns whether the WAL is on the same file system as the index and the history.
    pub(super) fn is_wal_on_data_disk(&self) -> bool {
        self.is_wal_on_data_disk
    }

    /// Returns the time after which even a few writes need a checkpoint.
    pub(crate) fn checkpoint_interval(&self) -> Duration {
        if self.is_wal_on_data_disk { CHECKPOINT_INTERVAL } else { SEPARATE_DISK_CHECKPOINT_INTERVAL }
    }

    /// Returns a handle for use on the current thread.
    pub(crate) fn disk(&self) -> Box<dyn Disk> {
        let disk = self.disk.clone();
        match &self.recorder {
            Some(recorder) => Box::new(RecordingDisk::new(disk, recorder.clone())),
            None => Box::new(disk),
        }
    }

    /// Reads from the device instead of the page cache; see [`FileDisk::read_uncached`].
    pub(super) fn read_uncached(&self, file: FileName, offset: u64, len: usize) -> Outcome {
        self.disk.read_uncached(file, offset, len)
    }

    /// Performs several direct reads in parallel; see [`FileDisk::read_together`].
    pub(super) fn read_together(&self, reads: &[(FileName, u64, usize)]) -> Vec<Option<Bytes>> {
        self.disk.read_together(reads)
    }

    pub(super) fn limiter(&self) -> &IoLimiter {
        self.disk.limiter()
    }

    pub(super) fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Returns the artificial delay of reads, which is zero outside tests.
    pub(super) fn read_delay(&self) -> Duration {
        self.read_delay
    }
}
