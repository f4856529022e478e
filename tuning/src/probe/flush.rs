//! Measures the latency of a durable write in two ways: with `O_DSYNC`, and with a plain write followed by
//! `fdatasync`.
//!
//! [`wal_sync`](crate::profile::wal_sync) uses the results to choose which of the two methods the WAL uses
//! for the whole process run.
//!
//! The two methods alternate on one file that is written beforehand, like a WAL segment. The lowest time of
//! each is reported, because other activity during startup can only make a sample slower and must not affect
//! that choice.
//!
//! The writes are synchronous. The results therefore exclude the cost of handing an asynchronous `O_DSYNC`
//! write to a kernel worker thread, which grows when the host is busy.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use super::direct::{AlignedBuf, scratch_path};

/// The size of each write, which is that of the smallest WAL block.
pub(crate) const BLOCK_BYTES: usize = 4096;

/// The size of the test file, in blocks. Writes wrap around at its end.
pub(crate) const BLOCKS: u64 = 64;

/// The minimum number of samples per method, even if that exceeds the time budget.
const SAMPLES_MIN: usize = 5;

/// The maximum number of samples per method.
const SAMPLES_MAX: usize = 1000;

/// The lowest measured latencies of one durable write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlushTimes {
    /// The latency of an `O_DSYNC` write.
    pub dsync: Duration,
    /// The latency of a plain write followed by `fdatasync`.
    pub fdatasync: Duration,
    /// The number of samples that were taken of each method.
    pub samples: usize,
}

/// Measures both methods in `dir`, and blocks for about `budget`. The temporary file is unlinked as soon as
/// it is open.
///
/// # Errors
///
/// Returns an error if `dir` is not writable or does not support direct I/O, or if a write fails.
pub fn measure(dir: &Path, budget: Duration) -> io::Result<FlushTimes> {
    let (dsync, plain) = open_both(dir)?;
    let buf = AlignedBuf::new(BLOCK_BYTES, BLOCK_BYTES);
    best_of_samples(budget, |sample| {
        let write = |file: &File| file.write_all_at(buf.as_slice(), sample % BLOCKS * BLOCK_BYTES as u64);
        Ok([timed(|| write(&dsync))?, timed(|| write(&plain).and_then(|()| plain.sync_data()))?])
    })
}

/// Creates an unlinked file in `dir` and fills it with [`BLOCKS`] blocks. Returns two direct I/O handles to
/// it: the first with `O_DSYNC`, and the second without.
pub(crate) fn open_both(dir: &Path) -> io::Result<(File, File)> {
    let path = scratch_path(dir);
    let opened = open_named(&path);
    let removed = std::fs::remove_file(&path);
    let (dsync, plain) = opened?;
    removed?;
    let buf = AlignedBuf::new(BLOCK_BYTES, BLOCK_BYTES);
    for block in 0..BLOCKS {
        plain.write_all_at(buf.as_slice(), block * BLOCK_BYTES as u64)?;
    }
    plain.sync_all()?;
    Ok((dsync, plain))
}

fn open_named(path: &Path) -> io::Result<(File, File)> {
    let open = |flags: i32, create: bool| {
        OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(create)
            .mode(0o600)
            .custom_flags(flags | libc::O_DIRECT)
            .open(path)
    };
    let plain = open(0, true)?;
    Ok((open(libc::O_DSYNC, false)?, plain))
}

fn best_of_samples(
    budget: Duration,
    mut sample: impl FnMut(u64) -> io::Result<[Duration; 2]>,
) -> io::Result<FlushTimes> {
    let mut best = FlushTimes { dsync: Duration::MAX, fdatasync: Duration::MAX, samples: 0 };
    let start = Instant::now();
    while best.samples < SAMPLES_MIN || (start.elapsed() < budget && best.samples < SAMPLES_MAX) {
        let [dsync, fdatasync] = sample(best.samples as u64)?;
        best.dsync = best.dsync.min(dsync);
        best.fdatasync = best.fdatasync.min(fdatasync);
        best.samples += 1;
    }
    Ok(best)
}

fn timed(work: impl FnOnce() -> io::Result<()>) -> io::Result<Duration> {
    let start = Instant::now();
    work().map(|()| start.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: when three members started at once, their interference made one or two of them choose
    /// the slower method for the whole run.
    #[test]
    fn slow_samples_do_not_affect_the_result() {
        let samples = [[261, 170], [838, 95], [91, 213], [412, 186], [335, 2000]];
        let best =
            best_of_samples(Duration::ZERO, |sample| Ok(samples[sample as usize].map(Duration::from_micros)))
                .unwrap();
        assert_eq!([best.dsync, best.fdatasync], [91, 95].map(Duration::from_micros));
    }

    /// Regression test: the file was opened with `O_SYNC`, which also makes the modification time durable.
    #[test]
    fn file_is_opened_with_dsync_and_not_with_sync() {
        let dir = tempfile::tempdir().unwrap();
        // Opening fails if the temporary directory does not support direct I/O.
        if let Ok((dsync, _)) = open_both(dir.path()) {
            assert_eq!(rustix::fs::fcntl_getfl(dsync).unwrap().bits() as i32 & libc::O_SYNC, libc::O_DSYNC);
        }
    }

    #[test]
    fn both_methods_are_measured_and_no_file_remains() {
        let dir = tempfile::tempdir().unwrap();
        // The measurement fails if the temporary directory does not support direct I/O.
        if let Ok(times) = measure(dir.path(), Duration::from_millis(1)) {
            assert!(times.samples >= SAMPLES_MIN);
            assert!(!times.dsync.is_zero() && !times.fdatasync.is_zero());
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
