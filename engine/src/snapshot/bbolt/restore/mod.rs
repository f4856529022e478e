//! An image as the first state of a new cluster: the way from etcd, and back from a disaster.
//!
//! What stays is what etcd's own tool lets stay (`etcdutl/snapshot/v3_snapshot.go`): all versions of all keys, the
//! compaction, leases, users, roles and alarms. Members and log are new. Every member of the cluster restores the same
//! image, and the entries that found the cluster count as applied: so all of them begin at one place.

use raft::{ConfState, MemberId};

use super::read::{self, Database};
use crate::auth::Auth;
use crate::auth::record::{self as auth, Entry};
use crate::disk::{Disk, Durability};
use crate::lease::record::{self as lease, Lease, TTL_MAX};
use crate::membership::record::Row;
use crate::mvcc::history::import::Import;
use crate::mvcc::history::record::{self, Change, NewRecord, Record};
use crate::mvcc::history::{self, jump::Jumps};
use crate::mvcc::index::table::Table;
use crate::mvcc::rows::RowKey;
use crate::mvcc::store::{self, State};
use crate::mvcc::wire;
use crate::pager;
use crate::replica::maintenance::checkpoint_meta::Members;
use crate::snapshot::transfer::build::Build;
use crate::snapshot::transfer::hint::Hint;
use crate::snapshot::transfer::install;
use crate::types::{LeaseId, Member, Revision, Seq};
use crate::wal::recover::{RecoverError, Voters};
use crate::wal::{self, EntryId, Identity};

/// A store that has come further has no room to go on.
const REVISION_MAX: i64 = i64::MAX / 2;

/// Term of the entries that found a cluster.
const FOUNDING_TERM: u64 = 1;

/// Whose state it becomes.
#[derive(Clone, Debug)]
pub struct Founding {
    /// The cluster and the member.
    pub identity: Identity,
    /// Who begins the cluster, this member among them.
    pub founders: Vec<Member>,
    /// Revisions to leave out, for clients that have seen later ones than the image has; everything before is compacted
    /// then. 0 changes nothing.
    pub bump: i64,
}

/// Why there is no state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The image.
    Image(read::Error),
    /// History or index.
    Store(install::Error),
    /// The log.
    Log(RecoverError),
}

impl From<read::Error> for Error {
    fn from(error: read::Error) -> Error {
        Error::Image(error)
    }
}

impl From<install::Error> for Error {
    fn from(error: install::Error) -> Error {
        Error::Store(error)
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Error::Image(error) => error.fmt(f),
            Error::Store(install::Error::NoRoom) => f.write_str("the disk has no room for what is restored"),
            Error::Store(install::Error::Damaged(what)) => write!(f, "the snapshot is damaged: {what}"),
            Error::Store(error) => error.fmt(f),
            Error::Log(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for Error {}

/// Makes a data directory, empty so far, of an image. Returns where its revisions are.
///
/// Blocks. `nonce` is a random number. What an error leaves is of no use.
pub fn restore(
    database: &Database<'_>,
    founding: &Founding,
    disk: &mut dyn Disk,
    nonce: u64,
) -> Result<State, Error> {
    let opened = pager::open_anew(disk, pager::Limits::default()).map_err(install::Error::Index)?;
    // The image lacks what its compaction removed, and may have some of it: reclaim finds out, as after a compaction.
    let floor = Revision::NEVER_COMPACTED;
    let mut versions = Versions::new(Build::begin(opened.writer, floor));
    database.each("key", |key, value| {
        versions.add(key, value)?;
        versions.flush(disk)
    })?;
    let state = state(database, versions.last.0, founding.bump)?;
    versions.end(state.revision)?;
    versions.flush(disk)?;
    let Versions { mut build, history, .. } = versions;
    put_leases(database, &mut build)?;
    put_alarms(database, &mut build)?;
    for (key, value) in users(database)?.rows() {
        build.row(Table::Auth, &key, &value);
    }
    for row in founding.founders.iter().cloned().map(Row::Member) {
        build.row(Table::Member, &row.key(), &row.encode());
    }
    let applied = EntryId { index: founding.founders.len() as u64, term: FOUNDING_TERM };
    let voters = founding.founders.iter().map(|founder| MemberId(founder.id));
    let members = Members { conf_state: ConfState::new(voters, []), index: applied.index };
    build.finish(disk, history.chunks(), state, applied, &members)?;
    // Nobody has promised anything yet, so that nothing can be missing.
    let mut log = wal::recover(disk, founding.identity, applied, Voters::Single).map_err(Error::Log)?;
    log.hard_state.term = FOUNDING_TERM;
    wal::open(disk, &log, wal::Config::default(), nonce).map_err(Error::Log)?;
    Ok(state)
}

/// The history on its way, row by row.
struct Versions {
    build: Build,
    history: Import,
    jumps: Jumps,
    /// The last record: the row behind it tells whether it ends its transaction.
    unsealed: Vec<u8>,
    /// Revision and place of the last row.
    last: (Revision, u32),
}

impl Versions {
    fn new(build: Build) -> Versions {
        // Cached: all clients of a restored cluster begin with a list.
        let history = Import::new(history::Config::default(), 1, Durability::Cached);
        Versions { build, history, jumps: Jumps::default(), unsealed: Vec::new(), last: (Revision(0), 0) }
    }

    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        let damaged = || unreadable("key", key);
        let (main, sub, tombstone) = RowKey::parse(key).ok_or_else(damaged)?;
        if (main, sub) <= self.last || main > Revision(REVISION_MAX) {
            return Err(damaged());
        }
        let before = std::mem::replace(&mut self.last, (main, sub));
        if value.is_empty() && !tombstone {
            // `etcdutl snapshot restore --bump-revision` leaves one: it only says how far revisions are. The record before it may
            // have to be said again.
            return Ok(());
        }
        self.seal(main != before.0)?;
        let kv = wire::KeyValue::parse(value).filter(|kv| !kv.key.is_empty()).ok_or_else(damaged)?;
        // No revision gives a key more than one version.
        let is_sound = kv.mod_revision == main.0
            && (1..=main.0).contains(&kv.create_revision)
            && (1..=main.0 - kv.create_revision + 1).contains(&kv.version);
        let change = match tombstone {
            true => Change::Delete,
            false if is_sound => Change::Put {
                value: kv.value,
                created: Revision(kv.create_revision),
                version: kv.version,
                lease: LeaseId(kv.lease),
            },
            false => return Err(damaged()),
        };
        let prev = self.build.newest(kv.key);
        let seq = Seq(self.build.last().0.0 + 1);
        let jump = self.jumps.push(prev, seq, kv.version);
        record::encode(&mut self.unsealed, seq, jump, &NewRecord { main, sub, prev, key: kv.key, change });
        Ok(())
    }

    /// Hands the last record on.
    fn seal(&mut self, ends_transaction: bool) -> Result<(), Error> {
        if !self.unsealed.is_empty() {
            record::seal(&mut self.unsealed, ends_transaction);
            let record = Record::trusted(&self.unsealed);
            self.build.add(Hint::of(&record).expect("its row was found sound"))?;
            assert!(self.history.add(&record), "the index took record {}", record.seq());
            self.unsealed.clear();
        }
        Ok(())
    }

    /// Writes the chunks that are full.
    fn flush(&mut self, disk: &mut dyn Disk) -> Result<(), Error> {
        while let Some(op) = self.history.poll() {
            disk.run(op)
                .map_err(|error| if error.is_full() { install::Error::NoRoom } else { error.into() })?;
        }
        Ok(())
    }

    /// That was all, and `revision` is the newest.
    ///
    /// That may be compacted, and then a deletion before it is dead. But a history ends with a record that reclaim leaves
    /// there, and a deletion of that revision itself is one: so the last one is said again.
    fn end(&mut self, revision: Revision) -> Result<(), Error> {
        let last = (!self.unsealed.is_empty()).then(|| Record::trusted(&self.unsealed));
        if let Some(last) = last.filter(|last| last.is_tombstone() && last.main() < revision) {
            let deleted = last.wire().to_vec();
            // A row that only says how far revisions are may have been there.
            self.last = (last.main(), last.sub());
            self.add(&RowKey::new(revision, 0, true), &deleted)?;
        }
        self.seal(true)?;
        self.history.end();
        Ok(())
    }
}

/// Revisions, where `newest` is that of the last row. What the compaction removed may have been newer.
fn state(database: &Database<'_>, newest: Revision, bump: i64) -> Result<State, Error> {
    let meta = database.rows("meta")?;
    let mut compacted = Revision::NEVER_COMPACTED;
    // One that etcd had begun is made here: at once, as any other.
    for name in ["finishedCompactRev", "scheduledCompactRev"] {
        if let Some(key) = meta.get(name.as_bytes()) {
            let (main, _, _) = RowKey::parse(key).ok_or_else(|| unreadable("meta", name.as_bytes()))?;
            compacted = compacted.max(main);
        }
    }
    let newest = newest.max(compacted).max(Revision::INITIAL);
    let revision = newest.0.checked_add(bump).filter(|revision| *revision <= REVISION_MAX);
    let revision = revision.map(Revision).ok_or_else(|| {
        read::Error::Damaged(format!("{bump} revisions behind {newest} are more than there can be"))
    })?;
    Ok(State { revision, compacted: if bump > 0 { revision } else { compacted } })
}

fn put_leases(database: &Database<'_>, build: &mut Build) -> Result<(), Error> {
    for (key, value) in database.rows("lease")? {
        let times = 0..=TTL_MAX;
        let [id, ttl, remaining] = integers::<3>(&value)
            .filter(|[id, ttl, remaining]| *id != 0 && times.contains(ttl) && times.contains(remaining))
            .ok_or_else(|| unreadable("lease", &key))?;
        build.row(Table::Lease, &lease::row(LeaseId(id)), &Lease { ttl, remaining }.encode());
    }
    Ok(())
}

fn put_alarms(database: &Database<'_>, build: &mut Build) -> Result<(), Error> {
    for key in database.rows("alarm")?.into_keys() {
        let alarm = integers::<2>(&key).and_then(|[member, kind]| {
            let row = [&member.to_be_bytes()[..], &[u8::try_from(kind).ok()?]].concat();
            store::parse_alarm_row(&row).map(|_| row)
        });
        build.row(Table::Alarm, &alarm.ok_or_else(|| unreadable("alarm", &key))?, &[]);
    }
    Ok(())
}

/// Users and roles, in the same messages as in our own rows.
fn users(database: &Database<'_>) -> Result<Auth, Error> {
    let state = database.rows("auth")?;
    let enabled = state.get(&b"authEnabled"[..]).is_some_and(|value| value[..] == [1]);
    let revision: [u8; 8] = match state.get(&b"authRevision"[..]) {
        Some(value) => value[..].try_into().map_err(|_| unreadable("auth", b"authRevision"))?,
        None => [0; 8],
    };
    // As etcd, where nobody has asked yet.
    let mut rows = vec![Entry::State(enabled, u64::from_be_bytes(revision).max(1))];
    for (bucket, table) in [("authUsers", auth::USER), ("authRoles", auth::ROLE)] {
        for (name, value) in database.rows(bucket)? {
            let row = auth::parse_row(&[&[table][..], &name].concat(), &value);
            rows.push(row.ok_or_else(|| unreadable(bucket, &name))?);
        }
    }
    Ok(Auth::of_rows(rows))
}

/// The first `N` fields of a message that has no others, and only integers.
fn integers<const N: usize>(mut message: &[u8]) -> Option<[i64; N]> {
    let mut fields = [0; N];
    while let Some((&tag, rest)) = message.split_first() {
        let field = fields.get_mut(usize::from(tag >> 3).checked_sub(1)?)?;
        let (number, rest) = wire::read_varint(rest).filter(|_| tag & 7 == 0)?;
        (*field, message) = (number as i64, rest);
    }
    Some(fields)
}

fn unreadable(bucket: &str, key: &[u8]) -> Error {
    Error::Image(read::Error::Damaged(format!(
        "the row {} of the bucket {bucket} makes no sense",
        key.escape_ascii()
    )))
}

#[cfg(test)]
mod tests;
