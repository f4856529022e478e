//! Opens and reads the files of etcd's WAL. [`wal`](super::wal) decodes their contents.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use datadir::{DataDirError, etcd_segments};
use rustix::fs::{FlockOperation, SeekFrom, fcntl_lock, seek};
use rustix::io::Errno;

use super::database::EtcdState;
use super::entry::{MEMBERSHIP_CHANGE, v2_request};
use super::wal::{EtcdLog, WalPosition, segment_number};
use crate::error::ImportError;

/// Opens the segments in order, and checks that an etcd that must have stopped holds no lock on them.
///
/// The lock on the database is not enough, because a running etcd replaces that file when it defragments.
pub(crate) fn open_segments(wal: &Path, state: EtcdState) -> Result<Vec<(PathBuf, File)>, ImportError> {
    let mut segments = Vec::new();
    for path in etcd_segments(wal)? {
        let file = File::open(&path).map_err(|error| DataDirError::Io(path.clone(), "open", error))?;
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
/// requests keep their payload.
pub(crate) fn read_log(
    mut segments: Vec<(PathBuf, File)>,
    mut log: EtcdLog,
    start: Option<WalPosition>,
    applied: u64,
) -> Result<EtcdLog, ImportError> {
    let keeps_data =
        |index, kind, data: &[u8]| index > applied || kind == MEMBERSHIP_CHANGE || v2_request(data).is_some();
    segments.retain(|(path, _)| start.is_none_or(|start| segment_number(path) >= start.segment));
    let (mut contents, count) = (Vec::new(), segments.len());
    for (position, (path, file)) in segments.into_iter().enumerate() {
        let number = segment_number(&path);
        let offset = start.filter(|start| start.segment == number).map_or(0, |start| start.offset as usize);
        let failed = |error| DataDirError::Io(path.clone(), "read", error);
        let segment = read_written(&file, offset, &mut contents).map_err(failed)?;
        log.read_segment((number, offset), segment, position + 1 == count, keeps_data)
            .map_err(|damage| ImportError::Damaged(path, damage.to_string()))?;
    }
    Ok(log)
}

/// Reads `file` from `offset` on into the same place of `buffer`, and returns the buffer up to the end of the file's data.
/// The space that etcd has only preallocated is left out, if the file system reports it as a hole.
fn read_written<'b>(file: &File, offset: usize, buffer: &'b mut Vec<u8>) -> io::Result<&'b [u8]> {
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
    file.read_exact_at(&mut buffer[offset.min(end)..end], offset as u64)?;
    Ok(&buffer[..end])
}
