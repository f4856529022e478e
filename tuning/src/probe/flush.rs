//! How long until a write is durable: by `O_DSYNC`, and by a write with `fdatasync` after it?
//!
//! Both are timed in turns on one file that is written beforehand, as log segments are. The best time of each counts: whatever
//! else uses the disk or the processors at a start only adds to some of them, and the choice holds for the life of the process.
//!
//! The writes here block, so what an asynchronous `O_DSYNC` write pays for its detour through a kernel worker
//! is not in the numbers, however busy the host is.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::OFlags;

use super::direct::{AlignedBuf, scratch};

/// A log block of the smallest size.
pub(crate) const BLOCK_BYTES: usize = 4096;

/// The file's size; turns go round in it.
pub(crate) const BLOCKS: u64 = 64;

/// Each way is timed at least so often, however slow the disk.
const SAMPLES_MIN: usize = 5;

/// And never more often.
const SAMPLES_MAX: usize = 1000;

/// Best times of one durable write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlushTimes {
    /// One `O_DSYNC` write.
    pub dsync: Duration,
    /// A write and an `fdatasync`.
    pub fdatasync: Duration,
    /// How often each was timed.
    pub samples: usize,
}

/// Times both in `dir` for about `budget`. Blocks; the file is unlinked at once.
pub fn measure(dir: &Path, budget: Duration) -> io::Result<FlushTimes> {
    let (dsync, plain) = open_both(dir)?;
    let buf = AlignedBuf::new(BLOCK_BYTES, BLOCK_BYTES);
    best_of_turns(budget, |turn| {
        let write = |file: &File| file.write_all_at(buf.as_slice(), turn % BLOCKS * BLOCK_BYTES as u64);
        Ok([timed(|| write(&dsync))?, timed(|| write(&plain).and_then(|()| plain.sync_data()))?])
    })
}

/// A new file in `dir` of so many blocks, written and already unlinked, opened past the page cache with `O_DSYNC` and
/// without.
pub(crate) fn open_both(dir: &Path) -> io::Result<(File, File)> {
    let path = scratch(dir);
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
    let open = |flags: OFlags, create: bool| {
        let flags = (flags | OFlags::DIRECT).bits() as i32;
        OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(create)
            .mode(0o600)
            .custom_flags(flags)
            .open(path)
    };
    let plain = open(OFlags::empty(), true)?;
    Ok((open(OFlags::DSYNC, false)?, plain))
}

fn best_of_turns(
    budget: Duration,
    mut turn: impl FnMut(u64) -> io::Result<[Duration; 2]>,
) -> io::Result<FlushTimes> {
    let mut best = FlushTimes { dsync: Duration::MAX, fdatasync: Duration::MAX, samples: 0 };
    let begun = Instant::now();
    while best.samples < SAMPLES_MIN || (begun.elapsed() < budget && best.samples < SAMPLES_MAX) {
        let [dsync, fdatasync] = turn(best.samples as u64)?;
        best.dsync = best.dsync.min(dsync);
        best.fdatasync = best.fdatasync.min(fdatasync);
        best.samples += 1;
    }
    Ok(best)
}

fn timed(work: impl FnOnce() -> io::Result<()>) -> io::Result<Duration> {
    let begun = Instant::now();
    work().map(|()| begun.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of three members that started together, one or two took the slower way for good.
    #[test]
    fn a_busy_start_does_not_decide() {
        let turns = [[261, 170], [838, 95], [91, 213], [412, 186], [335, 2000]];
        let best = best_of_turns(Duration::ZERO, |turn| Ok(turns[turn as usize].map(Duration::from_micros)))
            .unwrap();
        assert_eq!([best.dsync, best.fdatasync], [91, 95].map(Duration::from_micros));
    }

    #[test]
    fn both_ways_are_timed_and_nothing_is_left() {
        let dir = tempfile::tempdir().unwrap();
        // Where direct IO is not to be had there is nothing to time.
        if let Ok(times) = measure(dir.path(), Duration::from_millis(1)) {
            assert!(times.samples >= SAMPLES_MIN);
            assert!(!times.dsync.is_zero() && !times.fdatasync.is_zero());
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
