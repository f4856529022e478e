//! A leader whose own disk has stalled.
//!
//! It is in nobody's way: it commits through the others, and a linearizable read needs no disk. As a follower it would be worse
//! off, because it would not be told of commits that it has not acknowledged, and its clients would wait. So it leads on, until
//! what its disk owes fills half of what raft lets wait, or until the disk has no room, which does not pass by itself. Then
//! it holds the others up, and one of them takes over. They are asked in turn: who has no room either does not want to lead.
//! When all have none, the alarm says so, and it leads on.

use std::time::{Duration, Instant};

use raft::LogIndex;

use crate::replica::Replica;

/// The history may be stuck for so many times as long as others may be silent.
const STUCK_PAUSES: u32 = 3;

/// What the leader's disk owes.
#[derive(Debug, Default)]
pub struct Bottleneck {
    /// Committed then, and not durable here yet.
    owed: Option<(Instant, LogIndex)>,
    /// Who was asked to take over, and when the last of them was; or until when nobody is.
    asked: Vec<u64>,
    asked_at: Option<Instant>,
    /// Since when this member leads.
    leads_since: Option<Instant>,
    /// Since when the history is far behind and nothing of it was written. The log may have another disk.
    stuck_since: Option<Instant>,
    /// Bytes of it that were not written then.
    unwritten: usize,
}

impl Bottleneck {
    /// Since when this member leads, if it does.
    pub fn leads_since(&self) -> Option<Instant> {
        self.leads_since
    }
}

impl Replica {
    /// Hands leadership over if this member's disk has become the cluster's bottleneck.
    pub(crate) fn relieve_disk(&mut self, now: Instant) {
        let (durable, committed) = (self.raft.durable_index(), self.raft.commit_index());
        if !self.raft.is_leader() {
            self.bottleneck = Bottleneck::default();
            return;
        }
        let leads_since = *self.bottleneck.leads_since.get_or_insert(now);
        let owed = self.bottleneck.owed.filter(|(_, index)| durable < *index);
        self.bottleneck.owed = (durable < committed).then(|| owed.unwrap_or((now, committed)));
        let is_filling = 2 * self.raft.pending_bytes() >= self.config.raft.uncommitted_bytes_max;
        let stalled = self.bottleneck.owed.map(|(since, _)| since).filter(|_| is_filling);
        // The log may have room that it laid out before, and the store none.
        let lacks_room = self.reserve.wanted_since().filter(|_| !self.has_raised_no_space());
        let unwritten = self.store.history().unwritten_bytes();
        let is_stuck = 4 * unwritten >= 3 * self.config.history_unwritten_max
            && unwritten >= std::mem::replace(&mut self.bottleneck.unwritten, unwritten)
            && !self.has_raised_no_space();
        let stuck_since = self.bottleneck.stuck_since.unwrap_or(now);
        self.bottleneck.stuck_since = is_stuck.then_some(stuck_since);
        // Less, and it may be a slow disk that still moves: others have the same.
        let store_stalled = self.bottleneck.stuck_since.map(|since| since + STUCK_PAUSES * self.pause_max());
        let reasons = [stalled, lacks_room, store_stalled];
        let Some(since) = reasons.into_iter().flatten().min() else { return };
        // Should nobody take over, it is tried again after as long a time.
        let since = self.bottleneck.asked_at.unwrap_or(leads_since).max(since);
        if now < since + self.pause_max() {
            return;
        }
        let mut asked = std::mem::take(&mut self.bottleneck.asked);
        match self.hand_over_to(now, |voter| !asked.contains(&voter)) {
            Some(to) => {
                asked.push(to);
                self.bottleneck.asked_at = Some(now);
            }
            // Nobody could write if they were asked all the time.
            None if !asked.is_empty() => {
                asked.clear();
                self.bottleneck.asked_at = Some(now + self.round());
            }
            None => {}
        }
        self.bottleneck.asked = asked;
    }

    /// How long it takes to ask all others.
    pub(crate) fn round(&self) -> Duration {
        self.pause_max() * self.raft.conf_state().voters.len() as u32
    }

    /// Whether a message asks this member to lead although its disk has no room.
    pub(crate) fn declines(&self, message: &raft::Message) -> bool {
        matches!(message.payload, raft::Payload::TimeoutNow) && self.lacks_room()
    }
}
