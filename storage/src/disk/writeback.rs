//! Incremental writeback of cached writes, so that the final sync has little left to do.
//!
//! Syncing hundreds of megabytes at once fills the device's queue. WAL writes wait behind that data, and
//! clients see latencies of tens of milliseconds. [`WritebackFile`] therefore starts writeback whenever a
//! small amount of dirty data has accumulated, after waiting for the previous writeback to finish. This does
//! not make any data durable; a sync is still required. RocksDB's `bytes_per_sync` option does the same.
#![expect(unsafe_code, reason = "sync_file_range has no safe wrapper")]

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{Advice, fadvise};

/// Writeback starts when this many bytes have been written. At most twice as many are queued at the device.
const DIRTY_BYTES_MAX: u64 = 256 << 10;

/// Shorter writes are counted as this many bytes, because each becomes a separate request that takes the
/// device about as long.
const WRITE_COST_BYTES_MIN: usize = 32 << 10;

/// An open file that starts writeback of its dirty pages incrementally.
#[derive(Debug)]
pub(super) struct WritebackFile {
    pub file: File,
    /// The number of bytes written since writeback was last started.
    dirty_bytes: AtomicU64,
}

impl WritebackFile {
    pub(super) fn new(file: File) -> WritebackFile {
        WritebackFile { file, dirty_bytes: AtomicU64::new(0) }
    }

    /// Records that `len` bytes were written to the page cache. If enough have accumulated, waits for the
    /// previous writeback and starts the next.
    pub(super) fn on_written(&self, len: usize) -> io::Result<()> {
        let len = len.max(WRITE_COST_BYTES_MIN) as u64;
        let dirty_bytes = self.dirty_bytes.fetch_add(len, Ordering::Relaxed) + len;
        if dirty_bytes < DIRTY_BYTES_MAX {
            return Ok(());
        }
        self.dirty_bytes.store(0, Ordering::Relaxed);
        let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
        // SAFETY: The call accesses no memory of this process, and `self.file` keeps the descriptor open.
        if unsafe { libc::sync_file_range(self.file.as_raw_fd(), 0, 0, flags) } == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            // Some file systems and sandboxes do not support the call. The final sync then writes everything.
            Some(libc::ENOSYS | libc::EPERM | libc::EINVAL | libc::ESPIPE | libc::EOPNOTSUPP) => Ok(()),
            // Data from *earlier* writes has been lost, and no later sync will report that again. The error
            // kind is replaced so that the caller cannot mistake it for a full disk and retry only the latest
            // write.
            _ => Err(io::Error::other(format!("writeback of earlier writes failed: {error}"))),
        }
    }

    /// Drops the clean pages before `offset` from the page cache.
    ///
    /// The next write can then reuse the same memory. It does not evict other data from the cache, and in a
    /// virtual machine the hypervisor does not have to supply new memory.
    pub(super) fn drop_before(&self, offset: u64) {
        if let Some(len) = NonZeroU64::new(offset) {
            // The call is only advice. If it starts a writeback that fails, the sync reports the error.
            let _ = fadvise(&self.file, 0, Some(len), Advice::DontNeed);
        }
    }
}
