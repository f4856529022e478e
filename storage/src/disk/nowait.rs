//! Non-blocking reads from the kernel's page cache.
//!
//! A record that has been evicted from the server's own cache is usually still in the page cache. Handing
//! such a read to a background thread costs about thirty times as much as the read itself, because it takes
//! two wakeups and a second event-loop iteration. `preadv2` with `RWF_NOWAIT` returns cached data and fails
//! instead of waiting for the disk, so the replica thread can call it directly.
//!
//! When the data is not cached, or the file system does not support `RWF_NOWAIT`, the caller falls back to a
//! blocking read on a background thread.
#![allow(clippy::disallowed_methods, reason = "this I/O backend opens files on behalf of the state machines")]

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};
use rustix::io::{ReadWriteFlags, preadv2};

use super::FileName;

/// Reads files of a data directory if the data is in the page cache, without ever blocking.
///
/// Opening a file can block, so the reader asks its caller to do that. See [`NowaitRead::NotOpen`].
#[derive(Debug)]
pub struct NowaitReader {
    root: PathBuf,
    /// The known files. The value is `None` while a background thread is opening the file.
    files: BTreeMap<FileName, Option<File>>,
    files_max: usize,
}

/// The result of [`NowaitReader::read`].
#[derive(Debug, PartialEq, Eq)]
pub enum NowaitRead {
    /// All requested bytes were in the page cache.
    Hit(Bytes),
    /// The bytes could not be read without blocking, or the file is still being opened.
    Miss,
    /// The file is not open. The caller should call [`open`] with this path on a background thread and pass
    /// the result to [`NowaitReader::add`]. Further reads of the file return [`NowaitRead::Miss`] in the
    /// meantime.
    NotOpen(PathBuf),
}

impl NowaitReader {
    /// Creates a reader for the data directory at `root`.
    ///
    /// `files_max` is the maximum number of open files and must be at least 1. When one more is needed, another
    /// one is closed.
    pub fn new(root: PathBuf, files_max: usize) -> NowaitReader {
        NowaitReader { root, files: BTreeMap::new(), files_max }
    }

    /// Reads `len` bytes of `file` at `offset` if they are in the page cache. Never blocks.
    pub fn read(&mut self, file: FileName, offset: u64, len: usize) -> NowaitRead {
        match self.files.get(&file) {
            Some(Some(opened)) => read(opened, offset, len).map_or(NowaitRead::Miss, NowaitRead::Hit),
            Some(None) => NowaitRead::Miss,
            None => {
                if self.files.len() >= self.files_max {
                    super::evict_neighbour(&mut self.files, file);
                }
                self.files.insert(file, None);
                NowaitRead::NotOpen(self.root.join(file.path()))
            }
        }
    }

    /// Adds a file that was opened in response to [`NowaitRead::NotOpen`].
    ///
    /// If the file has been forgotten in the meantime, it is closed instead, because it may have been deleted
    /// and an open handle would keep its space allocated.
    pub fn add(&mut self, file: FileName, opened: File) {
        if let Some(entry) = self.files.get_mut(&file) {
            *entry = Some(opened);
        }
    }

    /// Closes `file`. Call this when the file is renamed or deleted.
    pub fn forget(&mut self, file: FileName) {
        self.files.remove(&file);
    }

    /// Closes all files.
    pub fn forget_all(&mut self) {
        self.files.clear();
    }
}

/// Opens a file for [`NowaitReader::add`]. This call may block.
///
/// # Errors
///
/// Returns an error if the file cannot be opened for reading.
pub fn open(path: &Path) -> io::Result<File> {
    File::open(path)
}

fn read(file: &File, offset: u64, len: usize) -> Option<Bytes> {
    let mut bytes = BytesMut::zeroed(len);
    let result = preadv2(file, &mut [IoSliceMut::new(&mut bytes)], offset, ReadWriteFlags::NOWAIT);
    // Errors are treated as misses. The blocking read that follows will encounter and report them.
    (result.ok()? == len).then(|| bytes.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: FileName = FileName::History(3);

    #[test]
    fn cached_data_is_readable_once_the_file_is_open() {
        let root = std::env::temp_dir().join(format!("kontiki-{}-peek", std::process::id()));
        std::fs::create_dir_all(root.join("history")).unwrap();
        std::fs::write(root.join(FILE.path()), b"0123456789").unwrap();
        let mut reader = NowaitReader::new(root.clone(), 1);
        assert_eq!(reader.read(FILE, 2, 3), NowaitRead::NotOpen(root.join(FILE.path())));
        assert_eq!(reader.read(FILE, 2, 3), NowaitRead::Miss, "the file is still being opened");
        reader.add(FILE, open(&root.join(FILE.path())).unwrap());
        // A miss is acceptable too, because the file system may not support `RWF_NOWAIT`.
        let result = reader.read(FILE, 2, 3);
        assert!(
            result == NowaitRead::Hit(Bytes::from_static(b"234")) || result == NowaitRead::Miss,
            "{result:?}"
        );
        assert_eq!(reader.read(FILE, 8, 3), NowaitRead::Miss, "the read extends past the end of the file");
        reader.forget(FILE);
        reader.add(FILE, open(&root.join(FILE.path())).unwrap());
        assert!(
            matches!(reader.read(FILE, 2, 3), NowaitRead::NotOpen(_)),
            "a forgotten file must not be added"
        );
        std::fs::remove_dir_all(&root).unwrap();
    }

    #[test]
    fn number_of_open_files_is_bounded() {
        let mut reader = NowaitReader::new(PathBuf::new(), 256);
        for number in 0..1000 {
            assert!(matches!(reader.read(FileName::History(number), 0, 1), NowaitRead::NotOpen(_)));
            assert!(reader.files.len() <= 256);
        }
    }
}
