//! The state that all tasks of one event-loop thread share.
//!
//! The replica thread and every frontend thread each have one [`ThreadContext`]. A task that receives input
//! (socket data, a disk completion or a timer) passes it to the state machines in [`LoopState`] immediately
//! and calls [`ThreadContext::wake`]. The thread's event loop then runs one iteration, which collects and
//! carries out the resulting work.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use engine::replica::Fatal;
use net::grpc::{LocalCall, Status};
use service::{Dispatcher, LocalCaller, MemberCall};
use storage::pager::PagerError;
use tokio::sync::Notify;

use crate::damage::DamageHandler;
use crate::runtime::{LocalNotify, READ_BUFFER_BYTES, Runtime};
use crate::telemetry::logging::Logger;
use crate::telemetry::metrics::ThreadMetrics;
use crate::telemetry::rate_limit::RejectionLog;
use crate::telemetry::slow_requests::SlowRequestLog;
use crate::telemetry::usage::ThreadUsage;

/// The state machines of one thread.
pub(crate) struct LoopState<S> {
    /// The thread's access to the data: the `Replica` on the replica thread, or a `ReadView` on a frontend
    /// thread.
    pub store: S,
    /// The service layer, which turns the bytes of client connections into calls and responses.
    pub dispatcher: Dispatcher,
}

/// The state machines, logs, metrics and wake-up signals of one thread. `S` is the type of
/// [`LoopState::store`].
pub(crate) struct ThreadContext<S> {
    pub runtime: Runtime,
    /// The state machines. A borrow must never be held across an `await`.
    pub state: RefCell<LoopState<S>>,
    pub log: Logger,
    pub rejections: RejectionLog,
    pub slow_requests: SlowRequestLog,
    pub usage: ThreadUsage,
    pub metrics: ThreadMetrics,
    pub damage: Arc<DamageHandler>,
    /// One read buffer for all connections of the thread. A task must process what it has read before it
    /// yields.
    pub read_buffer: Rc<RefCell<Vec<u8>>>,
    /// Set when a graceful shutdown begins. From then on, new connections are closed immediately.
    pub is_draining: Cell<bool>,
    /// Set on the replica thread while the data directory is being reopened. The replica in
    /// [`LoopState::store`] is then the old one. Its status may be read, but it must not be run.
    pub is_store_closed: Cell<bool>,
    /// Number of WAL writes and syncs in flight. It is always 0 on a frontend thread.
    pub wal_writes_in_flight: Cell<usize>,
    work: Rc<LocalNotify>,
    ticks: Notify,
}

impl<S> ThreadContext<S> {
    /// Creates the context of the current thread.
    pub(crate) fn new(
        runtime: Runtime,
        state: LoopState<S>,
        log: Logger,
        metrics: ThreadMetrics,
        slow_requests: SlowRequestLog,
        usage: ThreadUsage,
        damage: Arc<DamageHandler>,
    ) -> Rc<ThreadContext<S>> {
        let work = Rc::new(LocalNotify::default());
        let local_work = Rc::clone(&work);
        state.dispatcher.connections().local().set_waker(move || local_work.notify());
        Rc::new(ThreadContext {
            runtime,
            state: RefCell::new(state),
            rejections: RejectionLog::new(log.clone()),
            log,
            slow_requests,
            usage,
            metrics,
            damage,
            read_buffer: Rc::new(RefCell::new(vec![0; READ_BUFFER_BYTES])),
            is_draining: Cell::new(false),
            is_store_closed: Cell::new(false),
            wal_writes_in_flight: Cell::new(0),
            work,
            ticks: Notify::new(),
        })
    }

    /// Requests another iteration of the event loop.
    pub(crate) fn wake(&self) {
        self.work.notify();
    }

    /// Opens a gRPC call to this thread's dispatcher, without a connection.
    ///
    /// # Errors
    ///
    /// Returns `Unimplemented` if `path` names no method.
    pub(crate) fn call_local(&self, path: &str, caller: LocalCaller) -> Result<LocalCall, Status> {
        self.state.borrow_mut().dispatcher.connections_mut().call_local(Instant::now(), path, caller)
    }

    /// Starts a call that completes when this member could serve a linearizable read.
    pub(crate) fn linearizable_read(&self) -> MemberCall {
        MemberCall::linearizable_read(self.state.borrow_mut().dispatcher.connections_mut(), Instant::now())
    }

    /// Waits for [`ThreadContext::wake`]. Only the event loop may call this.
    pub(crate) async fn woken(&self) {
        self.work.wait().await;
    }

    /// Waits for the next tick of the replica thread's timer task, which comes at least every 100 ms.
    ///
    /// Tasks that poll a condition use this instead of their own timer, because every timer is another
    /// wake-up for an idle server.
    pub(crate) async fn next_tick(&self) {
        self.ticks.notified().await;
    }

    /// Wakes all tasks that are waiting in [`ThreadContext::next_tick`].
    pub(crate) fn signal_tick(&self) {
        self.ticks.notify_waiters();
    }

    /// Polls for I/O, which submits new WAL writes, and offers the CPU to other threads if one is in flight.
    /// The event loop calls this between slices of long-running work.
    ///
    /// The kernel completes a durable write on worker threads that are bound to one CPU, which may be this
    /// thread's. While this thread is busy, they would wait for the next scheduler tick, up to 4 ms, and so
    /// would the client that is waiting for the write.
    pub(crate) async fn yield_to_disk(&self) {
        self.runtime.yield_to_io().await;
        if self.wal_writes_in_flight.get() > 0 {
            thread::yield_now();
        }
    }

    /// Logs an unrecoverable storage error and exits the process, so that nothing more is acknowledged.
    /// If the error shows damage, the member restarts instead to repair it.
    pub(crate) fn exit_fatal(&self, fatal: &Fatal) -> ! {
        if fatal.is_damage() {
            self.damage.handle(&self.log, fatal, self.is_draining.get());
        }
        if fatal.is_divergence() {
            self.damage.exit_diverged(&self.log, fatal);
        }
        if matches!(fatal, Fatal::TooOld(_) | Fatal::Index(PagerError::Full)) {
            self.log.exit("cannot apply the log of the cluster", &[("error", &fatal.to_string())]);
        }
        self.log.exit(
            "exiting after an unrecoverable error in the data directory; no request was acknowledged \
             after the error. Check the disk, then restart the member",
            &[("error", &fatal.to_string())],
        )
    }
}
