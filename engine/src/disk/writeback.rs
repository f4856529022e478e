//! Cached writes leave for the disk while they are made, not all at once with the sync that follows.
//!
//! A sync of hundreds of megabytes fills the disk's queue, and every write of the log waits behind it: clients see tens of
//! milliseconds. So a file starts on its way whatever gathers in it, and waits for the part before. Nothing here makes
//! anything durable. The idea is RocksDB's `bytes_per_sync`.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{Advice, fadvise};

/// So many bytes gather before they are sent on their way; at most twice as many wait in the disk's queue.
const GATHERED_MAX: u64 = 256 << 10;

/// A shorter write counts as this long: each is a request of its own, and takes the disk about as much time.
const WRITE_LEN_MIN: usize = 32 << 10;

/// An open file.
#[derive(Debug)]
pub(super) struct Paced {
    pub file: File,
    /// Bytes written since the last start.
    gathered: AtomicU64,
}

impl Paced {
    pub fn new(file: File) -> Paced {
        Paced { file, gathered: AtomicU64::new(0) }
    }

    /// `len` more bytes were written into the page cache. Waits for those that are on their way if there are many.
    pub fn on_written(&self, len: usize) -> io::Result<()> {
        let len = len.max(WRITE_LEN_MIN) as u64;
        let gathered = self.gathered.fetch_add(len, Ordering::Relaxed) + len;
        if gathered < GATHERED_MAX {
            return Ok(());
        }
        self.gathered.store(0, Ordering::Relaxed);
        let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
        // SAFETY: it takes a descriptor, which is open as long as `self.file`, and no memory.
        if unsafe { libc::sync_file_range(self.file.as_raw_fd(), 0, 0, flags) } == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            // Some file systems and sandboxes do not know it; then the sync does all.
            Some(libc::ENOSYS | libc::EPERM | libc::EINVAL | libc::ESPIPE | libc::EOPNOTSUPP) => Ok(()),
            // Bytes of *earlier* writes are lost, and no sync will say so again. Never mistaken for a disk that is full, after
            // which this write alone would be repeated.
            _ => Err(io::Error::other(format!("earlier writes did not reach the disk: {error}"))),
        }
    }

    /// Frees the pages before `offset` that have reached the disk. The next write takes the same ones again: it pushes nothing
    /// else out of the cache, and no hypervisor has to find memory for it.
    pub fn drop_before(&self, offset: u64) {
        if let Some(len) = NonZeroU64::new(offset) {
            // Only advice. A write that it starts and that fails is reported by the sync.
            let _ = fadvise(&self.file, 0, Some(len), Advice::DontNeed);
        }
    }
}
