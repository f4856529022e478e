//! The keepalives of an established connection, and the detection of its silence.

use std::time::{Duration, Instant};

use engine::types::MemberId;

use super::timeouts::SILENT_INTERVALS_MAX;
use crate::{Lane, Liveness};

/// Lower bound of the keepalive interval that a peer can ask for.
const KEEPALIVE_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// A socket that receives this much in one keepalive interval carries more than keepalives.
const BUSY_BYTES_MIN: usize = 4 << 10;

/// The factor by which a socket may be silent for longer while a bulk transfer from its peer is arriving.
/// A tunnel or a router may queue the keepalives behind that transfer.
const CONGESTION_FACTOR: u32 = 4;

/// A socket whose handshake has succeeded.
#[derive(Debug)]
pub(super) struct Established {
    pub peer: MemberId,
    pub lane: Lane,
    pub is_inbound: bool,
    /// The incarnation and the keepalive interval from the peer's handshake.
    pub liveness: Liveness,
    /// The time of the next keepalive.
    pub keepalive_due: Instant,
    /// The number of bytes received since the last check, or `None` if there was no sign of life.
    received_bytes: Option<usize>,
    /// The length of the silence so far, in units of one keepalive interval over [`CONGESTION_FACTOR`].
    silence: u32,
}

impl Established {
    pub(super) fn new(
        now: Instant,
        peer: MemberId,
        lane: Lane,
        is_inbound: bool,
        liveness: Liveness,
    ) -> Established {
        Established {
            peer,
            lane,
            is_inbound,
            liveness,
            keepalive_due: now,
            received_bytes: Some(0),
            silence: 0,
        }
    }

    pub(super) fn on_received(&mut self, len: usize) {
        self.received_bytes = Some(self.received_bytes.unwrap_or(0).saturating_add(len));
    }

    /// Returns whether more than keepalives has arrived since the last check.
    pub(super) fn is_busy(&self) -> bool {
        self.received_bytes >= Some(BUSY_BYTES_MIN)
    }

    /// Returns whether anything has arrived within two keepalive intervals, which are an election timeout.
    pub(super) fn is_responding(&self) -> bool {
        self.received_bytes.is_some() || self.silence < 2 * CONGESTION_FACTOR
    }

    /// Ends one keepalive interval, and returns whether the socket has been silent for too long.
    ///
    /// Silence is counted in checks and not in elapsed time. A stall of this member then counts as one
    /// interval however long it is, and the input that has piled up is read before the next check.
    pub(super) fn check_silence(&mut self, is_congested: bool) -> bool {
        self.silence = match self.received_bytes.take() {
            Some(_) => 0,
            None => self.silence + if is_congested { 1 } else { CONGESTION_FACTOR },
        };
        self.silence >= SILENT_INTERVALS_MAX * CONGESTION_FACTOR
    }

    /// Returns whether a keepalive is due, and schedules the next one if so.
    pub(super) fn poll_keepalive(&mut self, epoch: Instant, now: Instant) -> bool {
        let is_due = self.keepalive_due <= now;
        if is_due {
            let interval = Duration::from_millis(self.liveness.keepalive_interval_ms.into());
            self.keepalive_due = next_multiple(epoch, now, interval.max(KEEPALIVE_INTERVAL_MIN));
        }
        is_due
    }
}

/// Returns the first time after `now` that is a whole number of `interval`s after `epoch`. Timers that are
/// set in this way share their wake-ups.
pub(super) fn next_multiple(epoch: Instant, now: Instant, interval: Duration) -> Instant {
    let elapsed_ns = now.saturating_duration_since(epoch).as_nanos() % interval.as_nanos();
    now + (interval - Duration::from_nanos(elapsed_ns as u64))
}
