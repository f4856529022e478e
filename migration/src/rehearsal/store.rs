//! Builds a prepared store, applies etcd's entries to it, and compares it with etcd's database.
//!
//! The rehearsal and the switch share these steps. They read the WAL differently, and each handles a failure in its own
//! way.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io;
use std::time::Instant;

use datadir::WAL;
use engine::membership::ClusterMembers;
use engine::replica::PassiveFollower;
use engine::types::{Member, Revision};
use recovery::snapshot_file::compare::{CompareError, compare};
use recovery::snapshot_file::read::Database;
use recovery::snapshot_file::restore::{self, RestorePlan};
use storage::disk::file::FileDisk;
use storage::disk::{Disk, DiskError, FileName, Op, Outcome};
use storage::pager::mapping;
use storage::wal::Entry;

use super::directory::PreparedDir;
use super::error::{CatchUpError, Unfit};
use super::record::{Record, StoreSize};
use crate::error::ImportError;
use crate::etcd::ambiguity;
use crate::etcd::database::{DatabaseFile, StoredState};
use crate::etcd::entry::{ApplyLimits, Effect};
use crate::etcd::member::EtcdMember;
use crate::etcd::segments::OnIo;
use crate::etcd::wal::{EtcdEntry, EtcdLog};
use crate::quota::QuotaUsage;

/// The percentage of the quota from which on the obsolete eighth that reclaim usually leaves is too much.
const THOROUGH_RECLAIM_PERCENT: u64 = 85;

/// The files of the store, on which each operation passes through an [`OnIo`].
struct PacedDisk<'a> {
    files: FileDisk,
    on_io: OnIo<'a>,
}

impl<'a> PacedDisk<'a> {
    fn new(dir: &PreparedDir, on_io: OnIo<'a>) -> PacedDisk<'a> {
        PacedDisk { files: FileDisk::existing(dir.path(), dir.path().join(WAL)), on_io }
    }
}

impl Disk for PacedDisk<'_> {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        self.files.list()
    }

    fn run(&mut self, op: Op) -> Outcome {
        let bytes = if let Op::Write { data, .. } = &op { data.len() } else { 0 };
        (self.on_io)(bytes).map_err(|error| DiskError::new(op.to_string(), &error))?;
        self.files.run(op)
    }
}

/// Writes the store of `source` into the empty folder `dir`, and returns its revision and its size in bytes. `on_read` is
/// called for the reads of the database, and `on_write` for the operations on the store.
pub(super) fn build(
    dir: &PreparedDir,
    source: &EtcdMember,
    on_read: OnIo<'_>,
    on_write: OnIo<'_>,
) -> Result<(Revision, u64), ImportError> {
    let file = &source.database;
    let read_at =
        |buffer: &mut [u8], offset: u64| on_read(buffer.len()).and_then(|()| file.read_at(buffer, offset));
    let database = Database::open(&read_at, file.len, true).map_err(|error| file.error(error))?;
    let plan = RestorePlan::new(&database, 0).map_err(|error| file.error(error))?;
    let rows = source.membership_rows(&plan)?;
    let store_bytes = restore::build_store(
        &plan,
        &rows,
        source.applied,
        &source.members(),
        &mut PacedDisk::new(dir, on_write),
    )?;
    Ok((plan.revision(), store_bytes))
}

/// An open prepared store.
pub(super) struct PreparedStore<'a> {
    pub follower: PassiveFollower,
    /// The record, which may be newer than its file.
    pub record: Record,
    disk: PacedDisk<'a>,
    limits: ApplyLimits,
    /// The first entry since the last successful comparison that etcd may have applied differently, and the reason.
    ambiguous: Option<(u64, String)>,
}

impl<'a> PreparedStore<'a> {
    pub(super) fn open(
        dir: &PreparedDir,
        limits: ApplyLimits,
        on_io: OnIo<'a>,
    ) -> Result<PreparedStore<'a>, Unfit> {
        let record = Record::read(dir.path(), limits)?;
        let mut disk = PacedDisk::new(dir, on_io);
        let index = disk.files.path(FileName::Index);
        let open_index = || OpenOptions::new().read(true).write(true).open(&index);
        let may_map =
            tempfile::tempfile_in(dir.path()).and_then(|file| mapping::is_coherent(&file)).unwrap_or(false);
        let mapping = may_map.then_some(&open_index as &dyn Fn() -> io::Result<File>);
        let follower = PassiveFollower::open(&mut disk, mapping, Instant::now()).map_err(unusable)?;
        // It is no longer known whether one of the entries after the last comparison was ambiguous.
        let next = record.compared().index + 1;
        let ambiguous =
            (follower.applied().index >= next).then(|| (next, "an interrupted run has applied it".into()));
        Ok(PreparedStore { follower, record, disk, limits, ambiguous })
    }

    /// Converts the entries of `log` that follow the store, up to the index `last` or the end of the log.
    pub(super) fn next_entries(&self, log: &EtcdLog, last: u64) -> Result<Vec<Entry>, Unfit> {
        let applied = self.follower.applied();
        let entries = log.entries_between(applied.index, last);
        let is_continued = log.position_of(applied).is_some()
            && entries
                .first()
                .is_none_or(|first| first.id.index == applied.index + 1 && first.id.term >= applied.term);
        if !entries.is_empty() && !is_continued {
            return Err(Unfit::Discontinued);
        }
        let convert = |entry: &EtcdEntry| match Effect::of(entry, self.limits) {
            // Only the checks of a build or of a full import know whether such data is left.
            Ok(Effect::V2Write) => Err(Unfit::Entry(entry.id.index, "it is a write of the v2 API".into())),
            Ok(effect) => Ok(effect.into_entry(entry, self.limits)),
            Err(error) => Err(Unfit::Entry(entry.id.index, error.to_string())),
        };
        entries.iter().map(convert).collect()
    }

    /// Applies the committed `entries`, which [`PreparedStore::next_entries`] has returned. `stored` is the state of etcd's
    /// database.
    pub(super) fn apply(&mut self, entries: &[Entry], stored: &StoredState) -> Result<(), Unfit> {
        if self.ambiguous.is_none() && !entries.is_empty() {
            let found = ambiguity::find_in_store(self.follower.replica(), entries, &stored.version());
            self.ambiguous = found.map(|(index, reason)| (index, reason.to_string()));
        }
        self.adapt_reclaim();
        self.follower.apply(&mut self.disk, &Instant::now, entries).map_err(unusable)
    }

    /// Makes reclaim thorough while the store is nearly too large for the switch.
    fn adapt_reclaim(&mut self) {
        let usage = QuotaUsage { store_bytes: self.size().total_bytes, quota_bytes: self.limits.quota_bytes };
        self.follower.set_thorough_reclaim(usage.percent() >= THOROUGH_RECLAIM_PERCENT);
    }

    /// See [`PassiveFollower::maintain`].
    pub(super) fn maintain(&mut self) -> Result<bool, Unfit> {
        self.follower.maintain(&mut self.disk, Instant::now()).map_err(unusable)
    }

    /// See [`PassiveFollower::reclaim`].
    pub(super) fn reclaim(&mut self) -> Result<(), Unfit> {
        self.adapt_reclaim();
        self.follower.reclaim(&mut self.disk, &Instant::now).map_err(unusable)
    }

    /// See [`PassiveFollower::scrub`].
    pub(super) fn scrub(&mut self, on_progress: &mut dyn FnMut(u16)) -> Result<(), Unfit> {
        self.follower.scrub(&mut self.disk, &Instant::now, on_progress).map_err(unusable)
    }

    /// See [`PassiveFollower::checkpoint`].
    pub(super) fn checkpoint(&mut self) -> Result<(), Unfit> {
        self.follower.checkpoint(&mut self.disk, &Instant::now).map_err(unusable)
    }

    /// Writes a last checkpoint.
    pub(super) fn stop(&mut self) -> Result<(), Unfit> {
        self.follower.stop(&mut self.disk, &Instant::now).map_err(unusable)
    }

    /// Compares the store with `file`, whose state is `stored`, and returns the number of versions that it has compared.
    /// They are those after the revision `after`.
    ///
    /// # Panics
    ///
    /// Panics unless both have applied the same entries.
    pub(super) fn compare(
        &mut self,
        file: &DatabaseFile,
        stored: &StoredState,
        after: Revision,
    ) -> Result<u64, CatchUpError> {
        assert_eq!(self.follower.applied(), stored.applied, "the store is compared with another state");
        compare_members(self.follower.replica().members(), stored).map_err(CatchUpError::Different)?;
        let is_compacting = file.finished_compaction()?.is_none();
        let on_io = self.disk.on_io;
        let read_at =
            |buffer: &mut [u8], offset: u64| on_io(buffer.len()).and_then(|()| file.read_at(buffer, offset));
        let database = Database::open(&read_at, file.len, true).map_err(|error| file.error(error))?;
        let compared =
            compare(&mut self.follower, &mut self.disk, &Instant::now, &database, after, is_compacting);
        self.ambiguous.take_if(|_| compared.is_ok());
        compared.map_err(|error| match error {
            CompareError::Different(description) => CatchUpError::Different(description),
            CompareError::Lost(version) => Unfit::LostVersion(version).into(),
            CompareError::Database(error) => file.error(error).into(),
            CompareError::Store(error) => unusable(error).into(),
        })
    }

    /// Fails if an ambiguous entry may explain the difference that the last comparison has found.
    pub(super) fn check_unambiguous(&self) -> Result<(), Unfit> {
        self.ambiguous.clone().map_or(Ok(()), |(index, reason)| Err(Unfit::Entry(index, reason)))
    }

    pub(super) fn size(&self) -> StoreSize {
        let store = self.follower.replica().store();
        StoreSize { total_bytes: store.db_size(), live_bytes: store.db_size_in_use() }
    }
}

fn unusable(error: impl std::error::Error) -> Unfit {
    Unfit::Store(error.to_string())
}

/// Fails with a description if the current or the removed members differ from etcd's.
///
/// etcd records a member's role in two places, and each of them can lack a promotion. Either may therefore agree.
fn compare_members(ours: &ClusterMembers, stored: &StoredState) -> Result<(), String> {
    let is_alike = |ours: &Member, theirs: &Member| {
        let is_configured = stored.conf_state.as_ref().is_some_and(|conf_state| {
            if ours.is_learner { conf_state.is_learner(ours.id) } else { conf_state.is_voter(ours.id) }
        });
        ours == theirs || (is_configured && *ours == Member { is_learner: ours.is_learner, ..theirs.clone() })
    };
    for id in ours.members().chain(&stored.members).map(|member| member.id) {
        match (ours.get(id), stored.members.iter().find(|member| member.id == id)) {
            (Some(ours), Some(theirs)) if is_alike(ours, theirs) => {}
            (ours, theirs) => {
                return Err(format!("member {id:x} is {ours:?} in Kontiki and {theirs:?} in etcd"));
            }
        }
    }
    let removed = [BTreeSet::from_iter(ours.removed()), BTreeSet::from_iter(stored.removed.iter().copied())];
    match removed[0].symmetric_difference(&removed[1]).next() {
        Some(id) => Err(format!("only one of Kontiki and etcd has removed member {id:x}")),
        None => Ok(()),
    }
}
