//! WAL I/O on a dedicated thread with blocking system calls, for hosts where io_uring is unavailable.
//!
//! This backend replaces [`dma`](super::dma) and gives the same guarantee: a synced write is durable when its
//! completion is reported. The thread takes all queued operations, in order, as one *group*. It performs the
//! group's writes, merging adjacent ones, and then issues one `fdatasync` for each file that needs it. Only
//! then does it report any of the group's operations as complete. The next group accumulates in the meantime,
//! as in a database's group commit.
//!
//! Writes bypass the page cache if the file system supports direct I/O. Otherwise a failed sync can leave
//! unwritten pages in the cache that are marked clean. This process does not rely on them: it never reads
//! back the WAL that it wrote, and after the first failure the thread performs no further writes or syncs.
#![allow(clippy::disallowed_methods, reason = "this I/O backend opens WAL files and runs its own thread")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, channel};

use bytes::Bytes;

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
pub type Done = Box<dyn FnOnce(Outcome) + Send>;

/// A handle to the thread that writes and syncs WAL segments.
///
/// After the handle is dropped, the thread finishes the queued operations and exits.
#[derive(Debug)]
pub struct LogThread {
    jobs: Sender<Job>,
}

enum Job {
    Run(Op, Done),
    Forget(FileName),
}

impl LogThread {
    /// Starts a thread that writes to the WAL segments in `directory`.
    ///
    /// The thread inherits the caller's CPU affinity. If a `recorder` is given, every operation is recorded.
    ///
    /// # Errors
    ///
    /// Returns an error if the thread cannot be spawned.
    pub fn start(directory: PathBuf, mode: Mode, recorder: Option<Recorder>) -> io::Result<LogThread> {
        let (jobs, waiting) = channel();
        let mut writer =
            Writer { directory, mode, recorder, open: BTreeMap::new(), buffer: Vec::new(), failed: None };
        std::thread::Builder::new().name("log".into()).spawn(move || writer.serve(&waiting))?;
        Ok(LogThread { jobs })
    }

    /// Queues a write or a sync of a WAL segment. `done` is called with the outcome.
    ///
    /// This never blocks. The queue is unbounded, so the caller must limit the number of operations in
    /// flight. After one operation has failed, all later ones fail with the same error.
    ///
    /// # Panics
    ///
    /// Panics if the thread has exited. The thread itself panics if `op` is neither a write nor a sync.
    pub fn submit(&self, op: Op, done: Done) {
        self.send(Job::Run(op, done));
    }

    /// Closes the thread's handle for `file` once the operations queued so far have finished. Call this when
    /// the file is renamed or deleted, so that a later file of the same name is opened afresh.
    ///
    /// # Panics
    ///
    /// Panics if the thread has exited.
    pub fn forget(&self, file: FileName) {
        self.send(Job::Forget(file));
    }

    fn send(&self, job: Job) {
        assert!(self.jobs.send(job).is_ok(), "the WAL thread has exited");
    }
}

/// The state of the WAL thread.
struct Writer {
    directory: PathBuf,
    mode: Mode,
    recorder: Option<Recorder>,
    open: BTreeMap<FileName, File>,
    /// A staging buffer. Direct I/O needs contiguous, aligned memory, so other data is copied here first.
    buffer: Vec<u8>,
    /// The first failure. Every later operation fails with the same error.
    failed: Option<DiskError>,
}

/// Adjacent writes to one file that are merged into a single system call.
struct Run {
    file: FileName,
    offset: u64,
    pieces: Vec<Bytes>,
}

impl Writer {
    /// Executes queued jobs in groups until the [`WalThread`] is dropped.
    fn serve(&mut self, waiting: &Receiver<Job>) {
        while let Ok(job) = waiting.recv() {
            let (mut group, mut bytes) = (Vec::new(), 0);
            let mut next = Some(job);
            while let Some(job) = next {
                match job {
                    Job::Run(op, done) => {
                        bytes += if let Op::Write { data, .. } = &op { data.len() } else { 0 };
                        group.push((op, done));
                    }
                    Job::Forget(file) => {
                        // Operations that were queued earlier must still use the old handle.
                        self.run_group(std::mem::take(&mut group));
                        self.open.remove(&file);
                    }
                }
                next = (bytes < GROUP_BYTES_MAX).then(|| waiting.try_recv().ok()).flatten();
            }
            self.run_group(group);
        }
    }

    fn run_group(&mut self, group: Vec<(Op, Done)>) {
        if group.is_empty() {
            return;
        }
        let (ops, dones): (Vec<Op>, Vec<Done>) = group.into_iter().unzip();
        if self.failed.is_none() {
            let recorder = self.recorder.clone();
            let begun: Vec<_> =
                recorder.iter().flat_map(|recorder| ops.iter().map(|op| recorder.begin(op))).collect();
            self.failed = self.carry_out(&ops).err();
            if let Some(recorder) = recorder {
                begun.into_iter().for_each(|begun| recorder.end(begun, self.failed.is_none()));
            }
        }
        // Release the data before reporting completion. The WAL writer can reuse a block's buffer only if it
        // holds the last reference.
        drop(ops);
        for done in dones {
            done(self.failed.clone().map_or(Ok(Output::Done), Err));
        }
    }

    /// Performs all writes in `ops`, then all syncs. After an error, it is unknown which of the writes are
    /// durable.
    fn carry_out(&mut self, ops: &[Op]) -> Result<(), DiskError> {
        let needs_sync = |durability| durability == Durability::Synced && !self.mode.dsync;
        let unsynced: BTreeSet<FileName> = ops
            .iter()
            .filter_map(|op| match *op {
                Op::Write { file, durability, .. } => needs_sync(durability).then_some(file),
                Op::Sync { file } => Some(file),
                _ => unreachable!("the WAL backend supports only writes and syncs, not: {op}"),
            })
            .collect();
        for run in runs(ops) {
            let context = format!("write {} bytes at {} of {}", run.len(), run.offset, run.file);
            self.write(&run).map_err(|error| DiskError::new(context, &error))?;
        }
        for file in unsynced {
            let synced = self.handle(file).and_then(File::sync_data);
            synced.map_err(|error| DiskError::new(format!("sync {file}"), &error))?;
        }
        Ok(())
    }

    fn write(&mut self, run: &Run) -> io::Result<()> {
        if let [piece] = &run.pieces[..]
            && piece.as_ptr().align_offset(BLOCK_SIZE) == 0
        {
            return self.handle(run.file)?.write_all_at(piece, run.offset);
        }
        let len = run.len();
        if self.buffer.len() < len + BLOCK_SIZE {
            self.buffer = vec![0; len + BLOCK_SIZE];
        }
        let start = self.buffer.as_ptr().align_offset(BLOCK_SIZE);
        let mut at = start;
        for piece in &run.pieces {
            self.buffer[at..at + piece.len()].copy_from_slice(piece);
            at += piece.len();
        }
        self.handle(run.file)?;
        self.open[&run.file].write_all_at(&self.buffer[start..at], run.offset)
    }

    fn handle(&mut self, file: FileName) -> io::Result<&File> {
        if !self.open.contains_key(&file) {
            let path = self.directory.join(file.path().file_name().expect("a WAL path ends in a file name"));
            let flags = [(self.mode.dsync, libc::O_DSYNC), (self.mode.direct, libc::O_DIRECT)];
            let flags = flags.into_iter().filter(|(wanted, _)| *wanted).fold(0, |all, (_, flag)| all | flag);
            let opened = OpenOptions::new().read(true).write(true).custom_flags(flags).open(path)?;
            self.open.insert(file, opened);
        }
        Ok(&self.open[&file])
    }
}

impl Run {
    fn len(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }

    fn end(&self) -> u64 {
        self.offset + self.len() as u64
    }
}

/// Returns the writes in `ops`, in order. A write that starts where the previous one ends is merged with it.
fn runs(ops: &[Op]) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::new();
    for op in ops {
        let Op::Write { file, offset, data, .. } = op else { continue };
        match runs.last_mut().filter(|last| last.file == *file && last.end() == *offset) {
            Some(last) => last.pieces.push(data.clone()),
            None => runs.push(Run { file: *file, offset: *offset, pieces: vec![data.clone()] }),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::file::FileDisk;
    use crate::disk::{Disk, read};

    const LOG: FileName = FileName::Log(1);

    /// A temporary data directory with one zero-filled WAL segment, deleted on drop.
    struct Scratch(PathBuf);

    impl Scratch {
        fn new(test: &str) -> Scratch {
            let path = std::env::temp_dir().join(format!("kontiki-thread-{}-{test}", std::process::id()));
            let _ = std::fs::remove_dir_all(&path);
            FileDisk::open(&path).unwrap().run(Op::Create { file: LOG, len: 1 << 20 }).unwrap();
            Scratch(path)
        }

        fn log(&self) -> PathBuf {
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
    fn run(log: &LogThread, ops: Vec<Op>) -> Vec<(usize, Outcome)> {
        let (send, ends) = channel();
        for (at, op) in ops.into_iter().enumerate() {
            let send = send.clone();
            log.submit(op, Box::new(move |outcome| send.send((at, outcome)).unwrap()));
        }
        drop(send);
        ends.iter().collect()
    }

    /// Returns the modes to test. Direct I/O is included only if the file system of `directory` supports it.
    fn modes(directory: &Path) -> Vec<Mode> {
        let path = directory.join(LOG.path().file_name().unwrap());
        let takes_direct = OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(path).is_ok();
        let direct = [Some(false), takes_direct.then_some(true)];
        let both = |direct| [false, true].map(|dsync| Mode { dsync, direct });
        direct.into_iter().flatten().flat_map(both).collect()
    }

    #[test]
    fn writes_complete_in_order_and_reach_the_file() {
        let scratch = Scratch::new("order");
        for mode in modes(&scratch.log()) {
            let log = LogThread::start(scratch.log(), mode, None).unwrap();
            // The blocks include two adjacent runs, an isolated block, and an overwrite of that block.
            let blocks = [0, 1, 2, 9, 10, 4, 4];
            let ops = blocks.iter().zip(1..).map(|(block, byte)| write(LOG, *block, byte)).collect();
            let ends = run(&log, ops);
            assert_eq!(ends, (0..blocks.len()).map(|at| (at, Ok(Output::Done))).collect::<Vec<_>>());
            let mut disk = FileDisk::open(&scratch.0).unwrap();
            for (block, byte) in [(0, 1), (1, 2), (2, 3), (3, 0), (4, 7), (9, 4), (10, 5)] {
                let found = read(&mut disk, LOG, block * BLOCK_SIZE as u64, BLOCK_SIZE).unwrap();
                assert!(found.iter().all(|found| *found == byte), "block {block}, {mode:?}");
            }
        }
    }

    #[test]
    fn adjacent_writes_are_merged() {
        let other = FileName::Log(2);
        let ops =
            [write(LOG, 0, 1), write(LOG, 1, 2), write(other, 2, 3), write(LOG, 2, 4), write(LOG, 4, 5)];
        let found: Vec<_> = runs(&ops).iter().map(|run| (run.file, run.offset, run.pieces.len())).collect();
        let block = BLOCK_SIZE as u64;
        let expected = [(LOG, 0, 2), (other, 2 * block, 1), (LOG, 2 * block, 1), (LOG, 4 * block, 1)];
        assert_eq!(found, expected);
    }

    #[test]
    fn nothing_is_written_after_a_failure() {
        let scratch = Scratch::new("failure");
        let log = LogThread::start(scratch.log(), Mode { dsync: false, direct: false }, None).unwrap();
        assert!(run(&log, vec![write(LOG, 0, 1)])[0].1.is_ok());
        let missing = FileName::Log(7);
        let error = run(&log, vec![write(missing, 0, 1)]).remove(0).1.unwrap_err();
        assert_eq!(error.kind, io::ErrorKind::NotFound, "{error}");
        assert!(error.to_string().contains("write 4096 bytes at 0 of log/0000000000000007.log"), "{error}");
        assert_eq!(run(&log, vec![write(LOG, 1, 2), Op::Sync { file: LOG }]).remove(1).1, Err(error));
        let found = read(&mut FileDisk::open(&scratch.0).unwrap(), LOG, BLOCK_SIZE as u64, 1).unwrap();
        assert_eq!(found[0], 0);
    }

    #[test]
    fn forgotten_file_is_reopened_by_name() {
        let scratch = Scratch::new("forget");
        let log = LogThread::start(scratch.log(), Mode { dsync: false, direct: false }, None).unwrap();
        run(&log, vec![write(LOG, 0, 1)]);
        let mut disk = FileDisk::open(&scratch.0).unwrap();
        let renamed = FileName::Log(2);
        log.forget(LOG);
        disk.run(Op::Rename { from: LOG, to: renamed }).unwrap();
        disk.run(Op::Create { file: LOG, len: 1 << 20 }).unwrap();
        run(&log, vec![write(LOG, 0, 2), write(renamed, 1, 3)]);
        let first =
            |disk: &mut FileDisk, file, block| read(disk, file, block * BLOCK_SIZE as u64, 1).unwrap()[0];
        assert_eq!(
            [first(&mut disk, LOG, 0), first(&mut disk, renamed, 0), first(&mut disk, renamed, 1)],
            [2, 1, 3]
        );
    }
}
