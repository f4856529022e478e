//! The progress and the outcome of Raft snapshot transfers, from which the driver derives logs and metrics.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::window::TransferTimes;
use crate::replica::message::SpaceShortage;
use crate::types::MemberId;

/// Maximum number of ended transfers that wait for the driver. Further ones are dropped.
const ENDED_MAX: usize = 64;

/// A transfer counts as stalled after this many election timeouts without progress.
const STALL_ELECTION_TIMEOUTS: u32 = 5;

/// The direction of a snapshot transfer, as seen from this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// This member is the leader and sends the snapshot.
    Send,
    /// This member receives the snapshot.
    Receive,
}

/// The state of a snapshot transfer in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferProgress {
    /// Whether this member is the sender or the recipient.
    pub direction: Direction,
    /// The ID of the other member.
    pub peer: MemberId,
    /// The time at which the transfer began on this member.
    pub started_at: Instant,
    /// The bytes that the recipient has accepted so far.
    pub bytes: u64,
    /// The estimated size of the snapshot, which is at least `bytes`. The recipient's estimate is the higher
    /// one, because it includes the index, which is not sent.
    pub size_bytes: u64,
    /// Whether not even a part of a chunk has arrived for several election timeouts.
    pub is_stalled: bool,
}

/// A snapshot transfer that has completed or failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndedTransfer {
    /// Whether this member was the sender or the recipient.
    pub direction: Direction,
    /// The ID of the other member.
    pub peer: MemberId,
    /// The time at which the transfer began on this member.
    pub started_at: Instant,
    /// The bytes that the recipient has accepted.
    pub bytes: u64,
    /// Whether the recipient has stored and accepted the whole snapshot.
    pub is_success: bool,
    /// The lack of space on the recipient's disk, if the transfer failed for that reason.
    pub shortage: Option<SpaceShortage>,
}

/// Counts the bytes of one transfer, on either of its two members.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TransferMeter {
    direction: Direction,
    peer: MemberId,
    started_at: Instant,
    progressed_at: Instant,
    stall_time: Duration,
    bytes: u64,
    size_bytes: u64,
}

impl TransferMeter {
    pub(crate) fn new(
        now: Instant,
        (direction, peer): (Direction, MemberId),
        size_bytes: u64,
        times: TransferTimes,
    ) -> TransferMeter {
        let stall_time = STALL_ELECTION_TIMEOUTS * times.election_timeout;
        TransferMeter {
            direction,
            peer,
            started_at: now,
            progressed_at: now,
            stall_time,
            bytes: 0,
            size_bytes,
        }
    }

    /// Records that the recipient has accepted `bytes` more bytes.
    pub(crate) fn on_progress(&mut self, now: Instant, bytes: usize) {
        self.progressed_at = now;
        self.bytes += bytes as u64;
    }

    /// Records that a part of a large message between this member and `peer` has arrived, which may be a chunk.
    pub(crate) fn on_partial_message(&mut self, now: Instant, peer: MemberId) {
        if peer == self.peer {
            self.progressed_at = now;
        }
    }

    pub(crate) fn progress(&self, now: Instant) -> TransferProgress {
        let TransferMeter { direction, peer, started_at, bytes, .. } = *self;
        let (size_bytes, is_stalled) =
            (self.size_bytes.max(bytes), now >= self.progressed_at + self.stall_time);
        TransferProgress { direction, peer, started_at, bytes, size_bytes, is_stalled }
    }

    pub(crate) fn end(self, outcome: Result<(), Option<SpaceShortage>>) -> EndedTransfer {
        let TransferMeter { direction, peer, started_at, bytes, .. } = self;
        let (is_success, shortage) = (outcome.is_ok(), outcome.err().flatten());
        EndedTransfer { direction, peer, started_at, bytes, is_success, shortage }
    }
}

/// The ended transfers that the driver has not taken yet, oldest first.
#[derive(Debug, Default)]
pub(crate) struct EndedTransfers(VecDeque<EndedTransfer>);

impl EndedTransfers {
    pub(crate) fn push(&mut self, transfer: EndedTransfer) {
        if self.0.len() < ENDED_MAX {
            self.0.push_back(transfer);
        }
    }

    pub(crate) fn pop(&mut self) -> Option<EndedTransfer> {
        self.0.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, config};

    #[test]
    fn transfer_has_not_stalled_while_parts_of_a_chunk_arrive() {
        let (clock, peer, times) = (Clock::new(), MemberId(2), TransferTimes::new(&config()));
        let mut meter = TransferMeter::new(clock.at(0), (Direction::Receive, peer), 100, times);
        meter.on_partial_message(clock.at(4000), peer);
        meter.on_partial_message(clock.at(8000), MemberId(3));
        assert_eq!([8999, 9000].map(|millis| meter.progress(clock.at(millis)).is_stalled), [false, true]);
    }
}
