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

use super::{Lessor, ceil_seconds};
use crate::request::LeaseCheckpoint;
use crate::types::LeaseId;

/// The time between two checkpoints of a lease, as in etcd.
pub const LEASE_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);

/// Maximum number of leases in one log entry.
const BATCH_MAX: usize = 1000;

/// The checkpoints that are scheduled, waiting to be cleared, or in flight.
#[derive(Debug, Default)]
pub(super) struct LeaseCheckpoints {
    /// The checkpoint interval, or `None` if checkpoints are disabled. Existing ones are cleared in either
    /// case.
    interval: Option<Duration>,
    /// Scheduled checkpoints in time order. An entry is stale if it differs from the lease's `checkpoint_at`.
    scheduled: VecDeque<(Instant, LeaseId)>,
    /// Leases whose checkpoint must be cleared because a renewal is waiting.
    to_clear: VecDeque<LeaseId>,
    /// The batch that has been proposed but has not completed.
    in_flight: Vec<LeaseCheckpoint>,
    /// Whether the last batch failed and no renewal has asked for a clear since. If so, the retry waits for the
    /// next regular event-loop iteration, so that the loop does not spin.
    is_retry_delayed: bool,
}

impl LeaseCheckpoints {
    pub(super) fn new(interval: Option<Duration>) -> LeaseCheckpoints {
        LeaseCheckpoints { interval, ..LeaseCheckpoints::default() }
    }
}

impl Lessor {
    /// Schedules a checkpoint one interval from now, unless one is already scheduled or the lease, which has
    /// `remaining` seconds left, will have expired by then.
    pub(super) fn schedule_checkpoint(&mut self, now: Instant, id: LeaseId, remaining: i64) {
        let Some(interval) = self.checkpoints.interval else { return };
        let timer = self.leases.get_mut(&id).expect("the lease must exist");
        if timer.checkpoint_at.is_none() && remaining > interval.as_secs() as i64 {
            timer.checkpoint_at = Some(now + interval);
            self.checkpoints.scheduled.push_back((now + interval, id));
        }
    }

    /// Queues the clearing of a lease's checkpoint.
    pub(super) fn queue_checkpoint_clear(&mut self, id: LeaseId) {
        self.checkpoints.to_clear.push_back(id);
        self.checkpoints.is_retry_delayed = false;
    }

    /// Discards all scheduled work when the lessor stops being primary.
    pub(super) fn reset_checkpoints(&mut self) {
        self.checkpoints.scheduled.clear();
        self.checkpoints.to_clear.clear();
    }

    /// Returns the next batch of checkpoints to propose as one log entry, with clears first.
    ///
    /// The batch is empty if nothing is due or another batch is in flight. The caller must report the outcome
    /// of a non-empty batch with [`Lessor::on_checkpoints_completed`].
    pub fn poll_checkpoints(&mut self, now: Instant) -> Vec<LeaseCheckpoint> {
        let LeaseCheckpoints { in_flight, to_clear, scheduled, .. } = &self.checkpoints;
        if !in_flight.is_empty() || (to_clear.is_empty() && scheduled.is_empty()) {
            return Vec::new();
        }
        let now = self.clock.advance(now);
        let mut batch: Vec<_> = (0..BATCH_MAX)
            .map_while(|_| self.checkpoints.to_clear.pop_front())
            .map(|id| LeaseCheckpoint { id, remaining: 0 })
            .collect();
        // Leases that need no checkpoint count as well, because all leases can be due at the same time.
        for _ in batch.len()..BATCH_MAX {
            let Some((at, id)) = self.checkpoints.scheduled.pop_front_if(|(at, _)| *at <= now) else { break };
            batch.extend(self.make_checkpoint(now, at, id));
        }
        self.checkpoints.in_flight.clone_from(&batch);
        batch
    }

    /// Creates the checkpoint that was scheduled for time `at`, if it is still needed, and schedules the
    /// next.
    fn make_checkpoint(&mut self, now: Instant, at: Instant, id: LeaseId) -> Option<LeaseCheckpoint> {
        let timer = self.leases.get_mut(&id).filter(|timer| timer.checkpoint_at == Some(at))?;
        timer.checkpoint_at = None;
        let expires_at = timer.expires_at.expect("a primary has an expiry time for every lease");
        // An expired lease is about to be revoked and needs no checkpoint.
        let remaining = ceil_seconds(expires_at.checked_duration_since(now).filter(|left| !left.is_zero())?);
        // Skip a lease that still has its full TTL, or whose checkpoint is about to be cleared.
        let is_needed = remaining < timer.ttl && !self.waiting.contains_key(&id);
        timer.checkpoint_proposed |= is_needed;
        self.schedule_checkpoint(now, id, remaining);
        is_needed.then_some(LeaseCheckpoint { id, remaining })
    }

    /// Returns whether renewals are waiting for a batch that can be proposed immediately.
    pub fn has_pending_clears(&self) -> bool {
        self.checkpoints.in_flight.is_empty()
            && !self.checkpoints.to_clear.is_empty()
            && !self.checkpoints.is_retry_delayed
    }

    /// Reports that the batch from [`Lessor::poll_checkpoints`] has completed.
    ///
    /// `applied` is false if it failed or was withdrawn. Clears that renewals still wait for are then queued
    /// again.
    pub fn on_checkpoints_completed(&mut self, applied: bool) {
        self.checkpoints.is_retry_delayed = !applied;
        for LeaseCheckpoint { id, remaining } in std::mem::take(&mut self.checkpoints.in_flight) {
            if !applied && remaining == 0 && self.is_primary() && self.waiting.contains_key(&id) {
                self.checkpoints.to_clear.push_back(id);
            }
        }
    }
}
