//! Measurement of the disk operations of an index checkpoint.

use std::cell::Cell;

use prometheus::Histogram;
use storage::disk::{Disk, DiskError, FileName, Op, Outcome};

/// A [`Disk`] wrapper that measures each sync operation, and counts the bytes written.
///
/// Alerts on the durations are meant to detect slow disks, so neither the size of a checkpoint nor its deliberate
/// pauses may count.
pub(super) struct SyncTimer<'a> {
    disk: Box<dyn Disk>,
    written_bytes: &'a Cell<u64>,
    syncs: Histogram,
}

impl SyncTimer<'_> {
    /// Wraps `disk`. The length of each write is added to `written_bytes`, and the duration of each sync to `syncs`.
    pub(super) fn new(disk: Box<dyn Disk>, written_bytes: &Cell<u64>, syncs: Histogram) -> SyncTimer<'_> {
        SyncTimer { disk, written_bytes, syncs }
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
        let _timer = matches!(op, Op::Sync { .. }).then(|| self.syncs.start_timer());
        self.disk.run(op)
    }
}

#[cfg(test)]
mod tests {
    use prometheus::HistogramOpts;
    use storage::disk::mem::MemDisk;

    use super::*;

    #[test]
    fn each_sync_and_nothing_else_is_timed() {
        let (written_bytes, syncs) =
            (Cell::new(0), Histogram::with_opts(HistogramOpts::new("a", "b")).unwrap());
        let mut disk = SyncTimer::new(Box::new(MemDisk::new()), &written_bytes, syncs.clone());
        disk.run(Op::Create { file: FileName::Index, len: 0 }).unwrap();
        assert_eq!(syncs.get_sample_count(), 0);
        disk.run(Op::Sync { file: FileName::Index }).unwrap();
        disk.run(Op::Sync { file: FileName::Index }).unwrap();
        assert_eq!(syncs.get_sample_count(), 2);
    }
}
