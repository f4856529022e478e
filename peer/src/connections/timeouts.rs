//! The time limits of peer connections, all of which follow from the election timeout or from a measurement.

use std::time::Duration;

/// The least election timeout from which limits are derived. A shorter one is chosen for quick elections. It
/// does not make TLS or a busy peer any faster.
const ELECTION_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Lower bound of the limit for opening a socket.
const DIAL_LIMIT_MIN: Duration = Duration::from_millis(250);

/// A connection is closed when nothing has arrived on it for this many keepalive intervals.
pub(super) const SILENT_INTERVALS_MAX: u32 = 6;

/// The time limits of one member.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    election_timeout: Duration,
}

impl Timeouts {
    /// Derives the limits from `election_timeout`, or from one second if that is longer.
    pub fn new(election_timeout: Duration) -> Timeouts {
        Timeouts { election_timeout: election_timeout.max(ELECTION_TIMEOUT_MIN) }
    }

    /// Returns the interval at which this member asks its peers to send keepalives.
    pub fn keepalive_interval(self) -> Duration {
        self.election_timeout / 2
    }

    /// Returns the time for which a connection may deliver nothing before it is closed.
    pub fn silence_max(self) -> Duration {
        self.keepalive_interval() * SILENT_INTERVALS_MAX
    }

    /// Returns the longest time that a dialer allows for TLS and the handshake. A listener allows that much
    /// for each of them, so that it is not the one to give up on a distant peer.
    pub fn handshake_max(self) -> Duration {
        10 * self.election_timeout
    }

    /// Returns the time for which dials to a connected peer must have failed before that counts as a fault of
    /// the network. It covers an attempt that began before the peer was up, and attempts at further addresses.
    pub(super) fn one_way_min(self) -> Duration {
        5 * self.election_timeout
    }

    /// Returns the time for which a peer that has just been lost is dialled without a growing back-off. It exceeds
    /// the half of an election timeout for which a follower waits for its leader to come back.
    pub(super) fn hurry_time(self) -> Duration {
        self.election_timeout * 2 / 3
    }

    /// Returns the limit for opening a socket, which takes one round trip.
    ///
    /// The packet loss that broke a connection often drops the SYN of the next one as well. The kernel
    /// retransmits a SYN only after one second, and then ever more rarely, so a new attempt is faster. The
    /// limit therefore grows only slightly: a timeout more often means packet loss than higher latency.
    pub(super) fn dial_limit(self) -> AdaptiveLimit {
        let initial = 2 * ELECTION_TIMEOUT_MIN;
        AdaptiveLimit::new(initial, DIAL_LIMIT_MIN, 2 * self.election_timeout, 125)
    }

    /// Returns the limit for TLS and the handshake, which take up to three round trips, or four through a
    /// proxy that opens its own connection first.
    pub(super) fn handshake_limit(self) -> AdaptiveLimit {
        let initial = 2 * self.election_timeout;
        AdaptiveLimit::new(initial, initial, self.handshake_max(), 200)
    }
}

/// The time limit for one step of connecting. It follows how long the step took the last time, and grows
/// after each timeout.
#[derive(Clone, Copy, Debug)]
pub(super) struct AdaptiveLimit {
    pub current: Duration,
    /// The limit without the growth since the last success.
    pub measured: Duration,
    min: Duration,
    max: Duration,
    growth_percent: u32,
}

impl AdaptiveLimit {
    fn new(initial: Duration, min: Duration, max: Duration, growth_percent: u32) -> AdaptiveLimit {
        AdaptiveLimit { current: initial, measured: initial, min, max, growth_percent }
    }

    /// Sets the limit to a multiple of `took`, so that distant members get more time.
    pub(super) fn on_success(&mut self, took: Duration) {
        self.measured = (took * 4).clamp(self.min, self.max);
        self.current = self.measured;
    }

    pub(super) fn on_timeout(&mut self) {
        self.current = (self.current * self.growth_percent / 100).min(self.max);
    }

    /// Undoes the growth, because the timeouts have turned out to have had another cause than the link.
    pub(super) fn forget_timeouts(&mut self) {
        self.current = self.measured;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: 60 ms of packet loss disconnected members for one to two seconds.
    #[test]
    fn nearby_peer_is_retried_before_the_kernel_retransmits() {
        for (took, expected) in [(1, [250, 312, 390, 488]), (300, [1200, 1500, 1875, 2000])] {
            let mut limit = Timeouts::new(Duration::from_secs(1)).dial_limit();
            limit.on_success(Duration::from_millis(took));
            for millis in expected {
                assert_eq!(limit.current.as_millis(), millis, "the last connection took {took} ms");
                limit.on_timeout();
            }
        }
    }
}
