//! Works out which keys a request would change, without applying it.

#![warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use engine::apply::{CompareTask, chosen_ops};
use engine::mvcc::index::{KeyEntry, Table};
use engine::mvcc::range::Progress;
use engine::replica::Fatal;
use engine::request::{DeleteRange, KeyRange, Op, Put, Write};
use engine::salvage::Version;
use engine::types::LeaseId;
use storage::sched::Budget;

use crate::store::OfflineStore;

/// The changes that a request makes if it is permitted and passes its checks.
#[derive(Default)]
pub(super) struct KeyChanges<'a> {
    pub puts: BTreeMap<&'a [u8], Put<'a>>,
    /// The keys that the request deletes, with their entries before it.
    pub deleted: BTreeMap<Vec<u8>, KeyEntry>,
    /// The keys that the request creates and then deletes. As in etcd, a range without an end may overlap a put.
    created_and_deleted: BTreeSet<&'a [u8]>,
}

impl<'a> KeyChanges<'a> {
    /// Returns the changes of `write` if it were applied to `member` next.
    pub(super) fn of(write: &Write<'a>, member: &mut OfflineStore<'_>) -> Result<KeyChanges<'a>, Fatal> {
        let mut changes = KeyChanges::default();
        let ops = match write {
            Write::Put(put) => vec![Op::Put(*put)],
            Write::DeleteRange(delete) => vec![Op::DeleteRange(*delete)],
            Write::Txn(txn) => {
                let mut compares = CompareTask::default();
                let choice = member.run(|store| {
                    let view = store.building();
                    compares.advance(&view, view.now()?, txn, &mut { Budget::SLICE })
                })?;
                chosen_ops(txn, &choice)
            }
            Write::LeaseRevoke(id) => {
                changes.delete_attached(*id, member)?;
                Vec::new()
            }
            Write::Compact(_) | Write::Alarm(_) | Write::Auth(_) => Vec::new(),
            Write::LeaseGrant(_) | Write::LeaseCheckpoint(_) => Vec::new(),
        };
        for op in ops {
            match op {
                Op::Put(put) => _ = changes.puts.insert(put.key, put),
                Op::DeleteRange(DeleteRange { keys, prev_kv: _ }) => changes.delete_range(keys, member)?,
                Op::Range(_) | Op::Txn(_) | Op::Unset => {}
            }
        }
        Ok(changes)
    }

    fn delete_attached(&mut self, id: LeaseId, member: &mut OfflineStore<'_>) -> Result<(), Fatal> {
        let mut keys: Vec<Vec<u8>> = Vec::new();
        member.retry(|store| {
            store.building().lease_keys(id, keys.last().cloned().as_deref(), |key| {
                keys.push(key.to_vec());
                true
            })
        })?;
        for key in keys {
            self.deleted.extend(member.live_entry(&key)?.map(|entry| (key, entry)));
        }
        Ok(())
    }

    fn delete_range(&mut self, keys: KeyRange<'_>, member: &mut OfflineStore<'_>) -> Result<(), Fatal> {
        let mut last = keys.key.to_vec();
        if keys.contains(&last) {
            self.deleted.extend(member.live_entry(&last)?.map(|entry| (last.clone(), entry)));
        }
        member.run(|store| {
            let view = store.building();
            let mut rows = view.index.rows_after(Table::Keys, &[], &last);
            let row = rows.next()?.filter(|(key, _)| keys.contains(key));
            let Some((key, value)) = row else { return Ok(Progress::Done(())) };
            last = key.to_vec();
            let entry = KeyEntry::decode(&value).filter(KeyEntry::is_live);
            self.deleted.extend(entry.map(|entry| (last.clone(), entry)));
            Ok(Progress::More)
        })?;
        let created = self.puts.keys().copied().filter(|key| !self.deleted.contains_key(*key));
        self.created_and_deleted.extend(created.filter(|key| keys.contains(key)));
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.puts.is_empty() && self.deleted.is_empty()
    }

    /// Returns whether these are exactly the changes of `transaction`.
    pub(super) fn are(&self, transaction: &[(Version, Bytes)]) -> bool {
        let is_made = |(version, value): &(Version, Bytes)| {
            if version.is_tombstone {
                self.deleted.contains_key(&*version.key) || self.created_and_deleted.contains(&*version.key)
            } else {
                self.puts.get(&*version.key).is_some_and(|put| {
                    let Put { key: _, value: written, lease, prev_kv: _, ignore_value, ignore_lease } = *put;
                    (ignore_value || *written == **value) && (ignore_lease || lease == version.lease)
                })
            }
        };
        let distinct: BTreeSet<_> =
            transaction.iter().map(|(version, _)| (&*version.key, version.is_tombstone)).collect();
        distinct.len() == self.puts.len() + self.deleted.len() + self.created_and_deleted.len()
            && transaction.iter().all(is_made)
    }
}
