//! Collects what a history says about some keys: their values at one revision, their deletions, and their last versions.
//!
//! A snapshot file, the segments of a backup and a watch all deliver versions in the order of their revisions, so
//! [`SavedKeys`] serves all three. The names of the keys are in memory, and the values in a temporary file.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use engine::mvcc::RowKey;
use engine::wire;
use net::pb::mvccpb::KeyValue;
use recovery::snapshot_file::read::{self, Database};
use sha2::{Digest, Sha256};

use crate::error::Error;
use crate::time::Time;

/// A function that tells whether a value is *terminating*: its owner has marked it for deletion, and will delete it
/// again if it comes back. Kubernetes does that with a `deletionTimestamp`.
pub type IsTerminating = fn(&[u8]) -> bool;

/// The versions of some keys that are needed to undo a change.
///
/// Up to the [point](SavedKeys::set_point), a version changes `keys` and `deletions`. A later one changes only
/// `last_versions`, which therefore shows what `keys` lacks.
#[derive(Debug)]
pub struct SavedKeys {
    /// The keys that exist at the point, or at the end of the history while there is no point.
    pub keys: BTreeMap<Bytes, SavedKey>,
    /// The deletions by their revision. They are recorded only while there is no point.
    pub deletions: BTreeMap<i64, SavedDeletion>,
    /// The last version that was written for each key, before or after the point.
    pub last_versions: BTreeMap<Bytes, LastVersion>,
    /// The revision at which the history begins. Earlier versions have been compacted, unless they were still current.
    pub first_revision: i64,
    point: Option<i64>,
    is_terminating: IsTerminating,
    values: File,
    values_bytes: u64,
}

/// One version of a key, whose value [`SavedKeys::value`] returns.
#[derive(Clone, Copy, Debug, Default)]
pub struct SavedKey {
    /// The revision at which the key was created.
    pub create_revision: i64,
    /// The ID of the key's lease, or 0.
    pub lease: i64,
    /// The size of the value.
    pub value_bytes: usize,
    /// The digest of the value.
    pub digest: ValueDigest,
    /// Whether the value is marked for deletion.
    pub state: KeyState,
    slot: Slot,
}

/// Whether a version of a key is [terminating](IsTerminating).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyState {
    /// The version is not marked for deletion.
    #[default]
    Active,
    /// The version is marked for deletion.
    Terminating {
        /// The first and the last revision at which the key had its last active version, if the history has that.
        last_active: Option<(i64, i64)>,
    },
}

/// The place of a value in the temporary file.
#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    offset: u64,
    size_bytes: usize,
}

/// The keys that one revision has deleted.
#[derive(Clone, Debug, Default)]
pub struct SavedDeletion {
    /// When a backup received the revision. Other sources have no times.
    pub time: Option<Time>,
    /// Each key with the version that was deleted, or with `None` if that version has been compacted.
    pub keys: Vec<(Bytes, Option<SavedKey>)>,
}

/// The last write to a key.
#[derive(Clone, Copy, Debug)]
pub struct LastVersion {
    /// The revision of the write.
    pub revision: i64,
    /// The ID of the key's lease, or 0.
    pub lease: i64,
    /// Whether the value is marked for deletion.
    pub state: KeyState,
    /// The digest of the value. For a terminating one, it is that of the last active value, if the history has that.
    pub digest: ValueDigest,
    /// The revision at which the key has been deleted afterwards.
    pub deleted_at: Option<i64>,
}

/// The first half of the SHA-256 digest of a value, by which values are compared without keeping them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ValueDigest([u8; 16]);

impl ValueDigest {
    /// Returns the digest of `value`.
    pub fn of(value: &[u8]) -> ValueDigest {
        let mut digest = ValueDigest::default();
        digest.0.copy_from_slice(&Sha256::digest(value)[..16]);
        digest
    }
}

impl SavedKeys {
    /// Returns an empty collection for a history that begins at `first_revision`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TemporaryFile`] if the file for the values cannot be created.
    pub fn new(first_revision: i64, is_terminating: IsTerminating) -> Result<SavedKeys, Error> {
        Ok(SavedKeys {
            keys: BTreeMap::new(),
            deletions: BTreeMap::new(),
            last_versions: BTreeMap::new(),
            first_revision,
            point: None,
            is_terminating,
            values: tempfile::tempfile().map_err(Error::TemporaryFile)?,
            values_bytes: 0,
        })
    }

    /// Makes `revision` the last one whose versions change `keys`. No later version may have been added.
    pub fn set_point(&mut self, revision: i64) {
        self.point = Some(revision);
    }

    /// Adds the next version of a key, which is a deletion if its `version` is 0. `time` is when a backup received it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TemporaryFile`] if the value cannot be written.
    pub fn add(&mut self, kv: &KeyValue, time: Option<Time>) -> Result<(), Error> {
        let KeyValue { ref key, ref value, create_revision, mod_revision, version, lease } = *kv;
        let kv = wire::KeyValue { key, value, create_revision, mod_revision, version, lease };
        self.add_borrowed(kv, time)
    }

    pub(crate) fn add_borrowed(&mut self, kv: wire::KeyValue<'_>, time: Option<Time>) -> Result<(), Error> {
        // All maps share one copy of each name.
        let known = self.last_versions.get_key_value(kv.key).map(|(key, _)| key.clone());
        let key = known.unwrap_or_else(|| Bytes::copy_from_slice(kv.key));
        if kv.version == 0 {
            self.add_deletion(key, kv.mod_revision, time);
            return Ok(());
        }
        let digest = ValueDigest::of(kv.value);
        let last = self.next_version(&kv, digest);
        self.last_versions.insert(key.clone(), last);
        if self.is_after_point(kv.mod_revision) {
            return Ok(());
        }
        let slot = self.slot_for(&key, kv.value.len());
        self.values.write_all_at(kv.value, slot.offset).map_err(Error::TemporaryFile)?;
        let wire::KeyValue { key: _, value, create_revision, mod_revision: _, version: _, lease } = kv;
        let value_bytes = value.len();
        self.keys
            .insert(key, SavedKey { create_revision, lease, value_bytes, digest, state: last.state, slot });
        Ok(())
    }

    /// Returns what is known about a key after the write `kv`, whose value has `digest`.
    fn next_version(&self, kv: &wire::KeyValue<'_>, digest: ValueDigest) -> LastVersion {
        let revision = kv.mod_revision;
        let mut next =
            LastVersion { revision, lease: kv.lease, state: KeyState::Active, digest, deleted_at: None };
        if !(self.is_terminating)(kv.value) {
            return next;
        }
        // A write that creates the key has no predecessor, also if the history lacks the deletion before it.
        let previous =
            self.last_versions.get(kv.key).filter(|previous| previous.revision >= kv.create_revision);
        next.digest = previous.map_or(digest, |previous| previous.digest);
        next.state = match previous {
            None => KeyState::Terminating { last_active: None },
            Some(&LastVersion { state: KeyState::Active, revision: first, .. }) => {
                KeyState::Terminating { last_active: Some((first, revision.saturating_sub(1))) }
            }
            Some(previous) => previous.state,
        };
        next
    }

    fn add_deletion(&mut self, key: Bytes, revision: i64, time: Option<Time>) {
        if let Some(last) = self.last_versions.get_mut(&key) {
            last.deleted_at = Some(revision);
        }
        if self.is_after_point(revision) {
            return;
        }
        // A snapshot may still hold some compacted versions, but nothing shows that it holds the last one of a key.
        let deleted = self.keys.remove(&key).filter(|_| revision > self.first_revision);
        if self.point.is_none() && revision >= self.first_revision {
            let deletion = self.deletions.entry(revision).or_default();
            deletion.time = time;
            deletion.keys.push((key, deleted));
        }
    }

    fn is_after_point(&self, revision: i64) -> bool {
        self.point.is_some_and(|point| revision > point)
    }

    /// Returns the place for a new value of `key`. Nothing refers to a value that has been overwritten, so its place is
    /// used again. A key that is written very often would otherwise fill the disk.
    fn slot_for(&mut self, key: &Bytes, size_bytes: usize) -> Slot {
        if let Some(overwritten) = self.keys.get(key).filter(|saved| saved.slot.size_bytes >= size_bytes) {
            return overwritten.slot;
        }
        let slot = Slot { offset: self.values_bytes, size_bytes };
        self.values_bytes += size_bytes as u64;
        slot
    }

    /// Returns the value of a version from `keys` or `deletions`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TemporaryFile`] if the value cannot be read.
    pub fn value(&self, key: &SavedKey) -> Result<Bytes, Error> {
        let mut value = vec![0; key.value_bytes];
        self.values.read_exact_at(&mut value, key.slot.offset).map_err(Error::TemporaryFile)?;
        Ok(value.into())
    }
}

/// Visits all versions of all keys, oldest first. As in a watch event, a deletion has only a key and a revision.
pub(crate) fn for_each_version<E: From<read::Error>>(
    database: &Database<'_>,
    mut visit: impl FnMut(wire::KeyValue<'_>) -> Result<(), E>,
) -> Result<(), E> {
    database.for_each_row("key", |row, value| match (RowKey::parse(row), wire::KeyValue::parse(value)) {
        (Some((revision, _, true)), Some(kv)) => {
            visit(wire::KeyValue { key: kv.key, mod_revision: revision.0, ..Default::default() })
        }
        (Some(_), Some(kv)) => visit(kv),
        _ => Err(read::Error::Corrupt("a version of a key is malformed".into()).into()),
    })
}

/// Returns the revision of the last compaction that a snapshot records, whether or not it has finished.
pub(crate) fn compaction_revision(database: &Database<'_>) -> Result<Option<i64>, read::Error> {
    let meta = database.rows("meta")?;
    let rows = ["finishedCompactRev", "scheduledCompactRev"].map(|name| meta.get(name.as_bytes()));
    Ok(rows.into_iter().filter_map(|row| Some(RowKey::parse(row?)?.0.0)).max())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_terminating(value: &[u8]) -> bool {
        value.ends_with(b"!")
    }

    /// Adds one version for each word, from revision 2 on. `a=x` is a write, and `a` a deletion.
    fn add_all(saved: &mut SavedKeys, versions: &str) {
        for (mod_revision, word) in (2..).zip(versions.split(' ')) {
            let (key, value) = word.split_once('=').unwrap_or((word, ""));
            let kv = wire::KeyValue {
                create_revision: saved
                    .keys
                    .get(key.as_bytes())
                    .map_or(mod_revision, |old| old.create_revision),
                key: key.as_bytes(),
                value: value.as_bytes(),
                mod_revision,
                version: i64::from(word.contains('=')),
                ..Default::default()
            };
            saved.add_borrowed(kv, None).unwrap();
        }
    }

    fn deleted_values(saved: &SavedKeys) -> Vec<(i64, Option<Bytes>)> {
        let value = |deletion: &SavedDeletion| deletion.keys[0].1.map(|key| saved.value(&key).unwrap());
        saved.deletions.iter().map(|(revision, deletion)| (*revision, value(deletion))).collect()
    }

    #[test]
    fn each_deletion_keeps_its_value_while_overwritten_ones_take_no_space() {
        let mut saved = SavedKeys::new(1, is_terminating).unwrap();
        add_all(&mut saved, "a=one a=2 a=tri a a=4 a=five a a=6");
        assert_eq!(deleted_values(&saved), [(5, Some("tri".into())), (8, Some("five".into()))]);
        assert_eq!(saved.value(&saved.keys[&b"a"[..]]).unwrap(), "6");
        assert_eq!(saved.values_bytes, "tri4five6".len() as u64);
    }

    #[test]
    fn deletion_at_the_compaction_has_no_value_and_earlier_ones_are_unknown() {
        let mut saved = SavedKeys::new(6, is_terminating).unwrap();
        add_all(&mut saved, "a=1 b=1 c=1 a b c");
        assert_eq!(deleted_values(&saved), [(6, None), (7, Some("1".into()))]);
        assert!(saved.keys.is_empty());
    }

    #[test]
    fn versions_after_the_point_change_only_the_last_versions() {
        let mut saved = SavedKeys::new(1, is_terminating).unwrap();
        saved.set_point(2);
        add_all(&mut saved, "a=1 a=2 b=1 a");
        assert_eq!(saved.keys.len(), 1);
        assert_eq!(saved.value(&saved.keys[&b"a"[..]]).unwrap(), "1");
        let last: Vec<_> =
            saved.last_versions.values().map(|last| (last.revision, last.deleted_at)).collect();
        assert_eq!(last, [(3, Some(5)), (4, None)]);
        assert!(saved.deletions.is_empty());
    }

    #[test]
    fn terminating_version_knows_when_its_key_was_last_active() {
        for (versions, last_active, value) in [
            ("a=1 a=2 b=1 a=3! a=4!", Some((3, 4)), "2"),
            ("a=1 a=2! a=3 a=4!", Some((4, 4)), "3"),
            ("a=1! a=2!", None, "1!"),
            ("a=1 a a=2!", None, "2!"),
        ] {
            let mut saved = SavedKeys::new(1, is_terminating).unwrap();
            add_all(&mut saved, versions);
            assert_eq!(saved.keys[&b"a"[..]].state, KeyState::Terminating { last_active }, "{versions}");
            assert_eq!(
                saved.last_versions[&b"a"[..]].digest,
                ValueDigest::of(value.as_bytes()),
                "{versions}"
            );
        }
    }
}
