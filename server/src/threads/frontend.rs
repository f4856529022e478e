//! The event loop of a frontend thread.
//!
//! A frontend thread accepts client connections and handles their TLS and HTTP/2. It serves reads and watches
//! from a read view of the store (`engine::replica::view`), and forwards all other calls to the replica
//! thread. The two threads communicate only through queues and atomics, and neither ever blocks on
//! the other.

use std::cell::Cell;
use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use engine::replica::Fatal;
use engine::replica::view::{ReadStore, ReadView};
use futures_lite::future;
use storage::sched::Wakeup;

use super::disconnector::WatchedLoop;
use super::event_loop::{EventLoop, TICK_INTERVAL_MAX, TICK_INTERVAL_MIN, ThreadSettings};
use super::forward::ReplicaHandle;
use super::frontend_handles::{FrontendSignals, StoreChange};
use super::handlers::FrontendHandler;
use super::ticks::TickSchedule;
use crate::conn::{self, AcceptBalancer, Connections};
use crate::context::LoopState;
use crate::runtime::wall_clock;
use crate::stopwatch::Stopwatch;
use crate::tls::{SharedConfigs, TlsAcceptor};

/// Everything that startup provides for one frontend thread.
pub(crate) struct FrontendDeps {
    pub settings: ThreadSettings,
    /// This thread's duplicates of the client listening sockets, each with the traffic that it serves.
    pub listeners: Vec<(crate::runtime::listen::Listener, conn::ListenerRole)>,
    pub balancer: AcceptBalancer,
    /// The certificates and TLS configuration for the listeners that use TLS.
    pub tls: Option<SharedConfigs>,
}

/// The components of a frontend thread.
pub(super) struct FrontendThread {
    event_loop: EventLoop<ReadView>,
    handler: Rc<FrontendHandler>,
    signals: Arc<FrontendSignals>,
    watched: Arc<WatchedLoop>,
    /// Whether the view has been replaced and the dispatcher has not resumed yet.
    is_resuming: Cell<bool>,
}

impl FrontendThread {
    /// The main task of a frontend thread. It spawns the other tasks and never returns.
    pub(super) async fn serve(
        deps: FrontendDeps,
        view: ReadView,
        signals: Arc<FrontendSignals>,
        replica: ReplicaHandle,
    ) {
        let FrontendDeps { settings, listeners, balancer, tls } = deps;
        let (runtime, budget) = (settings.runtime, settings.connection_budget);
        let http = settings.http.clone();
        let tls_acceptor = TlsAcceptor::for_frontend(runtime, &settings.log, tls);
        let event_loop = EventLoop::new(settings, view);
        let context = Rc::clone(&event_loop.context);
        context.state.borrow_mut().dispatcher.start_forwarding();
        let connections = Connections::new(Rc::clone(&context), budget);
        let watched = event_loop.disconnector.watch_current_thread(connections.client_sockets.clone(), false);
        let handler = Rc::new(FrontendHandler { connections, http, balancer, replica });
        let thread = Rc::new(FrontendThread {
            event_loop,
            handler: Rc::clone(&handler),
            signals,
            watched,
            is_resuming: Cell::new(false),
        });
        runtime.spawn_local(Rc::clone(&thread).run());
        runtime.spawn_local(Rc::clone(&thread).follow_replica_thread());
        runtime.spawn_local(Rc::clone(&thread).handle_signals());
        context.wake();
        for (listener, role) in listeners {
            let listener = runtime.listen(listener);
            runtime.spawn_local(conn::accept(Rc::clone(&handler), listener, tls_acceptor.clone(), role));
        }
        pending().await
    }

    /// Runs the event loop and its timers until the process exits.
    async fn run(self: Rc<Self>) {
        let context = &self.event_loop.context;
        let sleep_until = |due: Instant| async move {
            context.runtime.sleep(due.saturating_duration_since(Instant::now())).await;
        };
        let (mut wakeup, mut ticks) = (Wakeup::Never, TickSchedule::new(Instant::now()));
        // The timer outlives the iterations, so that a busy thread does not create one for each of them.
        let mut timer_due = ticks.due();
        let mut timer = pin!(sleep_until(timer_due));
        loop {
            future::or(self.event_loop.wait_for_work(wakeup, None), timer.as_mut()).await;
            let now = Instant::now();
            let has_expired = now >= timer_due;
            if has_expired {
                // JWTs expire by the system clock, which may have been set in the meantime.
                context.state.borrow_mut().dispatcher.set_clock(wall_clock());
                self.handler.connections.handle_timeouts(now);
            }
            let is_tick = now >= ticks.due();
            wakeup = self.run_once(now, &mut ticks).unwrap_or_else(|fatal| context.exit_fatal(&fatal));
            self.event_loop.record_completed_calls(now);
            if is_tick {
                self.report_counts(now);
            }
            if has_expired && context.is_draining.get() && self.handler.connections.is_drained() {
                self.signals.report_drained();
            }
            let due = self.next_timeout(now, ticks.due());
            if has_expired || due < timer_due {
                timer_due = due;
                timer.set(sleep_until(due));
            }
        }
    }

    /// Returns when the timers must run next, if the next tick is due at `tick_due`.
    fn next_timeout(&self, now: Instant, tick_due: Instant) -> Instant {
        let connections = &self.handler.connections;
        let is_closing = self.event_loop.context.is_draining.get() || connections.looks_gone();
        let due = if is_closing { tick_due.min(now + TICK_INTERVAL_MAX) } else { tick_due };
        connections.next_timeout().map_or(due, |timeout| timeout.min(due)).max(now + TICK_INTERVAL_MIN)
    }

    /// Runs one iteration, and returns when the next one is due. It also updates `ticks`.
    fn run_once(&self, now: Instant, ticks: &mut TickSchedule) -> Result<Wakeup, Fatal> {
        let mut state = self.event_loop.context.state.borrow_mut();
        let LoopState { store: view, dispatcher } = &mut *state;
        self.handler.replica.receive_responses(now, dispatcher);
        match self.signals.take_store_change() {
            None => {}
            Some(StoreChange::Suspend) => {
                dispatcher.suspend();
                self.is_resuming.set(false);
            }
            Some(StoreChange::Resume(new_view)) => {
                *view = *new_view;
                self.is_resuming.set(true);
            }
        }
        // The replica thread can work on the new requests while this thread serves reads and writes to sockets.
        self.handler.replica.send_requests(dispatcher);
        if self.is_resuming.get() {
            self.is_resuming.set(!dispatcher.resume(now, &mut view.pin())?);
        }
        let stopwatch = Stopwatch::start(view.scheduler());
        dispatcher.serve_view(now, view)?;
        stopwatch.stop(view.scheduler());

        let connections = &self.handler.connections;
        connections.flush(&mut state)?;
        let stopwatch = Stopwatch::start(state.store.scheduler());
        connections.flush_streams(&mut state)?;
        stopwatch.stop(state.store.scheduler());

        let LoopState { store: view, dispatcher } = &mut *state;
        if now < ticks.due() {
            ticks.on_iteration(now);
        } else if dispatcher.is_suspended() {
            ticks.on_tick(now, Wakeup::Now);
        } else {
            let pinned = view.pin();
            self.watched.on_tick(pinned.status().is_replaceable);
            ticks.on_tick(now, dispatcher.next_tick(now, &pinned));
        }
        let wakeup = dispatcher.finish_view_iteration(now, view);
        if view.flush_requests() {
            self.handler.replica.wake();
        }
        self.handler.replica.send_requests(dispatcher);
        let has_batches = self.handler.replica.prepare_to_sleep(dispatcher);
        Ok(wakeup.or_now(has_batches))
    }

    /// Shares this thread's metrics, usage and number of connections with the other threads.
    fn report_counts(&self, now: Instant) {
        let context = &self.event_loop.context;
        self.event_loop.report_usage(now);
        self.handler.balancer.report(self.handler.connections.client_count());
        context.metrics.flush_scheduler(context.state.borrow_mut().store.scheduler());
        context.metrics.flush(&context.state.borrow().dispatcher);
    }

    /// Acts for the replica thread while the disconnector finds it blocked.
    async fn follow_replica_thread(self: Rc<Self>) {
        let mut is_blocked = self.event_loop.disconnector.is_replica_blocked.clone();
        while is_blocked.changed().await.is_ok() {
            let is_blocked = *is_blocked.borrow_and_update();
            self.set_replica_blocked(is_blocked);
            self.event_loop.context.wake();
        }
    }

    fn set_replica_blocked(&self, is_blocked: bool) {
        let context = &self.event_loop.context;
        let LoopState { store: view, dispatcher } = &mut *context.state.borrow_mut();
        match (view.set_replica_blocked(is_blocked), is_blocked) {
            (false, true) => context.log.warn(
                "the replica thread is blocked in the kernel, so this member cannot serve. Check the disk, the swap \
                 device and the kernel log",
                &[],
            ),
            (true, true) => dispatcher.on_replica_blocked(),
            (true, false) => context.log.info("the replica thread is running again", &[]),
            (false, false) => {}
        }
    }

    /// Handles wake-ups and the shutdown request from the replica thread.
    async fn handle_signals(self: Rc<Self>) {
        let context = &self.event_loop.context;
        loop {
            self.signals.woken().await;
            if self.signals.is_drain_requested() && !context.is_draining.replace(true) {
                context.state.borrow_mut().dispatcher.shutdown(Instant::now());
            }
            context.wake();
        }
    }
}
