//! Handles the requests of which nothing shows whether the cluster has permitted them.
//!
//! Either guess can be wrong, so the snapshot keeps the data of both. A put is applied, and the previous value stays
//! in the history. No key is removed for good, no history is compacted, and users, roles and alarms are not changed.

#![warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use std::collections::{BTreeMap, BTreeSet};

use engine::command::Command;
use engine::mvcc::index::KeyEntry;
use engine::replica::Fatal;
use engine::request::{CompareTarget, Put, Write};
use engine::salvage::{self, Effects, LossReport};
use engine::types::{LeaseId, Revision};
use storage::wal::Entry;

use super::changes::KeyChanges;
use crate::store::OfflineStore;

/// The state that is needed to keep the keys that unchecked requests delete.
pub(super) struct UncheckedRequests {
    /// The index of the last entry that has a compare.
    last_conditional: u64,
    /// For each key and modification revision, the index of the last entry that compares the two.
    compared: BTreeMap<(Vec<u8>, Revision), u64>,
    /// The keys that may have been deleted, each with its entry before that. The revision is that of the deletion,
    /// if it was applied.
    deleted: BTreeMap<Vec<u8>, (KeyEntry, Option<Revision>)>,
    /// The leases of the keys whose deletion was applied. Such a key can be written again only while its lease exists.
    needed_leases: BTreeSet<LeaseId>,
    /// Whether an unchecked request has created a revision.
    has_written: bool,
}

impl UncheckedRequests {
    /// Prepares for the requests among `entries`.
    pub(super) fn new<'a>(entries: impl Iterator<Item = &'a Entry>) -> UncheckedRequests {
        let (mut last_conditional, mut compared) = (0, BTreeMap::new());
        for entry in entries {
            for compare in Effects::of(entry).compares {
                last_conditional = entry.index;
                if let CompareTarget::Mod(revision) = compare.target {
                    compared.insert((compare.keys.key.to_vec(), Revision(revision)), entry.index);
                }
            }
        }
        UncheckedRequests {
            last_conditional,
            compared,
            deleted: BTreeMap::new(),
            needed_leases: BTreeSet::new(),
            has_written: false,
        }
    }

    /// Returns whether a compaction could discard a value that an unchecked request has replaced.
    pub(super) fn needs_history(&self) -> bool {
        self.has_written
    }

    /// Returns whether `write` revokes a lease that would have more keys if the unchecked deletions were denied.
    pub(super) fn revokes_deleted_keys(&self, write: &Write<'_>) -> bool {
        matches!(write, Write::LeaseRevoke(id) if self.needed_leases.contains(id))
    }

    /// Applies or skips `command`, which is in `entry` and would make `changes`, and lists it in `loss`.
    pub(super) fn handle(
        &mut self,
        (entry, command): (&Entry, &Command<'_>),
        changes: KeyChanges<'_>,
        member: &mut OfflineStore<'_>,
        loss: &mut LossReport,
    ) -> Result<(), Fatal> {
        let before = member.store.applied_revision();
        let is_applied = match command.write {
            Write::LeaseRevoke(_) if changes.is_empty() && self.revokes_deleted_keys(&command.write) => false,
            Write::Put(_) | Write::DeleteRange(_) | Write::Txn(_) | Write::LeaseRevoke(_) => {
                if changes.is_empty() {
                    return member.apply_permitted(entry, command);
                }
                !changes.puts.is_empty() || self.is_deletion_needed(entry.index, &changes)
            }
            Write::LeaseGrant(_) => true,
            Write::Compact(_) | Write::Alarm(_) | Write::LeaseCheckpoint(_) | Write::Auth(_) => false,
        };
        if is_applied {
            let revoked = if let Write::LeaseRevoke(id) = command.write { id } else { LeaseId::NONE };
            let lease = member.retry(|store| store.building().lease(revoked))?;
            member.apply_permitted(entry, command)?;
            lease.map_or(Ok(()), |lease| member.retry(|store| store.put_lease(revoked, lease)))?;
        }
        let written = Some(member.store.applied_revision()).filter(|revision| *revision > before);
        let outcome = match written {
            Some(revision) => format!("applied as revision {revision}"),
            // The request has failed for another reason.
            None if is_applied && !changes.is_empty() => return Ok(()),
            None if is_applied => format!("applied after revision {before}"),
            None => format!("skipped after revision {before}"),
        };
        self.has_written |= written.is_some();
        if written.is_some() {
            let leases = changes.deleted.values().map(|entry| entry.lease);
            self.needed_leases.extend(leases.filter(|id| *id != LeaseId::NONE));
        }
        self.deleted.extend(changes.deleted.into_iter().map(|(key, entry)| (key, (entry, written))));
        let lines = salvage::describe_request(entry).into_iter();
        loss.unchecked_requests.extend(lines.map(|operation| format!("{outcome}, {operation}")));
        Ok(())
    }

    /// Returns whether the entry at `index`, which only deletes, has to be applied for the time being.
    ///
    /// Most requests are permitted, and later transactions would fail if they compared other revisions than they
    /// first did. One that expects a key unchanged suggests instead that the deletion was denied.
    fn is_deletion_needed(&self, index: u64, changes: &KeyChanges<'_>) -> bool {
        let is_expected = |(key, entry): (&Vec<u8>, &KeyEntry)| {
            self.compared.get(&(key.clone(), entry.modified)).is_some_and(|last| *last > index)
        };
        index < self.last_conditional && !changes.deleted.iter().any(is_expected)
    }

    /// Writes the keys again that only an unchecked request has deleted, in one revision. Returns them, and those
    /// whose deletion was skipped.
    pub(super) fn keep_deleted_keys(self, member: &mut OfflineStore<'_>) -> Result<Vec<Vec<u8>>, Fatal> {
        let mut kept = Vec::new();
        for (key, (entry, deleted_at)) in self.deleted {
            let Some(newest) = member.retry(|store| Ok(store.building().index.get(&key)?))? else { continue };
            let is_restored =
                !newest.is_live() && Some(newest.modified) == deleted_at && member.has_lease(entry.lease)?;
            if is_restored {
                let value = member.value(&entry)?;
                let put = Put {
                    key: &key,
                    value: &value,
                    lease: entry.lease,
                    prev_kv: false,
                    ignore_value: false,
                    ignore_lease: false,
                };
                member.retry(|store| store.put(&put))?;
            }
            kept.extend((is_restored || newest.seq == entry.seq).then_some(key));
        }
        member.end_transaction()?;
        Ok(kept)
    }
}
