//! WAL I/O on a dedicated thread with blocking system calls, for hosts where io_uring is unavailable.
//!
//! This backend gives the same guarantee as io_uring: a synced write is durable when its
//! completion is reported. The thread takes all queued operations, in order, as one *group*. It performs the
//! group's writes, merging adjacent ones, and then issues one `fdatasync` for each file that needs it. Only
//! then does it report any of the group's operations as complete. The next group accumulates in the meantime,
//! as in a database's group commit.
//!
//! Writes bypass the page cache if the file system supports direct I/O. Otherwise a failed sync can leave
//! unwritten pages in the cache that are marked clean. This process does not rely on them: it reads back only
//! blocks that are durable, and after the first failure the thread performs no further writes or syncs.
//! A write that finds the disk full is the exception. It fails alone, and the WAL writer repeats it.
#![allow(clippy::disallowed_methods, reason = "this I/O backend opens WAL files and runs its own thread")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, channel};

use bytes::Bytes;

use super::partial_write::{write_all, write_all_vectored};
use super::record::Recorder;
use super::{BLOCK_SIZE, DiskError, Durability, FileName, Op, Outcome, Output};

/// No further operation is added to a group once its writes total this many bytes.
const GROUP_BYTES_MAX: usize = 1 << 20;

/// Specifies how [`WalThread`] opens WAL files and makes writes durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mode {
    /// Whether to open files with `O_DSYNC`. If false, synced writes are followed by `fdatasync`.
    pub dsync: bool,
    /// Whether to open files with `O_DIRECT`.
    pub direct: bool,
}

/// A callback that receives the outcome of an operation. It runs on the WAL thread.
pub type CompletionCallback = Box<dyn FnOnce(Outcome) + Send>;

/// A handle to the thread that writes and syncs WAL segments.
///
/// After the handle is dropped, the thread finishes the queued operations and exits.
#[derive(Debug)]
pub struct WalThread {
    jobs: Sender<Job>,
}

enum Job {
    Execute(Op, CompletionCallback),
    /// Closes the handle of one file, or of all files.
    Forget(Option<FileName>),
}

impl WalThread {
    /// Starts a thread that writes to the WAL segments in `directory`.
    ///
    /// If a `recorder` is given, every operation is recorded.
    ///
    /// # Errors
    ///
    /// Returns an error if the thread cannot be spawned.
    pub fn start(directory: PathBuf, mode: Mode, recorder: Option<Recorder>) -> io::Result<WalThread> {
        let (jobs, queue) = channel();
        let mut writer = Worker {
            directory,
            mode,
            recorder,
            open_files: BTreeMap::new(),
            buffer: Vec::new(),
            failure: None,
        };
        std::thread::Builder::new().name("log".into()).spawn(move || writer.run(&queue))?;
        Ok(WalThread { jobs })
    }

    /// Queues a write or a sync of a WAL segment. `done` is called with the outcome.
    ///
    /// This never blocks. The queue is unbounded, so the caller must limit the number of operations in
    /// flight. After one operation has failed, all later ones fail with the same error, unless it was a write
    /// that found the disk full.
    ///
    /// # Panics
    ///
    /// Panics if the thread has exited. The thread itself panics if `op` is neither a write nor a sync.
    pub fn submit(&self, op: Op, done: CompletionCallback) {
        self.send(Job::Execute(op, done));
    }

    /// Closes the thread's handle for `file` once the operations queued so far have finished. Call this when
    /// the file is renamed or deleted, so that a later file of the same name is opened afresh.
    ///
    /// # Panics
    ///
    /// Panics if the thread has exited.
    pub fn forget(&self, file: FileName) {
        self.send(Job::Forget(Some(file)));
    }

    /// Like [`WalThread::forget`], for all files.
    ///
    /// # Panics
    ///
    /// Panics if the thread has exited.
    pub fn forget_all(&self) {
        self.send(Job::Forget(None));
    }

    fn send(&self, job: Job) {
        assert!(self.jobs.send(job).is_ok(), "the WAL thread has exited");
    }
}

/// The state of the WAL thread.
struct Worker {
    directory: PathBuf,
    mode: Mode,
    recorder: Option<Recorder>,
    open_files: BTreeMap<FileName, File>,
    /// A staging buffer. Direct I/O needs aligned memory, so other data is copied here first.
    buffer: Vec<u8>,
    /// The first failure. Every later operation fails with the same error.
    failure: Option<DiskError>,
}

/// Adjacent writes to one file that are merged into a single system call.
struct MergedWrite {
    file: FileName,
    offset: u64,
    buffers: Vec<Bytes>,
}

impl Worker {
    /// Executes queued jobs in groups until the [`WalThread`] is dropped.
    fn run(&mut self, queue: &Receiver<Job>) {
        while let Ok(job) = queue.recv() {
            let (mut group, mut bytes) = (Vec::new(), 0);
            let mut next = Some(job);
            while let Some(job) = next {
                match job {
                    Job::Execute(op, done) => {
                        bytes += if let Op::Write { data, .. } = &op { data.len() } else { 0 };
                        group.push((op, done));
                    }
                    Job::Forget(file) => {
                        // Operations that were queued earlier must still use the old handle.
                        self.run_group(std::mem::take(&mut group));
                        self.open_files.retain(|open, _| file.is_some_and(|file| *open != file));
                    }
                }
                next = (bytes < GROUP_BYTES_MAX).then(|| queue.try_recv().ok()).flatten();
            }
            self.run_group(group);
        }
    }

    fn run_group(&mut self, group: Vec<(Op, CompletionCallback)>) {
        if group.is_empty() {
            return;
        }
        let (ops, callbacks): (Vec<Op>, Vec<CompletionCallback>) = group.into_iter().unzip();
        let mut refusals = BTreeMap::new();
        if self.failure.is_none() {
            let recorder = self.recorder.clone();
            let recorded: Vec<_> =
                recorder.iter().flat_map(|recorder| ops.iter().map(|op| recorder.begin(op))).collect();
            self.failure = self.execute(&ops, &mut refusals).err();
            if let Some(recorder) = recorder {
                for (at, recorded) in recorded.into_iter().enumerate() {
                    recorder.end(recorded, self.failure.is_none() && !refusals.contains_key(&at));
                }
            }
        }
        // Release the data before reporting completion. The WAL writer can reuse a block's buffer only if it
        // holds the last reference.
        drop(ops);
        for (at, done) in callbacks.into_iter().enumerate() {
            done(self.failure.clone().or_else(|| refusals.remove(&at)).map_or(Ok(Output::Done), Err));
        }
    }

    /// Performs all writes in `ops`, then all syncs. After an error, it is unknown which of the writes are
    /// durable. The writes that find the disk full are added to `refusals` instead, by their position in `ops`.
    fn execute(&mut self, ops: &[Op], refusals: &mut BTreeMap<usize, DiskError>) -> Result<(), DiskError> {
        let needs_sync = |durability| durability == Durability::Synced && !self.mode.dsync;
        let unsynced: BTreeSet<FileName> = ops
            .iter()
            .filter_map(|op| match *op {
                Op::Write { file, durability, .. } => needs_sync(durability).then_some(file),
                Op::Sync { file } => Some(file),
                _ => unreachable!("the WAL backend supports only writes and syncs, not: {op}"),
            })
            .collect();
        let mut writes = (0..ops.len()).filter(|at| matches!(ops[*at], Op::Write { .. }));
        for run in merge_writes(ops) {
            let context = || format!("write {} bytes at {} of {}", run.len(), run.offset, run.file);
            let outcome = self.write(&run).map_err(|error| DiskError::new(context(), &error));
            for at in writes.by_ref().take(run.buffers.len()) {
                match outcome.clone() {
                    Err(error) if error.is_full() => _ = refusals.insert(at, error),
                    outcome => outcome?,
                }
            }
        }
        for file in unsynced {
            let synced = self.handle(file).and_then(File::sync_data);
            // The kind is replaced, because a write whose sync has found the disk full must not be repeated.
            synced.map_err(|error| DiskError::new(format!("sync {file}"), &io::Error::other(error)))?;
        }
        Ok(())
    }

    fn write(&mut self, run: &MergedWrite) -> io::Result<()> {
        // The blocks of the WAL writer are always aligned.
        if run.buffers.iter().all(|buffer| buffer.as_ptr().align_offset(BLOCK_SIZE) == 0) {
            return write_all_vectored(self.handle(run.file)?, &run.buffers, run.offset);
        }
        let len = run.len();
        if self.buffer.len() < len + BLOCK_SIZE {
            self.buffer = vec![0; len + BLOCK_SIZE];
        }
        let start = self.buffer.as_ptr().align_offset(BLOCK_SIZE);
        let mut at = start;
        for buffer in &run.buffers {
            self.buffer[at..at + buffer.len()].copy_from_slice(buffer);
            at += buffer.len();
        }
        self.handle(run.file)?;
        write_all(&self.open_files[&run.file], &self.buffer[start..at], run.offset)
    }

    fn handle(&mut self, file: FileName) -> io::Result<&File> {
        if !self.open_files.contains_key(&file) {
            let path = self.directory.join(file.path().file_name().expect("a WAL path ends in a file name"));
            let flags = [(self.mode.dsync, libc::O_DSYNC), (self.mode.direct, libc::O_DIRECT)];
            let flags =
                flags.into_iter().filter(|(enabled, _)| *enabled).fold(0, |all, (_, flag)| all | flag);
            let opened = OpenOptions::new().read(true).write(true).custom_flags(flags).open(path)?;
            self.open_files.insert(file, opened);
        }
        Ok(&self.open_files[&file])
    }
}

impl MergedWrite {
    fn len(&self) -> usize {
        self.buffers.iter().map(Bytes::len).sum()
    }

    fn end(&self) -> u64 {
        self.offset + self.len() as u64
    }
}

/// Returns the writes in `ops`, in order. A write that starts where the previous one ends is merged with it.
fn merge_writes(ops: &[Op]) -> Vec<MergedWrite> {
    let mut merged: Vec<MergedWrite> = Vec::new();
    for op in ops {
        let Op::Write { file, offset, data, .. } = op else { continue };
        match merged.last_mut().filter(|last| last.file == *file && last.end() == *offset) {
            Some(last) => last.buffers.push(data.clone()),
            None => merged.push(MergedWrite { file: *file, offset: *offset, buffers: vec![data.clone()] }),
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::file::FileDisk;
    use crate::disk::{Disk, read};

    const SEGMENT: FileName = FileName::Wal(1);

    /// A temporary data directory with one zero-filled WAL segment, deleted on drop.
    struct Scratch(PathBuf);

    impl Scratch {
        fn new(test: &str) -> Scratch {
            let path = std::env::temp_dir().join(format!("kontiki-thread-{}-{test}", std::process::id()));
            let _ = std::fs::remove_dir_all(&path);
            FileDisk::open(&path).unwrap().run(Op::Create { file: SEGMENT, len: 1 << 20 }).unwrap();
            Scratch(path)
        }

        fn wal_dir(&self) -> PathBuf {
            self.0.join("log")
        }
    }

    impl Drop for Scratch {
        fn drop(&mut self) {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }

    fn write(file: FileName, block: u64, byte: u8) -> Op {
        let data = Bytes::from(vec![byte; BLOCK_SIZE]);
        Op::Write { file, offset: block * BLOCK_SIZE as u64, data, durability: Durability::Synced }
    }

    /// Runs `ops` and returns the position and outcome of each, in order of completion.
    fn run(wal: &WalThread, ops: Vec<Op>) -> Vec<(usize, Outcome)> {
        let (send, completions) = channel();
        for (at, op) in ops.into_iter().enumerate() {
            let send = send.clone();
            wal.submit(op, Box::new(move |outcome| send.send((at, outcome)).unwrap()));
        }
        drop(send);
        completions.iter().collect()
    }

    /// Returns the modes to test. Direct I/O is included only if the file system of `directory` supports it.
    fn modes(directory: &Path) -> Vec<Mode> {
        let path = directory.join(SEGMENT.path().file_name().unwrap());
        let supports_direct = OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(path).is_ok();
        let direct = [Some(false), supports_direct.then_some(true)];
        let both = |direct| [false, true].map(|dsync| Mode { dsync, direct });
        direct.into_iter().flatten().flat_map(both).collect()
    }

    #[test]
    fn writes_complete_in_order_and_reach_the_file() {
        let scratch = Scratch::new("order");
        for mode in modes(&scratch.wal_dir()) {
            let wal = WalThread::start(scratch.wal_dir(), mode, None).unwrap();
            // The blocks include two adjacent runs, an isolated block, and an overwrite of that block.
            let blocks = [0, 1, 2, 9, 10, 4, 4];
            let ops = blocks.iter().zip(1..).map(|(block, byte)| write(SEGMENT, *block, byte)).collect();
            let completions = run(&wal, ops);
            assert_eq!(completions, (0..blocks.len()).map(|at| (at, Ok(Output::Done))).collect::<Vec<_>>());
            let mut disk = FileDisk::open(&scratch.0).unwrap();
            for (block, byte) in [(0, 1), (1, 2), (2, 3), (3, 0), (4, 7), (9, 4), (10, 5)] {
                let found = read(&mut disk, SEGMENT, block * BLOCK_SIZE as u64, BLOCK_SIZE).unwrap();
                assert!(found.iter().all(|found| *found == byte), "block {block}, {mode:?}");
            }
        }
    }

    #[test]
    fn aligned_blocks_are_written_without_the_staging_buffer() {
        let scratch = Scratch::new("aligned");
        let memory = Bytes::from_iter((0..4 * BLOCK_SIZE).map(|at| (at % 251) as u8));
        let aligned = memory.slice(memory.as_ptr().align_offset(BLOCK_SIZE)..);
        let buffers = vec![aligned.slice(BLOCK_SIZE..3 * BLOCK_SIZE), aligned.slice(..BLOCK_SIZE)];
        for (mode, offset) in modes(&scratch.wal_dir()).into_iter().zip((0..).step_by(4 * BLOCK_SIZE)) {
            let (directory, open_files) = (scratch.wal_dir(), BTreeMap::new());
            let mut worker =
                Worker { directory, mode, recorder: None, open_files, buffer: Vec::new(), failure: None };
            worker.write(&MergedWrite { file: SEGMENT, offset, buffers: buffers.clone() }).unwrap();
            let found =
                read(&mut FileDisk::open(&scratch.0).unwrap(), SEGMENT, offset, 3 * BLOCK_SIZE).unwrap();
            assert!(found == buffers.concat() && worker.buffer.is_empty(), "{mode:?}");
        }
    }

    #[test]
    fn adjacent_writes_are_merged() {
        let other = FileName::Wal(2);
        let ops = [
            write(SEGMENT, 0, 1),
            write(SEGMENT, 1, 2),
            write(other, 2, 3),
            write(SEGMENT, 2, 4),
            write(SEGMENT, 4, 5),
        ];
        let found: Vec<_> =
            merge_writes(&ops).iter().map(|run| (run.file, run.offset, run.buffers.len())).collect();
        let block = BLOCK_SIZE as u64;
        let expected =
            [(SEGMENT, 0, 2), (other, 2 * block, 1), (SEGMENT, 2 * block, 1), (SEGMENT, 4 * block, 1)];
        assert_eq!(found, expected);
    }

    #[test]
    fn nothing_is_written_after_a_failure() {
        let scratch = Scratch::new("failure");
        let wal = WalThread::start(scratch.wal_dir(), Mode { dsync: false, direct: false }, None).unwrap();
        assert!(run(&wal, vec![write(SEGMENT, 0, 1)])[0].1.is_ok());
        let missing = FileName::Wal(7);
        let error = run(&wal, vec![write(missing, 0, 1)]).remove(0).1.unwrap_err();
        assert_eq!(error.kind, io::ErrorKind::NotFound, "{error}");
        assert!(
            error.to_string().contains("write 4096 bytes at 0 of log/0000000000000007.walseg"),
            "{error}"
        );
        assert_eq!(run(&wal, vec![write(SEGMENT, 1, 2), Op::Sync { file: SEGMENT }]).remove(1).1, Err(error));
        let found = read(&mut FileDisk::open(&scratch.0).unwrap(), SEGMENT, BLOCK_SIZE as u64, 1).unwrap();
        assert_eq!(found[0], 0);
    }

    /// Every write to `/dev/full` fails with `ENOSPC`, and every sync with `EINVAL`.
    #[test]
    fn write_that_finds_the_disk_full_fails_alone_but_a_failed_sync_is_final() {
        let (scratch, full) = (Scratch::new("full"), FileName::Wal(2));
        std::os::unix::fs::symlink("/dev/full", scratch.0.join(full.path())).unwrap();
        let wal = WalThread::start(scratch.wal_dir(), Mode { dsync: true, direct: false }, None).unwrap();
        let results = |ops| -> Vec<_> {
            let is_full = |(_, outcome): (_, Outcome)| outcome.map(drop).map_err(|error| error.is_full());
            run(&wal, ops).into_iter().map(is_full).collect()
        };
        let sync = |file| Op::Sync { file };
        let ops = vec![
            write(SEGMENT, 0, 1),
            sync(SEGMENT),
            write(full, 0, 2),
            write(full, 1, 3),
            write(SEGMENT, 1, 4),
        ];
        assert_eq!(results(ops), [Ok(()), Ok(()), Err(true), Err(true), Ok(())]);
        assert_eq!(results(vec![write(SEGMENT, 2, 5)]), [Ok(())]);
        assert_eq!(results(vec![sync(full), write(SEGMENT, 3, 6)]), [Err(false), Err(false)]);
    }

    #[test]
    fn forgotten_file_is_reopened_by_name() {
        let scratch = Scratch::new("forget");
        let wal = WalThread::start(scratch.wal_dir(), Mode { dsync: false, direct: false }, None).unwrap();
        run(&wal, vec![write(SEGMENT, 0, 1)]);
        let mut disk = FileDisk::open(&scratch.0).unwrap();
        let renamed = FileName::Wal(2);
        wal.forget(SEGMENT);
        disk.run(Op::Rename { from: SEGMENT, to: renamed }).unwrap();
        disk.run(Op::Create { file: SEGMENT, len: 1 << 20 }).unwrap();
        run(&wal, vec![write(SEGMENT, 0, 2), write(renamed, 1, 3)]);
        let first =
            |disk: &mut FileDisk, file, block| read(disk, file, block * BLOCK_SIZE as u64, 1).unwrap()[0];
        assert_eq!(
            [first(&mut disk, SEGMENT, 0), first(&mut disk, renamed, 0), first(&mut disk, renamed, 1)],
            [2, 1, 3]
        );
    }
}
