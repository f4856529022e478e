//! How much time long leases have left, noted in the log now and then: a successor that knew nothing would give them all
//! their time again, and one that nobody renews would live on with every change of the leader (etcd's checkpoints of
//! leases).
//!
//! A note is outdated by a renewal, and who leads next must not find an outdated one: the lease would end before the time
//! that was promised. So a lease that has a note, or may have one under way, is renewed only when the log says that the
//! note is void. That costs a renewal one wait for the log per interval. All this is proposed by the one member that
//! decides when leases run out, in one batch at a time, so notes and their ends are applied in the order they were made.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::{Lessor, seconds_up};
use crate::request::LeaseCheckpoint;
use crate::types::LeaseId;

/// Time between two notes of a lease, as in etcd.
pub const NOTE_INTERVAL: Duration = Duration::from_secs(300);

/// Leases in one entry of the log, at most.
const BATCH_MAX: usize = 1000;

/// What is to be noted.
#[derive(Debug, Default)]
pub(super) struct Notes {
    /// None if notes are not made; those of earlier times end all the same.
    every: Option<Duration>,
    /// When a lease is next, in order. Those whose timer names another moment are void.
    next: VecDeque<(Instant, LeaseId)>,
    /// Leases whose note is to end, for a renewal waits.
    void: VecDeque<LeaseId>,
    /// The batch that was proposed and not answered.
    under_way: Vec<LeaseCheckpoint>,
    /// The last batch came to nothing: the next one waits for another turn, and asks for none.
    refused: bool,
}

impl Notes {
    pub(super) fn new(every: Option<Duration>) -> Notes {
        Notes { every, ..Notes::default() }
    }
}

impl Lessor {
    /// The time left of a lease, `left` seconds now, is noted in a while, unless it will have run out by then.
    pub(super) fn plan_note(&mut self, now: Instant, id: LeaseId, left: i64) {
        let Some(every) = self.notes.every else { return };
        let timer = self.leases.get_mut(&id).expect("a lease that exists");
        if timer.note_at.is_none() && left > every.as_secs() as i64 {
            timer.note_at = Some(now + every);
            self.notes.next.push_back((now + every, id));
        }
    }

    /// A renewal waits for the end of the lease's note.
    pub(super) fn void_note(&mut self, id: LeaseId) {
        self.notes.void.push_back(id);
    }

    /// This member decides no more.
    pub(super) fn forget_notes(&mut self) {
        self.notes.next.clear();
        self.notes.void.clear();
        for timer in self.leases.values_mut() {
            (timer.note_at, timer.noted) = (None, false);
        }
    }

    /// What is to be noted in one entry; empty while there is nothing, or another batch is under way.
    /// [`Lessor::on_notes_answered`] makes room for the next.
    pub fn poll_notes(&mut self, now: Instant) -> Vec<LeaseCheckpoint> {
        if !self.notes.under_way.is_empty() {
            return Vec::new();
        }
        let mut batch: Vec<_> = (0..BATCH_MAX)
            .map_while(|_| self.notes.void.pop_front())
            .map(|id| LeaseCheckpoint { id, remaining: 0 })
            .collect();
        while batch.len() < BATCH_MAX {
            let Some((at, id)) = self.notes.next.pop_front_if(|(at, _)| *at <= now) else { break };
            batch.extend(self.note(now, at, id));
        }
        self.notes.under_way.clone_from(&batch);
        batch
    }

    fn note(&mut self, now: Instant, at: Instant, id: LeaseId) -> Option<LeaseCheckpoint> {
        let timer = self.leases.get_mut(&id).filter(|timer| timer.note_at == Some(at))?;
        timer.note_at = None;
        let due = timer.due.expect("a primary knows when leases run out");
        // One that has run out is about to be revoked.
        let remaining = seconds_up(due.checked_duration_since(now).filter(|left| !left.is_zero())?);
        // Nothing to tell of a lease that has all its time, and nothing to add to a note that is about to end.
        let tells = remaining < timer.ttl && !self.waiting.contains_key(&id);
        timer.noted |= tells;
        self.plan_note(now, id, remaining);
        tells.then_some(LeaseCheckpoint { id, remaining })
    }

    /// Whether renewals wait for a batch that can be proposed.
    pub fn has_notes(&self) -> bool {
        self.notes.under_way.is_empty() && !self.notes.void.is_empty() && !self.notes.refused
    }

    /// The batch of [`Lessor::poll_notes`] was answered, or is not proposed any more.
    pub fn on_notes_answered(&mut self, noted: bool) {
        self.notes.refused = !noted;
        for LeaseCheckpoint { id, remaining } in std::mem::take(&mut self.notes.under_way) {
            if !noted && remaining == 0 && self.primary && self.waiting.contains_key(&id) {
                self.notes.void.push_back(id);
            }
        }
    }
}
