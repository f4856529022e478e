//! Limits that protect the server from abusive HTTP/2 clients, and the counters that enforce them.
//! `docs/reference/limits.md` lists the limits for operators.
//!
//! Every limit is far above what a well-behaved etcd client needs. Two normal behaviours shape the design: a
//! Go client sends a PING and a WINDOW_UPDATE with every call, and a client may keep thousands of streams
//! open. The number of streams is therefore not capped by default; the memory of each connection is accounted
//! and limited instead. PINGs follow grpc-go's policy, which allows any number of them while the server is
//! sending responses.
//!
//! Some limits grow with the number of *work frames*: HEADERS and DATA frames, in either direction, that
//! carry requests or responses. An *idle frame* is a frame that costs the server time but advances no
//! request.

use super::error::{ConnectionError, Reason};
use std::time::{Duration, Instant};

/// Maximum memory that one connection may hold in streams, partial requests and unsent responses.
pub const MEMORY_BYTES_MAX: usize = 64 << 20;
/// Memory charged for each open stream, covering its state and the buffers that its slot may retain. Together
/// with [`MEMORY_BYTES_MAX`], this limits a connection to 32,768 streams.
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
/// message for a streaming call. Time in which the server withholds credit does not count.
pub const MESSAGE_TIME_MAX: Duration = Duration::from_secs(60);
/// The number of bytes that count as progress in receiving a message.
pub const MESSAGE_PROGRESS_BYTES_MIN: usize = 16 << 10;

/// Length of the interval to which the frame count limits apply. The counters restart after each interval.
pub const COUNTER_INTERVAL: Duration = Duration::from_secs(10);
/// A stream that the client resets at less than this age, and before any response, counts as a rapid reset.
///
/// Such a reset arrives together with the request or immediately after it. Legitimate mass cancellations
/// affect older streams, for example when a client closes thousands of watches, or when deadlines expire
/// while the cluster has no leader.
pub const RESET_AGE_MAX: Duration = Duration::from_millis(10);
/// Maximum number of resets per interval, in addition to [`RESET_COUNT_FREE`] and one for each completed
/// response. Rapid resets by the client count, and so do resets that the server sends because of the client's
/// errors.
pub const RESET_COUNT_MAX: u32 = 200;
/// Base allowance of resets per interval, which does not depend on completed responses.
pub const RESET_COUNT_FREE: u32 = 100;
/// Maximum number of streams per interval that are refused because of the stream limit or the memory limit.
///
/// A well-behaved client backs off after the first few. The limit is high to allow for streams that the
/// client opened before it received the server's SETTINGS.
pub const REFUSED_COUNT_MAX: u32 = 10_000;
/// Maximum number of SETTINGS frames per interval.
pub const SETTINGS_COUNT_MAX: u32 = 100;
/// Maximum number of idle frames per interval, in addition to [`IDLE_COUNT_PER_WORK`] for each work frame.
/// Empty DATA frames, PRIORITY frames, PING acknowledgements and frames of unknown type are idle frames.
pub const IDLE_COUNT_MAX: u32 = 1_000;
/// Maximum number of WINDOW_UPDATE frames per interval, in addition to [`IDLE_COUNT_PER_WORK`] for each work
/// frame.
pub const WINDOW_UPDATE_COUNT_MAX: u32 = 10_000;
/// Number of additional idle frames, and of additional WINDOW_UPDATE frames, allowed for each work frame.
pub const IDLE_COUNT_PER_WORK: u32 = 8;
/// Maximum unused WINDOW_UPDATE allowance that carries over from earlier intervals.
///
/// A client sends WINDOW_UPDATE when it reads DATA, which may be long after the DATA was sent. The value
/// allows two updates for each minimum-size frame that fits in the socket buffers of both ends.
pub const WINDOW_UPDATE_CARRYOVER_MAX: u32 = 1 << 20;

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
        "too_many_resets" => {
            "the client cancels calls immediately after sending them; check for a retry loop or an attack"
        }
        "too_many_pings" => "raise the client's keep-alive interval, or lower --grpc-keepalive-min-time",
        "too_many_settings"
        | "too_many_idle_frames"
        | "too_many_window_updates"
        | "too_many_continuations" => {
            "no known client sends these frames at this rate; check for a faulty proxy or an attack"
        }
        "header block too large" | HEADERS_TOO_LARGE => {
            "the client's request headers are too large; reduce the metadata that it sends"
        }
        "too_many_refused_streams" | TOO_MANY_STREAMS => {
            "open fewer streams per connection, or use more connections; see --max-concurrent-streams"
        }
        MEMORY_FULL => {
            "the client is not reading its responses or has many incomplete requests; it must read faster \
             or use more connections"
        }
        MEMORY_FULL_ALL => {
            "this client held the most memory; check that it reads its responses, reduce its \
             watchers and concurrent requests, or raise --kontiki-client-memory-bytes"
        }
        "handshake timeout" | "header timeout" | MESSAGE_TIMEOUT => {
            "the client did not finish sending in time; check for a hung client or a slow network"
        }
        TOO_MANY_UPLOADS => {
            "a proxy cannot complete some large requests while others wait; send fewer of them at a time, or \
             let the proxy forward TCP instead of HTTP/2"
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
/// Limit name reported when a stream or message is rejected because of [`MEMORY_BYTES_MAX`].
pub const MEMORY_FULL: &str = "connection holds too much memory";
/// Limit name and GOAWAY debug data for a connection of the client that holds the most memory when all
/// clients together exceed their limit.
pub const MEMORY_FULL_ALL: &str = "connections hold too much memory";
/// Limit name reported when a request is refused because its wait for credit holds up the requests that have some.
pub const TOO_MANY_UPLOADS: &str = "too many large requests at once";
/// Limit name reported when a call is rejected because too many passwords wait to be hashed or verified.
pub const PASSWORD_QUEUE_FULL: &str = "password queue is full";
/// Limit name reported when a call fails because of [`MESSAGE_TIME_MAX`].
pub const MESSAGE_TIMEOUT: &str = "message timeout";

/// Counts the frames of one connection in the current [`COUNTER_INTERVAL`] and checks them against the
/// limits.
#[derive(Debug)]
pub(super) struct AbuseCounters {
    interval_end: Instant,
    resets: u32,
    refused: u32,
    finished: u32,
    settings: u32,
    idle: u32,
    window_updates: u32,
    /// WINDOW_UPDATE allowance that earlier intervals earned but did not use.
    window_updates_carryover: u32,
    work_frames: u32,
}

impl AbuseCounters {
    pub(super) fn new(now: Instant) -> AbuseCounters {
        let interval_end = now + COUNTER_INTERVAL;
        AbuseCounters {
            interval_end,
            resets: 0,
            refused: 0,
            finished: 0,
            settings: 0,
            idle: 0,
            window_updates: 0,
            window_updates_carryover: 0,
            work_frames: 0,
        }
    }

    /// Starts a new interval if the current one has ended. Call this before the `on_*` methods.
    pub(super) fn advance(&mut self, now: Instant) {
        if now >= self.interval_end {
            let carryover = self.allowance(self.window_updates_carryover).saturating_sub(self.window_updates);
            *self = AbuseCounters {
                window_updates_carryover: carryover.min(WINDOW_UPDATE_CARRYOVER_MAX),
                ..AbuseCounters::new(now)
            };
        }
    }

    pub(super) fn on_work(&mut self, frames: u32) {
        self.work_frames = self.work_frames.saturating_add(frames);
    }

    pub(super) fn on_finished(&mut self, streams: u32) {
        self.finished = self.finished.saturating_add(streams);
    }

    pub(super) fn on_reset(&mut self) -> Result<(), ConnectionError> {
        self.resets += 1;
        let max = self.finished.saturating_add(RESET_COUNT_FREE + RESET_COUNT_MAX);
        check_limit(self.resets, max, "too_many_resets")
    }

    pub(super) fn on_refused(&mut self) -> Result<(), ConnectionError> {
        self.refused += 1;
        check_limit(self.refused, REFUSED_COUNT_MAX, "too_many_refused_streams")
    }

    pub(super) fn on_settings(&mut self) -> Result<(), ConnectionError> {
        self.settings += 1;
        check_limit(self.settings, SETTINGS_COUNT_MAX, "too_many_settings")
    }

    pub(super) fn on_idle_frame(&mut self) -> Result<(), ConnectionError> {
        self.idle += 1;
        check_limit(self.idle, self.allowance(IDLE_COUNT_MAX), "too_many_idle_frames")
    }

    pub(super) fn on_window_update(&mut self) -> Result<(), ConnectionError> {
        self.window_updates += 1;
        let max = self.allowance(WINDOW_UPDATE_COUNT_MAX + self.window_updates_carryover);
        check_limit(self.window_updates, max, "too_many_window_updates")
    }

    /// Returns `base` plus the allowance earned by the work frames of this interval.
    fn allowance(&self, base: u32) -> u32 {
        self.work_frames.saturating_mul(IDLE_COUNT_PER_WORK).saturating_add(base)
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
    fn each_completed_response_allows_one_more_reset() {
        let mut counters = AbuseCounters::new(Instant::now());
        counters.on_finished(1000);
        for _ in 0..1000 + RESET_COUNT_FREE + RESET_COUNT_MAX {
            counters.on_reset().unwrap();
        }
        assert_eq!(counters.on_reset().unwrap_err().text, "too_many_resets");
    }

    #[test]
    fn counters_restart_in_each_interval() {
        let start = Instant::now();
        let mut counters = AbuseCounters::new(start);
        for round in 0..3 {
            counters.advance(start + COUNTER_INTERVAL * round);
            for _ in 0..SETTINGS_COUNT_MAX {
                counters.on_settings().unwrap();
            }
        }
        assert!(counters.on_settings().is_err());
    }

    #[test]
    fn unused_window_update_allowance_carries_over_to_later_intervals() {
        let start = Instant::now();
        let mut counters = AbuseCounters::new(start);
        counters.on_work(50_000);
        (1..=6).for_each(|interval| counters.advance(start + COUNTER_INTERVAL * interval));
        let count_accepted = |counters: &mut AbuseCounters| {
            (0..).take_while(|_| counters.on_window_update().is_ok()).count() as u32
        };
        assert_eq!(count_accepted(&mut counters), WINDOW_UPDATE_COUNT_MAX + 50_000 * IDLE_COUNT_PER_WORK);
        counters.advance(start + COUNTER_INTERVAL * 7);
        assert_eq!(
            count_accepted(&mut counters),
            WINDOW_UPDATE_COUNT_MAX,
            "the carried-over allowance must be usable only once"
        );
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
