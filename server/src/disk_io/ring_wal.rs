//! WAL I/O for the io_uring backend, through the ring of the replica thread.
//!
//! Files are opened for direct I/O, and several writes may be in flight at once. With `O_DSYNC`, each write
//! is durable when it completes. Only the WAL is written this way: its writes are whole aligned blocks in
//! preallocated, zero-filled files that never grow. All other files are accessed through
//! [`storage::disk::file`] on background threads.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::CString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::rc::Rc;

use bytes::Bytes;
use rustix::fs::OFlags;
use storage::disk::record::Recorder;
use storage::disk::{BLOCK_SIZE, DiskError, Durability, FileName, Op, Outcome, Output, PartialWrite};

use crate::runtime::{Ring, current_ring};

/// The maximum number of attempts to open or sync a file.
const ATTEMPTS_MAX: usize = 10;

/// The errors after which an open is repeated.
///
/// Opening a file needs one of the ring's kernel workers. If the kernel cannot start the first worker, it cancels the
/// request. Unlike a failed write or sync, a failed open leaves no doubt about the file's contents.
const OPEN_RETRY_ERRORS: &[i32] = &[libc::ECANCELED, libc::EAGAIN, libc::EINTR];

/// The errors after which a sync is repeated, as the standard library does for the other backend.
const SYNC_RETRY_ERRORS: &[i32] = &[libc::EINTR];

/// Writes and syncs WAL segments on the executor of the current thread.
#[derive(Debug)]
pub(crate) struct RingWal {
    directory: PathBuf,
    open_files: RefCell<BTreeMap<FileName, Rc<OwnedFd>>>,
    /// Whether files are opened with `O_DSYNC`.
    synced: bool,
    recorder: Option<Recorder>,
}

impl RingWal {
    /// Creates a backend for the WAL segments in `directory`. Files are opened on first use.
    ///
    /// If `synced` is true, every write is durable when it completes. If a `recorder` is given, every
    /// operation is recorded.
    pub(crate) fn new(directory: PathBuf, synced: bool, recorder: Option<Recorder>) -> RingWal {
        RingWal { directory, open_files: RefCell::default(), synced, recorder }
    }

    /// Executes a write or a sync of a WAL segment.
    ///
    /// # Errors
    ///
    /// Returns an error if the file cannot be opened or the operation fails.
    ///
    /// # Panics
    ///
    /// Panics if `op` is neither a write nor a sync, or if the durability of a write does not match the
    /// `synced` argument of [`RingWal::new`].
    pub(crate) async fn run(&self, op: Op) -> Outcome {
        let recorded_op = self.recorder.as_ref().map(|recorder| (recorder, recorder.begin(&op)));
        let ring = current_ring();
        let outcome = match &op {
            Op::Write { file, offset, data, durability } => {
                assert_eq!(
                    self.synced,
                    *durability == Durability::Synced,
                    "write durability does not match the WAL's sync mode: {op}"
                );
                self.write(&ring, *file, *offset, data.clone()).await
            }
            Op::Sync { file } => self.sync(&ring, *file).await,
            _ => unreachable!("the WAL backend supports only writes and syncs, not: {op}"),
        };
        if let Some((recorder, recorded_op)) = recorded_op {
            recorder.end(recorded_op, outcome.is_ok());
        }
        outcome.map(|()| Output::Done).map_err(|error| DiskError::new(op.to_string(), &error))
    }

    async fn write(&self, ring: &Ring, file: FileName, offset: u64, data: Bytes) -> io::Result<()> {
        let (handle, data) = (self.handle(ring, file).await?, aligned(data));
        let mut write = PartialWrite::new(offset, data.len());
        while let Some((offset, from)) = write.next_attempt() {
            write.on_attempt(ring.write_at(Rc::clone(&handle), data.slice(from..), offset).await)?;
        }
        Ok(())
    }

    async fn sync(&self, ring: &Ring, file: FileName) -> io::Result<()> {
        let handle = self.handle(ring, file).await?;
        with_retries(SYNC_RETRY_ERRORS, async || ring.sync_data(Rc::clone(&handle)).await).await
    }

    async fn handle(&self, ring: &Ring, file: FileName) -> io::Result<Rc<OwnedFd>> {
        if let Some(handle) = self.open_files.borrow().get(&file) {
            return Ok(Rc::clone(handle));
        }
        let path = self.directory.join(file.path().file_name().expect("a WAL path ends in a file name"));
        let path = CString::new(path.as_os_str().as_bytes())?;
        let mut flags = OFlags::WRONLY | OFlags::DIRECT;
        // rustix defines `OFlags::DSYNC` as `O_SYNC` on some platforms, which would also sync the time stamps.
        flags.set(OFlags::from_bits_retain(libc::O_DSYNC as u32), self.synced);
        let handle =
            Rc::new(with_retries(OPEN_RETRY_ERRORS, async || ring.open(path.clone(), flags).await).await?);
        // A concurrent write may have opened the file in the meantime. Both handles refer to the same file,
        // so the first one is kept.
        Ok(Rc::clone(self.open_files.borrow_mut().entry(file).or_insert(handle)))
    }

    /// Drops the cached handle for `file`. Call this when the file is renamed or deleted, so that a later
    /// file of the same name is opened afresh.
    pub(crate) fn forget(&self, file: FileName) {
        self.open_files.borrow_mut().remove(&file);
    }

    /// Drops all cached handles.
    pub(crate) fn forget_all(&self) {
        self.open_files.borrow_mut().clear();
    }
}

/// Calls `attempt` until it ends otherwise than with one of `errors`, at most [`ATTEMPTS_MAX`] times.
async fn with_retries<T>(errors: &[i32], attempt: impl AsyncFn() -> io::Result<T>) -> io::Result<T> {
    for _ in 1..ATTEMPTS_MAX {
        match attempt().await {
            Err(error) if error.raw_os_error().is_some_and(|errno| errors.contains(&errno)) => {}
            outcome => return outcome,
        }
    }
    attempt().await
}

/// Returns `data` at an address that is aligned for direct I/O, and copies it only if necessary.
fn aligned(data: Bytes) -> Bytes {
    if data.as_ptr().addr().is_multiple_of(BLOCK_SIZE) {
        return data;
    }
    let mut copy = Vec::<u8>::with_capacity(data.len() + BLOCK_SIZE);
    let start = copy.as_ptr().addr().wrapping_neg() % BLOCK_SIZE;
    copy.resize(start, 0);
    copy.extend_from_slice(&data);
    Bytes::from(copy).slice(start..)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use libc::{EAGAIN, ECANCELED, EINTR, ENOENT};

    use super::*;
    use crate::runtime::Runtime;

    /// Regression test: a member whose first segment started with a hole could not write its WAL.
    #[test]
    #[allow(clippy::disallowed_methods, reason = "the test needs a real file with a hole")]
    fn sparse_segment_can_be_written() {
        let (directory, file) = (tempfile::tempdir().unwrap(), FileName::Wal(1));
        let path = directory.path().join(file.path().file_name().unwrap());
        std::fs::File::create(&path).unwrap().set_len(1 << 20).unwrap();
        let wal = RingWal::new(directory.path().to_owned(), true, None);
        let written = Runtime::Uring.run_frontend(async {
            // The data starts at an address that is not aligned.
            let data = Bytes::from(vec![7; 4097]).slice(1..);
            for offset in [4096, 4096, 0] {
                let op = Op::Write { file, offset, data: data.clone(), durability: Durability::Synced };
                assert_eq!(wal.run(op).await, Ok(Output::Done));
            }
            assert_eq!(wal.run(Op::Sync { file }).await, Ok(Output::Done));
            assert!(wal.run(Op::Sync { file: FileName::Wal(2) }).await.is_err());
        });
        // There is nothing to check on a host that blocks io_uring.
        let Ok(()) = written else { return };
        assert_eq!(std::fs::read(path).unwrap()[..8192], [7; 8192]);
    }

    /// Regression test: on an overloaded host, a member exited because its first open was cancelled.
    #[test]
    fn only_an_open_that_was_cancelled_or_interrupted_is_repeated() {
        for (errno, failures, expected) in [
            (ECANCELED, 2, Ok(3)),
            (EAGAIN, 1, Ok(2)),
            (EINTR, 1, Ok(2)),
            (ECANCELED, ATTEMPTS_MAX, Err(ECANCELED)),
            (ENOENT, 1, Err(ENOENT)),
        ] {
            let attempts = Cell::new(0);
            let open = pin!(with_retries(OPEN_RETRY_ERRORS, async || {
                attempts.set(attempts.get() + 1);
                if attempts.get() <= failures {
                    Err(io::Error::from_raw_os_error(errno))
                } else {
                    Ok(attempts.get())
                }
            }));
            let outcome = open.poll(&mut Context::from_waker(Waker::noop()));
            assert_eq!(outcome.map_err(|error| error.raw_os_error().unwrap()), Poll::Ready(expected));
        }
    }
}
