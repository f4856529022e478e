//! The event loop of the replica thread.
//!
//! Other tasks pass their input (socket data, disk completions, timer ticks) to the replica or the dispatcher
//! immediately and wake the loop. The loop lets all ready tasks run before it starts an iteration, so that
//! requests that arrived together are proposed, written to the WAL and acknowledged together. An iteration
//! ends with one send per connection, followed by those of streamed responses.
//!
//! The dispatcher defines the order of the steps (see `service::Dispatcher`). This file adds the I/O between
//! them.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use engine::replica::view::{ReadStore, ReadView};
use engine::replica::{Fatal, InstallProgress, Replica};
use storage::sched::Wakeup;

use super::allocator::MmapThreshold;
use super::event_loop::{EventLoop, TICK_INTERVAL_MAX, TICK_INTERVAL_MIN, ThreadSettings};
use super::forward::FrontendQueues;
use super::frontend_handles::FrontendHandles;
use super::handlers::ReplicaHandler;
use super::notices::log_notice;
use super::peers::PeerSender;
use crate::conn::Connections;
use crate::context::{LoopState, ThreadContext};
use crate::disk_io::{BlockingIo, DiskIo, WalIo};
use crate::peers::{PeerThread, Transport, TransportConfig, TransportDeps};
use crate::runtime::wall_clock;
use crate::stopwatch::Stopwatch;
use crate::tasks::{ReplicaMonitor, ServiceJobs};
use crate::tls::TlsConnector;

/// Maximum time between two timer ticks while the thread is idle.
const IDLE_TICK_INTERVAL: Duration = Duration::from_millis(100);

/// Everything that is needed to build a [`ReplicaThread`].
pub(crate) struct ReplicaDeps {
    pub settings: ThreadSettings,
    pub replica: Replica,
    pub wal_io: WalIo,
    pub blocking_io: BlockingIo,
    /// Maximum number of history files that are kept open for inline reads.
    pub inline_read_files_max: usize,
    pub transport: TransportConfig,
    /// Performs the TLS handshake of outbound peer connections.
    pub peer_tls: TlsConnector,
    /// `None` on a member with few threads.
    pub peer_thread: Option<PeerThread>,
    /// The bcrypt cost for new password hashes.
    pub bcrypt_cost: u32,
}

/// The components of the replica thread. The public fields are those that startup and shutdown use.
pub(crate) struct ReplicaThread {
    pub handler: Rc<ReplicaHandler>,
    pub disk_io: Rc<DiskIo>,
    pub frontends: FrontendHandles,
    pub(super) frontend_queues: FrontendQueues,
    event_loop: EventLoop<Replica>,
    peers: PeerSender,
    monitor: Rc<ReplicaMonitor>,
    service_jobs: Rc<ServiceJobs>,
    is_tracing: bool,
    /// The read views for the frontend threads that have been created since the replica was replaced.
    new_views: Cell<Vec<ReadView>>,
}

impl ReplicaThread {
    /// Builds the components and spawns the event loop and the timer task on the current thread.
    pub(crate) fn start(deps: ReplicaDeps) -> Rc<ReplicaThread> {
        let thread = Rc::new(ReplicaThread::new(deps));
        let context = thread.context();
        context.runtime.spawn_local(Rc::clone(&thread).run());
        context.runtime.spawn_local(Rc::clone(&thread).run_timers());
        context.wake();
        thread
    }

    fn new(deps: ReplicaDeps) -> ReplicaThread {
        let (budget, http) = (deps.settings.connection_budget, deps.settings.http.clone());
        let is_tracing = deps.settings.tracer.is_some();
        let event_loop = EventLoop::new(deps.settings, deps.replica);
        let context = || Rc::clone(&event_loop.context);
        let transport = Rc::new(Transport::new(
            deps.transport,
            TransportDeps {
                runtime: event_loop.context.runtime,
                log: event_loop.context.log.clone(),
                metrics: Rc::clone(&event_loop.context.metrics.peers),
                settings: http.status.settings(),
                read_buffer: Rc::clone(&event_loop.context.read_buffer),
                tls: deps.peer_tls,
                peer_thread: deps.peer_thread,
                sink: context(),
            },
        ));
        let monitor = Rc::new(ReplicaMonitor::new(context()));
        let handler = Rc::new(ReplicaHandler {
            connections: Connections::new(context(), budget),
            http,
            transport: Rc::clone(&transport),
            monitor: Rc::clone(&monitor),
        });
        ReplicaThread {
            service_jobs: Rc::new(ServiceJobs::new(context(), deps.bcrypt_cost)),
            handler,
            disk_io: Rc::new(DiskIo::new(
                context(),
                deps.wal_io,
                deps.blocking_io,
                deps.inline_read_files_max,
            )),
            frontends: FrontendHandles::default(),
            frontend_queues: FrontendQueues::default(),
            peers: PeerSender::new(transport),
            monitor,
            is_tracing,
            new_views: Cell::default(),
            event_loop,
        }
    }

    pub(crate) fn context(&self) -> &Rc<ThreadContext<Replica>> {
        &self.event_loop.context
    }

    /// Stops running the replica, disconnects its peers, and suspends the dispatchers of all threads.
    pub(crate) fn close_replica(&self) {
        let context = self.context();
        context.is_store_closed.set(true);
        context.state.borrow_mut().dispatcher.suspend();
        self.new_views.take();
        self.frontends.request_suspend();
        self.peers.disconnect();
        self.disk_io.update_checkpoint_urgency();
        context.wake();
    }

    /// Tells the closed replica how the installation advances. Call it once per heartbeat interval.
    pub(crate) fn tick_closed(&self, install: InstallProgress) {
        self.context().state.borrow_mut().store.tick_closed(Instant::now(), install);
        self.on_ticked();
    }

    fn on_ticked(&self) {
        let context = self.context();
        while let Some(notice) = context.state.borrow_mut().store.poll_notice() {
            log_notice(&context.log, &notice);
        }
        context.wake();
    }

    /// Starts running `replica` instead of the closed one, which it returns. The dispatchers stay suspended.
    pub(crate) fn replace_replica(&self, mut replica: Replica) -> Box<Replica> {
        let context = self.context();
        self.monitor.on_replacing();
        let store = &mut context.state.borrow_mut().store;
        replica.inherit(Instant::now(), store);
        context.is_store_closed.set(false);
        context.wake();
        Box::new(std::mem::replace(store, replica))
    }

    /// Returns whether the dispatchers have not resumed since [`ReplicaThread::close_replica`].
    pub(crate) fn is_suspended(&self) -> bool {
        self.context().state.borrow().dispatcher.is_suspended()
    }

    /// Makes the dispatchers of all threads serve the new replica. Returns `false` if the replica is in the
    /// middle of applying an entry or loading data, in which case the caller tries again later.
    pub(crate) fn try_resume(&self) -> Result<bool, Fatal> {
        let LoopState { store: replica, dispatcher } = &mut *self.context().state.borrow_mut();
        self.context().wake();
        let mut views = self.new_views.take();
        while views.len() < self.frontends.count()
            && let Some(view) = replica.add_read_view()?
        {
            views.push(view);
        }
        if views.len() < self.frontends.count() || !dispatcher.resume(Instant::now(), replica)? {
            self.new_views.set(views);
            return Ok(false);
        }
        self.frontends.resume(views);
        Ok(true)
    }

    /// Runs the event loop until the process exits.
    async fn run(self: Rc<Self>) {
        let context = self.context();
        let mut wakeup = Wakeup::Never;
        loop {
            self.event_loop.wait_for_work(wakeup, self.peers.deferred_timeout()).await;
            let now = Instant::now();
            let has_inline_reads = self.run_once(now).unwrap_or_else(|fatal| context.exit_fatal(&fatal));
            if context.wal_writes_in_flight.get() > 0 && self.can_run_streams() {
                // Submit this iteration's WAL write to the disk before spending time on streamed responses.
                context.yield_to_disk().await;
            }
            wakeup = self.finish_iteration().unwrap_or_else(|fatal| context.exit_fatal(&fatal));
            wakeup = wakeup.or_now(has_inline_reads);
            self.event_loop.record_completed_calls(now);
        }
    }

    fn can_run_streams(&self) -> bool {
        let LoopState { store: replica, dispatcher } = &mut *self.context().state.borrow_mut();
        dispatcher.can_run_streams(replica.scheduler())
    }

    /// Continues the streamed responses, and returns when the next iteration is due.
    fn finish_iteration(&self) -> Result<Wakeup, Fatal> {
        let (mut state, connections) = (self.context().state.borrow_mut(), &self.handler.connections);
        let stopwatch = Stopwatch::start(state.store.scheduler());
        connections.flush_streams(&mut state)?;
        stopwatch.stop(state.store.scheduler());
        let LoopState { store: replica, dispatcher } = &mut *state;
        self.frontend_queues.send_responses(dispatcher);
        let has_batches = self.frontend_queues.prepare_to_sleep(dispatcher);
        let wakeup = if self.context().is_store_closed.get() {
            dispatcher.finish_iteration(replica.scheduler())
        } else {
            dispatcher.finish_replica_iteration(replica)
        };
        Ok(wakeup.or_now(has_batches))
    }

    /// Runs an iteration up to the sending of ordinary responses. Returns `true` if history was read inline,
    /// so that the work that waited for it can continue.
    fn run_once(&self, now: Instant) -> Result<bool, Fatal> {
        let mut state = self.context().state.borrow_mut();
        let LoopState { store: replica, dispatcher } = &mut *state;
        self.frontend_queues.receive_requests(now, dispatcher, replica)?;
        if self.context().is_store_closed.get() {
            dispatcher.serve_closed(now, replica)?;
            self.service_jobs.start_pending(dispatcher);
            self.handler.connections.flush(&mut state)?;
            return Ok(false);
        }

        // Messages are sent before the local WAL write starts, so that the followers write in parallel with
        // this member.
        let (published_before, pending_before) =
            (replica.published().index, replica.writes().pending_count());
        if self.is_tracing {
            replica.writes_mut().begin_traced_iteration(now);
        }
        let stopwatch = Stopwatch::start(replica.scheduler());
        dispatcher.advance_replica(now, replica)?;
        if self.is_tracing {
            replica.writes_mut().end_traced_iteration(Instant::now());
        }
        self.context().metrics.on_replica_advanced(now, replica);
        self.peers.send_messages(now, replica);
        stopwatch.stop(replica.scheduler());
        if let applied @ 1.. = replica.published().index - published_before {
            let completed = pending_before.saturating_sub(replica.writes().pending_count());
            self.peers.on_applied(now, completed as u64 == applied);
        }

        self.monitor.observe(now, replica);
        let stopwatch = Stopwatch::start(replica.scheduler());
        dispatcher.serve_replica(now, replica)?;
        stopwatch.stop(replica.scheduler());

        // Start the work that runs outside this loop.
        self.service_jobs.start_pending(dispatcher);
        let has_inline_reads = self.disk_io.start_work(replica)?;
        while let Some(frontend) = replica.poll_view_wakeup() {
            self.frontends.wake(frontend);
        }

        // Respond to clients before followers are told of the new commit index.
        self.handler.connections.flush(&mut state)?;
        self.frontend_queues.send_responses(&mut state.dispatcher);
        self.peers.flush_deferred_if_due(now, &mut state.store);
        Ok(has_inline_reads)
    }

    /// Runs the timers of the replica and of the connections until the process exits.
    async fn run_timers(self: Rc<Self>) {
        let (context, connections) = (self.context(), &self.handler.connections);
        let watched =
            self.event_loop.disconnector.watch_current_thread(connections.client_sockets.clone(), true);
        let (mut replica_due, mut iterations_before) = (Instant::now(), 0);
        let mut mmap_threshold = MmapThreshold::new(tuning::probe::memory::memory_bytes());
        loop {
            // Each tick can cause one iteration itself, which does not count as activity.
            let iterations = connections.flush_count();
            let is_idle = iterations <= iterations_before + 1;
            iterations_before = iterations;
            let interval_max = if is_idle { IDLE_TICK_INTERVAL } else { TICK_INTERVAL_MAX };
            let due = connections.next_timeout().map_or(replica_due, |due| due.min(replica_due));
            let wait = due.saturating_duration_since(Instant::now());
            context.runtime.sleep(wait.clamp(TICK_INTERVAL_MIN, interval_max)).await;
            let now = Instant::now();
            if context.is_store_closed.get() {
                replica_due = now + TICK_INTERVAL_MAX;
            } else if now >= replica_due {
                replica_due = context.state.borrow_mut().store.handle_timeout(now);
                self.on_ticked();
            }
            context.state.borrow_mut().dispatcher.set_clock(wall_clock());
            connections.handle_timeouts(now);
            self.event_loop.report_usage(now);
            self.disk_io.update_checkpoint_urgency();
            mmap_threshold.update(&context.state.borrow().dispatcher.config().client_memory);
            if context.state.borrow().dispatcher.config().client_memory.is_exceeded() {
                // The thread that has the largest client must act, and it may be asleep.
                self.frontends.wake_all();
            }
            watched.on_tick(ReadStore::status(&context.state.borrow().store).is_replaceable);
            context.signal_tick();
        }
    }
}
