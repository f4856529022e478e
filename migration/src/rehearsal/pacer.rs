//! Keeps a rehearsal from taking what etcd needs, and interrupts it when it must end.
//!
//! Every read of etcd's files and every operation on the store passes through [`Pacer::on_io`]. An interruption makes that
//! operation fail, which to the store is like a crash. Even a long build therefore ends within milliseconds.

use std::cell::{Cell, RefCell};
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};
use std::{fs, io};

use datadir::{GUARD, free_bytes_in};
use storage::disk::IoLimiter;

use super::directory::PreparedDir;
use super::space::{DiskState, Shortage, SpaceMonitor};
use crate::etcd::database::DatabaseFile;
use crate::handover::Paths;

/// The time between two looks for a reason to stop. The switch waits for one of them.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The reason why a rehearsal must end.
#[derive(Clone, Copy, Debug)]
pub(super) enum Interruption {
    Moved,
    /// The member has been imported without the prepared store.
    Switched,
    /// The server or `--remove` has asked for the folder.
    Requested,
    Signal,
    NoSpace(Shortage),
}

/// The limit on the share of the time that a rehearsal works, and the watch for an [`Interruption`].
pub(super) struct Pacer<'a> {
    dir: &'a PreparedDir,
    paths: &'a Paths,
    is_signalled: &'a dyn Fn() -> bool,
    limiter: IoLimiter,
    /// The function that pauses the current job.
    pause: RefCell<Box<dyn FnMut(u64)>>,
    /// The inode and the size in bytes of the database that was opened last.
    database: Cell<(Option<u64>, u64)>,
    space: RefCell<SpaceMonitor>,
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
            database: Cell::new((None, 0)),
            space: RefCell::default(),
            checked_at: Cell::new(Instant::now()),
            interruption: Cell::new(None),
        }
    }

    /// Begins a job that works, on the CPU or the disk, for `percent` of the time.
    pub(super) fn begin_job(&self, percent: u64) {
        self.limiter.set_share(percent);
        *self.pause.borrow_mut() = Box::new(self.limiter.begin_job());
    }

    /// Records the database that is being read, on which the space to leave free depends.
    pub(super) fn set_database(&self, file: &DatabaseFile) {
        self.database.set((file.inode(), file.len));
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
            let disk = self.disk_state()?;
            self.space.borrow_mut().handle_disk(Instant::now(), disk).err().map(Interruption::NoSpace)
        }
    }

    /// Checks that etcd would still have its space after the store has grown by `growth_bytes`.
    pub(super) fn check_space(&self, growth_bytes: u64) -> Result<(), Interruption> {
        self.disk_state().map_or(Ok(()), |disk| disk.check(growth_bytes)).map_err(Interruption::NoSpace)
    }

    /// Returns `None` if the free space is unknown.
    fn disk_state(&self) -> Option<DiskState> {
        let free_bytes = free_bytes_in(&self.paths.member).ok()??;
        let (inode, database_bytes) = self.database.get();
        let mut disk = DiskState { free_bytes, database_bytes, copy_bytes: 0 };
        if disk.check(0).is_err() {
            let is_replaced = self.paths.database().metadata().is_ok_and(|now| Some(now.ino()) != inode);
            disk.copy_bytes = if is_replaced { database_bytes } else { self.unfinished_copy_bytes() };
        }
        Some(disk)
    }

    /// Returns the space of the files into which etcd defragments, or receives a Raft snapshot.
    fn unfinished_copy_bytes(&self) -> u64 {
        let is_copy =
            |name: &str| name.starts_with("db.tmp") || name.starts_with("tmp") || name.ends_with(".snap.db");
        let files = fs::read_dir(self.paths.member.join(GUARD)).into_iter().flatten().flatten();
        let copies = files.filter(|file| file.file_name().to_str().is_some_and(is_copy));
        copies.filter_map(|file| Some(file.metadata().ok()?.blocks() * 512)).sum()
    }
}
