//! Makes the *rounds* of a rehearsal. A round pins etcd's database, applies the entries of the WAL up to the index of that
//! database, and compares the two.

use datadir::DataDirError;
use engine::types::{Member, MemberId};
use storage::wal::EntryId;

use super::error::{CatchUpError, Unfit};
use super::fit::Backlog;
use super::pacer::Pacer;
use super::record::Record;
use super::rules::RecordState;
use super::store::PreparedStore;
use super::tail::WalTail;
use crate::error::ImportError;
use crate::etcd::database::{DatabaseFile, EtcdState, StoredState};
use crate::etcd::entry::ApplyLimits;
use crate::handover::Paths;
use crate::quota::QuotaUsage;

/// The evidence that a rehearsal has gathered.
#[derive(Clone, Debug)]
pub struct RehearsalReport {
    /// The ID of the etcd member.
    pub member_id: MemberId,
    /// The index of the last entry that has been applied and compared.
    pub index: u64,
    /// The revision after that entry.
    pub revision: i64,
    /// The number of entries that have been applied since the store was built.
    pub applied_entries: u64,
    /// The number of versions of keys that have been compared since then.
    pub compared_versions: u64,
    /// The number of entries in etcd's WAL that have not been applied yet.
    pub lag_entries: u64,
    /// The size of the store, and the quota.
    pub usage: QuotaUsage,
    /// The size of etcd's database in bytes, as etcd counts it against the quota.
    pub database_bytes: u64,
}

/// A prepared store, and its place in the WAL of a running etcd.
pub(super) struct Rounds<'a> {
    pub store: PreparedStore<'a>,
    paths: &'a Paths,
    pacer: &'a Pacer<'a>,
    /// The reader of the WAL, if the last round has succeeded.
    tail: Option<WalTail>,
    /// The size of etcd's database in the last round, in bytes.
    database_bytes: u64,
}

impl<'a> Rounds<'a> {
    pub(super) fn new(store: PreparedStore<'a>, paths: &'a Paths, pacer: &'a Pacer<'a>) -> Rounds<'a> {
        Rounds { store, paths, pacer, tail: None, database_bytes: 0 }
    }

    /// Makes one round. Returns false if the WAL does not lead to the index of etcd's database.
    pub(super) fn make_one(&mut self) -> Result<bool, CatchUpError> {
        // After a failure, the next round checks again that the WAL is still the same.
        let tail = self.tail.take();
        let file = DatabaseFile::open(self.paths.database(), EtcdState::Running)?;
        let stored = file.read_state()?;
        if stored.is_downgrading {
            return Err(ImportError::Downgrade(file.path).into());
        }
        self.pacer.set_database(&file);
        self.database_bytes = stored.size_bytes;
        let mut tail = match tail {
            Some(tail) if stored.applied == self.store.record.compared() => {
                self.tail = Some(tail);
                return Ok(true);
            }
            Some(tail) => tail,
            None => {
                let record = &self.store.record;
                let tail = WalTail::open(&self.paths.etcd_wal, record.identity(), record.start);
                tail.map_err(ImportError::from)?.ok_or(Unfit::Discontinued)?
            }
        };
        if !self.apply_through(&mut tail, &stored)? {
            return Ok(false);
        }
        let versions = match self.store.compare(&file, &stored, self.store.record.revision()) {
            // Pages that a compaction has overwritten can look different, but not equal.
            Err(CatchUpError::Different(_)) if !file.is_unchanged() => {
                return Err(ImportError::Changing(file.path).into());
            }
            result => result?,
        };
        self.advance_record(&mut tail)?;
        self.store.record.compared_versions += versions;
        self.tail = Some(tail);
        Ok(true)
    }

    /// Notes in the record that the store equals etcd's database, and where the WAL continues its checkpoint.
    fn advance_record(&mut self, tail: &mut WalTail) -> Result<(), Unfit> {
        let older_bytes_max = Backlog::of(&self.store.record, self.database_bytes).older_bytes_max();
        let follower = &self.store.follower;
        let point = tail.log.resume_point(follower.checkpointed(), follower.applied(), older_bytes_max);
        let point = point.ok_or(Unfit::Discontinued)?;
        tail.log.forget_before(point.start);
        self.store.record.advance(point, follower.replica().store().published_revision());
        Ok(())
    }

    /// Writes a checkpoint after a successful round, so that the switch needs less of the WAL.
    pub(super) fn checkpoint(&mut self) -> Result<(), Unfit> {
        let mut tail = self.tail.take().expect("the round has succeeded");
        self.store.checkpoint()?;
        self.advance_record(&mut tail)?;
        self.tail = Some(tail);
        Ok(())
    }

    /// Compares the store after a successful round with the record that was `written` last, if that is known.
    pub(super) fn record_state(&self, written: Option<&Record>) -> RecordState {
        let record = &self.store.record;
        let backlog_bytes = written.unwrap_or(record).start.bytes_until(record.compared_at);
        if Backlog::of(record, self.database_bytes).is_half_used(backlog_bytes) {
            RecordState::FarBehind
        } else if written == Some(record) {
            RecordState::Current
        } else {
            RecordState::Outdated
        }
    }

    /// Returns the etcd member, if it is in its own member list.
    pub(super) fn member(&self) -> Option<Member> {
        self.store.follower.replica().members().get(self.store.record.identity().member).cloned()
    }

    /// Reads the WAL and applies its entries, up to the last one that the database with the state `stored` has. Returns
    /// whether the store is at that entry then.
    fn apply_through(&mut self, tail: &mut WalTail, stored: &StoredState) -> Result<bool, CatchUpError> {
        let (target, mut is_identified) = (stored.applied, false);
        loop {
            is_identified |= self.store.record.is_of(&tail.log);
            // The commit index in the WAL is one write behind. An entry that the database has is committed too.
            let has_target = tail.log.position_of(target).is_some();
            let committed =
                if has_target { target.index } else { target.index.min(tail.log.hard_state.commit) };
            let entries = self.store.next_entries(&tail.log, committed)?;
            self.store.apply(&entries, stored)?;
            tail.log.forget_data_through(self.store.follower.applied().index);
            if is_identified && has_target && self.store.follower.applied() == target {
                return Ok(true);
            }
            let bytes = tail.read().map_err(ImportError::from)?;
            if bytes == 0 || self.pacer.on_io(bytes).is_err() {
                let is_replaced = has_target && self.store.follower.applied().index < target.index;
                return if is_identified && !is_replaced {
                    Ok(false)
                } else {
                    Err(Unfit::Discontinued.into())
                };
            }
        }
    }

    /// Describes the store after a successful round, and notes its size in the record.
    pub(super) fn report(&mut self, limits: ApplyLimits) -> Result<RehearsalReport, DataDirError> {
        let tail = self.tail.as_mut().expect("the round has succeeded");
        while tail.read()? > 0 {}
        let size = self.store.size();
        if !self.store.follower.replica().store().awaits_reclaim() {
            self.store.record.size = size;
        }
        let record = &self.store.record;
        let EntryId { index, .. } = record.compared();
        Ok(RehearsalReport {
            member_id: record.identity().member,
            index,
            revision: record.revision().0,
            applied_entries: index.saturating_sub(record.built_index),
            compared_versions: record.compared_versions,
            lag_entries: tail.last_index().saturating_sub(index),
            usage: QuotaUsage { store_bytes: size.total_bytes, quota_bytes: limits.quota_bytes },
            database_bytes: self.database_bytes,
        })
    }
}
