//! Tests of the scrape output as a whole, and of its agreement with etcd's.

use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::replica::{Condition, StuckCause};
use engine::request::AlarmKind;
use engine::types::{Member, MemberId};
use net::grpc::stats::{CallTimings, CompletedCall};
use net::grpc::{Code, MethodId};
use net::usage::{ClientUsage, UsageReport};
use service::route::ROUTES;

use super::process::ProcessStats;
use super::reference::ABSENT;
use super::registry::SECTIONS;
use super::series::Contribution;
use super::{Metrics, ThreadMetrics};

/// The name, type and bucket bounds of every metric of etcd 3.7.2, except those of the Go runtime.
const ETCD_METRICS: &str = include_str!("etcd_3_7_2.tsv");

fn render(metrics: &ThreadMetrics) -> String {
    metrics.flush_local();
    metrics.shared.render()
}

#[track_caller]
pub(super) fn assert_has_lines(text: &str, lines: &[&str]) {
    for line in lines {
        assert!(text.lines().any(|l| l == *line), "{line} is missing");
    }
}

#[test]
fn metrics_used_by_etcds_alerts_and_dashboard_are_exported() {
    let metrics = ThreadMetrics::new(Arc::default(), false);
    let shared = &metrics.shared;
    for gauge in [
        &shared.has_leader,
        &shared.proposals_committed,
        &shared.proposals_applied,
        &shared.proposals_pending,
        &shared.db_total_size,
        &shared.db_in_use_size,
        &shared.quota_backend_bytes,
    ] {
        gauge.set(1.0);
    }
    assert_has_lines(
        &render(&metrics),
        &[
            "# TYPE etcd_server_has_leader gauge",
            "etcd_server_has_leader 1",
            "# TYPE etcd_server_leader_changes_seen_total counter",
            "etcd_server_leader_changes_seen_total 0",
            "etcd_server_proposals_failed_total 0",
            "# TYPE etcd_server_proposals_committed_total gauge",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"} 0",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"8.192\"} 0",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"+Inf\"} 0",
            "etcd_disk_wal_fsync_duration_seconds_count 0",
            "etcd_disk_backend_commit_duration_seconds_sum 0",
            "etcd_mvcc_db_total_size_in_bytes 1",
            "etcd_mvcc_db_total_size_in_use_in_bytes 1",
            "etcd_server_quota_backend_bytes 1",
            "etcd_network_client_grpc_sent_bytes_total 0",
            r#"grpc_server_started_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"} 0"#,
        ],
    );
}

#[test]
fn gauges_and_labelled_series_are_omitted_until_first_used() {
    let metrics = Metrics::default();
    let before = metrics.render();
    assert!(!before.contains("etcd_server_is_leader") && !before.contains("etcd_server_client_requests"));
    metrics.is_leader.set(0.0);
    metrics.client_requests.with_label_values(&["3.6", "unary"]).inc();
    let series = r#"etcd_server_client_requests_total{client_api_version="3.6",type="unary"} 1"#;
    assert_has_lines(&metrics.render(), &["etcd_server_is_leader 0", series]);
}

#[test]
fn every_etcd_metric_has_the_same_type_and_buckets_or_is_documented_as_absent() {
    for row in ETCD_METRICS.lines() {
        let [name, kind, bounds] = *row.split('\t').collect::<Vec<_>>() else {
            panic!("malformed row {row}")
        };
        let defined = SECTIONS.iter().flat_map(|(_, rows)| *rows).find(|(_, ours)| ours.name == name);
        let is_documented_as_absent = ABSENT.iter().any(|(names, _)| names.contains(&name));
        assert_ne!(defined.is_some(), is_documented_as_absent, "{name} must be defined or listed in ABSENT");
        let Some((our_kind, ours)) = defined else { continue };
        assert_eq!(*our_kind, kind, "{name}");
        let bounds = bounds.split_whitespace().map(|bound| bound.parse::<f64>().unwrap());
        assert_eq!(
            ours.buckets.bounds(),
            bounds.filter(|bound| bound.is_finite()).collect::<Vec<_>>(),
            "{name}"
        );
    }
}

#[test]
fn successful_maintenance_calls_are_recorded_in_their_own_histograms() {
    let metrics = ThreadMetrics::new(Arc::default(), true);
    for (path, code) in [
        ("/etcdserverpb.Maintenance/HashKV", Code::Ok),
        ("/etcdserverpb.Maintenance/Defragment", Code::Ok),
        ("/etcdserverpb.Maintenance/Snapshot", Code::Canceled),
    ] {
        let route = ROUTES.iter().position(|route| route.path == path).unwrap();
        let (method, received_at) = (MethodId(route as u16), Instant::now());
        let call = CompletedCall {
            method,
            received_at,
            timings: CallTimings::default(),
            request_bytes: 0,
            response_bytes: 0,
            code,
        };
        metrics.on_call_completed(received_at + Duration::from_secs(1), &call);
    }
    assert_has_lines(
        &render(&metrics),
        &[
            "etcd_mvcc_hash_rev_duration_seconds_sum 1",
            "etcd_disk_backend_defrag_duration_seconds_count 1",
            "etcd_disk_backend_snapshot_duration_seconds_count 0",
            r#"grpc_server_handling_seconds_sum{grpc_method="Snapshot",grpc_service="etcdserverpb.Maintenance",grpc_type="server_stream"} 1"#,
        ],
    );
}

#[test]
fn stuck_member_is_named_with_its_cause_only_while_it_reports() {
    let (metrics, id) = (Metrics::default(), MemberId(0x1f));
    let members = [Member { id, name: "m1".into(), ..Member::default() }];
    let series = |conditions: &[_]| -> Vec<String> {
        metrics.set_conditions(&members, conditions);
        let text = metrics.render();
        text.lines().filter_map(|line| line.strip_prefix("kontiki_member_stuck")).map(str::to_owned).collect()
    };
    for cause in StuckCause::ALL {
        let mut raised = series(&[(id, Condition::Stuck(cause))]);
        raised.retain(|line| !line.ends_with(" 0"));
        assert_eq!(raised, [format!(r#"{{cause="{}",member_id="1f",member_name="m1"}} 1"#, cause.name())]);
        assert!(
            metrics.render().lines().any(|line| line.starts_with("# HELP") && line.contains(cause.name()))
        );
    }
    let cleared = series(&[(id, Condition::Slow)]);
    assert_eq!(cleared.iter().filter(|line| line.ends_with(" 0")).count(), StuckCause::ALL.len());
    assert!(series(&[]).is_empty());
}

#[test]
fn disarmed_alarm_is_reported_as_zero() {
    let metrics = ThreadMetrics::new(Arc::default(), false);
    for (active, value) in [(&[(MemberId(0x1f), AlarmKind::NoSpace)][..], 1), (&[], 0)] {
        metrics.set_alarms(active);
        let line = format!(r#"etcd_debugging_server_alarms{{alarm_type="NOSPACE",server_id="1f"}} {value}"#);
        assert_has_lines(&render(&metrics), &[&line]);
    }
}

#[test]
fn counts_of_all_threads_are_summed() {
    let shared = Arc::<Metrics>::default();
    for _ in 0..2 {
        let metrics = ThreadMetrics::new(Arc::clone(&shared), false);
        metrics.wal_fsync.observe(0.5);
        metrics.flush_local();
        // A thread's later total replaces its earlier one.
        let (puts, watchers) = (Contribution::default(), Contribution::default());
        [1, 2].into_iter().for_each(|total| puts.update_counter(&shared.puts, total));
        [5, 3].into_iter().for_each(|count| watchers.update_gauge(&shared.watchers, count));
    }
    assert_has_lines(
        &shared.render(),
        &[
            "etcd_mvcc_put_total 4",
            "etcd_debugging_mvcc_watcher_total 6",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.256\"} 0",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.512\"} 2",
            "etcd_disk_wal_fsync_duration_seconds_sum 1",
        ],
    );
}

#[test]
fn value_equal_to_a_bound_is_counted_in_that_bucket() {
    let metrics = ThreadMetrics::new(Arc::default(), false);
    [0.5, 1.0, 1.5, 4.0, 5.0].into_iter().for_each(|ttl| metrics.lease_ttl.observe(ttl));
    assert_has_lines(
        &render(&metrics),
        &[
            r#"etcd_debugging_lease_ttl_total_bucket{le="1"} 2"#,
            r#"etcd_debugging_lease_ttl_total_bucket{le="2"} 3"#,
            r#"etcd_debugging_lease_ttl_total_bucket{le="4"} 4"#,
            "etcd_debugging_lease_ttl_total_sum 12",
        ],
    );
}

#[test]
fn large_bucket_bounds_are_spelled_as_in_go() {
    assert_has_lines(
        &Metrics::default().render(),
        &[
            r#"etcd_debugging_lease_ttl_total_bucket{le="524288"} 0"#,
            r#"etcd_debugging_lease_ttl_total_bucket{le="1.048576e+06"} 0"#,
            r#"etcd_debugging_lease_ttl_total_bucket{le="8.388608e+06"} 0"#,
        ],
    );
}

#[test]
fn label_values_are_escaped() {
    let metrics = Metrics::default();
    metrics.scrapes.with_label_values(&["a\"b\\c\nd"]).inc();
    assert_has_lines(&metrics.render(), &[r#"promhttp_metric_handler_requests_total{code="a\"b\\c\nd"} 1"#]);
}

#[test]
fn each_metric_is_preceded_by_its_help_and_type() {
    let metrics = Metrics::default();
    metrics.keys.set(7.0);
    let name = "etcd_debugging_mvcc_keys_total";
    let expected = format!("# HELP {name} Number of keys.\n# TYPE {name} gauge\n{name} 7\n");
    assert!(metrics.render().contains(&expected));
}

#[test]
fn process_metrics_report_memory_and_descriptors() {
    let metrics = Metrics::default();
    metrics.set_process_stats(&ProcessStats::read());
    let text = metrics.render();
    for name in ["process_resident_memory_bytes ", "process_open_fds ", "process_max_fds ", "os_fd_limit "] {
        assert!(text.lines().any(|line| line.starts_with(name)), "{name} is missing");
    }
}

#[test]
fn only_the_most_slowed_addresses_are_exported_and_never_a_name() {
    let metrics = Metrics::default();
    let export = |clients: &[(u8, f64)]| {
        let clients = clients.iter().map(|&(host, slowed_requests_per_second)| ClientUsage {
            address: Some([10, 0, 0, host].into()),
            user: Some("secret-name".into()),
            slowed_requests_per_second,
            ..ClientUsage::default()
        });
        metrics.set_slowed_clients(&UsageReport { clients: clients.collect(), ..UsageReport::default() });
        let text = metrics.render();
        assert!(!text.contains("secret-name"));
        let series =
            text.lines().filter_map(|line| line.strip_prefix("kontiki_client_slowed_requests_per_second"));
        series.map(str::to_owned).collect::<Vec<_>>()
    };
    let series = |(host, rate): (u8, u8)| format!(r#"{{address="10.0.0.{host}"}} {rate}"#);
    let clients = [(1, 1.5), (1, 2.5), (2, 3.0), (3, 5.0), (4, 6.0), (5, 7.0), (6, 8.0)];
    assert_eq!(export(&clients), [(1, 4), (3, 5), (4, 6), (5, 7), (6, 8)].map(series));
    assert_eq!(export(&[(1, 0.0), (2, 3.0)]), [series((2, 3))]);
}

#[test]
fn wal_syncs_on_the_data_disk_are_sampled_as_backend_commits() {
    for (is_on_data_disk, commits) in [(true, 10), (false, 0)] {
        let (metrics, start) = (ThreadMetrics::new(Arc::default(), false), Instant::now());
        for millis in (0..1000).step_by(10) {
            metrics.on_wal_sync(
                start + Duration::from_millis(millis),
                Duration::from_millis(3),
                is_on_data_disk,
            );
        }
        metrics.flush_local();
        let line = format!("etcd_disk_backend_commit_duration_seconds_bucket{{le=\"0.004\"}} {commits}");
        assert_has_lines(
            &metrics.shared.render(),
            &[&line, "etcd_disk_wal_fsync_duration_seconds_count 100"],
        );
    }
}

#[test]
fn download_counts_in_no_histogram_of_request_durations() {
    let metrics = ThreadMetrics::new(Arc::default(), true);
    let route = ROUTES.iter().position(|route| route.path == "/etcdserverpb.KV/Range").unwrap();
    let received_at = Instant::now();
    let at = |seconds| received_at + Duration::from_secs(seconds);
    let timings = CallTimings {
        started: Some(at(1)),
        responded: Some(at(3)),
        is_downloading: true,
        ..CallTimings::default()
    };
    let method = MethodId(route as u16);
    let call =
        CompletedCall { method, received_at, timings, request_bytes: 0, response_bytes: 0, code: Code::Ok };
    metrics.on_call_completed(at(60), &call);
    assert_has_lines(
        &render(&metrics),
        &[
            r#"grpc_server_handling_seconds_sum{grpc_method="Range",grpc_service="etcdserverpb.KV",grpc_type="unary"} 3"#,
            r#"etcd_server_request_duration_seconds_sum{success="true",type="Range"} 3"#,
            r#"etcd_server_range_duration_seconds_sum{success="true"} 2"#,
        ],
    );
}
