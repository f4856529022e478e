//! The settings and steps that the event loops of the replica thread and the frontend threads share.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_lite::future::yield_now;
use service::Dispatcher;
use service::audit::AuditedPrefixes;
use service::rpc::request_key;
use storage::sched::Wakeup;

use super::disconnector::Disconnector;
use crate::conn::ConnectionBudget;
use crate::context::{LoopState, ThreadContext};
use crate::damage::DamageHandler;
use crate::http::HttpSettings;
use crate::runtime::Runtime;
use crate::telemetry::audit::JsonAuditLog;
use crate::telemetry::logging::Logger;
use crate::telemetry::metrics::{Metrics, ThreadMetrics};
use crate::telemetry::slow_requests::{SlowRequestLog, SlowThresholds};
use crate::telemetry::tracing::Tracer;
use crate::telemetry::usage::{ThreadUsage, UsageHistory};

/// Maximum time between two timer ticks of a busy replica thread, and between two runs of the timers of a frontend
/// thread that is closing its connections.
pub(super) const TICK_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// Minimum time between two timer ticks.
pub(super) const TICK_INTERVAL_MIN: Duration = Duration::from_millis(2);

/// The settings that every event-loop thread needs. They can be sent to a new thread.
#[derive(Clone)]
pub(crate) struct ThreadSettings {
    pub runtime: Runtime,
    pub dispatcher: service::Config,
    pub log: Logger,
    /// The metrics registry of the process.
    pub metrics: Arc<Metrics>,
    pub damage: Arc<DamageHandler>,
    /// Whether to record a latency histogram for each gRPC method.
    pub has_extensive_metrics: bool,
    pub slow_thresholds: SlowThresholds,
    /// The recent traffic of all threads, by client and by key prefix.
    pub usage: Arc<UsageHistory>,
    /// `None` if the member has no audit log.
    pub audited_prefixes: Option<AuditedPrefixes>,
    /// The tracer, if distributed tracing is on.
    pub tracer: Option<Tracer>,
    /// The value of `--kontiki-key-prefix-depth`.
    pub key_prefix_depth: usize,
    pub connection_budget: ConnectionBudget,
    pub http: HttpSettings,
    pub disconnector: Disconnector,
}

/// The part of an event loop that does not depend on the kind of thread.
pub(super) struct EventLoop<S> {
    pub context: Rc<ThreadContext<S>>,
    pub disconnector: Disconnector,
}

impl<S> EventLoop<S> {
    /// Creates the context of the current thread, with a new dispatcher that serves `store`.
    pub(super) fn new(settings: ThreadSettings, store: S) -> EventLoop<S> {
        let mut dispatcher = Dispatcher::new(settings.dispatcher);
        if let Some((output, prefixes)) = settings.log.audit().cloned().zip(settings.audited_prefixes) {
            dispatcher.start_auditing(Arc::new(JsonAuditLog { output, prefixes }));
        }
        // Have the dispatcher keep completed calls for `record_completed_calls`.
        // The last iteration of a call also counts toward its duration, so the origin is kept well before it is slow.
        let SlowThresholds { apply, unary } = settings.slow_thresholds;
        dispatcher.connections().call_stats().enable_recording(apply.min(unary) / 4);
        dispatcher.connections().call_stats().usage.enable(request_key::find, settings.key_prefix_depth);
        let metrics = ThreadMetrics::new(settings.metrics, settings.has_extensive_metrics);
        if let Some(tracer) = settings.tracer {
            dispatcher.connections().call_stats().tracer.get_or_init(|| Box::new(tracer));
        }
        let state = LoopState { store, dispatcher };
        let context = ThreadContext::new(
            settings.runtime,
            state,
            settings.log,
            metrics,
            SlowRequestLog::new(settings.slow_thresholds, settings.key_prefix_depth),
            ThreadUsage::new(settings.usage, Instant::now()),
            settings.damage,
        );
        EventLoop { context, disconnector: settings.disconnector }
    }

    /// Waits until a task requests an iteration, until `wakeup`, or until `timeout` has passed.
    pub(super) async fn wait_for_work(&self, wakeup: Wakeup, timeout: Option<Duration>) {
        let context = &self.context;
        let timeout = match wakeup {
            Wakeup::Never => timeout,
            Wakeup::Now => return context.yield_to_disk().await,
            Wakeup::At(due) => {
                // Tasks that keep waking each other must not delay submitting the WAL write.
                context.yield_to_disk().await;
                Some(due.saturating_duration_since(Instant::now()).min(timeout.unwrap_or(Duration::MAX)))
            }
        };
        match timeout {
            Some(Duration::ZERO) => context.runtime.yield_to_io().await,
            Some(time) => _ = context.runtime.timeout(time, context.woken()).await,
            None => context.woken().await,
        }
        // Let all other ready tasks deliver their input first, so that it is handled in the same batch.
        yield_now().await;
    }

    /// Shares this thread's busiest clients and prefixes with the other threads. Call it on every tick.
    pub(super) fn report_usage(&self, now: Instant) {
        self.context
            .usage
            .report(now, &self.context.state.borrow().dispatcher.connections().call_stats().usage);
    }

    /// Records the durations of the calls that have completed, and logs the slow ones. `started_at` is the
    /// start of the iteration that has just ended.
    pub(super) fn record_completed_calls(&self, started_at: Instant) {
        let ThreadContext { state, log, metrics, slow_requests, .. } = &*self.context;
        let now = Instant::now();
        slow_requests.on_iteration(now, now - started_at);
        metrics.iteration.observe((now - started_at).as_secs_f64());
        state.borrow().dispatcher.connections().call_stats().drain_completed(|call, origin| {
            metrics.on_call_completed(now, call);
            if slow_requests.log(log, now, call, origin) {
                metrics.slow_apply.inc();
            }
        });
    }
}
