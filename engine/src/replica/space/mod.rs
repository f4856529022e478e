//! The rules for a full disk and an exceeded quota, and with them every rule of the NOSPACE alarm.
//!
//! A store at its quota refuses only the writes of the prefixes that have been filling it; see `demand`. The others go
//! on in the *quota's reserve*, and the alarm is the last resort.
//!
//! | The alarm is | when |
//! |---|---|
//! | raised | a write of this member's client finds the quota's reserve used up, or is a filler without a prefix, |
//! | raised | writes of other members have done the same to this member's database, or |
//! | raised | full disks leave the cluster without a quorum that can write; see `monitor`. |
//! | disarmed | by an operator, or, if that is configured, when the database and most disks have room again. |
//!
//! The first two hold only if the database is not about to shrink by itself; see `excess`.
//!
//! | module | responsibility |
//! |---|---|
//! | `quota` | compare the size of the database with the quota |
//! | `demand` | decide how much room a write needs, from the growth of its prefix |
//! | `excess`, `waiters` | let writes wait until it is certain that the quota is exceeded |
//! | `progress` | record when reclaim last advanced |
//! | `monitor` | track which members' disks are full |
//! | `reserve` | keep the reserve file, whose space lets a full member recover |

mod demand;
mod excess;
mod monitor;
mod progress;
mod quota;
mod reserve;
mod waiters;

use std::task::Poll;
use std::time::{Duration, Instant};

use raft::MemberId;
use storage::disk::{Op, Outcome, Token};

use super::peers::Peers;
use super::shared::SharedState;
use super::writes::Writes;
use super::{CallId, Config, Fatal, InternalCall, WritableStore};
use crate::error::ApiError;
use crate::mvcc::CacheMiss;
use crate::mvcc::reclaim::ReclaimMode;
use crate::request::{Alarm, AlarmAction, AlarmKind, Write};
use crate::types::Revision;
use excess::ExcessCheck;
use monitor::DiskSpaceMonitor;
use progress::ReclaimProgress;
use quota::StorageQuota;
use reserve::DiskReserve;

pub use demand::{Demand, Filler};
pub use quota::reserve_end_bytes;

/// `Defragment` fails if the disk is full and reclaim has not advanced for this long. A disk that has room again stops
/// counting as full sooner, and `etcdctl` gives up later.
const DEFRAGMENT_STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The part of a replica that owns the quota, the state of the disks, and the NOSPACE alarm.
#[derive(Debug)]
pub struct Space {
    quota: StorageQuota,
    excess: ExcessCheck,
    progress: ReclaimProgress,
    /// The largest size of the history since space became scarce or `Defragment` last succeeded, in bytes. It is 0 if
    /// space is not scarce.
    scarce_peak_bytes: u64,
    monitor: DiskSpaceMonitor,
    reserve: DiskReserve,
    /// Whether a proposal that activates this member's NOSPACE alarm is pending.
    is_alarm_proposed: bool,
}

impl Space {
    /// Creates the part. If the reserve file is missing although the member has a checkpoint, the disk was full
    /// before the restart.
    pub(super) fn new(config: &Config, has_reserve_file: bool, has_checkpoint: bool) -> Space {
        Space {
            quota: StorageQuota::new(config.quota_bytes),
            excess: ExcessCheck::default(),
            progress: ReclaimProgress::default(),
            scarce_peak_bytes: 0,
            monitor: DiskSpaceMonitor::new(config),
            reserve: DiskReserve::new(config.reserve_bytes, has_reserve_file, has_checkpoint),
            is_alarm_proposed: false,
        }
    }

    /// Returns whether the WAL, the history or a checkpoint is waiting for disk space, or was within the last
    /// second.
    #[inline]
    pub fn is_disk_full(&self) -> bool {
        self.monitor.is_full()
    }

    /// Returns whether the space that the reserve file occupied may be all that is free.
    pub(super) fn is_scarce(&self) -> bool {
        self.reserve.is_space_scarce()
    }

    /// Returns whether a checkpoint is due in order to free WAL segments.
    pub(super) fn needs_checkpoint(&self) -> bool {
        self.reserve.needs_checkpoint()
    }

    /// Returns whether the database has reached half of its quota, or a NOSPACE alarm is active.
    pub(super) fn is_half_full(&self, store: &WritableStore) -> bool {
        self.quota.is_reached(2 * store.db_size()) || store.has_alarm(AlarmKind::NoSpace)
    }

    /// Returns whether the database has reached seven eighths of its quota.
    pub(super) fn is_nearly_full(&self, store: &WritableStore) -> bool {
        self.quota.is_reached(store.db_size() / 7 * 8)
    }

    /// Returns whether the database has reached its quota, or a write waits for room.
    pub(super) fn is_full(&self, store: &WritableStore) -> bool {
        self.quota.is_reached(store.db_size()) || self.awaits_reclaim()
    }

    /// Returns the writes that are refused because they have been filling `store`, largest growth first.
    pub(super) fn fillers<'a>(&self, store: &'a WritableStore) -> Vec<Filler<'a>> {
        demand::fillers(&self.quota, store)
    }

    /// Runs the rules for the disks on a timer tick. Returns whether a checkpoint that has found the disk full
    /// should be retried now; `is_checkpoint_blocked` says that there is one.
    #[must_use]
    pub(super) fn tick(
        &mut self,
        now: Instant,
        is_checkpoint_blocked: bool,
        shared: &mut SharedState,
        peers: &Peers,
        writes: &mut Writes,
    ) -> bool {
        let is_blocked = shared.log.wal().needs_space()
            || shared.store.history().is_full()
            || shared.snapshot_receiver.needs_space()
            || is_checkpoint_blocked;
        if self.monitor.poll(now, is_blocked, &shared.raft, peers.liveness()) {
            self.quota.on_disks_full();
            self.raise_alarm(now, shared, writes);
        }
        let should_retry = is_blocked && self.reserve.release(now);
        if should_retry {
            shared.log.wal_mut().retry_space();
            shared.store.history_mut().retry_writes();
            shared.snapshot_receiver.retry_space();
        }
        if shared.markers.needs_space() {
            // The member can work without the marker, so its disk does not count as full.
            self.reserve.release(now);
        } else if !shared.store.has_alarm(AlarmKind::NoSpace) {
            if !self.is_disk_full() && !shared.is_stopping {
                self.reserve.restore(now);
            }
        } else if shared.config.auto_clear_no_space {
            self.disarm_if_room(now, shared, writes);
        }
        should_retry
    }

    /// Proposes this member's NOSPACE alarm, unless it is already active or proposed.
    fn raise_alarm(&mut self, now: Instant, shared: &SharedState, writes: &mut Writes) {
        if has_own_alarm(shared) || self.is_alarm_proposed || shared.is_stopping {
            return;
        }
        let member = shared.config.member;
        let alarm = Write::Alarm(Alarm { action: AlarmAction::Activate, member, kind: AlarmKind::NoSpace });
        // If the alarm is not admitted, the next write that finds no space tries again.
        self.is_alarm_proposed = writes.admit_internal(now, InternalCall::NoSpaceAlarm, &alarm, shared);
    }

    /// Proposes to disarm all NOSPACE alarms if the database and most disks have room again.
    ///
    /// This includes the alarms of other members, which may be down or removed. A member that is still above its
    /// quota raises its alarm again with the next write.
    fn disarm_if_room(&mut self, now: Instant, shared: &mut SharedState, writes: &mut Writes) {
        let has_shrunk = self.quota.poll_disarm(now, shared.store.db_size());
        if self.is_disk_full() || shared.is_stopping {
            return;
        }
        if self.reserve.is_missing() {
            // That is so after a full disk, a restore or an import, and on a member that has joined during the alarm.
            // New data must not take the place of the reserve.
            self.reserve.restore(now);
            // A member that was restarted during the alarm has no other sign of its cause.
            self.quota.on_disks_full();
        } else if self.monitor.report_room(now, &shared.raft, &mut shared.outbox) && has_shrunk {
            for (member, kind) in shared.store.alarms().filter(|(_, kind)| *kind == AlarmKind::NoSpace) {
                let alarm = Write::Alarm(Alarm { action: AlarmAction::Deactivate, member, kind });
                writes.admit_internal(now, InternalCall::Detached, &alarm, shared);
            }
        }
    }

    /// Returns whether a write, or the decision to raise the alarm, waits for reclaim to free what it can.
    #[inline]
    pub(super) fn awaits_reclaim(&self) -> bool {
        self.excess.is_active()
    }

    /// Returns whether [`Space::advance`] has an input to handle.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        self.excess.has_work()
    }

    /// Continues the writes that wait for room, and raises the alarm once it is certain that the quota is exceeded.
    /// It must follow reclaim in an iteration. `is_hashing` means that a hash which holds up reclaim is advancing.
    #[inline]
    pub(super) fn advance(
        &mut self,
        now: Instant,
        is_hashing: bool,
        shared: &mut SharedState,
        writes: &mut Writes,
    ) {
        self.scarce_peak_bytes =
            if self.is_scarce() { self.scarce_peak_bytes.max(shared.store.history().size()) } else { 0 };
        self.update_growth(shared);
        if !self.excess.is_active() && !self.is_disk_full() {
            return;
        }
        // Reclaim does not run while the replay of the WAL leaves entries unpublished.
        let awaits_entries = self.excess.awaits_entries() || !shared.applies.is_fully_published();
        self.progress.observe(now, is_hashing || awaits_entries && shared.can_apply(), &shared.store);
        let is_reclaimed = !shared.store.awaits_reclaim() && !self.awaits_reserve(&shared.store);
        if self.excess.advance(now, is_reclaimed, &self.quota, &self.progress, shared) {
            self.on_quota_exceeded(now, shared, writes);
        }
    }

    /// Counts the growth of prefixes while the database is near its quota, and subtracts what reclaim has freed.
    #[inline]
    fn update_growth(&mut self, shared: &mut SharedState) {
        let headroom_bytes = self.quota.headroom_bytes(shared.store.db_size());
        shared.store.growth_mut().set_headroom(headroom_bytes);
        let compacted = shared.store.published_state().compacted;
        // If a compaction itself ended the growth, a filler would take half of the room while reclaim is still working.
        if shared.store.growth().awaits_expiry(compacted) && !shared.store.awaits_reclaim() {
            shared.store.growth_mut().expire(compacted);
            self.excess.on_growth_expired(shared);
        }
    }

    /// Returns whether reclaim is leaving work undone only until the reserve file exists. That is the case right after
    /// a restore or an import.
    fn awaits_reserve(&self, store: &WritableStore) -> bool {
        store.reclaim_state().mode() == ReclaimMode::LowSpace
            && !self.reserve.lacks_room()
            && !self.is_disk_full()
    }

    fn on_quota_exceeded(&mut self, now: Instant, shared: &SharedState, writes: &mut Writes) {
        self.quota.on_exceeded(shared.store.db_size());
        self.raise_alarm(now, shared, writes);
    }

    /// Checks whether the quota is exceeded, after writes were published that this member has not checked against it.
    pub(super) fn on_unchecked_growth(&mut self, store: &WritableStore) {
        if demand::is_exhausted(&self.quota, store) {
            self.excess.on_growth();
        }
    }

    /// Records the outcome of the read index for [`InternalCall::Quota`].
    pub(super) fn on_read(&mut self, is_reached: bool) {
        self.excess.on_read(is_reached);
    }

    /// Records that the proposal of this member's alarm has its result, whatever that is.
    pub(super) fn on_alarm_completed(&mut self) {
        self.is_alarm_proposed = false;
    }

    /// Follows the alarms after a request of any member about them has been published.
    pub(super) fn on_alarms_published(&mut self, store: &WritableStore) {
        if store.has_alarm(AlarmKind::NoSpace) {
            // A compaction may free the space before the next tick.
            self.quota.on_alarm_active(store.db_size());
        } else {
            self.quota.on_alarm_disarmed();
        }
    }

    /// Records a peer's report that its disk has room.
    pub(super) fn on_peer_has_room(&mut self, now: Instant, peer: MemberId) {
        self.monitor.on_peer_has_room(now, peer);
    }

    pub(super) fn on_checkpoint_durable(&mut self) {
        self.reserve.on_checkpoint_durable();
    }

    /// Returns the scheduled creation or deletion of the reserve file, if there is one.
    pub(super) fn poll_disk(&mut self) -> Option<(Token, Op)> {
        self.reserve.poll_disk()
    }

    /// Handles the completion of the operation from [`Space::poll_disk`].
    pub(super) fn on_disk(&mut self, now: Instant, outcome: Outcome) -> Result<(), Fatal> {
        self.reserve.on_disk(now, outcome)
    }
}

fn has_own_alarm(shared: &SharedState) -> bool {
    shared.store.alarms().any(|alarm| alarm == (shared.config.member, AlarmKind::NoSpace))
}

/// The result of [`SpaceHandle::check_quota`] for a write that is not rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum QuotaCheck {
    /// The write may be proposed.
    Fits,
    /// The write does not fit now, and must wait with [`SpaceHandle::wait_for_room`].
    MustWait(Demand),
}

/// The driver's access to [`Space`], from [`Replica::space_mut`](super::Replica::space_mut).
pub struct SpaceHandle<'a> {
    pub(super) space: &'a mut Space,
    pub(super) writes: &'a mut Writes,
    pub(super) shared: &'a SharedState,
}

impl SpaceHandle<'_> {
    /// Checks whether a write fits within the storage quota, or may use its reserve. Deletes and compactions always fit.
    ///
    /// This check is separate from the admission of the write because it must precede the validation of the request.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first. The inner result is [`ApiError::NoSpace`] if the
    /// write would not even fit an empty database, which raises the NOSPACE alarm.
    pub fn check_quota(
        &mut self,
        now: Instant,
        write: &Write<'_>,
    ) -> Result<Result<QuotaCheck, ApiError>, CacheMiss> {
        let (quota, store) = (&self.space.quota, &self.shared.store);
        let (cost_bytes, size) = (crate::apply::quota::cost(write), store.db_size());
        if cost_bytes == 0 || quota.fits_below(size, cost_bytes) {
            return Ok(Ok(QuotaCheck::Fits));
        }
        if quota.is_reached(cost_bytes) {
            self.space.on_quota_exceeded(now, self.shared, self.writes);
            return Ok(Err(ApiError::NoSpace));
        }
        let demand = Demand::of(write, cost_bytes, quota, store)?;
        let fits = demand.room_bytes <= quota.room_bytes(size);
        Ok(Ok(if fits { QuotaCheck::Fits } else { QuotaCheck::MustWait(demand) }))
    }

    /// Makes `call` wait after [`QuotaCheck::MustWait`].
    ///
    /// The call is resumed when there is room, and must then be checked again. It fails with [`ApiError::NoSpace`] once
    /// it is certain that there will be none. That raises the NOSPACE alarm, unless the growth of the write's prefix is
    /// the reason. The call times out if the work that frees space makes no progress for the request timeout.
    pub fn wait_for_room(&mut self, now: Instant, call: CallId, demand: Demand) {
        self.space.excess.wait(now, call.into(), demand);
    }

    /// Returns the outcome of a `Defragment` call that began at `started_at`, when the newest compaction was at
    /// `compacted`. The call succeeds once reclaim has freed everything up to there, whatever the quota and the alarms.
    /// It does not wait for the purge, except that the request for that must be durable.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::DiskStillFull`] if writes keep waiting for disk space, or if the member lives on the space
    /// of its reserve file, has freed nothing, and has no room for a new reserve.
    pub fn poll_defragment(
        &mut self,
        now: Instant,
        started_at: Instant,
        compacted: Revision,
    ) -> Poll<Result<(), ApiError>> {
        let (space, store) = (&mut *self.space, &self.shared.store);
        if space.is_disk_full() {
            // Such a member may not even have applied the compaction that its operator has just made.
            let is_stalled = space.progress.is_stalled(now, started_at, DEFRAGMENT_STALL_TIMEOUT);
            return if is_stalled { Poll::Ready(Err(ApiError::DiskStillFull)) } else { Poll::Pending };
        }
        // The beginning of a purge enlarges the history for a moment, which the caller should not see.
        let is_starting_purge = self.shared.markers.is_recording_purge() || store.purge().is_about_to_begin();
        if !store.is_reclaimed(compacted) || is_starting_purge {
            return Poll::Pending;
        }
        if !space.is_scarce() {
            return if space.awaits_reserve(store) { Poll::Pending } else { Poll::Ready(Ok(())) };
        }
        // While space is scarce, reclaim shrinks the history only by emptying files.
        if store.history().size() < space.scarce_peak_bytes {
            // The next call must not take the credit for the same space.
            space.scarce_peak_bytes = store.history().size();
            return Poll::Ready(Ok(()));
        }
        if space.reserve.probe(now, started_at) {
            Poll::Pending
        } else {
            Poll::Ready(Err(ApiError::DiskStillFull))
        }
    }
}

#[cfg(test)]
mod tests;
