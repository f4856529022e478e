//! Carries out the disk and memory operations that the replica requests, and reports their results to it.
//!
//! The replica does no I/O. It emits [`Work`] items, and [`DiskIo`] runs each in one of four ways:
//!
//! - WAL writes and syncs go to [`WalIo`], which is io_uring or a dedicated thread.
//! - Small reads from the *history* (the files that hold the values of all revisions) are first tried inline,
//!   with a read that succeeds only if the data is in the page cache.
//! - The direct reads of one iteration, which lists request, share one job on the blocking thread pool.
//! - Everything else runs on the blocking thread pool, through [`BlockingIo`].

mod blocking;
mod checkpoint;
mod ring_wal;
mod wal;

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::thread;
use std::time::Instant;

use bytes::Bytes;
use engine::replica::{CheckpointJob, Fatal, Replica, Urgency, Work};
use service::SYSTEM_CALL_BYTES;
use storage::disk::nowait::{self, NowaitRead, NowaitReader};
use storage::disk::{Caching, Durability, FileName, Op, Outcome, Output, Owner, Token};
use storage::pager::PagerError;
use storage::sched::Task;

use crate::context::ThreadContext;
use crate::runtime::{BlockingPool, JobKind};
pub(crate) use blocking::BlockingIo;
use checkpoint::SyncTimer;
pub(crate) use ring_wal::RingWal;
pub(crate) use wal::WalIo;

/// Maximum length of an inline read. A longer one, such as that of a whole chunk, is worth moving to a
/// thread.
const INLINE_READ_BYTES_MAX: usize = 64 << 10;

/// Runs the replica's disk operations.
pub(crate) struct DiskIo {
    context: Rc<ThreadContext<Replica>>,
    wal: WalIo,
    blocking: BlockingIo,
    /// The open history files for inline reads.
    nowait_reader: RefCell<NowaitReader>,
    /// History reads that exceeded the budget of the previous iteration. The history bounds how many reads it
    /// has outstanding, and therefore the length of this list.
    deferred_reads: RefCell<Vec<Work>>,
    /// Number of unfinished tasks that [`DiskIo::spawn`] has started.
    background_tasks: Cell<usize>,
}

impl DiskIo {
    /// Creates the component. At most `open_files_max` files are kept open for inline reads.
    pub(crate) fn new(
        context: Rc<ThreadContext<Replica>>,
        wal: WalIo,
        blocking: BlockingIo,
        open_files_max: usize,
    ) -> DiskIo {
        DiskIo {
            context,
            wal,
            nowait_reader: RefCell::new(NowaitReader::new(blocking.data_dir().to_owned(), open_files_max)),
            blocking,
            deferred_reads: RefCell::default(),
            background_tasks: Cell::new(0),
        }
    }

    /// Starts all work that `replica` has pending. History reads beyond the scheduler's grant are deferred.
    ///
    /// Returns `true` if another iteration is needed, because a read was completed inline.
    ///
    /// # Errors
    ///
    /// Fails if the replica finds the data of an inline read to be corrupt.
    pub(crate) fn start_work(self: &Rc<Self>, replica: &mut Replica) -> Result<bool, Fatal> {
        let (mut has_read, mut deferred) = (false, self.deferred_reads.take().into_iter());
        let (mut direct_tokens, mut direct_reads) = (Vec::new(), Vec::new());
        while let Some(work) = deferred.next().or_else(|| replica.poll_work()) {
            match work {
                Work::Disk(token, Op::Read { file, offset, len, caching: Caching::Direct }) => {
                    direct_tokens.push(token);
                    direct_reads.push((file, offset, len));
                }
                Work::Disk(Token { owner: Owner::History, .. }, Op::Read { .. })
                    if replica.scheduler().grant(Task::InlineRead).0 == 0 =>
                {
                    replica.scheduler().set_backlog(Task::InlineRead, true);
                    self.deferred_reads.borrow_mut().push(work);
                }
                Work::Disk(token, op) if let Some(data) = self.try_read_inline(token, &op) => {
                    has_read = true;
                    replica.scheduler().charge_bytes(Task::InlineRead, data.len().max(SYSTEM_CALL_BYTES));
                    replica.on_disk(token, Ok(Output::Data(data)))?;
                }
                Work::Disk(token, op) if is_wal_write_or_sync(&op) => {
                    self.start_wal_op(token, op);
                    self.blocking.limiter().on_wal_write(replica.wal_headroom_bytes());
                }
                work => self.spawn(Rc::clone(self).run_in_background(work)),
            }
        }
        if !direct_reads.is_empty() {
            self.spawn(Rc::clone(self).read_together(direct_tokens, direct_reads));
        }
        Ok(has_read)
    }

    /// Sets the share of the disk that background work gets from the replica's checkpoint urgency, and
    /// updates the metrics of the limiter.
    pub(crate) fn update_checkpoint_urgency(&self) {
        let urgency = if self.context.is_store_closed.get() {
            Urgency::Shutdown
        } else {
            self.context.state.borrow().store.checkpoint_urgency()
        };
        let limiter = self.blocking.limiter();
        limiter.set_share(match urgency {
            Urgency::Low => 20,
            Urgency::High => 50,
            Urgency::Shutdown => 100,
        });
        self.context.metrics.shared.set_io_limiter_totals(limiter.totals());
    }

    /// Returns whether every operation that was started has completed and has been reported to the replica.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight_count() == 0
    }

    /// Returns the number of WAL writes and background tasks that have not completed.
    pub(crate) fn in_flight_count(&self) -> usize {
        self.background_tasks.get() + self.context.wal_writes_in_flight.get()
    }

    /// Closes all files and discards the deferred reads, because the replica is about to be replaced.
    ///
    /// # Panics
    ///
    /// Panics unless [`DiskIo::is_idle`] is true.
    pub(crate) fn close_files(&self) {
        assert!(self.is_idle(), "a disk operation of the old replica is still in flight");
        self.deferred_reads.take();
        self.nowait_reader.borrow_mut().forget_all();
        self.wal.forget_all();
    }

    /// Runs `task` in the background. [`DiskIo::is_idle`] is false until it has finished.
    fn spawn(self: &Rc<Self>, task: impl Future<Output = ()> + 'static) {
        let this = Rc::clone(self);
        self.background_tasks.update(|count| count + 1);
        self.context.runtime.spawn_local(async move {
            task.await;
            this.background_tasks.update(|count| count - 1);
        });
    }

    /// Starts a WAL write or sync before returning, so that the rest of the iteration does not delay it.
    fn start_wal_op(self: &Rc<Self>, token: Token, op: Op) {
        let (this, started_at) = (Rc::clone(self), Instant::now());
        let (written_bytes, is_durable) = match &op {
            Op::Write { data, durability, .. } => (Some(data.len()), *durability == Durability::Synced),
            _ => (None, true),
        };
        let pending = self.wal.run(op);
        self.context.wal_writes_in_flight.update(|count| count + 1);
        self.context.runtime.spawn_eager(async move {
            let outcome = pending.await;
            let context = &this.context;
            context.wal_writes_in_flight.update(|count| count - 1);
            let now = Instant::now();
            let took = now - started_at;
            if let Some(len) = written_bytes {
                context.metrics.on_wal_write(len, took);
            }
            if is_durable {
                context.metrics.on_wal_sync(started_at, took, this.blocking.is_wal_on_data_disk());
            }
            context.slow_requests.on_wal_write(now, took);
            this.complete(|replica| replica.on_disk(token, outcome));
        });
    }

    /// Runs `work` on a blocking thread and reports the result to the replica.
    async fn run_in_background(self: Rc<Self>, work: Work) {
        match work {
            Work::Disk(token @ Token { owner: Owner::Scrub, .. }, Op::Read { file, offset, len, .. }) => {
                let blocking = self.blocking.clone();
                let outcome = self.run_cold_read(move || blocking.read_uncached(file, offset, len)).await;
                self.complete(|replica| replica.on_disk(token, outcome));
            }
            Work::Disk(token, op) => {
                let metrics = &self.context.metrics.shared;
                let timer = match (token.owner, &op) {
                    (Owner::Incoming, Op::Sync { .. }) => Some(metrics.snapshot_fsync.start_timer()),
                    (Owner::History, Op::Sync { .. }) => Some(metrics.backend_commit.start_timer()),
                    _ => None,
                };
                let outcome = self.run_disk_op(op).await;
                drop(timer);
                self.complete(|replica| replica.on_disk(token, outcome));
            }
            Work::Checkpoint(job) => {
                let (job, outcome) = self.run_checkpoint(job).await;
                self.complete(|replica| replica.on_checkpoint(job, outcome));
            }
            Work::Prefault(job) => {
                let outcome = self.context.runtime.spawn_blocking(move || job.run()).await;
                self.complete(|replica| {
                    let done =
                        outcome.map_err(|error| Fatal::Index(PagerError::Memory(error.to_string())))?;
                    replica.on_prefaulted(done);
                    Ok(())
                });
            }
            Work::Populate(job) => {
                let done = self.run_cold_read(move || job.run()).await;
                self.complete(|replica| replica.on_populated(done));
            }
        }
    }

    /// Performs direct reads in one job and reports their results together, so that a list is resumed once for all of
    /// them. A read that fails in this job gets one of its own, which also reports any error.
    async fn read_together(self: Rc<Self>, tokens: Vec<Token>, reads: Vec<(FileName, u64, usize)>) {
        let blocking = self.blocking.clone();
        let (results, reads) = self.run_cold_read(move || (blocking.read_together(&reads), reads)).await;
        for ((token, (file, offset, len)), result) in tokens.into_iter().zip(reads).zip(results) {
            if let Some(data) = result {
                self.complete(|replica| replica.on_disk(token, Ok(Output::Data(data))));
            } else {
                let op = Op::Read { file, offset, len, caching: Caching::Direct };
                self.spawn(Rc::clone(&self).run_in_background(Work::Disk(token, op)));
            }
        }
    }

    /// Reports a result to the replica with `report` and wakes the event loop. Exits the process on an error.
    fn complete(&self, report: impl FnOnce(&mut Replica) -> Result<(), Fatal>) {
        let outcome = report(&mut self.context.state.borrow_mut().store);
        match outcome {
            Ok(()) => self.context.wake(),
            Err(fatal) => self.context.exit_fatal(&fatal),
        }
    }

    /// Returns the data for `op` if it is a small history read that the page cache can serve without
    /// blocking.
    fn try_read_inline(self: &Rc<Self>, token: Token, op: &Op) -> Option<Bytes> {
        let Op::Read { file, offset, len, caching: Caching::Buffered } = *op else { return None };
        if token.owner != Owner::History
            || len > INLINE_READ_BYTES_MAX
            || !self.blocking.read_delay().is_zero()
        {
            return None;
        }
        match self.nowait_reader.borrow_mut().read(file, offset, len) {
            NowaitRead::Hit(data) => Some(data),
            NowaitRead::Miss => None,
            NowaitRead::NotOpen(path) => {
                self.spawn(Rc::clone(self).open_for_inline_reads(file, path));
                None
            }
        }
    }

    async fn open_for_inline_reads(self: Rc<Self>, file: FileName, path: PathBuf) {
        // An error is ignored here. The blocking read of the same file reports it.
        if let Ok(opened) = self.run_cold_read(move || nowait::open(&path)).await {
            self.nowait_reader.borrow_mut().add(file, opened);
        }
    }

    async fn run_disk_op(&self, op: Op) -> Outcome {
        if let Op::Remove { file } = op {
            self.nowait_reader.borrow_mut().forget(file);
        }
        if matches!(op, Op::Rename { .. } | Op::Remove { .. }) {
            self.wal.forget(op.file());
        }
        let blocking = self.blocking.clone();
        match op {
            Op::Read { .. } | Op::Map { .. } => self.run_cold_read(move || blocking.disk().run(op)).await,
            Op::Write { .. } => {
                BlockingPool::run(self.context.runtime, JobKind::FileWrite, move || blocking.disk().run(op))
                    .await
            }
            _ => self.context.runtime.spawn_blocking(move || blocking.disk().run(op)).await,
        }
    }

    /// Runs a read for a cache miss on a blocking thread.
    ///
    /// Such reads may occupy only part of the pool, so that a disk with slow reads cannot delay new WAL
    /// segments, history writes or checkpoints.
    async fn run_cold_read<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> T {
        let delay = self.blocking.read_delay();
        let delayed_read = move || {
            if !delay.is_zero() {
                thread::sleep(delay);
            }
            read()
        };
        BlockingPool::run(self.context.runtime, JobKind::ColdRead, delayed_read).await
    }

    async fn run_checkpoint(&self, mut job: CheckpointJob) -> (CheckpointJob, Result<(), PagerError>) {
        let blocking = self.blocking.clone();
        let metrics = &self.context.metrics.shared;
        self.update_checkpoint_urgency();
        metrics.checkpoint_in_flight.set_flag(true);
        let syncs = metrics.backend_commit.clone();
        let write = move || {
            let (bytes, mut pace) = (Cell::new(0), blocking.limiter().begin_job());
            let mut disk = SyncTimer::new(blocking.disk(), &bytes, syncs);
            let outcome = job.run(&mut disk, || pace(bytes.take()));
            (job, outcome)
        };
        let (job, outcome) = self.context.runtime.spawn_blocking(write).await;
        metrics.checkpoint_in_flight.set_flag(false);
        if job.checkpoint.is_durable() {
            metrics.checkpoints.inc();
        }
        (job, outcome)
    }
}

/// Returns whether `op` writes or syncs a WAL segment. The WAL's writes to other files are background work.
fn is_wal_write_or_sync(op: &Op) -> bool {
    matches!(op, Op::Write { file: FileName::Wal(_), .. } | Op::Sync { file: FileName::Wal(_) })
}
