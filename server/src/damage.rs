//! Decides what happens when a running member finds that its index or history is damaged.
//!
//! Any event-loop thread can find damage. That thread quarantines the data and restarts the process, which
//! starts the repair. Restarting closes the member's connections, so a damaged leader steps down at once and
//! its clients move to other members. The only voter rebuilds its store if that loses nothing, and otherwise
//! stops.
//!
//! The replica is not reopened in place here, as it is for the snapshot that ends the repair. Damage can be
//! found in the middle of applying an entry or encoding a response, and that work cannot be resumed.

use std::io;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use datadir::member_dir;
use engine::quarantine;
use engine::replica::{self, Fatal};
use migration::import::kept_files_advice;
use storage::deletion::{self, Evidence};
use storage::disk::{Disk, DiskError, FileName, Op};
use storage::shell;

use crate::telemetry::logging::Logger;

/// Returns what the operator should do about damage in `data_dir` that keeps the member from starting. `wal_dir` is
/// the value of `--wal-dir`.
pub(crate) fn advice(data_dir: &Path, wal_dir: Option<&Path>) -> String {
    let kept = kept_files_advice(&member_dir(data_dir)).map_or(String::new(), |advice| format!(". {advice}"));
    format!(
        "The member cannot repair this damage. If it has peers with a quorum, move its files away, and start it with \
         --initial-cluster-state=existing and all members in --initial-cluster. Otherwise keep the files, and follow \
         \"Restore the cluster\" in the disaster recovery guide: `kontiki utl verify {0}` shows what is left, and \
         `kontiki utl snapshot export --accept-data-loss {0} rescued.db` saves it. `kontiki recover` restores \
         the newest of the members and your backups{kept}",
        directory_arguments(data_dir, wal_dir)
    )
}

/// Returns what the operator should do about a member in `data_dir` that has diverged from its cluster.
pub(crate) fn divergence_advice(data_dir: &Path, wal_dir: Option<&Path>) -> String {
    replica::divergence_advice(&directory_arguments(data_dir, wal_dir))
}

/// Returns the arguments with which `kontiki utl` finds the files of a member.
fn directory_arguments(data_dir: &Path, wal_dir: Option<&Path>) -> String {
    let flag = wal_dir.map_or(String::new(), |dir| format!("--wal-dir {} ", shell::path(dir)));
    format!("{flag}{}", shell::path(data_dir))
}

/// Returns a blocking handle to the data directory, for use on the calling thread.
type OpenDisk = Box<dyn Fn() -> Box<dyn Disk> + Send>;

/// The reaction to damage, shared by all event-loop threads.
pub(crate) struct DamageHandler {
    /// Locked by the first thread that finds damage. Any other thread that finds some waits for the end.
    disk: Mutex<OpenDisk>,
    /// Restarts the process. It returns only on failure.
    restart: fn() -> io::Error,
    /// The result of [`divergence_advice`] for this member.
    divergence_advice: String,
}

impl DamageHandler {
    pub(crate) fn new(
        disk: OpenDisk,
        restart: fn() -> io::Error,
        divergence_advice: String,
    ) -> DamageHandler {
        DamageHandler { disk: Mutex::new(disk), restart, divergence_advice }
    }

    /// Exits because of a [divergence](Fatal::is_divergence), and keeps the member from starting again. After a restart,
    /// it would serve its own data until it finds out again, or until a snapshot from the leader replaces its writes.
    pub(crate) fn exit_diverged(&self, log: &Logger, diverged: &Fatal) -> ! {
        let disk = self.disk.lock().unwrap_or_else(PoisonError::into_inner);
        let create =
            |disk: &mut dyn Disk| disk.run(Op::Create { file: FileName::Diverged, len: 0 }).map(drop);
        if let Err(error) = with_reserve(&mut *disk(), create) {
            log.error(
                "cannot record the conflict; keep this member from restarting",
                &[("error", &error.to_string())],
            );
        }
        log.exit(
            "cannot apply the log of the cluster",
            &[("error", &format!("{diverged}. {}", self.divergence_advice))],
        )
    }

    /// Starts the repair of `damage`, or exits. A member that `is_stopping` leaves the repair to its next
    /// start.
    pub(crate) fn handle(&self, log: &Logger, damage: &Fatal, is_stopping: bool) -> ! {
        let disk = self.disk.lock().unwrap_or_else(PoisonError::into_inner);
        let error = damage.to_string();
        if let Err(cause) = with_reserve(&mut *disk(), |disk| quarantine::begin(disk, &error)) {
            log.exit(
                "exiting because the data is damaged and cannot be quarantined. Check the disk, then restart \
                 the member",
                &[("error", &error), ("cause", &cause.to_string())],
            );
        }
        if is_stopping {
            log.exit("found damaged data while stopping; the next start repairs it", &[("error", &error)]);
        }
        log.error("found damaged data; restarting to repair it", &[("error", &error)]);
        log.flush();
        let cause = (self.restart)().to_string();
        log.exit("cannot restart the process. Start the member again to repair it", &[("error", &cause)])
    }
}

/// Runs `write`, using the space of the reserve file if the disk is full.
fn with_reserve(
    disk: &mut dyn Disk,
    write: impl Fn(&mut dyn Disk) -> Result<(), DiskError>,
) -> Result<(), DiskError> {
    match write(disk) {
        Err(error)
            if error.is_full()
                && disk.run(deletion::remove(FileName::Reserve, Evidence::NoUserData)).is_ok() =>
        {
            write(disk)
        }
        outcome => outcome,
    }
}
