//! The flow control of one snapshot transfer: how much may be in flight, and what counts as lost.
//!
//! The window follows the measured rate of the link. It holds what the link delivers in one round trip, which
//! keeps a fast and distant link busy, plus a short queue, so that heartbeats are not held up on a slow one.
//!
//! Silence does not show a loss, because the link or the recipient may only be slow, and a second copy of the
//! data would then delay every later acknowledgement. After a silence the sender therefore sends a *probe*, a
//! chunk without data that travels behind the others. The recipient responds with the position that it
//! expects next. If that position has not moved, the chunk that starts there was lost.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::replica::Config;
use crate::types::Seq;

/// Maximum size of the window. It bounds the memory that a transfer takes on both members, and fills a link
/// of 3 Gbit/s with a round trip of 40 ms.
const WINDOW_BYTES_MAX: usize = 16 << 20;

/// The number of unacknowledged chunks that the window always allows, however large they are. With a single
/// one, the link would be idle while the acknowledgement travels.
const WINDOW_CHUNKS_MIN: usize = 2;

/// Maximum number of unacknowledged chunks. Only chunks of mostly obsolete records are small enough to reach
/// it.
const WINDOW_CHUNKS_MAX: usize = 128;

/// The number of chunks into which a window is divided, within the limits on their size.
const CHUNKS_PER_WINDOW: usize = 4;

/// The smallest size at which a chunk is full. The envelope of a message adds about 5 % to it.
const CHUNK_BYTES_MIN: usize = 4 << 10;

/// The largest size at which a chunk is full.
const CHUNK_BYTES_MAX: usize = 256 << 10;

/// A transfer fails after this many election timeouts without an acknowledgement, plus the time that the
/// oldest chunk takes at [`BYTES_PER_SECOND_MIN`].
const SILENT_ELECTION_TIMEOUTS_MAX: u32 = 20;

/// The lowest rate at which a single chunk is awaited. The header or one record can have megabytes, and the
/// recipient cannot acknowledge a part of either.
const BYTES_PER_SECOND_MIN: u32 = 16 << 10;

/// The longest time between two probes, in election timeouts.
const PROBE_ELECTION_TIMEOUTS_MAX: u32 = 4;

/// Maximum number of probes whose responses are awaited. Beyond it, the oldest is forgotten.
const AWAITED_PROBES_MAX: usize = 16;

/// The times from which a transfer derives its timers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TransferTimes {
    heartbeat: Duration,
    retry_interval: Duration,
    pub election_timeout: Duration,
}

impl TransferTimes {
    pub(crate) fn new(config: &Config) -> TransferTimes {
        TransferTimes {
            heartbeat: config.heartbeat,
            retry_interval: config.retry_interval(),
            election_timeout: config.election_timeout(),
        }
    }
}

/// A chunk that has not been acknowledged.
#[derive(Clone, Copy, Debug)]
struct SentChunk {
    /// The position after the chunk.
    end: Seq,
    bytes: usize,
    sent_at: Instant,
    /// The bytes that were in flight once this chunk had been sent. The link delivers all of them within the
    /// chunk's round trip, which gives its rate.
    flight_bytes: usize,
    /// Whether no more than [`WINDOW_CHUNKS_MIN`] chunks were in flight once this one had been sent.
    is_flight_minimal: bool,
}

/// The chunks in flight of one transfer, and the measurements of its link.
#[derive(Debug)]
pub(super) struct SendWindow {
    times: TransferTimes,
    /// The unacknowledged chunks, oldest first.
    in_flight: VecDeque<SentChunk>,
    in_flight_bytes: usize,
    limit_bytes: usize,
    /// The round trip of the link without the queue that this transfer causes.
    base_round_trip: Duration,
    last_round_trip: Duration,
    /// The highest rate that was measured, in bytes per second.
    peak_rate: f64,
    /// When the recipient last showed that it has everything that it has acknowledged.
    responded_at: Instant,
    /// The start of the silence after which the next probe is sent.
    silent_since: Instant,
    /// The number of probes since the last progress. Each one doubles the time until the next.
    probes: u32,
    /// Whether a probe was sent behind the chunks that are now the oldest in flight.
    is_probing: bool,
    /// For each probe without a response, oldest first: the position that the response names if nothing was
    /// lost.
    awaited_probes: VecDeque<Seq>,
}

impl SendWindow {
    pub(super) fn new(now: Instant, times: TransferTimes) -> SendWindow {
        SendWindow {
            times,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            limit_bytes: CHUNKS_PER_WINDOW * CHUNK_BYTES_MIN,
            base_round_trip: Duration::MAX,
            last_round_trip: Duration::ZERO,
            peak_rate: 1.0,
            responded_at: now,
            silent_since: now,
            probes: 0,
            is_probing: false,
            awaited_probes: VecDeque::new(),
        }
    }

    /// Checks that the chunks in flight lie between the positions `acked` and `next`.
    pub(super) fn check_invariants(&self, acked: Seq, next: Seq) {
        let chunks = &self.in_flight;
        assert!(chunks.len() <= WINDOW_CHUNKS_MAX, "{} chunks are in flight", chunks.len());
        debug_assert_eq!(self.in_flight_bytes, chunks.iter().map(|chunk| chunk.bytes).sum::<usize>());
        debug_assert!(
            chunks.iter().all(|chunk| acked < chunk.end && chunk.end <= next),
            "{chunks:?} are in flight, but not between {acked} and {next}"
        );
    }

    /// Returns whether another chunk may be sent.
    pub(super) fn is_open(&self) -> bool {
        self.in_flight.len() < WINDOW_CHUNKS_MIN
            || (self.in_flight_bytes < self.limit_bytes && self.in_flight.len() < WINDOW_CHUNKS_MAX)
    }

    /// Returns the bytes of records at which the next chunk is full.
    pub(super) fn chunk_bytes(&self) -> usize {
        (self.limit_bytes / CHUNKS_PER_WINDOW).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX)
    }

    /// Records that a chunk of `bytes` bytes was sent, which ends before the position `end`.
    pub(super) fn on_sent(&mut self, now: Instant, end: Seq, bytes: usize) {
        if self.in_flight.is_empty() {
            self.silent_since = now;
        }
        self.in_flight_bytes += bytes;
        let (flight_bytes, is_flight_minimal) =
            (self.in_flight_bytes, self.in_flight.len() < WINDOW_CHUNKS_MIN);
        self.in_flight.push_back(SentChunk { end, bytes, sent_at: now, flight_bytes, is_flight_minimal });
    }

    /// Handles the first acknowledgement of everything before `next`, and returns the bytes that it covers.
    pub(super) fn on_progress(&mut self, now: Instant, next: Seq) -> usize {
        self.on_response(now);
        self.probes = 0;
        self.is_probing = false;
        self.awaited_probes.retain(|position| *position >= next);
        let (before, mut newest) = (self.in_flight_bytes, None);
        while let Some(chunk) = self.in_flight.pop_front_if(|chunk| chunk.end <= next) {
            self.in_flight_bytes -= chunk.bytes;
            newest = Some(chunk);
        }
        if let Some(chunk) = newest {
            self.measure(now, chunk);
        }
        before - self.in_flight_bytes
    }

    /// Records that the recipient is still taking part in the transfer.
    pub(super) fn on_response(&mut self, now: Instant) {
        self.responded_at = now;
        self.silent_since = now;
    }

    /// Handles a repeated acknowledgement of `next`. Returns whether it shows that the oldest chunk was lost.
    /// The recipient has discarded the later ones, so the window is then empty and all must be sent again.
    ///
    /// Each chunk behind a lost one also causes a repeated acknowledgement. Those do not count, because they
    /// keep arriving after the lost chunk has been sent again.
    pub(super) fn on_repeated_ack(&mut self, now: Instant, next: Seq) -> bool {
        self.silent_since = now;
        if self.awaited_probes.pop_front_if(|position| *position == next).is_some() {
            // This may be the late response to a probe that was sent before the oldest chunk.
            return false;
        }
        let is_lost = std::mem::take(&mut self.is_probing);
        if is_lost {
            self.in_flight.clear();
            self.awaited_probes.clear();
            self.in_flight_bytes = 0;
            self.limit_bytes /= 2;
        }
        is_lost
    }

    /// Ends the back-off of the probes, because a failed connection explains the silence and a slow link need not.
    pub(super) fn on_unreachable(&mut self) {
        self.probes = 0;
    }

    /// Returns whether a probe must be sent now.
    pub(super) fn poll_probe(&mut self, now: Instant) -> bool {
        // A silence that is not much longer than a round trip is normal.
        let interval = self.times.retry_interval.max(2 * self.last_round_trip);
        let interval = interval.saturating_mul(2_u32.saturating_pow(self.probes));
        let interval = interval.min(PROBE_ELECTION_TIMEOUTS_MAX * self.times.election_timeout);
        let Some(newest) = self.in_flight.back().filter(|_| now >= self.silent_since + interval) else {
            return false;
        };
        if self.awaited_probes.len() == AWAITED_PROBES_MAX {
            self.awaited_probes.pop_front();
        }
        self.awaited_probes.push_back(newest.end);
        self.silent_since = now;
        self.probes = self.probes.saturating_add(1);
        self.is_probing = true;
        true
    }

    /// Returns whether the recipient has been silent for so long that the transfer must be given up.
    pub(super) fn has_timed_out(&self, now: Instant) -> bool {
        let oldest_bytes = self.in_flight.front().map_or(0, |chunk| chunk.bytes as u64);
        let delivery_time = Duration::from_secs(oldest_bytes) / BYTES_PER_SECOND_MIN;
        now >= self.responded_at + SILENT_ELECTION_TIMEOUTS_MAX * self.times.election_timeout + delivery_time
    }

    /// Adjusts the window to the round trip of `chunk`, which has just been acknowledged.
    fn measure(&mut self, now: Instant, chunk: SentChunk) {
        let round_trip = now.saturating_duration_since(chunk.sent_at).max(Duration::from_micros(1));
        let rate = chunk.flight_bytes as f64 / round_trip.as_secs_f64();
        self.last_round_trip = round_trip;
        self.peak_rate = self.peak_rate.max(rate);
        self.base_round_trip = self.base_round_trip.min(round_trip);
        if chunk.is_flight_minimal {
            // A delay that remains at the smallest window comes from other traffic or from a longer route.
            // Giving way to it would starve the transfer.
            let own_time = Duration::from_secs_f64(chunk.bytes as f64 / self.peak_rate);
            self.base_round_trip = self.base_round_trip.max(round_trip.saturating_sub(own_time));
        }
        let goal = self.base_round_trip + self.base_round_trip.max(self.times.heartbeat);
        let fitting_bytes = (rate * goal.as_secs_f64()) as usize;
        self.limit_bytes = if round_trip > goal {
            self.limit_bytes.min(fitting_bytes)
        } else {
            // The window at most doubles in a round trip, and grows only while the sender fills it.
            self.limit_bytes.max(fitting_bytes.min(2 * chunk.flight_bytes)).min(WINDOW_BYTES_MAX)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, config};

    fn window(now: Instant) -> SendWindow {
        SendWindow::new(now, TransferTimes::new(&config()))
    }

    /// Sends over a link of `rate` bytes per second for a minute. The round trip changes from the first of
    /// `round_trips_ms` to the second after ten seconds. Returns the share of the link that the last 30
    /// seconds used, and the longest queue in that time.
    fn transfer(rate: u32, round_trips_ms: [u64; 2]) -> (f64, Duration) {
        let clock = Clock::new();
        let (mut now, mut free_at, mut window) = (clock.at(0), clock.at(0), window(clock.at(0)));
        let (mut acks, mut end, mut bytes, mut queue) = (VecDeque::new(), Seq(0), 0, Duration::ZERO);
        while now < clock.at(60_000) {
            while window.is_open() {
                let round_trip = Duration::from_millis(round_trips_ms[usize::from(now > clock.at(10_000))]);
                free_at = free_at.max(now) + Duration::from_secs(window.chunk_bytes() as u64) / rate;
                end.0 += 1;
                window.on_sent(now, end, window.chunk_bytes());
                acks.push_back((free_at + round_trip, end));
            }
            let (acked_at, next) = acks.pop_front().unwrap();
            now = acked_at;
            let acked_bytes = window.on_progress(now, next);
            if now > clock.at(30_000) {
                bytes += acked_bytes;
                queue = queue.max(free_at.saturating_duration_since(now));
            }
        }
        (bytes as f64 / 30.0 / f64::from(rate), queue)
    }

    #[test]
    fn window_fills_any_link_and_keeps_its_queue_short() {
        for rate in [32 << 10, 375_000, 2_000_000, 20_000_000] {
            for round_trips_ms in [[0, 0], [40, 40], [300, 300], [1, 300]] {
                let (share, queue) = transfer(rate, round_trips_ms);
                let link = format!("{rate} B/s, {round_trips_ms:?} ms: {share:.2} used, queue of {queue:?}");
                assert!(share > 0.9 && queue < Duration::from_millis(750), "{link}");
            }
        }
    }

    #[test]
    fn only_the_response_to_a_probe_shows_a_loss() {
        let clock = Clock::new();
        let mut window = window(clock.at(0));
        (1..=3).for_each(|end| window.on_sent(clock.at(0), Seq(end), 100));
        assert!(!window.on_repeated_ack(clock.at(0), Seq(0)), "no probe was sent");
        assert!(!window.poll_probe(clock.at(499)) && window.poll_probe(clock.at(500)));
        assert_eq!(window.on_progress(clock.at(600), Seq(1)), 100);
        assert!(!window.on_repeated_ack(clock.at(600), Seq(1)), "the chunks were only slow");
        assert!(!window.poll_probe(clock.at(1_799)) && window.poll_probe(clock.at(1_800)));
        assert!(window.on_repeated_ack(clock.at(1_900), Seq(1)));
        assert!(!window.on_repeated_ack(clock.at(1_900), Seq(1)), "each loss is repaired once");
    }

    #[test]
    fn late_response_to_an_earlier_probe_shows_no_loss() {
        let clock = Clock::new();
        let mut window = window(clock.at(0));
        window.on_sent(clock.at(0), Seq(1), 100);
        assert!(window.poll_probe(clock.at(500)));
        window.on_progress(clock.at(600), Seq(1));
        window.on_sent(clock.at(600), Seq(2), 100);
        assert!(window.poll_probe(clock.at(2_000)));
        assert!(!window.on_repeated_ack(clock.at(3_000), Seq(1)), "this responds to the first probe");
        assert!(window.on_repeated_ack(clock.at(3_000), Seq(1)));
    }

    #[test]
    fn probes_back_off_and_a_large_chunk_gets_more_time() {
        let clock = Clock::new();
        let mut window = window(clock.at(0));
        window.on_sent(clock.at(0), Seq(1), 160 << 10);
        let probes: Vec<u64> = (0..12_000).filter(|ms| window.poll_probe(clock.at(*ms))).collect();
        assert_eq!(probes, [500, 1_500, 3_500, 7_500, 11_500]);
        assert!(!window.has_timed_out(clock.at(29_999)) && window.has_timed_out(clock.at(30_000)));
    }

    #[test]
    fn failed_connection_ends_the_back_off() {
        let clock = Clock::new();
        let mut window = window(clock.at(0));
        window.on_sent(clock.at(0), Seq(1), 100);
        assert_eq!((0..=7_500).filter(|ms| window.poll_probe(clock.at(*ms))).count(), 4);
        window.on_unreachable();
        assert_eq!((7_500..).find(|ms| window.poll_probe(clock.at(*ms))), Some(8_000));
    }
}
