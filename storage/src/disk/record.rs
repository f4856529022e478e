//! Records a server's disk operations, so that tests can reconstruct the state after a power failure.
//!
//! Recording is a test aid and is inactive unless a [`Recorder`] is configured. One recorder serves all disks
//! of a process. It writes one record just before an operation is passed to the operating system, and another
//! when the operation has finished, before the completion is reported to any other component. If a client
//! received a response at time `t` on the same clock, every operation that the response depends on therefore
//! has an end record earlier than `t`. Reads are not recorded.
//!
//! The file is a sequence of records. All integers are little-endian.
//!
//! ```text
//! len u32 | kind u8 | at u64 | id u64 | body          len is the number of bytes after it
//!
//! kind 1  begin, body:  op u8 | path | …              1 write:  durable u8 | offset u64 | the bytes
//!                                                     2 sync
//!                                                     3 create: length u64
//!                                                     4 rename: path, the new name
//!                                                     5 remove
//! kind 2  end, body:    ok u8
//! ```
//!
//! `at` is `CLOCK_MONOTONIC` in nanoseconds and never decreases from one record to the next. `id` pairs the
//! two records of an operation. A path is a `u16` length followed by that many bytes, and is relative to the
//! data directory. `durable` is 1 if the write is durable when it completes. The last record may be
//! incomplete if the process was killed.
#![allow(clippy::disallowed_methods, reason = "the recorder writes a file and reads the clock")]

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::{Arc, Mutex};

use rustix::time::{ClockId, clock_gettime};

use super::{Disk, DiskError, Durability, FileName, Op, Outcome};

const BEGIN: u8 = 1;
const END: u8 = 2;

const WRITE: u8 = 1;
const SYNC: u8 = 2;
const CREATE: u8 = 3;
const RENAME: u8 = 4;
const REMOVE: u8 = 5;

/// Appends disk operations to a recording. Clones write to the same file.
///
/// All methods that record an operation panic if the recording cannot be written, because an incomplete
/// recording would mislead the test that reads it.
#[derive(Clone, Debug)]
pub struct Recorder {
    shared: Arc<Mutex<Recording>>,
}

#[derive(Debug)]
struct Recording {
    file: File,
    next_id: u64,
}

/// An operation whose beginning has been recorded. Pass it to [`Recorder::end`] when it finishes.
///
/// It holds no ID for a read, since reads are not recorded.
#[derive(Debug)]
#[must_use = "without an end record, the operation is treated as still in flight"]
pub struct RecordedOp(Option<u64>);

impl Recorder {
    /// Starts a recording in a new file at `path`.
    ///
    /// # Errors
    ///
    /// Returns an error if the file already exists or cannot be created.
    pub fn create(path: &Path) -> io::Result<Recorder> {
        let file = File::create_new(path)?;
        Ok(Recorder { shared: Arc::new(Mutex::new(Recording { file, next_id: 0 })) })
    }

    /// Records that `op` is about to be passed to the operating system.
    pub fn begin(&self, op: &Op) -> RecordedOp {
        let mut body = Vec::new();
        match op {
            Op::Read { .. } | Op::Map { .. } => return RecordedOp(None),
            Op::Write { file, offset, data, durability } => {
                put_op(&mut body, WRITE, *file);
                body.push(u8::from(*durability == Durability::Synced));
                body.extend(offset.to_le_bytes());
                body.extend(data);
            }
            Op::Sync { file } => put_op(&mut body, SYNC, *file),
            Op::Create { file, len } => {
                put_op(&mut body, CREATE, *file);
                body.extend(len.to_le_bytes());
            }
            Op::Rename { from, to } => {
                put_op(&mut body, RENAME, *from);
                put_path(&mut body, &to.path());
            }
            Op::Remove { file } => put_op(&mut body, REMOVE, *file),
        }
        RecordedOp(Some(self.append(BEGIN, None, &body)))
    }

    /// Records that a file that has no [`FileName`] is about to be renamed. Both paths are relative to the
    /// data directory.
    pub fn begin_rename(&self, from: &Path, to: &Path) -> RecordedOp {
        let mut body = vec![RENAME];
        put_path(&mut body, from);
        put_path(&mut body, to);
        RecordedOp(Some(self.append(BEGIN, None, &body)))
    }

    /// Records that an operation has finished. `ok` is whether it succeeded.
    pub fn end(&self, recorded_op: RecordedOp, ok: bool) {
        if let RecordedOp(Some(id)) = recorded_op {
            self.append(END, Some(id), &[u8::from(ok)]);
        }
    }

    /// Appends a record and returns its operation ID. A new ID is assigned if `id` is `None`.
    fn append(&self, kind: u8, id: Option<u64>, body: &[u8]) -> u64 {
        let mut recording = self.shared.lock().expect("the recorder lock is not poisoned");
        let id = id.unwrap_or_else(|| {
            recording.next_id += 1;
            recording.next_id
        });
        // Read the clock while holding the lock, so that timestamps in the file never decrease.
        let at = monotonic_ns();
        let len = size_of_val(&kind) + size_of_val(&at) + size_of_val(&id) + body.len();
        let mut record = Vec::with_capacity(size_of::<u32>() + len);
        record.extend(u32::try_from(len).expect("a record is smaller than 4 GiB").to_le_bytes());
        record.push(kind);
        record.extend(at.to_le_bytes());
        record.extend(id.to_le_bytes());
        record.extend(body);
        recording.file.write_all(&record).expect("cannot write to the disk recording");
        id
    }
}

fn put_op(body: &mut Vec<u8>, op_code: u8, file: FileName) {
    body.push(op_code);
    put_path(body, &file.path());
}

fn put_path(body: &mut Vec<u8>, path: &Path) {
    let bytes = path.as_os_str().as_encoded_bytes();
    body.extend(u16::try_from(bytes.len()).expect("a data file path is shorter than 64 KiB").to_le_bytes());
    body.extend(bytes);
}

fn monotonic_ns() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

/// A [`Disk`] that records every operation it passes to an inner disk.
#[derive(Debug)]
pub struct RecordingDisk<D> {
    disk: D,
    recorder: Recorder,
}

impl<D: Disk> RecordingDisk<D> {
    /// Wraps `disk` so that its operations are written to `recorder`.
    pub fn new(disk: D, recorder: Recorder) -> RecordingDisk<D> {
        RecordingDisk { disk, recorder }
    }
}

impl<D: Disk> Disk for RecordingDisk<D> {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        self.disk.list()
    }

    fn run(&mut self, op: Op) -> Outcome {
        let recorded_op = self.recorder.begin(&op);
        let outcome = self.disk.run(op);
        self.recorder.end(recorded_op, outcome.is_ok());
        outcome
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::disk::mem::MemDisk;

    /// Decodes a recording into the kind, ID and body of each record.
    fn records(mut bytes: &[u8]) -> Vec<(u8, u64, Vec<u8>)> {
        let (mut decoded, mut last) = (Vec::new(), 0);
        while let Some((len, rest)) = bytes.split_first_chunk() {
            let (record, rest) = rest.split_at(u32::from_le_bytes(*len) as usize);
            let number = |at: usize| u64::from_le_bytes(*record[at..].first_chunk().unwrap());
            assert!(number(1) >= last, "timestamps must not decrease");
            last = number(1);
            decoded.push((record[0], number(9), record[17..].to_vec()));
            bytes = rest;
        }
        decoded
    }

    #[test]
    fn each_operation_has_a_begin_and_an_end_record() {
        let path = std::env::temp_dir().join(format!("kontiki-record-{}", std::process::id()));
        let recorder = Recorder::create(&path).unwrap();
        assert!(Recorder::create(&path).is_err(), "an existing recording must not be overwritten");
        let mut disk = RecordingDisk::new(MemDisk::new(), recorder.clone());
        let (file, to) = (FileName::WalSpare(1), FileName::Wal(2));
        disk.run(Op::Create { file, len: 4096 }).unwrap();
        let data = Bytes::from_static(b"abc");
        disk.run(Op::Write { file, offset: 7, data, durability: Durability::Cached }).unwrap();
        disk.run(Op::Read { file, offset: 7, len: 3, caching: crate::disk::Caching::Buffered }).unwrap();
        disk.run(Op::Rename { from: file, to }).unwrap();
        disk.run(Op::Remove { file }).unwrap_err();
        recorder.end(recorder.begin_rename("a".as_ref(), "b".as_ref()), true);
        let decoded = records(&std::fs::read(&path).unwrap());
        std::fs::remove_file(&path).unwrap();

        let (spare, log) = (b"\x1a\0log/0000000000000001.spare", b"\x1b\0log/0000000000000002.walseg");
        let bodies: [Vec<u8>; 5] = [
            [&[CREATE], &spare[..], &4096_u64.to_le_bytes()].concat(),
            [&[WRITE], &spare[..], &[0], &7_u64.to_le_bytes(), b"abc"].concat(),
            [&[RENAME], &spare[..], log].concat(),
            [&[REMOVE], &spare[..]].concat(),
            b"\x04\x01\0a\x01\0b".to_vec(),
        ];
        let expected = bodies
            .into_iter()
            .zip(1..)
            .flat_map(|(body, id)| [(BEGIN, id, body), (END, id, vec![u8::from(id != 4)])]);
        assert_eq!(decoded, expected.collect::<Vec<_>>());
    }
}
