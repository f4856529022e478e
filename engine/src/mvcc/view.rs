//! Read access to one version of the store: finds the version that a key has at a revision, and the record
//! that holds it.

use storage::pager::page::ReadPages;

use crate::lease::record::{self, Lease};
use crate::mvcc::CacheMiss;
use crate::mvcc::history::Records;
use crate::mvcc::index::IndexView;
use crate::mvcc::index::entry::{EntryStart, KeyEntry};
use crate::mvcc::index::table::Table;
use crate::mvcc::store::StoreState;
use crate::types::{LeaseId, Revision, Seq};
use crate::wire;

/// One version of the store, for reading.
///
/// A view is cheap to create and to copy. It borrows the index pages, so it must not be held while waiting.
/// An incremental task receives a new view for each step.
#[derive(Debug)]
pub struct View<'a, R> {
    /// The newest version of every key, and the metadata tables.
    pub index: IndexView<'a, R>,
    /// All versions that have not been reclaimed.
    pub history: &'a Records,
    /// The newest revision that this view contains.
    pub revision: Revision,
    /// The compaction revision. Requests for older revisions are rejected.
    pub compacted: Revision,
}

impl<R> Clone for View<'_, R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<R> Copy for View<'_, R> {}

/// A point in the history at which a read takes place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadPoint {
    /// The revision to read.
    pub revision: Revision,
    /// The last record that the read sees. Inside an open transaction, more records may follow at the same
    /// revision.
    pub last: Seq,
}

/// The metadata of one version of a key. It holds every number that a range filters or sorts by, but not the
/// key or the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyVersion {
    /// Sequence number of the version's history record.
    pub seq: Seq,
    /// Length of the encoded `KeyValue`, in bytes.
    pub wire_len: u32,
    /// The mod revision, at which this version was written.
    pub modified: Revision,
    /// The create revision of the key.
    pub created: Revision,
    /// The version number, which is 1 when the key is created.
    pub version: i64,
    /// The attached lease, or [`LeaseId::NONE`].
    pub lease: LeaseId,
}

impl KeyVersion {
    pub(super) fn of_entry(entry: &KeyEntry) -> KeyVersion {
        KeyVersion {
            seq: entry.seq,
            wire_len: entry.wire_len,
            modified: entry.modified,
            created: entry.created,
            version: entry.version,
            lease: entry.lease,
        }
    }

    /// Returns the length in bytes of the encoded `KeyValue` of this version without its value, if the key has `key_len` bytes.
    pub(crate) fn len_without_value(&self, key_len: usize) -> usize {
        let numbers = [self.created.0, self.modified.0, self.version, self.lease.0];
        wire::bytes_field_len(key_len) + numbers.into_iter().map(wire::int_field_len).sum::<usize>()
    }

    /// Returns the bytes that this version takes in a range response, if the key has `key_len` bytes.
    pub(super) fn listed_len(&self, key_len: usize, keys_only: bool) -> u64 {
        let len = if keys_only { self.len_without_value(key_len) } else { self.wire_len as usize };
        wire::message_field_len(len) as u64
    }
}

impl<R> View<'_, R> {
    /// Returns the view's current revision and compaction revision.
    pub fn state(&self) -> StoreState {
        StoreState { revision: self.revision, compacted: self.compacted }
    }

    /// Returns whether a key existed at `at`, if its index entry `newest` tells that without a search of the history.
    ///
    /// A key that was created later may have existed before, unless nothing at all has been deleted since.
    #[inline]
    pub(super) fn existed_at(&self, newest: EntryStart, at: ReadPoint) -> Option<bool> {
        // A tombstone that has come from a snapshot has the create revision 0.
        if newest.seq <= at.last {
            Some(!newest.tombstone)
        } else if (1..at.revision.0).contains(&newest.created.0) {
            Some(true)
        } else if newest.created > at.revision && !self.history.may_have_deletion_after(at.last) {
            Some(false)
        } else {
            None
        }
    }
}

impl<'a, R: ReadPages> View<'a, R> {
    /// Returns the read point of the view's newest revision.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if a chunk's record table must be loaded first.
    pub fn now(&self) -> Result<ReadPoint, CacheMiss> {
        self.at(self.revision)
    }

    /// Returns the read point of `revision`. The caller must have checked that the revision is not compacted,
    /// or have pinned it.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if a chunk's record table must be loaded first.
    ///
    /// # Panics
    ///
    /// Panics if `revision` is newer than the view.
    pub fn at(&self, revision: Revision) -> Result<ReadPoint, CacheMiss> {
        assert!(
            revision <= self.revision,
            "revision {revision} is newer than the view's revision {}",
            self.revision
        );
        Ok(ReadPoint { revision, last: self.history.last_seq_at(revision)? })
    }

    /// Returns the current version of `key`, or `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first.
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyVersion>, CacheMiss> {
        let entry = self.index.get(key)?.filter(KeyEntry::is_live);
        Ok(entry.map(|entry| KeyVersion::of_entry(&entry)))
    }

    /// Returns the version of `key` as of `at`, or `None` if the key did not exist then.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page or a record must be loaded first.
    pub(crate) fn get_at(&self, key: &[u8], at: ReadPoint) -> Result<Option<KeyVersion>, CacheMiss> {
        match self.index.get(key)? {
            Some(entry) => self.version_at(key, &entry, at),
            None => Ok(None),
        }
    }

    /// Returns the stored record of a lease, or `None` if the lease does not exist.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first, or if the lease's row is malformed.
    pub fn lease(&self, id: LeaseId) -> Result<Option<Lease>, CacheMiss> {
        let row = self.index.row(Table::Lease, &record::row(id))?;
        let parsed =
            row.map(|value| record::parse_row(&record::row(id), &value).ok_or_else(|| malformed_lease(id)));
        Ok(parsed.transpose()?.map(|(_, lease)| lease))
    }

    /// Iterates over the leases that follow `after` in the lease table, or over all of them if `after` is `None`.
    ///
    /// An item is a [`CacheMiss`] if an index page must be loaded first, or if its row is malformed.
    pub fn leases_after(
        &self,
        after: Option<LeaseId>,
    ) -> impl Iterator<Item = Result<LeaseId, CacheMiss>> + use<'a, R> {
        let mut rows = match after {
            None => self.index.rows(Table::Lease, &[]),
            Some(id) => self.index.rows_after(Table::Lease, &[], &record::row(id)),
        };
        let mut next = move || {
            let Some((key, value)) = rows.next()? else { return Ok(None) };
            let malformed = || CacheMiss::Corrupt(format!("malformed lease table row {key:?}"));
            Ok(Some(record::parse_row(key, &value).ok_or_else(malformed)?.0))
        };
        std::iter::from_fn(move || next().transpose())
    }

    /// Returns the revision to which a restore last bumped the store, or `None` if it was never bumped.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first, or if the row is malformed.
    pub fn bumped_revision(&self) -> Result<Option<Revision>, CacheMiss> {
        let mut rows = self.index.rows(Table::Bump, &[]);
        let Some((key, _)) = rows.next()? else { return Ok(None) };
        let malformed = |_| CacheMiss::Corrupt("the index row of the bumped revision is corrupt".into());
        Ok(Some(Revision(i64::from_be_bytes(key.try_into().map_err(malformed)?))))
    }

    /// Calls `each` for the keys attached to a lease, in order, until it returns `false`. Starts after the
    /// key `after`, if given.
    ///
    /// Returns `true` if all keys were visited.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first. `each` may have been called for some
    /// keys by then.
    pub fn lease_keys(
        &self,
        id: LeaseId,
        after: Option<&[u8]>,
        mut each: impl FnMut(&[u8]) -> bool,
    ) -> Result<bool, CacheMiss> {
        let prefix = record::row(id);
        let mut rows = match after {
            None => self.index.rows(Table::LeaseKeys, &prefix),
            Some(key) => self.index.rows_after(Table::LeaseKeys, &prefix, &record::attachment_row(id, key)),
        };
        while let Some((row, _)) = rows.next()? {
            if !each(record::attached_key(row)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the version of `key` as of `at`, or `None` if the key did not exist then. `newest` is the
    /// key's index entry.
    ///
    /// The search compares sequence numbers rather than revisions, because `at` may lie inside a transaction
    /// that makes further changes at the same revision.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if a record must be loaded first.
    ///
    /// # Panics
    ///
    /// Panics if the chain that starts at `newest` leads to a record of another key.
    pub fn version_at(
        &self,
        key: &[u8],
        newest: &KeyEntry,
        at: ReadPoint,
    ) -> Result<Option<KeyVersion>, CacheMiss> {
        if newest.seq <= at.last {
            return Ok(newest.is_live().then(|| KeyVersion::of_entry(newest)));
        }
        let Some(record) = self.history.version_at(key, newest.seq, at.last)? else { return Ok(None) };
        if record.is_tombstone() {
            return Ok(None);
        }
        let kv = record.fields();
        assert_eq!(kv.key, key, "record {} belongs to another key", record.seq());
        Ok(Some(KeyVersion {
            seq: record.seq(),
            wire_len: record.wire().len() as u32,
            modified: Revision(kv.mod_revision),
            created: Revision(kv.create_revision),
            version: kv.version,
            lease: LeaseId(kv.lease),
        }))
    }
}

fn malformed_lease(id: LeaseId) -> CacheMiss {
    CacheMiss::Corrupt(format!(
        "the index row of lease {} is corrupt or was written by a newer version",
        id.0
    ))
}
