//! The interface between the engine's state machines and storage, and its implementations.
//!
//! The state machines (WAL writer, history, checkpoint and so on) perform no I/O. Each emits an [`Op`]
//! together with a [`Token`]. An I/O backend executes the operation and reports the [`Outcome`] with the same
//! token. Operations may complete in any order.
//!
//! # Contract
//!
//! Every backend, including the simulated one, must provide these guarantees:
//!
//! 1. A [`Durability::Synced`] write is on stable storage by the time its completion is reported. If power
//!    fails before then, any subset of its 512-byte sectors may have been written.
//! 2. A [`Durability::Cached`] write is durable once an [`Op::Sync`] of the same file has completed, provided
//!    that the sync was *submitted after* the write completed. Until then, any part of the write may be lost.
//! 3. `Create`, `Rename` and `Remove` complete only after the directory has been synced. If power fails
//!    before then, the operation has either happened entirely or not at all. They also sync the directory
//!    before they fail with `AlreadyExists` or `NotFound`, so that repeating one completes an attempt that
//!    failed halfway.
//! 4. A backend reports a failure once and never retries the operation. After a failed sync the kernel marks
//!    the unwritten pages clean, so the page cache can no longer be trusted. The state machines then stop
//!    acknowledging writes and the process exits. A short or interrupted write is no failure, and the backend
//!    continues it as a [`PartialWrite`].
//! 5. A read observes every completed write to the same file.
//! 6. Any change may [find the disk full](DiskError::is_full), because a copy-on-write file system needs space even
//!    to overwrite or rename a file. The backend then goes on executing operations.
//!
//! In return, the engine never overwrites bytes that a durable structure depends on, and never assumes that
//! more than 512 bytes are written atomically.
//!
//! # Implementations
//!
//! - [`file`](mod@file) performs blocking I/O through the page cache, for startup and background threads.
//! - [`thread`] writes the WAL from a dedicated thread where io_uring is unavailable. The server has the
//!   writer for io_uring.
//! - [`nowait`] reads from the page cache without blocking, and [`mapped`] maps parts of it into memory.
//! - [`mem`] is an in-memory disk with fault injection for tests and the simulator. Its random choices come
//!   from [`pcg`].
//! - [`lenient`] turns the unreadable blocks of another disk into corrupt ones.
//! - [`overlay`] keeps all changes to another disk in memory, for the offline tools.
//! - [`record`] records the operations of a real server so that tests can reconstruct the effect of a power
//!   failure.
//!
//! An [`IoLimiter`] keeps background work from occupying the disk that the WAL needs, and [`ownership`] gives new
//! files to the right user.

use std::fmt;
use std::path::{Path, PathBuf};

use bytes::Bytes;

pub use limiter::IoLimiter;
pub use partial_write::PartialWrite;

mod aio;
pub mod file;
pub mod lenient;
mod limiter;
pub mod mapped;
pub mod mem;
pub mod nowait;
pub mod overlay;
pub mod ownership;
mod partial_write;
pub mod pcg;
pub mod record;
mod removal;
pub mod thread;
pub mod write_behind;
mod writeback;
mod zeroes;

/// The required alignment of offsets, lengths and memory buffers for direct I/O, in bytes.
pub const BLOCK_SIZE: usize = 4096;

/// Identifies a file in the data directory. `docs/reference/data-directory.md` says what each file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FileName {
    /// A WAL segment with the given segment number. Its extension is not `log`, which cleanup scripts delete, and not
    /// `wal`, which etcd takes for its own.
    Wal(u64),
    /// A preallocated file that will be renamed to a WAL segment when one is needed.
    WalSpare(u64),
    /// A history segment with the given segment number. History segments store the versions of keys.
    History(u64),
    /// `index.db`, which holds the pages of the B+tree index.
    Index,
    /// A placeholder file that is deleted to free space when the disk is full.
    Reserve,
    /// A Raft snapshot that is being received from another member, or is waiting to be installed.
    Incoming,
    /// The marker that the index or the history is damaged and waits to be replaced by a Raft snapshot.
    Quarantine,
    /// The index that replaces a quarantined one, while it is being built.
    NewIndex,
    /// The record of a recent repair, with its number.
    Repaired(u64),
    /// `wal.manifest`, which records the WAL segments that are in use. It is not in the WAL directory.
    WalManifest,
    /// A copy of the manifest from before the WAL was cut, with the number of the first segment after the
    /// cut.
    WalManifestCopy(u64),
    /// The marker that the member has been repaired, and has not compared its hash with a peer's since.
    UnverifiedRepair,
    /// An empty file whose name records the founding of the member's log.
    Founding {
        /// The identifier of the founding.
        id: u64,
        /// Whether the log starts from a restored or imported store.
        is_restored: bool,
    },
    /// The marker that the member has been imported from etcd, and has not compared its hash with a peer's
    /// since.
    UnverifiedImport,
    /// The marker that an imported member has neither voted nor followed a leader, so that it can be given
    /// back to etcd.
    RollbackOpen,
    /// The marker that the member has founded a second cluster by accident, and must not start.
    Refounded,
    /// The marker that the member's committed entries conflict with its leader's, so that it must not start.
    Diverged,
    /// The marker that the history must be purged of the records that are obsolete at this compaction revision.
    Purge(u64),
}

impl FileName {
    /// The subdirectories of the data directory in which these files are stored.
    pub const DIRECTORIES: [&'static str; 2] = ["log", "history"];

    /// Returns the file's path relative to the data directory.
    pub fn path(self) -> PathBuf {
        match self {
            FileName::Wal(n) => format!("log/{n:016x}.walseg").into(),
            FileName::WalSpare(n) => format!("log/{n:016x}.spare").into(),
            FileName::History(n) => format!("history/{n:016x}.seg").into(),
            FileName::Index => "index.db".into(),
            FileName::Reserve => "reserve".into(),
            FileName::Incoming => "incoming".into(),
            FileName::Quarantine => "quarantine".into(),
            FileName::NewIndex => "index.new".into(),
            FileName::Repaired(n) => format!("repaired.{n:016x}").into(),
            FileName::WalManifest => "wal.manifest".into(),
            FileName::WalManifestCopy(n) => format!("wal.manifest.{n:016x}").into(),
            FileName::UnverifiedRepair => "repair.unverified".into(),
            FileName::Founding { id, is_restored: false } => format!("founding.{id:016x}").into(),
            FileName::Founding { id, is_restored: true } => format!("restored-founding.{id:016x}").into(),
            FileName::UnverifiedImport => "unverified".into(),
            FileName::RollbackOpen => "rollback-open".into(),
            FileName::Refounded => "refounded".into(),
            FileName::Diverged => "diverged".into(),
            FileName::Purge(n) => format!("purge.{n:016x}").into(),
        }
    }

    /// Parses a path produced by [`FileName::path`]. Returns `None` for any other path.
    pub fn parse(path: &Path) -> Option<FileName> {
        let text = path.to_str()?;
        match text {
            "index.db" => return Some(FileName::Index),
            "reserve" => return Some(FileName::Reserve),
            "incoming" => return Some(FileName::Incoming),
            "quarantine" => return Some(FileName::Quarantine),
            "index.new" => return Some(FileName::NewIndex),
            "wal.manifest" => return Some(FileName::WalManifest),
            "repair.unverified" => return Some(FileName::UnverifiedRepair),
            "unverified" => return Some(FileName::UnverifiedImport),
            "rollback-open" => return Some(FileName::RollbackOpen),
            "refounded" => return Some(FileName::Refounded),
            "diverged" => return Some(FileName::Diverged),
            _ => {}
        }
        let number = |digits: &str| {
            let canonical =
                digits.len() == 16 && digits.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
            canonical.then(|| u64::from_str_radix(digits, 16).ok()).flatten()
        };
        match text.rsplit_once('.')? {
            ("repaired", digits) => return number(digits).map(FileName::Repaired),
            ("purge", digits) => return number(digits).map(FileName::Purge),
            ("wal.manifest", digits) => return number(digits).map(FileName::WalManifestCopy),
            (name @ ("founding" | "restored-founding"), digits) => {
                return number(digits).map(|id| FileName::Founding { id, is_restored: name != "founding" });
            }
            _ => {}
        }
        let (directory, file) = text.split_once('/')?;
        let (digits, extension) = file.split_once('.')?;
        match (directory, extension) {
            ("log", "walseg") => number(digits).map(FileName::Wal),
            ("log", "spare") => number(digits).map(FileName::WalSpare),
            ("history", "seg") => number(digits).map(FileName::History),
            _ => None,
        }
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path().display().fmt(f)
    }
}

/// Specifies when the data of an [`Op::Write`] becomes durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The data is durable when the write completes, as with `O_DSYNC`.
    Synced,
    /// The data is durable after a later [`Op::Sync`] of the file.
    Cached,
    /// Like [`Durability::Cached`], but the backend may also drop everything before this write from the page
    /// cache. This is meant for large files that are written sequentially.
    DropBehind,
}

/// Says whether a read uses the kernel's page cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Caching {
    /// The data is read through the page cache, and stays there.
    #[default]
    Buffered,
    /// The data is not expected to be read again, so it should not displace other pages. If the file system
    /// supports direct I/O, only the sectors that hold the data are read.
    Direct,
}

/// A disk operation requested by a state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Writes `data` at `offset`.
    ///
    /// For WAL files and for all [`Durability::Synced`] writes, the offset and the length must be multiples
    /// of [`BLOCK_SIZE`]. A write past the end extends the file. WAL segments are preallocated and are never
    /// extended.
    Write {
        /// The file to write to.
        file: FileName,
        /// The offset in the file, in bytes.
        offset: u64,
        /// The bytes to write.
        data: Bytes,
        /// The point at which the data becomes durable.
        durability: Durability,
    },
    /// Makes all completed writes to a file durable, as with `fdatasync`.
    Sync {
        /// The file to sync.
        file: FileName,
    },
    /// Reads `len` bytes at `offset`. The read fails if it extends past the end of the file.
    Read {
        /// The file to read from.
        file: FileName,
        /// The offset in the file, in bytes.
        offset: u64,
        /// The number of bytes to read.
        len: usize,
        /// Whether the read should go through the page cache.
        caching: Caching,
    },
    /// Returns `len` bytes at `offset` as a read-only memory mapping, after bringing them into memory. A disk
    /// without a page cache returns a copy. The bytes must never be written again.
    ///
    /// The kernel may drop a mapped page and read it from the disk again, so the caller must verify the bytes
    /// on every access. They remain readable after the file is deleted. The operation fails if it extends
    /// past the end of the file, or if the process cannot have another mapping.
    Map {
        /// The file to map.
        file: FileName,
        /// The offset in the file, in bytes.
        offset: u64,
        /// The number of bytes to map.
        len: usize,
    },
    /// Creates a file, fills it with `len` zero bytes, and syncs both the file and its directory.
    Create {
        /// The file to create. It must not exist.
        file: FileName,
        /// The length of the new file, in bytes.
        len: u64,
    },
    /// Renames a file and syncs the directory.
    Rename {
        /// The current name of the file.
        from: FileName,
        /// The new name, which must not be in use.
        to: FileName,
    },
    /// Deletes a file and syncs the directory. Only [`crate::deletion::remove`] may create this operation.
    Remove {
        /// The file to delete.
        file: FileName,
    },
}

impl Op {
    /// Returns the file that the operation acts on. For a rename, this is the old name.
    #[inline]
    pub fn file(&self) -> FileName {
        match *self {
            Op::Write { file, .. }
            | Op::Sync { file }
            | Op::Read { file, .. }
            | Op::Map { file, .. }
            | Op::Create { file, .. }
            | Op::Remove { file } => file,
            Op::Rename { from, .. } => from,
        }
    }
}

impl fmt::Display for Op {
    /// Describes the operation for error messages. The data of a write is never included.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Op::Write { file, offset, data, .. } => {
                write!(f, "write {} bytes at {offset} of {file}", data.len())
            }
            Op::Sync { file } => write!(f, "sync {file}"),
            Op::Read { file, offset, len, .. } => write!(f, "read {len} bytes at {offset} of {file}"),
            Op::Map { file, offset, len } => write!(f, "map {len} bytes at {offset} of {file}"),
            Op::Create { file, len } => write!(f, "create {file} with {len} bytes"),
            Op::Rename { from, to } => write!(f, "rename {from} to {to}"),
            Op::Remove { file } => write!(f, "remove {file}"),
        }
    }
}

/// The component that issued an operation. The caller uses it to route the completion back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Owner {
    /// The WAL writer.
    Wal,
    /// The reader that fetches entries from the WAL for lagging followers.
    WalReader,
    /// The history, which stores the versions of keys.
    History,
    /// A checkpoint of the index.
    Checkpoint,
    /// The loader that reads index pages after a cache miss.
    Index,
    /// The component that creates and deletes [`FileName::Reserve`].
    Reserve,
    /// The receiver of a Raft snapshot, which writes [`FileName::Incoming`].
    Incoming,
    /// The scrub. A backend should serve its reads from the device, without using or filling the page cache.
    Scrub,
    /// The component that keeps small files such as [`FileName::Founding`] up to date.
    Marker,
}

/// Identifies an operation in flight, so that its completion can be matched to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Token {
    /// The component that is waiting for the completion.
    pub owner: Owner,
    /// A number chosen by the owner, which reuses it during one process run only to repeat the operation.
    pub id: u64,
}

/// The result of a disk operation.
pub type Outcome = Result<Output, DiskError>;

/// The value returned by a successful disk operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// The operation succeeded and returns no data.
    Done,
    /// The bytes returned by an [`Op::Read`] or an [`Op::Map`].
    Data(Bytes),
}

/// A failed disk operation.
///
/// Failed operations are not retried, except for those of [`Owner::Marker`], and as described at
/// [`DiskError::is_full`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{context}: {reason}")]
pub struct DiskError {
    /// A description of the operation, including the file and, where there is one, the offset.
    pub context: String,
    /// The category of the operating system's error.
    pub kind: std::io::ErrorKind,
    /// The operating system's error message.
    pub reason: String,
}

impl DiskError {
    /// Wraps an operating system error. `context` describes the operation that failed.
    pub fn new(context: impl Into<String>, error: &std::io::Error) -> DiskError {
        DiskError { context: context.into(), kind: error.kind(), reason: error.to_string() }
    }

    /// Returns whether the operation failed because the disk is full or a quota is exceeded.
    ///
    /// After this error, a write that has not been acknowledged may be retried with the same data at the same
    /// offset, and so may a change of names. A sync must never be retried.
    pub fn is_full(&self) -> bool {
        matches!(self.kind, std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded)
    }

    /// Wraps the error of a read. Errors with which the kernel reports unreadable or corrupt data get the
    /// kind [`std::io::ErrorKind::InvalidData`], so that [`DiskError::is_damage`] recognizes them.
    pub fn from_read(context: impl Into<String>, error: &std::io::Error) -> DiskError {
        use rustix::io::Errno;
        let mut wrapped = DiskError::new(context, error);
        // Populating a mapping reports `EFAULT` where an access would have raised `SIGBUS`.
        if let Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN | Errno::NODATA | Errno::FAULT) =
            Errno::from_io_error(error)
        {
            wrapped.kind = std::io::ErrorKind::InvalidData;
        }
        wrapped
    }

    /// Returns whether the error shows that stored data is lost: the file is missing, too short or
    /// unreadable. A failed write, or a lack of permissions or file descriptors, does not show that.
    pub fn is_damage(&self) -> bool {
        use std::io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
        matches!(self.kind, InvalidData | NotFound | UnexpectedEof)
    }

    /// Returns whether the operation failed because the file does not exist.
    pub fn is_missing(&self) -> bool {
        self.kind == std::io::ErrorKind::NotFound
    }
}

/// A blocking interface to storage that executes one operation at a time.
///
/// Startup and recovery use it before any event loop runs. Afterwards it is used by background threads.
pub trait Disk {
    /// Lists the files in the data directory with their lengths in bytes, sorted by [`FileName`]. Files with
    /// unrecognized names are omitted.
    ///
    /// # Errors
    ///
    /// Returns an error if a directory cannot be read.
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError>;

    /// Executes `op` and waits for it to complete.
    ///
    /// # Errors
    ///
    /// Returns an error if the operation fails.
    fn run(&mut self, op: Op) -> Outcome;
}

/// Reads exactly `len` bytes of `file` at `offset`, blocking until they are available.
///
/// # Errors
///
/// Returns an error if the read fails or extends past the end of the file.
pub fn read(disk: &mut dyn Disk, file: FileName, offset: u64, len: usize) -> Result<Bytes, DiskError> {
    match disk.run(Op::Read { file, offset, len, caching: Caching::Buffered })? {
        Output::Data(data) => {
            assert_eq!(data.len(), len, "a read of {file} returned the wrong number of bytes");
            Ok(data)
        }
        Output::Done => unreachable!("a read of {file} returned no data"),
    }
}

/// Makes room for `file` in a full cache of open files, by removing the next file in cyclic order. A store may
/// have more files than the cache, and reads of them are random, so the choice matters little.
fn evict_neighbour<T>(files: &mut std::collections::BTreeMap<FileName, T>, file: FileName) {
    if let Some((&neighbour, _)) = files.range(file..).next().or(files.first_key_value()) {
        files.remove(&neighbour);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reads_that_show_lost_data_are_damage() {
        use rustix::io::Errno;
        let is_damage = |errno: Errno| DiskError::from_read("read", &errno.into()).is_damage();
        assert_eq!([Errno::IO, Errno::BADMSG, Errno::NOENT].map(is_damage), [true; 3]);
        assert_eq!([Errno::MFILE, Errno::NOMEM, Errno::ACCESS].map(is_damage), [false; 3]);
        assert!(!DiskError::new("write", &Errno::IO.into()).is_damage());
    }

    #[test]
    fn file_names_round_trip_and_are_documented_and_foreign_names_are_rejected() {
        let page = include_str!("../../../docs/reference/data-directory.md");
        let documented: Vec<&str> = page.lines().filter_map(|row| row.split('|').nth(1)).collect();
        for name in [
            FileName::Wal(0),
            FileName::WalSpare(7),
            FileName::History(u64::MAX),
            FileName::Index,
            FileName::Reserve,
            FileName::Incoming,
            FileName::Quarantine,
            FileName::NewIndex,
            FileName::Repaired(2),
            FileName::Purge(5),
            FileName::WalManifest,
            FileName::WalManifestCopy(3),
            FileName::UnverifiedRepair,
            FileName::Founding { id: 9, is_restored: false },
            FileName::Founding { id: 9, is_restored: true },
            FileName::UnverifiedImport,
            FileName::RollbackOpen,
            FileName::Refounded,
            FileName::Diverged,
        ] {
            assert_eq!(FileName::parse(&name.path()), Some(name));
            let path = name.to_string();
            let number =
                path.split(['/', '.']).find(|part| u64::from_str_radix(part, 16).is_ok() && part.len() == 16);
            let pattern = format!("`{}`", number.map_or(path.clone(), |number| path.replace(number, "N")));
            assert!(documented.iter().any(|cell| cell.contains(&pattern)), "{pattern} is not documented");
        }
        for foreign in
            ["member/snap/db", "log/1.walseg", "log/000000000000000A.walseg", "history/x.seg", "index.db.bak"]
        {
            assert_eq!(FileName::parse(Path::new(foreign)), None, "{foreign}");
        }
    }
}
