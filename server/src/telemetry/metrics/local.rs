//! Per-thread metrics, which the request path updates without atomic operations or label lookups.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::replica::Replica;
use engine::request::AlarmKind;
use engine::types::MemberId;
use net::grpc::Code;
use net::grpc::stats::{CompletedCall, Resource};
use prometheus::Gauge;
use prometheus::local::{LocalHistogram, LocalIntCounter};
use service::Dispatcher;
use service::route::{Method, ROUTES};
use service::stats::Stats;
use storage::sched::{Class, Scheduler};

use super::grpc::GrpcMetrics;
use super::peer::PeerMetrics;
use super::process::ProcessStats;
use super::registry::Metrics;
use super::requests::RequestMetrics;
use super::series::{Contribution, SeriesCache, set_total};
use crate::telemetry::status::ReplicaStatus;

/// The shortest time between two WAL syncs that count as backend commits. etcd commits its backend at this interval.
const COMMIT_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The counts of one thread that have not been added to the shared registry yet.
pub(crate) struct ThreadMetrics {
    /// The registry, for events that are rare enough to be counted there directly.
    pub shared: Arc<Metrics>,
    pub peers: Rc<PeerMetrics>,
    pub slow_apply: LocalIntCounter,
    pub lease_ttl: LocalHistogram,
    pub iteration: LocalHistogram,
    pub wal_fsync: LocalHistogram,
    /// The time from which the next WAL sync also counts as a backend commit.
    next_commit_at: Cell<Option<Instant>>,
    wal_write: LocalHistogram,
    wal_write_bytes: Cell<u64>,
    hash: LocalHistogram,
    hash_kv: LocalHistogram,
    defragment: LocalHistogram,
    snapshot: LocalHistogram,
    grpc: GrpcMetrics,
    requests: RequestMetrics,
    /// Whether each scheduler class had a backlog when it was last reported.
    had_backlog: [Cell<bool>; Class::ALL.len()],
    dispatcher: DispatcherContributions,
    /// Every alarm that has been reported, so that it can be reset to 0 when it is disarmed.
    alarms: SeriesCache<Gauge, 2>,
}

/// The totals of this thread's dispatcher as of the previous flush.
#[derive(Default)]
struct DispatcherContributions {
    /// Keyed by client API version and request type.
    client_requests: SeriesCache<(prometheus::IntCounter, Contribution), 2>,
    received_bytes: Contribution,
    sent_bytes: Contribution,
    slowed_requests: [Contribution; Resource::ALL.len()],
    ranges: Contribution,
    puts: Contribution,
    deletes: Contribution,
    txns: Contribution,
    open_reads: Contribution,
    watch_streams: Contribution,
    watchers: Contribution,
    slow_watchers: Contribution,
    pending_events: Contribution,
    events: Contribution,
}

impl ThreadMetrics {
    /// Creates the metrics of one thread. `is_extensive` enables a latency histogram for each gRPC method.
    pub(crate) fn new(shared: Arc<Metrics>, is_extensive: bool) -> ThreadMetrics {
        ThreadMetrics {
            peers: Rc::new(PeerMetrics::new(Arc::clone(&shared))),
            slow_apply: shared.slow_apply.local(),
            lease_ttl: shared.lease_ttl.local(),
            iteration: shared.iteration.local(),
            wal_fsync: shared.wal_fsync.local(),
            next_commit_at: Cell::new(None),
            wal_write: shared.wal_write.local(),
            wal_write_bytes: Cell::new(0),
            hash: shared.hash_duration.local(),
            hash_kv: shared.hash_rev_duration.local(),
            defragment: shared.defragmentation.local(),
            snapshot: shared.backend_snapshot.local(),
            grpc: GrpcMetrics::new(Arc::clone(&shared), is_extensive),
            requests: RequestMetrics::new(Arc::clone(&shared)),
            had_backlog: Default::default(),
            dispatcher: DispatcherContributions::default(),
            alarms: SeriesCache::default(),
            shared,
        }
    }

    /// Records a WAL sync. If the WAL `is_on_data_disk`, a sample of these syncs also counts as backend commits, because
    /// they are what makes writes durable on that disk between checkpoints.
    pub(crate) fn on_wal_sync(&self, started_at: Instant, took: Duration, is_on_data_disk: bool) {
        self.wal_fsync.observe(took.as_secs_f64());
        if is_on_data_disk && self.next_commit_at.get().is_none_or(|at| started_at >= at) {
            self.next_commit_at.set(Some(started_at + COMMIT_SAMPLE_INTERVAL));
            self.shared.backend_commit.observe(took.as_secs_f64());
        }
    }

    /// Records the duration of a call whose response has ended at `now`.
    pub(crate) fn on_call_completed(&self, now: Instant, call: &CompletedCall) {
        let route = usize::from(call.method.0);
        let handled_at = call.handled_at(now);
        let took = handled_at.saturating_duration_since(call.received_at);
        self.grpc.observe_duration(route, took);
        self.requests.on_call_completed(handled_at, call, took);
        let histogram = match ROUTES[route].method {
            Method::Hash => &self.hash,
            Method::HashKV => &self.hash_kv,
            Method::Defragment => &self.defragment,
            Method::Snapshot => &self.snapshot,
            _ => return,
        };
        if call.code == Code::Ok {
            histogram.observe(took.as_secs_f64());
        }
    }

    /// Records the commands that `replica` has just applied in the iteration that began at `started_at`. It
    /// reads the clock once if there are any.
    pub(crate) fn on_replica_advanced(&self, started_at: Instant, replica: &mut Replica) {
        let commands = replica.drain_applied();
        if commands.len() > 0 {
            self.requests.on_applied(started_at, Instant::now(), commands);
        }
    }

    /// Records a completed write of a WAL block.
    pub(crate) fn on_wal_write(&self, len_bytes: usize, took: Duration) {
        self.wal_write.observe(took.as_secs_f64());
        self.wal_write_bytes.update(|total| total + len_bytes as u64);
    }

    /// Adds everything that this thread and its `dispatcher` have counted to the shared registry.
    pub(crate) fn flush(&self, dispatcher: &Dispatcher) {
        let _guard = self.shared.lock();
        self.flush_local();
        let (shared, local) = (&self.shared, &self.dispatcher);
        for row in dispatcher.stats().counters.client_versions.rows() {
            for (kind, total) in [("unary", row.unary), ("stream", row.streams)] {
                let series = local.client_requests.get([row.version.clone(), kind.to_owned()], |labels| {
                    (shared.client_requests.with_label_values(labels), Contribution::default())
                });
                series.1.update_counter(&series.0, total);
            }
        }
        let Stats { watches, watch_events: events, counters, open_reads, .. } = dispatcher.stats();
        local.watch_streams.update_gauge(&shared.watch_streams, watches.streams as u64);
        local.watchers.update_gauge(&shared.watchers, watches.watchers as u64);
        local.slow_watchers.update_gauge(&shared.slow_watchers, watches.unsynced as u64);
        local.pending_events.update_gauge(&shared.pending_events, watches.queued as u64);
        local.events.update_counter(&shared.events, events);
        let operations = counters.operations;
        local.ranges.update_counter(&shared.ranges, operations.ranges);
        local.puts.update_counter(&shared.puts, operations.puts);
        local.deletes.update_counter(&shared.deletes, operations.deletes);
        local.txns.update_counter(&shared.txns, operations.txns);
        local.open_reads.update_gauge(&shared.open_reads, open_reads);
        let stats = dispatcher.connections().call_stats();
        let (received, sent) = stats.bytes();
        local.received_bytes.update_counter(&shared.client_received_bytes, received);
        local.sent_bytes.update_counter(&shared.client_sent_bytes, sent);
        for (resource, slowed) in Resource::ALL.into_iter().zip(&local.slowed_requests) {
            let counter = shared.slowed_requests.with_label_values(&[resource.name()]);
            slowed.update_counter(&counter, stats.slowed_requests(resource));
        }
        for (route, counts) in stats.counts().iter().enumerate() {
            self.grpc.update_counts(route, counts);
        }
    }

    /// Adds the work and the backlog of this thread's `scheduler` to the shared registry.
    pub(crate) fn flush_scheduler(&self, scheduler: &mut Scheduler) {
        for (class, had_backlog) in Class::ALL.into_iter().zip(&self.had_backlog) {
            let (labels, has_backlog) = ([class.name()], scheduler.has_backlog(class));
            self.shared.scheduler_work.with_label_values(&labels).inc_by(scheduler.take_work(class));
            let change = i8::from(has_backlog) - i8::from(had_backlog.replace(has_backlog));
            self.shared.scheduler_backlog.with_label_values(&labels).add(change.into());
        }
    }

    /// Flushes the metrics that are counted in this struct, as opposed to in the dispatcher.
    pub(super) fn flush_local(&self) {
        self.slow_apply.flush();
        [&self.lease_ttl, &self.iteration, &self.wal_fsync, &self.wal_write]
            .into_iter()
            .for_each(LocalHistogram::flush);
        [&self.hash, &self.hash_kv, &self.defragment, &self.snapshot]
            .into_iter()
            .for_each(LocalHistogram::flush);
        if let bytes @ 1.. = self.wal_write_bytes.take() {
            self.shared.wal_write_bytes.add(bytes as f64);
        }
        self.grpc.flush_durations();
        self.requests.flush();
        self.peers.flush();
    }

    /// Updates the registry with `status` and with the counts of this thread, in preparation for a scrape on
    /// any thread. Only the replica thread may call this.
    pub(crate) fn report_replica(&self, status: &ReplicaStatus, dispatcher: &Dispatcher) {
        self.flush(dispatcher);
        let _guard = self.shared.lock();
        self.set_alarms(&status.alarms);
        self.shared.set_replica_status(status);
        self.shared.set_read_bytes(status);
        self.shared.set_conditions(&status.members, &status.conditions);
        let members = status.members.iter().map(|member| member.id);
        self.peers.set_members(status.member_id, members.clone());
        // A dispute outlasts the claimant's process, and so must the alert.
        if let Some(claimant) = status.claimant {
            self.peers.on_other_founding(Instant::now(), claimant);
        }
        self.peers.set_foundings(Instant::now(), members.filter(|id| *id != status.member_id));
        self.peers.set_transfers(&status.snapshot_transfers);
        let promotions = &dispatcher.stats().counters.promotions;
        set_total(&self.shared.promotions, promotions.successes);
        for (reason, total) in &promotions.failures {
            set_total(&self.shared.promotion_failures.with_label_values(&[reason]), *total);
        }
    }

    /// Flushes this thread's metrics, and returns the function that renders the body of a `/metrics` response
    /// on any thread. The replica is described as of the latest call of [`ThreadMetrics::report_replica`].
    pub(crate) fn scrape(&self, dispatcher: &Dispatcher) -> Box<dyn FnOnce() -> String + Send> {
        self.flush(dispatcher);
        let shared = Arc::clone(&self.shared);
        Box::new(move || {
            let process = ProcessStats::read();
            {
                let _guard = shared.lock();
                shared.set_process_stats(&process);
            }
            // The registry is read by one scrape at a time.
            shared.scrapes_in_flight.set(1.0);
            shared.render()
        })
    }

    /// Sets the gauge of each alarm in `active` to 1, and that of every earlier alarm to 0.
    pub(super) fn set_alarms(&self, active: &[(MemberId, AlarmKind)]) {
        self.alarms.for_each(|gauge| gauge.set(0.0));
        for (member, kind) in active {
            let labels = [kind.name().to_owned(), format!("{member:x}")];
            self.alarms.get(labels, |labels| self.shared.alarms.with_label_values(labels)).set(1.0);
        }
    }
}
