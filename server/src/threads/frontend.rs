//! The event loop of a frontend thread.
//!
//! A frontend thread accepts client connections and handles their TLS and HTTP/2. It serves reads and watches
//! from a read view of the store (`engine::replica::view`), and forwards all other calls to the replica
//! thread. The two threads communicate only through queues and atomics, and neither ever blocks on
//! the other.

use std::cell::Cell;
use std::future::pending;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::replica::Fatal;
use engine::replica::view::{ReadStore, ReadView};
use storage::sched::Wakeup;

use super::event_loop::{EventLoop, TICK_INTERVAL_MAX, TICK_INTERVAL_MIN, ThreadSettings};
use super::forward::ReplicaHandle;
use super::frontend_handles::{FrontendSignals, StoreChange};
use super::handlers::FrontendHandler;
use super::watchdog::Watchdog;
use crate::conn::{self, AcceptBalancer, Connections};
use crate::context::LoopState;
use crate::http::Gateway;
use crate::runtime::{CpuClock, wall_clock};
use crate::stopwatch::Stopwatch;
use crate::tls::{SharedConfigs, TlsAcceptor};

/// How often a frontend thread adds its counts to the shared metrics, and checks that the replica thread runs.
const SLOW_TICK_INTERVAL: Duration = Duration::from_millis(250);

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
    /// Whether the view has been replaced and the dispatcher has not resumed yet.
    is_resuming: Cell<bool>,
}

impl FrontendThread {
    /// The main task of a frontend thread. It spawns the other tasks and never returns.
    pub(super) async fn serve(
        deps: FrontendDeps,
        view: ReadView,
        signals: Arc<FrontendSignals>,
        (replica, replica_clock): (ReplicaHandle, Option<CpuClock>),
    ) {
        let FrontendDeps { settings, listeners, balancer, tls } = deps;
        let (runtime, budget) = (settings.runtime, settings.connection_budget);
        let gateway = Gateway::new(settings.gateway_request_bytes_max);
        let (status, probe_timeouts) = (Arc::clone(&settings.status), settings.probe_timeouts);
        let tls_acceptor = TlsAcceptor::for_frontend(runtime, &settings.log, tls);
        let event_loop = EventLoop::new(settings, view);
        let context = Rc::clone(&event_loop.context);
        context.state.borrow_mut().dispatcher.start_forwarding();
        let connections = Connections::new(Rc::clone(&context), budget);
        let handler =
            Rc::new(FrontendHandler { connections, gateway, status, probe_timeouts, balancer, replica });
        let thread = Rc::new(FrontendThread {
            event_loop,
            handler: Rc::clone(&handler),
            signals,
            is_resuming: Cell::new(false),
        });
        runtime.spawn_local(Rc::clone(&thread).run());
        runtime.spawn_local(Rc::clone(&thread).run_timers(replica_clock));
        runtime.spawn_local(Rc::clone(&thread).handle_signals());
        context.wake();
        for (listener, role) in listeners {
            let listener = runtime.listen(listener);
            runtime.spawn_local(conn::accept(Rc::clone(&handler), listener, tls_acceptor.clone(), role));
        }
        pending().await
    }

    /// Runs the event loop until the process exits.
    async fn run(self: Rc<Self>) {
        let context = &self.event_loop.context;
        let mut wakeup = Wakeup::Never;
        loop {
            self.event_loop.wait_for_work(wakeup, None).await;
            let now = Instant::now();
            wakeup = self.run_once(now).unwrap_or_else(|fatal| context.exit_fatal(&fatal));
            self.event_loop.record_completed_calls(now);
        }
    }

    /// Runs one iteration, and returns when the next one is due.
    fn run_once(&self, now: Instant) -> Result<Wakeup, Fatal> {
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
        let wakeup = dispatcher.finish_view_iteration(now, view);
        if view.flush_requests() {
            self.handler.replica.wake();
        }
        self.handler.replica.send_requests(dispatcher);
        let has_batches = self.handler.replica.prepare_to_sleep(dispatcher);
        Ok(wakeup.or_now(has_batches || connections.has_unblocked()))
    }

    /// Runs the connection timers and the periodic reports to other threads until the process exits.
    async fn run_timers(self: Rc<Self>, replica_clock: Option<CpuClock>) {
        let (context, connections) = (&self.event_loop.context, &self.handler.connections);
        let mut slow_tick_at = Instant::now();
        let watched = self.event_loop.disconnector.watch_current_thread(connections.client_sockets.clone());
        let mut watchdog = Watchdog::new(self.handler.probe_timeouts.stuck);
        loop {
            let wait = connections.next_timeout().unwrap_or(TICK_INTERVAL_MAX);
            context.runtime.sleep(wait.clamp(TICK_INTERVAL_MIN, TICK_INTERVAL_MAX)).await;
            let now = Instant::now();
            // JWTs expire by the system clock, which may have been set since the previous tick.
            context.state.borrow_mut().dispatcher.set_clock(wall_clock());
            connections.handle_timeouts(now);
            self.event_loop.report_usage(now);
            self.handler.balancer.report(now, connections.client_count());
            if now >= slow_tick_at + SLOW_TICK_INTERVAL {
                slow_tick_at = now;
                let cpu_time = replica_clock.and_then(CpuClock::read);
                let activity = cpu_time.map(|time| (time, self.signals.replica_tick_count()));
                self.set_replica_blocked(watchdog.tick(SLOW_TICK_INTERVAL, activity));
                if !context.state.borrow().dispatcher.is_suspended() {
                    watched.on_tick(context.state.borrow_mut().store.pin().status().is_replaceable);
                }
                context.metrics.flush_scheduler(context.state.borrow_mut().store.scheduler());
                context.metrics.flush(&context.state.borrow().dispatcher);
                // Watch progress notifications are sent by iterations, so one must run even on an idle
                // thread.
                context.wake();
            }
            if context.is_draining.get() && connections.is_drained() {
                self.signals.report_drained();
            }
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
