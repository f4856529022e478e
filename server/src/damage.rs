//! Decides what happens when a running member finds that its index or history is damaged.
//!
//! Any event-loop thread can find damage. If other voters exist, that thread quarantines the data and
//! restarts the process, which starts the repair. Restarting closes the member's connections, so a damaged
//! leader steps down at once and its clients move to other members. Without other voters, the member stops.
//!
//! The replica is not reopened in place here, as it is for the snapshot that ends the repair. Damage can be
//! found in the middle of applying an entry or encoding a response, and that work cannot be resumed.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use engine::disk::{Disk, DiskError, FileName, Op};
use engine::quarantine;
use engine::replica::{Fatal, Replica};

use crate::telemetry::logging::Logger;

/// Returns what the operator should do about damage in `data_dir` that no other member can repair.
pub(crate) fn advice(data_dir: &Path) -> String {
    format!(
        "No other member can repair this damage. Run `kontiki utl verify {}` to see its extent, then restore \
         a backup with `kontiki utl snapshot restore`",
        data_dir.display()
    )
}

/// Returns a blocking handle to the data directory, for use on the calling thread.
type OpenDisk = Box<dyn Fn() -> Box<dyn Disk> + Send>;

/// The reaction to damage, shared by all event-loop threads.
pub(crate) struct DamageHandler {
    data_dir: PathBuf,
    /// Locked by the first thread that finds damage. Any other thread that finds some waits for the end.
    disk: Mutex<OpenDisk>,
    can_repair: AtomicBool,
    /// Restarts the process. It returns only on failure.
    restart: fn() -> io::Error,
}

impl DamageHandler {
    /// Creates the handler. `data_dir` is the directory that messages name.
    pub fn new(data_dir: PathBuf, disk: OpenDisk, restart: fn() -> io::Error) -> DamageHandler {
        DamageHandler { data_dir, disk: Mutex::new(disk), can_repair: AtomicBool::new(false), restart }
    }

    /// Records whether other members could repair `replica`. The replica thread calls this when the
    /// membership may have changed.
    pub fn observe(&self, replica: &Replica) {
        let can_repair = replica.has_other_voters();
        if self.can_repair.load(Ordering::Relaxed) != can_repair {
            self.can_repair.store(can_repair, Ordering::Relaxed);
        }
    }

    /// Starts the repair of `damage`, or exits. A member that `is_stopping` leaves the repair to its next
    /// start.
    pub fn handle(&self, log: &Logger, damage: &Fatal, is_stopping: bool) -> ! {
        let disk = self.disk.lock().unwrap_or_else(PoisonError::into_inner);
        let error = damage.to_string();
        if !self.can_repair.load(Ordering::Relaxed) {
            let advice = advice(&self.data_dir);
            log.fatal("exiting because the data is damaged", &[("error", &error), ("advice", &advice)]);
        }
        if let Err(cause) = begin_quarantine(&mut *disk(), &error) {
            log.fatal(
                "exiting because the data is damaged and cannot be quarantined. Check the disk, then restart \
                 the member",
                &[("error", &error), ("cause", &cause.to_string())],
            );
        }
        if is_stopping {
            log.fatal("found damaged data while stopping; the next start repairs it", &[("error", &error)]);
        }
        log.error("found damaged data; restarting to repair it from peers", &[("error", &error)]);
        log.flush();
        let cause = (self.restart)().to_string();
        log.fatal("cannot restart the process. Start the member again to repair it", &[("error", &cause)])
    }
}

/// Quarantines the data, using the space of the reserve file if the disk is full.
fn begin_quarantine(disk: &mut dyn Disk, reason: &str) -> Result<(), DiskError> {
    match quarantine::begin(disk, reason) {
        Err(error) if error.is_full() && disk.run(Op::Remove { file: FileName::Reserve }).is_ok() => {
            quarantine::begin(disk, reason)
        }
        outcome => outcome,
    }
}
