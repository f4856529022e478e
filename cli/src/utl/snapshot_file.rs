//! The snapshot file of a restore, which shows how much of it has been read and is hashed in the meantime.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use recovery::snapshot_file::read;

use super::hash_check::HashCheck;
use crate::output::Progress;

/// A snapshot file that is being restored.
pub(super) struct SnapshotFile<'a> {
    file: &'a File,
    /// The length of the file in bytes.
    pub len: u64,
    hash: RefCell<HashCheck>,
    pass: RefCell<Option<Pass>>,
}

/// One pass of a step over the file. The check of a store with millions of keys needs several.
struct Pass {
    label: &'static str,
    /// The number of the pass within its step, from 1.
    number: u64,
    read_bytes: u64,
    progress: Progress,
}

impl<'a> SnapshotFile<'a> {
    /// Starts to verify the hash of `file`, which has `len` bytes, unless `skip_hash_check` is set.
    pub(super) fn new(file: &'a File, len: u64, skip_hash_check: bool) -> Result<Self, read::Error> {
        let hash = if skip_hash_check { HashCheck::SKIPPED } else { HashCheck::start(file, len)? };
        Ok(SnapshotFile { file, len, hash: RefCell::new(hash), pass: RefCell::new(None) })
    }

    /// Fills `buffer` with the bytes at `offset`. Fails once the hash is known to be wrong.
    pub(super) fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if self.hash.borrow_mut().has_failed() {
            return Err(io::Error::other("the hash of the snapshot is wrong"));
        }
        if let Some(pass) = &mut *self.pass.borrow_mut() {
            pass.on_read(buffer.len() as u64, self.len);
        }
        self.file.read_exact_at(buffer, offset)
    }

    /// Runs `step`, and shows its reads as the progress of `label`.
    pub(super) fn with_progress<T>(&self, label: &'static str, step: impl FnOnce() -> T) -> T {
        self.pass.replace(Some(Pass { label, number: 1, read_bytes: 0, progress: Progress::new(label) }));
        let result = step();
        self.pass.replace(None);
        result
    }

    /// Waits until the hash has been verified.
    pub(super) fn wait_for_hash(&self) -> Result<(), read::Error> {
        let mut progress = Progress::new("Verifying the hash");
        self.hash.borrow_mut().wait(|hashed_bytes| progress.update(hashed_bytes, self.len))
    }
}

impl Pass {
    /// Counts a read of `len` bytes from a file of `file_len` bytes.
    fn on_read(&mut self, len: u64, file_len: u64) {
        self.read_bytes += len;
        // One pass reads a few pages twice, so only a clear excess shows that another has begun.
        if self.read_bytes > file_len + file_len / 10 {
            self.number += 1;
            self.read_bytes -= file_len;
            self.progress.set_label(format!("{}, pass {}", self.label, self.number));
        }
        self.progress.update(self.read_bytes.min(file_len), file_len);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn reads_fail_once_the_hash_is_known_to_be_wrong() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[7; 8192 + 32]).unwrap();
        for skip_hash_check in [true, false] {
            let snapshot = SnapshotFile::new(&file, 8192 + 32, skip_hash_check).unwrap();
            assert_eq!(snapshot.wait_for_hash().is_ok(), skip_hash_check);
            assert_eq!(snapshot.read_at(&mut [0; 8], 0).is_ok(), skip_hash_check);
        }
    }

    #[test]
    fn progress_begins_again_with_each_pass_over_the_file() {
        let mut pass =
            Pass { label: "Checking", number: 1, read_bytes: 0, progress: Progress::new("Checking") };
        for (len, expected) in [(1000, (1, 1000)), (50, (1, 1050)), (250, (2, 300)), (1000, (3, 300))] {
            pass.on_read(len, 1000);
            assert_eq!((pass.number, pass.read_bytes), expected);
        }
    }
}
