//! Files of a data directory, one blocking operation at a time: what opening, recovery and background threads
//! use.
//!
//! It goes through the page cache; the log's own writes, with direct IO, have a driver of their own. A driver
//! by name: it is one of the few places that touch files.
#![allow(clippy::disallowed_methods, reason = "this is the driver that opens files for the cores")]

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::BytesMut;
use rustix::fs::{Advice, fadvise, fstatvfs};
use rustix::process::geteuid;

use super::removal::Removal;
use super::writeback::Paced;
use super::zeroes;
use super::{Disk, DiskError, Durability, FileName, Op, Outcome, Output};

/// Open files kept at most; all are forgotten when there are more.
const HANDLES_MAX: usize = 64;

/// A data directory. A clone is the same one, for another thread.
///
/// Open files belong to the directory and not to a clone: a file that one thread removes must not live on in what another
/// has open, and take room, or be written to when there is a new one of its name.
#[derive(Clone, Debug)]
pub struct FileDisk {
    root: PathBuf,
    /// Where log files lie.
    log: PathBuf,
    handles: Arc<Mutex<Handles>>,
    removal: Removal,
}

/// Open files.
#[derive(Debug, Default)]
struct Handles {
    files: BTreeMap<FileName, Arc<Paced>>,
    /// Names that changed their meaning: what was opened before such a change is not kept after it.
    changes: u64,
}

impl FileDisk {
    /// Opens the data directory at `root`, and makes it and its subdirectories if they are missing.
    pub fn open(root: impl Into<PathBuf>) -> Result<FileDisk, DiskError> {
        let root = root.into();
        let log = root.join("log");
        FileDisk::with_log(root, log)
    }

    /// The same for a data directory whose log lies elsewhere, in `log`.
    pub fn with_log(root: impl Into<PathBuf>, log: impl Into<PathBuf>) -> Result<FileDisk, DiskError> {
        let disk = FileDisk::existing(root, log);
        let made = || -> io::Result<()> {
            for directory in FileName::DIRECTORIES {
                fs::create_dir_all(disk.directory(directory))?;
            }
            sync_directory(&disk.root)
        };
        made().map_err(|error| {
            DiskError::new(format!("open data directory {}", disk.root.display()), &error)
        })?;
        Ok(disk)
    }

    /// A data directory whose subdirectories are there: nothing is made.
    pub fn existing(root: impl Into<PathBuf>, log: impl Into<PathBuf>) -> FileDisk {
        FileDisk { root: root.into(), log: log.into(), handles: Arc::default(), removal: Removal::begin() }
    }

    /// Where the files of a directory of the data directory are.
    fn directory(&self, name: &str) -> PathBuf {
        if name == "log" { self.log.clone() } else { self.root.join(name) }
    }

    fn path(&self, file: FileName) -> PathBuf {
        let relative = file.path();
        let directory = relative.parent().and_then(Path::to_str).expect("names of ours are UTF-8");
        self.directory(directory).join(relative.file_name().expect("every file has a name"))
    }

    fn handles(&self) -> MutexGuard<'_, Handles> {
        self.handles.lock().expect("nobody panics with it")
    }

    fn handle(&self, file: FileName) -> io::Result<Arc<Paced>> {
        let changes = {
            let handles = self.handles();
            if let Some(handle) = handles.files.get(&file) {
                return Ok(Arc::clone(handle));
            }
            handles.changes
        };
        // Others go on with their files meanwhile.
        let opened = OpenOptions::new().read(true).write(true).open(self.path(file))?;
        let opened = Arc::new(Paced::new(opened));
        if self.handles().changes == changes {
            self.keep(file, Arc::clone(&opened));
        }
        Ok(opened)
    }

    fn keep(&self, file: FileName, handle: Arc<Paced>) {
        let mut handles = self.handles();
        if handles.files.len() >= HANDLES_MAX {
            handles.files.clear();
        }
        handles.files.insert(file, handle);
    }

    fn carry_out(&self, op: &Op) -> io::Result<Output> {
        match op {
            Op::Write { file, offset, data, durability } => {
                let handle = self.handle(*file)?;
                handle.file.write_all_at(data, *offset)?;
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
            Op::Read { file, offset, len, .. } => {
                let handle = self.handle(*file)?;
                // Checked first: a length out of damaged bytes must not allocate.
                if offset.saturating_add(*len as u64) > handle.file.metadata()?.len() {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                let mut bytes = BytesMut::zeroed(*len);
                handle.file.read_exact_at(&mut bytes, *offset)?;
                return Ok(Output::Data(bytes.freeze()));
            }
            Op::Create { file, len } => self.create(*file, *len)?,
            Op::Rename { from, to } => {
                let target = self.path(*to);
                if target.exists() {
                    return Err(io::ErrorKind::AlreadyExists.into());
                }
                fs::rename(self.path(*from), &target)?;
                let mut handles = self.handles();
                handles.changes += 1;
                if let Some(handle) = handles.files.remove(from) {
                    handles.files.insert(*to, handle);
                }
                drop(handles);
                self.sync_parents(&[*from, *to])?;
                if matches!(to, FileName::Log(_))
                    && let Ok(handle) = self.handle(*to)
                {
                    // What a start has read of it is in the way of direct writes (`zeroes`). Only advice.
                    let _ = fadvise(&handle.file, 0, None, Advice::DontNeed);
                }
            }
            Op::Remove { file } => {
                // Whoever reads it goes on, and closes it last.
                let handle = self.handle(*file)?;
                let removed = fs::remove_file(self.path(*file));
                // If somebody else did, this would keep its room.
                let mut handles = self.handles();
                handles.changes += 1;
                handles.files.remove(file);
                drop(handles);
                removed?;
                self.sync_parents(&[*file])?;
                if let Some(handle) = Arc::into_inner(handle) {
                    self.removal.take(handle.file);
                }
            }
        }
        Ok(Output::Done)
    }

    /// Writes zeroes, so that later writes change no file system metadata. What a full disk cut short goes
    /// away. Keys, values and password hashes are for nobody else on the host to read.
    fn create(&self, file: FileName, len: u64) -> io::Result<()> {
        let path = self.path(file);
        let created = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        let handle = Paced::new(created);
        let filled = ask_for_room(&handle.file, len)
            .and_then(|()| zeroes::write(&handle, len))
            .and_then(|()| handle.file.sync_all());
        if let Err(error) = filled {
            // The first error is the one that tells; a leftover is removed at the next open.
            let _ = fs::remove_file(&path);
            return Err(error);
        }
        self.keep(file, Arc::new(handle));
        self.sync_parents(&[file])
    }

    fn sync_parents(&self, files: &[FileName]) -> io::Result<()> {
        let mut directories: Vec<PathBuf> =
            files.iter().filter_map(|file| self.path(*file).parent().map(Path::to_path_buf)).collect();
        directories.dedup();
        directories.iter().try_for_each(|directory| sync_directory(directory))
    }
}

/// Bytes that this process may still write to the file system of `file`.
pub fn free_bytes(file: &File) -> io::Result<u64> {
    let found = fstatvfs(file)?;
    let blocks = if geteuid().is_root() { found.f_bfree } else { found.f_bavail };
    Ok(blocks.saturating_mul(found.f_frsize))
}

/// Whether a file may become so long. Who waits for room asks again and again, and must not fill each time what there is.
fn ask_for_room(file: &File, len: u64) -> io::Result<()> {
    match free_bytes(file)? < len {
        true => Err(io::ErrorKind::StorageFull.into()),
        false => Ok(()),
    }
}

impl Disk for FileDisk {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        let mut found = Vec::new();
        let mut visit = |directory: &str| -> io::Result<()> {
            for entry in fs::read_dir(self.directory(directory))? {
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
        self.carry_out(&op).map_err(|error| {
            DiskError::new(format!("{op} in data directory {}", self.root.display()), &error)
        })
    }
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::time::Instant;

    use bytes::Bytes;

    use super::*;
    use crate::disk::read;

    /// A directory of its own for `test`, removed at the end.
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
    fn files_are_made_written_renamed_and_removed() {
        let scratch = Scratch::new("files");
        let mut disk = FileDisk::open(&scratch.0).unwrap();
        let (spare, log) = (FileName::LogSpare(1), FileName::Log(1));
        disk.run(Op::Create { file: spare, len: 3 << 20 }).unwrap();
        let data = Bytes::from_static(b"what was written");
        disk.run(Op::Write { file: spare, offset: 4096, data, durability: Durability::Synced }).unwrap();
        disk.run(Op::Rename { from: spare, to: log }).unwrap();
        assert_eq!(read(&mut disk, log, 4096, 17).unwrap(), &b"what was written\0"[..]);
        disk.run(Op::Sync { file: log }).unwrap();
        fs::write(scratch.0.join("log/notes.txt"), "not ours").unwrap();
        assert_eq!(FileDisk::open(&scratch.0).unwrap().list().unwrap(), [(log, 3 << 20)]);
        disk.run(Op::Remove { file: log }).unwrap();
        assert_eq!(disk.list().unwrap(), []);
    }

    #[test]
    fn files_are_for_their_owner_alone() {
        let scratch = Scratch::new("modes");
        let mut disk = FileDisk::open(&scratch.0).unwrap();
        for file in [FileName::Log(1), FileName::History(1), FileName::Index] {
            disk.run(Op::Create { file, len: 0 }).unwrap();
            let metadata = fs::metadata(scratch.0.join(file.path())).unwrap();
            assert_eq!(metadata.permissions().mode() & 0o777, 0o600, "{file}");
        }
    }

    #[test]
    fn the_room_of_a_removed_file_is_given_back_piece_by_piece() {
        let scratch = Scratch::new("removal");
        let mut disk = FileDisk::open(&scratch.0).unwrap();
        let file = FileName::History(1);
        disk.run(Op::Create { file, len: 5 << 20 }).unwrap();
        let held = File::open(scratch.0.join(file.path())).unwrap();
        disk.run(Op::Remove { file }).unwrap();
        assert_eq!(disk.list().unwrap(), []);
        let (mut lens, begun) = (vec![5 << 20], Instant::now());
        while *lens.last().unwrap() > 1 << 20 {
            assert!(begun.elapsed().as_secs() < 60, "it still has {lens:?}");
            lens.push(held.metadata().unwrap().len());
        }
        lens.dedup();
        assert!(lens.is_sorted_by(|before, after| before > after), "{lens:?}");
    }

    #[test]
    fn many_cached_writes_are_all_there() {
        let scratch = Scratch::new("cached");
        let mut disk = FileDisk::open(&scratch.0).unwrap();
        let file = FileName::History(1);
        disk.run(Op::Create { file, len: 0 }).unwrap();
        for piece in 0..40 {
            let data = Bytes::from(vec![piece; 100_000]);
            let offset = u64::from(piece) * 100_000;
            disk.run(Op::Write { file, offset, data, durability: Durability::Cached }).unwrap();
        }
        disk.run(Op::Sync { file }).unwrap();
        let all = read(&mut disk, file, 0, 4_000_000).unwrap();
        assert!(all.chunks(100_000).zip(0..).all(|(piece, number)| piece == vec![number; 100_000]));
    }

    #[test]
    fn what_one_thread_removes_is_gone_for_all() {
        let scratch = Scratch::new("clones");
        let mut one = FileDisk::open(&scratch.0).unwrap();
        let mut other = one.clone();
        let file = FileName::Incoming;
        one.run(Op::Create { file, len: 4096 }).unwrap();
        assert_eq!(read(&mut other, file, 0, 1).unwrap(), &b"\0"[..]);
        one.run(Op::Remove { file }).unwrap();
        assert!(other.handles().files.is_empty(), "an open file would keep its room");
        one.run(Op::Create { file, len: 4096 }).unwrap();
        let data = Bytes::from_static(b"new");
        other.run(Op::Write { file, offset: 0, data, durability: Durability::Synced }).unwrap();
        assert_eq!(fs::read(scratch.0.join("incoming")).unwrap()[..3], *b"new");
    }

    #[test]
    fn what_cannot_be_done_is_said_with_file_and_offset() {
        let scratch = Scratch::new("errors");
        let mut disk = FileDisk::open(&scratch.0).unwrap();
        disk.run(Op::Create { file: FileName::Log(1), len: 4096 }).unwrap();
        disk.run(Op::Create { file: FileName::Log(2), len: 4096 }).unwrap();
        let (one, two) = (FileName::Log(1), FileName::Log(2));
        for (op, kind, word) in [
            (
                Op::Read { file: one, offset: 4000, len: 97, enough: 97 },
                io::ErrorKind::UnexpectedEof,
                "read 97 bytes at 4000",
            ),
            (
                Op::Read { file: one, offset: 0, len: usize::MAX, enough: 1 },
                io::ErrorKind::UnexpectedEof,
                "read",
            ),
            (Op::Create { file: one, len: 1 }, io::ErrorKind::AlreadyExists, "create"),
            (Op::Rename { from: one, to: two }, io::ErrorKind::AlreadyExists, "rename"),
            (Op::Sync { file: FileName::Log(3) }, io::ErrorKind::NotFound, "log/0000000000000003.log"),
        ] {
            let error = disk.run(op.clone()).unwrap_err();
            assert_eq!(error.kind, kind, "{op:?}");
            assert!(error.to_string().contains(word), "{error}");
        }
    }
}
