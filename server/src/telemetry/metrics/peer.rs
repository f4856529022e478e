//! What is counted of the way to another member and back.

use std::rc::Rc;

use super::{Counter, Histogram, Metrics};

/// Rows of one other member. Keep them as long as its connections: finding them costs a search.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Bytes sent to it.
    pub sent_bytes: Rc<Counter>,
    /// Bytes received from it.
    pub received_bytes: Rc<Counter>,
    /// From here to it and back.
    pub round_trip: Rc<Histogram>,
}

impl Metrics {
    /// The rows of `member`.
    pub fn peer(&self, member: u64) -> Peer {
        let id = format!("{member:x}");
        Peer {
            sent_bytes: self.peer_sent_bytes.row(&[&id]),
            received_bytes: self.peer_received_bytes.row(&[&id]),
            round_trip: self.peer_round_trip.row(&[&id]),
        }
    }

    /// A message to `member` was lost on this side, or its connection was.
    pub fn on_peer_failure(&self, member: u64) {
        self.peer_sent_failures.row(&[&format!("{member:x}")]).inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `etcdMembersDown` and `etcdMemberCommunicationSlow` of etcd's mixin read them by these labels.
    #[test]
    fn rows_of_members_have_etcds_labels() {
        let metrics = Metrics::default();
        metrics.on_peer_failure(0x1f);
        let peer = metrics.peer(0x1f);
        peer.sent_bytes.add(7);
        peer.received_bytes.add(8);
        peer.round_trip.observe(0.0003);
        let text = metrics.snapshot().render();
        for line in [
            r#"etcd_network_peer_sent_failures_total{To="1f"} 1"#,
            r#"etcd_network_peer_sent_bytes_total{To="1f"} 7"#,
            r#"etcd_network_peer_received_bytes_total{From="1f"} 8"#,
            r#"etcd_network_peer_round_trip_time_seconds_bucket{To="1f",le="0.0002"} 0"#,
            r#"etcd_network_peer_round_trip_time_seconds_bucket{To="1f",le="0.0004"} 1"#,
            r#"etcd_network_peer_round_trip_time_seconds_bucket{To="1f",le="3.2768"} 1"#,
            r#"etcd_network_peer_round_trip_time_seconds_count{To="1f"} 1"#,
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is missing of {text}");
        }
    }
}
