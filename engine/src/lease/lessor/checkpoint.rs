//! Lease checkpoints, which periodically record the remaining TTL of long leases in the Raft log.
//!
//! Without checkpoints, every new leader resets each lease to its full TTL, so a lease that is never renewed
//! can survive indefinitely across leader changes. etcd has the same feature.
//!
//! A renewal makes a checkpoint obsolete, and a new leader that used it would expire the lease earlier than
//! the client was promised. A lease that has a checkpoint, or may have one in flight, is therefore renewed
//! only after an entry that clears the checkpoint has been applied. This costs each lease at most one wait
//! for the log per checkpoint interval. Only the primary proposes these entries, one batch at a time, so they
//! are applied in the order in which they were created.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::{Lessor, seconds_up};
use crate::request::LeaseCheckpoint;
use crate::types::LeaseId;

/// The time between two checkpoints of a lease, as in etcd.
pub const NOTE_INTERVAL: Duration = Duration::from_secs(300);

/// Maximum number of leases in one log entry.
const BATCH_MAX: usize = 1000;

/// The checkpoints that are scheduled, waiting to be cleared, or in flight.
#[derive(Debug, Default)]
pub(super) struct Notes {
    /// The checkpoint interval, or `None` if checkpoints are disabled. Existing ones are cleared in either
    /// case.
    every: Option<Duration>,
    /// Scheduled checkpoints in time order. An entry is stale if it differs from the lease's `checkpoint_at`.
    next: VecDeque<(Instant, LeaseId)>,
    /// Leases whose checkpoint must be cleared because a renewal is waiting.
    void: VecDeque<LeaseId>,
    /// The batch that has been proposed but has not completed.
    under_way: Vec<LeaseCheckpoint>,
    /// Whether the last batch failed. If so, the retry waits for the next regular event-loop iteration, so
    /// that the loop does not spin.
    refused: bool,
}

impl Notes {
    pub(super) fn new(every: Option<Duration>) -> Notes {
        Notes { every, ..Notes::default() }
    }
}

impl Lessor {
    /// Schedules a checkpoint one interval from now, unless one is already scheduled or the lease, which has
    /// `remaining` seconds left, will have expired by then.
    pub(super) fn plan_note(&mut self, now: Instant, id: LeaseId, left: i64) {
        let Some(every) = self.notes.every else { return };
        let timer = self.leases.get_mut(&id).expect("the lease must exist");
        if timer.note_at.is_none() && left > every.as_secs() as i64 {
            timer.note_at = Some(now + every);
            self.notes.next.push_back((now + every, id));
        }
    }

    /// Queues the clearing of a lease's checkpoint.
    pub(super) fn void_note(&mut self, id: LeaseId) {
        self.notes.void.push_back(id);
    }

    /// Discards all scheduled work when the lessor stops being primary.
    pub(super) fn forget_notes(&mut self) {
        self.notes.next.clear();
        self.notes.void.clear();
        for timer in self.leases.values_mut() {
            (timer.note_at, timer.noted) = (None, false);
        }
    }

    /// Returns the next batch of checkpoints to propose as one log entry, with clears first.
    ///
    /// The batch is empty if nothing is due or another batch is in flight. The caller must report the outcome
    /// of a non-empty batch with [`Lessor::on_checkpoints_completed`].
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

    /// Creates the checkpoint that was scheduled for time `at`, if it is still needed, and schedules the
    /// next.
    fn note(&mut self, now: Instant, at: Instant, id: LeaseId) -> Option<LeaseCheckpoint> {
        let timer = self.leases.get_mut(&id).filter(|timer| timer.note_at == Some(at))?;
        timer.note_at = None;
        let due = timer.due.expect("a primary has an expiry time for every lease");
        // An expired lease is about to be revoked and needs no checkpoint.
        let remaining = seconds_up(due.checked_duration_since(now).filter(|left| !left.is_zero())?);
        // Skip a lease that still has its full TTL, or whose checkpoint is about to be cleared.
        let tells = remaining < timer.ttl && !self.waiting.contains_key(&id);
        timer.noted |= tells;
        self.plan_note(now, id, remaining);
        tells.then_some(LeaseCheckpoint { id, remaining })
    }

    /// Returns whether renewals are waiting for a batch that can be proposed immediately.
    pub fn has_notes(&self) -> bool {
        self.notes.under_way.is_empty() && !self.notes.void.is_empty() && !self.notes.refused
    }

    /// Reports that the batch from [`Lessor::poll_checkpoints`] has completed.
    ///
    /// `applied` is false if it failed or was withdrawn. Clears that renewals still wait for are then queued
    /// again.
    pub fn on_notes_answered(&mut self, noted: bool) {
        self.notes.refused = !noted;
        for LeaseCheckpoint { id, remaining } in std::mem::take(&mut self.notes.under_way) {
            if !noted && remaining == 0 && self.primary && self.waiting.contains_key(&id) {
                self.notes.void.push_back(id);
            }
        }
    }
}
