//! Applies the WAL to a [salvaged](crate::salvage) store, and updates the description of what is lost.

use std::collections::BTreeMap;

use super::store::OfflineStore;
use crate::auth::{Auth, ROOT};
use crate::mvcc::CacheMiss;
use crate::mvcc::index::entry::KeyEntry;
use crate::progress::OnProgress;
use crate::replica::{Fatal, WritableStore};
use crate::salvage::{PLACEHOLDER, Salvage};

/// Applies the entries of `salvage` to `member`, which holds its store, and removes the placeholders. Keys
/// that the entries have written again are removed from the loss report. Returns the users and roles to
/// export.
pub(super) fn replay(
    member: &mut OfflineStore<'_>,
    salvage: &mut Salvage,
    on_progress: OnProgress<'_>,
) -> Result<Auth, Fatal> {
    let (reused, before) = (salvage.keys_with_reused_values(), salvage.revision());
    member.apply_all(std::mem::take(&mut salvage.log.entries), on_progress)?;
    let loss = &mut salvage.loss;
    for key in std::mem::take(&mut loss.unconfirmed_keys) {
        let entry = member.retry(|store| live_entry(store, &key))?;
        if entry.is_some_and(|entry| entry.modified <= before || reused.contains(&key)) {
            loss.unconfirmed_keys.insert(key);
        }
    }
    let mut still_lost = BTreeMap::new();
    for key in salvage.placeholders.keys() {
        match member.retry(|store| placeholder_entry(store, key))? {
            Some(entry) => drop(still_lost.insert(key, entry)),
            None => drop(loss.lost_keys.remove(key)),
        }
    }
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
    let mut auth = member.store.auth().clone();
    if salvage.suspends_auth {
        // Without the root user, the restored cluster could not be administered.
        auth.enabled = auth.users.get(ROOT).is_some_and(|root| root.has_role(ROOT));
        loss.may_have_disabled_auth = !auth.enabled;
    }
    Ok(auth)
}

fn live_entry(store: &WritableStore, key: &[u8]) -> Result<Option<KeyEntry>, CacheMiss> {
    Ok(store.view().index.get(key)?.filter(KeyEntry::is_live))
}

/// Returns the entry of `key` if its current value is the placeholder.
fn placeholder_entry(store: &WritableStore, key: &[u8]) -> Result<Option<KeyEntry>, CacheMiss> {
    let Some(entry) = live_entry(store, key)? else { return Ok(None) };
    let record = store.history().records().record(entry.seq)?;
    Ok(record.filter(|record| record.fields().value == PLACEHOLDER).map(|_| entry))
}
