//! The background work that keeps a member healthy.
//!
//! | module | responsibility |
//! |---|---|
//! | `checkpoint` | make the index durable, so that old WAL segments can be released |
//! | `reclaim` | free the data that compactions have made obsolete |
//! | `compaction_hash`, [`corruption_check`] | compute hashes, and compare them between members |
//! | `verification` | verify a store that was imported from etcd or repaired |
//! | `disk_space`, `disk_reserve`, `quota` | handle a full disk and an exceeded storage quota |
//! | `scrub` | read the history and the index from the disk to find damage |
//! | `trim_memory` | return unused memory to the operating system |
//! | `write_throttle` | delay writes that outrun reclaim or the checkpoints |
//!
//! Apart from writing a checkpoint's pages, all of this runs on the replica thread, in the slices that
//! [`crate::sched`] grants to the maintenance class.

pub(super) mod checkpoint;
pub(super) mod compaction_hash;
pub mod corruption_check;
pub(super) mod disk_reserve;
pub(super) mod disk_space;
pub(super) mod quota;
pub(super) mod reclaim;
pub(super) mod scrub;
pub(super) mod trim_memory;
mod verification;
mod write_throttle;

use std::time::Instant;

use super::Config;
use crate::sched::{Scheduler, Task};
use crate::wal::EntryId;
use checkpoint::Checkpointer;
use compaction_hash::CompactionHasher;
use corruption_check::CorruptionChecker;
use disk_reserve::DiskReserve;
use disk_space::DiskSpaceMonitor;
use quota::StorageQuota;
use reclaim::ReclaimTask;
use scrub::Scrubber;
use trim_memory::MemoryTrimmer;
use verification::Verification;
use write_throttle::WriteThrottle;

/// The maintenance components of one replica.
#[derive(Debug)]
pub(super) struct Maintenance {
    pub checkpointer: Checkpointer,
    pub reclaim: ReclaimTask,
    pub hasher: CompactionHasher,
    pub corruption_checker: CorruptionChecker,
    pub verification: Verification,
    pub disk_space: DiskSpaceMonitor,
    pub reserve: DiskReserve,
    pub quota: StorageQuota,
    pub trimmer: MemoryTrimmer,
    pub scrubber: Scrubber,
    pub throttle: WriteThrottle,
}

impl Maintenance {
    /// Creates the components for a member whose newest checkpoint includes the entries up to `checkpointed`.
    /// `nonce` is the random number of this process run.
    pub fn new(
        config: &Config,
        checkpointed: EntryId,
        has_reserve_file: bool,
        nonce: u64,
        now: Instant,
    ) -> Maintenance {
        Maintenance {
            checkpointer: Checkpointer::new(config, checkpointed),
            reclaim: ReclaimTask::new(config.reclaim_bytes_per_second),
            hasher: CompactionHasher::default(),
            corruption_checker: CorruptionChecker::new(config, nonce),
            verification: Verification::default(),
            disk_space: DiskSpaceMonitor::new(config),
            reserve: DiskReserve::new(config.reserve_bytes, has_reserve_file, checkpointed.index > 0),
            quota: StorageQuota::new(config.quota_bytes),
            trimmer: MemoryTrimmer::new(now, config.trim_interval),
            scrubber: Scrubber::new(config, now),
            throttle: WriteThrottle::default(),
        }
    }

    /// Lets the tasks that had a cache miss continue after a load has completed.
    pub fn on_loaded(&mut self) {
        self.hasher.on_loaded();
        self.corruption_checker.on_loaded();
        self.reclaim.on_loaded();
    }

    /// Reports to `scheduler` which of reclaim and the hashes could continue.
    pub fn report_backlog(&self, scheduler: &mut Scheduler, is_fully_published: bool) {
        scheduler.set_backlog(Task::Reclaim, is_fully_published && self.reclaim.can_continue());
        scheduler.set_backlog(Task::CompactionHash, self.hasher.has_work());
        scheduler.set_backlog(Task::CorruptionCheck, self.corruption_checker.has_work());
    }
}
