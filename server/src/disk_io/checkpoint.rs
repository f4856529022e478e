//! Rate limiting and timing of the disk writes of an index checkpoint.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use engine::disk::{Disk, DiskError, FileName, Op, Outcome};
use engine::replica::Urgency;

/// A checkpoint works for at least this long before it pauses.
const WORK_TIME_MIN: Duration = Duration::from_micros(250);

/// Maximum length of a pause. Work that would call for a longer one was slow because the disk itself stalled.
const PAUSE_MAX: Duration = Duration::from_millis(10);

/// Makes a checkpoint pause between its writes, so that WAL writes find the disk idle.
///
/// The value is the ratio of pause time to work time. The replica thread sets it, and the thread that writes
/// the checkpoint reads it from a clone. Relaxed ordering is enough, because no other data depends on it.
#[derive(Clone, Debug, Default)]
pub(super) struct CheckpointThrottle(Arc<AtomicU32>);

impl CheckpointThrottle {
    /// Sets the ratio for the running checkpoint and for later ones.
    pub fn set_urgency(&self, urgency: Urgency) {
        let pause_ratio = match urgency {
            Urgency::Low => 4,
            Urgency::High => 1,
            Urgency::Shutdown => 0,
        };
        self.0.store(pause_ratio, Ordering::Relaxed);
    }

    /// Returns a function to call between disk operations, which sleeps when a pause is due.
    ///
    /// Pauses depend on elapsed time and not on the number of operations, because a checkpoint can consist of
    /// a hundred large writes or a hundred thousand small ones.
    pub fn pauses(&self) -> impl FnMut() {
        let mut resumed_at = Instant::now();
        move || {
            let worked = resumed_at.elapsed();
            if worked >= WORK_TIME_MIN {
                thread::sleep((worked * self.0.load(Ordering::Relaxed)).min(PAUSE_MAX));
                resumed_at = Instant::now();
            }
        }
    }
}

/// A [`Disk`] wrapper that measures the time spent in sync operations.
pub(super) struct SyncTimer {
    disk: Box<dyn Disk>,
    /// The total duration of all syncs so far.
    pub sync_time: Duration,
}

impl SyncTimer {
    pub fn new(disk: Box<dyn Disk>) -> SyncTimer {
        SyncTimer { disk, sync_time: Duration::ZERO }
    }
}

impl Disk for SyncTimer {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        self.disk.list()
    }

    fn run(&mut self, op: Op) -> Outcome {
        let is_sync = matches!(op, Op::Sync { .. });
        let started_at = Instant::now();
        let outcome = self.disk.run(op);
        if is_sync {
            self.sync_time += started_at.elapsed();
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use engine::disk::Output;

    use super::*;

    /// A disk on which every operation takes at least [`OPERATION_TIME`].
    struct SlowDisk;

    const OPERATION_TIME: Duration = Duration::from_millis(3);

    impl Disk for SlowDisk {
        fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
            Ok(Vec::new())
        }

        fn run(&mut self, _: Op) -> Outcome {
            thread::sleep(OPERATION_TIME);
            Ok(Output::Done)
        }
    }

    #[test]
    fn only_syncs_are_timed() {
        let mut disk = SyncTimer::new(Box::new(SlowDisk));
        disk.run(Op::Create { file: FileName::Index, len: 0 }).unwrap();
        assert_eq!(disk.sync_time, Duration::ZERO);
        disk.run(Op::Sync { file: FileName::Index }).unwrap();
        disk.run(Op::Sync { file: FileName::Index }).unwrap();
        // This lower bound holds on any machine, because `sleep` never returns early.
        assert!(disk.sync_time >= 2 * OPERATION_TIME, "{:?}", disk.sync_time);
    }
}
