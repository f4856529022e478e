//! Metrics of the connections, the traffic and the snapshot transfers for each of the other members.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::replica::{Direction, EndedTransfer, TransferProgress};
use engine::types::MemberId;
use prometheus::Gauge;
use prometheus::local::{LocalHistogram, LocalIntCounter};

use super::registry::Metrics;
use super::series::SeriesCache;

/// The time for which a peer counts as one of another founding after a handshake has shown that. Other errors do not end
/// it, because a peer may have several addresses of which only one leads to its process.
const OTHER_FOUNDING_TIMEOUT: Duration = Duration::from_secs(15);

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
    receive_failures: SeriesCache<LocalIntCounter, 1>,
    /// Every member that has been reported, so that it can be reset to 0 when it is removed.
    known: SeriesCache<Gauge, 2>,
    /// The gauges of snapshots in flight to other members.
    sending: SeriesCache<Gauge, 1>,
    /// The gauges of snapshots in flight from other members.
    receiving: SeriesCache<Gauge, 1>,
    /// The time until which each peer counts as one of another founding.
    other_founding_until: RefCell<BTreeMap<MemberId, Instant>>,
}

impl PeerMetrics {
    pub(super) fn new(shared: Arc<Metrics>) -> PeerMetrics {
        for direction in ["send", "receive"] {
            shared.snapshots_without_space.with_label_values(&[direction]);
        }
        PeerMetrics {
            shared,
            traffic: SeriesCache::default(),
            failures: SeriesCache::default(),
            receive_failures: SeriesCache::default(),
            known: SeriesCache::default(),
            sending: SeriesCache::default(),
            receiving: SeriesCache::default(),
            other_founding_until: RefCell::default(),
        }
    }

    /// Returns the traffic series of `member`, creating them if necessary.
    pub(crate) fn series(&self, member: MemberId) -> Rc<PeerSeries> {
        self.traffic.get([format!("{member:x}")], |labels| PeerSeries {
            sent_bytes: self.shared.peer_sent_bytes.with_label_values(labels).local(),
            received_bytes: self.shared.peer_received_bytes.with_label_values(labels).local(),
            round_trip: self.shared.peer_round_trip.with_label_values(labels).local(),
        })
    }

    /// Counts a dropped message to `member`, or a failed connection to it.
    pub(crate) fn on_send_failure(&self, member: MemberId) {
        let create = |labels: &[String]| self.shared.peer_sent_failures.with_label_values(labels).local();
        self.failures.get([format!("{member:x}")], create).inc();
    }

    /// Counts a message from `member` that was malformed or rejected.
    pub(crate) fn on_receive_failure(&self, member: MemberId) {
        let create = |labels: &[String]| self.shared.peer_received_failures.with_label_values(labels).local();
        self.receive_failures.get([format!("{member:x}")], create).inc();
    }

    /// Counts a connection that was refused because another running process has the same member ID.
    pub(crate) fn on_twin_refused(&self) {
        self.shared.twins_refused.inc();
    }

    /// Counts a bulk connection that is lent to the peer thread.
    pub(crate) fn on_lent(&self) {
        self.shared.peer_connection_loans.inc();
    }

    /// Records that a handshake at `now` has shown the process at the URL of `member` to be of another founding.
    pub(crate) fn on_other_founding(&self, now: Instant, member: MemberId) {
        let mut peers = self.other_founding_until.borrow_mut();
        peers.retain(|_, until| now < *until);
        peers.insert(member, now + OTHER_FOUNDING_TIMEOUT);
    }

    /// Replaces the series of `kontiki_network_peer_of_other_founding` with those of `peers`. The caller must hold the
    /// registry's lock.
    pub(super) fn set_foundings(&self, now: Instant, peers: impl Iterator<Item = MemberId>) {
        self.shared.other_founding.reset();
        for peer in peers {
            let is_other = self.other_founding_until.borrow().get(&peer).is_some_and(|until| now < *until);
            let gauge = self.shared.other_founding.with_label_values(&[format!("{peer:x}")]);
            gauge.set(f64::from(u8::from(is_other)));
        }
    }

    /// Records that this member, `local`, has gained its first urgent connection with `remote`.
    pub(crate) fn on_connected(&self, local: MemberId, remote: MemberId) {
        self.shared.active_peers.with_label_values(&pair_labels(local, remote)).inc();
        self.other_founding_until.borrow_mut().remove(&remote);
    }

    /// Records that this member, `local`, has lost its last urgent connection with `remote`.
    pub(crate) fn on_disconnected(&self, local: MemberId, remote: MemberId) {
        let labels = pair_labels(local, remote);
        self.shared.active_peers.with_label_values(&labels).dec();
        self.shared.disconnected_peers.with_label_values(&labels).inc();
    }

    /// Counts a snapshot transfer that has ended at `now`.
    pub(crate) fn on_transfer_ended(&self, now: Instant, transfer: &EndedTransfer) {
        let (shared, labels) = (&self.shared, [format!("{:x}", transfer.peer)]);
        let (successes, failures, durations) = match transfer.direction {
            Direction::Send => {
                (&shared.snapshots_sent, &shared.snapshot_send_failures, &shared.snapshot_send_duration)
            }
            Direction::Receive => (
                &shared.snapshots_received,
                &shared.snapshot_receive_failures,
                &shared.snapshot_receive_duration,
            ),
        };
        // The gauge must also exist after a transfer that no scrape has seen in progress.
        self.in_flight(transfer.direction, transfer.peer);
        if transfer.shortage.is_some() {
            let direction = if transfer.direction == Direction::Send { "send" } else { "receive" };
            shared.snapshots_without_space.with_label_values(&[direction]).inc();
        }
        if !transfer.is_success {
            return failures.with_label_values(&labels).inc();
        }
        let seconds = now.saturating_duration_since(transfer.started_at).as_secs_f64();
        successes.with_label_values(&labels).inc();
        durations.with_label_values(&labels).observe(seconds);
        if transfer.direction == Direction::Receive {
            shared.snapshot_save_duration.observe(seconds);
        }
    }

    /// Sets the gauge of each snapshot transfer in `active` to 1, and that of every earlier one to 0.
    pub(super) fn set_transfers(&self, active: &[TransferProgress]) {
        [&self.sending, &self.receiving].into_iter().for_each(|all| all.for_each(|gauge| gauge.set(0.0)));
        active.iter().for_each(|transfer| self.in_flight(transfer.direction, transfer.peer).set(1.0));
    }

    fn in_flight(&self, direction: Direction, peer: MemberId) -> Rc<Gauge> {
        let (cache, gauges) = match direction {
            Direction::Send => (&self.sending, &self.shared.snapshots_sending),
            Direction::Receive => (&self.receiving, &self.shared.snapshots_receiving),
        };
        cache.get([format!("{peer:x}")], |labels| gauges.with_label_values(labels))
    }

    /// Sets the gauge of each of `members` to 1, and that of every earlier member to 0. `local` is the ID of
    /// this member.
    pub(super) fn set_members(&self, local: MemberId, members: impl Iterator<Item = MemberId>) {
        self.known.for_each(|gauge| gauge.set(0.0));
        for member in members {
            let create = |labels: &[String]| self.shared.known_peers.with_label_values(labels);
            self.known.get(pair_labels(local, member), create).set(1.0);
        }
    }

    pub(super) fn flush(&self) {
        self.traffic.for_each(|series| {
            series.sent_bytes.flush();
            series.received_bytes.flush();
            series.round_trip.flush();
        });
        self.failures.for_each(LocalIntCounter::flush);
        self.receive_failures.for_each(LocalIntCounter::flush);
    }
}

/// Returns the values of the labels `Local` and `Remote`.
fn pair_labels(local: MemberId, remote: MemberId) -> [String; 2] {
    [local, remote].map(|id| format!("{id:x}"))
}

#[cfg(test)]
mod tests {
    use super::super::tests::assert_has_lines;
    use super::*;

    #[test]
    fn removed_and_disconnected_members_are_reported_as_zero() {
        let metrics = PeerMetrics::new(Arc::default());
        metrics.set_members(MemberId(0xa), [0xa, 0xb].map(MemberId).into_iter());
        metrics.on_connected(MemberId(0xa), MemberId(0xb));
        metrics.on_receive_failure(MemberId(0xb));
        metrics.on_disconnected(MemberId(0xa), MemberId(0xb));
        metrics.set_members(MemberId(0xa), [0xa].map(MemberId).into_iter());
        metrics.flush();
        assert_has_lines(
            &metrics.shared.render(),
            &[
                r#"etcd_network_known_peers{Local="a",Remote="a"} 1"#,
                r#"etcd_network_known_peers{Local="a",Remote="b"} 0"#,
                r#"etcd_network_active_peers{Local="a",Remote="b"} 0"#,
                r#"etcd_network_disconnected_peers_total{Local="a",Remote="b"} 1"#,
                r#"etcd_network_peer_received_failures_total{From="b"} 1"#,
            ],
        );
    }

    #[test]
    fn peer_is_of_another_founding_until_it_connects_or_is_silent_or_is_removed() {
        let (metrics, start) = (PeerMetrics::new(Arc::default()), Instant::now());
        let flagged = |now, peers: &[u64]| {
            metrics.set_foundings(now, peers.iter().copied().map(MemberId));
            metrics.shared.summary().peers_of_other_foundings
        };
        metrics.on_other_founding(start, MemberId(0xb));
        assert_eq!(flagged(start, &[0xb, 0xc]), ["b"]);
        assert!(flagged(start, &[0xc]).is_empty());
        assert!(flagged(start + OTHER_FOUNDING_TIMEOUT, &[0xb, 0xc]).is_empty());
        metrics.on_connected(MemberId(0xa), MemberId(0xb));
        assert!(flagged(start, &[0xb, 0xc]).is_empty());
    }

    #[test]
    fn only_successful_snapshot_transfers_have_a_duration() {
        let (metrics, started_at) = (PeerMetrics::new(Arc::default()), Instant::now());
        let running = |direction, peer| TransferProgress {
            direction,
            peer: MemberId(peer),
            started_at,
            bytes: 0,
            size_bytes: 0,
            is_stalled: false,
        };
        metrics.set_transfers(&[running(Direction::Send, 0xb)]);
        for is_success in [false, true] {
            let transfer = EndedTransfer {
                bytes: 0,
                direction: Direction::Send,
                peer: MemberId(0xb),
                started_at,
                is_success,
                shortage: None,
            };
            metrics.on_transfer_ended(started_at + Duration::from_secs(2), &transfer);
        }
        metrics.set_transfers(&[running(Direction::Receive, 0xc)]);
        assert_has_lines(
            &metrics.shared.render(),
            &[
                r#"etcd_network_snapshot_send_success{To="b"} 1"#,
                r#"etcd_network_snapshot_send_failures{To="b"} 1"#,
                r#"etcd_network_snapshot_send_total_duration_seconds_sum{To="b"} 2"#,
                r#"etcd_network_snapshot_send_inflights_total{To="b"} 0"#,
                r#"etcd_network_snapshot_receive_inflights_total{From="c"} 1"#,
                "etcd_snap_db_save_total_duration_seconds_count 0",
            ],
        );
    }

    /// The alerts `etcdMembersDown` and `etcdMemberCommunicationSlow` in etcd's mixin use these labels.
    #[test]
    fn peer_series_have_etcds_labels() {
        let metrics = PeerMetrics::new(Arc::default());
        metrics.on_send_failure(MemberId(0x1f));
        let peer = metrics.series(MemberId(0x1f));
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
