//! Frees the space of deleted files gradually, on a background thread.
//!
//! On a file system mounted with `discard`, as on most cloud images, the kernel tells the device about every
//! freed block. Discarding a 64 MiB file keeps the device busy for about 30 ms, during which WAL writes, and
//! therefore clients, have to wait. Truncating the file by 1 MiB at a time, with pauses, avoids that stall.
//! RocksDB's `bytes_max_delete_chunk` option does the same.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc::{Sender, channel};
use std::thread;

use super::IoLimiter;

/// The number of bytes freed by each truncation.
const TRUNCATE_STEP_BYTES: u64 = 1 << 20;

/// A handle to the thread that frees the space of files that have already been unlinked.
#[derive(Clone, Debug)]
pub(super) struct FileDeleter(Sender<File>);

impl FileDeleter {
    /// Starts the thread. It exits once all handles are dropped and all queued files are freed.
    pub(super) fn start(limiter: IoLimiter) -> FileDeleter {
        let (sender, files) = channel::<File>();
        let run = move || {
            for file in files {
                let mut pace = limiter.begin_job();
                truncate_gradually(&file, || pace(TRUNCATE_STEP_BYTES));
            }
        };
        // If the thread cannot be started, files are simply closed and the kernel frees each one all at once.
        let _ = thread::Builder::new().name("removal".into()).spawn(run);
        FileDeleter(sender)
    }

    /// Queues an unlinked file to be truncated and closed. `file` must be the only open handle to it.
    pub(super) fn enqueue(&self, file: File) {
        let _ = self.0.send(file);
    }
}

/// Truncates `file` in steps and calls `pause` after each. After an error it stops, and closing the file
/// frees the remainder.
///
/// A file that still has a name is left alone. It belongs to a copy that was made with hard links, or was only the target
/// of the deleted name.
fn truncate_gradually(file: &File, mut pause: impl FnMut()) {
    let mut len = file.metadata().ok().filter(|found| found.nlink() == 0).map_or(0, |found| found.len());
    while len > TRUNCATE_STEP_BYTES {
        len = (len - 1) / TRUNCATE_STEP_BYTES * TRUNCATE_STEP_BYTES;
        // The sync commits the file system's transaction. Without it, the file system would batch the
        // truncations and discard all their blocks at once.
        if file.set_len(len).and_then(|()| file.sync_all()).is_err() {
            return;
        }
        pause();
    }
}

#[cfg(all(test, not(miri)))]
mod tests {
    use rustix::fs::{MemfdFlags, memfd_create};

    use super::*;

    #[test]
    fn deleted_file_is_truncated_gradually() {
        let file = File::from(memfd_create("deleted", MemfdFlags::CLOEXEC).unwrap());
        file.set_len((4 << 20) + 1).unwrap();
        let mut lens_at_pauses = Vec::new();
        truncate_gradually(&file, || lens_at_pauses.push(file.metadata().unwrap().len()));
        assert_eq!(lens_at_pauses, [4 << 20, 3 << 20, 2 << 20, 1 << 20]);
    }

    #[test]
    fn file_that_has_another_name_keeps_its_contents() {
        let dir = tempfile::tempdir().unwrap();
        let [deleted, kept] = ["deleted", "kept"].map(|name| dir.path().join(name));
        File::create_new(&kept).unwrap().set_len(3 << 20).unwrap();
        for link in [std::fs::hard_link, std::os::unix::fs::symlink] {
            link(&kept, &deleted).unwrap();
            let file = File::options().write(true).open(&deleted).unwrap();
            std::fs::remove_file(&deleted).unwrap();
            truncate_gradually(&file, || {});
            assert_eq!(kept.metadata().unwrap().len(), 3 << 20);
        }
    }
}
