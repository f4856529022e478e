//! Decides whether a database that appears to exceed its quota really does.
//!
//! The NOSPACE alarm stops the writes of the whole cluster until an operator disarms it, so it must not follow from
//! a size that is about to fall by itself. Nor must the refusal of a filler. A member's size is too high in two cases:
//!
//! - Reclaim has not yet freed what a compaction made obsolete. After a crash that includes work which it had done
//!   before, because the replay of the WAL brings those records back.
//! - The member has not yet applied a compaction, because it is replaying its WAL or catching up with the leader.
//!
//! The size is therefore *final* only when reclaim has nothing left to do and the member has then reached a read
//! index. Until then, the writes that do not fit wait, and each continues as soon as there is room for it. They wait
//! outside the queues for proposals, so deletes and compactions pass them.

use std::time::Instant;

use super::demand::{self, Demand};
use super::progress::ReclaimProgress;
use super::quota::StorageQuota;
use super::waiters::QuotaWaiters;
use crate::error::ApiError;
use crate::replica::shared::SharedState;
use crate::replica::writes::check_is_open;
use crate::replica::{Caller, InternalCall, ReadStart};
use crate::request::AlarmKind;

/// The state of the read index that shows that this member has applied every acknowledged compaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ReadIndex {
    #[default]
    Needed,
    Requested,
    Reached,
}

/// The reasons to suspect that the quota is exceeded, and the state of their check.
#[derive(Debug, Default)]
pub(super) struct ExcessCheck {
    waiters: QuotaWaiters,
    /// Whether the writes of other members have exhausted the room of the database.
    has_grown: bool,
    read_index: ReadIndex,
    /// Whether something has changed that [`ExcessCheck::advance`] has not acted on yet.
    has_input: bool,
}

impl ExcessCheck {
    /// Returns whether a write or the alarm waits for the outcome.
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.has_grown || !self.waiters.is_empty()
    }

    /// Returns whether [`ExcessCheck::advance`] must be called without waiting for anything else.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        self.has_input
    }

    /// Returns whether the outcome depends on entries that this member has yet to apply.
    pub(super) fn awaits_entries(&self) -> bool {
        self.read_index == ReadIndex::Requested
    }

    /// Makes `call` wait until its write fits, or is known not to.
    pub(super) fn wait(&mut self, now: Instant, call: Caller, demand: Demand) {
        self.waiters.push(now, call, demand);
        self.has_input = true;
    }

    /// Resumes all writes, so that they are checked again after the growth of their prefixes has fallen.
    pub(super) fn on_growth_expired(&mut self, shared: &mut SharedState) {
        self.waiters.resume(u64::MAX, &mut shared.events);
    }

    /// Records that the writes of other members have exhausted the room of the database.
    pub(super) fn on_growth(&mut self) {
        if !self.has_grown {
            self.has_grown = true;
            self.has_input = true;
        }
    }

    /// Records the outcome of the request for a read index.
    pub(super) fn on_read(&mut self, is_reached: bool) {
        self.read_index = if is_reached && self.is_active() { ReadIndex::Reached } else { ReadIndex::Needed };
        self.has_input = self.is_active();
    }

    /// Resumes the writes that fit, and fails those that never will or have waited too long. `is_reclaimed` means
    /// that reclaim can free nothing more. Returns whether the alarm must be raised.
    #[must_use]
    pub(super) fn advance(
        &mut self,
        now: Instant,
        is_reclaimed: bool,
        quota: &StorageQuota,
        progress: &ReclaimProgress,
        shared: &mut SharedState,
    ) -> bool {
        let room_bytes = quota.room_bytes(shared.store.db_size());
        // Costs are estimates, so no write is rejected only because those before it may have taken its room.
        let has_resumed = self.waiters.resume(room_bytes, &mut shared.events);
        self.has_grown &= demand::is_exhausted(quota, &shared.store);
        if let Err(error) = check_is_open(shared) {
            self.end(error, shared);
        }

        // While an alarm is active, a write would be rejected even if reclaim made room for it.
        let is_futile = is_reclaimed || shared.store.has_alarm(AlarmKind::NoSpace);
        let is_final = self.confirm(now, self.is_active() && is_futile && !has_resumed, shared);
        let needs_alarm =
            is_final && is_reclaimed && (self.has_grown || self.waiters.needs_alarm(room_bytes));
        if is_final {
            self.end(ApiError::NoSpace, shared);
        }
        if is_futile && shared.raft.leader().is_none() && !shared.can_apply() {
            // No read index comes. The member answers from its own size, as in etcd, but raises no alarm on it.
            let is_overdue = |since: Instant| now >= since + shared.config.stuck_timeout();
            self.waiters.expire(now, is_overdue, ApiError::NoSpace, &mut shared.events);
        }
        let timeout = shared.config.request_timeout;
        let error = if is_futile { ApiError::DeadlineExceeded } else { ApiError::AwaitingReclaim };
        self.waiters.expire(now, |since| progress.is_stalled(now, since, timeout), error, &mut shared.events);
        self.has_input = has_resumed && self.is_active();
        needs_alarm
    }

    /// Returns whether a read index has been reached for a check that `is_due`, and requests one if necessary.
    fn confirm(&mut self, now: Instant, is_due: bool, shared: &mut SharedState) -> bool {
        match self.read_index {
            ReadIndex::Needed if is_due => {
                let is_ready =
                    shared.begin_read(now, Caller::Internal(InternalCall::Quota)) == ReadStart::Ready;
                self.read_index = if is_ready { ReadIndex::Needed } else { ReadIndex::Requested };
                is_ready
            }
            ReadIndex::Needed | ReadIndex::Requested => false,
            ReadIndex::Reached => {
                self.read_index = ReadIndex::Needed;
                is_due
            }
        }
    }

    fn end(&mut self, error: ApiError, shared: &mut SharedState) {
        self.waiters.fail_all(error, &mut shared.events);
        self.has_grown = false;
    }
}
