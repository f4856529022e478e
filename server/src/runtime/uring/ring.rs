//! One thread's io_uring, with safe operations on top of it. This module holds all `unsafe` code of the backend.
//!
//! The ring is used for two things. It *watches* descriptors with one multishot poll each, which reports every
//! change of their readiness until it is cancelled. And it opens, writes and syncs WAL segments.
//!
//! The ring defers its task work (Linux 6.1), so completions never interrupt the thread. The kernel processes
//! them together when the thread calls [`Ring::wait`].
#![expect(unsafe_code, reason = "the kernel accesses the buffers of submitted operations")]

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ffi::CString;
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use io_uring::types::{Fd, FsyncFlags, SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, opcode, squeue};
use rustix::event::PollFlags;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::io_uring::IoringEnterFlags;
use slotmap::{DefaultKey, Key, KeyData, SlotMap};

/// The number of entries in the submission queue. Further entries wait in [`Ring::queued`].
const SUBMISSION_ENTRIES: u32 = 128;

/// The number of entries in the completion queue. The kernel keeps further completions in a list.
const COMPLETION_ENTRIES: u32 = 2048;

/// A call to the kernel that returns this many completions may have left others behind, because recent kernels
/// process only 20 deferred completions per call.
const COMPLETIONS_PER_CALL: usize = 20;

/// The maximum number of calls to the kernel in one [`Ring::wait`].
const CALLS_PER_WAIT_MAX: usize = 32;

/// The longest sleep. It keeps the timeout within the range that the kernel accepts.
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// The readiness that the ring has reported for a descriptor, and the tasks that wait for it.
#[derive(Debug, Default)]
pub(super) struct Readiness {
    /// Set by the owner when a read has emptied the descriptor, and cleared when more can be read.
    pub is_drained: Cell<bool>,
    /// Whether the peer has closed its end or the connection has failed. No further event follows.
    pub has_ended: Cell<bool>,
    pub reader: WakerSlot,
    pub writer: WakerSlot,
    /// The poll that watches the descriptor, if there is one.
    poll: Cell<Option<DefaultKey>>,
}

impl Readiness {
    fn on_events(&self, events: PollFlags) {
        let failed = PollFlags::HUP | PollFlags::ERR | PollFlags::NVAL;
        if events.intersects(failed | PollFlags::RDHUP) {
            self.has_ended.set(true);
        }
        if events.intersects(failed | PollFlags::RDHUP | PollFlags::IN) {
            self.is_drained.set(false);
            self.reader.wake();
        }
        if events.intersects(failed | PollFlags::OUT) {
            self.writer.wake();
        }
    }
}

/// Holds the waker of at most one waiting task.
#[derive(Debug, Default)]
pub(super) struct WakerSlot(RefCell<Option<Waker>>);

impl WakerSlot {
    /// Replaces the waiting task.
    pub(super) fn set(&self, waker: &Waker) {
        self.0.borrow_mut().get_or_insert_with(|| waker.clone()).clone_from(waker);
    }

    fn wake(&self) {
        if let Some(waker) = self.0.take() {
            waker.wake();
        }
    }
}

/// The result of a file operation, and the task that waits for it.
#[derive(Default)]
struct Completion {
    result: Cell<Option<i32>>,
    task: WakerSlot,
}

/// An operation whose last completion has not arrived.
enum Operation {
    Watch(Rc<Readiness>),
    /// The second field owns the memory and the descriptor that the kernel uses.
    File(Rc<Completion>, Box<dyn Any>),
}

/// The io_uring of one thread.
pub(crate) struct Ring {
    ring: RefCell<IoUring>,
    /// The entries that are not in the submission queue yet. There are at most two for each operation.
    queued: RefCell<VecDeque<squeue::Entry>>,
    /// The key of an operation is the `user_data` of its entry. Cancellations use the null key.
    operations: RefCell<SlotMap<DefaultKey, Operation>>,
}

impl std::fmt::Debug for Ring {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Ring").finish_non_exhaustive()
    }
}

impl Ring {
    /// Creates a ring that only the current thread may use.
    pub(super) fn new() -> io::Result<Ring> {
        let mut builder = IoUring::builder();
        builder.setup_single_issuer().setup_defer_taskrun().setup_cqsize(COMPLETION_ENTRIES);
        let ring = builder.build(SUBMISSION_ENTRIES).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidInput => io::Error::other("the io_uring backend needs Linux 6.1 or later"),
            _ => error,
        })?;
        Ok(Ring { ring: RefCell::new(ring), queued: RefCell::default(), operations: RefCell::default() })
    }

    /// Makes sure that `readiness` follows `descriptor`, starting with its current state. The ring keeps the
    /// descriptor's file open until [`Ring::unwatch`] is called.
    pub(super) fn watch(&self, descriptor: BorrowedFd<'_>, readiness: &Rc<Readiness>) {
        if readiness.poll.get().is_none() {
            let events = (PollFlags::IN | PollFlags::OUT | PollFlags::RDHUP).bits().into();
            let entry = opcode::PollAdd::new(Fd(descriptor.as_raw_fd()), events).multi(true).build();
            readiness.poll.set(Some(self.queue(entry, Operation::Watch(Rc::clone(readiness)))));
        }
    }

    /// Ends the watch that updates `readiness`, at the next [`Ring::wait`].
    pub(super) fn unwatch(&self, readiness: &Readiness) {
        if let Some(poll) = readiness.poll.take() {
            let entry = opcode::AsyncCancel::new(poll.data().as_ffi()).build();
            self.queued.borrow_mut().push_back(entry.user_data(DefaultKey::null().data().as_ffi()));
        }
    }

    /// Opens an existing file on one of the kernel's worker threads.
    ///
    /// # Errors
    ///
    /// Returns the errors of `open(2)`, or `ECANCELED` if the kernel cannot start its first worker thread.
    pub(crate) async fn open(&self, path: CString, flags: OFlags) -> io::Result<OwnedFd> {
        let flags = (flags | OFlags::CLOEXEC).bits() as i32;
        let entry = opcode::OpenAt::new(Fd(libc::AT_FDCWD), path.as_ptr()).flags(flags).build();
        let descriptor = self.run(entry.flags(squeue::Flags::ASYNC), path).await?;
        // SAFETY: The kernel has just created this descriptor, and nothing else knows of it.
        Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
    }

    /// Writes `data` at `offset`, and returns the number of bytes written.
    ///
    /// # Errors
    ///
    /// Returns the errors of `pwrite(2)`.
    pub(crate) async fn write_at(&self, file: Rc<OwnedFd>, data: Bytes, offset: u64) -> io::Result<usize> {
        let len = u32::try_from(data.len()).unwrap_or(u32::MAX);
        let entry = opcode::Write::new(Fd(file.as_raw_fd()), data.as_ptr(), len).offset(offset).build();
        Ok(self.run(entry, (file, data)).await? as usize)
    }

    /// Makes the completed writes to `file` durable.
    ///
    /// # Errors
    ///
    /// Returns the errors of `fdatasync(2)`.
    pub(crate) async fn sync_data(&self, file: Rc<OwnedFd>) -> io::Result<()> {
        let entry = opcode::Fsync::new(Fd(file.as_raw_fd())).flags(FsyncFlags::DATASYNC).build();
        self.run(entry, file).await.map(drop)
    }

    /// Submits `entry` at once and waits for its result. `resources` must own all that the entry points to.
    async fn run(&self, entry: squeue::Entry, resources: impl Any) -> io::Result<i32> {
        let completion = Rc::<Completion>::default();
        self.queue(entry, Operation::File(Rc::clone(&completion), Box::new(resources)));
        self.fill_submission_queue();
        check(self.ring.borrow().submit());
        let result = poll_fn(|context| {
            completion.task.set(context.waker());
            completion.result.get().map_or(Poll::Pending, Poll::Ready)
        });
        match result.await {
            error @ ..0 => Err(io::Error::from_raw_os_error(-error)),
            value => Ok(value),
        }
    }

    fn queue(&self, entry: squeue::Entry, operation: Operation) -> DefaultKey {
        let key = self.operations.borrow_mut().insert(operation);
        self.queued.borrow_mut().push_back(entry.user_data(key.data().as_ffi()));
        key
    }

    /// Moves queued entries to the submission queue, and returns the number of entries in it.
    fn fill_submission_queue(&self) -> u32 {
        let (mut ring, mut queued) = (self.ring.borrow_mut(), self.queued.borrow_mut());
        let mut submissions = ring.submission();
        // SAFETY: The memory that an entry points to is on the heap, and belongs to its item in `operations`.
        // That item is removed only after the last completion, and is leaked if the ring is dropped earlier.
        while queued.pop_front_if(|entry| unsafe { submissions.push(entry) }.is_ok()).is_some() {}
        submissions.len() as u32
    }

    /// Submits the queued entries, sleeps until there is a completion or `timeout` has passed, and wakes the
    /// tasks that wait for the completions. It may return early.
    pub(super) fn wait(&self, mut timeout: Option<Duration>) {
        for _ in 0..CALLS_PER_WAIT_MAX {
            let submissions = self.fill_submission_queue();
            let has_more = !self.queued.borrow().is_empty();
            self.enter(submissions, if has_more { Duration::ZERO } else { timeout.unwrap_or(TIMEOUT_MAX) });
            if self.deliver_completions() < COMPLETIONS_PER_CALL && !has_more {
                return;
            }
            timeout = Some(Duration::ZERO);
        }
    }

    fn enter(&self, submissions: u32, timeout: Duration) {
        let ring = self.ring.borrow();
        if timeout.is_zero() {
            let flags = IoringEnterFlags::GETEVENTS.bits();
            // SAFETY: No argument is passed, and `fill_submission_queue` explains why the entries are valid.
            check(unsafe { ring.submitter().enter::<()>(submissions, 0, flags, None) });
        } else {
            let timeout = Timespec::from(timeout.min(TIMEOUT_MAX));
            check(ring.submitter().submit_with_args(1, &SubmitArgs::new().timespec(&timeout)));
        }
    }

    /// Passes each completion to its operation, and returns their number.
    fn deliver_completions(&self) -> usize {
        let (mut ring, mut operations) = (self.ring.borrow_mut(), self.operations.borrow_mut());
        let completions = ring.completion();
        let count = completions.len();
        for completion in completions {
            let key = DefaultKey::from(KeyData::from_ffi(completion.user_data()));
            let (result, is_last) = (completion.result(), !cqueue::more(completion.flags()));
            match operations.get(key) {
                None => continue,
                Some(Operation::File(file, _)) => {
                    file.result.set(Some(result));
                    file.task.wake();
                }
                Some(Operation::Watch(readiness)) => {
                    let mut events = PollFlags::from_bits_truncate(result.max(0) as u16);
                    if is_last {
                        // The kernel ends a poll if the completion queue overflows. The tasks try their
                        // operations again, and start a new poll if they still have to wait.
                        readiness.poll.take();
                        events |= PollFlags::IN | PollFlags::OUT;
                    }
                    readiness.on_events(events);
                }
            }
            if is_last {
                operations.remove(key);
            }
        }
        count
    }
}

impl Drop for Ring {
    /// Leaks the buffers of unfinished file operations, because the kernel may still read them.
    fn drop(&mut self) {
        for (_, operation) in self.operations.get_mut().drain() {
            if let Operation::File(_, resources) = operation {
                Box::leak(resources);
            }
        }
    }
}

/// Checks the result of `io_uring_enter`. After a temporary error, the entries stay queued for the next call.
fn check(result: io::Result<usize>) {
    if let Err(error) = result {
        let temporary = [Errno::TIME, Errno::INTR, Errno::BUSY, Errno::AGAIN, Errno::NOMEM];
        let is_temporary = Errno::from_io_error(&error).is_some_and(|errno| temporary.contains(&errno));
        assert!(is_temporary, "io_uring_enter failed: {error}");
    }
}
