//! Opens and reads the files of etcd's WAL. [`wal`](super::wal) decodes their contents.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use datadir::{DataDirError, etcd_segments, links};
use rustix::fs::{FlockOperation, SeekFrom, fcntl_lock, seek};
use rustix::io::Errno;

use super::database::EtcdState;
use super::entry::{MEMBERSHIP_CHANGE, v2_request};
use super::wal::{EtcdLog, WalPosition, segment_number};
use crate::error::ImportError;

/// The size of one read of a segment.
const READ_BYTES: usize = 256 << 10;

/// A function that is called before each read or write, with its size in bytes. It may pause, and its error fails the
/// operation.
pub(crate) type OnIo<'a> = &'a dyn Fn(usize) -> io::Result<()>;

/// Opens the segments in order, and checks that an etcd that must have stopped holds no lock on them.
///
/// The lock on the database is not enough, because a running etcd replaces that file when it defragments.
pub(crate) fn open_segments(wal: &Path, state: EtcdState) -> Result<Vec<(PathBuf, File)>, ImportError> {
    let mut segments = Vec::new();
    for path in etcd_segments(wal)? {
        let file = links::open(&path).map_err(|error| DataDirError::Io(path.clone(), "open", error))?;
        let locked = match state {
            EtcdState::Stopped => fcntl_lock(&file, FlockOperation::NonBlockingLockShared),
            EtcdState::Running => Ok(()),
        };
        match locked {
            Ok(()) => segments.push((path, file)),
            Err(Errno::AGAIN | Errno::ACCESS) => {
                return Err(DataDirError::Locked(wal.to_owned(), None).into());
            }
            Err(error) => return Err(DataDirError::Io(path, "lock", error.into()).into()),
        }
    }
    if segments.is_empty() { Err(ImportError::WalMissing(wal.to_owned())) } else { Ok(segments) }
}

/// Adds the WAL to `log`, from `start` on if that is given. Of the entries up to `applied`, only membership changes and v2
/// requests keep their payload. `on_io` is also called for each entry that is decoded.
pub(crate) fn read_log(
    mut segments: Vec<(PathBuf, File)>,
    mut log: EtcdLog,
    start: Option<WalPosition>,
    applied: u64,
    on_io: OnIo<'_>,
) -> Result<EtcdLog, ImportError> {
    let keeps_data = |index, kind, data: &[u8]| {
        // A failure shows again in the caller's next operation.
        let _ = on_io(0);
        index > applied || kind == MEMBERSHIP_CHANGE || v2_request(data).is_some()
    };
    segments.retain(|(path, _)| start.is_none_or(|start| segment_number(path) >= start.segment));
    let (mut contents, count) = (Vec::new(), segments.len());
    for (position, (path, file)) in segments.into_iter().enumerate() {
        let number = segment_number(&path);
        let offset = start.filter(|start| start.segment == number).map_or(0, |start| start.offset as usize);
        let failed = |error| DataDirError::Io(path.clone(), "read", error);
        let is_last = position + 1 == count;
        // If a running etcd appended during a pause, the last segment would seem to have a gap.
        let on_read = |bytes| if is_last { Ok(()) } else { on_io(bytes) };
        let segment = read_written(&file, offset, &mut contents, &on_read).map_err(failed)?;
        log.read_segment((number, offset), segment, is_last, keeps_data)
            .map_err(|damage| ImportError::Damaged(path, damage.to_string()))?;
    }
    Ok(log)
}

/// Reads `file` from `offset` on into the same place of `buffer`, and returns the buffer up to the end of the file's data.
/// The space that etcd has only preallocated is left out, if the file system reports it as a hole.
fn read_written<'b>(
    file: &File,
    offset: usize,
    buffer: &'b mut Vec<u8>,
    on_read: OnIo<'_>,
) -> io::Result<&'b [u8]> {
    let mut end = 0;
    loop {
        match seek(file, SeekFrom::Data(end)).and_then(|data| seek(file, SeekFrom::Hole(data))) {
            Ok(hole) if hole > end => end = hole,
            Err(Errno::NXIO) => break,
            _ => {
                end = file.metadata()?.len();
                break;
            }
        }
    }
    let end = end as usize;
    if buffer.len() < end {
        // The pages of a new buffer are not touched before `offset`.
        *buffer = vec![0; end];
    }
    for start in (offset..end).step_by(READ_BYTES) {
        let piece = &mut buffer[start..end.min(start + READ_BYTES)];
        on_read(piece.len())?;
        file.read_exact_at(piece, start as u64)?;
    }
    Ok(&buffer[..end])
}
