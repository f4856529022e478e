//! Rate limiting for repeated log messages, and the warning that is logged for rejected connections.
//!
//! A flood of bad connections must not cause a flood of log messages. Each kind of message is therefore
//! logged at most once a minute, together with the number of occurrences that were suppressed since the last
//! time.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};

use net::h2::abuse;

use super::logging::Logger;

/// Minimum time between two log messages with the same key.
pub(crate) const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Number of keys that a [`LogRateLimiter`] tracks by default.
const KEYS_MAX: usize = 256;

/// Allows one log message per key in each [`LOG_REPEAT_INTERVAL`].
///
/// The number of keys is bounded. While that many keys have been logged within the interval, messages for
/// other keys are suppressed and not counted.
#[derive(Debug)]
pub(crate) struct LogRateLimiter<K> {
    keys: BTreeMap<K, LastMessage>,
    keys_max: usize,
}

#[derive(Debug)]
struct LastMessage {
    logged_at: Instant,
    suppressed: u64,
}

impl<K: Ord> Default for LogRateLimiter<K> {
    fn default() -> Self {
        LogRateLimiter::new(KEYS_MAX)
    }
}

impl<K: Ord> LogRateLimiter<K> {
    /// Creates a limiter that allows messages for at most `keys_max` different keys per interval.
    pub(crate) fn new(keys_max: usize) -> Self {
        LogRateLimiter { keys: BTreeMap::new(), keys_max }
    }

    /// Records an occurrence of `key`. Returns `None` if its message must be suppressed, and otherwise the
    /// number of occurrences that were suppressed since its previous message.
    pub(crate) fn check(&mut self, now: Instant, key: K) -> Option<u64> {
        let is_recent = |last: &LastMessage| now < last.logged_at + LOG_REPEAT_INTERVAL;
        let suppressed = match self.keys.get_mut(&key) {
            Some(last) if is_recent(last) => {
                last.suppressed += 1;
                return None;
            }
            last => last.map_or(0, |last| last.suppressed),
        };
        if self.keys.len() >= self.keys_max {
            self.keys.retain(|_, last| is_recent(last));
        }
        (self.keys.len() < self.keys_max).then(|| {
            self.keys.insert(key, LastMessage { logged_at: now, suppressed: 0 });
            suppressed
        })
    }
}

/// Rejection reason: the connection limit has been reached.
pub(crate) const TOO_MANY_CONNECTIONS: &str = "too many connections";

/// Rejection reason: the connection uses a protocol that its port does not serve.
pub(crate) const UNKNOWN_PROTOCOL: &str = "unknown protocol";

/// Rejection reason: a message from another member could not be decoded.
pub(crate) const MALFORMED_PEER_MESSAGE: &str = "malformed peer message";

/// Rejection reason: the handshake of a peer has another format number.
pub(crate) const OTHER_FORMAT: &str = "the peer uses another format of the peer protocol";

/// Rejection reason: a peer has another cluster ID.
pub(crate) const OTHER_CLUSTER: &str = "the peer belongs to another cluster";

/// Rejection reason: a peer has this cluster's ID, but its log is unrelated.
pub(crate) const OTHER_FOUNDING: &str = "the peer belongs to another founding of the cluster";

/// The rejections that any thread has logged, by reason. Reasons are string literals, so there are only a few.
static LOGGED_REJECTIONS: LazyLock<Mutex<LogRateLimiter<&'static str>>> = LazyLock::new(Mutex::default);

/// Logs a rate-limited warning when a connection or request is rejected.
#[derive(Debug)]
pub(crate) struct RejectionLog {
    log: Logger,
}

impl RejectionLog {
    pub(crate) fn new(log: Logger) -> RejectionLog {
        RejectionLog { log }
    }

    /// Logs that `remote` was rejected for `reason`, unless the same reason was logged recently. `reason` is
    /// one of the constants of this module or a limit name from `net::h2::abuse`.
    pub(crate) fn record(&self, reason: &'static str, remote: Option<SocketAddr>) {
        let checked =
            LOGGED_REJECTIONS.lock().unwrap_or_else(PoisonError::into_inner).check(Instant::now(), reason);
        let Some(suppressed) = checked else { return };
        let remote = remote.map_or_else(|| "unknown".to_owned(), |remote| remote.to_string());
        self.log.warn(
            "rejected a client",
            &[
                ("remote-addr", &remote),
                ("reason", &reason),
                ("suppressed", &suppressed),
                ("remedy", &remedy(reason)),
            ],
        );
    }
}

fn remedy(reason: &str) -> &'static str {
    match reason {
        TOO_MANY_CONNECTIONS => {
            "raise the open file limit (ulimit -n, LimitNOFILE), or find the client that opens \
             so many connections"
        }
        UNKNOWN_PROTOCOL => "check that the client is not using TLS on a plaintext port, or another protocol",
        OTHER_FORMAT => {
            "upgrade the member whose peer protocol format is lower, and start it again with the same data \
             directory; the member that dials logs both numbers"
        }
        OTHER_CLUSTER => {
            "find out which of the two members has the data that you want, with `etcdctl endpoint status` or, \
             once it is stopped, `kontiki utl verify`; stop the other one, move its data directory away, \
             and restore the same snapshot on it or start it with --initial-cluster-state=existing"
        }
        OTHER_FOUNDING => {
            "two clusters have the same ID, and either may have your keys; keep all files, compare them with \
             `kontiki status`, and follow \"Restore the cluster\" in the disaster recovery guide"
        }
        MALFORMED_PEER_MESSAGE => {
            "upgrade the older of the two members; if both run the same version, \
             check the network for corruption"
        }
        reason => abuse::remedy(reason),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_is_logged_once_per_interval_with_its_suppressed_count() {
        let start = Instant::now();
        let mut limiter = LogRateLimiter::default();
        let mut check = |seconds: u64, key, expected: Option<u64>| {
            assert_eq!(limiter.check(start + Duration::from_secs(seconds), key), expected, "{seconds} {key}");
        };
        check(0, "a", Some(0));
        check(1, "a", None);
        check(1, "b", Some(0));
        check(59, "a", None);
        check(60, "a", Some(2));
        check(61, "a", None);
        check(200, "b", Some(0));
    }

    #[test]
    fn number_of_keys_per_interval_is_bounded() {
        let (start, mut limiter) = (Instant::now(), LogRateLimiter::new(8));
        for now in [start, start + LOG_REPEAT_INTERVAL] {
            assert_eq!((0..100).filter(|key| limiter.check(now, *key).is_some()).count(), 8);
        }
    }
}
