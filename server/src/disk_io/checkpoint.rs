//! Measurement of the disk operations of an index checkpoint.

use std::cell::Cell;
use std::time::{Duration, Instant};

use storage::disk::{Disk, DiskError, FileName, Op, Outcome};

/// A [`Disk`] wrapper that measures the time spent in sync operations, and counts the bytes written.
pub(super) struct SyncTimer<'a> {
    disk: Box<dyn Disk>,
    written_bytes: &'a Cell<u64>,
    /// The total duration of all syncs so far.
    pub sync_time: Duration,
}

impl SyncTimer<'_> {
    /// Wraps `disk`. The length of each write is added to `written_bytes`.
    pub(super) fn new(disk: Box<dyn Disk>, written_bytes: &Cell<u64>) -> SyncTimer<'_> {
        SyncTimer { disk, written_bytes, sync_time: Duration::ZERO }
    }
}

impl Disk for SyncTimer<'_> {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        self.disk.list()
    }

    fn run(&mut self, op: Op) -> Outcome {
        if let Op::Write { data, .. } = &op {
            self.written_bytes.update(|bytes| bytes + data.len() as u64);
        }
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
    use std::thread;

    use storage::disk::Output;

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
        let written_bytes = Cell::new(0);
        let mut disk = SyncTimer::new(Box::new(SlowDisk), &written_bytes);
        disk.run(Op::Create { file: FileName::Index, len: 0 }).unwrap();
        assert_eq!(disk.sync_time, Duration::ZERO);
        disk.run(Op::Sync { file: FileName::Index }).unwrap();
        disk.run(Op::Sync { file: FileName::Index }).unwrap();
        // This lower bound holds on any machine, because `sleep` never returns early.
        assert!(disk.sync_time >= 2 * OPERATION_TIME, "{:?}", disk.sync_time);
    }
}
