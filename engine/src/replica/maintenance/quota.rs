//! The storage quota (etcd's `--quota-backend-bytes`), and whether this member's NOSPACE alarm has been
//! proposed.

/// Decides whether writes that add data are admitted.
#[derive(Debug)]
pub struct StorageQuota {
    limit_bytes: Option<u64>,
    /// The database size when the quota last rejected a write. Disarming the alarm clears it.
    exceeded_at_bytes: Option<u64>,
    /// Whether a proposal that activates the NOSPACE alarm is pending, because of the quota or a full disk.
    alarm_proposed: bool,
}

impl StorageQuota {
    /// Creates a quota of `limit_bytes`. `None` means no limit.
    pub fn new(limit_bytes: Option<u64>) -> StorageQuota {
        StorageQuota { limit_bytes, exceeded_at_bytes: None, alarm_proposed: false }
    }

    /// Returns whether a write of `cost` bytes may be added to a database of `size` bytes.
    ///
    /// After one rejection, even writes that would fit are rejected until the database shrinks or the alarm
    /// is disarmed.
    pub fn admits(&mut self, size: u64, cost: u64) -> bool {
        let Some(limit) = self.limit_bytes else { return true };
        let fits = size + cost < limit && self.exceeded_at_bytes.is_none_or(|exceeded_at| size < exceeded_at);
        if !fits {
            self.exceeded_at_bytes = Some(size);
        }
        fits
    }

    /// Returns whether a database of `size` bytes has reached the quota.
    pub fn is_reached(&self, size: u64) -> bool {
        self.limit_bytes.is_some_and(|limit| size >= limit)
    }

    /// Admits writes that fit again, even if nothing has been freed.
    pub fn on_alarm_disarmed(&mut self) {
        self.exceeded_at_bytes = None;
    }

    pub fn is_alarm_proposed(&self) -> bool {
        self.alarm_proposed
    }

    pub fn set_alarm_proposed(&mut self, proposed: bool) {
        self.alarm_proposed = proposed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceeded_quota_rejects_small_writes_until_space_is_freed_or_the_alarm_is_disarmed() {
        let mut quota = StorageQuota::new(Some(100));
        assert!(quota.admits(80, 19));
        assert!(!quota.admits(80, 20));
        assert!(!quota.admits(80, 1));
        assert!(quota.admits(79, 1));
        quota.on_alarm_disarmed();
        assert!(quota.admits(80, 1));
    }
}
