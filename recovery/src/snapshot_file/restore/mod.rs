//! Creates the data directory of a new cluster's member from a snapshot file, for migration from etcd and for
//! disaster recovery.
//!
//! A restore keeps the same data as etcd's tool (`etcdutl/snapshot/v3_snapshot.go`): all versions of all
//! keys, the compaction revision, leases, users, roles and alarms. The membership and the Raft log are new.
//! Every member restores the same file, and the entries that add the initial members count as already
//! applied, so all members start at the same log position.
//!
//! The file is read twice. [`RestorePlan::new`] checks all of it and writes nothing. [`restore`] then imports
//! the rows that the plan selects.

mod founding;
mod key_map;
mod links;
mod plan;

use engine::checkpoint_meta::IndexedConfState;
use engine::membership::{ClusterAttributes, MemberRow};
use engine::mvcc::StoreState;
use engine::mvcc::hash::part_of;
use engine::mvcc::history::record::{self, Change, NewRecord, Record};
use engine::mvcc::history::{HistoryConfig, HistoryImporter, JumpTable};
use engine::mvcc::index::Table;
use engine::snapshot::{BuildError, Hint, NewIndex, StoreBuilder};
use engine::types::{LeaseId, Member, Revision, Seq};
use raft::ConfState;
use storage::disk::mem::MemDisk;
use storage::disk::{Disk, DiskError, Durability, Op};
use storage::pager;
use storage::wal::recover::{RecoverError, Voters};
use storage::wal::{self, EntryId, Identity};

use super::read;
use founding::FoundingHasher;
pub use founding::of_import as import_founding;
use plan::KeyRow;
pub use plan::{RestorePlan, read_alarms, read_auth, read_compaction_revision, read_leases};

/// The term of the entries that add the initial members.
const BOOTSTRAP_TERM: u64 = 1;

/// The member and cluster for which a snapshot is restored.
#[derive(Clone, Debug)]
pub struct RestoreTarget {
    /// The IDs of the new cluster and of this member.
    pub identity: Identity,
    /// The initial members of the new cluster, including this member.
    pub initial_members: Vec<Member>,
    /// The sizes of the new WAL's files.
    pub wal: wal::Config,
}

/// An error restoring a snapshot file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The snapshot file could not be read or is corrupt.
    #[error(transparent)]
    Image(#[from] read::Error),
    /// The history or the index could not be built.
    #[error("{}", store_error_message(.0))]
    Store(#[from] BuildError),
    /// The WAL could not be created.
    #[error(transparent)]
    Wal(RecoverError),
}

/// Describes an error of the store builder, whose own messages refer to a Raft snapshot.
fn store_error_message(error: &BuildError) -> String {
    const DISK_FULL: &str = "cannot write the restored data: the disk is full";
    match error {
        BuildError::DiskFull => DISK_FULL.to_owned(),
        // The failure of a queued write is reported by whichever operation comes next.
        BuildError::Disk(error) if error.is_full() => DISK_FULL.to_owned(),
        BuildError::Corrupt(reason) => read::Error::Corrupt(reason.clone()).to_string(),
        error => error.to_string(),
    }
}

/// Carries out `plan` in the empty data directory `disk`. Returns the current and compaction revisions, and the
/// [size of the store](measure_store) in bytes.
///
/// This function blocks on the disk. `nonce` is a random number for the new WAL.
///
/// # Errors
///
/// Returns an [`Error`] if the snapshot cannot be read or a disk operation fails. The contents of the
/// directory are unusable in that case.
pub fn restore(
    plan: &RestorePlan<'_>,
    target: &RestoreTarget,
    disk: &mut dyn Disk,
    nonce: u64,
) -> Result<(StoreState, u64), Error> {
    let state = plan.state;
    let mut hasher = FoundingHasher::new(target.identity.cluster, state);
    let importer = KeyImporter::open(disk, state.compacted)?;
    let store = importer
        .import(plan, &mut |key, value| hasher.add_key_row(key, value), &mut |op| disk.run(op).map(drop))?;
    let founding = hasher.finish(plan.database)?;
    let attributes = ClusterAttributes { founding: Some(founding), ..ClusterAttributes::default() };
    let mut member_rows = vec![MemberRow::Cluster(attributes)];
    member_rows.extend(target.initial_members.iter().cloned().map(MemberRow::Member));
    let applied = EntryId { index: target.initial_members.len() as u64, term: BOOTSTRAP_TERM };
    let voters = target.initial_members.iter().map(|initial_member| initial_member.id);
    let members = IndexedConfState { conf_state: ConfState::new(voters, []), index: applied.index };
    let store_bytes = store.commit(&member_rows, applied, &members, disk)?;
    disk.run(Op::Create { file: founding.file_name(), len: 0 }).map_err(BuildError::from)?;
    // The new member has not acknowledged any entry or vote, so an empty WAL does not indicate data loss.
    let mut log = wal::recover(disk, target.identity, applied, Voters::Single).map_err(Error::Wal)?;
    log.hard_state.term = BOOTSTRAP_TERM;
    wal::open(disk, &log, target.wal, nonce).map_err(Error::Wal)?;
    Ok((state, store_bytes))
}

/// Writes the history and the index of `plan` to the empty data directory `disk`, as a checkpoint at the entry
/// `applied`. `member_rows` and `members` are the membership at that entry. The caller must create the WAL.
/// Returns the [size of the store](measure_store) in bytes.
///
/// # Errors
///
/// Returns an [`Error`] if the snapshot cannot be read or a disk operation fails.
pub fn build_store(
    plan: &RestorePlan<'_>,
    member_rows: &[MemberRow],
    applied: EntryId,
    members: &IndexedConfState,
    disk: &mut dyn Disk,
) -> Result<u64, Error> {
    let importer = KeyImporter::open(disk, plan.state.compacted)?;
    let store = importer.import(plan, &mut |_, _| {}, &mut |op| disk.run(op).map(drop))?;
    store.commit(member_rows, applied, members, disk)
}

/// Returns the size in bytes that the store of `plan` counts against the quota, without writing a file.
///
/// The size of the index depends on the order and the common prefixes of the keys, so no formula predicts it.
/// This function therefore builds the index in memory, and discards the history as it is produced. The result
/// leaves out the few rows that describe the members and the chunks.
///
/// # Errors
///
/// Returns an [`Error`] if the snapshot cannot be read.
pub fn measure_store(plan: &RestorePlan<'_>) -> Result<u64, Error> {
    let importer = KeyImporter::open(&mut MemDisk::new(), plan.state.compacted)?;
    Ok(importer.import(plan, &mut |_, _| {}, &mut |_| Ok(()))?.bytes())
}

/// A store whose history has been written, and whose index lacks only the members.
struct ImportedStore {
    index: NewIndex,
    history: HistoryImporter,
    state: StoreState,
}

impl ImportedStore {
    /// Returns the size of the index and the history in bytes.
    fn bytes(&self) -> u64 {
        self.index.index_bytes()
            + self.history.chunks().iter().map(|chunk| u64::from(chunk.region)).sum::<u64>()
    }

    /// Writes the index as [`build_store`] describes, and returns the size of the store in bytes.
    fn commit(
        mut self,
        member_rows: &[MemberRow],
        applied: EntryId,
        members: &IndexedConfState,
        disk: &mut dyn Disk,
    ) -> Result<u64, Error> {
        let store_bytes = self.bytes();
        for row in member_rows {
            self.index.put_row(Table::Member, &row.key(), &row.encode());
        }
        self.index.finish(disk, self.history.chunks(), self.state, applied, members)?;
        Ok(store_bytes)
    }
}

/// A function that receives the key and the value of each row of the `key` bucket.
type OnRow<'a> = &'a mut dyn FnMut(&[u8], &[u8]);

/// A function that carries out a disk operation of the history.
type RunOp<'a> = &'a mut dyn FnMut(Op) -> Result<(), DiskError>;

/// Converts the rows of etcd's `key` bucket, in order, into history records and index entries.
///
/// It also writes the [hash parts](engine::mvcc::hash::HashPart), while each record is in the CPU's cache. An imported member
/// compares its hash with a peer's before it serves, and both would otherwise have to read their whole history for that.
struct KeyImporter {
    builder: StoreBuilder,
    history: HistoryImporter,
    jumps: JumpTable,
    /// The most recent record. It is held back because only the next row shows whether it ends its
    /// transaction.
    unsealed: Vec<u8>,
    /// The revision of that record.
    last_main: Revision,
}

impl KeyImporter {
    /// Begins an empty index on `disk`, for a store whose compaction revision is `compacted`.
    fn open(disk: &mut dyn Disk, compacted: Revision) -> Result<KeyImporter, Error> {
        let opened = pager::open_for_rebuild(disk, pager::Limits::default()).map_err(BuildError::Index)?;
        // Write through the page cache, because the clients of a restored cluster start by listing their
        // keys.
        let history = HistoryImporter::new(HistoryConfig::default(), 1, Durability::Cached);
        Ok(KeyImporter {
            builder: StoreBuilder::begin(opened.writer, compacted),
            history,
            jumps: JumpTable::default(),
            unsealed: Vec::new(),
            last_main: Revision(0),
        })
    }

    /// Imports all rows of `plan`.
    fn import(
        mut self,
        plan: &RestorePlan<'_>,
        on_row: OnRow<'_>,
        run: RunOp<'_>,
    ) -> Result<ImportedStore, Error> {
        plan.for_each_version(on_row, |row, prev| {
            self.add(row, prev)?;
            self.flush(run)
        })?;
        self.seal(true);
        self.history.end();
        self.flush(run)?;
        let mut index = self.builder.build_index()?;
        for (table, key, value) in &plan.table_rows {
            index.put_row(*table, key, value);
        }
        Ok(ImportedStore { index, history: self.history, state: plan.state })
    }

    /// Imports one version of a key, whose previous version is the record `prev`.
    fn add(
        &mut self,
        KeyRow { main, sub, is_tombstone, kv }: KeyRow<'_>,
        prev: Option<Seq>,
    ) -> Result<(), Error> {
        self.seal(main != self.last_main);
        self.last_main = main;
        let change = if is_tombstone {
            Change::Delete
        } else {
            Change::Put {
                value: kv.value,
                created: Revision(kv.create_revision),
                version: kv.version,
                lease: LeaseId(kv.lease),
            }
        };
        let seq = Seq(self.builder.last().0.0 + 1);
        let jump = self.jumps.push(prev, seq, kv.version);
        record::encode(&mut self.unsealed, seq, jump, &NewRecord { main, sub, prev, key: kv.key, change });
        let record = Record::trusted(&self.unsealed);
        self.builder
            .add(Hint::from_fields(&record, &kv).expect("the row was validated when it was parsed"))?;
        self.builder.add_part(part_of(&record));
        Ok(())
    }

    /// Passes the held-back record, if any, to the history.
    fn seal(&mut self, ends_transaction: bool) {
        if !self.unsealed.is_empty() {
            record::seal(&mut self.unsealed, ends_transaction);
            let record = Record::trusted(&self.unsealed);
            assert!(
                self.history.add(&record),
                "the history rejected record {}, which is indexed",
                record.seq()
            );
            self.unsealed.clear();
        }
    }

    /// Writes the history chunks that are complete.
    fn flush(&mut self, run: RunOp<'_>) -> Result<(), Error> {
        while let Some(op) = self.history.poll() {
            run(op).map_err(|error| if error.is_full() { BuildError::DiskFull } else { error.into() })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
