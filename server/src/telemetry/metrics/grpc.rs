//! The `grpc_server_*` metrics, which etcd exports through Go's gRPC middleware and most dashboards use.
//!
//! As in etcd, the series of every method and status code exist from the start, so that rates over them are
//! always defined. The exceptions appear with their first call: the Lock and Election services, which etcd
//! registers later, and `RangeStream`, which etcd 3.6 does not have.

use std::cell::{Cell, OnceCell};
use std::sync::Arc;
use std::time::Duration;

use net::grpc::stats::{CODE_COUNT, MethodCounts};
use prometheus::local::LocalHistogram;
use service::route::ROUTES;

use super::registry::Metrics;

/// The values of the `grpc_code` label, indexed by status code.
const CODE_NAMES: [&str; CODE_COUNT] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

// The values of the `grpc_type` label.
const UNARY: &str = "unary";
const BIDI: &str = "bidi_stream";
const SERVER: &str = "server_stream";

/// Every service with its methods.
const SERVICES: &[(&str, &[&str])] = &[
    ("etcdserverpb.KV", &["Range", RANGE_STREAM, "Put", "DeleteRange", "Txn", "Compact"]),
    ("etcdserverpb.Watch", &["Watch"]),
    (
        "etcdserverpb.Lease",
        &["LeaseGrant", "LeaseRevoke", "LeaseKeepAlive", "LeaseTimeToLive", "LeaseLeases"],
    ),
    ("etcdserverpb.Cluster", &["MemberAdd", "MemberRemove", "MemberUpdate", "MemberList", "MemberPromote"]),
    (
        "etcdserverpb.Maintenance",
        &["Alarm", "Status", "Defragment", "Hash", "HashKV", "Snapshot", "MoveLeader", "Downgrade"],
    ),
    (
        "etcdserverpb.Auth",
        &[
            "AuthEnable",
            "AuthDisable",
            "AuthStatus",
            "Authenticate",
            "UserAdd",
            "UserGet",
            "UserList",
            "UserDelete",
            "UserChangePassword",
            "UserGrantRole",
            "UserRevokeRole",
            "RoleAdd",
            "RoleGet",
            "RoleList",
            "RoleDelete",
            "RoleGrantPermission",
            "RoleRevokePermission",
        ],
    ),
    ("grpc.health.v1.Health", &["Check", "List", "Watch"]),
    (LOCK, &["Lock", "Unlock"]),
    (ELECTION, &["Campaign", "Proclaim", "Leader", "Observe", "Resign"]),
];

const RANGE_STREAM: &str = "RangeStream";
const LOCK: &str = "v3lockpb.Lock";
const ELECTION: &str = "v3electionpb.Election";

/// The service, name and type of each streaming method. All other methods are unary.
const STREAMS: &[(&str, &str, &str)] = &[
    ("etcdserverpb.KV", RANGE_STREAM, SERVER),
    ("etcdserverpb.Watch", "Watch", BIDI),
    ("etcdserverpb.Lease", "LeaseKeepAlive", BIDI),
    ("etcdserverpb.Maintenance", "Snapshot", SERVER),
    ("grpc.health.v1.Health", "Watch", SERVER),
    (ELECTION, "Observe", SERVER),
];

/// One thread's view of the series of one method.
struct MethodSeries {
    /// The values of `grpc_method`, `grpc_service` and `grpc_type`.
    labels: [&'static str; 3],
    /// The counts that this thread has already added to the registry.
    flushed: Cell<MethodCounts>,
    /// Created on first use, and only if histograms are enabled.
    durations: OnceCell<LocalHistogram>,
}

impl MethodSeries {
    fn new(service: &'static str, method: &'static str) -> MethodSeries {
        let stream = STREAMS.iter().find(|(s, m, _)| (*s, *m) == (service, method));
        let kind = stream.map_or(UNARY, |(_, _, kind)| kind);
        MethodSeries { labels: [method, service, kind], flushed: Cell::default(), durations: OnceCell::new() }
    }

    fn durations(&self, shared: &Metrics) -> &LocalHistogram {
        self.durations.get_or_init(|| shared.grpc_handling.with_label_values(&self.labels).local())
    }
}

/// One thread's gRPC metrics.
pub(super) struct GrpcMetrics {
    shared: Arc<Metrics>,
    /// Whether call durations are recorded (`--metrics=extensive`).
    has_histograms: bool,
    /// Indexed like [`ROUTES`]. An entry is `None` if its route is not listed in [`SERVICES`].
    by_route: Vec<Option<MethodSeries>>,
}

impl GrpcMetrics {
    /// Creates the series that exist from the start.
    pub(super) fn new(shared: Arc<Metrics>, has_histograms: bool) -> GrpcMetrics {
        let mut metrics =
            GrpcMetrics { shared, has_histograms, by_route: ROUTES.iter().map(|_| None).collect() };
        for &(service, methods) in SERVICES {
            for &method in methods {
                let series = MethodSeries::new(service, method);
                if service != LOCK && service != ELECTION && method != RANGE_STREAM {
                    metrics.add_counts(&series, &MethodCounts::default());
                }
                let path = format!("/{service}/{method}");
                if let Some(route) = ROUTES.iter().position(|route| route.path == path) {
                    metrics.by_route[route] = Some(series);
                }
            }
        }
        metrics
    }

    /// Records the duration of a call, if histograms are enabled. `route` is an index into [`ROUTES`].
    pub(super) fn observe_duration(&self, route: usize, took: Duration) {
        if self.has_histograms
            && let Some(series) = &self.by_route[route]
        {
            series.durations(&self.shared).observe(took.as_secs_f64());
        }
    }

    /// Adds the recorded durations to the registry.
    pub(super) fn flush_durations(&self) {
        self.by_route
            .iter()
            .flatten()
            .filter_map(|series| series.durations.get())
            .for_each(LocalHistogram::flush);
    }

    /// Makes `totals` this thread's contribution to the counters of `route`.
    pub(super) fn update_counts(&self, route: usize, totals: &MethodCounts) {
        if let Some(Some(series)) = self.by_route.get(route)
            && series.flushed.get() != *totals
        {
            self.add_counts(series, totals);
        }
    }

    /// Adds the increase since the previous flush to the registry, creating all series of the method.
    fn add_counts(&self, series: &MethodSeries, totals: &MethodCounts) {
        let (shared, labels, before) = (&self.shared, &series.labels, series.flushed.replace(*totals));
        shared.grpc_started.with_label_values(labels).inc_by(totals.started - before.started);
        shared.grpc_received.with_label_values(labels).inc_by(totals.received - before.received);
        shared.grpc_sent.with_label_values(labels).inc_by(totals.sent - before.sent);
        let [method, service, kind] = *labels;
        for (code, name) in CODE_NAMES.into_iter().enumerate() {
            let handled = shared.grpc_handled.with_label_values(&[name, method, service, kind]);
            handled.inc_by(totals.handled[code] - before.handled[code]);
        }
        if self.has_histograms {
            series.durations(shared);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(path: &str) -> usize {
        ROUTES.iter().position(|route| route.path == path).unwrap()
    }

    #[test]
    fn series_of_all_methods_and_codes_exist_from_the_start() {
        let text = GrpcMetrics::new(Arc::default(), false).shared.render();
        // etcd 3.6.16 exports 44 methods with 17 codes each.
        assert_eq!(text.lines().filter(|l| l.starts_with("grpc_server_started_total{")).count(), 44);
        assert_eq!(text.lines().filter(|l| l.starts_with("grpc_server_handled_total{")).count(), 44 * 17);
        assert!(!text.contains("v3lockpb"));
    }

    #[test]
    fn duration_histograms_are_exported_only_if_enabled() {
        let render = |has_histograms| {
            let grpc = GrpcMetrics::new(Arc::default(), has_histograms);
            grpc.observe_duration(route("/etcdserverpb.KV/Put"), Duration::from_millis(70));
            grpc.flush_durations();
            grpc.shared.render()
        };
        assert!(!render(false).contains("handling"));
        let text = render(true);
        let buckets = text.lines().filter(|line| line.starts_with("grpc_server_handling_seconds_bucket{"));
        assert_eq!(buckets.count(), 44 * 12);
        let put = r#"grpc_server_handling_seconds_bucket{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
        for (bound, count) in [("0.05", 0), ("0.1", 1), ("+Inf", 1)] {
            let line = format!("{put},le=\"{bound}\"}} {count}");
            assert!(text.lines().any(|l| l == line), "{line} is missing");
        }
    }

    #[test]
    fn calls_are_counted_by_method_and_code_and_summed_over_threads() {
        let shared = Arc::<Metrics>::default();
        let [one, two] = [(); 2].map(|()| GrpcMetrics::new(Arc::clone(&shared), false));
        let mut counts = MethodCounts { started: 1, ..MethodCounts::default() };
        one.update_counts(route("/v3lockpb.Lock/Lock"), &counts);
        one.update_counts(route("/etcdserverpb.KV/Put"), &counts);
        two.update_counts(route("/etcdserverpb.KV/Put"), &counts);
        counts.started = 2;
        counts.handled[0] = 1;
        counts.handled[2] = 1;
        one.update_counts(route("/etcdserverpb.KV/Put"), &counts);
        let text = shared.render();
        let put = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;
        for line in [
            format!("grpc_server_started_total{{{put} 3"),
            format!("grpc_server_handled_total{{grpc_code=\"OK\",{put} 1"),
            format!("grpc_server_handled_total{{grpc_code=\"Unknown\",{put} 1"),
            r#"grpc_server_started_total{grpc_method="Lock",grpc_service="v3lockpb.Lock",grpc_type="unary"} 1"#
                .to_owned(),
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is missing");
        }
    }
}
