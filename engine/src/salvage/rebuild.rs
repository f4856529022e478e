//! Rebuilds the lost records of the history from the entries that the WAL retains before the checkpoint.
//!
//! A request that resembles a lost record proves nothing, because the WAL also holds the requests that had no
//! effect. A record is therefore rebuilt only with one of two proofs:
//!
//! - **Its checksum.** The header of the record has survived, and matches with a value from the WAL.
//! - **Its position.** Each entry creates one revision or none. Of all ways to assign the revisions to the
//!   entries, those that contradict a surviving record or index entry are ruled out. All others must agree on
//!   the entry that wrote the record, and on what that entry did.

use std::collections::BTreeMap;

use storage::disk::{Disk, DiskError};
use storage::wal::{Entry, EntryId, Identity};

use super::history::{DamagedRecord, HistoryRemains, content_checksum};
use super::index::{self, IndexRemains};
use super::log::{Effects, LogRemains, readable_entries};
use super::outcomes::{KeyChange, KeyWrite, KeyWrites, Outcome};
use super::timeline::{KnownVersion, RevisionSet, Timeline};
use crate::checkpoint_meta::CheckpointMeta;
use crate::mvcc::history::record::{self, Change, NewRecord};
use crate::mvcc::index::entry::KeyEntry;
use crate::mvcc::index::table::Table;
use crate::request::Put;
use crate::types::{Revision, Seq};

/// The maximum number of passes over the WAL. A rebuilt record can decide the result of an earlier entry.
const PASSES_MAX: usize = 4;

/// The lowest and the highest revision that the store can have had at some point of the log.
type Bounds = (Revision, Revision);

/// Adds the records that can be rebuilt to `history`, which was read up to `checkpoint`. `set_aside` are further
/// entries that may hold their values.
pub(super) fn rebuild_records(
    disk: &mut dyn Disk,
    identity: Identity,
    set_aside: &[Entry],
    index: &IndexRemains,
    checkpoint: Option<CheckpointMeta>,
    history: &mut HistoryRemains,
) -> Result<(), DiskError> {
    let is_damaged = |history: &HistoryRemains| {
        checkpoint.filter(|checkpoint| !RevisionSet::damaged(history, checkpoint.state).is_empty())
    };
    if history.damaged_records.is_empty() && is_damaged(history).is_none() {
        return Ok(());
    }
    let records = by_checksum(readable_entries(disk, identity)?.iter().chain(set_aside), index, history);
    history.add_rebuilt(records, checkpoint);
    let Some(checkpoint) = is_damaged(history) else { return Ok(()) };
    let Some(log) = LogRemains::read(disk, identity, None)? else { return Ok(()) };
    let Some(entries) = log.entries_through(checkpoint.applied) else { return Ok(()) };
    let checkpoints = index::checkpoints(disk)?.into_iter().map(|(_, at)| (at.applied, at.state.revision));
    let known_revisions: Vec<_> = (checkpoints.chain([(EntryId::default(), Revision::INITIAL)]))
        .filter(|(id, _)| id.index <= checkpoint.applied.index && log.entries_through(*id).is_some())
        .collect();
    let timeline = Timeline::new(disk, index, history, checkpoint.state);
    let records = by_position(entries, index, timeline, checkpoint.state.revision, &known_revisions);
    history.add_rebuilt(records.unwrap_or_default(), Some(checkpoint));
    Ok(())
}

/// Returns the damaged records whose checksum is correct with the value of some put in `entries`.
fn by_checksum<'a>(
    entries: impl Iterator<Item = &'a Entry>,
    index: &IndexRemains,
    history: &HistoryRemains,
) -> Vec<Vec<u8>> {
    let mut values = BTreeMap::<&[u8], Vec<&[u8]>>::new();
    for (put, _) in entries.flat_map(|entry| Effects::of(entry).puts) {
        values.entry(put.key).or_default().push(put.value);
    }
    let rows = index.rows(Table::Keys).filter_map(|(key, row)| Some((key, KeyEntry::decode(row)?)));
    let indexed: BTreeMap<Seq, _> = rows
        .filter(|(key, entry)| history.find(entry.seq, key).is_none())
        .map(|row| (row.1.seq, row))
        .collect();
    let rebuild = |damaged: &DamagedRecord| {
        // The damage may have changed the key and the other fields, which the index then supplies.
        let own = damaged.fields.as_ref().map(|(key, entry)| (&key[..], *entry));
        indexed.get(&damaged.seq).copied().into_iter().chain(own).find_map(|(key, entry)| {
            let values = values.get(key).into_iter().flatten();
            let mut changes = values.map(|value| put_of(&entry, value)).chain([Change::Delete]);
            changes.find_map(|change| damaged.with_contents(key, change))
        })
    };
    history.damaged_records.iter().filter_map(rebuild).collect()
}

fn put_of<'a>(entry: &KeyEntry, value: &'a [u8]) -> Change<'a> {
    Change::Put { value, created: entry.created, version: entry.version, lease: entry.lease }
}

/// Returns the records whose position in `entries` is proved. The store has `revision` after the last entry, and
/// the given revision after each entry of `known_revisions`.
///
/// Returns `None` if the entries contradict the store, because no conclusion can be trusted then.
fn by_position(
    entries: &[Entry],
    index: &IndexRemains,
    timeline: Timeline<'_>,
    revision: Revision,
    known_revisions: &[(EntryId, Revision)],
) -> Option<Vec<Vec<u8>>> {
    let log = KeyWrites::new(entries, index)?;
    let mut bounds = vec![(Revision::INITIAL, revision); log.writes.len()];
    bounds.push((revision, revision));
    for (id, known) in known_revisions {
        bounds[log.writes.partition_point(|write| write.entry.index <= id.index)] = (*known, *known);
    }
    let mut alignment = Alignment { log: &log, timeline };
    for _ in 0..PASSES_MAX {
        let added_count = alignment.timeline.added_count();
        for (at, write) in log.writes.iter().enumerate().rev() {
            (bounds[at], _) = alignment.narrow(write, bounds[at], bounds[at + 1])?;
        }
        // Going forward, each rebuilt record is known when the next entry is evaluated.
        for (at, write) in log.writes.iter().enumerate() {
            let (before, after) = alignment.narrow(write, bounds[at], bounds[at + 1])?;
            (bounds[at], bounds[at + 1]) = (before, after);
            if before.1 < after.0 && !alignment.timeline.is_complete(after.0) {
                alignment.rebuild_revision(write, after.0)?;
            }
        }
        if alignment.timeline.added_count() == added_count {
            break;
        }
    }
    Some(alignment.timeline.into_needed_records())
}

/// Relates the entries of the WAL to the revisions of the store.
struct Alignment<'a, 't> {
    log: &'a KeyWrites<'a>,
    timeline: Timeline<'t>,
}

impl<'a> Alignment<'a, '_> {
    /// Narrows the revisions before and after `write` to those between which it can have led. Returns `None` if
    /// there are none.
    fn narrow(&self, write: &KeyWrite<'a>, before: Bounds, after: Bounds) -> Option<(Bounds, Bounds)> {
        let step = |at: Revision| {
            let outcomes = self.log.outcomes(write, &self.timeline, at);
            let may_stay = at >= after.0 && outcomes.as_ref().is_none_or(|all| all.iter().any(Vec::is_empty));
            let may_advance = at < after.1
                && match outcomes {
                    Some(outcomes) => outcomes.iter().any(|outcome| self.fits(outcome, at.next())),
                    None => self.resembles(write.entry, at.next()),
                };
            let (lowest, highest) = (at.0 + i64::from(!may_stay), at.0 + i64::from(may_advance));
            (may_stay || may_advance).then_some((at, Revision(lowest), Revision(highest)))
        };
        let mut steps =
            (before.0.0.max(after.0.0 - 1)..=before.1.0.min(after.1.0)).map(Revision).filter_map(step);
        let first = steps.next()?;
        let last = steps.next_back().unwrap_or(first);
        Some(((first.0, last.0), (first.1, last.2)))
    }

    /// Returns whether `entry` has, in any branch, an operation for each known version of revision `main`.
    fn resembles(&self, entry: &Entry, main: Revision) -> bool {
        let effects = Effects::of(entry);
        self.timeline.written_in(main..=main).all(|known| match &known.record {
            Some(record) => effects.may_have_written(record),
            None if known.entry.tombstone => effects.may_delete(&known.key),
            None => effects.puts.iter().any(|(put, _)| is_put_of(put, known)),
        })
    }

    /// Returns whether revision `main` can have consisted of `changes`.
    fn fits(&self, changes: &Outcome<'_>, main: Revision) -> bool {
        let positions = positions(changes);
        let is_among_changes = |known: &KnownVersion| {
            let Some(&sub) = positions.get(&*known.key) else { return false };
            let is_placed = known.record.as_ref().is_none_or(|record| {
                record.sub as usize == sub && record.ends_transaction == (sub + 1 == changes.len())
            });
            is_placed
                && match &changes[sub] {
                    KeyChange::Put(put) => is_put_of(put, known),
                    KeyChange::Delete(_) => known.entry.tombstone,
                }
        };
        let may_have_happened = |change: &KeyChange<'_>| {
            let Some(newest) = self.timeline.newest_at(change.key(), main) else { return true };
            let live = newest.filter(|newest| newest.entry.is_live());
            match change {
                KeyChange::Put(_) => live.is_some_and(|live| live.entry.modified == main),
                KeyChange::Delete(_) => live.is_none(),
            }
        };
        !changes.is_empty()
            && self.timeline.written_in(main..=main).all(is_among_changes)
            && changes.iter().all(may_have_happened)
    }

    /// Rebuilds what it can of revision `main`, which `write` has created. Returns `None` if the result would
    /// contradict the known versions.
    fn rebuild_revision(&mut self, write: &KeyWrite<'a>, main: Revision) -> Option<()> {
        let before = Revision(main.0 - 1);
        let mut outcomes = self.log.outcomes(write, &self.timeline, before).unwrap_or_default();
        outcomes.retain(|outcome| self.fits(outcome, main));
        let [changes] = &outcomes[..] else { return Some(()) };
        let first_seqs = self.first_seqs(changes, main);
        let Some(&first_seq) = first_seqs.first() else { return Some(()) };
        if first_seqs.iter().any(|seq| *seq != first_seq) {
            return None;
        }
        let mut is_complete = true;
        for (sub, change) in changes.iter().enumerate() {
            let known = self.timeline.around(change.key(), main).0.filter(|at| at.entry.modified == main);
            if known.is_some_and(|known| known.record.is_some()) {
                continue;
            }
            let seq = Seq(first_seq.checked_add(sub as u64)?);
            match self.encode(change, (seq, main, sub as u32), known) {
                Some(mut bytes) => {
                    record::seal(&mut bytes, sub + 1 == changes.len());
                    let wire_len = record::Record::parse(&bytes).ok()?.wire().len();
                    if known.is_some_and(|known| {
                        known.entry.is_live() && known.entry.wire_len as usize != wire_len
                    }) {
                        return None;
                    }
                    self.timeline.add_record(bytes);
                }
                None => is_complete = false,
            }
        }
        if is_complete {
            self.timeline.mark_complete(main);
        }
        Some(())
    }

    /// Returns the sequence number of the first of `changes` according to each known version in or next to their
    /// revision `main`.
    fn first_seqs(&self, changes: &Outcome<'_>, main: Revision) -> Vec<u64> {
        let (positions, before) = (positions(changes), Revision(main.0 - 1));
        let own = self.timeline.written_in(main..=main);
        let own = own.map(|known| known.entry.seq.0.checked_sub(*positions.get(&*known.key)? as u64));
        let previous =
            self.timeline.written_in(before..=before).next_back().and_then(|at| at.record.as_ref());
        let next =
            self.timeline.written_in(main.next()..=main.next()).next().and_then(|at| at.record.as_ref());
        let neighbours = [
            previous.filter(|record| record.ends_transaction).map(|record| record.seq.0 + 1),
            next.and_then(|record| record.seq.0.checked_sub(u64::from(record.sub) + changes.len() as u64)),
        ];
        own.chain(neighbours).flatten().collect()
    }

    /// Encodes the record of `change`, if all its fields are known. `indexed` is the version as the index has it.
    fn encode(
        &self,
        change: &KeyChange<'_>,
        (seq, main, sub): (Seq, Revision, u32),
        indexed: Option<&KnownVersion>,
    ) -> Option<Vec<u8>> {
        let key = change.key();
        let previous = self.timeline.newest_at(key, Revision(main.0 - 1));
        let live = previous.flatten().filter(|previous| previous.entry.is_live());
        let kept_value;
        let change = match change {
            KeyChange::Delete(_) => Change::Delete,
            KeyChange::Put(put) => {
                let indexed = indexed.map(|indexed| indexed.entry);
                let next = self.timeline.around(key, main).1.and_then(|next| next.record.as_ref());
                let next = next.filter(|next| next.prev == seq && next.version > 1);
                let (created, version) = match (indexed, live, next) {
                    (Some(entry), ..) => (entry.created, entry.version),
                    (_, Some(live), _) => (live.entry.created, live.entry.version.checked_add(1)?),
                    (_, _, Some(next)) => (next.created, next.version - 1),
                    _ => previous.map(|_| (main, 1))?,
                };
                let lease =
                    if put.ignore_lease { indexed.or(live.map(|at| at.entry))?.lease } else { put.lease };
                kept_value = if put.ignore_value { Some(self.timeline.value(live?)?) } else { None };
                Change::Put { value: kept_value.as_deref().unwrap_or(put.value), created, version, lease }
            }
        };
        let (prev, mut bytes) = (previous.flatten().map(|previous| previous.entry.seq), Vec::new());
        record::encode(&mut bytes, seq, None, &NewRecord { main, sub, prev, key, change });
        Some(bytes)
    }
}

/// Returns the position of each key in `changes`, which change no key twice.
fn positions<'c>(changes: &'c Outcome<'_>) -> BTreeMap<&'c [u8], usize> {
    changes.iter().enumerate().map(|(sub, change)| (change.key(), sub)).collect()
}

/// Returns whether `put` can have written `known`.
fn is_put_of(put: &Put<'_>, known: &KnownVersion) -> bool {
    let KnownVersion { key, entry, record } = known;
    let has_value = || match record {
        Some(record) => record.checksum == content_checksum(key, put.value),
        None => {
            let change = put_of(entry, put.value);
            NewRecord { main: entry.modified, sub: 0, prev: None, key, change }.wire_len()
                == entry.wire_len as usize
        }
    };
    *put.key == **key
        && entry.is_live()
        && (put.ignore_lease || put.lease == entry.lease)
        && (put.ignore_value || has_value())
}
