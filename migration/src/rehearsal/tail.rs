//! Reads etcd's WAL while etcd appends to it.
//!
//! A record that is being written looks like a damaged one, so the reading just ends before it, and is tried again later.
//! Real damage therefore shows only as a lack of progress. The import checks the end of the WAL when etcd has stopped.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use datadir::{DataDirError, etcd_segments, links};
use storage::wal::Identity;

use crate::etcd::wal::{EtcdLog, WalPosition, frame_len, segment_number};

/// The size of one read, unless a record is larger.
const READ_BYTES: u64 = 256 << 10;

/// A position in etcd's WAL, and the part of the log that has been read up to it.
pub(super) struct WalTail {
    pub log: EtcdLog,
    dir: PathBuf,
    segment: u64,
    path: PathBuf,
    file: File,
    offset: u64,
}

impl WalTail {
    /// Prepares to read the WAL of `identity` in `dir` from `start` on. Returns `None` if etcd has deleted that segment.
    pub(super) fn open(
        dir: &Path,
        identity: Identity,
        start: WalPosition,
    ) -> Result<Option<WalTail>, DataDirError> {
        Ok(open_segment(dir, start.segment)?.map(|(path, file)| WalTail {
            log: EtcdLog::of(identity),
            dir: dir.to_owned(),
            segment: start.segment,
            path,
            file,
            offset: start.offset,
        }))
    }

    /// Adds some more records to `log`, and returns their size in bytes. It is 0 at the end of the WAL.
    pub(super) fn read(&mut self) -> Result<usize, DataDirError> {
        loop {
            let len = self.read_in_segment()?;
            if len > 0 {
                return Ok(len);
            }
            let Some((path, file)) = open_segment(&self.dir, self.segment + 1)? else { return Ok(0) };
            // etcd has completed this segment before it gave the next one its name, but possibly after the last read.
            let len = self.read_in_segment()?;
            if len > 0 {
                return Ok(len);
            }
            self.segment += 1;
            self.path = path;
            self.file = file;
            self.offset = 0;
        }
    }

    /// Returns the highest index among the entries and the snapshot records in `log`, or 0 if there are none.
    pub(super) fn last_index(&self) -> u64 {
        let snapshots = self.log.snapshots.iter().map(|snapshot| snapshot.id.index);
        snapshots.chain(self.log.entries.last().map(|last| last.id.index)).max().unwrap_or(0)
    }

    fn read_in_segment(&mut self) -> Result<usize, DataDirError> {
        let failed = |error| DataDirError::Io(self.path.clone(), "read", error);
        let rest_bytes = self.file.metadata().map_err(failed)?.len().saturating_sub(self.offset);
        let mut bytes = self.read_bytes(READ_BYTES.min(rest_bytes)).map_err(failed)?;
        if let Some(len) = frame_len(&bytes).filter(|len| *len > bytes.len() && *len as u64 <= rest_bytes) {
            bytes = self.read_bytes(len as u64).map_err(failed)?;
        }
        let len = self.log.read_complete_records(self.segment, self.offset, &bytes);
        self.offset += len as u64;
        Ok(len)
    }

    /// Reads up to `len` bytes. etcd shortens a segment when it completes it.
    fn read_bytes(&self, len: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len as usize];
        let len = self.file.read_at(&mut bytes, self.offset)?;
        bytes.truncate(len);
        Ok(bytes)
    }
}

fn open_segment(dir: &Path, number: u64) -> Result<Option<(PathBuf, File)>, DataDirError> {
    let Some(path) = etcd_segments(dir)?.into_iter().find(|path| segment_number(path) == number) else {
        return Ok(None);
    };
    let file = links::open(&path).map_err(|error| DataDirError::Io(path.clone(), "open", error))?;
    Ok(Some((path, file)))
}
