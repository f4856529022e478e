//! Tests that receive and install Raft snapshots on an in-memory disk.

use std::collections::BTreeSet;

use bytes::Bytes;
use raft::{LogIndex, MemberId, SnapshotMeta, Term};
use storage::disk::mem::MemDisk;
use storage::disk::{Disk, FileName, Op};
use storage::pager::{self, Limits};
use storage::wal::EntryId;

use super::chunk::PREFIX_LEN;
use super::install::install;
use super::spool::{HINT_BUFFER_BYTES, Spool, Stage};
use super::{SnapshotChunk, SnapshotHeader};
use crate::checkpoint_meta::{CheckpointMeta, IndexedConfState};
use crate::mvcc::history::record::{self, Change, NewRecord};
use crate::mvcc::history::{History, HistoryConfig, HistoryError};
use crate::mvcc::store::StoreState;
use crate::snapshot::builder::BuildError;
use crate::types::{LeaseId, Revision, Seq};

const RECORDS: u64 = 1000;
const VALUE: [u8; 16_000] = [b'v'; 16_000];
/// Keys are long enough that the hints need more than one chunk.
const KEY_LEN: usize = HINT_BUFFER_BYTES / RECORDS as usize;
const APPLIED: EntryId = EntryId { index: 2000, term: 3 };
const LIMITS: Limits = Limits { page_count_max: 1024, frame_count_max: 2048, readers_max: 8 };

/// Returns a chunk at position `at` that contains the record `seq`.
fn records_chunk(at: u64, seq: u64) -> SnapshotChunk {
    let (mut bytes, main) = (Vec::new(), Revision(seq as i64 + 1));
    let change = Change::Put { value: &VALUE, created: main, version: 1, lease: LeaseId::NONE };
    record::encode(
        &mut bytes,
        Seq(seq),
        None,
        &NewRecord { main, sub: 0, prev: None, key: format!("{seq:KEY_LEN$}").as_bytes(), change },
    );
    record::seal(&mut bytes, true);
    SnapshotChunk::Records { start: Seq(at), end: Seq(at + 1), bytes: bytes.into() }
}

/// Receives and commits a snapshot. `seq` maps the position of each chunk to the record that it contains.
fn receive(seq: impl Fn(u64) -> u64) -> (Spool, MemDisk) {
    let (watermark, members) = (Revision::NEVER_COMPACTED, IndexedConfState::default());
    let (index, term) = (LogIndex(APPLIED.index), Term(APPLIED.term));
    let meta = SnapshotMeta { index, term, conf_state: members.conf_state.clone() };
    let meta =
        raft::Message { from: MemberId(1), to: MemberId(2), term, payload: raft::Payload::Snapshot { meta } };
    let state = StoreState { revision: Revision(RECORDS as i64 + 1), compacted: watermark };
    let header = SnapshotHeader {
        applied: APPLIED,
        state,
        watermark,
        last_seq: Seq(RECORDS),
        members,
        rows: Vec::new(),
    };
    let history = History::new(HistoryConfig { segment_bytes: 1536 << 10, ..HistoryConfig::default() });
    let (mut spool, mut disk) = (Spool::new(meta, 1, history.begin_import()), MemDisk::new());
    for chunk in [SnapshotChunk::Header(Box::new(header))]
        .into_iter()
        .chain((1..=RECORDS).map(|at| records_chunk(at, seq(at))))
    {
        let mut acknowledged = spool.receive(&chunk);
        while let Some(op) = spool.pending_op() {
            disk.run(op.clone()).unwrap();
            acknowledged = spool.on_done();
            spool.commit();
        }
        assert_eq!(acknowledged, Some(chunk.end()).filter(|next| next.0 <= RECORDS));
    }
    assert_eq!(spool.stage(), Stage::Committed);
    (spool, disk)
}

#[test]
fn installation_needs_no_space_for_a_second_copy() {
    let (spool, mut disk) = receive(|at| at);
    let created: BTreeSet<_> = disk.list().unwrap().into_iter().map(|(file, _)| file).collect();
    assert_eq!(BTreeSet::from_iter(spool.files()), created, "the spool must list every file that it created");
    disk.set_capacity(Some(RECORDS * VALUE.len() as u64 * 11 / 10));
    assert_eq!(install(&mut disk, LIMITS), Ok(Some(APPLIED.index)));
    assert!(disk.content(FileName::Incoming).is_none());
}

#[test]
fn installation_on_a_full_disk_succeeds_once_space_is_freed() {
    let (_, mut disk) = receive(|at| at);
    let used: u64 = disk.list().unwrap().iter().map(|(_, len)| len).sum();
    disk.set_capacity(Some(used + (12 << 10)));
    assert_eq!(install(&mut disk, LIMITS), Err(BuildError::DiskFull));
    disk.set_capacity(None);
    assert_eq!(install(&mut disk, LIMITS), Ok(Some(APPLIED.index)));
}

fn flip_bit(disk: &mut MemDisk, file: FileName) {
    let mut bytes = disk.content(file).unwrap().to_vec();
    bytes[1000] ^= 1;
    disk.put(file, bytes);
}

#[test]
fn misordered_records_missing_files_and_corrupt_hints_are_not_installed() {
    let (spool, mut corrupt) = receive(|at| at);
    let mut missing_file = corrupt.clone();
    flip_bit(&mut corrupt, FileName::Incoming);
    missing_file.run(Op::Remove { file: spool.files().nth(1).unwrap() }).unwrap();
    for mut disk in [receive(|at| if at == 500 { 499 } else { at }).1, corrupt, missing_file] {
        let outcome = install(&mut disk, LIMITS);
        assert!(matches!(outcome, Err(BuildError::Corrupt(_))), "{outcome:?}");
    }
}

#[test]
fn value_corrupted_before_installation_is_detected_when_read() {
    let (spool, mut disk) = receive(|at| at);
    flip_bit(&mut disk, spool.files().nth(1).unwrap());
    let mut rest = Bytes::copy_from_slice(disk.content(FileName::Incoming).unwrap());
    let next =
        || SnapshotChunk::decode(&rest.split_to(PREFIX_LEN + SnapshotChunk::body_len(rest.first_chunk()?)));
    let spool_chunks: Vec<_> = std::iter::from_fn(next).collect();
    let [
        SnapshotChunk::Header(_),
        SnapshotChunk::Hints(_),
        SnapshotChunk::Hints(_),
        SnapshotChunk::HistoryChunks(chunks),
        SnapshotChunk::Commit,
    ] = &spool_chunks[..]
    else {
        panic!("unexpected spool contents: {} chunks", spool_chunks.len());
    };
    assert_eq!(install(&mut disk, LIMITS), Ok(Some(APPLIED.index)));
    let mark =
        CheckpointMeta::from_index(&pager::open(&mut disk, None, LIMITS).unwrap()).unwrap().unwrap().mark;
    let mut history =
        History::open(HistoryConfig::default(), chunks.clone(), mark, Vec::new(), &mut disk).unwrap();
    let mut read = |seq| {
        while let Err(miss) = history.records().record(Seq(seq)) {
            history.fetch(&miss);
            let (token, op) = history.poll_disk().unwrap();
            history.on_completed(token, disk.run(op))?;
        }
        Ok(())
    };
    assert!(read(RECORDS).is_ok());
    assert!(matches!(read(1), Err(HistoryError::Corrupt(_))));
}
