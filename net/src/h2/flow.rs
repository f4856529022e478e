//! Flow-control windows (RFC 9113 §5.2 and §6.9).
//!
//! A send window can become negative, because the peer may lower SETTINGS_INITIAL_WINDOW_SIZE after data has
//! been sent.
//!
//! The server consumes all request data as it arrives, so its receive windows do not limit memory. They decide how
//! much data may wait in the buffers of the link, where a lease renewal cannot overtake it. The window of the
//! connection therefore follows the link's bandwidth and delay, as in grpc-go, and the windows of the streams are
//! too large to matter.

use std::time::{Duration, Instant};

use super::settings::{WINDOW_DEFAULT, WINDOW_MAX};

/// Size in bytes to which the receive window of a connection may grow. The streams get this window as soon as the
/// connection first needs more credit.
pub const RECV_WINDOW_MAX: u32 = 16 << 20;

/// The receive window holds what the link carries in this many round trips. The surplus lets the throughput rise.
const WINDOW_ROUND_TRIPS: u32 = 3;

/// The receive window holds at least what the link carries in this time, because either end may pause that long.
const WINDOW_TIME_MIN: Duration = Duration::from_millis(100);

/// A measurement justifies a window of at most this multiple of its bytes. A short burst can be much faster than the link.
const EXTRAPOLATION_MAX: f64 = 8.0;

/// The number of bytes that the peer currently allows this side to send.
#[derive(Clone, Copy, Debug)]
pub struct SendWindow(i64);

impl SendWindow {
    /// Creates a window of `size` bytes.
    pub fn new(size: u32) -> SendWindow {
        SendWindow(i64::from(size))
    }

    /// Returns the number of bytes that may be sent now, which is 0 if the window is negative.
    pub fn available(self) -> usize {
        self.0.max(0) as usize
    }

    /// Records that `bytes` bytes were sent. `bytes` must not exceed [`Self::available`].
    pub fn take(&mut self, bytes: usize) {
        debug_assert!(bytes <= self.available(), "{bytes} sent into a window of {}", self.0);
        self.0 -= bytes as i64;
    }

    /// Applies a WINDOW_UPDATE increment or a (possibly negative) change of the initial window size.
    ///
    /// Returns `false` if the window now exceeds 2^31-1 bytes, which is a flow-control error.
    #[must_use]
    pub fn adjust(&mut self, bytes: i64) -> bool {
        self.0 += bytes;
        self.0 <= i64::from(WINDOW_MAX)
    }
}

/// The number of bytes that this side currently allows the peer to send on all streams together.
///
/// The connection sends a PING with new credit, unless one is on its way. The acknowledgement arrives behind the
/// data that was in flight, and so shows both the throughput and the time that data spends in buffers.
#[derive(Clone, Copy, Debug)]
pub struct RecvWindow {
    available: u32,
    /// The amount to which `available` is refilled.
    size: u32,
    /// The round-trip time of the link when its buffers are empty.
    round_trip: Duration,
    /// The data since the previous acknowledgement. It measures a steady flow that does not fill the window.
    since_ack: Measurement,
    /// The data since the outstanding PING, if there is one. It measures a burst.
    since_ping: Option<Measurement>,
}

/// The number of bytes that have arrived since some time.
#[derive(Clone, Copy, Debug)]
struct Measurement {
    since: Instant,
    bytes: u64,
}

impl Measurement {
    /// Returns the bytes that would arrive in `time` at the throughput up to `now`.
    fn bytes_in(self, time: Duration, now: Instant) -> u32 {
        let factor = time.div_duration_f64(now.saturating_duration_since(self.since));
        (self.bytes as f64 * factor.min(EXTRAPOLATION_MAX)) as u32
    }
}

impl RecvWindow {
    /// Creates a window of `size` bytes.
    pub fn new(now: Instant, size: u32) -> RecvWindow {
        let since_ack = Measurement { since: now, bytes: 0 };
        RecvWindow { available: size, size, round_trip: Duration::MAX, since_ack, since_ping: None }
    }

    /// Records that `bytes` bytes were received. Returns `false` if the peer has exceeded the window.
    #[must_use]
    pub fn take(&mut self, bytes: u32) -> bool {
        let Some(available) = self.available.checked_sub(bytes) else { return false };
        self.available = available;
        self.since_ack.bytes += u64::from(bytes);
        if let Some(since_ping) = &mut self.since_ping {
            since_ping.bytes += u64::from(bytes);
        }
        true
    }

    /// Returns the WINDOW_UPDATE increment to send, if a quarter of the window is missing.
    pub fn refill(&mut self) -> Option<u32> {
        let missing = self.size.saturating_sub(self.available);
        if missing < self.size / 4 {
            return None;
        }
        self.available = self.size;
        Some(missing)
    }

    /// Begins a measurement with the `bytes` that have just arrived, unless one is in progress. Returns whether the
    /// caller must send a PING.
    pub fn begin_measurement(&mut self, now: Instant, bytes: u32) -> bool {
        let is_new = self.since_ping.is_none();
        self.since_ping.get_or_insert(Measurement { since: now, bytes: bytes.into() });
        is_new
    }

    /// Records that the peer has answered a frame within `time`.
    pub fn on_round_trip(&mut self, time: Duration) {
        self.round_trip = self.round_trip.min(time);
    }

    /// Resizes the window when the PING has been acknowledged.
    pub fn end_measurement(&mut self, now: Instant) {
        let Some(since_ping) = self.since_ping.take() else { return };
        let delay = now.saturating_duration_since(since_ping.since);
        self.on_round_trip(delay);
        if self.size == WINDOW_DEFAULT {
            // The buffers cannot be emptier than with the smallest window, so this also notices a longer route.
            self.round_trip = delay;
        }
        let time = WINDOW_TIME_MIN.max(self.round_trip * WINDOW_ROUND_TRIPS);
        let size = since_ping.bytes_in(time, now).max(self.since_ack.bytes_in(time, now));
        // Without a long delay, a low throughput only means that the peer had little to send.
        if size > self.size || delay > time {
            self.size = size.clamp(WINDOW_DEFAULT, RECV_WINDOW_MAX);
        }
        self.since_ack = Measurement { since: now, bytes: 0 };
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn send_window_can_go_negative_and_recover() {
        let mut window = SendWindow::new(100);
        window.take(80);
        assert!(window.adjust(-100));
        assert_eq!(window.available(), 0);
        assert!(window.adjust(90));
        assert_eq!(window.available(), 10);
        assert!(!window.adjust(i64::from(WINDOW_MAX)));
    }

    /// Uploads as fast as `window` allows for 20 seconds, over a link with unlimited buffers. Returns the part of the
    /// bandwidth that was used in the second half, and the longest time for which a frame then waited in the buffers.
    fn upload(size: u32, bytes_per_second: u32, round_trips: [Duration; 2]) -> (f64, Duration) {
        let [first_round_trip, round_trip] = round_trips;
        let (start, half) = (Instant::now(), Duration::from_secs(10));
        let mut window = RecvWindow::new(start, size);
        window.on_round_trip(first_round_trip);
        // These are the lengths of DATA frames, or 0 for an acknowledgement, with the time of the server's frame that they answer.
        let mut link = VecDeque::from([(start, size)]);
        let (mut now, mut received, mut wait_max) = (start, 0.0, Duration::ZERO);
        while now < start + 2 * half {
            let (answered_at, credit) = link.pop_front().expect("the upload never stops");
            let len = credit.min(16 << 10);
            if len < credit {
                link.push_front((answered_at, credit - len));
            }
            now = now.max(answered_at + round_trip) + Duration::from_secs(1) * len / bytes_per_second;
            if now > start + half {
                received += f64::from(len);
                wait_max = wait_max.max(now - answered_at - round_trip);
            }
            assert!(window.take(len));
            if len == 0 {
                window.end_measurement(now);
            }
            if let Some(increment) = window.refill() {
                if len > 0 && window.begin_measurement(now, len) {
                    link.push_back((now, 0));
                }
                link.push_back((now, increment));
            }
        }
        (received / half.as_secs_f64() / f64::from(bytes_per_second), wait_max)
    }

    #[test]
    fn receive_window_fills_any_link_but_not_its_buffers() {
        for size in [WINDOW_DEFAULT, 1 << 20] {
            for bytes_per_second in [500_000, 5_000_000, 50_000_000] {
                for round_trips in [[1, 1], [50, 50], [200, 200], [1, 150]] {
                    let (used, wait) = upload(size, bytes_per_second, round_trips.map(Duration::from_millis));
                    assert!(
                        used > 0.9 && wait < Duration::from_millis(600),
                        "{used} and {wait:?} for {size}, {bytes_per_second} and {round_trips:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn occasional_requests_do_not_open_the_window_far() {
        let mut now = Instant::now();
        let mut window = RecvWindow::new(now, WINDOW_DEFAULT);
        for _ in 0..10_000 {
            now += Duration::from_millis(100);
            assert!(window.take(16 << 10));
            if window.refill().is_some() && window.begin_measurement(now, 16 << 10) {
                window.end_measurement(now);
            }
        }
        assert_eq!(window.size, 128 << 10);
        assert!(!window.take(window.size + 1));
    }
}
