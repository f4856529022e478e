//! Rebuilds the lost records of the history from the entries that the WAL retains before the checkpoint.
//!
//! A request that resembles a lost record proves nothing, because the WAL also holds the requests that had no
//! effect. A record is therefore rebuilt only if its header has survived, and the checksum in that header matches with
//! a value from the WAL.

use std::collections::BTreeMap;

use storage::disk::{Disk, DiskError};
use storage::wal::{Entry, Identity};

use super::history::{DamagedRecord, HistoryRemains};
use super::index::IndexRemains;
use super::log::{Effects, readable_entries};
use crate::checkpoint_meta::CheckpointMeta;
use crate::mvcc::history::record::Change;
use crate::mvcc::index::entry::KeyEntry;
use crate::mvcc::index::table::Table;
use crate::types::Seq;

/// Adds the records that can be rebuilt to `history`, which was read up to `checkpoint`.
pub(super) fn rebuild_records(
    disk: &mut dyn Disk,
    identity: Identity,
    index: &IndexRemains,
    checkpoint: Option<CheckpointMeta>,
    history: &mut HistoryRemains,
) -> Result<(), DiskError> {
    if history.damaged_records.is_empty() {
        return Ok(());
    }
    let records = by_checksum(&readable_entries(disk, identity)?, index, history);
    history.add_rebuilt(records, checkpoint);
    Ok(())
}

/// Returns the damaged records whose checksum is correct with the value of some put in `entries`.
fn by_checksum(entries: &[Entry], index: &IndexRemains, history: &HistoryRemains) -> Vec<Vec<u8>> {
    let mut values = BTreeMap::<&[u8], Vec<&[u8]>>::new();
    for (put, _) in entries.iter().flat_map(|entry| Effects::of(entry).puts) {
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
