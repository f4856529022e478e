//! Builds the index for an imported history, and commits it with a single checkpoint.
//!
//! The installation of a Raft snapshot, the restore of a snapshot file, the import from etcd and salvage all use this
//! module. Records arrive in revision order, in which each would need a search of the index. [`StoreBuilder`] therefore
//! sorts them by key, and then fills the pages of a [`NewIndex`] from left to right.
//!
//! The member's previous state is not touched until the checkpoint is durable; its files are deleted afterwards.

pub(crate) mod hint;
mod sort;

use std::collections::BTreeSet;
use std::convert::Infallible;

use storage::disk::{Disk, DiskError, FileName};
use storage::pager::{self, PagerError};
use storage::wal::EntryId;

use crate::checkpoint_meta::{CheckpointMeta, IndexedConfState};
use crate::lease::record as lease;
use crate::mvcc::hash::parts::{PartsEncoder, RecordPart};
use crate::mvcc::history::HistoryMark;
use crate::mvcc::history::directory::ChunkInfo;
use crate::mvcc::index::entry::KeyEntry;
use crate::mvcc::index::table::Table;
use crate::mvcc::index::{Index, bulk};
use crate::mvcc::reclaim::{self, ReclaimCheckpoint};
use crate::mvcc::store::{self, StoreState};
use crate::types::{LeaseId, Revision, Seq};
use hint::Hint;
use sort::{BATCH_BYTES, Run, Sorter};

/// The reason why a new store could not be built, or a received Raft snapshot could not be installed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    /// A file operation failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The index could not be opened or written.
    #[error(transparent)]
    Index(PagerError),
    /// The disk cannot hold the new index next to the old state. Retry once there is free space.
    #[error("cannot install the Raft snapshot: the disk is full. Free disk space to continue")]
    DiskFull,
    /// The member's existing checkpoint could not be read.
    #[error("{0}")]
    Store(String),
    /// The snapshot is corrupt or inconsistent. The leader sends a Raft snapshot again once it has been discarded.
    #[error("the received Raft snapshot is corrupt: {0}")]
    Corrupt(String),
}

impl BuildError {
    /// Returns whether the received files are corrupt or unreadable, so that the snapshot must be discarded.
    pub fn is_unusable_snapshot(&self) -> bool {
        match self {
            BuildError::Corrupt(_) => true,
            BuildError::Disk(error) => error.is_damage(),
            BuildError::Index(_) | BuildError::DiskFull | BuildError::Store(_) => false,
        }
    }
}

/// Collects the newest version of each key for a new index.
pub struct StoreBuilder {
    pages: pager::Writer,
    /// The keys with their encoded entries.
    keys: Sorter,
    /// The rows of the hash parts that have been added.
    parts: Vec<PartsEncoder>,
    /// Whether any record has had a lease.
    has_leases: bool,
    /// The reclaim watermark of the source. Records that are obsolete at this revision must be absent.
    watermark: Revision,
    /// The sequence number and revision of the last record added.
    last: (Seq, Revision),
}

impl StoreBuilder {
    /// Starts an empty index in `pages`, which must not contain a tree yet.
    ///
    /// The records to be added must not include any that a compaction at `watermark` makes obsolete. Omitting only
    /// some of those could resurrect a deleted key.
    pub fn begin(pages: pager::Writer, watermark: Revision) -> StoreBuilder {
        let last = (Seq(0), Revision::INITIAL);
        StoreBuilder {
            pages,
            keys: Sorter::new(BATCH_BYTES),
            parts: Vec::new(),
            has_leases: false,
            watermark,
            last,
        }
    }

    /// Returns the sequence number and revision of the last record added.
    pub fn last(&self) -> (Seq, Revision) {
        self.last
    }

    /// Adds the next record.
    ///
    /// # Errors
    ///
    /// Returns [`BuildError::Corrupt`] if the record is out of order, or if it or an earlier record turns out to be
    /// obsolete. The builder is unusable afterwards.
    pub fn add(&mut self, Hint { key, entry }: Hint<'_>) -> Result<(), BuildError> {
        let KeyEntry { seq, modified: main, tombstone, .. } = entry;
        if seq <= self.last.0 || main < self.last.1 {
            return Err(BuildError::Corrupt(format!(
                "record {seq} at revision {main} is out of order after {:?}",
                self.last
            )));
        }
        if tombstone && main < self.watermark {
            return Err(obsolete_record(&entry, self.watermark));
        }
        self.last = (seq, main);
        self.has_leases |= entry.lease != LeaseId::NONE;
        self.keys.push(key, &entry.encode(), |older, newer| supersede(older, newer, self.watermark))
    }

    /// Adds the hash part of the record that was added last.
    ///
    /// The caller must do this either for every record or for none. In the latter case, reclaim writes the parts later.
    pub fn add_part(&mut self, part: RecordPart) {
        assert_eq!(part.seq, self.last.0, "the hash part is not that of the last record");
        if self.parts.last().is_none_or(PartsEncoder::is_full) {
            self.parts.push(PartsEncoder::default());
        }
        self.parts.last_mut().expect("the last row has room").push(part);
    }

    /// Ends the records, and builds the pages for the keys, their lease attachments and the hash parts.
    ///
    /// # Errors
    ///
    /// Returns [`BuildError::Corrupt`] if a record turns out to be obsolete.
    pub fn build_index(self) -> Result<NewIndex, BuildError> {
        let StoreBuilder { mut pages, keys, parts, has_leases, watermark, last } = self;
        let keys = keys.finish(|older, newer| supersede(older, newer, watermark))?;
        let mut tree = bulk::Builder::default();
        if has_leases {
            attachments(&keys).drain(|row, _| tree.push(&mut pages, &Table::LeaseKeys.key(row), &[], false));
        }
        let parts_last = parts.last().map(PartsEncoder::last_seq);
        for row in parts {
            tree.push(&mut pages, &Table::HashPart.key(&row.last_seq().0.to_be_bytes()), row.bytes(), false);
        }
        keys.drain(|key, entry| tree.push(&mut pages, &Table::Keys.key(key), entry, decode(entry).is_live()));
        let root = tree.finish(&mut pages);
        let mut index = NewIndex { index: Index::new(pages, root), watermark, last };
        index.put_row(Table::Misc, b"format", &[1]);
        if let Some(last) = parts_last {
            index.put_row(Table::Misc, reclaim::PARTS_ROW, &last.0.to_le_bytes());
        }
        Ok(index)
    }
}

/// Replaces the encoded entry `kept` with `next`, which is that of the key's next record.
fn supersede(kept: &mut Vec<u8>, next: &[u8], watermark: Revision) -> Result<(), BuildError> {
    let older = decode(kept);
    let mut newer = decode(next);
    // A tombstone exactly at the watermark is not obsolete, even if the same revision wrote the key again.
    if newer.modified <= watermark && !older.tombstone {
        return Err(obsolete_record(&older, watermark));
    }
    // A tombstone's hint lacks the create revision and version of the key that it deletes.
    if newer.tombstone {
        newer.created = older.created;
        newer.version = older.version;
    }
    newer.encode()[..].clone_into(kept);
    Ok(())
}

fn obsolete_record(KeyEntry { seq, modified, .. }: &KeyEntry, watermark: Revision) -> BuildError {
    BuildError::Corrupt(format!(
        "record {seq} at revision {modified} should have been reclaimed at revision {watermark}"
    ))
}

fn decode(entry: &[u8]) -> KeyEntry {
    KeyEntry::decode(entry).expect("the builder has encoded the entry")
}

/// Returns the rows that attach `keys` to their leases.
fn attachments(keys: &Run) -> Run {
    let combine =
        |_: &mut Vec<u8>, _: &[u8]| -> Result<(), Infallible> { unreachable!("the keys are distinct") };
    let mut rows = Sorter::new(BATCH_BYTES);
    keys.for_each(|key, entry| {
        let id = decode(entry).lease;
        if id != LeaseId::NONE {
            let Ok(()) = rows.push(&lease::attachment_row(id, key), &[], combine);
        }
    });
    let Ok(rows) = rows.finish(combine);
    rows
}

/// A new index in memory that has all its keys, and accepts the rows of the metadata tables.
pub struct NewIndex {
    index: Index<pager::Writer>,
    /// The reclaim watermark of the source.
    watermark: Revision,
    /// The sequence number and revision of the last record.
    last: (Seq, Revision),
}

impl NewIndex {
    /// Returns the size in bytes of the index so far. Its pages are all in memory, and none counts as live until it
    /// is finished.
    pub fn index_bytes(&self) -> u64 {
        u64::from(self.index.pages().usage().resident) * pager::page::PAGE_SIZE as u64
    }

    /// Adds a row to a metadata table.
    pub fn put_row(&mut self, table: Table, key: &[u8], value: &[u8]) {
        self.index.put_row(table, key, value).expect("all pages of a new index are in memory");
    }

    /// Writes the index as one checkpoint, which replaces the previous state.
    ///
    /// `chunks` locates the records, which must already be durable. `state.revision` may be higher than the
    /// revision of the last record. All other history segments on the disk are scheduled for deletion.
    ///
    /// # Errors
    ///
    /// Returns [`BuildError::DiskFull`] if the index does not fit, and [`BuildError::Disk`] or [`BuildError::Index`] if a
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
    ) -> Result<(), BuildError> {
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
        checkpoint.write_and_map(disk, || {}).map_err(BuildError::Index)?;
        if !checkpoint.is_durable() {
            return Err(BuildError::DiskFull);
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
        let entry = builder.build_index().unwrap().index.get(b"k").unwrap().unwrap();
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
            .build_index()
            .unwrap()
            .finish(&mut disk, &[], state, EntryId { index: 1, term: 1 }, &IndexedConfState::default())
            .unwrap();
        let found =
            CheckpointMeta::from_index(&pager::open(&mut disk, None, limits).unwrap()).unwrap().unwrap();
        assert_eq!((found.state, found.mark.last_main), (state, 9));
    }

    /// Builds an index from records that each consist of a key, a revision and a lease. A tombstone has no lease.
    fn build(
        records: &[(&str, i64, Option<i64>)],
        watermark: i64,
        batch_bytes: usize,
    ) -> Result<NewIndex, BuildError> {
        let limits = Limits { page_count_max: 1024, frame_count_max: 2048, readers_max: 8 };
        let writer = pager::open(&mut MemDisk::new(), None, limits).unwrap().writer;
        let mut builder = StoreBuilder::begin(writer, Revision(watermark));
        builder.keys = Sorter::new(batch_bytes);
        for (seq, &(key, main, lease)) in (1..).zip(records) {
            let entry = KeyEntry {
                seq: Seq(seq),
                modified: Revision(main),
                created: Revision(lease.map_or(0, |_| main)),
                version: lease.map_or(0, |_| 1),
                wire_len: 9,
                lease: LeaseId(lease.unwrap_or(0)),
                tombstone: lease.is_none(),
            };
            builder.add(Hint { key: key.as_bytes(), entry })?;
        }
        builder.build_index()
    }

    #[test]
    fn obsolete_record_is_rejected_within_a_batch_and_across_batches() {
        for batch_bytes in [0, BATCH_BYTES] {
            for last in [("a", 4, Some(0)), ("a", 5, Some(0)), ("a", 5, None), ("c", 4, None)] {
                let records = [("a", 2, Some(0)), ("b", 3, Some(0)), last];
                assert!(matches!(build(&records, 5, batch_bytes), Err(BuildError::Corrupt(_))), "{last:?}");
                assert!(build(&records, 3, batch_bytes).is_ok(), "{last:?}");
            }
        }
    }

    #[test]
    fn only_the_newest_version_of_a_key_is_indexed_and_attached() {
        let older = [("d", 2, Some(7)), ("c", 3, Some(7)), ("b", 4, Some(0)), ("a", 5, Some(7))];
        let newer = [("a", 6, Some(-1)), ("b", 7, Some(8)), ("c", 8, None), ("d", 9, Some(0))];
        for batch_bytes in [0, BATCH_BYTES] {
            let index = build(&[older, newer].concat(), 0, batch_bytes).unwrap().index;
            index.view().check().unwrap();
            assert_eq!(index.root().live, 3);
            let deleted = index.get(b"c").unwrap().unwrap();
            assert_eq!((deleted.tombstone, deleted.created, deleted.version), (true, Revision(3), 1));
            let mut rows = index.view().rows(Table::LeaseKeys, b"");
            for (id, key) in [(8, b"b"), (-1, b"a")] {
                assert_eq!(rows.next().unwrap().unwrap().0, lease::attachment_row(LeaseId(id), key));
            }
            assert_eq!(rows.next(), Ok(None));
        }
    }
}
