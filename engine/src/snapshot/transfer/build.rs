//! A store out of an imported history: the index record by record, and one checkpoint at the end.
//!
//! Nothing that was there before is touched until that checkpoint is durable, and then it goes.

use std::collections::BTreeSet;

use super::hint::Hint;
use super::install::Error;
use crate::disk::{Disk, FileName};
use crate::lease::record as lease;
use crate::mvcc::history::Mark;
use crate::mvcc::history::directory::ChunkInfo;
use crate::mvcc::index::entry::KeyEntry;
use crate::mvcc::index::table::Table;
use crate::mvcc::index::{Index, Root};
use crate::mvcc::reclaim::{self, Saved};
use crate::mvcc::store::{self, State};
use crate::pager;
use crate::replica::CheckpointJob;
use crate::replica::maintenance::checkpoint_meta::{Members, Payload};
use crate::types::{LeaseId, Revision, Seq};
use crate::wal::EntryId;

/// A store being built.
pub struct Build {
    index: Index<pager::Writer>,
    floor: Revision,
    last: (Seq, Revision),
}

impl Build {
    /// An empty one, in pages of `writer`, which has none of a tree yet. Records that are dead at `floor` will be missing.
    pub fn begin(writer: pager::Writer, floor: Revision) -> Build {
        let mut build =
            Build { index: Index::new(writer, Root::EMPTY), floor, last: (Seq(0), Revision::INITIAL) };
        build.row(Table::Misc, b"format", &[1]);
        build
    }

    /// The last record, and its revision.
    pub fn last(&self) -> (Seq, Revision) {
        self.last
    }

    /// The newest version of a key.
    pub fn newest(&self, key: &[u8]) -> Option<Seq> {
        self.index.get(key).expect("all pages are in memory").map(|entry| entry.seq)
    }

    /// Adds a row of a small table.
    pub fn row(&mut self, table: Table, key: &[u8], value: &[u8]) {
        self.index.put_row(table, key, value).expect("all pages of a new tree are in memory");
    }

    /// Indexes the next record.
    pub fn add(&mut self, Hint { key, mut entry }: Hint<'_>) -> Result<(), Error> {
        let KeyEntry { seq, modified: main, tombstone, .. } = entry;
        if seq <= self.last.0 || main < self.last.1 {
            return Err(Error::Damaged(format!("record {seq} of revision {main} behind {:?}", self.last)));
        }
        self.last = (seq, main);
        let older = self.index.get(key).expect("all pages are in memory");
        // The sender leaves out what is dead: by halves it could bring a deleted key back. A tombstone of the floor itself is
        // alive, also where its own revision wrote the key again.
        let replaced = older.is_some_and(|older| !older.tombstone || older.modified < self.floor);
        if main <= self.floor && (replaced || (tombstone && main < self.floor)) {
            return Err(Error::Damaged(format!("record {seq} of revision {main} is dead at {}", self.floor)));
        }
        self.attach(key, older.map_or(LeaseId::NONE, |older| older.lease), entry.lease);
        if let Some(ended) = older.filter(|_| tombstone) {
            (entry.created, entry.version) = (ended.created, ended.version);
        }
        self.index.put(key, &entry).expect("all pages are in memory");
        Ok(())
    }

    fn attach(&mut self, key: &[u8], from: LeaseId, to: LeaseId) {
        if from == to {
            return;
        }
        if from != LeaseId::NONE {
            let row = lease::attachment_row(from, key);
            self.index.remove_row(Table::LeaseKeys, &row).expect("all pages are in memory");
        }
        if to != LeaseId::NONE {
            self.row(Table::LeaseKeys, &lease::attachment_row(to, key), &[]);
        }
    }

    /// Writes the index with its one meta page. The `chunks` of its records are durable; the newest revisions may be without
    /// records.
    pub fn finish(
        mut self,
        disk: &mut dyn Disk,
        chunks: &[ChunkInfo],
        state: State,
        applied: EntryId,
        members: &Members,
    ) -> Result<(), Error> {
        assert!(state.revision >= self.last.1, "{state:?} behind {:?}", self.last);
        let segment = |(file, _): &(FileName, u64)| match file {
            FileName::History(segment) => Some(*segment),
            _ => None,
        };
        let mut others: BTreeSet<u64> = disk.list()?.iter().filter_map(segment).collect();
        let segment = others.last().map_or(0, |newest| newest + 1);
        let mark = Mark { last_seq: self.last.0.0, last_main: state.revision.0, segment, ..Mark::default() };
        for info in chunks {
            self.row(Table::HistorySegment, &info.key(), &info.encode());
            others.remove(&info.segment);
        }
        self.row(Table::Misc, store::MEMBERS_ROW, &members.encode());
        let let_go = others.into_iter().collect();
        let saved = Saved { marked: self.floor, let_go, ..Saved::default() };
        self.row(Table::Misc, reclaim::ROW, &saved.encode());
        let root = self.index.root();
        let payload = Payload { root, state, applied, mark };
        let pages = self.index.pages_mut();
        pages.publish(root.page, pager::Tag::default());
        let mut job = CheckpointJob::new(pages.begin_checkpoint(&payload.encode()), applied);
        job.run(disk, || {}).map_err(Error::Index)?;
        if !job.checkpoint.is_durable() {
            return Err(Error::NoRoom);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::tests::world::World;
    use crate::disk::mem::MemDisk;
    use crate::pager::Limits;
    use crate::request::{DeleteRange, KeyRange, Op as TxnOp, Put, Txn, Write};

    #[test]
    fn a_key_that_the_floors_own_revision_deleted_and_wrote_again_is_no_damage() {
        // The simulator found it: cluster 688.
        let put = |value: &'static [u8]| Put { key: b"k", value, ..Put::default() };
        let mut world = World::new(1, 20, usize::MAX, 1 << 20);
        world.run(&Write::Put(put(b"before"))).unwrap();
        let delete = DeleteRange { keys: KeyRange::new(b"k", b""), prev_kv: false };
        let success = vec![TxnOp::DeleteRange(delete), TxnOp::Put(put(b"again"))];
        world.run(&Write::Txn(Txn { success, ..Txn::default() })).unwrap();
        world.publish();
        let (view, floor) = (world.store.view(), Revision(3));
        let floor_last = view.history.last_seq_at(floor).unwrap();
        let limits = Limits { page_count_max: 1024, frame_count_max: 2048, readers_max: 8 };
        let mut disk = MemDisk::new();
        let writer = pager::open(&mut disk, None, limits).unwrap().writer;
        let mut build = Build::begin(writer, floor);
        let mut sent = 0;
        for seq in (1..=floor_last.0).map(Seq) {
            let record = view.history.record(seq).unwrap().unwrap();
            if world.store.is_alive(&record, floor, floor_last).unwrap() {
                build.add(Hint::of(&record).unwrap()).unwrap();
                sent += 1;
            }
        }
        assert_eq!(sent, 2, "the tombstone and what was put behind it");
        let entry = build.index.get(b"k").unwrap().unwrap();
        assert_eq!((entry.seq, entry.modified, entry.version), (floor_last, floor, 1));
    }

    #[test]
    fn the_newest_revisions_may_be_without_records() {
        let limits = Limits { page_count_max: 1024, frame_count_max: 2048, readers_max: 8 };
        let mut disk = MemDisk::new();
        let writer = pager::open(&mut disk, None, limits).unwrap().writer;
        let floor = Revision::NEVER_COMPACTED;
        let build = Build::begin(writer, floor);
        let state = State { revision: Revision(9), compacted: Revision(9) };
        build.finish(&mut disk, &[], state, EntryId { index: 1, term: 1 }, &Members::default()).unwrap();
        let found = Payload::found(&pager::open(&mut disk, None, limits).unwrap()).unwrap().unwrap();
        assert_eq!((found.state, found.mark.last_main), (state, 9));
    }
}
