//! WAL I/O for the io_uring backend, using glommio.
//!
//! Files are opened for direct I/O, and several writes may be in flight at once. With `O_DSYNC`, each write
//! is durable when it completes. Only the WAL is written this way: its writes are whole aligned blocks in
//! preallocated, zero-filled files that never grow. All other files are accessed through
//! [`file`](super::file) on background threads.
//!
//! Two properties of glommio 0.9 affect this module:
//!
//! - glommio reads from the first direct-I/O file that a thread opens on a device, and polls for all later
//!   completions if that read succeeds. A read of a hole succeeds even if the device cannot be polled, and
//!   every write then fails. Segments have holes after a sparse copy of the data directory. Files are
//!   therefore opened for writing only, so that the read fails and completions always arrive by interrupt.
//! - An abandoned write keeps its buffer until the kernel has finished it. The future of a write is therefore
//!   never dropped.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;

use glommio::GlommioError;
use glommio::io::{DmaFile, OpenOptions};

use super::record::Recorder;
use super::{DiskError, Durability, FileName, Op, Outcome, Output};

/// The maximum number of attempts to open a file.
const OPEN_ATTEMPTS_MAX: usize = 10;

/// Writes and syncs WAL segments on the current glommio executor.
#[derive(Debug)]
pub struct DmaWal {
    directory: PathBuf,
    open_files: RefCell<BTreeMap<FileName, Rc<DmaFile>>>,
    /// Whether files are opened with `O_DSYNC`.
    synced: bool,
    recorder: Option<Recorder>,
}

impl DmaWal {
    /// Creates a backend for the WAL segments in `directory`. Files are opened on first use.
    ///
    /// If `synced` is true, every write is durable when it completes. If a `recorder` is given, every
    /// operation is recorded.
    pub fn new(directory: PathBuf, synced: bool, recorder: Option<Recorder>) -> DmaWal {
        DmaWal { directory, open_files: RefCell::default(), synced, recorder }
    }

    /// Executes a write or a sync of a WAL segment.
    ///
    /// # Errors
    ///
    /// Returns an error if the file cannot be opened, the operation fails, or a write is short.
    ///
    /// # Panics
    ///
    /// Panics if `op` is neither a write nor a sync, or if the durability of a write does not match the
    /// `synced` argument of [`DmaWal::new`].
    pub async fn run(&self, op: Op) -> Outcome {
        let context = op.to_string();
        let recorded_op = self.recorder.as_ref().map(|recorder| (recorder, recorder.begin(&op)));
        let outcome = match op {
            Op::Write { file, offset, data, durability } => {
                assert_eq!(
                    self.synced,
                    durability == Durability::Synced,
                    "write durability does not match the WAL's sync mode: {context}"
                );
                self.write(file, offset, &data).await
            }
            Op::Sync { file } => self.sync(file).await,
            _ => unreachable!("the WAL backend supports only writes and syncs, not: {context}"),
        };
        if let Some((recorder, recorded_op)) = recorded_op {
            recorder.end(recorded_op, outcome.is_ok());
        }
        outcome.map(|()| Output::Done).map_err(|error| DiskError::new(context, &error))
    }

    async fn write(&self, file: FileName, offset: u64, data: &[u8]) -> std::io::Result<()> {
        let handle = self.handle(file).await?;
        let mut buffer = handle.alloc_dma_buffer(data.len());
        buffer.as_bytes_mut()[..data.len()].copy_from_slice(data);
        let written = handle.write_at(buffer, offset).await.map_err(os_error)?;
        match written == data.len() {
            true => Ok(()),
            false => Err(std::io::Error::new(
                std::io::ErrorKind::WriteZero,
                format!("short write: {written} of {} bytes", data.len()),
            )),
        }
    }

    async fn sync(&self, file: FileName) -> std::io::Result<()> {
        self.handle(file).await?.fdatasync().await.map_err(os_error)
    }

    async fn handle(&self, file: FileName) -> std::io::Result<Rc<DmaFile>> {
        if let Some(handle) = self.open_files.borrow().get(&file) {
            return Ok(Rc::clone(handle));
        }
        let path = self.directory.join(file.path().file_name().expect("a WAL path ends in a file name"));
        let mut options = OpenOptions::new();
        options.write(true);
        if self.synced {
            options.custom_flags(libc::O_DSYNC);
        }
        let handle =
            Rc::new(open_with_retries(async || options.dma_open(&path).await.map_err(os_error)).await?);
        // A concurrent write may have opened the file in the meantime. Both handles refer to the same file,
        // so the first one is kept.
        Ok(Rc::clone(self.open_files.borrow_mut().entry(file).or_insert(handle)))
    }

    /// Drops the cached handle for `file`. Call this when the file is renamed or deleted, so that a later
    /// file of the same name is opened afresh.
    pub fn forget(&self, file: FileName) {
        self.open_files.borrow_mut().remove(&file);
    }

    /// Drops all cached handles.
    pub fn forget_all(&self) {
        self.open_files.borrow_mut().clear();
    }
}

/// Calls `open` until it does not time out, at most [`OPEN_ATTEMPTS_MAX`] times.
///
/// Opening a file needs one of the ring's kernel workers. If the kernel cannot start the first worker, it
/// cancels the request, which glommio reports as a timeout. Unlike a failed write or sync, a failed open
/// leaves no doubt about the file's contents, so it can be repeated.
async fn open_with_retries<T>(open: impl AsyncFn() -> std::io::Result<T>) -> std::io::Result<T> {
    for _ in 1..OPEN_ATTEMPTS_MAX {
        match open().await {
            Err(error) if error.kind() == std::io::ErrorKind::TimedOut => {}
            outcome => return outcome,
        }
    }
    open().await
}

/// Removes the debug text that glommio adds to an error. [`DiskError`] names the operation and the file.
fn os_error(error: GlommioError<()>) -> std::io::Error {
    match error {
        GlommioError::EnhancedIoError { source, .. } => source,
        error => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::io::ErrorKind::{NotFound, TimedOut};
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    /// Regression test: a member whose first segment started with a hole could not write its WAL.
    #[test]
    #[allow(clippy::disallowed_methods, reason = "the test needs a real file with a hole")]
    fn sparse_segment_can_be_written() {
        let (directory, file) = (tempfile::tempdir().unwrap(), FileName::Wal(1));
        let path = directory.path().join(file.path().file_name().unwrap());
        std::fs::File::create(&path).unwrap().set_len(1 << 20).unwrap();
        // There is nothing to check on a host that blocks io_uring.
        let Ok(executor) = glommio::LocalExecutorBuilder::default().make() else { return };

        let wal = DmaWal::new(directory.path().to_owned(), true, None);
        for offset in [4096, 4096, 0] {
            let op = Op::Write { file, offset, data: vec![7; 4096].into(), durability: Durability::Synced };
            assert_eq!(executor.run(wal.run(op)), Ok(Output::Done));
        }
        assert_eq!(std::fs::read(path).unwrap()[..8192], [7; 8192]);
    }

    /// Regression test: on an overloaded host, a member exited because its first open was cancelled.
    #[test]
    fn only_an_open_that_timed_out_is_repeated() {
        for (kind, failures, expected) in
            [(TimedOut, 2, Ok(3)), (TimedOut, OPEN_ATTEMPTS_MAX, Err(TimedOut)), (NotFound, 1, Err(NotFound))]
        {
            let attempts = Cell::new(0);
            let open = pin!(open_with_retries(async || {
                attempts.set(attempts.get() + 1);
                if attempts.get() <= failures { Err(kind.into()) } else { Ok(attempts.get()) }
            }));
            let outcome = open.poll(&mut Context::from_waker(Waker::noop()));
            assert_eq!(outcome.map_err(|error| error.kind()), Poll::Ready(expected));
        }
    }
}
