//! Exclusive `flock` locks that keep two processes out of the same directory.
//!
//! Writes submitted to io_uring can outlive the process and its locks. They are harmless, because each run of
//! the server writes to a new WAL segment (see `storage::wal::open`).

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// The reason why a lock could not be acquired.
pub enum LockError {
    /// Another process holds the lock. Its process ID is given if it could be determined.
    Held(Option<u32>),
    /// The file system does not support locks, or the call failed.
    Io(io::Error),
}

/// Locks `file` exclusively, retrying for up to `wait`. The lock is released when `file` is closed.
pub fn acquire(file: &File, wait: Duration) -> Result<(), LockError> {
    let deadline = Instant::now() + wait;
    loop {
        match flock(file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(()),
            Err(Errno::INTR) => {}
            Err(Errno::WOULDBLOCK) if Instant::now() < deadline => sleep(RETRY_INTERVAL),
            Err(Errno::WOULDBLOCK) => return Err(LockError::Held(holder(file))),
            Err(error) => return Err(LockError::Io(error.into())),
        }
    }
}

/// Returns the ID of the process that holds a lock on `file`, according to `/proc/locks`. Inside a container,
/// the holder may not be visible.
fn holder(file: &File) -> Option<u32> {
    let inode = file.metadata().ok()?.ino();
    let locks = fs::read_to_string("/proc/locks").ok()?;
    holder_in(&locks, inode)
}

/// Finds the holder of the lock on `inode` in the contents of `/proc/locks`.
///
/// A line looks like `1: FLOCK  ADVISORY  WRITE 4711 fe:00:131 0 EOF`. The device number is not compared,
/// because some file systems report a different one there than in `stat`.
fn holder_in(locks: &str, inode: u64) -> Option<u32> {
    locks.lines().find_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [_, "FLOCK", _, _, pid, file, ..] = words[..] else { return None };
        let same_inode = file.rsplit(':').next()?.parse() == Ok(inode);
        pid.parse().ok().filter(|pid| same_inode && *pid != 0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_holder_is_found_by_inode() {
        let locks = "1: POSIX  ADVISORY  WRITE 3548 fe:00:131 0 EOF\n\
                     2: FLOCK  ADVISORY  WRITE 4711 fe:00:131 0 EOF\n\
                     2: -> FLOCK  ADVISORY  WRITE 4712 fe:00:131 0 EOF\n\
                     3: FLOCK  ADVISORY  READ -1 fe:00:7 0 EOF\n";
        for (inode, pid) in [(131, Some(4711)), (7, None), (8, None)] {
            assert_eq!(holder_in(locks, inode), pid);
        }
    }

    #[test]
    fn acquire_fails_while_the_lock_is_held_and_succeeds_after_its_release() {
        let path = tempfile::NamedTempFile::new().unwrap();
        let [one, two] = [(); 2].map(|()| File::open(path.path()).unwrap());
        assert!(acquire(&one, Duration::ZERO).is_ok());
        match acquire(&two, Duration::from_millis(60)) {
            Err(LockError::Held(pid)) => assert!(pid.is_none_or(|pid| pid == std::process::id())),
            _ => panic!("the second lock should have failed because the first is held"),
        }
        let release = std::thread::spawn(move || {
            sleep(Duration::from_millis(60));
            drop(one);
        });
        assert!(acquire(&two, Duration::from_secs(600)).is_ok());
        release.join().unwrap();
    }
}
