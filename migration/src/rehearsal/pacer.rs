//! Keeps a rehearsal from taking what etcd needs, and interrupts it when it must end.
//!
//! Every read of etcd's files and every operation on the store passes through [`Pacer::on_io`]. An interruption makes that
//! operation fail, which to the store is like a crash. Even a long build therefore ends within milliseconds.

use std::cell::{Cell, RefCell};
use std::io;
use std::time::{Duration, Instant};

use datadir::free_bytes_in;
use storage::disk::IoLimiter;

use super::directory::PreparedDir;
use crate::handover::Paths;

/// The time between two looks for a reason to stop. The switch waits for one of them.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The space that stays free beyond one copy of etcd's database, which etcd needs for a defragmentation or a Raft
/// snapshot. It has room for four segments of etcd's WAL.
const SPARE_BYTES: u64 = 256 << 20;

/// The reason why a rehearsal must end.
#[derive(Clone, Copy, Debug)]
pub(super) enum Interruption {
    Moved,
    /// The member has been imported without the prepared store.
    Switched,
    /// The server or `--remove` has asked for the folder.
    Requested,
    Signal,
    NoSpace {
        needed_bytes: u64,
        free_bytes: u64,
    },
}

/// The limit on the share of the time that a rehearsal works, and the watch for an [`Interruption`].
pub(super) struct Pacer<'a> {
    dir: &'a PreparedDir,
    paths: &'a Paths,
    is_signalled: &'a dyn Fn() -> bool,
    limiter: IoLimiter,
    /// The function that pauses the current job.
    pause: RefCell<Box<dyn FnMut(u64)>>,
    database_bytes: Cell<u64>,
    checked_at: Cell<Instant>,
    interruption: Cell<Option<Interruption>>,
}

impl<'a> Pacer<'a> {
    pub(super) fn new(
        dir: &'a PreparedDir,
        paths: &'a Paths,
        is_signalled: &'a dyn Fn() -> bool,
    ) -> Pacer<'a> {
        Pacer {
            dir,
            paths,
            is_signalled,
            limiter: IoLimiter::default(),
            pause: RefCell::new(Box::new(|_| {})),
            database_bytes: Cell::new(0),
            checked_at: Cell::new(Instant::now()),
            interruption: Cell::new(None),
        }
    }

    /// Begins a job that works, on the CPU or the disk, for `percent` of the time.
    pub(super) fn begin_job(&self, percent: u64) {
        self.limiter.set_share(percent);
        *self.pause.borrow_mut() = Box::new(self.limiter.begin_job());
    }

    /// Records the size of etcd's database, on which the space to leave free depends.
    pub(super) fn set_database_bytes(&self, bytes: u64) {
        self.database_bytes.set(bytes);
    }

    /// Pauses before an operation on `bytes`, if that is due. Fails from an interruption on.
    pub(super) fn on_io(&self, bytes: usize) -> io::Result<()> {
        // The limiter leaves the disk to a WAL that is being written. That is etcd's here.
        self.limiter.on_wal_write(u64::MAX);
        self.pause.borrow_mut()(bytes as u64);
        let is_due = self.checked_at.get().elapsed() >= CHECK_INTERVAL || self.interruption.get().is_some();
        if is_due { self.check().map_err(|_| io::ErrorKind::Interrupted.into()) } else { Ok(()) }
    }

    /// Fails if the rehearsal must end. A failure is final.
    pub(super) fn check(&self) -> Result<(), Interruption> {
        self.checked_at.set(Instant::now());
        self.interruption.set(self.interruption.get().or_else(|| self.find_interruption()));
        self.interruption.get().map_or(Ok(()), Err)
    }

    fn find_interruption(&self) -> Option<Interruption> {
        if self.dir.has_moved() {
            Some(Interruption::Moved)
        } else if self.paths.has_been_imported() {
            Some(Interruption::Switched)
        } else if self.dir.is_asked_to_stop() {
            Some(Interruption::Requested)
        } else if (self.is_signalled)() {
            Some(Interruption::Signal)
        } else {
            self.check_space(0).err()
        }
    }

    /// Checks that etcd would still have its space after the store has grown by `growth_bytes`.
    pub(super) fn check_space(&self, growth_bytes: u64) -> Result<(), Interruption> {
        let needed_bytes = growth_bytes + self.database_bytes.get() + SPARE_BYTES;
        match free_bytes_in(&self.paths.member) {
            Ok(Some(free_bytes)) if free_bytes < needed_bytes => {
                Err(Interruption::NoSpace { needed_bytes, free_bytes })
            }
            _ => Ok(()),
        }
    }
}
