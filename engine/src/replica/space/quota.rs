//! Compares the size of the database with the storage quota (etcd's `--quota-backend-bytes`), and with the end of the
//! quota's reserve, which lies above it.

use std::time::{Duration, Instant};

/// The reserve is this fraction of the quota.
const RESERVE_DIVISOR: u64 = 5;

/// Growth is large from this fraction of the reserve on. The fourth filler in a row takes about that much.
const LARGE_GROWTH_DIVISOR: u64 = 8;

/// Returns the size that a database may reach with a quota of `quota_bytes`, which includes the quota's reserve.
pub fn reserve_end_bytes(quota_bytes: u64) -> u64 {
    quota_bytes.saturating_add(quota_bytes / RESERVE_DIVISOR)
}

/// A database has room again below this percentage of the quota, and of its largest size during the alarm.
const ROOM_PERCENT: u64 = 90;

/// The time for which the database must have had room before the alarms are disarmed, and the time between two
/// attempts. It lets the other members reclaim their space too.
const DISARM_DELAY: Duration = Duration::from_secs(3);

/// Decides whether writes that add data fit.
#[derive(Debug)]
pub(super) struct StorageQuota {
    limit_bytes: Option<u64>,
    /// The size of the quota's reserve. It is 0 without a limit.
    reserve_bytes: u64,
    /// The database size when the quota last called for the alarm. Disarming the alarm clears it.
    exceeded_at_bytes: Option<u64>,
    /// The largest size that the database has had while the current alarms were active.
    alarm_peak_bytes: u64,
    /// Whether this member has found that full disks call for an alarm, since the alarms were last disarmed.
    have_disks_filled: bool,
    /// When to disarm the alarms. It is `None` unless the database has room again.
    disarm_at: Option<Instant>,
}

impl StorageQuota {
    /// Creates a quota of `limit_bytes`. `None` means no limit.
    pub(super) fn new(limit_bytes: Option<u64>) -> StorageQuota {
        StorageQuota {
            limit_bytes,
            reserve_bytes: limit_bytes.map_or(0, |limit| reserve_end_bytes(limit) - limit),
            exceeded_at_bytes: None,
            alarm_peak_bytes: 0,
            have_disks_filled: false,
            disarm_at: None,
        }
    }

    /// Returns the room that writes may take in a database of `size` bytes, which includes the reserve.
    #[inline]
    pub(super) fn room_bytes(&self, size: u64) -> u64 {
        if self.exceeded_at_bytes.is_some_and(|exceeded_at| size >= exceeded_at) {
            return 0;
        }
        self.unused_bytes(size)
    }

    /// Returns the bytes between a database of `size` bytes and the end of the reserve.
    #[inline]
    pub(super) fn unused_bytes(&self, size: u64) -> u64 {
        self.limit_bytes.map_or(u64::MAX, |limit| (limit + self.reserve_bytes).saturating_sub(size + 1))
    }

    /// Returns whether a write of `cost_bytes` leaves a database of `size` bytes below the quota itself.
    #[inline]
    pub(super) fn fits_below(&self, size: u64, cost_bytes: u64) -> bool {
        cost_bytes.saturating_add(self.reserve_bytes) <= self.room_bytes(size)
    }

    /// Returns the room that a write of `cost_bytes` needs if its prefix has grown by `growth_bytes` before it.
    pub(super) fn needed_room_bytes(&self, cost_bytes: u64, growth_bytes: u64) -> u64 {
        cost_bytes + (growth_bytes + cost_bytes).min(self.reserve_bytes)
    }

    /// Returns the bytes by which a database of `size` bytes may grow before the growth of prefixes is counted.
    #[inline]
    pub(super) fn headroom_bytes(&self, size: u64) -> u64 {
        self.limit_bytes.map_or(u64::MAX, |limit| limit.saturating_sub(size + self.reserve_bytes))
    }

    /// Returns whether a prefix that has grown by `growth_bytes` has had a large part in filling the database.
    pub(super) fn is_large_growth(&self, growth_bytes: u64) -> bool {
        growth_bytes >= self.reserve_bytes / LARGE_GROWTH_DIVISOR
    }

    /// Records that a database of `size` bytes calls for the alarm. There is no room even for small writes until the database
    /// shrinks or the alarm is disarmed.
    pub(super) fn on_exceeded(&mut self, size: u64) {
        self.exceeded_at_bytes = Some(size);
    }

    /// Returns whether a database of `size` bytes has reached the quota.
    pub(super) fn is_reached(&self, size: u64) -> bool {
        self.limit_bytes.is_some_and(|limit| size >= limit)
    }

    /// Admits writes that fit again, even if nothing has been freed.
    pub(super) fn on_alarm_disarmed(&mut self) {
        *self = StorageQuota::new(self.limit_bytes);
    }

    /// Returns whether to disarm the NOSPACE alarms now, with a database of `size` bytes. Call it regularly
    /// while one is active.
    ///
    /// An alarm does not record its cause. The evidence is therefore that the database has shrunk, and that disks have
    /// filled or it had reached half of the quota. A restored database can be that much smaller than the one that
    /// raised the alarm.
    pub(super) fn poll_disarm(&mut self, now: Instant, size: u64) -> bool {
        self.on_alarm_active(size);
        let peak = self.alarm_peak_bytes;
        let was_full = self.have_disks_filled || self.limit_bytes.is_some_and(|limit| peak >= limit / 2);
        let full_bytes = self.limit_bytes.map_or(peak, |limit| limit.min(peak));
        if !was_full || size >= full_bytes.saturating_mul(ROOM_PERCENT) / 100 {
            self.disarm_at = None;
            return false;
        }
        let is_due = self.disarm_at.take_if(|at| now >= *at).is_some();
        self.disarm_at.get_or_insert(now + DISARM_DELAY);
        is_due
    }

    /// Records that full disks call for an alarm, whatever the size of the database.
    pub(super) fn on_disks_full(&mut self) {
        self.have_disks_filled = true;
    }

    /// Records that the database has `size` bytes while a NOSPACE alarm is active.
    pub(super) fn on_alarm_active(&mut self, size: u64) {
        self.alarm_peak_bytes = self.alarm_peak_bytes.max(size);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::Clock;

    /// Polls once per second with each of `sizes`, and returns the seconds at which the alarms are disarmed.
    fn disarm_seconds(quota: &mut StorageQuota, sizes: &[u64]) -> Vec<u64> {
        let clock = Clock::new();
        let disarms = |second: &u64| quota.poll_disarm(clock.at(second * 1000), sizes[*second as usize]);
        (0..sizes.len() as u64).filter(disarms).collect()
    }

    #[test]
    fn alarms_are_disarmed_repeatedly_once_a_full_database_has_kept_its_room() {
        let sizes = [180, 89, 90, 89, 89, 89, 89, 89, 89, 89];
        assert_eq!(disarm_seconds(&mut StorageQuota::new(Some(100)), &sizes), [6, 9]);
    }

    #[test]
    fn alarms_stay_unless_a_database_near_its_quota_has_shrunk() {
        assert!(disarm_seconds(&mut StorageQuota::new(None), &[u64::MAX, 0, 0, 0, 0]).is_empty());
        let mut quota = StorageQuota::new(Some(100));
        for (peak, size, is_disarmed) in [(80, 71, true), (80, 72, false), (60, 60, false), (49, 1, false)] {
            let seconds = disarm_seconds(&mut quota, &[peak, size, size, size, size]);
            assert_eq!(seconds.len(), usize::from(is_disarmed), "from {peak} to {size}");
            quota.on_alarm_disarmed();
        }
    }

    #[test]
    fn exceeded_quota_rejects_small_writes_until_space_is_freed_or_the_alarm_is_disarmed() {
        let mut quota = StorageQuota::new(Some(100));
        assert_eq!([80, 119, 200].map(|size| quota.room_bytes(size)), [39, 0, 0]);
        quota.on_exceeded(80);
        assert_eq!([80, 79].map(|size| quota.room_bytes(size)), [0, 40]);
        quota.on_alarm_disarmed();
        assert_eq!(quota.room_bytes(80), 39);
    }
}
