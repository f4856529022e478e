//! Logs when the connection with a peer is lost and restored, and when only the peer can open it.
//!
//! Only the urgent lane logs, on behalf of both lanes.

use std::io;
use std::time::{Duration, Instant};

use engine::types::MemberId;
use peer::HandshakeError;
use peer::connections::Reachability;

use super::local_peer::LocalPeer;
use crate::telemetry::logging::Logger;
use crate::telemetry::rate_limit::LogRateLimiter;

/// Maximum number of different connection errors that are logged per peer and minute.
const LOGGED_ERRORS_MAX: usize = 8;

/// The loss of a connection that has lasted this long is logged even if the same error was logged recently.
const NEW_OUTAGE_AFTER: Duration = Duration::from_secs(2);

/// The messages that have been logged about the connections with one peer.
pub(super) struct ConnectionLog {
    peer: MemberId,
    /// The peer's URLs, separated by commas.
    urls: String,
    /// Keyed by error text, because a peer with several addresses can alternate between different errors.
    errors: LogRateLimiter<String>,
    /// Whether the most recent message said that the connection was established.
    logged_as_connected: bool,
    /// Whether it has been logged that the peer cannot be dialled, and no dial has succeeded since.
    logged_as_one_way: bool,
    /// The time since which the peer has been connected, if it is.
    connected_at: Option<Instant>,
}

impl ConnectionLog {
    pub(super) fn new(peer: MemberId) -> ConnectionLog {
        ConnectionLog {
            peer,
            urls: String::new(),
            errors: LogRateLimiter::new(LOGGED_ERRORS_MAX),
            logged_as_connected: false,
            logged_as_one_way: false,
            connected_at: None,
        }
    }

    /// Sets the URLs that the messages show.
    pub(super) fn set_urls(&mut self, urls: &[String]) {
        self.urls = urls.join(",");
    }

    /// Records that the lane has a new carrier.
    pub(super) fn on_connected(&mut self, log: &Logger) {
        self.connected_at.get_or_insert_with(Instant::now);
        if !std::mem::replace(&mut self.logged_as_connected, true) {
            let peer = format!("{:x}", self.peer);
            log.announce(
                "established TCP streaming connection with remote peer",
                &[("remote-peer-id", &peer)],
            );
        }
    }

    /// Records that the peer has accepted a handshake of this member.
    pub(super) fn on_dialled(&mut self, log: &Logger) {
        if std::mem::take(&mut self.logged_as_one_way) {
            log.info("can dial remote peer again", &[("remote-peer-id", &format!("{:x}", self.peer))]);
        }
    }

    /// Records that an attempt or a connection has ended with `error`, and has left the peer with `reachability`.
    pub(super) fn on_error(
        &mut self,
        log: &Logger,
        local: &LocalPeer,
        error: &io::Error,
        reachability: Reachability,
    ) {
        let (peer, text) = (format!("{:x}", self.peer), error.to_string());
        let message = match reachability {
            Reachability::Disconnected if self.should_log_error(Instant::now(), &text) => {
                self.logged_as_connected = false;
                log_cluster_mismatch(log, local, &peer, error);
                "lost TCP streaming connection with remote peer"
            }
            Reachability::OneWay if !self.logged_as_one_way => {
                self.logged_as_one_way = true;
                "cannot dial remote peer, and relies on the connections that the peer has opened; check the peer's \
                 URL, its certificate and the firewall"
            }
            _ => return,
        };
        log.warn(message, &[("remote-peer-id", &peer), ("remote-peer-urls", &self.urls), ("error", &text)]);
    }

    fn should_log_error(&mut self, now: Instant, error: &str) -> bool {
        let is_new_outage = self.connected_at.take().is_some_and(|at| now >= at + NEW_OUTAGE_AFTER);
        self.errors.check(now, error.to_owned()).is_some() || is_new_outage
    }
}

/// Logs etcd's warning if `error` is a rejection by a `peer` of another cluster.
///
/// Start scripts delete this member's data when they see this `error` field. As in etcd, only the member whose
/// connection was rejected logs it, and only if the cluster IDs differ.
fn log_cluster_mismatch(log: &Logger, local: &LocalPeer, peer: &str, error: &io::Error) {
    let rejection = error.get_ref().and_then(|cause| cause.downcast_ref::<HandshakeError>());
    if let Some(HandshakeError::Cluster { theirs }) = rejection {
        log.warn(
            "request sent was ignored by remote peer due to cluster ID mismatch",
            &[
                ("remote-peer-id", &peer),
                ("remote-peer-cluster-id", &format!("{theirs:x}")),
                ("local-member-id", &format!("{:x}", local.member_id)),
                ("local-member-cluster-id", &format!("{:x}", local.cluster_id)),
                ("error", &"cluster ID mismatch"),
            ],
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alternating_errors_are_each_logged_once_a_minute() {
        let (mut status_log, start) = (ConnectionLog::new(MemberId(1)), Instant::now());
        let mut is_logged = |second| {
            let error = ["timed out", "connection refused"][second as usize % 2];
            status_log.should_log_error(start + Duration::from_secs(second), error)
        };
        let seconds = (0..120).filter(|second| is_logged(*second)).collect::<Vec<u64>>();
        assert_eq!(seconds, [0, 1, 60, 61]);
    }

    #[test]
    fn each_outage_is_logged_unless_the_connection_is_flapping() {
        let (mut status_log, start) = (ConnectionLog::new(MemberId(1)), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        let is_logged = [(0, 1), (2, 3), (4, 20), (21, 22)].map(|(connected, lost)| {
            status_log.connected_at = Some(at(connected));
            status_log.should_log_error(at(lost), "connection reset")
        });
        assert_eq!(is_logged, [true, false, true, false]);
    }
}
