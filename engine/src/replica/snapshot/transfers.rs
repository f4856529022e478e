//! The record of Raft snapshot transfers that have ended, from which the driver derives metrics.

use std::collections::VecDeque;
use std::time::Instant;

use crate::replica::message::SpaceShortage;
use crate::types::MemberId;

/// Maximum number of ended transfers that wait for the driver. Further ones are dropped.
const ENDED_MAX: usize = 64;

/// The direction of a snapshot transfer, as seen from this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// This member is the leader and sends the snapshot.
    Send,
    /// This member receives the snapshot.
    Receive,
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
    /// Whether the recipient has stored and accepted the whole snapshot.
    pub is_success: bool,
    /// The lack of space on the recipient's disk, if the transfer failed for that reason.
    pub shortage: Option<SpaceShortage>,
}

/// The ended transfers that the driver has not taken yet, oldest first.
#[derive(Debug, Default)]
pub struct EndedTransfers(VecDeque<EndedTransfer>);

impl EndedTransfers {
    pub fn push(&mut self, transfer: EndedTransfer) {
        if self.0.len() < ENDED_MAX {
            self.0.push_back(transfer);
        }
    }

    pub fn pop(&mut self) -> Option<EndedTransfer> {
        self.0.pop_front()
    }
}
