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
const EVERY: Duration = Duration::from_millis(20);

/// The longest wakeup delay or sync time at which the host still counts as idle.
const QUIET_MAX: Duration = Duration::from_millis(25);

/// A handle to the samples of the probe thread.
#[derive(Clone, Debug, Default)]
pub struct Probe(Arc<Mutex<Notes>>);

#[derive(Debug, Default)]
struct Notes {
    all: Vec<Note>,
    /// The number of samples that earlier rows of the table have covered.
    told: usize,
}

/// The measurements of one iteration of the probe thread.
#[derive(Clone, Copy, Debug)]
pub struct Note {
    begun: Instant,
    ended: Instant,
    /// The time by which the sleep exceeded its requested duration.
    pub overslept: Duration,
    /// The time that writing and syncing the block took.
    pub synced: Duration,
}

impl Probe {
    /// Starts the probe thread, which writes to a new file at `path` until the run stops.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be created.
    pub fn start(path: &Path, shared: &Arc<Shared>) -> io::Result<Probe> {
        let file = File::create(path)?;
        let probe = Probe::default();
        let (notes, shared) = (probe.clone(), Arc::clone(shared));
        thread::spawn(move || {
            while !shared.is_over() {
                let begun = Instant::now();
                thread::sleep(EVERY);
                let overslept = begun.elapsed() - EVERY;
                let writing = Instant::now();
                // Overwrite the same block each time, so that the sync involves no file system metadata.
                if file.write_all_at(&[1; 4096], 0).and_then(|()| file.sync_data()).is_err() {
                    return;
                }
                let ended = Instant::now();
                notes.lock().all.push(Note { begun, ended, overslept, synced: ended - writing });
            }
        });
        Ok(probe)
    }

    /// Returns the longest wakeup delay and the longest sync time since the previous call.
    pub fn take_worst(&self) -> (Duration, Duration) {
        let mut notes = self.lock();
        let count = notes.all.len();
        let told = std::mem::replace(&mut notes.told, count);
        worst(notes.all[told..].iter())
    }

    /// Returns the longest wakeup delay and the longest sync time of the samples that overlap `from..=to`.
    pub fn worst_around(&self, from: Instant, to: Instant) -> (Duration, Duration) {
        worst(self.lock().all.iter().filter(|note| note.ended >= from && note.begun <= to))
    }

    fn lock(&self) -> MutexGuard<'_, Notes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether a wakeup delay and a sync time are both short enough for an idle host.
pub fn is_quiet((overslept, synced): (Duration, Duration)) -> bool {
    overslept.max(synced) <= QUIET_MAX
}

fn worst<'a>(notes: impl Iterator<Item = &'a Note> + Clone) -> (Duration, Duration) {
    let overslept = notes.clone().map(|note| note.overslept).max();
    (overslept.unwrap_or_default(), notes.map(|note| note.synced).max().unwrap_or_default())
}
