//! Blocking access to the files of a data directory, for startup, recovery and background threads.
//!
//! I/O goes through the page cache, except for reads of whole WAL blocks and those with [`Caching::Direct`].
//! A running server writes its WAL with direct I/O instead, through io_uring or [`thread`](super::thread).
//! This is one of the few modules in this crate that may access the file system.
#![allow(clippy::disallowed_methods, reason = "this I/O backend opens files on behalf of the state machines")]

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use bytes::BytesMut;
use rustix::fs::{Advice, OFlags, fadvise, fstatvfs};
use rustix::io::Errno;
use rustix::process::geteuid;

use super::aio;
use super::mapped::{self, TruncationGuard};
use super::removal::FileDeleter;
use super::writeback::WritebackFile;
use super::{BLOCK_SIZE, Caching, Disk, DiskError, Durability, FileName, IoLimiter, Op, Outcome, Output};
use super::{ownership, partial_write, zeroes};

/// The maximum number of cached file handles.
const HANDLES_MAX: usize = 64;

/// The size of a sector of most devices, which is the smallest unit of direct I/O, in bytes.
const SECTOR_BYTES: usize = 512;

/// A [`Disk`] backed by a data directory on the local file system.
///
/// Clones refer to the same directory and can be moved to other threads. They share one cache of open files.
/// With separate caches, a file deleted by one thread could stay open in another, where it would keep
/// occupying disk space and receive writes meant for a new file of the same name.
#[derive(Clone, Debug)]
pub struct FileDisk {
    root: PathBuf,
    /// The directory of the WAL segments, which may be outside `root`.
    wal_dir: PathBuf,
    handles: Arc<Mutex<HandleCache>>,
    deleter: FileDeleter,
    limiter: IoLimiter,
    is_writable: bool,
}

/// The cache of open files that all clones of a [`FileDisk`] share.
#[derive(Debug, Default)]
struct HandleCache {
    files: BTreeMap<FileName, Arc<WritebackFile>>,
    /// The number of renames and deletions so far. A handle is not cached if this number changed while the
    /// file was being opened, because the name may now refer to another file.
    name_changes: u64,
    /// The guards of the files that have mappings.
    guards: BTreeMap<FileName, Weak<TruncationGuard>>,
}

impl FileDisk {
    /// Opens the data directory at `root`, creating it and its subdirectories if they are missing.
    ///
    /// # Errors
    ///
    /// Returns an error if a directory cannot be created or synced.
    pub fn open(root: impl Into<PathBuf>) -> Result<FileDisk, DiskError> {
        let root = root.into();
        let wal = root.join("log");
        FileDisk::with_wal_dir(root, wal)
    }

    /// Opens the data directory at `root` with its WAL in a separate directory, creating any directories that
    /// are missing.
    ///
    /// # Errors
    ///
    /// Returns an error if a directory cannot be created or synced.
    pub fn with_wal_dir(root: impl Into<PathBuf>, wal: impl Into<PathBuf>) -> Result<FileDisk, DiskError> {
        let disk = FileDisk::existing(root, wal);
        let create_directories = || -> io::Result<()> {
            for directory in FileName::DIRECTORIES {
                ownership::create_directories(&disk.root, &disk.directory(directory))?;
            }
            sync_directory(&disk.root)
        };
        create_directories().map_err(|error| {
            DiskError::new(format!("open data directory {}", disk.root.display()), &error)
        })?;
        Ok(disk)
    }

    /// Opens a data directory and a WAL directory that already exist. Nothing is created or checked.
    pub fn existing(root: impl Into<PathBuf>, wal: impl Into<PathBuf>) -> FileDisk {
        let limiter = IoLimiter::default();
        FileDisk {
            root: root.into(),
            wal_dir: wal.into(),
            handles: Arc::default(),
            deleter: FileDeleter::start(limiter.clone()),
            limiter,
            is_writable: true,
        }
    }

    /// Like [`FileDisk::existing`], but opens files only for reading, so that they may be on a read-only file
    /// system. The caller must only list and read files.
    pub fn read_only(root: impl Into<PathBuf>, wal: impl Into<PathBuf>) -> FileDisk {
        FileDisk { is_writable: false, ..FileDisk::existing(root, wal) }
    }

    /// Returns the limiter that paces the zero-filling and deletion of this directory's files.
    pub fn limiter(&self) -> &IoLimiter {
        &self.limiter
    }

    /// Returns the path of the subdirectory `name`, taking a separate WAL directory into account.
    fn directory(&self, name: &str) -> PathBuf {
        if name == "log" { self.wal_dir.clone() } else { self.root.join(name) }
    }

    /// Returns the path of `file`.
    pub fn path(&self, file: FileName) -> PathBuf {
        let relative = file.path();
        let directory = relative.parent().and_then(Path::to_str).expect("data file paths are valid UTF-8");
        self.directory(directory).join(relative.file_name().expect("a data file path ends in a file name"))
    }

    fn handles(&self) -> MutexGuard<'_, HandleCache> {
        self.handles.lock().expect("the handle cache lock is not poisoned")
    }

    /// Returns the cached handle for `file`, opening the file if necessary.
    fn handle(&self, file: FileName) -> io::Result<Arc<WritebackFile>> {
        let name_changes = {
            let handles = self.handles();
            if let Some(handle) = handles.files.get(&file) {
                return Ok(Arc::clone(handle));
            }
            handles.name_changes
        };
        // The lock is not held while the file is opened, so that other threads are not blocked.
        let opened = OpenOptions::new().read(true).write(self.is_writable).open(self.path(file))?;
        let opened = Arc::new(WritebackFile::new(opened));
        if self.handles().name_changes == name_changes {
            self.cache_handle(file, Arc::clone(&opened));
        }
        Ok(opened)
    }

    /// Returns the guard that all mappings of `file` share.
    fn truncation_guard(&self, file: FileName) -> Arc<TruncationGuard> {
        let guards = &mut self.handles().guards;
        guards.get(&file).and_then(Weak::upgrade).unwrap_or_else(|| {
            let guard = Arc::default();
            guards.insert(file, Arc::downgrade(&guard));
            guard
        })
    }

    fn cache_handle(&self, file: FileName, handle: Arc<WritebackFile>) {
        let mut handles = self.handles();
        if handles.files.len() >= HANDLES_MAX {
            super::evict_neighbour(&mut handles.files, file);
        }
        handles.files.insert(file, handle);
    }

    /// Reads `len` bytes of `file` at `offset` from the device, without using or filling the page cache.
    ///
    /// The file is opened by its name, so that a deleted file is noticed. On a file system without direct
    /// I/O, the read goes through the page cache.
    ///
    /// # Errors
    ///
    /// Returns an error if the file is missing, too short or unreadable.
    pub fn read_uncached(&self, file: FileName, offset: u64, len: usize) -> Outcome {
        self.read_direct(file, offset, len).map(Output::Data).map_err(|error| {
            let op = Op::Read { file, offset, len, caching: Caching::Buffered };
            DiskError::from_read(format!("{op} in data directory {}", self.root.display()), &error)
        })
    }

    /// Performs `reads`, each of which is a file, an offset and a length, in parallel and with direct I/O.
    ///
    /// The result is `None` for a read that has failed, or that the host cannot perform in this way. The caller
    /// should then pass it to [`Disk::run`].
    pub fn read_together(&self, reads: &[(FileName, u64, usize)]) -> Vec<Option<bytes::Bytes>> {
        let mut options = OpenOptions::new();
        options.read(true).custom_flags(OFlags::DIRECT.bits() as i32);
        let opened =
            reads.iter().map(|&(file, offset, len)| Ok((options.open(self.path(file))?, offset, len)));
        let Ok(opened) = opened.collect::<io::Result<Vec<_>>>() else { return vec![None; reads.len()] };
        let results = aio::read_all(&opened, SECTOR_BYTES);
        if results.contains(&None) { aio::read_all(&opened, BLOCK_SIZE) } else { results }
    }

    /// Implements [`FileDisk::read_uncached`]. The read is widened to whole sectors, or to whole blocks if the
    /// device rejects that.
    fn read_direct(&self, file: FileName, offset: u64, len: usize) -> io::Result<bytes::Bytes> {
        let read = |flags: OFlags, unit: usize| {
            let skipped = (offset % unit as u64) as usize;
            let read_len = (skipped + len).next_multiple_of(unit);
            let mut buffer = vec![0; read_len + BLOCK_SIZE];
            let start = buffer.as_ptr().align_offset(BLOCK_SIZE);
            let opened =
                OpenOptions::new().read(true).custom_flags(flags.bits() as i32).open(self.path(file))?;
            opened.read_exact_at(&mut buffer[start..start + read_len], offset - skipped as u64)?;
            Ok(bytes::Bytes::from(buffer).slice(start + skipped..start + skipped + len))
        };
        let is_unsupported = |error: &io::Error| error.kind() == io::ErrorKind::InvalidInput;
        let mut outcome = read(OFlags::DIRECT, SECTOR_BYTES);
        if outcome.as_ref().is_err_and(is_unsupported) {
            outcome = read(OFlags::DIRECT, BLOCK_SIZE);
        }
        if outcome.as_ref().is_err_and(is_unsupported) {
            outcome = read(OFlags::empty(), 1);
        }
        outcome.map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => truncated(),
            _ => error,
        })
    }

    fn execute(&self, op: &Op) -> io::Result<Output> {
        match op {
            Op::Write { file, offset, data, durability } => {
                let handle = self.handle(*file)?;
                partial_write::write_all(&handle.file, data, *offset)?;
                match durability {
                    Durability::Synced => handle.file.sync_data()?,
                    Durability::Cached => handle.on_written(data.len())?,
                    Durability::DropBehind => {
                        handle.on_written(data.len())?;
                        handle.drop_before(*offset);
                    }
                }
            }
            Op::Sync { file } => self.handle(*file)?.file.sync_data()?,
            Op::Read { file, offset, len, caching } => {
                let handle = self.handle(*file)?;
                // Check the length before allocating, because it may have been decoded from corrupt data.
                if offset.saturating_add(*len as u64) > handle.file.metadata()?.len() {
                    return Err(truncated());
                }
                // Recovery reads the WAL once. Filling the page cache with it would take several times as long
                // as the read itself.
                let is_aligned = (*offset | *len as u64).is_multiple_of(BLOCK_SIZE as u64);
                if *caching == Caching::Direct || matches!(file, FileName::Wal(_)) && is_aligned {
                    return self.read_direct(*file, *offset, *len).map(Output::Data);
                }
                let mut bytes = BytesMut::zeroed(*len);
                handle.file.read_exact_at(&mut bytes, *offset)?;
                return Ok(Output::Data(bytes.freeze()));
            }
            Op::Map { file, offset, len } => {
                // The guard is taken first, so that a concurrent deletion either finds it or makes the open fail.
                let guard = self.truncation_guard(*file);
                let handle = self.handle(*file)?;
                if offset.saturating_add(*len as u64) > handle.file.metadata()?.len() {
                    return Err(truncated());
                }
                return mapped::map(&handle.file, *offset, *len, guard).map(Output::Data);
            }
            Op::Create { file, len } => self.create(*file, *len)?,
            Op::Rename { from, to } => {
                let target = self.path(*to);
                if target.exists() {
                    return Err(io::ErrorKind::AlreadyExists.into());
                }
                fs::rename(self.path(*from), &target)?;
                let mut handles = self.handles();
                handles.name_changes += 1;
                if let Some(handle) = handles.files.remove(from) {
                    handles.files.insert(*to, handle);
                }
                if let Some(guard) = handles.guards.remove(from) {
                    handles.guards.insert(*to, guard);
                }
                drop(handles);
                self.sync_parents(&[*from, *to])?;
                if matches!(to, FileName::Wal(_))
                    && let Ok(handle) = self.handle(*to)
                {
                    // Recovery may have read this file into the page cache, and cached pages slow down direct
                    // writes (see the `zeroes` module). The call is only advice, so errors are ignored.
                    let _ = fadvise(&handle.file, 0, None, Advice::DontNeed);
                }
            }
            Op::Remove { file } => {
                // Keep the file open across the unlink so that its space can be freed gradually. If another
                // thread is still reading it, that thread's handle is the last to be closed.
                let handle = self.handle(*file)?;
                let removed = fs::remove_file(self.path(*file));
                // Drop the cached handle even if the unlink failed. If the file was already deleted by other
                // means, the handle would keep its space allocated.
                let mut handles = self.handles();
                handles.name_changes += 1;
                handles.files.remove(file);
                let guard = handles.guards.remove(file).and_then(|guard| guard.upgrade());
                drop(handles);
                removed?;
                self.sync_parents(&[*file])?;
                if let Some(handle) = Arc::into_inner(handle) {
                    guard.unwrap_or_default().delete_on_drop(handle.file, self.deleter.clone());
                }
            }
        }
        Ok(Output::Done)
    }

    /// Creates a file and fills it with zeroes, so that later writes do not change file system metadata.
    ///
    /// If the file cannot be filled, for example because the disk is full, it is deleted again. Its mode is
    /// 0600 because it will hold keys, values and password hashes.
    fn create(&self, file: FileName, len: u64) -> io::Result<()> {
        let path = self.path(file);
        if matches!(file, FileName::History(_)) {
            ownership::create_directories(&self.root, &self.directory("history"))?;
        }
        let handle = WritebackFile::new(ownership::create_file(&self.root, &path, 0o600)?);
        let filled = check_free_space(&handle.file, len)
            .and_then(|()| zeroes::write(&handle, len, &self.limiter))
            .and_then(|()| handle.file.sync_all());
        if let Err(error) = filled {
            // Report the original error. If the deletion fails too, the next startup removes the file.
            let _ = fs::remove_file(&path);
            return Err(error);
        }
        self.cache_handle(file, Arc::new(handle));
        self.sync_parents(&[file])
    }

    /// Syncs the directory if `error` shows that the change of names that `op` asks for may already have been
    /// made, possibly by an attempt whose sync failed. Returns the error to report.
    fn sync_if_repeated(&self, op: &Op, error: io::Error) -> io::Error {
        let changes_names = matches!(op, Op::Create { .. } | Op::Rename { .. } | Op::Remove { .. });
        if changes_names && matches!(error.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::NotFound) {
            return self.sync_parents(&[op.file()]).err().unwrap_or(error);
        }
        error
    }

    fn sync_parents(&self, files: &[FileName]) -> io::Result<()> {
        let mut directories: Vec<PathBuf> =
            files.iter().filter_map(|file| self.path(*file).parent().map(Path::to_path_buf)).collect();
        directories.dedup();
        directories.iter().try_for_each(|directory| sync_directory(directory))
    }
}

/// Returns the number of bytes that this process can still write to the file system that contains `file`. For
/// root, this includes the reserved blocks.
///
/// The result is `None` if the file system does not report its size, as is the case for ramfs and for some FUSE and
/// network file systems. They report no free blocks either, but are not full.
///
/// # Errors
///
/// Returns the error of `fstatvfs`.
pub fn free_bytes(file: &File) -> io::Result<Option<u64>> {
    let found = match fstatvfs(file) {
        Err(Errno::NOSYS | Errno::OPNOTSUPP) => return Ok(None),
        found => found?,
    };
    let blocks = if geteuid().is_root() { found.f_bfree } else { found.f_bavail };
    Ok((found.f_blocks > 0 && found.f_frsize > 0).then(|| blocks.saturating_mul(found.f_frsize)))
}

/// Fails with `StorageFull` if the file system is known to have less than `len` free bytes.
///
/// A caller that is waiting for free space retries repeatedly. Without this check, every attempt would fill
/// the remaining space before failing.
fn check_free_space(file: &File, len: u64) -> io::Result<()> {
    if free_bytes(file)?.is_some_and(|free| free < len) {
        Err(io::ErrorKind::StorageFull.into())
    } else {
        Ok(())
    }
}

impl Disk for FileDisk {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        let mut found = Vec::new();
        let mut visit = |directory: &str| -> io::Result<()> {
            let entries = match fs::read_dir(self.directory(directory)) {
                // The caller knows which files it needs from a subdirectory, and reports them as missing.
                Err(error) if error.kind() == io::ErrorKind::NotFound && !directory.is_empty() => {
                    return Ok(());
                }
                entries => entries?,
            };
            for entry in entries {
                let entry = entry?;
                if let Some(name) = FileName::parse(&Path::new(directory).join(entry.file_name())) {
                    found.push((name, entry.metadata()?.len()));
                }
            }
            Ok(())
        };
        [""].iter().chain(&FileName::DIRECTORIES).try_for_each(|directory| visit(directory)).map_err(
            |error| DiskError::new(format!("list data directory {}", self.root.display()), &error),
        )?;
        found.sort_unstable();
        Ok(found)
    }

    fn run(&mut self, op: Op) -> Outcome {
        self.execute(&op).map_err(|error| {
            let error = self.sync_if_repeated(&op, error);
            let context = format!("{op} in data directory {}", self.root.display());
            match op {
                Op::Read { .. } | Op::Map { .. } => DiskError::from_read(context, &error),
                _ => DiskError::new(context, &error),
            }
        })
    }
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Returns the error for a read beyond the end of a file.
fn truncated() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the file is shorter than expected")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use bytes::Bytes;

    use super::*;
    use crate::disk::read;

    /// A temporary directory for one test, deleted on drop.
    struct Scratch(PathBuf);

    impl Scratch {
        fn new(test: &str) -> Scratch {
            let path = std::env::temp_dir().join(format!("kontiki-{}-{test}", std::process::id()));
            let _ = fs::remove_dir_all(&path);
            Scratch(path)
        }
    }

    impl Drop for Scratch {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    #[test]
    fn files_can_be_created_written_renamed_and_removed() {
        let scratch = Scratch::new("files");
        let mut disk = FileDisk::open(&scratch.0).unwrap();
        let (spare, wal) = (FileName::WalSpare(1), FileName::Wal(1));
        disk.run(Op::Create { file: spare, len: 3 << 20 }).unwrap();
        let data = Bytes::from_static(b"what was written");
        disk.run(Op::Write { file: spare, offset: 4096, data, durability: Durability::Synced }).unwrap();
        disk.run(Op::Rename { from: spare, to: wal }).unwrap();
        assert_eq!(read(&mut disk, wal, 4096, 17).unwrap(), &b"what was written\0"[..]);
        disk.run(Op::Sync { file: wal }).unwrap();
        fs::write(scratch.0.join("log/notes.txt"), "not ours").unwrap();
        assert_eq!(FileDisk::open(&scratch.0).unwrap().list().unwrap(), [(wal, 3 << 20)]);
        disk.run(Op::Remove { file: wal }).unwrap();
        assert_eq!(disk.list().unwrap(), []);
    }

    #[test]
    fn uncached_read_sees_completed_writes_and_reports_a_short_or_deleted_file() {
        let scratch = Scratch::new("uncached");
        let (mut disk, file) = (FileDisk::open(&scratch.0).unwrap(), FileName::History(1));
        disk.run(Op::Create { file, len: 0 }).unwrap();
        let data = Bytes::from(vec![7; BLOCK_SIZE]);
        disk.run(Op::Write { file, offset: 4096, data: data.clone(), durability: Durability::Cached })
            .unwrap();
        assert_eq!(disk.read_uncached(file, 4096, BLOCK_SIZE), Ok(Output::Data(data)));
        assert!(disk.read_uncached(file, 4096, 2 * BLOCK_SIZE).unwrap_err().is_damage());
        fs::remove_file(scratch.0.join(file.path())).unwrap();
        assert!(disk.read_uncached(file, 0, BLOCK_SIZE).unwrap_err().is_damage());
    }

    #[test]
    fn reads_that_run_together_return_their_own_bytes_or_nothing() {
        let scratch = Scratch::new("together");
        let mut disk = FileDisk::open(&scratch.0).unwrap();
        let content = |file: u64| (0..1_u64 << 16).map(|at| (at % 251 + file) as u8).collect::<Bytes>();
        for number in 0..2 {
            let file = FileName::History(number);
            disk.run(Op::Create { file, len: 0 }).unwrap();
            disk.run(Op::Write { file, offset: 0, data: content(number), durability: Durability::Cached })
                .unwrap();
        }
        let mut reads: Vec<_> =
            (0..24).map(|n| (FileName::History(n % 2), n * 2001, 1 + 300 * n as usize)).collect();
        let results = disk.read_together(&reads);
        // The host may lack direct or asynchronous I/O.
        let is_supported = results[0].is_some();
        for (n, (&(_, offset, len), result)) in (0..).zip(reads.iter().zip(results)) {
            assert_eq!(
                result,
                is_supported.then(|| content(n % 2).slice(offset as usize..offset as usize + len))
            );
        }
        reads[1].1 = (1 << 16) - 1;
        let results = disk.read_together(&reads);
        assert_eq!((results[0].is_some(), &results[1]), (is_supported, &None), "a read ends after its file");
        assert_eq!(disk.read_together(&[(FileName::History(2), 0, 1)]), [None]);
    }

    #[test]
    fn files_are_accessible_only_to_their_owner() {
        let scratch = Scratch::new("modes");
        let mut disk = FileDisk::open(&scratch.0).unwrap();
        for file in [FileName::Wal(1), FileName::History(1), FileName::Index] {
            disk.run(Op::Create { file, len: 0 }).unwrap();
            let metadata = fs::metadata(scratch.0.join(file.path())).unwrap();
            assert_eq!(metadata.permissions().mode() & 0o777, 0o600, "{file}");
        }
    }

    #[test]
    fn deleted_file_is_truncated_in_the_background() {
        let scratch = Scratch::new("removal");
        let mut disk = FileDisk::open(&scratch.0).unwrap();
        let file = FileName::History(1);
        disk.run(Op::Create { file, len: 5 << 20 }).unwrap();
        let open_file = File::open(scratch.0.join(file.path())).unwrap();
        disk.run(Op::Remove { file }).unwrap();
        assert_eq!(disk.list().unwrap(), []);
        wait_for_truncation(&open_file);
    }

    fn wait_for_truncation(open_file: &File) {
        // The bound on the number of attempts only keeps a failing test from hanging.
        let is_truncated = |_| {
            std::thread::sleep(std::time::Duration::from_millis(5));
            open_file.metadata().unwrap().len() == 1 << 20
        };
        assert!((0..12_000).any(is_truncated), "the deleted file was not truncated to its last step");
    }

    #[test]
    fn deleted_file_is_not_truncated_while_it_is_mapped() {
        let scratch = Scratch::new("mapped");
        let mut disk = FileDisk::open(&scratch.0).unwrap();
        let [mapped, other] = [1, 2].map(FileName::History);
        let [mapped_file, other_file] = [mapped, other].map(|file| {
            disk.run(Op::Create { file, len: 2 << 20 }).unwrap();
            File::open(scratch.0.join(file.path())).unwrap()
        });
        assert!(disk.run(Op::Map { file: mapped, offset: 2 << 20, len: 1 }).unwrap_err().is_damage());
        let bytes = disk.run(Op::Map { file: mapped, offset: 1 << 20, len: 4096 }).unwrap();
        // The deletion then uses another handle than the mapping did.
        disk.handles().files.clear();
        disk.run(Op::Remove { file: mapped }).unwrap();
        disk.run(Op::Remove { file: other }).unwrap();
        // Files are truncated in the order in which they are queued.
        wait_for_truncation(&other_file);
        assert_eq!(mapped_file.metadata().unwrap().len(), 2 << 20);
        assert_eq!(bytes, Output::Data(vec![0; 4096].into()));
        drop(bytes);
        wait_for_truncation(&mapped_file);
    }

    #[test]
    fn cached_writes_can_be_read_back() {
        let scratch = Scratch::new("cached");
        let mut disk = FileDisk::open(&scratch.0).unwrap();
        let file = FileName::History(1);
        disk.run(Op::Create { file, len: 0 }).unwrap();
        for chunk in 0..40 {
            let data = Bytes::from(vec![chunk; 100_000]);
            let offset = u64::from(chunk) * 100_000;
            disk.run(Op::Write { file, offset, data, durability: Durability::Cached }).unwrap();
        }
        disk.run(Op::Sync { file }).unwrap();
        let all = read(&mut disk, file, 0, 4_000_000).unwrap();
        assert!(all.chunks(100_000).zip(0..).all(|(chunk, number)| chunk == vec![number; 100_000]));
    }

    #[test]
    fn deleting_a_file_closes_it_in_every_clone() {
        let scratch = Scratch::new("clones");
        let mut one = FileDisk::open(&scratch.0).unwrap();
        let mut other = one.clone();
        let file = FileName::Incoming;
        one.run(Op::Create { file, len: 4096 }).unwrap();
        assert_eq!(read(&mut other, file, 0, 1).unwrap(), &b"\0"[..]);
        one.run(Op::Remove { file }).unwrap();
        assert!(other.handles().files.is_empty(), "an open handle would keep the file's space allocated");
        one.run(Op::Create { file, len: 4096 }).unwrap();
        let data = Bytes::from_static(b"new");
        other.run(Op::Write { file, offset: 0, data, durability: Durability::Synced }).unwrap();
        assert_eq!(fs::read(scratch.0.join("incoming")).unwrap()[..3], *b"new");
    }

    #[test]
    fn errors_name_the_operation_file_and_offset() {
        let scratch = Scratch::new("errors");
        let mut disk = FileDisk::open(&scratch.0).unwrap();
        disk.run(Op::Create { file: FileName::Wal(1), len: 4096 }).unwrap();
        disk.run(Op::Create { file: FileName::Wal(2), len: 4096 }).unwrap();
        let (one, two) = (FileName::Wal(1), FileName::Wal(2));
        for (op, kind, expected_text) in [
            (
                Op::Read { file: one, offset: 4000, len: 97, caching: Caching::Buffered },
                io::ErrorKind::UnexpectedEof,
                "read 97 bytes at 4000",
            ),
            (
                Op::Read { file: one, offset: 0, len: usize::MAX, caching: Caching::Buffered },
                io::ErrorKind::UnexpectedEof,
                "read",
            ),
            (Op::Create { file: one, len: 1 }, io::ErrorKind::AlreadyExists, "create"),
            (Op::Rename { from: one, to: two }, io::ErrorKind::AlreadyExists, "rename"),
            (Op::Sync { file: FileName::Wal(3) }, io::ErrorKind::NotFound, "log/0000000000000003.walseg"),
        ] {
            let error = disk.run(op.clone()).unwrap_err();
            assert_eq!(error.kind, kind, "{op:?}");
            assert!(error.to_string().contains(expected_text), "{error}");
        }
    }

    #[test]
    fn file_system_that_reports_no_size_is_not_full() {
        let without_size = File::open("/proc").unwrap();
        assert_eq!(free_bytes(&without_size).unwrap(), None);
        check_free_space(&without_size, u64::MAX).unwrap();
        let with_size = File::open(std::env::temp_dir()).unwrap();
        assert_eq!(check_free_space(&with_size, u64::MAX).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
