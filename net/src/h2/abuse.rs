//! The fixed limits on one HTTP/2 connection. `docs/reference/limits.md` lists them for operators.
//!
//! Few things need such a limit. A connection counts the memory that it holds and the work that each frame takes,
//! and the caller charges both to the client. A flood of streams, resets or useless frames therefore uses up only
//! that client's share. The limits here cover what cannot be charged in small steps, such as a header block, and
//! how long the server waits for a client. PINGs follow grpc-go's policy.

use super::error::{ConnectionError, Reason};
use std::time::{Duration, Instant};

/// Memory charged for each open stream, covering its state and the buffers that its slot may retain.
pub const STREAM_COST_BYTES: usize = 2 << 10;
/// Number of stream slots whose buffers a connection keeps for later streams. Their memory counts as part of
/// the connection itself, and is not charged.
pub const WARM_SLOT_COUNT_MAX: usize = 256;
/// Memory charged for each further slot whose stream has closed. A connection frees its slots only when it
/// closes.
pub const FREE_SLOT_COST_BYTES: usize = 768;
/// Maximum decoded size of a header block, measured as in RFC 7541 §4.1. A larger block resets the stream.
pub const HEADER_LIST_BYTES_MAX: usize = 64 << 10;
/// Maximum encoded size of a header block. A larger block closes the connection.
pub const HEADER_BLOCK_BYTES_MAX: usize = 64 << 10;
/// Maximum number of CONTINUATION frames in one header block.
pub const CONTINUATION_COUNT_MAX: u32 = 16;
/// Maximum number of unsent control replies (acknowledgements and resets). Above it, input processing pauses.
pub const CONTROL_REPLY_COUNT_MAX: usize = 100;
/// Amount of unsent output at which input processing pauses.
pub const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// Time allowed for the client's preface and first SETTINGS frame, measured from the accept.
pub const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);
/// Time allowed to complete a header block, measured from its first frame.
pub const HEADER_TIME_MAX: Duration = Duration::from_secs(10);
/// Maximum time that pending output may make no progress. It is long enough for a watch client to be
/// suspended for a minute and then continue.
pub const WRITE_STALL_TIME_MAX: Duration = Duration::from_secs(120);
/// Delay after which new output is checked for a stall. The [`WRITE_STALL_TIME_MAX`] timer starts only when
/// pending output is first observed.
pub const WRITE_STALL_CHECK_DELAY: Duration = Duration::from_secs(1);

/// Time in which an incomplete request message must grow by [`MESSAGE_PROGRESS_BYTES_MIN`] or be completed.
///
/// It is first measured from the headers for a call with a single request, and from the first byte of each
/// message for a streaming call.
pub const MESSAGE_TIME_MAX: Duration = Duration::from_secs(60);
/// The number of bytes that count as progress in receiving a message.
pub const MESSAGE_PROGRESS_BYTES_MIN: usize = 16 << 10;

/// Length of the interval to which [`SETTINGS_COUNT_MAX`] applies.
pub const SETTINGS_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of SETTINGS frames per interval.
pub const SETTINGS_COUNT_MAX: u32 = 100;

/// Number of too-frequent PINGs that are tolerated. The next one closes the connection.
pub const PING_STRIKE_COUNT_MAX: u32 = 2;
/// Minimum interval between PINGs while no stream is open.
pub const PING_IDLE_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);

/// Returns advice for the operator about a limit that a client exceeded.
///
/// `limit` is the debug data of the GOAWAY frame or one of the limit names in this module. Any other text is
/// treated as a protocol error.
pub fn remedy(limit: &str) -> &'static str {
    match limit {
        "too_many_pings" => "raise the client's keep-alive interval, or lower --grpc-keepalive-min-time",
        "too_many_settings" | "too_many_continuations" => {
            "no known client sends these frames at this rate; check for a faulty proxy or an attack"
        }
        "header block too large" | HEADERS_TOO_LARGE => {
            "the client's request headers are too large; reduce the metadata that it sends"
        }
        TOO_MANY_STREAMS => {
            "open fewer streams per connection, or use more connections; see --max-concurrent-streams"
        }
        MEMORY_FULL_ALL => {
            "this client had a silent upload, or held the most memory; check that it sends its requests and reads its \
             responses, reduce its watchers and concurrent requests, or give the member more memory (see --kontiki-client-memory-bytes)"
        }
        "handshake timeout" | "header timeout" | MESSAGE_TIMEOUT => {
            "the client did not finish sending in time; check for a hung client or a slow network"
        }
        PASSWORD_QUEUE_FULL => {
            "this client has the most logins waiting for a password check; make it reuse its token, or lower \
             --bcrypt-cost and set the passwords again"
        }
        "write stalled" => "the client is not reading its responses; check whether it is hung or overloaded",
        "keepalive timeout" => {
            "the client did not respond to a keep-alive ping; check its host and the network"
        }
        _ => "the client violated the HTTP/2 protocol; check that it is a gRPC or HTTP/2 client",
    }
}

/// Limit name reported when a stream is reset for exceeding [`HEADER_LIST_BYTES_MAX`].
pub const HEADERS_TOO_LARGE: &str = "header list too large";
/// Limit name reported when a stream is refused because of `--max-concurrent-streams`.
pub const TOO_MANY_STREAMS: &str = "too many streams";
/// Limit name and GOAWAY debug data for a connection of the client that holds the most memory when all
/// clients together exceed their limit.
pub const MEMORY_FULL_ALL: &str = "connections hold too much memory";
/// Limit name reported when a call is rejected because too many passwords wait to be hashed or verified.
pub const PASSWORD_QUEUE_FULL: &str = "password queue is full";
/// Limit name reported when a call fails because of [`MESSAGE_TIME_MAX`].
pub const MESSAGE_TIMEOUT: &str = "message timeout";

/// Counts the SETTINGS frames of one connection in the current [`SETTINGS_INTERVAL`].
#[derive(Debug)]
pub(super) struct SettingsCounter {
    interval_end: Instant,
    count: u32,
}

impl SettingsCounter {
    pub(super) fn new(now: Instant) -> SettingsCounter {
        SettingsCounter { interval_end: now + SETTINGS_INTERVAL, count: 0 }
    }

    /// Records a SETTINGS frame, and fails if the client has sent too many.
    pub(super) fn on_settings(&mut self, now: Instant) -> Result<(), ConnectionError> {
        if now >= self.interval_end {
            *self = SettingsCounter::new(now);
        }
        self.count += 1;
        check_limit(self.count, SETTINGS_COUNT_MAX, "too_many_settings")
    }
}

/// grpc-go's keep-alive enforcement policy (`handlePing` in its `http2_server.go`).
#[derive(Debug)]
pub(super) struct PingPolicy {
    interval_min: Duration,
    last: Option<Instant>,
    strikes: u32,
}

impl PingPolicy {
    pub(super) fn new(interval_min: Duration) -> PingPolicy {
        PingPolicy { interval_min, last: None, strikes: 0 }
    }

    /// Records a PING, and fails if the client has sent too many PINGs too quickly.
    ///
    /// `sent_response` is true if the server has sent HEADERS or DATA since the previous PING, which clears
    /// the strikes. `streams` is the number of open streams.
    pub(super) fn on_ping(
        &mut self,
        now: Instant,
        sent_response: bool,
        streams: usize,
    ) -> Result<(), ConnectionError> {
        let last = self.last.replace(now);
        if sent_response {
            self.strikes = 0;
            return Ok(());
        }
        let interval = if streams == 0 { PING_IDLE_INTERVAL } else { self.interval_min };
        if last.is_some_and(|last| now < last + interval) {
            self.strikes += 1;
        }
        check_limit(self.strikes, PING_STRIKE_COUNT_MAX, "too_many_pings")
    }
}

fn check_limit(count: u32, max: u32, text: &'static str) -> Result<(), ConnectionError> {
    if count <= max { Ok(()) } else { Err(ConnectionError { reason: Reason::EnhanceYourCalm, text }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_of_settings_restarts_in_each_interval() {
        let mut now = Instant::now();
        let mut counter = SettingsCounter::new(now);
        for _ in 0..3 {
            now += SETTINGS_INTERVAL;
            for _ in 0..SETTINGS_COUNT_MAX {
                counter.on_settings(now).unwrap();
            }
        }
        assert!(counter.on_settings(now).is_err());
    }

    #[test]
    fn ping_policy_matches_grpc_go() {
        let start = Instant::now();
        let second = Duration::from_secs(1);
        // `gaps` holds the seconds before each PING. `expected` is the index of the first rejected PING.
        let check = |gaps: &[u64], sent_response: bool, streams: usize, expected: Option<usize>| {
            let mut policy = PingPolicy::new(Duration::from_secs(5));
            let mut now = start;
            let first_rejected = gaps.iter().position(|gap| {
                now += second * *gap as u32;
                policy.on_ping(now, sent_response, streams).is_err()
            });
            assert_eq!(first_rejected, expected, "{gaps:?} {sent_response} {streams}");
        };
        check(&[0, 1, 1, 1], false, 1, Some(3));
        check(&[0, 5, 5, 5, 5, 5, 5], false, 1, None);
        check(&[0, 5, 5, 5], false, 0, Some(3));
        check(&[0, 7200, 7200, 7200, 7200], false, 0, None);
        check(&[0, 0, 0, 0, 0, 0, 0, 0], true, 1, None);
    }
}
