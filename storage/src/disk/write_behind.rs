//! Writes a new store on another thread, so that a restore or an import can prepare the next writes meanwhile.
//!
//! Two kinds of operation are reported as complete while they wait in a queue. A cached write promises nothing until its
//! file is synced. The creation and the sync of a history segment promise nothing until the index refers to that segment.
//! Every other operation, including each sync of the index, waits for the queue. The disk therefore sees all operations
//! in their original order.
//!
//! If a queued operation fails, all later ones fail with its error, and none of them reaches the disk. A store is thus
//! never committed after a lost write. This suits only callers that build a new store and give up at the first error.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use super::{Disk, DiskError, Durability, FileName, Op, Outcome, Output};

/// The number of queued operations at which the caller waits. A write of the history has about 1 MiB.
const QUEUED_WRITES_MAX: usize = 16;

/// Work for the thread. An error ends the thread.
type Job = Box<dyn FnOnce(&mut dyn Disk) -> Result<(), DiskError> + Send>;

/// A [`Disk`] on which [`Durability::Cached`] writes, and the creation and the sync of history segments, return before
/// they have been performed.
///
/// Dropping it waits for the queued writes, so the caller can then remove the files.
#[derive(Debug)]
pub struct WriteBehindDisk {
    /// The queue and its thread, until the thread has ended.
    worker: Option<(SyncSender<Job>, JoinHandle<Option<DiskError>>)>,
    /// The error of the write that has ended the thread.
    failure: Option<DiskError>,
}

impl WriteBehindDisk {
    /// Moves `disk` to a new thread.
    ///
    /// # Errors
    ///
    /// Returns an error if the thread cannot be spawned.
    pub fn start(mut disk: impl Disk + Send + 'static) -> Result<WriteBehindDisk, DiskError> {
        let (jobs, queue) = sync_channel::<Job>(QUEUED_WRITES_MAX);
        let thread = thread::Builder::new()
            .name("write-behind".into())
            .spawn(move || queue.into_iter().try_for_each(|job| job(&mut disk)).err())
            .map_err(|error| DiskError::new("start the thread that writes the store", &error))?;
        Ok(WriteBehindDisk { worker: Some((jobs, thread)), failure: None })
    }

    fn submit(&mut self, job: Job) -> Result<(), DiskError> {
        let Some((jobs, _)) = &self.worker else { return Err(self.wait_for_failure()) };
        jobs.send(job).map_err(|_| self.wait_for_failure())
    }

    /// Runs `work` after the queued writes, and waits for its result.
    fn call<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut dyn Disk) -> Result<T, DiskError> + Send + 'static,
    ) -> Result<T, DiskError> {
        let (sender, result) = sync_channel(1);
        self.submit(Box::new(move |disk| {
            sender.send(work(disk)).expect("the caller waits for the result");
            Ok(())
        }))?;
        result.recv().map_err(|_| self.wait_for_failure())?
    }

    fn wait_for_failure(&mut self) -> DiskError {
        self.join();
        self.failure.clone().expect("only a failed write ends the thread early")
    }

    fn join(&mut self) {
        if let Some((jobs, thread)) = self.worker.take() {
            drop(jobs);
            self.failure = thread.join().expect("the thread does not panic");
        }
    }
}

impl Disk for WriteBehindDisk {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        self.call(|disk| disk.list())
    }

    fn run(&mut self, op: Op) -> Outcome {
        if can_be_queued(&op) {
            self.submit(Box::new(|disk| disk.run(op).map(drop)))?;
            return Ok(Output::Done);
        }
        self.call(|disk| disk.run(op))
    }
}

/// Returns whether `op` may be reported as complete before it has been performed.
fn can_be_queued(op: &Op) -> bool {
    match op {
        Op::Write { durability, .. } => *durability == Durability::Cached,
        Op::Create { file, .. } | Op::Sync { file } => matches!(file, FileName::History(_)),
        Op::Read { .. } | Op::Map { .. } | Op::Rename { .. } | Op::Remove { .. } => false,
    }
}

impl Drop for WriteBehindDisk {
    fn drop(&mut self) {
        self.join();
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::mpsc::{Sender, channel};

    use super::*;

    const FILE: FileName = FileName::History(1);

    /// Reports each operation, and fails one of them.
    struct TracedDisk {
        trace: Sender<Op>,
        failing: Op,
    }

    impl Disk for TracedDisk {
        fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
            Ok(Vec::new())
        }

        fn run(&mut self, op: Op) -> Outcome {
            self.trace.send(op.clone()).unwrap();
            if op == self.failing {
                return Err(DiskError::new("write", &io::ErrorKind::StorageFull.into()));
            }
            Ok(Output::Done)
        }
    }

    fn write(offset: u64, durability: Durability) -> Op {
        Op::Write { file: FILE, offset, data: vec![1].into(), durability }
    }

    /// Returns the operations that fill one segment, all of which are queued.
    fn segment_ops() -> Vec<Op> {
        let mut ops = vec![Op::Create { file: FILE, len: 0 }];
        ops.extend((0..3 * QUEUED_WRITES_MAX as u64).map(|offset| write(offset, Durability::Cached)));
        ops.push(Op::Sync { file: FILE });
        ops
    }

    #[test]
    fn other_operations_and_the_drop_wait_for_the_queued_writes() {
        let (trace, performed) = channel();
        let failing = write(0, Durability::Synced);
        let mut disk = WriteBehindDisk::start(TracedDisk { trace, failing: failing.clone() }).unwrap();
        for last in [failing.clone(), Op::Sync { file: FileName::Index }] {
            let ops = [segment_ops(), vec![last]].concat();
            for op in &ops {
                assert_eq!(disk.run(op.clone()).is_err(), *op == failing);
            }
            assert_eq!(performed.try_iter().collect::<Vec<_>>(), ops);
        }
        for op in segment_ops() {
            disk.run(op).unwrap();
        }
        drop(disk);
        assert_eq!(performed.try_iter().collect::<Vec<_>>(), segment_ops());
    }

    #[test]
    fn nothing_follows_a_failed_operation_and_the_sync_of_the_index_reports_it() {
        for (position, failing) in segment_ops().into_iter().enumerate() {
            let (trace, performed) = channel();
            let mut disk = WriteBehindDisk::start(TracedDisk { trace, failing }).unwrap();
            for op in segment_ops() {
                let _ = disk.run(op);
            }
            assert!(disk.run(Op::Sync { file: FileName::Index }).unwrap_err().is_full());
            assert!(disk.list().unwrap_err().is_full());
            assert_eq!(performed.try_iter().count(), position + 1);
        }
    }
}
