//! Builds the index for an imported history, record by record, and commits it with a single checkpoint.
//!
//! Both Raft snapshot installation and snapshot file restore use this module. The member's previous state is
//! not touched until that checkpoint is durable; its files are deleted afterwards.

use std::collections::BTreeSet;

use storage::disk::{Disk, FileName};
use storage::pager;
use storage::wal::EntryId;

use super::hint::Hint;
use super::install::Error;
use crate::checkpoint_meta::{CheckpointMeta, IndexedConfState};
use crate::lease::record as lease;
use crate::mvcc::history::HistoryMark;
use crate::mvcc::history::directory::ChunkInfo;
use crate::mvcc::index::entry::KeyEntry;
use crate::mvcc::index::table::Table;
use crate::mvcc::index::{Index, Root};
use crate::mvcc::reclaim::{self, ReclaimCheckpoint};
use crate::mvcc::store::{self, StoreState};
use crate::types::{LeaseId, Revision, Seq};

/// Builds a new index in memory.
pub struct StoreBuilder {
    index: Index<pager::Writer>,
    /// The reclaim watermark of the source. Records that are obsolete at this revision must be absent.
    watermark: Revision,
    /// The sequence number and revision of the last record added.
    last: (Seq, Revision),
}

impl StoreBuilder {
    /// Starts an empty index in the pages of `writer`, which must not contain a tree yet.
    ///
    /// The records to be added must not include any that a compaction at `watermark` makes obsolete.
    pub fn begin(writer: pager::Writer, watermark: Revision) -> StoreBuilder {
        let mut builder = StoreBuilder {
            index: Index::new(writer, Root::EMPTY),
            watermark,
            last: (Seq(0), Revision::INITIAL),
        };
        builder.put_row(Table::Misc, b"format", &[1]);
        builder
    }

    /// Returns the sequence number and revision of the last record added.
    pub fn last(&self) -> (Seq, Revision) {
        self.last
    }

    /// Returns the sequence number of the newest record of `key` added so far.
    pub fn newest_seq(&self, key: &[u8]) -> Option<Seq> {
        self.index.get(key).expect("all pages of a new index are in memory").map(|entry| entry.seq)
    }

    /// Returns the size in bytes of the index so far. Its pages are all in memory, and none counts as live until it
    /// is finished.
    pub fn index_bytes(&self) -> u64 {
        u64::from(self.index.pages().usage().resident) * pager::page::PAGE_SIZE as u64
    }

    /// Adds a row to a metadata table.
    pub fn put_row(&mut self, table: Table, key: &[u8], value: &[u8]) {
        self.index.put_row(table, key, value).expect("all pages of a new index are in memory");
    }

    /// Adds the next record to the index and updates the key's lease attachment.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Corrupt`] if the record is out of order, or if it shows that an obsolete record was
    /// sent.
    pub fn add(&mut self, Hint { key, mut entry }: Hint<'_>) -> Result<(), Error> {
        let KeyEntry { seq, modified: main, tombstone, .. } = entry;
        if seq <= self.last.0 || main < self.last.1 {
            return Err(Error::Corrupt(format!(
                "record {seq} at revision {main} is out of order after {:?}",
                self.last
            )));
        }
        self.last = (seq, main);
        let older = self.index.get(key).expect("all pages of a new index are in memory");
        // The sender must omit all obsolete records, because omitting only some could resurrect a deleted
        // key. A tombstone exactly at the watermark is not obsolete, even if the same revision wrote the key
        // again.
        let replaced = older.is_some_and(|older| !older.tombstone || older.modified < self.watermark);
        if main <= self.watermark && (replaced || (tombstone && main < self.watermark)) {
            return Err(Error::Corrupt(format!(
                "record {seq} at revision {main} should have been reclaimed at revision {}",
                self.watermark
            )));
        }
        self.attach(key, older.map_or(LeaseId::NONE, |older| older.lease), entry.lease);
        // A tombstone's hint lacks the create revision and version of the key that it deletes.
        if let Some(deleted) = older.filter(|_| tombstone) {
            (entry.created, entry.version) = (deleted.created, deleted.version);
        }
        self.index.put(key, &entry).expect("all pages of a new index are in memory");
        Ok(())
    }

    /// Moves `key` from the key list of lease `from` to that of lease `to`.
    fn attach(&mut self, key: &[u8], from: LeaseId, to: LeaseId) {
        if from == to {
            return;
        }
        if from != LeaseId::NONE {
            let row = lease::attachment_row(from, key);
            self.index.remove_row(Table::LeaseKeys, &row).expect("all pages of a new index are in memory");
        }
        if to != LeaseId::NONE {
            self.put_row(Table::LeaseKeys, &lease::attachment_row(to, key), &[]);
        }
    }

    /// Writes the index as one checkpoint, which replaces the previous state.
    ///
    /// `chunks` locates the records, which must already be durable. `state.revision` may be higher than the
    /// revision of the last record. All other history segments on the disk are scheduled for deletion.
    ///
    /// # Errors
    ///
    /// Returns [`Error::DiskFull`] if the index does not fit, and [`Error::Disk`] or [`Error::Index`] if a
    /// disk operation fails.
    ///
    /// # Panics
    ///
    /// Panics if `state.revision` is lower than the revision of the last record.
    pub fn finish(
        mut self,
        disk: &mut dyn Disk,
        chunks: &[ChunkInfo],
        state: StoreState,
        applied: EntryId,
        members: &IndexedConfState,
    ) -> Result<(), Error> {
        assert!(state.revision >= self.last.1, "{state:?} is older than the last record {:?}", self.last);
        let segment = |(file, _): &(FileName, u64)| match file {
            FileName::History(segment) => Some(*segment),
            _ => None,
        };
        let mut old_segments: BTreeSet<u64> = disk.list()?.iter().filter_map(segment).collect();
        let segment = old_segments.last().map_or(0, |newest| newest + 1);
        let mark = HistoryMark {
            last_seq: self.last.0.0,
            last_main: state.revision.0,
            segment,
            ..HistoryMark::default()
        };
        for info in chunks {
            self.put_row(Table::HistoryChunk, &info.key(), &info.encode());
            old_segments.remove(&info.segment);
        }
        self.put_row(Table::Misc, store::MEMBERS_ROW, &members.encode());
        let let_go = old_segments.into_iter().collect();
        let saved = ReclaimCheckpoint {
            marked: self.watermark,
            released_segments: let_go,
            ..ReclaimCheckpoint::default()
        };
        self.put_row(Table::Misc, reclaim::ROW, &saved.encode());
        let root = self.index.root();
        let payload = CheckpointMeta { root, state, applied, mark };
        let pages = self.index.pages_mut();
        pages.publish(root.page, pager::Tag::default());
        let mut checkpoint = pages.begin_checkpoint(&payload.encode());
        checkpoint.write_and_map(disk, || {}).map_err(Error::Index)?;
        if !checkpoint.is_durable() {
            return Err(Error::DiskFull);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use storage::disk::mem::MemDisk;
    use storage::pager::Limits;

    use super::*;
    use crate::apply::tests::world::World;
    use crate::request::{DeleteRange, KeyRange, Op as TxnOp, Put, Txn, Write};

    #[test]
    fn key_deleted_and_rewritten_at_the_watermark_is_accepted() {
        // Regression test for a failure that the simulator found with cluster seed 688.
        let put = |value: &'static [u8]| Put { key: b"k", value, ..Put::default() };
        let mut world = World::new(1, 20, usize::MAX, 1 << 20);
        world.run(&Write::Put(put(b"before"))).unwrap();
        let delete = DeleteRange { keys: KeyRange::new(b"k", b""), prev_kv: false };
        let success = vec![TxnOp::DeleteRange(delete), TxnOp::Put(put(b"again"))];
        world.run(&Write::Txn(Txn { success, ..Txn::default() })).unwrap();
        world.publish();
        let (view, watermark) = (world.store.view(), Revision(3));
        let last_seq_at_watermark = view.history.last_seq_at(watermark).unwrap();
        let limits = Limits { page_count_max: 1024, frame_count_max: 2048, readers_max: 8 };
        let mut disk = MemDisk::new();
        let writer = pager::open(&mut disk, None, limits).unwrap().writer;
        let mut builder = StoreBuilder::begin(writer, watermark);
        let mut sent = 0;
        for seq in (1..=last_seq_at_watermark.0).map(Seq) {
            let record = view.history.record(seq).unwrap().unwrap();
            if world.store.is_record_needed(&record, watermark, last_seq_at_watermark).unwrap() {
                builder.add(Hint::from_record(&record).unwrap()).unwrap();
                sent += 1;
            }
        }
        assert_eq!(sent, 2, "expected the tombstone and the put that follows it");
        let entry = builder.index.get(b"k").unwrap().unwrap();
        assert_eq!((entry.seq, entry.modified, entry.version), (last_seq_at_watermark, watermark, 1));
    }

    #[test]
    fn revision_may_be_higher_than_that_of_the_last_record() {
        let limits = Limits { page_count_max: 1024, frame_count_max: 2048, readers_max: 8 };
        let mut disk = MemDisk::new();
        let writer = pager::open(&mut disk, None, limits).unwrap().writer;
        let watermark = Revision::NEVER_COMPACTED;
        let builder = StoreBuilder::begin(writer, watermark);
        let state = StoreState { revision: Revision(9), compacted: Revision(9) };
        builder
            .finish(&mut disk, &[], state, EntryId { index: 1, term: 1 }, &IndexedConfState::default())
            .unwrap();
        let found =
            CheckpointMeta::from_index(&pager::open(&mut disk, None, limits).unwrap()).unwrap().unwrap();
        assert_eq!((found.state, found.mark.last_main), (state, 9));
    }
}
