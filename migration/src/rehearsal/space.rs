//! Decides when a rehearsal must give its disk space back to etcd. It does no I/O and reads no clock.
//!
//! etcd needs room for one copy of its database, for a defragmentation or a Raft snapshot. A copy that it is making
//! already occupies a part of that room, and needs no second one.

use std::time::{Duration, Instant};

/// The space that stays free beyond the copy. It has room for four segments of etcd's WAL.
const SPARE_BYTES: u64 = 256 << 20;

/// The time for which the room for a copy may be missing. When a copy has replaced the database, the file system frees the
/// old file with some delay.
const SHORTAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of the disk of etcd's database.
#[derive(Clone, Copy, Debug)]
pub(super) struct DiskState {
    pub free_bytes: u64,
    pub database_bytes: u64,
    /// The space of etcd's unfinished copies, and of a replaced database that the rehearsal still reads.
    pub copy_bytes: u64,
}

/// A lack of free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shortage {
    pub needed_bytes: u64,
    pub free_bytes: u64,
}

impl DiskState {
    /// Checks that etcd would still have its space after the store has grown by `growth_bytes`.
    pub(super) fn check(self, growth_bytes: u64) -> Result<(), Shortage> {
        let needed_bytes = growth_bytes + self.database_bytes.saturating_sub(self.copy_bytes) + SPARE_BYTES;
        if self.free_bytes < needed_bytes {
            Err(Shortage { needed_bytes, free_bytes: self.free_bytes })
        } else {
            Ok(())
        }
    }
}

/// The state machine that watches the disk while a rehearsal runs.
#[derive(Debug, Default)]
pub(super) struct SpaceMonitor {
    short_since: Option<Instant>,
}

impl SpaceMonitor {
    /// Fails if the rehearsal must remove its files. That is at once if even the spare space is being used.
    pub(super) fn handle_disk(&mut self, now: Instant, disk: DiskState) -> Result<(), Shortage> {
        let Err(shortage) = disk.check(0) else {
            self.short_since = None;
            return Ok(());
        };
        let has_lasted = now >= *self.short_since.get_or_insert(now) + SHORTAGE_TIMEOUT;
        if has_lasted || disk.free_bytes < SPARE_BYTES { Err(shortage) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first second at which a rehearsal beside a database of 1,000 MiB ends. `disk` gives the MiB that are free
    /// and those of copies.
    fn end(disk: impl Fn(u64) -> (u64, u64)) -> Option<u64> {
        let (mut monitor, start) = (SpaceMonitor::default(), Instant::now());
        (0..200).find(|second| {
            let (free, copy) = disk(*second);
            let disk =
                DiskState { free_bytes: free << 20, database_bytes: 1000 << 20, copy_bytes: copy << 20 };
            monitor.handle_disk(start + Duration::from_secs(*second), disk).is_err()
        })
    }

    #[test]
    fn room_for_one_copy_is_enough_for_slow_and_repeated_defragmentations() {
        let disk = |second| match second % 100 {
            copying @ 0..=50 => (1256 - 20 * copying, 20 * copying),
            51..60 => (256, 0),
            _ => (1256, 0),
        };
        assert_eq!(end(disk), None);
    }

    #[test]
    fn lasting_shortage_ends_the_rehearsal_and_a_nearly_full_disk_does_so_at_once() {
        assert_eq!(end(|_| (1255, 0)), Some(10));
        assert_eq!(end(|_| (755, 500)), Some(10));
        assert_eq!(end(|_| (255, 1000)), Some(0));
    }
}
