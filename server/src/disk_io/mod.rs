//! How the state core's disk operations are carried out: log blocks by the driver of this run, all else by blocking calls
//! on background threads.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use engine::disk::dma::DmaLog;
use engine::disk::file::FileDisk;
use engine::disk::record::{Recorded, Recorder};
use engine::disk::thread::LogThread;
use engine::disk::{Disk, DiskError, FileName, Op, Outcome};
use engine::replica::Haste;
use tokio::sync::oneshot;

/// How log blocks are written.
pub enum LogFiles {
    /// On the ring.
    Ring(Rc<DmaLog>),
    /// By a thread.
    Thread(LogThread),
}

impl LogFiles {
    /// Carries out a write or a sync of a log file. A thread is handed it before this returns, the ring by the first
    /// poll.
    pub(crate) fn run(&self, op: Op) -> impl Future<Output = Outcome> + use<> {
        let running = match self {
            LogFiles::Ring(files) => Running::Ring(Rc::clone(files), op),
            LogFiles::Thread(thread) => {
                let (tell, told) = oneshot::channel();
                // Nobody waits any more only when the process ends.
                thread.submit(op, Box::new(move |outcome| drop(tell.send(outcome))));
                Running::Thread(told)
            }
        };
        async move {
            match running {
                Running::Ring(files, op) => files.run(op).await,
                Running::Thread(told) => {
                    told.await.expect("the log's thread tells how every operation ended")
                }
            }
        }
    }

    /// The file is about to be renamed or removed.
    pub(crate) fn forget(&self, file: FileName) {
        match self {
            LogFiles::Ring(files) => files.forget(file),
            LogFiles::Thread(thread) => thread.forget(file),
        }
    }
}

/// An operation of the log under way.
enum Running {
    Ring(Rc<DmaLog>, Op),
    Thread(oneshot::Receiver<Outcome>),
}

/// Blocking disks for background threads.
#[derive(Clone)]
pub struct Disks {
    root: PathBuf,
    disk: FileDisk,
    recorder: Option<Recorder>,
    stall: Duration,
}

impl Disks {
    /// Disks of the data directory `root`, whose log lies in `log`. A `recorder` notes what they do, and each
    /// read waits for `stall` first; both are for tests.
    pub fn new(
        root: PathBuf,
        log: PathBuf,
        recorder: Option<Recorder>,
        stall: Duration,
    ) -> Result<Disks, DiskError> {
        let disk = FileDisk::with_log(&root, log)?;
        Ok(Disks { root, disk, recorder, stall })
    }

    /// A disk for this thread.
    pub fn get(&self) -> Box<dyn Disk> {
        let disk = self.disk.clone();
        match &self.recorder {
            Some(recorder) => Box::new(Recorded::new(disk, recorder.clone())),
            None => Box::new(disk),
        }
    }

    /// The data directory.
    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// What a cold read waits for before it goes to the disk.
    pub(crate) fn stall(&self) -> Duration {
        self.stall
    }
}

/// The [`Haste`] of a checkpoint, as the state core tells it to the thread that writes. Relaxed: it orders nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pacer(Arc<AtomicU32>);

impl Pacer {
    pub fn set(&self, haste: Haste) {
        // The disk is left to the log so many times as long as the checkpoint has had it.
        let times = match haste {
            Haste::Leisurely => 4,
            Haste::Pressed => 1,
            Haste::Final => 0,
        };
        self.0.store(times, Ordering::Relaxed);
    }

    /// To be called between operations. By time, for a checkpoint may be a hundred long writes or a hundred thousand short ones.
    pub fn pauses(&self) -> impl FnMut() {
        /// A shorter stint is not worth a pause.
        const STINT_MIN: Duration = Duration::from_micros(250);
        /// What would need a longer one was the disk's own stall.
        const PAUSE_MAX: Duration = Duration::from_millis(10);
        let mut begun = Instant::now();
        move || {
            let stint = begun.elapsed();
            if stint >= STINT_MIN {
                thread::sleep((stint * self.0.load(Ordering::Relaxed)).min(PAUSE_MAX));
                begun = Instant::now();
            }
        }
    }
}

/// A disk that adds up how long its syncs take.
pub(crate) struct Timed {
    disk: Box<dyn Disk>,
    /// All of them.
    pub syncs: Duration,
}

impl Timed {
    /// `disk`, without a sync so far.
    pub fn new(disk: Box<dyn Disk>) -> Timed {
        Timed { disk, syncs: Duration::ZERO }
    }
}

impl Disk for Timed {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        self.disk.list()
    }

    fn run(&mut self, op: Op) -> Outcome {
        let is_sync = matches!(op, Op::Sync { .. });
        let begun = Instant::now();
        let outcome = self.disk.run(op);
        if is_sync {
            self.syncs += begun.elapsed();
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use engine::disk::Output;

    use super::*;

    /// Takes its time for everything.
    struct Slow;

    const EACH: Duration = Duration::from_millis(3);

    impl Disk for Slow {
        fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
            Ok(Vec::new())
        }

        fn run(&mut self, _: Op) -> Outcome {
            thread::sleep(EACH);
            Ok(Output::Done)
        }
    }

    #[test]
    fn only_syncs_are_timed() {
        let mut disk = Timed::new(Box::new(Slow));
        disk.run(Op::Create { file: FileName::Index, len: 0 }).unwrap();
        assert_eq!(disk.syncs, Duration::ZERO);
        disk.run(Op::Sync { file: FileName::Index }).unwrap();
        disk.run(Op::Sync { file: FileName::Index }).unwrap();
        assert!(disk.syncs >= 2 * EACH, "{:?}", disk.syncs);
    }
}
