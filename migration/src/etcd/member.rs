//! Reads and checks all files of an etcd member, and decides what to import.

use datadir::{ETCD_DATABASE, ETCD_WAL, GUARD, etcd_segments};
use engine::checkpoint_meta::IndexedConfState;
use engine::membership::{ClusterAttributes, Founding, MemberRow};
use raft::ConfState;
use recovery::snapshot_file::restore::{RestorePlan, import_founding};
use storage::wal::{Entry, EntryId, HardState, Identity};

use super::database::{Continuation, DatabaseFile, EtcdState};
use super::entry::ApplyLimits;
use super::membership::{check_membership, correct_learner_flags, is_known, newest_snapshot};
use super::segments::{OnIo, open_segments, read_log};
use super::snap_file::complete_records;
use super::v2_store::check_v2_store;
use super::wal::{EtcdLog, OLDER_BYTES_MAX, ResumePoint};
use crate::error::ImportError;
use crate::handover::Paths;

/// The contents of the WAL that an import writes.
pub(crate) struct ImportedLog {
    pub identity: Identity,
    /// The entry before the first one. It is not after the store's checkpoint.
    pub boundary: EntryId,
    /// Raft's configuration, as of the checkpoint or a later entry.
    pub members: IndexedConfState,
    pub hard_state: HardState,
    pub entries: Vec<Entry>,
}

/// The state of an etcd member, in Kontiki's terms.
pub(crate) struct EtcdMember {
    pub identity: Identity,
    /// The bbolt file that holds the state as of `applied`.
    pub database: DatabaseFile,
    pub applied: EntryId,
    /// etcd's cluster version, or an empty string if the database has none.
    pub cluster_version: String,
    /// The voters and learners as of `applied`.
    pub conf_state: ConfState,
    /// The current and the removed members as of `applied`.
    pub member_rows: Vec<MemberRow>,
    pub hard_state: HardState,
    /// The converted entries after `applied`.
    pub entries: Vec<Entry>,
    /// The point from which a store that is built from `database` can follow the WAL, unless that lacks `applied`.
    pub resume: Option<ResumePoint>,
    /// A message for each part of etcd's data that is corrected or left out.
    pub warnings: Vec<String>,
}

impl EtcdMember {
    /// Reads and checks the member's WAL and the metadata in its database.
    pub(crate) fn read(
        paths: &Paths,
        limits: ApplyLimits,
        state: EtcdState,
    ) -> Result<EtcdMember, ImportError> {
        EtcdMember::read_paced(paths, limits, state, &|_| Ok(()))
    }

    /// Works like [`EtcdMember::read`], and lets `on_io` slow down the reading of the WAL.
    pub(crate) fn read_paced(
        paths: &Paths,
        limits: ApplyLimits,
        state: EtcdState,
        on_io: OnIo<'_>,
    ) -> Result<EtcdMember, ImportError> {
        let (snap, wal, default_wal) =
            (&paths.member.join(GUARD), &paths.etcd_wal, paths.member.join(ETCD_WAL));
        if default_wal.canonicalize().ok() != wal.canonicalize().ok()
            && !etcd_segments(&default_wal)?.is_empty()
            && !etcd_segments(wal)?.is_empty()
        {
            return Err(ImportError::TwoWals(wal.clone(), default_wal));
        }
        let segments = open_segments(wal, state)?;
        let mut database = DatabaseFile::open(snap.join(ETCD_DATABASE), state)?;
        let mut stored = database.read_state()?;
        let mut log = read_log(segments, EtcdLog::default(), None, stored.applied.index, on_io)?;
        let damaged = |problem: String| ImportError::Damaged(wal.to_owned(), problem);
        let identity = log.identity.ok_or_else(|| damaged("it does not name its member".into()))?;

        // etcd records a snapshot from the leader in its WAL before it renames the received file to `db`.
        let recorded = newest_snapshot(&log, log.hard_state.commit).id.index;
        let received = snap.join(format!("{recorded:016x}.snap.db"));
        if recorded > stored.applied.index && received.exists() {
            database = DatabaseFile::open(received, state)?;
            stored = database.read_state()?;
        }
        if !is_known(identity.member, &stored, &log) {
            return Err(ImportError::ForeignWal { wal: wal.clone(), identity, database: database.path });
        }
        complete_records(&mut log, snap)?;
        // A restore makes a log of term 1 that ends in a snapshot. etcdctl 3.4 sets the database's index to match, but
        // leaves the term of the old cluster there.
        let restored = EntryId { index: stored.applied.index, term: 1 };
        if log.snapshots.iter().any(|record| record.id == restored) {
            stored.applied = restored;
        }
        let applied = stored.applied;
        let mut warnings = Vec::new();
        match check_v2_store(snap, wal, &log, limits) {
            Err(ImportError::V2Data(path)) if !stored.may_serve_v2() => warnings.push(format!(
                "left out the data of the v2 API in {}, which etcd no longer served",
                path.display()
            )),
            // A `.snap` file holds nothing else that the import needs.
            Err(ImportError::Damaged(..)) if !stored.may_serve_v2() => {}
            outcome => outcome?,
        }
        let Continuation { hard_state, entries, warnings: more } =
            database.continuation(&stored, &log, wal, limits, state)?;
        warnings.extend(more);
        let conf_state = check_membership(&stored, &log, &database.path)?;
        warnings.extend(correct_learner_flags(&mut stored.members, &conf_state));

        let members = stored.members.into_iter().map(MemberRow::Member);
        let member_rows = members.chain(stored.removed.into_iter().map(MemberRow::Removed)).collect();
        Ok(EtcdMember {
            identity,
            database,
            applied,
            cluster_version: stored.cluster_version,
            conf_state,
            member_rows,
            hard_state,
            entries,
            resume: log.resume_point(applied, applied, OLDER_BYTES_MAX),
            warnings,
        })
    }

    /// Returns the size of the converted entries in bytes, which is about what they add to the store.
    pub(crate) fn entry_bytes(&self) -> u64 {
        self.entries.iter().map(|entry| entry.data.len() as u64).sum()
    }

    /// Returns whether the database has an entry of a leader. Those with which a cluster is founded or restored have term 1.
    pub(crate) fn has_had_leader(&self) -> bool {
        self.applied.term > 1
    }

    /// Returns Raft's configuration as of `applied`.
    pub(crate) fn members(&self) -> IndexedConfState {
        IndexedConfState { conf_state: self.conf_state.clone(), index: self.applied.index }
    }

    /// Returns the rows of the table of members, for the store in `plan`.
    pub(crate) fn membership_rows(&self, plan: &RestorePlan<'_>) -> Result<Vec<MemberRow>, ImportError> {
        let attributes =
            ClusterAttributes { founding: Some(self.founding(plan)?), ..ClusterAttributes::default() };
        Ok([&[MemberRow::Cluster(attributes)], self.member_rows.as_slice()].concat())
    }

    /// Returns the log that continues a store which is built from the database.
    pub(crate) fn log(&self) -> ImportedLog {
        let EtcdMember { identity, applied, hard_state, .. } = *self;
        ImportedLog {
            identity,
            boundary: applied,
            members: self.members(),
            hard_state,
            entries: self.entries.clone(),
        }
    }

    /// Returns the founding that the member gets when it is imported with the store in `plan`.
    pub(crate) fn founding(&self, plan: &RestorePlan<'_>) -> Result<Founding, ImportError> {
        let last = self.entries.last().map_or(self.applied, Entry::id);
        import_founding(plan, self.identity.cluster, last).map_err(|error| self.database.error(error))
    }
}
