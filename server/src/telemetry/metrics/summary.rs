//! Reads from the registry the few metrics that the status report contains.

use prometheus::core::Collector;
use prometheus::proto::Metric;
use service::http::status::{HistogramReport, WatchReport};

use super::registry::Metrics;
use super::series::OptionalGauge;

/// The values of the label `type` in `etcd_server_request_duration_seconds` that stand for reads of keys.
const READ_TYPES: [&str; 2] = ["Range", "ReadonlyTxn"];

/// The values of that label for requests that hash a password. They are slow on purpose, and a few of them would
/// dominate the mean latency of writes.
const PASSWORD_TYPES: [&str; 3] = ["Authenticate", "AuthUserAdd", "AuthUserChangePassword"];

/// The metrics of the status report, as of each thread's latest flush.
#[derive(Debug, Default)]
pub(crate) struct MetricsSummary {
    pub reads: HistogramReport,
    pub writes: HistogramReport,
    pub failed_requests: u64,
    pub wal_syncs: HistogramReport,
    pub watches: WatchReport,
    pub scrub_completed_unix_ms: Option<u64>,
    /// The hexadecimal IDs of the members to which the connection for heartbeats is established.
    pub connected_peers: Vec<String>,
    /// The hexadecimal IDs of the members whose processes belong to another founding or another cluster.
    pub peers_of_other_foundings: Vec<String>,
}

impl Metrics {
    /// Returns the current values of the metrics in the status report.
    pub(crate) fn summary(&self) -> MetricsSummary {
        let _guard = self.lock();
        let gauge =
            |gauge: &OptionalGauge| series(&gauge.0).first().map(|only| only.get_gauge().get_value() as u64);
        let mut summary = MetricsSummary {
            watches: WatchReport {
                streams: gauge(&self.watch_streams).unwrap_or(0),
                watchers: gauge(&self.watchers).unwrap_or(0),
                unsynced: gauge(&self.slow_watchers).unwrap_or(0),
                events: self.events.get(),
            },
            scrub_completed_unix_ms: gauge(&self.scrub_last_completed).map(|seconds| seconds * 1000),
            connected_peers: flagged_peers(&self.active_peers),
            peers_of_other_foundings: flagged_peers(&self.other_founding),
            ..MetricsSummary::default()
        };
        for requests in series(&self.request_duration) {
            let kind = label(&requests, "type");
            if PASSWORD_TYPES.contains(&kind) {
                continue;
            }
            let is_read = READ_TYPES.contains(&kind);
            add(if is_read { &mut summary.reads } else { &mut summary.writes }, &requests);
            if label(&requests, "success") == "false" {
                summary.failed_requests += requests.get_histogram().get_sample_count();
            }
        }
        series(&self.wal_fsync).iter().for_each(|syncs| add(&mut summary.wal_syncs, syncs));
        summary
    }
}

fn series(metric: &impl Collector) -> Vec<Metric> {
    metric.collect().iter_mut().flat_map(|family| family.take_metric()).collect()
}

/// Returns the label `Remote` of each series of `gauges` that is above zero.
fn flagged_peers(gauges: &impl Collector) -> Vec<String> {
    let flagged = series(gauges).into_iter().filter(|peer| peer.get_gauge().get_value() > 0.0);
    flagged.map(|peer| label(&peer, "Remote").to_owned()).collect()
}

fn label<'a>(series: &'a Metric, name: &str) -> &'a str {
    series.get_label().iter().find(|label| label.name() == name).map_or("", |label| label.value())
}

/// Adds the histogram `series` to `total`, which is empty or has the same bounds.
fn add(total: &mut HistogramReport, series: &Metric) {
    let histogram = series.get_histogram();
    total.count += histogram.get_sample_count();
    total.sum_seconds += histogram.get_sample_sum();
    total.buckets.resize(histogram.get_bucket().len(), (0.0, 0));
    for ((bound, count), bucket) in total.buckets.iter_mut().zip(histogram.get_bucket()) {
        *bound = bucket.upper_bound();
        *count += bucket.cumulative_count();
    }
}

#[cfg(test)]
mod tests {
    use engine::request_type::RequestType::{
        AuthUserAdd, AuthUserChangePassword, Authenticate, Put, Range, ReadonlyTxn,
    };

    use super::*;

    #[test]
    fn requests_are_summed_into_reads_and_writes_unless_they_hash_a_password() {
        let metrics = Metrics::default();
        for (success, kind, seconds) in [
            ("true", Range, 0.001),
            ("false", ReadonlyTxn, 0.002),
            ("true", Put, 9.0),
            ("false", Authenticate, 0.5),
            ("true", AuthUserAdd, 0.5),
            ("true", AuthUserChangePassword, 0.5),
        ] {
            metrics.request_duration.with_label_values(&[success, &format!("{kind:?}")]).observe(seconds);
        }
        let summary = metrics.summary();
        assert_eq!((summary.reads.count, summary.writes.count, summary.failed_requests), (2, 1, 1));
        assert_eq!(summary.reads.buckets[..2], [(0.001, 1), (0.002, 2)]);
        assert_eq!((summary.writes.buckets.last(), summary.writes.sum_seconds), (Some(&(8.192, 0)), 9.0));
        assert_eq!(summary.scrub_completed_unix_ms, None);
    }
}
