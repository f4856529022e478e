//! Reads the evidence of recent writes that a start does not use.
//!
//! The history after the checkpoint was never synced, but what is left of it shows what the entries really did.
//! It therefore tells a denied request from a permitted one, and can replace entries that the WAL has lost. The
//! entries that follow such a loss are often still readable too.

use std::collections::BTreeMap;

use bytes::Bytes;
use storage::disk::lenient::LenientDisk;
use storage::disk::{self, Disk, DiskError, FileName};
use storage::wal::{Entry, Identity};

use super::history::{HistoryRemains, Version};
use super::log::readable_entries;
use crate::checkpoint_meta::CheckpointMeta;
use crate::mvcc::history::record::Record;
use crate::types::Revision;

/// The writes after a checkpoint, as far as they are readable.
#[derive(Default)]
pub struct LaterWrites {
    /// The complete transactions in the history. Each change has its value, which is empty for a deletion.
    pub transactions: BTreeMap<Revision, Vec<(Version, Bytes)>>,
    /// The entries in all intact blocks of a WAL that has lost some, in ascending order.
    pub entries: Vec<Entry>,
}

impl LaterWrites {
    /// Reads the transactions that follow `checkpoint`, or all of them if it is `None`.
    pub fn read_history(
        &mut self,
        disk: &mut dyn Disk,
        checkpoint: Option<CheckpointMeta>,
    ) -> Result<(), DiskError> {
        let versions = HistoryRemains::read_after(disk, checkpoint)?.versions;
        for changes in versions.chunk_by(|a, b| a.main == b.main) {
            let last = &changes[changes.len() - 1];
            if !last.ends_transaction || last.sub as usize + 1 != changes.len() {
                continue;
            }
            let mut transaction = Vec::new();
            for version in changes {
                let (file, len) = (FileName::History(version.segment), version.len as usize);
                let bytes = disk::read(&mut LenientDisk::new(disk), file, version.offset, len)?;
                let record = Record::verified(&bytes, 0, version.seq);
                let value = record.map(|record| Bytes::copy_from_slice(record.fields().value));
                transaction.push(value.map(|value| (version.clone(), value)));
            }
            let transaction: Option<Vec<_>> = transaction.into_iter().collect();
            self.transactions.extend(transaction.map(|changes| (last.main, changes)));
        }
        Ok(())
    }

    /// Reads the entries after the index `after`.
    pub fn read_entries(
        &mut self,
        disk: &mut dyn Disk,
        identity: Identity,
        after: u64,
    ) -> Result<(), DiskError> {
        self.entries = readable_entries(disk, identity)?;
        self.entries.retain(|entry| entry.index > after);
        Ok(())
    }
}
