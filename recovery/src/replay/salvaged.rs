//! Applies the WAL to a [salvaged](engine::salvage) store, and updates the description of what is lost.

use std::collections::BTreeMap;

use engine::progress::OnProgress;
use engine::replica::{Fatal, WritableStore};
use engine::salvage::{LaterWrites, PLACEHOLDER, Salvage};

use super::Replayed;
use crate::store::OfflineStore;

/// Applies the entries of `salvage` and `later` to `member`, which holds its store, and removes the placeholders.
/// Keys that the entries have written again are removed from the loss report.
pub(crate) fn replay(
    member: &mut OfflineStore<'_>,
    salvage: &mut Salvage,
    later: LaterWrites,
    on_progress: OnProgress<'_>,
) -> Result<Replayed, Fatal> {
    let (reused, before) = (salvage.keys_with_reused_values(), salvage.revision());
    let (log, loss) = (std::mem::take(&mut salvage.log), &mut salvage.loss);
    let replayed = super::replay(member, log, later, salvage.auth.take(), loss, on_progress)?;
    for key in std::mem::take(&mut loss.unconfirmed_keys) {
        let entry = member.live_entry(&key)?;
        if entry.is_some_and(|entry| entry.modified <= before || reused.contains(&key)) {
            loss.unconfirmed_keys.insert(key);
        }
    }
    let mut still_lost = BTreeMap::new();
    for key in salvage.placeholders.keys() {
        match member.live_entry(key)? {
            Some(entry) if member.value(&entry)? == PLACEHOLDER => drop(still_lost.insert(key, entry)),
            _ => drop(loss.lost_keys.remove(key)),
        }
    }
    let kept = replayed.kept_keys.iter().filter(|key| !still_lost.contains_key(key));
    loss.unconfirmed_keys.extend(kept.cloned());
    for (key, entry) in still_lost {
        member.retry(|store| store.delete(key, &entry))?;
    }
    member.store.end_transaction();
    // The history of a placeholder must not be exported, because its value was never written by a client.
    let mut compacted = salvage.required_compaction.min(member.store.applied_revision());
    for key in salvage.placeholders.keys() {
        let newest = member.retry(|store| Ok(store.building().index.get(key)?))?;
        compacted = newest.map_or(compacted, |entry| entry.modified.max(compacted));
    }
    loss.compacted = loss.compacted.filter(|at| *at == member.store.compacted());
    if compacted > member.store.compacted() {
        member.store.compact(compacted);
        loss.compacted = Some(compacted);
    }
    member.retry(WritableStore::publish)?;
    Ok(replayed)
}
