//! Compares the remains of the index and of the history, and selects the records that form a consistent
//! store.
//!
//! A store must hold every record after its compaction revision, and the version of each key at that
//! revision. Damage is therefore removed by raising the compaction revision above it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::history::{HistoryRemains, Version};
use super::index::IndexRemains;
use crate::mvcc::index::entry::KeyEntry;
use crate::mvcc::index::table::Table;
use crate::mvcc::store::StoreState;
use crate::types::{LeaseId, Revision, Seq};

/// The newest version of each key.
#[derive(Default)]
pub(super) struct CurrentKeys {
    /// Whether each record of the history is the newest of its key.
    is_newest: Vec<bool>,
    /// The keys that exist according to the index, but whose newest record is lost.
    pub lost: BTreeMap<Vec<u8>, KeyEntry>,
    /// The keys that a missing record may have changed or deleted, where the index cannot tell.
    pub unconfirmed: BTreeSet<Vec<u8>>,
    /// The number of keys that the checkpoint counts, but that neither the index nor the history names.
    pub unnamed: u64,
    /// The leases to which keys are attached.
    pub leases: BTreeSet<LeaseId>,
}

impl CurrentKeys {
    /// `is_index_current` says that the history was read exactly up to the checkpoint. Otherwise it may
    /// continue beyond it.
    pub(super) fn find(
        index: &IndexRemains,
        history: &HistoryRemains,
        is_index_current: bool,
    ) -> CurrentKeys {
        let versions = &history.versions;
        let indexed_until = Seq(index.checkpoint.map_or(0, |checkpoint| checkpoint.mark.last_seq));
        let last_missing =
            history.last_missing_seq(versions.last().map_or(Seq(0), |last| last.seq).max(indexed_until));
        let mut found: BTreeMap<&[u8], Option<usize>> =
            index.rows(Table::Keys).map(|(key, _)| (key, None)).collect();
        found.extend(versions.iter().enumerate().map(|(at, version)| (&*version.key, Some(at))));
        let mut keys = CurrentKeys { is_newest: vec![false; versions.len()], ..CurrentKeys::default() };
        let mut live = 0;
        for (key, last_found) in found {
            let row = index.row(Table::Keys, key).map(KeyEntry::decode);
            let is_indexed = row != Some(None)
                && !index.may_have_lost(Table::Keys, key)
                && last_found.is_none_or(|at| versions[at].seq <= indexed_until);
            let entry = row.flatten().filter(|_| is_indexed);
            let newest =
                if is_indexed { entry.and_then(|entry| history.find(entry.seq, key)) } else { last_found };
            if let Some(at) = newest {
                keys.is_newest[at] = true;
                let known_until = if is_indexed { indexed_until } else { versions[at].seq };
                if !versions[at].is_tombstone {
                    live += 1;
                    keys.leases.insert(versions[at].lease);
                    keys.unconfirmed.extend((last_missing > known_until).then(|| key.to_vec()));
                }
            } else if let Some(entry) = entry.filter(KeyEntry::is_live) {
                live += 1;
                keys.leases.insert(entry.lease);
                keys.lost.insert(key.to_vec(), entry);
            }
        }
        keys.leases.remove(&LeaseId::NONE);
        if let Some(checkpoint) = index.checkpoint.filter(|_| is_index_current) {
            keys.unnamed = checkpoint.root.live.saturating_sub(live);
            // An undamaged history has the newest record of every key that exists. It can only add deleted
            // keys whose tombstones have been reclaimed, and the count shows that it has not.
            if live == checkpoint.root.live && history.damaged_chunks.as_ref().is_some_and(Vec::is_empty) {
                keys.unconfirmed.clear();
            }
        }
        keys
    }
}

/// Returns the ranges of revisions that could be read before the damage, and have lost records.
pub(super) fn lost_revisions(history: &HistoryRemains, state: StoreState) -> Vec<RangeInclusive<Revision>> {
    // A watch can start at the compaction revision. However, reclaim also removes records of that revision.
    let is_damaged =
        |chunks: &Vec<RangeInclusive<Revision>>| chunks.iter().any(|at| at.contains(&state.compacted));
    let first = if history.damaged_chunks.as_ref().is_none_or(is_damaged) {
        state.compacted
    } else {
        state.compacted.next()
    };
    let ranges = history.incomplete_revisions(state.revision).into_iter();
    ranges.map(|range| first.max(*range.start())..=*range.end()).filter(|range| !range.is_empty()).collect()
}

/// Returns the lowest compaction revision at which no read needs a lost record. It is one above the last
/// revision if that revision has lost a record.
pub(super) fn required_compaction(
    history: &HistoryRemains,
    keys: &CurrentKeys,
    state: StoreState,
) -> Revision {
    let after_gaps = lost_revisions(history, state).last().map(|range| range.end().next());
    let is_chain_broken =
        |version: &&Version| !version.creates_key() && history.find(version.prev, &version.key).is_none();
    let after_chains = history.versions.iter().rev().find(is_chain_broken).map(|version| version.main);
    // A key that is created again after reclaim has forgotten it does not point to its older records.
    let mut reachable =
        history.versions.iter().zip(reachable(history, keys, Revision::NEVER_COMPACTED)).rev();
    let unreachable =
        reachable.find(|(_, is_reachable)| !is_reachable).map(|(version, _)| version.main.next());
    let lost = keys.lost.values().map(|entry| entry.modified);
    lost.chain(unreachable).chain(after_gaps).chain(after_chains).fold(state.compacted, Revision::max)
}

/// Returns the records that a store needs if it is compacted at `compacted`.
pub(super) fn needed_versions(
    history: HistoryRemains,
    keys: &CurrentKeys,
    compacted: Revision,
) -> Vec<Version> {
    let is_needed = reachable(&history, keys, compacted);
    let (mut versions, mut is_needed) = (history.versions, is_needed.into_iter());
    versions.retain(|version| {
        let is_needed = is_needed.next() == Some(true);
        if version.is_tombstone { version.main >= compacted } else { is_needed || version.main > compacted }
    });
    versions
}

/// Returns whether each record is the newest of its key, or precedes a record after the revision `after`.
fn reachable(history: &HistoryRemains, keys: &CurrentKeys, after: Revision) -> Vec<bool> {
    let mut is_reachable = keys.is_newest.clone();
    for version in history.versions.iter().filter(|version| version.main > after) {
        if let Some(previous) = history.find(version.prev, &version.key) {
            is_reachable[previous] = true;
        }
    }
    is_reachable
}
