//! Logs when the connection with a peer is lost and restored, when only the peer can open it, and when
//! one of the two members has a twin.
//!
//! The urgent lane logs on behalf of both lanes. The bulk lane logs only if it keeps failing alone.

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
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

/// The bulk lane fails alone if two of its failures are this far apart, and the peer has been connected in between.
/// A peer that stops closes its connections closer together.
const REPEATED_BULK_FAILURE: Range<Duration> = Duration::from_secs(2)..Duration::from_secs(60);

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
    /// Whether the bulk lane has lost messages since its last error. A failed dial loses none beside a working socket.
    has_bulk_loss: bool,
    /// The time of the first recent failure of the bulk lane.
    bulk_failed_at: Option<Instant>,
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
            has_bulk_loss: false,
            bulk_failed_at: None,
        }
    }

    /// Sets the URLs that the messages show.
    pub(super) fn set_urls(&mut self, urls: &[String]) {
        self.urls = urls.join(",");
    }

    /// Records that the lane has a new carrier.
    pub(super) fn on_connected(&mut self, log: &Logger) {
        self.connected_at.get_or_insert_with(Instant::now);
        if !self.logged_as_connected {
            self.logged_as_connected = true;
            let peer = format!("{:x}", self.peer);
            log.announce(
                "established TCP streaming connection with remote peer",
                &[("remote-peer-id", &peer)],
            );
        }
    }

    /// Records that the peer has accepted a handshake of this member.
    pub(super) fn on_dialled(&mut self, log: &Logger) {
        if self.logged_as_one_way {
            self.logged_as_one_way = false;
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

    /// Records that the process at `address` has been refused as a twin of the peer. Returns the reason to send to it.
    pub(super) fn on_twin_refused(&mut self, log: &Logger, address: Option<SocketAddr>) -> String {
        let address = address.map_or_else(|| "a Unix socket".to_owned(), |address| address.to_string());
        if let Some(suppressed) = self.errors.check(Instant::now(), "remote twin".to_owned()) {
            log.warn(
                "refused a second process with the ID of a running member; stop the copy at remote-addr",
                &[
                    ("remote-peer-id", &format!("{:x}", self.peer)),
                    ("remote-peer-urls", &self.urls),
                    ("remote-addr", &address),
                    ("suppressed", &suppressed),
                ],
            );
        }
        format!("the member has the peer URL {}, and this process has connected from {address}", self.urls)
    }

    /// Records that the peer has refused this process as a twin, and has given `reason`.
    pub(super) fn on_twin(&mut self, log: &Logger, local: &LocalPeer, reason: &str) {
        if self.errors.check(Instant::now(), "local twin".to_owned()).is_some() {
            log.warn(
                "remote peer has refused this process, because another one is running with the same member ID; stop \
                 the one that is a copy. This process keeps its files and retries",
                &[
                    ("local-member-id", &format!("{:x}", local.member_id)),
                    ("remote-peer-id", &format!("{:x}", self.peer)),
                    ("remote-peer-urls", &self.urls),
                    ("error", &reason),
                ],
            );
        }
    }

    /// Records that the bulk lane has lost its carrier, or has failed to get one.
    pub(super) fn on_bulk_loss(&mut self) {
        self.has_bulk_loss = true;
    }

    /// Records that an attempt or a connection of the bulk lane has ended with `error`.
    pub(super) fn on_bulk_error(&mut self, log: &Logger, error: &io::Error) {
        if self.should_log_bulk_error(Instant::now()) {
            let (peer, text) = (format!("{:x}", self.peer), error.to_string());
            log.warn(
                "the connection that carries entries to remote peer keeps failing, although heartbeats pass; check the \
                 MTU, and the limits of proxies and firewalls",
                &[("remote-peer-id", &peer), ("remote-peer-urls", &self.urls), ("error", &text)],
            );
        }
    }

    fn should_log_bulk_error(&mut self, now: Instant) -> bool {
        if !self.has_bulk_loss {
            return false;
        }
        self.has_bulk_loss = false;
        let Some(connected_at) = self.connected_at else {
            return false;
        };
        self.bulk_failed_at.take_if(|at| *at < connected_at || now >= *at + REPEATED_BULK_FAILURE.end);
        let failed_at = *self.bulk_failed_at.get_or_insert(now);
        now >= failed_at + REPEATED_BULK_FAILURE.start
            && self.errors.check(now, "bulk lane".to_owned()).is_some()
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

    #[test]
    fn bulk_lane_is_logged_only_if_it_keeps_losing_messages_while_the_peer_is_connected() {
        let start = Instant::now();
        for (connected_at, has_loss, expected) in
            [(Some(start), true, vec![2, 62]), (Some(start), false, vec![]), (None, true, vec![])]
        {
            let mut status_log = ConnectionLog { connected_at, ..ConnectionLog::new(MemberId(1)) };
            let is_logged = |second: &u64| {
                status_log.has_bulk_loss = has_loss;
                status_log.should_log_bulk_error(start + Duration::from_secs(*second))
            };
            assert_eq!((0..100).filter(is_logged).collect::<Vec<_>>(), expected);
        }
    }
}
