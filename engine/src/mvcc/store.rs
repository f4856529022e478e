//! The writable store, which keeps the index and the history consistent with each other.
//!
//! The store has a single writer, the replica thread, and two versions at any time. Transactions are applied
//! one after another to the version *being built*. Readers see only the *published* version, until
//! [`Store::publish`] makes all changes since then visible at once.
//!
//! A method that returns a [`CacheMiss`] has made no changes, or only idempotent ones. The caller loads the
//! missing data and calls the method again with the same arguments.

use std::collections::BTreeSet;
use std::sync::Arc;

use storage::pager::page::WritePages;
use storage::seeded;

use crate::auth::{Auth, AuthRequest};
use crate::lease::changes::{ChangedLeases, LeaseChanges};
use crate::lease::record::{self, Lease};
use crate::membership::{ClusterMembers, MemberChange};
use crate::mvcc::CacheMiss;
use crate::mvcc::growth::GrowthTable;
use crate::mvcc::history::History;
use crate::mvcc::history::record::{Change, NewRecord, Record};
use crate::mvcc::index::entry::KeyEntry;
use crate::mvcc::index::table::Table;
use crate::mvcc::index::{Index, IndexView, KeyPosition, PreviousEntry, Root};
use crate::mvcc::reclaim::{self, Purge, Reclaim, ReclaimBudget, ReclaimMode};
use crate::mvcc::results::PrevKv;
use crate::mvcc::view::View;
use crate::request::{AlarmKind, Put};
use crate::types::{LeaseId, MemberId, Revision, Seq};

/// The current revision and the compaction revision of one version of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreState {
    /// The newest revision.
    pub revision: Revision,
    /// The compaction revision. Older revisions cannot be read. It is -1 before the first compaction.
    pub compacted: Revision,
}

impl StoreState {
    /// The state of a store that has never been written.
    pub const INITIAL: StoreState =
        StoreState { revision: Revision::INITIAL, compacted: Revision::NEVER_COMPACTED };
}

/// The replicated state of a member: keys and their versions, leases, alarms, cluster members, users and
/// roles.
///
/// `W` provides the index pages.
#[derive(Debug)]
pub struct Store<W> {
    index: Index<W>,
    history: History,
    building: StoreState,
    /// Number of changes in the open transaction, which is also the sub revision of the next change.
    change_count: u32,
    /// First sequence numbers of the finished history chunks whose rows are not in the index yet.
    pending_chunk_rows: Vec<Seq>,
    reclaim: Reclaim,
    /// The compactions since the last [`Store::take_compactions`], as (previous, new) compaction revisions.
    compactions: Vec<(Revision, Revision)>,
    alarms: BTreeSet<(MemberId, AlarmKind)>,
    lease_changes: LeaseChanges,
    members: ClusterMembers,
    auth: Arc<Auth>,
    published_auth: Arc<Auth>,
    published: (Root, StoreState),
    /// Total bytes of keys and values put since the store was opened.
    put_bytes: u64,
    growth: GrowthTable,
}

impl<W: WritePages> Store<W> {
    /// Creates a store from the parts of one checkpoint, or from empty parts. `state` is the initial
    /// published state.
    ///
    /// # Panics
    ///
    /// Panics if the history does not end at `state.revision`.
    pub fn new(
        index: Index<W>,
        history: History,
        state: StoreState,
        alarms: BTreeSet<(MemberId, AlarmKind)>,
        reclaim: Reclaim,
    ) -> Store<W> {
        assert_eq!(
            history.last_main(),
            state.revision,
            "the history and the index are from different checkpoints"
        );
        let published = (index.root(), state);
        Store {
            index,
            history,
            building: state,
            change_count: 0,
            pending_chunk_rows: Vec::new(),
            reclaim,
            compactions: Vec::new(),
            alarms,
            lease_changes: LeaseChanges::default(),
            members: ClusterMembers::default(),
            auth: Arc::default(),
            published_auth: Arc::default(),
            published,
            put_bytes: 0,
            growth: GrowthTable::default(),
        }
    }

    /// Returns a view of the published version.
    pub fn view(&self) -> View<'_, W> {
        let (root, state) = self.published;
        self.view_of(root, state)
    }

    /// Returns a view of the version being built, including the changes of the open transaction.
    pub fn building(&self) -> View<'_, W> {
        self.view_of(self.index.root(), StoreState { revision: self.visible_revision(), ..self.building })
    }

    fn view_of(&self, root: Root, state: StoreState) -> View<'_, W> {
        View {
            index: IndexView::new(self.index.pages(), root),
            history: self.history.records(),
            revision: state.revision,
            compacted: state.compacted,
        }
    }

    /// Returns the revision of the last completed transaction, which may not be published yet.
    pub fn applied_revision(&self) -> Revision {
        self.building.revision
    }

    /// Returns the revision that the changes of the open transaction get.
    pub fn next_revision(&self) -> Revision {
        self.building.revision.next()
    }

    /// Returns whether the open transaction has changed any key.
    pub fn is_changed(&self) -> bool {
        self.change_count > 0
    }

    /// Returns the revision that a response reports from inside the open transaction. It advances with the
    /// first change.
    pub fn visible_revision(&self) -> Revision {
        if self.is_changed() { self.next_revision() } else { self.applied_revision() }
    }

    /// Announces that `key` will be written soon; see [`Index::prefetch`].
    pub fn prefetch(&self, key: &[u8]) {
        self.index.prefetch(key);
    }

    /// Writes a key in the open transaction. Returns the version that it replaces, if the key existed.
    ///
    /// If `ignore_value` or `ignore_lease` is set, the caller must have checked that the key exists.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page, or the old record for `ignore_value`, must be loaded first.
    pub fn put(&mut self, put: &Put<'_>) -> Result<Option<PrevKv>, CacheMiss> {
        // The caller decides whether the response includes the previous version.
        let Put { key, value, lease, prev_kv: _, ignore_value, ignore_lease } = *put;
        let main = self.next_revision();
        let mut position = self.index.locate(key)?;
        let newest = position.get()?;
        let alive = newest.filter(KeyEntry::is_live);
        let old_value = match alive {
            Some(entry) if ignore_value => {
                let record = self.history.records().record(entry.seq)?.expect("a live key has its record");
                record.fields().value.to_vec()
            }
            _ => Vec::new(),
        };
        let value = if ignore_value { &old_value[..] } else { value };
        let lease = match alive {
            Some(entry) if ignore_lease => entry.lease,
            _ => lease,
        };
        let mut generation = alive;
        seeded!(KeepGeneration, generation = newest);
        let (created, version) = generation.map_or((main, 1), |entry| (entry.created, entry.version + 1));
        let change = Change::Put { value, created, version, lease };
        // If reclaim has removed the key's tombstone from the index, the record gets no `prev` pointer.
        // Members may differ in this, but no response depends on it.
        let prev = newest.map(|entry| entry.seq);
        let new = NewRecord { main, sub: self.change_count, prev, key, change };
        let old_lease = alive.map_or(LeaseId::NONE, |entry| entry.lease);
        if old_lease != lease {
            self.attach(key, old_lease, lease)?;
            position = self.index.locate(key)?;
        }
        let wire_len = Self::write(position, &mut self.history, &new, (created, version, lease))?;
        self.growth.on_put(main, key, alive.map(|entry| entry.wire_len), wire_len);
        self.change_count += 1;
        self.put_bytes += (key.len() + value.len()) as u64;
        Ok(alive.map(|KeyEntry { seq, wire_len, .. }| PrevKv { seq, wire_len }))
    }

    /// Deletes an existing key in the open transaction. `entry` must be the key's current index entry.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first.
    ///
    /// # Panics
    ///
    /// Panics if `entry` is a tombstone.
    pub fn delete(&mut self, key: &[u8], entry: &KeyEntry) -> Result<(), CacheMiss> {
        assert!(entry.is_live(), "cannot delete a key that is already deleted: {entry:?}");
        let main = self.next_revision();
        let new =
            NewRecord { main, sub: self.change_count, prev: Some(entry.seq), key, change: Change::Delete };
        self.attach(key, entry.lease, LeaseId::NONE)?;
        let position = self.index.locate(key)?;
        Self::write(position, &mut self.history, &new, (entry.created, entry.version, LeaseId::NONE))?;
        self.growth.on_delete(main, key, entry.wire_len);
        self.change_count += 1;
        Ok(())
    }

    /// Detaches `key` from lease `from` and attaches it to another lease `to`. Either may be
    /// [`LeaseId::NONE`].
    ///
    /// This is idempotent, so it may run before a step that can have a cache miss.
    fn attach(&mut self, key: &[u8], from: LeaseId, to: LeaseId) -> Result<(), CacheMiss> {
        let mut must_detach = from != LeaseId::NONE;
        seeded!(KeepAttachment, must_detach = false);
        if must_detach {
            self.index.remove_row(Table::LeaseKeys, &record::attachment_row(from, key))?;
        }
        seeded!(ForgetAttachment && from != LeaseId::NONE, return Ok(()));
        if to != LeaseId::NONE {
            self.index.put_row(Table::LeaseKeys, &record::attachment_row(to, key), &[])?;
        }
        Ok(())
    }

    /// Stores a new version, and returns the length of its encoding. The index is updated first, because it can have
    /// a cache miss and then changes nothing, whereas the history append cannot fail.
    fn write(
        position: KeyPosition<'_, W>,
        history: &mut History,
        new: &NewRecord<'_>,
        (created, version, lease): (Revision, i64, LeaseId),
    ) -> Result<u32, CacheMiss> {
        let entry = KeyEntry {
            seq: history.next_seq(),
            modified: new.main,
            created,
            version,
            wire_len: u32::try_from(new.wire_len()).expect("a version is smaller than 4 GiB"),
            lease,
            tombstone: matches!(new.change, Change::Delete),
        };
        position.put(&entry)?;
        let seq = history.append(new);
        assert_eq!(seq, entry.seq, "the index entry must point to the appended record");
        Ok(entry.wire_len)
    }

    /// Ends the open transaction. If it changed anything, the store's revision increases by one.
    pub fn end_transaction(&mut self) {
        if self.is_changed() {
            self.history.end_transaction();
            self.building.revision = self.next_revision();
            self.change_count = 0;
        }
    }

    /// Sets the compaction revision, which makes older revisions unreadable. `Store::reclaim` frees their
    /// space later.
    ///
    /// # Panics
    ///
    /// Panics unless `revision` is above the previous compaction revision and at most the current revision.
    pub fn compact(&mut self, revision: Revision) {
        let StoreState { revision: current, compacted } = self.building;
        assert!(
            compacted < revision && revision <= current,
            "cannot compact at revision {revision}: it must be above {compacted} and at most {current}"
        );
        self.building.compacted = revision;
        self.compactions.push((compacted, revision));
    }

    /// Returns the compactions since the last call, in order, as (previous, new) compaction revisions.
    pub fn take_compactions(&mut self) -> Vec<(Revision, Revision)> {
        std::mem::take(&mut self.compactions)
    }

    /// Returns the compaction revision of the version being built.
    pub fn compacted(&self) -> Revision {
        self.building.compacted
    }

    /// Iterates over the active alarms as (member ID, kind), in ascending order.
    pub fn alarms(&self) -> impl Iterator<Item = (MemberId, AlarmKind)> + '_ {
        self.alarms.iter().copied()
    }

    /// Returns the active alarms of `kind`. [`AlarmKind::None`] selects all kinds.
    pub fn list_alarms(&self, kind: AlarmKind) -> Vec<(MemberId, AlarmKind)> {
        self.alarms().filter(|(_, raised)| kind == AlarmKind::None || *raised == kind).collect()
    }

    /// Returns whether any member has an active alarm of this kind.
    pub fn has_alarm(&self, kind: AlarmKind) -> bool {
        self.alarms.iter().any(|(_, raised)| *raised == kind)
    }

    /// Activates or deactivates an alarm for a member. Returns whether the alarm was active before.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first.
    pub fn set_alarm(&mut self, member: MemberId, kind: AlarmKind, raised: bool) -> Result<bool, CacheMiss> {
        let row = alarm_row(member, kind);
        if raised {
            seeded!(ForgetAlarm, return Ok(!self.alarms.insert((member, kind))));
            self.index.put_row(Table::Alarm, &row, &[])?;
            Ok(!self.alarms.insert((member, kind)))
        } else {
            self.index.remove_row(Table::Alarm, &row)?;
            Ok(self.alarms.remove(&(member, kind)))
        }
    }

    /// Adds or updates the stored record of a lease.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first.
    pub fn put_lease(&mut self, id: LeaseId, lease: Lease) -> Result<(), CacheMiss> {
        seeded!(ForgetLease, return Ok(()));
        if self.index.put_row(Table::Lease, &record::row(id), &lease.encode())? == PreviousEntry::Absent {
            self.growth.on_lease_granted();
        }
        self.lease_changes.record(id);
        Ok(())
    }

    /// Removes a lease. The caller must have deleted its keys already.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first.
    pub fn remove_lease(&mut self, id: LeaseId) -> Result<(), CacheMiss> {
        self.index.remove_row(Table::Lease, &record::row(id))?;
        self.growth.on_lease_removed();
        self.lease_changes.record(id);
        Ok(())
    }

    /// Returns a set that receives the ID of every lease whose change is published from now on.
    pub(crate) fn subscribe_to_leases(&self) -> ChangedLeases {
        self.lease_changes.subscribe()
    }

    /// Returns the members of the cluster.
    pub fn members(&self) -> &ClusterMembers {
        &self.members
    }

    /// Sets the members that were read from the index at startup. This does not write to the index.
    pub fn set_members(&mut self, members: ClusterMembers) {
        self.members = members;
    }

    /// Applies a membership change that [`ClusterMembers::check`] has accepted.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first.
    pub fn change_members(&mut self, change: &MemberChange) -> Result<(), CacheMiss> {
        let after = self.members.with_change(change);
        let row = after.changed_row(change);
        self.index.put_row(Table::Member, &row.key(), &row.encode())?;
        self.members = after;
        Ok(())
    }

    /// Returns the users, roles and permissions of the version being built.
    pub fn auth(&self) -> &Auth {
        &self.auth
    }

    /// Returns the users, roles and permissions of the published version.
    ///
    /// Reads are authorized against these, so a read that a new permission allows also sees every write that
    /// preceded the grant.
    pub fn published_auth(&self) -> &Arc<Auth> {
        &self.published_auth
    }

    /// Sets the users and roles that were read from the index at startup. This does not write to the index.
    pub fn set_auth(&mut self, auth: Auth) {
        self.auth = Arc::new(auth);
        self.published_auth = Arc::clone(&self.auth);
    }

    /// Replaces the users and roles with `after`, which is the result of `request`, and writes the rows that
    /// differ to the index.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first.
    pub fn change_auth(&mut self, after: Auth, request: &AuthRequest<'_>) -> Result<(), CacheMiss> {
        for (key, value) in self.auth.changed_rows(&after, request) {
            seeded!(ForgetUser && value.is_some(), continue);
            match value {
                None => drop(self.index.remove_row(Table::Auth, &key)?),
                Some(value) => drop(self.index.put_row(Table::Auth, &key, &value)?),
            }
        }
        self.auth = Arc::new(after);
        Ok(())
    }

    /// Stores the encoded Raft configuration, which says which members vote.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first.
    pub fn put_raft_config(&mut self, config: &[u8]) -> Result<(), CacheMiss> {
        self.index.put_row(Table::Misc, MEMBERS_ROW, config)?;
        Ok(())
    }

    /// Makes the version being built visible to [`Store::view`], and returns its root and state.
    ///
    /// The rows of newly finished history chunks are written to the index first. The caller must then publish
    /// the returned root in the pager.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first. Nothing is published in that case.
    ///
    /// # Panics
    ///
    /// Panics if the open transaction has changes.
    pub fn publish(&mut self) -> Result<(Root, StoreState), CacheMiss> {
        assert!(!self.is_changed(), "cannot publish inside a transaction");
        self.pending_chunk_rows.extend(self.history.take_finished());
        while let Some(first) = self.pending_chunk_rows.last() {
            // Reclaim may have removed or merged the chunk already.
            if let Some(info) = self.history.chunk(*first) {
                self.index.put_row(Table::HistoryChunk, &info.key(), &info.encode())?;
            }
            self.pending_chunk_rows.pop();
        }
        self.published = (self.index.root(), self.building);
        self.published_auth = Arc::clone(&self.auth);
        self.lease_changes.publish();
        Ok(self.published)
    }

    /// Writes reclaim's pending state and the growth of prefixes to the index, and then calls [`Store::publish`].
    /// Only such a version may be checkpointed.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first.
    ///
    /// # Panics
    ///
    /// Panics if the open transaction has changes.
    pub fn publish_for_checkpoint(&mut self) -> Result<(Root, StoreState), CacheMiss> {
        self.reclaim.save(&mut self.index, &self.history)?;
        self.growth.save(&mut self.index)?;
        self.publish()
    }

    /// Runs reclaim on the version being built until `budget` is used up. Returns `false` if it has nothing
    /// to do for now.
    ///
    /// The caller guarantees that no reader needs a revision below `watermark`.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if data must be loaded first. Reclaim resumes where it stopped.
    ///
    /// # Panics
    ///
    /// Panics if the open transaction has changes, or if `watermark` is above the published compaction
    /// revision.
    pub(crate) fn reclaim(
        &mut self,
        watermark: Revision,
        budget: &mut ReclaimBudget,
    ) -> Result<bool, CacheMiss> {
        assert!(!self.is_changed(), "cannot reclaim inside a transaction");
        assert!(
            watermark <= self.published.1.compacted,
            "reclaim watermark {watermark} exceeds the compaction revision of {:?}",
            self.published.1
        );
        self.reclaim.advance(&mut self.index, &mut self.history, watermark, budget)
    }

    /// Sets how much copying reclaim accepts in order to free space.
    pub(crate) fn set_reclaim_mode(&mut self, mode: ReclaimMode) {
        self.reclaim.set_mode(mode);
    }

    /// Stops or resumes the writing of hash parts; see [`Reclaim::pause_parts`].
    pub fn pause_hash_parts(&mut self, is_paused: bool) {
        self.reclaim.pause_parts(is_paused);
    }

    /// Returns whether a read at or above `watermark` can still need `record`.
    ///
    /// `watermark_last_seq` is the last record of that revision. The caller must have pinned the revision.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page or a newer record of the key must be loaded first.
    pub fn is_record_needed(
        &self,
        record: &Record<'_>,
        watermark: Revision,
        watermark_last_seq: Seq,
    ) -> Result<bool, CacheMiss> {
        reclaim::is_record_needed(&self.index, &self.history, record, watermark, watermark_last_seq)
    }

    /// Returns the progress and statistics of reclaim.
    pub fn reclaim_state(&self) -> &Reclaim {
        &self.reclaim
    }

    /// Returns the state of the purge.
    pub fn purge(&self) -> &Purge {
        &self.reclaim.purge
    }

    /// Returns the purge mutably, to request it and to set its limits.
    pub(crate) fn purge_mut(&mut self) -> &mut Purge {
        &mut self.reclaim.purge
    }

    /// Returns an upper bound on the records that reclaim's current scan has yet to examine, or 0 if no scan
    /// is in progress.
    pub fn records_to_scan(&self) -> u64 {
        self.reclaim.next().map_or(0, |next| self.history.next_seq().0.saturating_sub(next.0))
    }

    /// Returns the total bytes of keys and values put since the store was opened.
    pub fn put_bytes(&self) -> u64 {
        self.put_bytes
    }

    /// Returns the growth of each prefix.
    pub(crate) fn growth(&self) -> &GrowthTable {
        &self.growth
    }

    /// Returns the growth of each prefix mutably, to start, stop or expire its counts.
    pub(crate) fn growth_mut(&mut self) -> &mut GrowthTable {
        &mut self.growth
    }

    /// Returns whether compacted data is waiting to be reclaimed.
    pub fn awaits_reclaim(&self) -> bool {
        !self.reclaim_state().is_done(self.published_state().compacted)
    }

    /// Returns whether all pages, records and files that the compactions up to `revision` made obsolete have
    /// been freed.
    pub fn is_reclaimed(&self, revision: Revision) -> bool {
        self.reclaim_state().is_done(revision) && !self.history().is_releasing()
    }

    /// Returns whether the version being built has no unpublished changes.
    pub fn is_published(&self) -> bool {
        self.published == (self.index.root(), self.building)
    }

    /// Returns the revision of the published version, which is the newest one that readers can see.
    pub fn published_revision(&self) -> Revision {
        self.published_state().revision
    }

    /// Returns the revision and the compaction revision of the published version.
    pub fn published_state(&self) -> StoreState {
        let (_, state) = self.published;
        state
    }

    /// Returns the index root of the published version.
    pub fn published_root(&self) -> Root {
        let (root, _) = self.published;
        root
    }

    /// Returns the history.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Returns the history mutably, to drive its disk operations.
    pub fn history_mut(&mut self) -> &mut History {
        &mut self.history
    }

    /// Returns the provider of the index pages.
    pub fn pages(&self) -> &W {
        self.index.pages()
    }

    /// Returns the provider of the index pages mutably, for publishing, checkpoints and page loads.
    pub fn pages_mut(&mut self) -> &mut W {
        self.index.pages_mut()
    }
}

/// The key under which [`Table::Misc`] stores the Raft configuration.
pub(crate) const MEMBERS_ROW: &[u8] = b"members";

/// Encodes the row key of an alarm: the big-endian member ID followed by one byte for the kind.
fn alarm_row(member: MemberId, kind: AlarmKind) -> [u8; 9] {
    let mut row = [0; 9];
    row[..8].copy_from_slice(&member.0.to_be_bytes());
    row[8] = kind as u8;
    row
}

/// Decodes a row key of the alarm table into the member ID and the kind. Returns `None` if the key is
/// malformed.
pub fn parse_alarm_row(row: &[u8]) -> Option<(MemberId, AlarmKind)> {
    let (member, kind) = row.split_first_chunk::<8>()?;
    let kind = match kind {
        [1] => AlarmKind::NoSpace,
        [2] => AlarmKind::Corrupt,
        _ => return None,
    };
    Some((MemberId(u64::from_be_bytes(*member)), kind))
}

// The tests in `apply` check the store's contents against a model.

impl Store<storage::pager::Writer> {
    /// Returns etcd's `dbSize`: the bytes of live index pages and of history that has not been reclaimed. The
    /// WAL and preallocated files are not included.
    pub fn db_size(&self) -> u64 {
        self.pages().live_bytes() + self.history().size()
    }

    /// Returns etcd's `dbSizeInUse`: [`Store::db_size`] minus the bytes of records known to be obsolete.
    pub fn db_size_in_use(&self) -> u64 {
        self.db_size() - self.history().obsolete_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::tests::world::World;
    use crate::types::Seq;

    #[test]
    fn readers_see_only_published_changes() {
        let mut world = World::in_memory();
        let store = &mut world.store;
        let put = Put { key: b"a", value: b"1", ..Put::default() };
        assert_eq!(store.put(&put), Ok(None));
        assert!(store.is_changed());
        assert_eq!((store.applied_revision(), store.visible_revision()), (Revision(1), Revision(2)));
        let (inside, outside) = (store.building(), store.view());
        assert_eq!(
            (inside.revision, inside.get(b"a").unwrap().map(|found| found.seq)),
            (Revision(2), Some(Seq(1)))
        );
        assert_eq!((outside.revision, outside.get(b"a")), (Revision(1), Ok(None)));
        store.end_transaction();
        assert_eq!((store.applied_revision(), store.view().revision), (Revision(2), Revision(1)));
        // A transaction without changes does not create a revision.
        store.end_transaction();
        store.compact(Revision(2));
        assert_eq!((store.compacted(), store.view().compacted), (Revision(2), Revision::NEVER_COMPACTED));
        let (root, state) = store.publish().unwrap();
        assert_eq!((root.live, state), (1, StoreState { revision: Revision(2), compacted: Revision(2) }));
        assert_eq!(store.view().get(b"a").unwrap().map(|found| found.version), Some(1));
    }

    #[test]
    fn alarms_are_stored_as_index_rows() {
        let mut world = World::in_memory();
        let store = &mut world.store;
        assert_eq!(store.set_alarm(MemberId(u64::MAX), AlarmKind::Corrupt, true), Ok(false));
        assert_eq!(store.set_alarm(MemberId(3), AlarmKind::NoSpace, true), Ok(false));
        assert_eq!(store.set_alarm(MemberId(3), AlarmKind::NoSpace, true), Ok(true));
        assert_eq!(store.set_alarm(MemberId(4), AlarmKind::NoSpace, false), Ok(false));
        let listed: Vec<_> = store.alarms().collect();
        assert_eq!(listed, [(MemberId(3), AlarmKind::NoSpace), (MemberId(u64::MAX), AlarmKind::Corrupt)]);
        let view = store.building();
        let mut rows = view.index.rows(Table::Alarm, &[]);
        for alarm in listed {
            let (row, _) = rows.next().unwrap().expect("an alarm has a row");
            assert_eq!(parse_alarm_row(row), Some(alarm));
        }
        assert_eq!(rows.next(), Ok(None));
        for row in [&b""[..], b"12345678", b"12345678\x00", b"12345678\x03", b"12345678\x01\x01"] {
            assert_eq!(parse_alarm_row(row), None);
        }
    }
}
