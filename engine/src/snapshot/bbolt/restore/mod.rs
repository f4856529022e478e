//! Creates the data directory of a new cluster's member from a snapshot file, for migration from etcd and for
//! disaster recovery.
//!
//! A restore keeps the same data as etcd's tool (`etcdutl/snapshot/v3_snapshot.go`): all versions of all
//! keys, the compaction revision, leases, users, roles and alarms. The membership and the Raft log are new.
//! Every member restores the same file, and the entries that add the initial members count as already
//! applied, so all members start at the same log position.

mod founding;

use raft::{ConfState, MemberId};

use super::read::{self, Database};
use crate::auth::Auth;
use crate::auth::record::{self as auth, AuthRow};
use crate::disk::{Disk, Durability};
use crate::lease::record::{self as lease, Lease, TTL_MAX};
use crate::membership::attributes::ClusterAttributes;
use crate::membership::record::Row;
use crate::mvcc::history::import::HistoryImporter;
use crate::mvcc::history::record::{self, Change, NewRecord, Record};
use crate::mvcc::history::{self, jump::JumpTable};
use crate::mvcc::index::table::Table;
use crate::mvcc::rows::RowKey;
use crate::mvcc::store::{self, StoreState};
use crate::mvcc::wire;
use crate::pager;
use crate::replica::maintenance::checkpoint_meta::IndexedConfState;
use crate::snapshot::transfer::build::StoreBuilder;
use crate::snapshot::transfer::hint::Hint;
use crate::snapshot::transfer::install;
use crate::types::{LeaseId, Member, Revision, Seq};
use crate::wal::recover::{RecoverError, Voters};
use crate::wal::{self, EntryId, Identity};

/// The highest revision that a restored store may have. It leaves enough revisions for future writes.
const REVISION_MAX: i64 = i64::MAX / 2;

/// The term of the entries that add the initial members.
const BOOTSTRAP_TERM: u64 = 1;

/// The member and cluster for which a snapshot is restored.
#[derive(Clone, Debug)]
pub struct RestoreTarget {
    /// The IDs of the new cluster and of this member.
    pub identity: Identity,
    /// The initial members of the new cluster, including this member.
    pub initial_members: Vec<Member>,
    /// The number of revisions to skip (`--bump-revision`), for clients that have seen revisions newer than
    /// the snapshot. If it is positive, all earlier revisions are marked as compacted. Zero changes nothing.
    pub bump: i64,
}

/// An error restoring a snapshot file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The snapshot file could not be read or is corrupt.
    #[error(transparent)]
    Image(#[from] read::Error),
    /// The history or the index could not be built.
    #[error("{}", store_error_message(.0))]
    Store(#[from] install::Error),
    /// The WAL could not be created.
    #[error(transparent)]
    Wal(RecoverError),
}

/// Describes an error of the store builder, whose own messages refer to a Raft snapshot.
fn store_error_message(error: &install::Error) -> String {
    match error {
        install::Error::DiskFull => "cannot write the restored data: the disk is full".to_owned(),
        install::Error::Corrupt(reason) => read::Error::Corrupt(reason.clone()).to_string(),
        error => error.to_string(),
    }
}

/// Restores `database` into the empty data directory `disk`. Returns the current and compaction revisions.
///
/// This function blocks on the disk. `nonce` is a random number for the new WAL.
///
/// # Errors
///
/// Returns an [`Error`] if the snapshot is corrupt or a disk operation fails. The contents of the directory
/// are unusable in that case.
pub fn restore(
    database: &Database<'_>,
    target: &RestoreTarget,
    disk: &mut dyn Disk,
    nonce: u64,
) -> Result<StoreState, Error> {
    let opened = pager::open_for_rebuild(disk, pager::Limits::default()).map_err(install::Error::Index)?;
    // The file may still contain some compacted versions. Import them all and let reclaim remove them, as it
    // does after any compaction.
    let watermark = Revision::NEVER_COMPACTED;
    let mut importer = KeyImporter::new(StoreBuilder::begin(opened.writer, watermark));
    database.for_each_row("key", |key, value| {
        importer.add(key, value)?;
        importer.flush(disk)
    })?;
    let state = restored_state(database, importer.last.0, target.bump)?;
    importer.finish(state.revision)?;
    importer.flush(disk)?;
    let KeyImporter { mut builder, history, .. } = importer;
    restore_leases(database, &mut builder)?;
    restore_alarms(database, &mut builder)?;
    for (key, value) in read_auth(database)?.rows() {
        builder.put_row(Table::Auth, &key, &value);
    }
    let founding = Some(founding::derive(database, target.identity.cluster, state)?);
    let cluster = Row::Cluster(ClusterAttributes { founding, ..ClusterAttributes::default() });
    builder.put_row(Table::Member, &cluster.key(), &cluster.encode());
    for row in target.initial_members.iter().cloned().map(Row::Member) {
        builder.put_row(Table::Member, &row.key(), &row.encode());
    }
    let applied = EntryId { index: target.initial_members.len() as u64, term: BOOTSTRAP_TERM };
    let voters = target.initial_members.iter().map(|initial_member| MemberId(initial_member.id));
    let members = IndexedConfState { conf_state: ConfState::new(voters, []), index: applied.index };
    builder.finish(disk, history.chunks(), state, applied, &members)?;
    // The new member has not acknowledged any entry or vote, so an empty WAL does not indicate data loss.
    let mut log = wal::recover(disk, target.identity, applied, Voters::Single).map_err(Error::Wal)?;
    log.hard_state.term = BOOTSTRAP_TERM;
    wal::open(disk, &log, wal::Config::default(), nonce).map_err(Error::Wal)?;
    Ok(state)
}

/// Converts the rows of etcd's `key` bucket, in order, into history records and index entries.
struct KeyImporter {
    builder: StoreBuilder,
    history: HistoryImporter,
    jumps: JumpTable,
    /// The most recent record. It is held back because only the next row shows whether it ends its
    /// transaction.
    unsealed: Vec<u8>,
    /// The main revision and sub-revision of the last row.
    last: (Revision, u32),
}

impl KeyImporter {
    fn new(builder: StoreBuilder) -> KeyImporter {
        // Write through the page cache, because the clients of a restored cluster start by listing their
        // keys.
        let history = HistoryImporter::new(history::Config::default(), 1, Durability::Cached);
        KeyImporter {
            builder,
            history,
            jumps: JumpTable::default(),
            unsealed: Vec::new(),
            last: (Revision(0), 0),
        }
    }

    /// Validates and imports one row of the `key` bucket.
    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        let corrupt = || malformed_row("key", key);
        let (main, sub, tombstone) = RowKey::parse(key).ok_or_else(corrupt)?;
        if (main, sub) <= self.last || main > Revision(REVISION_MAX) {
            return Err(corrupt());
        }
        let before = std::mem::replace(&mut self.last, (main, sub));
        if value.is_empty() && !tombstone {
            // `etcdutl snapshot restore --bump-revision` writes such a row only to mark the current revision.
            // Leave the previous record unsealed, because `finish` may have to repeat it.
            return Ok(());
        }
        self.seal(main != before.0)?;
        let kv = wire::KeyValue::parse(value).filter(|kv| !kv.key.is_empty()).ok_or_else(corrupt)?;
        // The version cannot exceed the number of revisions since the key was created.
        let is_valid = kv.mod_revision == main.0
            && (1..=main.0).contains(&kv.create_revision)
            && (1..=main.0 - kv.create_revision + 1).contains(&kv.version);
        let change = match tombstone {
            true => Change::Delete,
            false if is_valid => Change::Put {
                value: kv.value,
                created: Revision(kv.create_revision),
                version: kv.version,
                lease: LeaseId(kv.lease),
            },
            false => return Err(corrupt()),
        };
        let prev = self.builder.newest_seq(kv.key);
        let seq = Seq(self.builder.last().0.0 + 1);
        let jump = self.jumps.push(prev, seq, kv.version);
        record::encode(&mut self.unsealed, seq, jump, &NewRecord { main, sub, prev, key: kv.key, change });
        Ok(())
    }

    /// Passes the held-back record, if any, to the index and the history.
    fn seal(&mut self, ends_transaction: bool) -> Result<(), Error> {
        if !self.unsealed.is_empty() {
            record::seal(&mut self.unsealed, ends_transaction);
            let record = Record::trusted(&self.unsealed);
            self.builder.add(Hint::from_record(&record).expect("the row was validated when it was added"))?;
            assert!(
                self.history.add(&record),
                "the history rejected record {}, which is indexed",
                record.seq()
            );
            self.unsealed.clear();
        }
        Ok(())
    }

    /// Writes the history chunks that are complete.
    fn flush(&mut self, disk: &mut dyn Disk) -> Result<(), Error> {
        while let Some(op) = self.history.poll() {
            disk.run(op)
                .map_err(|error| if error.is_full() { install::Error::DiskFull } else { error.into() })?;
        }
        Ok(())
    }

    /// Completes the history. `revision` is the current revision of the restored store.
    ///
    /// The history must end with a record that reclaim keeps. If it ends with a tombstone older than
    /// `revision`, a compaction at `revision` makes that record obsolete. A tombstone exactly at the
    /// compaction revision is kept, so the last deletion is repeated at `revision`.
    fn finish(&mut self, revision: Revision) -> Result<(), Error> {
        let last = (!self.unsealed.is_empty()).then(|| Record::trusted(&self.unsealed));
        if let Some(last) = last.filter(|last| last.is_tombstone() && last.main() < revision) {
            let deleted = last.wire().to_vec();
            // A revision marker row may have advanced `self.last`. Reset it so that the new row is in order.
            self.last = (last.main(), last.sub());
            self.add(&RowKey::new(revision, 0, true), &deleted)?;
        }
        self.seal(true)?;
        self.history.end();
        Ok(())
    }
}

/// Computes the current and compaction revisions of the restored store.
///
/// `newest` is the revision of the last row. The compaction revision can be higher, if the compaction removed
/// the newest rows.
fn restored_state(database: &Database<'_>, newest: Revision, bump: i64) -> Result<StoreState, Error> {
    let meta = database.rows("meta")?;
    let mut compacted = Revision::NEVER_COMPACTED;
    // A compaction that etcd had scheduled but not finished takes effect as well.
    for name in ["finishedCompactRev", "scheduledCompactRev"] {
        if let Some(key) = meta.get(name.as_bytes()) {
            let (main, _, _) = RowKey::parse(key).ok_or_else(|| malformed_row("meta", name.as_bytes()))?;
            compacted = compacted.max(main);
        }
    }
    let newest = newest.max(compacted).max(Revision::INITIAL);
    let revision = newest.0.checked_add(bump).filter(|revision| *revision <= REVISION_MAX);
    let revision = revision.map(Revision).ok_or_else(|| {
        read::Error::Corrupt(format!("revision {newest} plus a bump of {bump} exceeds the maximum"))
    })?;
    Ok(StoreState { revision, compacted: if bump > 0 { revision } else { compacted } })
}

fn restore_leases(database: &Database<'_>, builder: &mut StoreBuilder) -> Result<(), Error> {
    for (key, value) in database.rows("lease")? {
        let valid_ttls = 0..=TTL_MAX;
        let [id, ttl, remaining] = decode_varint_fields::<3>(&value)
            .filter(|[id, ttl, remaining]| {
                *id != 0 && valid_ttls.contains(ttl) && valid_ttls.contains(remaining)
            })
            .ok_or_else(|| malformed_row("lease", &key))?;
        builder.put_row(Table::Lease, &lease::row(LeaseId(id)), &Lease { ttl, remaining }.encode());
    }
    Ok(())
}

fn restore_alarms(database: &Database<'_>, builder: &mut StoreBuilder) -> Result<(), Error> {
    for key in database.rows("alarm")?.into_keys() {
        let alarm = decode_varint_fields::<2>(&key).and_then(|[member, kind]| {
            let row = [&member.to_be_bytes()[..], &[u8::try_from(kind).ok()?]].concat();
            store::parse_alarm_row(&row).map(|_| row)
        });
        builder.put_row(Table::Alarm, &alarm.ok_or_else(|| malformed_row("alarm", &key))?, &[]);
    }
    Ok(())
}

/// Reads the auth buckets. Users and roles have the same encoding there as in Kontiki's auth table.
fn read_auth(database: &Database<'_>) -> Result<Auth, Error> {
    let state = database.rows("auth")?;
    let enabled = state.get(&b"authEnabled"[..]).is_some_and(|value| value[..] == [1]);
    let revision: [u8; 8] = match state.get(&b"authRevision"[..]) {
        Some(value) => value[..].try_into().map_err(|_| malformed_row("auth", b"authRevision"))?,
        None => [0; 8],
    };
    // As in etcd, the auth revision is 1 if authentication has never been configured.
    let mut rows = vec![AuthRow::State(enabled, u64::from_be_bytes(revision).max(1))];
    for (bucket, table) in [("authUsers", auth::USER), ("authRoles", auth::ROLE)] {
        for (name, value) in database.rows(bucket)? {
            let row = auth::parse_row(&[&[table][..], &name].concat(), &value);
            rows.push(row.ok_or_else(|| malformed_row(bucket, &name))?);
        }
    }
    Ok(Auth::from_rows(rows))
}

/// Decodes a protobuf message that has only varint fields numbered 1 to `N`. Missing fields are zero.
fn decode_varint_fields<const N: usize>(mut message: &[u8]) -> Option<[i64; N]> {
    let mut fields = [0; N];
    while let Some((&tag, rest)) = message.split_first() {
        let field = fields.get_mut(usize::from(tag >> 3).checked_sub(1)?)?;
        let (number, rest) = wire::read_varint(rest).filter(|_| tag & 7 == 0)?;
        (*field, message) = (number as i64, rest);
    }
    Some(fields)
}

fn malformed_row(bucket: &str, key: &[u8]) -> Error {
    Error::Image(read::Error::Corrupt(format!("row {} of bucket {bucket} is malformed", key.escape_ascii())))
}

#[cfg(test)]
mod tests;
