//! Checks a snapshot file before anything is written, and decides what to restore from it.
//!
//! The store relies on properties that its own writes guarantee, such as unbroken version chains. A file must
//! have the same properties, so the rules here describe what etcd can write. They apply in full to the rows
//! after the compaction revision. An older row only has to be valid by itself, because a compaction has
//! removed some or all of its neighbours.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};

use engine::auth::{self, Auth, AuthRow};
use engine::lease::{self, Lease, TTL_MAX};
use engine::mvcc::index::Table;
use engine::mvcc::{RowKey, StoreState, parse_alarm_row};
use engine::request::AlarmKind;
use engine::types::{LeaseId, MemberId, Revision, Seq};
use engine::wire::{self, KeyValue};

use super::key_map::KeyMap;
use super::links::RowLinks;
use crate::snapshot_file::read::{Database, Error};

/// The highest revision or auth revision that a restored store may have. It leaves room for future writes.
const REVISION_MAX: i64 = i64::MAX / 2;

/// The memory for the keys that one pass over a file checks. It holds about two million keys.
const KEY_BYTES_MAX: usize = 256 << 20;

/// The number of passes beyond which more memory is used instead. It is a power of two.
const PASSES_MAX: u64 = 64;

/// A snapshot file that has passed all checks, and the state that restoring it creates.
pub struct RestorePlan<'a> {
    pub(super) database: &'a Database<'a>,
    pub(super) state: StoreState,
    key_count: u64,
    links: RowLinks,
    /// The rows of the metadata tables, except for the members.
    pub(super) table_rows: Vec<(Table, Vec<u8>, Vec<u8>)>,
    warnings: Vec<String>,
}

impl<'a> RestorePlan<'a> {
    /// Reads and checks all of `database`. A file with millions of keys is read several times, to limit the memory.
    ///
    /// `bump` is the number of revisions to skip (`--bump-revision`), for clients that have seen revisions
    /// newer than the snapshot. If it is positive, all earlier revisions are compacted. Zero changes nothing.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Corrupt`] if a page or row cannot be decoded, [`Error::Inconsistent`] or
    /// [`Error::LostVersion`] if rows contradict each other, and [`Error::Disk`] if reading fails.
    pub fn new(database: &'a Database<'a>, bump: i64) -> Result<RestorePlan<'a>, Error> {
        RestorePlan::within(database, bump, KEY_BYTES_MAX)
    }

    /// Does the work of [`RestorePlan::new`], with `key_bytes_max` of memory for the keys.
    pub(super) fn within(
        database: &'a Database<'a>,
        bump: i64,
        key_bytes_max: usize,
    ) -> Result<RestorePlan<'a>, Error> {
        if !database.bucket_names().any(|name| name == b"key") {
            return Err(Error::Inconsistent("it has no bucket named key".into()));
        }
        let compacted = read_compaction_revision(database)?;
        let leases = read_leases(database)?;
        let lease_ids = leases.keys().copied().collect();
        let mut keys = KeyChecker::new(compacted, bump > 0, key_bytes_max);
        let mut key_count = 0;
        while keys.begin_pass() {
            database.for_each_row("key", |key, value| keys.add(KeyRow::parse(key, value)?))?;
            keys.check_leases(&lease_ids)?;
            key_count += keys.newest.iter().filter(|(_, row)| row.is_live()).count() as u64;
        }
        keys.links.finish();
        // The compaction revision is the higher one if the compaction has removed the newest rows.
        let revision = keys.last.0.max(compacted).max(Revision::INITIAL);
        let (mut state, mut bumped) = (StoreState { revision, compacted }, keys.bumped);
        if bump > 0 {
            // etcdutl counts from the last row, and the resulting revision is part of every later hash.
            let revision = Revision(keys.last.0.0.saturating_add(bump)).max(revision);
            state = StoreState { revision, compacted: revision };
            bumped = Some(revision);
        }
        if state.revision.0 > REVISION_MAX {
            return Err(Error::Corrupt(format!(
                "revision {revision} plus a bump of {bump} exceeds the maximum"
            )));
        }
        let mut warnings = Vec::new();
        let mut table_rows = Vec::new();
        table_rows.extend(bumped.map(|at| (Table::Bump, at.0.to_be_bytes().to_vec(), Vec::new())));
        for (id, lease) in leases {
            table_rows.push((Table::Lease, lease::row(id).to_vec(), lease.encode().to_vec()));
        }
        for (member, kind) in read_alarms(database, &mut warnings)? {
            table_rows.push((Table::Alarm, alarm_row(member.0, kind as u8), Vec::new()));
        }
        for (key, value) in read_auth(database, &mut warnings)?.rows() {
            table_rows.push((Table::Auth, key, value));
        }
        Ok(RestorePlan { database, state, key_count, links: keys.links, table_rows, warnings })
    }

    /// Returns the revision of the restored store.
    pub fn revision(&self) -> Revision {
        self.state.revision
    }

    /// Returns the number of keys that exist in the restored store.
    pub fn key_count(&self) -> u64 {
        self.key_count
    }

    /// Returns a message for each item of the file that is left out because it has no effect in etcd.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns whether the file holds nothing that a new cluster lacks.
    pub(super) fn is_empty(&self) -> bool {
        self.state.revision == Revision::INITIAL && self.table_rows.is_empty()
    }

    /// Calls `visit` for each version of a key that is to be restored, in revision order, with the sequence number of
    /// the key's previous version. `on_row` receives the key and the value of every row, even of an obsolete one.
    pub(super) fn for_each_version<E: From<Error>>(
        &self,
        mut on_row: impl FnMut(&[u8], &[u8]),
        mut visit: impl FnMut(KeyRow<'_>, Option<Seq>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut position = 0;
        self.database.for_each_row("key", |key, value| {
            on_row(key, value);
            if !self.links.is_obsolete(position) {
                visit(KeyRow::parse(key, value)?, self.links.previous_seq(position))?;
            }
            position = next_position(position)?;
            Ok(())
        })
    }
}

fn next_position(position: u32) -> Result<u32, Error> {
    position
        .checked_add(1)
        .ok_or_else(|| Error::Corrupt(format!("it has more than {position} versions of keys")))
}

/// A row of the `key` bucket that is valid by itself.
pub(super) struct KeyRow<'a> {
    pub main: Revision,
    pub sub: u32,
    pub is_tombstone: bool,
    /// The value of the row. All its fields are empty in the row that `--bump-revision` writes.
    pub kv: KeyValue<'a>,
}

impl<'a> KeyRow<'a> {
    fn parse(key: &[u8], value: &'a [u8]) -> Result<KeyRow<'a>, Error> {
        let row = RowKey::parse(key).zip(KeyValue::parse(value));
        let ((main, sub, is_tombstone), kv) = row.ok_or_else(|| Error::malformed_row("key", key))?;
        let row = KeyRow { main, sub, is_tombstone, kv };
        let is_well_formed = if row.is_bump() {
            value.is_empty() && !is_tombstone && sub == 0 && main >= Revision::INITIAL
        } else {
            main > Revision::INITIAL
                && (!is_tombstone || kv == KeyValue { key: kv.key, ..KeyValue::default() })
        };
        if !is_well_formed || main.0 > REVISION_MAX {
            return Err(Error::malformed_row("key", key));
        }
        let KeyValue { key: _, create_revision, mod_revision, version, value: _, lease: _ } = kv;
        // Each put of a key takes a revision of its own, and only the first has version 1.
        let numbers_fit = || {
            mod_revision == main.0
                && (2..=main.0).contains(&create_revision)
                && (1..=main.0 - create_revision + 1).contains(&version)
                && (version == 1) == (create_revision == main.0)
        };
        if !is_tombstone && !row.is_bump() && !numbers_fit() {
            return Err(row.inconsistent(&format!(
                "cannot have create revision {create_revision}, mod revision {mod_revision} and version \
                 {version}"
            )));
        }
        Ok(row)
    }

    fn is_bump(&self) -> bool {
        self.kv.key.is_empty()
    }

    fn inconsistent(&self, problem: &str) -> Error {
        Error::Inconsistent(format!(
            "key \"{}\" at revision {} {problem}",
            self.kv.key.escape_ascii(),
            self.main
        ))
    }
}

/// The newest row of a key so far. All fields but the position are zero for a tombstone.
#[derive(Clone, Copy)]
struct NewestRow {
    /// The position of the row in the `key` bucket.
    position: u32,
    create_revision: i64,
    version: i64,
    lease: LeaseId,
}

impl NewestRow {
    fn is_live(&self) -> bool {
        self.version > 0
    }
}

/// The keys whose hash leaves `remainder` when it is divided by `divisor`.
#[derive(Clone, Copy)]
struct Partition {
    divisor: u64,
    remainder: u64,
}

impl Partition {
    const ALL: Partition = Partition { divisor: 1, remainder: 0 };

    fn contains(self, key: &[u8]) -> bool {
        self.divisor == 1 || {
            let mut hasher = DefaultHasher::new();
            hasher.write(key);
            hasher.finish() % self.divisor == self.remainder
        }
    }

    fn halves(self) -> [Partition; 2] {
        [0, self.divisor]
            .map(|step| Partition { divisor: 2 * self.divisor, remainder: self.remainder + step })
    }
}

/// Checks the rows of the `key` bucket against each other, finds the obsolete ones, and links the others.
///
/// The versions of one key do not depend on those of another. When the keys no longer fit in memory, half of them are
/// therefore left to a later pass over the rows.
struct KeyChecker {
    /// The compaction revision of the file.
    compacted: Revision,
    /// Whether the restore compacts at a revision after all rows.
    compacts_all: bool,
    /// The keys that the current pass checks, and those that are left to later passes.
    partition: Partition,
    postponed: Vec<Partition>,
    newest: KeyMap<NewestRow>,
    key_bytes_max: usize,
    links: RowLinks,
    row_count: u32,
    /// The position of the last row of the current pass that is not after the compaction revision.
    last_compacted_position: Option<u32>,
    /// The main revision and sub revision of the last row.
    last: (Revision, u32),
    /// The revision of the last row that `--bump-revision` wrote.
    bumped: Option<Revision>,
}

impl KeyChecker {
    fn new(compacted: Revision, compacts_all: bool, key_bytes_max: usize) -> KeyChecker {
        KeyChecker {
            compacted,
            compacts_all,
            partition: Partition::ALL,
            postponed: vec![Partition::ALL],
            newest: KeyMap::new(),
            key_bytes_max,
            links: RowLinks::default(),
            row_count: 0,
            last_compacted_position: None,
            last: (Revision(0), 0),
            bumped: None,
        }
    }

    /// Prepares for the first row, or returns false if all keys have been checked.
    fn begin_pass(&mut self) -> bool {
        let Some(partition) = self.postponed.pop() else { return false };
        self.newest = KeyMap::new();
        self.partition = partition;
        self.row_count = 0;
        self.last_compacted_position = None;
        self.last = (Revision(0), 0);
        self.bumped = None;
        true
    }

    /// Leaves half of the keys of the current pass to a later one.
    fn postpone_half(&mut self) {
        let [kept, postponed] = self.partition.halves();
        self.partition = kept;
        self.postponed.push(postponed);
        self.newest.retain(|key| kept.contains(key));
    }

    fn add(&mut self, row: KeyRow<'_>) -> Result<(), Error> {
        let KeyRow { main, sub, .. } = row;
        if (main, sub) <= self.last || Some(main) == self.bumped {
            return Err(row.inconsistent("has the same revision as the row before it"));
        }
        if main > self.compacted {
            self.check_follows_previous_row(&row)?;
        }
        let position = self.row_count;
        self.row_count = next_position(position)?;
        self.last = (main, sub);
        if row.is_bump() {
            self.bumped = Some(main);
            self.links.mark_obsolete(position);
        } else if self.partition.contains(row.kv.key) {
            self.add_version(&row, position)?;
        }
        Ok(())
    }

    /// Makes `row` the newest one of its key.
    fn add_version(&mut self, row: &KeyRow<'_>, position: u32) -> Result<(), Error> {
        let KeyValue { key, create_revision, mod_revision: _, version, value: _, lease } = row.kv;
        let older =
            self.newest.insert(key, NewestRow { position, create_revision, version, lease: LeaseId(lease) });
        if row.main > self.compacted {
            KeyChecker::check_follows_previous_version(row, older).map_err(|error| match error {
                Error::Inconsistent(problem) if self.lacks_compacted_version(row, older) => {
                    Error::LostVersion { problem, revision: row.main.0 }
                }
                error => error,
            })?;
        } else {
            self.last_compacted_position = Some(position);
        }
        if let Some(older) = older {
            if older.is_live() && (self.compacts_all || row.main <= self.compacted) {
                self.links.mark_obsolete(older.position);
            }
            self.links.link(position, older.position);
        }
        // A tombstone exactly at the compaction revision stays, because a watch from there delivers it.
        if row.is_tombstone && (self.compacts_all || row.main < self.compacted) {
            self.links.mark_obsolete(position);
        }
        if self.newest.bytes() > self.key_bytes_max && self.partition.divisor < PASSES_MAX {
            self.postpone_half();
        }
        Ok(())
    }

    /// Returns whether `row` changes a key that existed at the compaction revision, although the rows up to that revision
    /// have no live version of it. `older` is the key's previous row.
    fn lacks_compacted_version(&self, row: &KeyRow<'_>, older: Option<NewestRow>) -> bool {
        let is_compacted_tombstone =
            |older: NewestRow| !older.is_live() && Some(older.position) <= self.last_compacted_position;
        self.compacted > Revision::INITIAL
            && row.kv.create_revision <= self.compacted.0
            && older.is_none_or(is_compacted_tombstone)
    }

    /// Checks that a row after the compaction revision directly follows the previous row.
    fn check_follows_previous_row(&self, row: &KeyRow<'_>) -> Result<(), Error> {
        if row.is_bump() {
            return Err(Error::Inconsistent(format!("revision {} is empty but not compacted", row.main)));
        }
        let previous = self.last.0.max(self.compacted).max(Revision::INITIAL);
        let continues_transaction = row.sub.checked_sub(1).is_some_and(|sub| (row.main, sub) == self.last);
        if !continues_transaction && (row.main, row.sub) != (previous.next(), 0) {
            return Err(Error::Inconsistent(format!(
                "changes are missing between revisions {previous} and {}, which are not compacted",
                row.main
            )));
        }
        Ok(())
    }

    /// Checks that a row after the compaction revision directly follows the previous version of its key.
    fn check_follows_previous_version(row: &KeyRow<'_>, older: Option<NewestRow>) -> Result<(), Error> {
        let found = (row.kv.create_revision, row.kv.version);
        let expected = match older.filter(NewestRow::is_live) {
            None if row.is_tombstone => return Err(row.inconsistent("is deleted but does not exist")),
            Some(_) if row.is_tombstone => return Ok(()),
            Some(live) => (live.create_revision, live.version + 1),
            None => (row.main.0, 1),
        };
        if found != expected {
            return Err(row.inconsistent(&format!(
                "has create revision {} and version {}, but its earlier rows imply {} and {}",
                found.0, found.1, expected.0, expected.1
            )));
        }
        Ok(())
    }

    /// Checks that the lease of every key exists. etcd removes a lease and its keys in one transaction.
    fn check_leases(&self, leases: &BTreeSet<LeaseId>) -> Result<(), Error> {
        let is_missing = |id: LeaseId| id != LeaseId::NONE && !leases.contains(&id);
        match self.newest.iter().find(|(_, live)| is_missing(live.lease)) {
            None => Ok(()),
            Some((key, live)) => Err(Error::Inconsistent(format!(
                "key \"{}\" is attached to lease {:x}, which does not exist",
                key.escape_ascii(),
                live.lease.0
            ))),
        }
    }
}

/// Returns the compaction revision. A compaction that etcd had scheduled but not finished counts as well.
///
/// # Errors
///
/// Returns an error if a page cannot be read, or if a row is malformed.
pub fn read_compaction_revision(database: &Database<'_>) -> Result<Revision, Error> {
    let meta = database.rows("meta")?;
    let mut compacted = Revision::NEVER_COMPACTED;
    for name in ["finishedCompactRev", "scheduledCompactRev"].map(str::as_bytes) {
        if let Some(key) = meta.get(name) {
            let main = RowKey::parse(key).map(|(main, ..)| main).filter(|main| main.0 <= REVISION_MAX);
            compacted = compacted.max(main.ok_or_else(|| Error::malformed_row("meta", name))?);
        }
    }
    Ok(compacted)
}

/// Returns the leases of a snapshot file.
///
/// # Errors
///
/// Returns an error if a page cannot be read, or if a row is malformed.
pub fn read_leases(database: &Database<'_>) -> Result<BTreeMap<LeaseId, Lease>, Error> {
    let mut leases = BTreeMap::new();
    database.for_each_row("lease", |key, value| {
        let is_valid = |[id, ttl, remaining]: &[i64; 3]| {
            *id != 0
                && key == id.to_be_bytes()
                && [ttl, remaining].iter().all(|ttl| (0..=TTL_MAX).contains(*ttl))
        };
        let fields = decode_varint_fields(value).filter(is_valid);
        let [id, ttl, remaining] = fields.ok_or_else(|| Error::malformed_row("lease", key))?;
        leases.insert(LeaseId(id), Lease { ttl, remaining });
        Ok::<_, Error>(())
    })?;
    Ok(leases)
}

fn alarm_row(member: u64, kind: u8) -> Vec<u8> {
    [&member.to_be_bytes()[..], &[kind]].concat()
}

/// Returns the alarms of a snapshot file, and adds a message to `warnings` for each one that is left out.
///
/// # Errors
///
/// Returns an error if a page cannot be read, or if a row is malformed.
pub fn read_alarms(
    database: &Database<'_>,
    warnings: &mut Vec<String>,
) -> Result<Vec<(MemberId, AlarmKind)>, Error> {
    let mut alarms = Vec::new();
    for key in database.rows("alarm")?.into_keys() {
        let [member, kind] = decode_varint_fields(&key).ok_or_else(|| Error::malformed_row("alarm", &key))?;
        let row = u8::try_from(kind).ok().map(|kind| alarm_row(member as u64, kind));
        match row.and_then(|row| parse_alarm_row(&row)) {
            Some(alarm) => alarms.push(alarm),
            None => {
                warnings.push(format!("left out an alarm of member {member:x} with the unknown type {kind}"))
            }
        }
    }
    Ok(alarms)
}

/// Reads the auth buckets, and adds a message to `warnings` for each role of which a part is left out. Users and
/// roles have the same encoding there as in Kontiki's auth table.
///
/// # Errors
///
/// Returns an error if a page cannot be read, or if a row is malformed.
pub fn read_auth(database: &Database<'_>, warnings: &mut Vec<String>) -> Result<Auth, Error> {
    let state = database.rows("auth")?;
    let enabled = state.get(&b"authEnabled"[..]).is_some_and(|value| value[..] == [1]);
    let revision = match state.get(&b"authRevision"[..]) {
        Some(value) => value[..].try_into().ok().map(u64::from_be_bytes),
        None => Some(0),
    };
    let revision = revision.filter(|revision| *revision <= REVISION_MAX as u64);
    // As in etcd, the auth revision is 1 if authentication has never been configured.
    let revision = revision.ok_or_else(|| Error::malformed_row("auth", b"authRevision"))?.max(1);
    let mut rows = vec![AuthRow::State(enabled, revision)];
    for (name, value) in database.rows("authUsers")? {
        let user = auth::parse_user(&value).ok_or_else(|| Error::malformed_row("authUsers", &name))?;
        rows.push(AuthRow::User(name, user));
    }
    for (name, value) in database.rows("authRoles")? {
        let (role, unknown) =
            auth::parse_role(&value).ok_or_else(|| Error::malformed_row("authRoles", &name))?;
        if unknown > 0 {
            warnings.push(format!(
                "left out {unknown} permissions of role \"{}\", which have an unknown type and allow nothing",
                name.escape_ascii()
            ));
        }
        rows.push(AuthRow::Role(name, role));
    }
    Ok(Auth::from_rows(rows))
}

/// Decodes a protobuf message that has only varint fields numbered 1 to `N`. Missing fields are zero.
fn decode_varint_fields<const N: usize>(mut message: &[u8]) -> Option<[i64; N]> {
    let mut fields = [0; N];
    while let Some((&tag, rest)) = message.split_first() {
        let field = fields.get_mut(usize::from(tag >> 3).checked_sub(1)?)?;
        let (number, rest) = wire::read_varint(rest).filter(|_| tag & 7 == 0)?;
        *field = number as i64;
        message = rest;
    }
    Some(fields)
}
