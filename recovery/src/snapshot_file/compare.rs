//! Compares the store of a [`PassiveFollower`] with etcd's database after the same entry.
//!
//! Versions of keys never change, so only those after a given revision are compared, byte for byte. The other tables are
//! small, and are compared in full. The members are left to the caller, which knows how etcd records them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;
use std::time::Instant;

use engine::auth::Auth;
use engine::lease;
use engine::mvcc::index::Table;
use engine::mvcc::range::Progress;
use engine::mvcc::{BucketScan, CacheMiss, RowKey, RowPurpose, View};
use engine::replica::{Fatal, PassiveFollower};
use engine::types::{LeaseId, Revision, Seq};
use engine::wire::KeyValue;
use storage::disk::Disk;
use storage::pager;
use storage::sched::Budget;

use crate::snapshot_file::read::{self, Database};
use crate::snapshot_file::restore::{read_alarms, read_auth, read_compaction_revision, read_leases};

/// The bytes of the store's rows that are read ahead of etcd's.
const BUFFER_BYTES: usize = 1 << 20;

/// The reason why a store has not been found equal to etcd's database.
#[derive(Debug, thiserror::Error)]
pub enum CompareError {
    /// The contents differ in the way that the text describes. It names keys and users, but no value or password.
    #[error("{0}")]
    Different(String),
    /// etcd lacks the version that the text describes, probably because its last compaction has lost it.
    #[error("{0}")]
    Lost(String),
    /// etcd's database cannot be read.
    #[error(transparent)]
    Database(#[from] read::Error),
    /// The store cannot be read.
    #[error(transparent)]
    Store(#[from] Fatal),
}

/// A row of etcd's bucket `key`, with its value.
type Row = (RowKey, Vec<u8>);

/// Compares the store of `follower` with `database`, which must have applied the same entries. Returns the number of versions of keys
/// that it has compared, which are those after revision `after` that no compaction has removed.
///
/// `is_compacting` is whether etcd has yet to delete some of the versions that its last compaction has made obsolete.
///
/// # Errors
///
/// Returns [`CompareError::Different`] or [`CompareError::Lost`] for the first difference, and another error if a read fails.
pub fn compare(
    follower: &mut PassiveFollower,
    disk: &mut dyn Disk,
    clock: &dyn Fn() -> Instant,
    database: &Database<'_>,
    after: Revision,
    is_compacting: bool,
) -> Result<u64, CompareError> {
    let mut reader = StoreReader { follower, disk, clock };
    reader.compare_tables(database)?;
    reader.compare_keys(database, after, is_compacting)
}

/// Reads the published store, and waits for its cache misses.
struct StoreReader<'a> {
    follower: &'a mut PassiveFollower,
    disk: &'a mut dyn Disk,
    clock: &'a dyn Fn() -> Instant,
}

impl StoreReader<'_> {
    fn read<T>(
        &mut self,
        step: impl FnMut(&View<'_, pager::Writer>) -> Result<T, CacheMiss>,
    ) -> Result<T, Fatal> {
        self.follower.read(self.disk, self.clock, step)
    }

    fn compare_tables(&mut self, database: &Database<'_>) -> Result<(), CompareError> {
        let mut leases = BTreeMap::new();
        let mut last: Option<LeaseId> = None;
        self.read(|view| {
            let mut rows = match last {
                None => view.index.rows(Table::Lease, &[]),
                Some(id) => view.index.rows_after(Table::Lease, &[], &lease::row(id)),
            };
            while let Some((key, value)) = rows.next()? {
                let malformed = || CacheMiss::Corrupt("the row of a lease is malformed".into());
                let (id, lease) = lease::parse_row(key, &value).ok_or_else(malformed)?;
                leases.insert(id, lease.ttl);
                last = Some(id);
            }
            Ok(())
        })?;
        // Whether etcd stores the remaining time of a lease depends on its release and its flags.
        let theirs = read_leases(database)?.into_iter().map(|(id, lease)| (id, lease.ttl)).collect();
        if let Some((id, ours, theirs)) = first_difference(&leases, &theirs) {
            let ttl = |ttl: Option<&i64>| ttl.map_or("none".to_owned(), i64::to_string);
            return Err(different(&format!("the TTL of lease {:x}", id.0), ttl(ours), ttl(theirs)));
        }

        let store = self.follower.replica().store();
        let theirs = BTreeSet::from_iter(read_alarms(database, &mut Vec::new())?);
        check_equal("the list of alarms", BTreeSet::from_iter(store.alarms()), theirs)?;
        compare_auth(store.published_auth(), &read_auth(database, &mut Vec::new())?)?;
        let compacted = [store.published_state().compacted, read_compaction_revision(database)?];
        check_equal("the compaction revision", compacted[0].0.max(0), compacted[1].0.max(0))
    }

    fn compare_keys(
        &mut self,
        database: &Database<'_>,
        after: Revision,
        is_compacting: bool,
    ) -> Result<u64, CompareError> {
        let state = self.follower.replica().store().published_state();
        // Only the versions up to the compaction need a scan of the index, which tells those that it has kept.
        let kept_at = if after < state.compacted { state.compacted } else { Revision::NEVER_COMPACTED };
        let mut scan = BucketScan::new(RowPurpose::Image, kept_at, state.revision);
        scan.skip_to(Seq(self.read(|view| view.history.last_seq_at(after))?.0 + 1));
        // The releases of etcd keep different tombstones in a compaction. The row of a bump is empty, and is no version.
        let is_compared = |key: &[u8], value: &[u8]| {
            let is_kept =
                |(main, _, is_tombstone)| main > after && !(is_tombstone && main <= state.compacted);
            !value.is_empty() && RowKey::parse(key).is_none_or(is_kept)
        };
        let mut ours = Rows { scan: Some(scan), buffered: VecDeque::new(), is_compared: &is_compared };

        let (mut count, mut revision) = (0, after.max(state.compacted));
        database.for_each_row_from("key", &RowKey::new(Revision(after.0 + 1), 0, false), |key, value| {
            let malformed = || read::Error::Corrupt("a revision is malformed".into());
            let (main, ..) = RowKey::parse(key).ok_or_else(malformed)?;
            revision = revision.max(main);
            if !is_compared(key, value) {
                return Ok(());
            }
            match ours.peek(self)? {
                Some((next, next_value)) if **next == *key && next_value == value => {}
                Some((next, _)) if **next == *key => {
                    return Err(differs_at(key, value, "differs from etcd's"));
                }
                Some((next, next_value)) if **next < *key => {
                    return Err(missing_in_etcd(next, next_value, state.compacted));
                }
                _ if is_compacting && main <= state.compacted => return Ok(()),
                _ => return Err(differs_at(key, value, "is only in etcd")),
            }
            ours.buffered.pop_front();
            count += 1;
            Ok(())
        })?;
        if let Some((key, value)) = ours.peek(self)? {
            return Err(missing_in_etcd(key, value, state.compacted));
        }
        check_equal("the revision", state.revision.0, revision.max(Revision::INITIAL).0)?;
        Ok(count)
    }
}

/// The rows of the store that have not been compared yet.
struct Rows<'a> {
    /// The scan, until it has ended.
    scan: Option<BucketScan>,
    buffered: VecDeque<Row>,
    is_compared: &'a dyn Fn(&[u8], &[u8]) -> bool,
}

impl Rows<'_> {
    fn peek(&mut self, reader: &mut StoreReader<'_>) -> Result<Option<&Row>, Fatal> {
        while self.buffered.is_empty()
            && let Some(scan) = &mut self.scan
        {
            let mut bytes = 0;
            let progress = reader.read(|view| {
                scan.advance(view, &mut { Budget::SLICE }, |row| {
                    if (self.is_compared)(&row.key, row.value) {
                        self.buffered.push_back((row.key, row.value.to_vec()));
                        bytes += row.value.len();
                    }
                    bytes < BUFFER_BYTES
                })
            })?;
            if matches!(progress, Progress::Done(())) {
                self.scan = None;
            }
        }
        Ok(self.buffered.front())
    }
}

fn compare_auth(ours: &Auth, theirs: &Auth) -> Result<(), CompareError> {
    check_equal("whether authentication is enabled", ours.enabled, theirs.enabled)?;
    check_equal("the auth revision", ours.revision, theirs.revision)?;
    // The first byte of a row's key is its kind, and the rest is the name. The row of the two values above has none.
    let named_rows =
        |auth: &Auth| BTreeMap::from_iter(auth.rows().into_iter().filter(|(key, _)| key.len() > 1));
    let [ours, theirs] = [ours, theirs].map(named_rows);
    match first_difference(&ours, &theirs) {
        Some((key, ..)) => {
            let name = key[1..].escape_ascii();
            Err(CompareError::Different(format!("the user or role \"{name}\" differs from etcd's")))
        }
        None => Ok(()),
    }
}

/// Returns a key that has another value in each map, or none in one of them, and these two values.
fn first_difference<'m, K: Ord, V: PartialEq>(
    ours: &'m BTreeMap<K, V>,
    theirs: &'m BTreeMap<K, V>,
) -> Option<(&'m K, Option<&'m V>, Option<&'m V>)> {
    let mut pairs = ours.keys().chain(theirs.keys()).map(|key| (key, ours.get(key), theirs.get(key)));
    pairs.find(|(_, ours, theirs)| ours != theirs)
}

fn check_equal<T: Debug + PartialEq>(subject: &str, ours: T, theirs: T) -> Result<(), CompareError> {
    if ours == theirs { Ok(()) } else { Err(different(subject, format!("{ours:?}"), format!("{theirs:?}"))) }
}

fn different(subject: &str, ours: String, theirs: String) -> CompareError {
    CompareError::Different(format!("{subject} is {ours} in Kontiki and {theirs} in etcd"))
}

/// Returns the error for a version that only the store has, given the key and the value of its row.
///
/// If a transaction deletes a key and creates it again, etcd's compaction at exactly that revision removes the new version.
fn missing_in_etcd(row: &[u8], value: &[u8], compacted: Revision) -> CompareError {
    let follows_a_change = RowKey::parse(row).is_some_and(|(main, sub, _)| main == compacted && sub > 0);
    if follows_a_change && KeyValue::parse(value).is_some_and(|kv| kv.version == 1) {
        CompareError::Lost(describe(row, value))
    } else {
        differs_at(row, value, "is not in etcd")
    }
}

fn differs_at(row: &[u8], value: &[u8], problem: &str) -> CompareError {
    CompareError::Different(format!("{} {problem}", describe(row, value)))
}

/// Describes a version by the key and the value of its row.
fn describe(row: &[u8], value: &[u8]) -> String {
    let key = KeyValue::parse(value).unwrap_or_default().key.escape_ascii();
    let revision = RowKey::parse(row).map_or(0, |(main, ..)| main.0);
    format!("the version of the key \"{key}\" at revision {revision}")
}
