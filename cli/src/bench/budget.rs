//! Estimates how much a benchmark adds to the database, and decides how much it may add.
//!
//! Every write stays in the history until a compaction, even after its key has been deleted. A database that
//! reaches its quota refuses the writes that have filled it, and etcd those of all clients.

use net::pb::etcdserverpb::StatusResponse;

use crate::cluster::quota_bytes;

/// The space that one version of a key takes besides its key and value, as in `docs/guides/sizing.md`.
const VERSION_OVERHEAD_BYTES: u64 = 100;

/// The keys and values that a benchmark writes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Footprint {
    /// The number of distinct keys.
    pub(super) keys: u64,
    pub(super) key_bytes: u64,
    pub(super) value_bytes: u64,
}

impl Footprint {
    /// Returns the growth of the database in bytes after `writes` writes and the deletion of their keys.
    pub(super) fn growth(&self, writes: u64) -> u64 {
        let deletions = writes.min(self.keys).saturating_mul(self.deletion_bytes());
        writes.saturating_mul(self.write_bytes()).saturating_add(deletions)
    }

    /// Returns the largest number of writes whose [`Footprint::growth`] is at most `bytes`.
    pub(super) fn writes_within(&self, bytes: u64) -> u64 {
        match bytes.checked_sub(self.growth(self.keys)) {
            Some(rest) => self.keys.saturating_add(rest / self.write_bytes()),
            None => bytes / self.growth(1),
        }
    }

    fn write_bytes(&self) -> u64 {
        self.deletion_bytes() + self.value_bytes
    }

    fn deletion_bytes(&self) -> u64 {
        self.key_bytes + VERSION_OVERHEAD_BYTES
    }
}

/// The size and the quota of one member's database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Space {
    pub(super) size_bytes: u64,
    pub(super) quota_bytes: u64,
}

impl Space {
    /// Returns the space of the member that has the least room, or `None` if all have disabled their quota.
    pub(super) fn tightest<'a>(statuses: impl Iterator<Item = &'a StatusResponse>) -> Option<Space> {
        let space = |status: &StatusResponse| {
            Some(Space { size_bytes: status.db_size.max(0) as u64, quota_bytes: quota_bytes(status)? })
        };
        statuses.filter_map(space).min_by_key(Space::allowance)
    }

    /// Returns the estimated growth, in bytes, that a benchmark may cause: half of what is free below 90% of the
    /// quota. Partly filled pages can make etcd's database almost twice as large as the estimate, and the last
    /// tenth is left to other clients.
    pub(super) fn allowance(&self) -> u64 {
        (self.quota_bytes / 10 * 9).saturating_sub(self.size_bytes) / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_permitted_writes_are_the_most_that_fit() {
        for keys in [1, 10, 1000, u64::MAX] {
            let footprint = Footprint { keys, key_bytes: 30, value_bytes: 256 };
            for bytes in (0..20_000).step_by(37) {
                let writes = footprint.writes_within(bytes);
                assert!(
                    footprint.growth(writes) <= bytes && bytes < footprint.growth(writes + 1),
                    "{keys} {bytes}"
                );
            }
        }
    }

    #[test]
    fn the_member_with_the_least_room_decides() {
        let allowance = |members: &[(i64, i64)]| {
            let status =
                |&(db_size, db_size_quota)| StatusResponse { db_size, db_size_quota, ..Default::default() };
            let statuses: Vec<_> = members.iter().map(status).collect();
            Space::tightest(statuses.iter()).map(|space| space.allowance())
        };
        assert_eq!(allowance(&[(100, 1000), (700, 1000), (5000, -1)]), Some(100));
        assert_eq!(allowance(&[(950, 1000)]), Some(0));
        assert_eq!(allowance(&[(2 << 30, 0)]), Some(0));
        assert_eq!(allowance(&[(5000, -1)]), None);
    }
}
