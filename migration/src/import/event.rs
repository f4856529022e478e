//! The steps of an import that its caller reports to the operator.

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use storage::wal::Identity;

/// The time between two reports of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// A step of an import that the operator should see.
#[derive(Clone, Copy, Debug)]
pub enum ImportEvent<'a> {
    /// The conversion of etcd's files begins.
    Began,
    /// The import leaves out or corrects a part of etcd's data, as the text says.
    Warning(&'a str),
    /// The prepared store cannot be used for this reason, so a full import follows.
    RejectedPreparedStore(&'a dyn std::error::Error),
    /// The prepared store has become the member's store.
    AdoptedPreparedStore {
        /// The member, and the state of its log.
        position: ImportPosition,
        /// The number of versions of keys that were left to compare.
        compared_versions: u64,
    },
    /// A full import has read and checked etcd's WAL.
    ReadWal {
        /// The member, and the state of its log.
        position: ImportPosition,
        /// The database that the WAL continues.
        database: &'a Path,
        /// The number of entries that the database lacks.
        unapplied_entries: usize,
    },
    /// A pass over etcd's database has begun, or is still running.
    Progress {
        /// The description of the pass, such as `checking etcd's database`.
        pass: &'static str,
        /// The bytes that the pass has read. The check of millions of keys reads the database several times.
        read_bytes: u64,
        /// The size of the database in bytes.
        total_bytes: u64,
    },
    /// The directory belongs to Kontiki again, after a rollback that was interrupted.
    CancelledRollback,
    /// The directory belongs to Kontiki.
    Imported,
}

/// An imported member, and how far its log has come.
#[derive(Clone, Copy, Debug)]
pub struct ImportPosition {
    /// The IDs of the cluster and of the member.
    pub identity: Identity,
    /// The index of the last entry that etcd's database has.
    pub applied_index: u64,
    /// The index of the last entry that is known to be committed.
    pub commit_index: u64,
}

pub(super) type OnEvent<'a> = &'a dyn Fn(ImportEvent<'_>);

/// Reports how much of the database each pass has read.
pub(super) struct Progress<'a> {
    on_event: OnEvent<'a>,
    /// The description of the pass, and the size of the database in bytes.
    pass: Cell<(&'static str, u64)>,
    read_bytes: Cell<u64>,
    reported_at: Cell<Instant>,
}

impl Progress<'_> {
    pub(super) fn new(on_event: OnEvent<'_>) -> Progress<'_> {
        let pass = Cell::new(("opening etcd's database", 0));
        Progress { on_event, pass, read_bytes: Cell::new(0), reported_at: Cell::new(Instant::now()) }
    }

    pub(super) fn begin(&self, pass: &'static str, total_bytes: u64) {
        self.pass.set((pass, total_bytes));
        self.read_bytes.set(0);
        self.report();
    }

    pub(super) fn on_read(&self, len: usize) {
        self.read_bytes.set(self.read_bytes.get() + len as u64);
        if self.reported_at.get().elapsed() >= PROGRESS_INTERVAL {
            self.report();
        }
    }

    fn report(&self) {
        let (pass, total_bytes) = self.pass.get();
        (self.on_event)(ImportEvent::Progress { pass, read_bytes: self.read_bytes.get(), total_bytes });
        self.reported_at.set(Instant::now());
    }
}
