//! Traffic metrics for each of the other members.

use std::rc::Rc;
use std::sync::Arc;

use prometheus::local::{LocalHistogram, LocalIntCounter};

use super::registry::Metrics;
use super::series::SeriesCache;

/// The traffic series of one peer. A connection keeps this handle, so that sending needs no label lookup.
pub(crate) struct PeerSeries {
    pub sent_bytes: LocalIntCounter,
    pub received_bytes: LocalIntCounter,
    /// Round-trip times in seconds.
    pub round_trip: LocalHistogram,
}

/// The replica thread's series for all peers, labelled with the member ID in hexadecimal.
pub(crate) struct PeerMetrics {
    shared: Arc<Metrics>,
    traffic: SeriesCache<PeerSeries, 1>,
    /// Kept apart from `traffic` so that a series appears only after the first failure.
    failures: SeriesCache<LocalIntCounter, 1>,
}

impl PeerMetrics {
    pub(super) fn new(shared: Arc<Metrics>) -> PeerMetrics {
        PeerMetrics { shared, traffic: SeriesCache::default(), failures: SeriesCache::default() }
    }

    /// Returns the traffic series of `member`, creating them if necessary.
    pub fn series(&self, member: u64) -> Rc<PeerSeries> {
        self.traffic.get([format!("{member:x}")], |labels| PeerSeries {
            sent_bytes: self.shared.peer_sent_bytes.with_label_values(labels).local(),
            received_bytes: self.shared.peer_received_bytes.with_label_values(labels).local(),
            round_trip: self.shared.peer_round_trip.with_label_values(labels).local(),
        })
    }

    /// Counts a dropped message to `member`, or a failed connection to it.
    pub fn on_send_failure(&self, member: u64) {
        let create = |labels: &[String]| self.shared.peer_sent_failures.with_label_values(labels).local();
        self.failures.get([format!("{member:x}")], create).inc();
    }

    pub(super) fn flush(&self) {
        self.traffic.for_each(|series| {
            series.sent_bytes.flush();
            series.received_bytes.flush();
            series.round_trip.flush();
        });
        self.failures.for_each(LocalIntCounter::flush);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The alerts `etcdMembersDown` and `etcdMemberCommunicationSlow` in etcd's mixin use these labels.
    #[test]
    fn peer_series_have_etcds_labels() {
        let metrics = PeerMetrics::new(Arc::default());
        metrics.on_send_failure(0x1f);
        let peer = metrics.series(0x1f);
        peer.sent_bytes.inc_by(7);
        peer.received_bytes.inc_by(8);
        peer.round_trip.observe(0.0003);
        metrics.flush();
        let text = metrics.shared.render();
        for line in [
            r#"etcd_network_peer_sent_failures_total{To="1f"} 1"#,
            r#"etcd_network_peer_sent_bytes_total{To="1f"} 7"#,
            r#"etcd_network_peer_received_bytes_total{From="1f"} 8"#,
            r#"etcd_network_peer_round_trip_time_seconds_bucket{To="1f",le="0.0002"} 0"#,
            r#"etcd_network_peer_round_trip_time_seconds_bucket{To="1f",le="0.0004"} 1"#,
            r#"etcd_network_peer_round_trip_time_seconds_bucket{To="1f",le="3.2768"} 1"#,
            r#"etcd_network_peer_round_trip_time_seconds_count{To="1f"} 1"#,
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is missing from {text}");
        }
    }
}
