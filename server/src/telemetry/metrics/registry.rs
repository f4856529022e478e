//! The definitions of all metrics, and the registry that renders them for a scrape.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use engine::mvcc::history::ReadPurpose;
use engine::replica::{Condition, StuckCause};
use engine::types::{Member, MemberId};
use net::usage::UsageReport;
use prometheus::core::Collector;
use prometheus::{
    Counter, CounterVec, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts,
    Registry, TextEncoder,
};

use super::process::ProcessStats;
use super::series::{OptionalCounter, OptionalGauge, set_total};
use crate::telemetry::status::ReplicaStatus;
use crate::version::{self, EtcdVersion};

/// The upper bounds of a histogram's buckets. All are copied from etcd.
#[derive(Clone, Copy, Debug)]
pub(super) enum Buckets {
    /// The metric is not a histogram.
    None,
    /// `count` bounds, of which the first is `start` and each further one is twice the previous one.
    Doubling { start: f64, count: usize },
    /// The defaults of the Prometheus client libraries: 5 ms to 10 s.
    Default,
}

impl Buckets {
    /// Returns the bounds in ascending order, without `+Inf`.
    pub(super) fn bounds(self) -> Vec<f64> {
        match self {
            Buckets::None => Vec::new(),
            Buckets::Doubling { start, count } => {
                prometheus::exponential_buckets(start, 2.0, count).expect("invalid histogram buckets")
            }
            Buckets::Default => prometheus::DEFAULT_BUCKETS.to_vec(),
        }
    }
}

/// Disk latency: 1 ms to 8 s.
const DISK: Buckets = Buckets::Doubling { start: 0.001, count: 14 };
/// Round-trip time between members: 0.1 ms to 3 s.
const ROUND_TRIP: Buckets = Buckets::Doubling { start: 0.0001, count: 16 };
/// Duration of a request: 1 ms to 8 s.
const REQUEST: Buckets = Buckets::Doubling { start: 0.001, count: 14 };
/// Duration of applying a write or of reading a range: 0.1 ms to 52 s.
const EXECUTION: Buckets = Buckets::Doubling { start: 0.0001, count: 20 };
/// Duration of a Raft snapshot transfer: 0.1 s to 51 s.
const TRANSFER: Buckets = Buckets::Doubling { start: 0.1, count: 10 };
/// Duration of `Hash` and `HashKV`: 10 ms to 164 s.
const HASH: Buckets = Buckets::Doubling { start: 0.01, count: 15 };
/// Duration of `Snapshot`: 10 ms to 11 minutes.
const SNAPSHOT: Buckets = Buckets::Doubling { start: 0.01, count: 17 };
/// Duration of `Defragment`: 0.1 s to 7 minutes.
const DEFRAGMENTATION: Buckets = Buckets::Doubling { start: 0.1, count: 13 };
/// Duration of a compaction, in milliseconds: 0.1 s to 14 minutes.
const COMPACTION: Buckets = Buckets::Doubling { start: 100.0, count: 14 };
/// Lease TTL: 1 s to 97 days.
const LEASE_TTL: Buckets = Buckets::Doubling { start: 1.0, count: 24 };

/// The labels that identify a gRPC method.
const METHOD: &[&str] = &["grpc_method", "grpc_service", "grpc_type"];

/// The labels that identify this member and another one.
const MEMBER_PAIR: &[&str] = &["Local", "Remote"];

/// The description of one metric.
#[derive(Clone, Copy, Debug)]
pub(super) struct Definition {
    pub name: &'static str,
    pub help: &'static str,
    pub labels: &'static [&'static str],
    pub buckets: Buckets,
}

impl Definition {
    /// Provides the defaults for the optional columns of the table below.
    const PLAIN: Definition = Definition { name: "", help: "", labels: &[], buckets: Buckets::None };

    fn opts(&self) -> Opts {
        Opts::new(self.name, self.help)
    }

    fn histogram_opts(&self) -> HistogramOpts {
        HistogramOpts::from(self.opts()).buckets(self.buckets.bounds())
    }

    /// Registers a collector that was built from this definition, and returns a handle to it.
    fn register<C: Collector + Clone + 'static>(
        &self,
        registry: &Registry,
        built: prometheus::Result<C>,
    ) -> C {
        let registered =
            built.and_then(|metric| registry.register(Box::new(metric.clone())).map(|()| metric));
        registered.unwrap_or_else(|error| panic!("invalid definition of metric {}: {error}", self.name))
    }
}

/// A metric type that can appear in the table below.
trait Metric {
    /// The Prometheus type, for the reference page.
    #[cfg(test)]
    const TYPE: &str;

    fn register(definition: &Definition, registry: &Registry) -> Self;
}

macro_rules! impl_metric {
    ($($type:ty, $kind:literal, |$d:ident| $build:expr $(, $wrap:expr)?;)*) => {$(
        impl Metric for $type {
            #[cfg(test)]
            const TYPE: &str = $kind;

            fn register($d: &Definition, registry: &Registry) -> Self {
                $($wrap)?($d.register(registry, $build))
            }
        }
    )*};
}

impl_metric! {
    Counter, "counter", |d| Counter::with_opts(d.opts());
    IntCounter, "counter", |d| IntCounter::with_opts(d.opts());
    IntCounterVec, "counter", |d| IntCounterVec::new(d.opts(), d.labels);
    OptionalCounter, "counter", |d| CounterVec::new(d.opts(), &[]), OptionalCounter;
    OptionalGauge, "gauge", |d| GaugeVec::new(d.opts(), &[]), OptionalGauge;
    GaugeVec, "gauge", |d| GaugeVec::new(d.opts(), d.labels);
    Histogram, "histogram", |d| Histogram::with_opts(d.histogram_opts());
    HistogramVec, "histogram", |d| HistogramVec::new(d.histogram_opts(), d.labels);
}

/// Defines [`Metrics`] from a table. Each section has a title for the reference page, and each row has the
/// form `field: Type(optional labels and buckets), "name", "help";`.
macro_rules! metrics {
    ($($section:literal {
        $($field:ident: $type:ident $(($($key:ident: $value:expr),*))?, $name:literal, $help:literal;)*
    })*) => {
        /// All metrics of the process. The fields can be updated from any thread.
        pub(crate) struct Metrics {
            $($(#[doc = $help] pub $field: $type,)*)*
            registry: Registry,
            /// Keeps a flush and a scrape from overlapping. See [`Metrics::lock`].
            flush_lock: Mutex<()>,
        }

        impl Default for Metrics {
            #[allow(clippy::needless_update, reason = "some metrics set every field of their definition")]
            fn default() -> Metrics {
                let registry = Registry::new();
                Metrics {
                    $($($field: Metric::register(
                        &Definition { name: $name, help: $help, $($($key: $value,)*)? ..Definition::PLAIN },
                        &registry,
                    ),)*)*
                    registry,
                    flush_lock: Mutex::default(),
                }
            }
        }

        /// The title of each section, with the Prometheus type and the definition of each of its metrics.
        #[cfg(test)]
        #[allow(clippy::needless_update, reason = "some metrics set every field of their definition")]
        pub(super) const SECTIONS: &[(&str, &[(&str, Definition)])] = &[$(($section, &[$((
            <$type as Metric>::TYPE,
            Definition { name: $name, help: $help, $($($key: $value,)*)? ..Definition::PLAIN },
        )),*])),*];
    };
}

metrics! {
    "Consensus" {
        has_leader: OptionalGauge, "etcd_server_has_leader",
            "1 if this member knows of a leader, otherwise 0.";
        is_leader: OptionalGauge, "etcd_server_is_leader", "1 if this member is the leader, otherwise 0.";
        is_learner: OptionalGauge, "etcd_server_is_learner", "1 if this member is a learner, otherwise 0.";
        learners_awaiting_promotion: OptionalGauge, "kontiki_learners_awaiting_promotion",
            "On the leader, the number of learners that have caught up. It is 0 on the other members.";
        leader_changes: IntCounter, "etcd_server_leader_changes_seen_total",
            "Number of leader changes that this member has seen, including the first election.";
        proposals_committed: OptionalGauge, "etcd_server_proposals_committed_total",
            "Index of the last committed Raft entry.";
        proposals_applied: OptionalGauge, "etcd_server_proposals_applied_total",
            "Index of the last applied Raft entry.";
        proposals_pending: OptionalGauge, "etcd_server_proposals_pending",
            "Number of writes that this member has accepted and not yet responded to.";
        proposals_failed: IntCounter, "etcd_server_proposals_failed_total",
            "Number of accepted writes that were later rejected or timed out.";
        batches_throttled: IntCounter, "kontiki_write_batches_throttled_total",
            "Number of batches of writes that waited up to 20 ms because reclaim or the checkpoints were behind.";
        slow_read_indexes: IntCounter, "etcd_server_slow_read_indexes_total",
            "Number of linearizable reads that waited more than 500 ms for their read index.";
        read_indexes_failed: IntCounter, "etcd_server_read_indexes_failed_total",
            "Number of linearizable reads that never received a read index.";
        heartbeat_send_failures: IntCounter, "etcd_server_heartbeat_send_failures_total",
            "Number of heartbeats that this member sent late as leader, after two heartbeat intervals had \
             passed. Each follower counts separately.";
        promotions: IntCounter, "etcd_server_learner_promote_successes",
            "Number of successful MemberPromote calls to this member.";
        promotion_failures: IntCounterVec(labels: &["Reason"]), "etcd_server_learner_promote_failures",
            "Number of failed MemberPromote calls to this member, by error message.";
        recovering_followers: OptionalGauge, "kontiki_raft_recovering_followers",
            "On the leader, the number of followers that are recovering from data loss. Otherwise 0.";
        log_memory: OptionalGauge, "kontiki_raft_log_memory_bytes",
            "Size of the Raft entries that are held in memory, in bytes. Older entries are read from the WAL.";
        catch_up_wal: OptionalGauge, "kontiki_catch_up_wal_bytes",
            "Size of the WAL segments that are kept only so that followers can catch up, in bytes.";
        catch_up_read: IntCounter, "kontiki_catch_up_read_bytes_total",
            "Bytes that this member has read from its WAL for lagging followers.";
        catch_up_read_failures: IntCounter, "kontiki_catch_up_read_failures_total",
            "Number of failed reads from the WAL, after each of which a follower needed a snapshot.";
        client_memory: OptionalGauge, "kontiki_client_memory_bytes",
            "Memory held for client connections, in bytes. It is accurate to 256 KiB for each thread.";
        client_memory_limit: OptionalGauge, "kontiki_client_memory_limit_bytes",
            "Limit on the memory held for client connections, in bytes.";
        slowed_requests: IntCounterVec(labels: &["resource"]), "kontiki_client_slowed_requests_total",
            "Number of requests that had to wait for their client's fair share of a resource.";
        slowed_clients: GaugeVec(labels: &["address"]), "kontiki_client_slowed_requests_per_second",
            "Slowed requests per second over the last 5 s, for the five most affected client addresses.";
        certificate_expiration: GaugeVec(labels: &["file"]), "kontiki_certificate_expiration_timestamp_seconds",
            "Time at which the first certificate of a loaded file expires, in seconds since the Unix epoch.";
        certificate_expiring: GaugeVec(labels: &["file"]), "kontiki_certificate_expiring",
            "1 if a certificate of a loaded file has at most 30 days and at most a fifth of its lifetime left, \
             otherwise 0.";
        tls_reload_failing: GaugeVec(labels: &["kind"]), "kontiki_tls_reload_failing",
            "1 while the TLS files on disk for client or peer connections are unusable, so that the member uses \
             the previous ones, otherwise 0.";
        faulty_client_connections: GaugeVec(labels: &["fault"]), "kontiki_client_certificate_faults",
            "Number of open connections whose client certificate is now untrusted, expired or expiring.";
        terms_rejected: IntCounter, "kontiki_raft_terms_rejected_total",
            "Number of peer messages that were rejected because their term was more than 2^32 ahead.";
    }
    "Peers" {
        peer_round_trip: HistogramVec(labels: &["To"], buckets: ROUND_TRIP),
            "etcd_network_peer_round_trip_time_seconds",
            "Round-trip time to another member as TCP measures it, in seconds. It ends at a TCP proxy.";
        peer_sent_failures: IntCounterVec(labels: &["To"]), "etcd_network_peer_sent_failures_total",
            "Number of messages to another member that were dropped, plus the number of lost connections and \
             failed connection attempts (about one per second while the member is down).";
        peer_sent_bytes: IntCounterVec(labels: &["To"]), "etcd_network_peer_sent_bytes_total",
            "Number of bytes sent to another member.";
        peer_received_bytes: IntCounterVec(labels: &["From"]), "etcd_network_peer_received_bytes_total",
            "Number of bytes received from another member.";
        peer_received_failures: IntCounterVec(labels: &["From"]), "etcd_network_peer_received_failures_total",
            "Number of messages from another member that were malformed or rejected. Each closes its \
             connection.";
        peer_connection_loans: IntCounter, "kontiki_network_peer_connection_loans_total",
            "Number of times that write load has moved a connection with another member to the peer thread.";
        twins_refused: IntCounter, "kontiki_network_duplicate_member_refusals_total",
            "Number of peer connections that were refused because another running process has the same member ID.";
        other_founding: GaugeVec(labels: &["Remote"]), "kontiki_network_peer_of_other_founding",
            "1 while the process at another member's peer URL belongs to another founding or another cluster, \
             otherwise 0.";
        known_peers: GaugeVec(labels: MEMBER_PAIR), "etcd_network_known_peers",
            "1 for each member of the cluster, including this one, and 0 after it has been removed.";
        active_peers: GaugeVec(labels: MEMBER_PAIR), "etcd_network_active_peers",
            "1 while a connection can carry heartbeats to another member, otherwise 0.";
        disconnected_peers: IntCounterVec(labels: MEMBER_PAIR), "etcd_network_disconnected_peers_total",
            "Number of times that the last connection for heartbeats to another member has ended.";
    }
    "Raft snapshots" {
        snapshots_sent: IntCounterVec(labels: &["To"]), "etcd_network_snapshot_send_success",
            "Number of snapshots that were delivered to another member.";
        snapshot_send_failures: IntCounterVec(labels: &["To"]), "etcd_network_snapshot_send_failures",
            "Number of snapshot transfers to another member that were abandoned.";
        snapshots_sending: GaugeVec(labels: &["To"]), "etcd_network_snapshot_send_inflights_total",
            "1 while a snapshot is being sent to another member, otherwise 0.";
        snapshot_send_duration: HistogramVec(labels: &["To"], buckets: TRANSFER),
            "etcd_network_snapshot_send_total_duration_seconds",
            "Duration of successful snapshot transfers to another member, in seconds.";
        snapshots_received: IntCounterVec(labels: &["From"]), "etcd_network_snapshot_receive_success",
            "Number of snapshots that were received from another member and accepted.";
        snapshot_receive_failures: IntCounterVec(labels: &["From"]), "etcd_network_snapshot_receive_failures",
            "Number of snapshot transfers from another member that were abandoned.";
        snapshots_receiving: GaugeVec(labels: &["From"]), "etcd_network_snapshot_receive_inflights_total",
            "1 while an incomplete snapshot from another member is stored, otherwise 0.";
        snapshot_receive_duration: HistogramVec(labels: &["From"], buckets: TRANSFER),
            "etcd_network_snapshot_receive_total_duration_seconds",
            "Duration of successful snapshot transfers from another member, in seconds.";
        snapshot_save_duration: Histogram(buckets: TRANSFER), "etcd_snap_db_save_total_duration_seconds",
            "Time to write a received snapshot to disk, in seconds. It is written while it arrives, so this \
             equals the duration of the transfer.";
        snapshot_fsync: Histogram(buckets: DISK), "etcd_snap_db_fsync_duration_seconds",
            "Duration of each fsync of the file that holds a received snapshot, in seconds.";
        snapshot_installing: OptionalGauge, "etcd_server_snapshot_apply_in_progress_total",
            "1 while a received snapshot is being installed, otherwise 0.";
    }
    "Client requests" {
        grpc_started: IntCounterVec(labels: METHOD), "grpc_server_started_total", "Number of RPCs started.";
        grpc_handled: IntCounterVec(labels: &["grpc_code", "grpc_method", "grpc_service", "grpc_type"]),
            "grpc_server_handled_total",
            "Number of RPCs completed, by status code. RPCs on a connection that closes count as Canceled.";
        grpc_received: IntCounterVec(labels: METHOD), "grpc_server_msg_received_total",
            "Number of gRPC messages received.";
        grpc_sent: IntCounterVec(labels: METHOD), "grpc_server_msg_sent_total",
            "Number of gRPC messages sent.";
        grpc_handling: HistogramVec(labels: METHOD, buckets: Buckets::Default),
            "grpc_server_handling_seconds",
            "Time from receiving a request until its response has been built or its stream has ended, in \
             seconds. Exported only with --metrics=extensive.";
        request_duration: HistogramVec(labels: &["success", "type"], buckets: REQUEST),
            "etcd_server_request_duration_seconds",
            "Time from receiving a read, or a request that goes through the Raft log, until its response has \
             been built, in seconds. A write that is rejected when it is applied counts as \
             successful. Invalid requests are not counted, nor are internal ones, such as the Txn and Range \
             of a Lock call or the revocation of an expired lease.";
        range_duration: HistogramVec(labels: &["success"], buckets: EXECUTION),
            "etcd_server_range_duration_seconds",
            "Time from when a Range call has its read index and any data that had to be loaded from disk \
             until its response has been built, in seconds. Internal reads, such as those of \
             a Lock call, are not counted.";
        apply_duration: HistogramVec(labels: &["op", "success", "version"], buckets: EXECUTION),
            "etcd_server_apply_duration_seconds",
            "Time to apply a committed request, in seconds. Every member counts every request. The requests \
             of one batch each count with an equal share of its time.";
        stream_failures: IntCounterVec(labels: &["API", "Type"]), "etcd_network_server_stream_failures_total",
            "Number of Watch and LeaseKeepAlive streams that were ended because of a malformed request or a \
             limit on size or memory. The type is always 'receive'.";
        client_requests: IntCounterVec(labels: &["client_api_version", "type"]),
            "etcd_server_client_requests_total",
            "Number of client requests, by the API version that the client reports. The version is 'unknown' \
             if it reports none, and 'other' beyond 32 different versions.";
        client_received_bytes: IntCounter, "etcd_network_client_grpc_received_bytes_total",
            "Number of bytes of gRPC messages received from clients.";
        client_sent_bytes: IntCounter, "etcd_network_client_grpc_sent_bytes_total",
            "Number of bytes of gRPC messages sent to clients.";
        slow_apply: IntCounter, "etcd_server_slow_apply_total",
            "Number of KV requests that took longer than --warning-apply-duration.";
    }
    "Health checks and scrapes" {
        member_stuck: GaugeVec(labels: &["cause", "member_id", "member_name"]), "kontiki_member_stuck",
            "1 while the member is stuck for this cause, otherwise 0. Each member exports it for itself and \
             for the peers that it hears from. The causes are disk_full, disk_writes, disk_reads, \
             not_receiving, not_forwarding and not_committing.";
        shedding: OptionalGauge, "kontiki_shedding_clients",
            "1 while this member sends its clients to the other members, because it is stuck or is catching \
             up afterwards, otherwise 0.";
        health_success: IntCounter, "etcd_server_health_success", "Number of successful /health requests.";
        health_failures: IntCounter, "etcd_server_health_failures", "Number of failed /health requests.";
        healthchecks: IntCounterVec(labels: &["name", "status", "type"]), "etcd_server_healthchecks_total",
            "Number of times that each check of /livez and /readyz has run, by result.";
        healthcheck: GaugeVec(labels: &["name", "type"]), "etcd_server_healthcheck",
            "1 if the most recent run of this /livez or /readyz check succeeded, otherwise 0.";
        alarms: GaugeVec(labels: &["alarm_type", "server_id"]), "etcd_debugging_server_alarms",
            "1 while the alarm is active, and 0 after it has been disarmed.";
        scrapes: IntCounterVec(labels: &["code"]), "promhttp_metric_handler_requests_total",
            "Number of scrapes, by HTTP status code.";
        scrapes_in_flight: OptionalGauge, "promhttp_metric_handler_requests_in_flight",
            "Number of scrapes being served.";
    }
    "Disk" {
        wal_fsync: Histogram(buckets: DISK), "etcd_disk_wal_fsync_duration_seconds",
            "Duration of the operation that makes a WAL block durable, in seconds. This is the write \
             itself, or the fdatasync that follows it.";
        wal_write: Histogram(buckets: DISK), "etcd_disk_wal_write_duration_seconds",
            "Duration of WAL block writes, in seconds. A synchronous write also counts as an fsync.";
        wal_write_bytes: OptionalGauge, "etcd_disk_wal_write_bytes_total",
            "Number of bytes written to the WAL.";
        backend_commit: Histogram(buckets: DISK), "etcd_disk_backend_commit_duration_seconds",
            "Duration of syncs on the disk of the database, in seconds: each sync of a checkpoint and, if the WAL is on \
             the same file system, at most one WAL sync per 100 ms. Otherwise there is a checkpoint every minute \
             during writes.";
        checkpoints: IntCounter, "kontiki_checkpoints_total",
            "Number of index checkpoints that have been written.";
        checkpoint_in_flight: OptionalGauge, "kontiki_checkpoint_inflight",
            "1 while an index checkpoint is being written, otherwise 0.";
        backend_snapshot: Histogram(buckets: SNAPSHOT), "etcd_disk_backend_snapshot_duration_seconds",
            "Duration of successful Snapshot calls, in seconds.";
        defragmentation: Histogram(buckets: DEFRAGMENTATION), "etcd_disk_backend_defrag_duration_seconds",
            "Duration of successful Defragment calls, in seconds. They wait until compacted space has been \
             reclaimed, and do not block other requests.";
        defragments_in_flight: OptionalGauge, "etcd_disk_defrag_inflight",
            "Number of Defragment calls in progress.";
        purge_in_progress: OptionalGauge, "kontiki_purge_in_progress",
            "1 from a Defragment call until the compacted values are gone from the history's files, and otherwise 0.";
        purge_last_revision: OptionalGauge, "kontiki_purge_last_completed_revision",
            "Compaction revision up to which the last purge has removed compacted values. Omitted until a purge has \
             completed since the member started.";
        quota_backend_bytes: OptionalGauge, "etcd_server_quota_backend_bytes",
            "Storage quota in bytes. Omitted if there is no quota.";
        refused_prefixes: OptionalGauge, "kontiki_quota_refused_prefixes",
            "Number of prefixes whose writes this member refuses because they have filled the quota. Creations and \
             updates count separately. The log and kontiki status name them.";
        db_total_size: OptionalGauge, "etcd_mvcc_db_total_size_in_bytes",
            "Size of the database in bytes, including compacted data that has not been reclaimed yet.";
        db_in_use_size: OptionalGauge, "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Size of the database in bytes, excluding compacted data.";
    }
    "Scheduling" {
        scheduler_work: IntCounterVec(labels: &["class"]), "kontiki_scheduler_work_units_total",
            "Work that the event loops have done in each class: foreground, bulk, recovery or maintenance. \
             A unit is roughly 100 ns. Parsing requests and serving point reads are not counted.";
        scheduler_backlog: GaugeVec(labels: &["class"]), "kontiki_scheduler_backlog",
            "Number of event loops in which work of this class is waiting for its share of the time.";
        iteration: Histogram(buckets: DISK), "kontiki_event_loop_iteration_duration_seconds",
            "Duration of the iterations of the event loops, in seconds. A request waits for the current one.";
        io_limiter_bytes: IntCounter, "kontiki_io_limiter_bytes_total",
            "Number of bytes that checkpoints, new files and deletions have written or freed.";
        io_limiter_wait: Counter, "kontiki_io_limiter_wait_seconds_total",
            "Time for which checkpoints, new files and deletions have paused for WAL writes, in seconds.";
        store_read_bytes: IntCounterVec(labels: &["purpose"]), "kontiki_store_read_bytes_total",
            "Number of bytes that cache misses in the history and the scrub have read, from the disk or from the \
             page cache. The purpose is get, list, scan, hash, reclaim or scrub.";
        disk_read_bytes: OptionalCounter, "kontiki_disk_read_bytes_total",
            "Number of bytes that the kernel has read from disks for this process, including its read-ahead.";
    }
    "Audit log" {
        audit_dropped_lines: IntCounter, "kontiki_audit_dropped_lines_total",
            "Number of lines that are missing from the audit log, because its output was too slow or failed.";
        audit_overflow_lines: IntCounter, "kontiki_audit_overflow_lines_total",
            "Number of lines that have gone to the overflow file, because their client had used its share.";
    }
    "Tracing" {
        spans_exported: IntCounter, "kontiki_tracing_spans_exported_total",
            "Number of spans that the OpenTelemetry collector has accepted.";
        spans_dropped: IntCounter, "kontiki_tracing_spans_dropped_total",
            "Number of sampled spans that were lost because the collector was unreachable, was too slow or \
             rejected them.";
    }
    "Repair" {
        repairs: IntCounterVec(labels: &["kind"]), "kontiki_repairs_total",
            "Number of repairs from other members that have completed, by the kind of data that was lost.";
        repair_in_progress: GaugeVec(labels: &["kind"]), "kontiki_repair_in_progress",
            "1 while this member is fetching lost data of this kind from the other members, otherwise 0.";
        snapshots_without_space: IntCounterVec(labels: &["direction"]), "kontiki_snapshots_without_space_total",
            "Number of Raft snapshots that this member could not send or receive, because they did not fit on the \
             recipient's disk.";
        scrub_verified_bytes: IntCounter, "kontiki_scrub_verified_bytes_total",
            "Number of bytes of the index and the history that the scrub has read from disk and verified.";
        scrub_progress: OptionalGauge, "kontiki_scrub_progress_ratio",
            "Estimated part of the current pass of the scrub that is done, from 0 to 1. Omitted between \
             passes.";
        scrub_last_completed: OptionalGauge, "kontiki_scrub_last_completed_timestamp_seconds",
            "Unix time at which a pass of the scrub last completed. Omitted until the first pass since the \
             member started has completed.";
    }
    "Key-value store" {
        ranges: IntCounter, "etcd_mvcc_range_total",
            "Number of range operations, including those in transactions.";
        puts: IntCounter, "etcd_mvcc_put_total", "Number of put operations, including those in transactions.";
        deletes: IntCounter, "etcd_mvcc_delete_total",
            "Number of delete operations, including those in transactions.";
        txns: IntCounter, "etcd_mvcc_txn_total", "Number of transactions.";
        open_reads: OptionalGauge, "etcd_mvcc_db_open_read_transactions",
            "Number of scans and partly sent responses, each of which keeps one revision readable.";
        hash_duration: Histogram(buckets: HASH), "etcd_mvcc_hash_duration_seconds",
            "Duration of successful Hash calls, in seconds.";
        hash_rev_duration: Histogram(buckets: HASH), "etcd_mvcc_hash_rev_duration_seconds",
            "Duration of successful HashKV calls, in seconds.";
        keys: OptionalGauge, "etcd_debugging_mvcc_keys_total", "Number of keys.";
        current_revision: OptionalGauge, "etcd_debugging_mvcc_current_revision",
            "Current revision of the store.";
        compact_revision: OptionalGauge, "etcd_debugging_mvcc_compact_revision",
            "Revision of the last compaction, or -1 if there has been none.";
        put_bytes: OptionalGauge, "etcd_debugging_mvcc_total_put_size_in_bytes",
            "Total size in bytes of the keys and values put since the member started.";
        compacted_keys: IntCounter, "etcd_debugging_mvcc_db_compaction_keys_total",
            "Number of key versions removed by compaction.";
        compaction_last: OptionalGauge, "etcd_debugging_mvcc_db_compaction_last",
            "Unix time at which the last compaction finished.";
        compaction_duration: Histogram(buckets: COMPACTION),
            "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
            "Time from a compaction until its space has been reclaimed, in milliseconds.";
        auth_revision: OptionalGauge, "etcd_debugging_auth_revision",
            "Current revision of the auth store. It starts at 1 and increases when users or roles change.";
    }
    "Watches" {
        watch_streams: OptionalGauge, "etcd_debugging_mvcc_watch_stream_total", "Number of watch streams.";
        watchers: OptionalGauge, "etcd_debugging_mvcc_watcher_total", "Number of watchers.";
        slow_watchers: OptionalGauge, "etcd_debugging_mvcc_slow_watcher_total",
            "Number of unsynced watchers, which are catching up from history.";
        events: IntCounter, "etcd_debugging_mvcc_events_total", "Number of watch events sent.";
        pending_events: OptionalGauge, "etcd_debugging_mvcc_pending_events_total",
            "Number of watch events waiting to be sent.";
    }
    "Leases" {
        leases_granted: IntCounter, "etcd_debugging_lease_granted_total", "Number of leases granted.";
        leases_revoked: IntCounter, "etcd_debugging_lease_revoked_total", "Number of leases revoked.";
        leases_renewed: IntCounter, "etcd_debugging_lease_renewed_total", "Number of lease renewals.";
        leases_expired: IntCounter, "etcd_debugging_server_lease_expired_total", "Number of expired leases.";
        lease_ttl: Histogram(buckets: LEASE_TTL), "etcd_debugging_lease_ttl_total",
            "TTLs of granted leases, in seconds.";
    }
    "Identity and versions" {
        server_id: GaugeVec(labels: &["server_id"]), "etcd_server_id",
            "Always 1. The label is this member's ID in hexadecimal.";
        server_version: GaugeVec(labels: &["server_version"]), "etcd_server_version",
            "Always 1. The label is the etcd version that this server is compatible with.";
        cluster_version: GaugeVec(labels: &["cluster_version"]), "etcd_cluster_version",
            "Always 1. The label is the cluster version.";
        build_info: GaugeVec(labels: &["version"]), "kontiki_build_info",
            "Always 1. The label is the Kontiki version.";
        feature_enabled: GaugeVec(labels: &["name", "stage"]), "etcd_server_feature_enabled",
            "1 if the feature gate is enabled, otherwise 0.";
    }
    "Process" {
        cpu_seconds: OptionalCounter, "process_cpu_seconds_total", "User and system CPU time, in seconds.";
        start_time: OptionalGauge, "process_start_time_seconds", "Unix time at which the process started.";
        resident_memory: OptionalGauge, "process_resident_memory_bytes", "Resident memory size in bytes.";
        virtual_memory: OptionalGauge, "process_virtual_memory_bytes", "Virtual memory size in bytes.";
        virtual_memory_max: OptionalGauge, "process_virtual_memory_max_bytes",
            "Limit on the virtual memory size in bytes.";
        open_fds: OptionalGauge, "process_open_fds", "Number of open file descriptors.";
        max_fds: OptionalGauge, "process_max_fds", "Limit on the number of open file descriptors.";
        os_fd_used: OptionalGauge, "os_fd_used", "Number of open file descriptors.";
        os_fd_limit: OptionalGauge, "os_fd_limit", "Limit on the number of open file descriptors.";
        network_received_bytes: OptionalCounter, "process_network_receive_bytes_total",
            "Number of bytes received in the network namespace of the process.";
        network_sent_bytes: OptionalCounter, "process_network_transmit_bytes_total",
            "Number of bytes sent in the network namespace of the process.";
    }
}

/// The status codes for which the Go client library exports a scrape counter from the start.
const SCRAPE_CODES: [&str; 3] = ["200", "500", "503"];

/// Number of addresses for which the rate of slowed requests is exported.
const SLOWED_ADDRESSES_MAX: usize = 5;

impl Metrics {
    /// Creates the registry and sets the metrics that never change. Each item of `feature_gates` is the name
    /// of a gate, its stage, and whether it is enabled.
    pub(crate) fn new<'a>(
        member_id: MemberId,
        etcd: EtcdVersion,
        feature_gates: impl Iterator<Item = (&'a str, &'a str, bool)>,
    ) -> Metrics {
        let metrics = Metrics::default();
        metrics.server_id.with_label_values(&[format!("{member_id:x}")]).set(1.0);
        metrics.server_version.with_label_values(&[etcd.release()]).set(1.0);
        metrics.cluster_version.with_label_values(&[etcd.name()]).set(1.0);
        metrics.build_info.with_label_values(&[version::KONTIKI]).set(1.0);
        for (name, stage, is_enabled) in feature_gates {
            metrics.feature_enabled.with_label_values(&[name, stage]).set(f64::from(u8::from(is_enabled)));
        }
        for code in SCRAPE_CODES {
            metrics.scrapes.with_label_values(&[code]);
        }
        metrics
    }

    /// Sets the metrics that describe the replica, except for those with labels.
    pub(super) fn set_replica_status(&self, status: &ReplicaStatus) {
        self.has_leader.set_flag(status.has_leader);
        self.is_leader.set_flag(status.is_leader);
        self.is_learner.set_flag(status.is_learner);
        self.learners_awaiting_promotion.set(status.learners_awaiting_promotion().count() as f64);
        self.snapshot_installing.set_flag(status.is_installing_snapshot);
        self.proposals_committed.set(status.commit_index as f64);
        self.proposals_applied.set(status.applied_index as f64);
        self.proposals_pending.set(status.proposals_pending as f64);
        self.db_total_size.set(status.db_size_bytes as f64);
        self.db_in_use_size.set(status.db_size_in_use_bytes as f64);
        self.quota_backend_bytes.set_or_omit(status.quota_bytes.map(|bytes| bytes as f64));
        self.refused_prefixes.set(status.space.fillers.len() as f64);
        self.shedding.set_flag(status.shedding.is_some());
        self.defragments_in_flight.set(status.defragments_in_flight as f64);
        self.purge_in_progress.set_flag(status.is_purging);
        self.purge_last_revision.set_or_omit(status.purged_revision.map(|revision| revision.0 as f64));
        self.client_memory.set(status.client_memory_bytes as f64);
        self.client_memory_limit.set(status.client_memory_limit_bytes as f64);
        self.put_bytes.set(status.put_bytes as f64);
        self.auth_revision.set(status.auth_revision as f64);
        self.keys.set(status.keys as f64);
        self.current_revision.set(status.revision.0 as f64);
        self.compact_revision.set(status.compact_revision.0 as f64);
        self.scrub_progress.set_or_omit(status.scrub.progress_permille.map(|done| f64::from(done) / 1000.0));
        set_total(&self.scrub_verified_bytes, status.scrub.verified_bytes);
        set_total(&self.compacted_keys, status.compacted_keys);
        set_total(&self.heartbeat_send_failures, status.heartbeats_late);
        self.recovering_followers.set(status.recovering_followers as f64);
        self.log_memory.set(status.catch_up.memory_bytes as f64);
        self.catch_up_wal.set(status.catch_up.kept_bytes as f64);
        set_total(&self.catch_up_read, status.catch_up.read_bytes);
        set_total(&self.catch_up_read_failures, status.catch_up.failed_reads);
        set_total(&self.terms_rejected, status.terms_rejected);
        set_total(&self.proposals_failed, status.proposals_failed);
        set_total(&self.batches_throttled, status.batches_throttled);
        set_total(&self.slow_read_indexes, status.read_indexes_slow);
        set_total(&self.read_indexes_failed, status.read_indexes_failed);
        set_total(&self.leases_granted, status.leases_granted);
        set_total(&self.leases_revoked, status.leases_revoked);
        set_total(&self.leases_renewed, status.leases_renewed);
        set_total(&self.leases_expired, status.leases_expired);
    }

    /// Sets the series of `kontiki_store_read_bytes_total`.
    pub(super) fn set_read_bytes(&self, status: &ReplicaStatus) {
        let set = |purpose, bytes| set_total(&self.store_read_bytes.with_label_values(&[purpose]), bytes);
        for purpose in ReadPurpose::ALL {
            set(purpose.name(), status.read_bytes.get(purpose));
        }
        set("scrub", status.scrub.verified_bytes);
    }

    /// Replaces the series of `kontiki_member_stuck` with those of the `members` whose condition is known. The
    /// caller must hold the lock.
    pub(super) fn set_conditions(&self, members: &[Member], conditions: &[(MemberId, Condition)]) {
        self.member_stuck.reset();
        for (id, condition) in conditions {
            let Some(member) = members.iter().find(|member| member.id == *id) else { continue };
            let id = format!("{id:x}");
            for cause in StuckCause::ALL {
                let gauge = self.member_stuck.with_label_values(&[cause.name(), &id, &member.name]);
                gauge.set(f64::from(u8::from(condition.stuck() == Some(cause))));
            }
        }
    }

    /// Sets the numbers of lines that the audit log has dropped, and has sent to its overflow file. Any thread may
    /// call this.
    pub(crate) fn set_audit_lines(&self, dropped: u64, overflow: u64) {
        let _guard = self.lock();
        set_total(&self.audit_dropped_lines, dropped);
        set_total(&self.audit_overflow_lines, overflow);
    }

    /// Sets the totals of the I/O limiter. Only the replica thread may call this.
    pub(crate) fn set_io_limiter_totals(&self, (bytes, waited): (u64, Duration)) {
        set_total(&self.io_limiter_bytes, bytes);
        self.io_limiter_wait.inc_by((waited.as_secs_f64() - self.io_limiter_wait.get()).max(0.0));
    }

    /// Replaces the series of the clients that were slowed down most often with those in `usage`.
    ///
    /// A scrape needs no credentials, so the label is the address alone. The name of a user or of a
    /// certificate is half of a login, and only the root role may list it.
    pub(crate) fn set_slowed_clients(&self, usage: &UsageReport) {
        let mut by_address = BTreeMap::<_, f64>::new();
        for client in usage.clients.iter().filter(|client| client.is_slowed()) {
            *by_address.entry(client.address).or_default() += client.slowed_requests_per_second;
        }
        let mut rates = Vec::from_iter(by_address);
        rates.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        let _guard = self.lock();
        self.slowed_clients.reset();
        for (address, rate) in rates.into_iter().take(SLOWED_ADDRESSES_MAX) {
            let label = address.map_or("unix".to_owned(), |address| address.to_string());
            self.slowed_clients.with_label_values(&[label]).set(rate);
        }
    }

    /// Sets the metrics that describe the process. Values that could not be read are omitted.
    pub(super) fn set_process_stats(&self, stats: &ProcessStats) {
        self.cpu_seconds.set_or_omit(stats.cpu_seconds);
        self.start_time.set_or_omit(stats.start_time_seconds);
        self.resident_memory.set_or_omit(stats.resident_bytes);
        self.virtual_memory.set_or_omit(stats.virtual_bytes);
        self.virtual_memory_max.set_or_omit(stats.virtual_bytes_max);
        self.open_fds.set_or_omit(stats.open_fds);
        self.os_fd_used.set_or_omit(stats.open_fds);
        self.max_fds.set_or_omit(stats.open_fds_max);
        self.os_fd_limit.set_or_omit(stats.open_fds_max);
        self.network_received_bytes.set_or_omit(stats.received_bytes);
        self.network_sent_bytes.set_or_omit(stats.sent_bytes);
        self.disk_read_bytes.set_or_omit(stats.disk_read_bytes);
    }

    /// Excludes other flushes and scrapes until the guard is dropped.
    ///
    /// Without this, a scrape could see only part of a thread's flush, such as more completed calls than
    /// started ones. The `prometheus` crate would also busy-wait for a histogram that is being flushed.
    pub(super) fn lock(&self) -> MutexGuard<'_, ()> {
        self.flush_lock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the current values in the Prometheus text format, version 0.0.4.
    pub(super) fn render(&self) -> String {
        let families = {
            let _guard = self.lock();
            self.registry.gather()
        };
        let mut text = TextEncoder::new()
            .encode_to_string(&families)
            .expect("the registry returned a metric without a name or without series");
        use_go_notation_for_large_bounds(&mut text);
        text
    }
}

/// Rewrites bucket bounds of one million and above from `1048576` to `1.048576e+06`, as etcd writes them.
///
/// `le` is a label, so a different spelling would make it a different series in Prometheus 2. Only the lease
/// TTL histogram has such bounds.
fn use_go_notation_for_large_bounds(text: &mut String) {
    for bound in LEASE_TTL.bounds().into_iter().filter(|bound| *bound >= 1e6) {
        let plain = format!("{{le=\"{bound}\"}}");
        if let Some(start) = text.find(&plain) {
            let label = format!("{{le=\"{}e+06\"}}", bound / 1e6);
            text.replace_range(start..start + plain.len(), &label);
        }
    }
}
