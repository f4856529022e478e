//! Detects whether the host was busy, so that a slow request is not wrongly blamed on the server.
//!
//! A probe thread repeatedly sleeps and then syncs one block on the server's disk. A late wakeup or a slow
//! sync shows that the host delayed every process at that time.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use super::Shared;

/// The sleep between samples. It is short enough that no long delay of the host can go unnoticed.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// The longest wakeup delay or sync time at which the host still counts as idle.
const IDLE_DELAY_MAX: Duration = Duration::from_millis(25);

/// A handle to the samples of the probe thread.
#[derive(Clone, Debug, Default)]
pub(super) struct Probe(Arc<Mutex<Samples>>);

#[derive(Debug, Default)]
struct Samples {
    all: Vec<Sample>,
    /// The number of samples that earlier rows of the table have covered.
    reported: usize,
}

/// The measurements of one iteration of the probe thread.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    started: Instant,
    ended: Instant,
    /// The time by which the sleep exceeded its requested duration.
    pub wakeup_delay: Duration,
    /// The time that writing and syncing the block took.
    pub sync_time: Duration,
}

impl Probe {
    /// Starts the probe thread, which writes to a new file at `path` until the run stops.
    pub(super) fn start(path: &Path, shared: &Arc<Shared>) -> io::Result<Probe> {
        let file = File::create(path)?;
        let probe = Probe::default();
        let (samples, shared) = (probe.clone(), Arc::clone(shared));
        thread::spawn(move || {
            while !shared.is_stopped() {
                let started = Instant::now();
                thread::sleep(SAMPLE_INTERVAL);
                let wakeup_delay = started.elapsed() - SAMPLE_INTERVAL;
                let writing = Instant::now();
                // Overwrite the same block each time, so that the sync involves no file system metadata.
                if file.write_all_at(&[1; 4096], 0).and_then(|()| file.sync_data()).is_err() {
                    return;
                }
                let ended = Instant::now();
                samples.lock().all.push(Sample { started, ended, wakeup_delay, sync_time: ended - writing });
            }
        });
        Ok(probe)
    }

    /// Returns the longest wakeup delay and the longest sync time since the previous call.
    pub(super) fn take_worst(&self) -> (Duration, Duration) {
        let mut samples = self.lock();
        let count = samples.all.len();
        let reported = std::mem::replace(&mut samples.reported, count);
        worst(samples.all[reported..].iter())
    }

    /// Returns the longest wakeup delay and the longest sync time of the samples that overlap `from..=to`.
    pub(super) fn worst_around(&self, from: Instant, to: Instant) -> (Duration, Duration) {
        worst(self.lock().all.iter().filter(|sample| sample.ended >= from && sample.started <= to))
    }

    fn lock(&self) -> MutexGuard<'_, Samples> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether a wakeup delay and a sync time are both short enough for an idle host.
pub(super) fn is_idle((wakeup_delay, sync_time): (Duration, Duration)) -> bool {
    wakeup_delay.max(sync_time) <= IDLE_DELAY_MAX
}

fn worst<'a>(samples: impl Iterator<Item = &'a Sample> + Clone) -> (Duration, Duration) {
    let wakeup_delay = samples.clone().map(|sample| sample.wakeup_delay).max();
    (wakeup_delay.unwrap_or_default(), samples.map(|sample| sample.sync_time).max().unwrap_or_default())
}
