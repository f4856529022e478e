//! Tells what a key held at a revision, as far as the remains of the index and the history prove it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeInclusive};
use std::rc::Rc;

use storage::disk::lenient::LenientDisk;
use storage::disk::{self, Disk, FileName};

use super::history::{HistoryRemains, REBUILT_SEGMENT, Version};
use super::index::IndexRemains;
use crate::mvcc::history::record::Record;
use crate::mvcc::index::entry::KeyEntry;
use crate::mvcc::index::table::Table;
use crate::mvcc::store::StoreState;
use crate::request::{KeyRange, RangeEnd};
use crate::types::{LeaseId, Revision, Seq};

/// A version of a key that is known to have been written.
pub(super) struct KnownVersion {
    pub key: Rc<[u8]>,
    pub entry: KeyEntry,
    /// The record, or `None` if only the index knows the version.
    pub record: Option<Version>,
}

/// A set of revisions, stored as disjoint ranges. The map leads from the end of a range to its start.
#[derive(Default)]
pub(super) struct RevisionSet(BTreeMap<Revision, Revision>);

impl RevisionSet {
    /// Returns the revisions that have lost records to damage, and not merely to reclaim.
    pub(super) fn damaged(history: &HistoryRemains, state: StoreState) -> RevisionSet {
        let missing = RevisionSet::incomplete(history, state);
        let Some(mut suspects) = history.damaged_chunks.clone() else { return missing };
        suspects.push(state.compacted.next()..=state.revision);
        suspects.sort_by_key(|range| *range.start());
        let (mut damaged, mut next) = (RevisionSet::default(), Revision::INITIAL);
        for range in suspects {
            damaged.0.extend(missing.within(next.max(*range.start())..=*range.end()));
            next = next.max(range.end().next());
        }
        damaged
    }

    fn incomplete(history: &HistoryRemains, state: StoreState) -> RevisionSet {
        let ranges = history.incomplete_revisions(state.revision).into_iter();
        RevisionSet(ranges.map(|range| (*range.end(), *range.start())).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the end and the start of each part of the set that lies in `range`.
    fn within(&self, range: RangeInclusive<Revision>) -> impl Iterator<Item = (Revision, Revision)> {
        let (first, last) = range.into_inner();
        let parts = self.0.range(first..).map(move |(end, start)| (last.min(*end), first.max(*start)));
        parts.take_while(|(end, start)| start <= end)
    }

    fn overlaps(&self, range: RangeInclusive<Revision>) -> bool {
        self.within(range).next().is_some()
    }

    fn remove(&mut self, revision: Revision) {
        let found = self.0.range(revision..).next().filter(|(_, start)| **start <= revision);
        let Some((&end, &start)) = found else { return };
        self.0.remove(&end);
        self.0.extend((start < revision).then_some((Revision(revision.0 - 1), start)));
        self.0.extend((revision < end).then_some((end, revision.next())));
    }
}

/// The known versions of all keys up to a checkpoint.
pub(super) struct Timeline<'a> {
    disk: RefCell<&'a mut dyn Disk>,
    index: &'a IndexRemains,
    history: &'a HistoryRemains,
    compacted: Revision,
    versions: BTreeMap<(Revision, Seq), KnownVersion>,
    /// The versions of each key, in ascending order.
    by_key: BTreeMap<Rc<[u8]>, Vec<(Revision, Seq)>>,
    /// The keys of which some known version is attached to each lease.
    by_lease: BTreeMap<LeaseId, BTreeSet<Rc<[u8]>>>,
    /// The revisions that lack a record, for whatever reason.
    missing: RevisionSet,
    damaged: RevisionSet,
    /// The records that [`Timeline::add_record`] has added.
    added: BTreeMap<Seq, Vec<u8>>,
}

impl<'a> Timeline<'a> {
    /// Combines `index` and `history`, which were read from `disk` up to a checkpoint that has `state`.
    pub(super) fn new(
        disk: &'a mut dyn Disk,
        index: &'a IndexRemains,
        history: &'a HistoryRemains,
        state: StoreState,
    ) -> Timeline<'a> {
        let mut timeline = Timeline {
            disk: RefCell::new(disk),
            index,
            history,
            compacted: state.compacted,
            versions: BTreeMap::new(),
            by_key: BTreeMap::new(),
            by_lease: BTreeMap::new(),
            missing: RevisionSet::incomplete(history, state),
            damaged: RevisionSet::damaged(history, state),
            added: BTreeMap::new(),
        };
        history.versions.iter().for_each(|version| timeline.insert_record(version.clone()));
        for (key, row) in index.rows(Table::Keys) {
            if let Some(entry) = KeyEntry::decode(row).filter(|entry| history.find(entry.seq, key).is_none())
            {
                timeline.insert(KnownVersion { key: key.into(), entry, record: None });
            }
        }
        timeline
    }

    fn insert_record(&mut self, record: Version) {
        self.insert(KnownVersion {
            key: Rc::clone(&record.key),
            entry: record.entry(),
            record: Some(record),
        });
    }

    fn insert(&mut self, version: KnownVersion) {
        let id = (version.entry.modified, version.entry.seq);
        let ids = self.by_key.entry(Rc::clone(&version.key)).or_default();
        if let Err(position) = ids.binary_search(&id) {
            ids.insert(position, id);
        }
        if version.entry.lease != LeaseId::NONE {
            self.by_lease.entry(version.entry.lease).or_default().insert(Rc::clone(&version.key));
        }
        self.versions.insert(id, version);
    }

    /// Adds a record that has been rebuilt.
    pub(super) fn add_record(&mut self, bytes: Vec<u8>) {
        let Some(version) = Version::of(&Record::trusted(&bytes), REBUILT_SEGMENT, 0) else { return };
        self.added.insert(version.seq, bytes);
        self.insert_record(version);
    }

    /// Records that `revision` has all its records again.
    pub(super) fn mark_complete(&mut self, revision: Revision) {
        self.missing.remove(revision);
        self.damaged.remove(revision);
    }

    pub(super) fn is_complete(&self, revision: Revision) -> bool {
        !self.missing.overlaps(revision..=revision)
    }

    pub(super) fn added_count(&self) -> usize {
        self.added.len()
    }

    /// Returns the added records, without those that the compaction has made obsolete.
    pub(super) fn into_needed_records(self) -> Vec<Vec<u8>> {
        let readable = self.versions.range((self.compacted.next(), Seq(0))..);
        let previous: BTreeSet<Seq> =
            readable.filter_map(|(_, version)| Some(version.record.as_ref()?.prev)).collect();
        let is_needed = |bytes: &Vec<u8>| {
            let record = Record::trusted(bytes);
            let indexed = self.index.row(Table::Keys, record.key()).and_then(KeyEntry::decode);
            record.main() >= self.compacted
                || previous.contains(&record.seq())
                || indexed.is_some_and(|entry| entry.is_live() && entry.seq == record.seq())
        };
        self.added.into_values().filter(is_needed).collect()
    }

    /// Iterates over the known versions that `revisions` have written, in order.
    pub(super) fn written_in(
        &self,
        revisions: RangeInclusive<Revision>,
    ) -> impl DoubleEndedIterator<Item = &KnownVersion> {
        let ids = (*revisions.start(), Seq(0))..=(*revisions.end(), Seq(u64::MAX));
        self.versions.range(ids).map(|(_, version)| version)
    }

    /// Returns the known versions of `key` that directly precede and follow the end of revision `at`.
    pub(super) fn around(&self, key: &[u8], at: Revision) -> (Option<&KnownVersion>, Option<&KnownVersion>) {
        let ids = self.by_key.get(key).map_or(&[][..], Vec::as_slice);
        let (before, after) = ids.split_at(ids.partition_point(|(main, _)| *main <= at));
        (before.last().map(|id| &self.versions[id]), after.first().map(|id| &self.versions[id]))
    }

    /// Returns the newest version of `key` at revision `at`, which may be a tombstone. The outer option is
    /// `None` if a missing record may have changed the key.
    pub(super) fn newest_at(&self, key: &[u8], at: Revision) -> Option<Option<&KnownVersion>> {
        let (last, next) = self.around(key, at);
        let since = last.map_or(Revision::INITIAL, |last| last.entry.modified)..=at;
        if !self.missing.overlaps(since.clone()) {
            return Some(last);
        }
        let row = self.index.row(Table::Keys, key);
        // The index forgets a deleted key only after a compaction.
        if row.is_none() && at >= self.compacted && !self.index.may_have_lost(Table::Keys, key) {
            return Some(None);
        }
        // Reclaim removes only versions that no revision from the compaction on can see.
        let has_visible_records = at >= self.compacted && !self.damaged.overlaps(since);
        let Some(KnownVersion { entry, .. }) = last else { return has_visible_records.then_some(None) };
        let is_same_generation = next.is_some_and(|next| next.entry.created == entry.created);
        let is_linked = match next {
            None => row.and_then(KeyEntry::decode).is_some_and(|newest| newest.seq == entry.seq),
            Some(KnownVersion { record: Some(next), .. }) => next.prev == entry.seq,
            // The index entry of a tombstone has the version of the key that it deletes.
            Some(KnownVersion { entry: next, .. }) => {
                entry.is_live()
                    && is_same_generation
                    && next.version - i64::from(next.is_live()) == entry.version
            }
        };
        // Reclaim can remove a tombstone before the put that it deletes.
        let may_be_deleted = entry.is_live() && entry.modified < self.compacted && !is_same_generation;
        (is_linked || (has_visible_records && !may_be_deleted)).then_some(last)
    }

    /// Returns the versions of the keys in `keys` that exist at revision `at`, in key order, if all are known.
    pub(super) fn live_in(&self, keys: KeyRange<'_>, at: Revision) -> Option<Vec<&KnownVersion>> {
        if keys.end == RangeEnd::Single {
            return self.live_among([keys.key].into_iter(), at);
        }
        let has_all_names = (at >= self.compacted && self.index.is_complete(Table::Keys))
            || !self.missing.overlaps(Revision::INITIAL..=at);
        let from = self.by_key.range::<[u8], _>((Bound::Included(keys.key), Bound::Unbounded));
        let names = from.map(|(key, _)| &**key).take_while(|key| keys.contains(key));
        has_all_names.then(|| self.live_among(names, at))?
    }

    /// Works like [`Timeline::live_in`] for the keys that are attached to `lease`.
    pub(super) fn attached_to(&self, lease: LeaseId, at: Revision) -> Option<Vec<&KnownVersion>> {
        let unknown = if at >= self.compacted { &self.damaged } else { &self.missing };
        let names = self.by_lease.get(&lease).into_iter().flatten().map(|key| &**key);
        let mut live = (!unknown.overlaps(Revision::INITIAL..=at)).then(|| self.live_among(names, at))??;
        live.retain(|version| version.entry.lease == lease);
        Some(live)
    }

    fn live_among<'k>(
        &self,
        keys: impl Iterator<Item = &'k [u8]>,
        at: Revision,
    ) -> Option<Vec<&KnownVersion>> {
        let newest: Vec<_> = keys.map(|key| self.newest_at(key, at)).collect::<Option<_>>()?;
        Some(newest.into_iter().flatten().filter(|version| version.entry.is_live()).collect())
    }

    /// Returns the value of `version`, if its record is readable.
    pub(super) fn value(&self, version: &KnownVersion) -> Option<Vec<u8>> {
        let Version { seq, segment, offset, len, .. } = *version.record.as_ref()?;
        let value_at = |bytes: &[u8], at: u64| {
            Record::verified(bytes, at as usize, seq).map(|record| record.fields().value.to_vec())
        };
        if segment == REBUILT_SEGMENT {
            let added = self.added.get(&seq);
            return added.map_or_else(|| value_at(&self.history.rebuilt, offset), |bytes| value_at(bytes, 0));
        }
        let mut disk = self.disk.borrow_mut();
        let file = FileName::History(segment);
        value_at(&disk::read(&mut LenientDisk::new(&mut **disk), file, offset, len as usize).ok()?, 0)
    }
}
