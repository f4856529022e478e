//! Tests that receive and install Raft snapshots on an in-memory disk.

use bytes::Bytes;
use raft::{LogIndex, MemberId, SnapshotMeta, Term};

use super::chunk::PREFIX;
use super::install::{Error, install};
use super::spool::{HINTS_BYTES, Spool, Stage};
use super::{Head, Piece};
use crate::disk::mem::MemDisk;
use crate::disk::{Disk, FileName, Op};
use crate::mvcc::history::record::{self, Change, NewRecord};
use crate::mvcc::history::{Config, History, OpenError};
use crate::mvcc::store::State;
use crate::pager::{self, Limits};
use crate::replica::maintenance::checkpoint_meta::{Members, Payload};
use crate::types::{LeaseId, Revision, Seq};
use crate::wal::EntryId;

const RECORDS: u64 = 1000;
const VALUE: [u8; 16_000] = [b'v'; 16_000];
/// Keys are long enough that the hints need more than one chunk.
const KEY_LEN: usize = HINTS_BYTES / RECORDS as usize;
const APPLIED: EntryId = EntryId { index: 2000, term: 3 };
const LIMITS: Limits = Limits { page_count_max: 1024, frame_count_max: 2048, readers_max: 8 };

/// Returns a chunk at position `at` that contains the record `seq`.
fn piece(at: u64, seq: u64) -> Piece {
    let (mut bytes, main) = (Vec::new(), Revision(seq as i64 + 1));
    let change = Change::Put { value: &VALUE, created: main, version: 1, lease: LeaseId::NONE };
    record::encode(
        &mut bytes,
        Seq(seq),
        None,
        &NewRecord { main, sub: 0, prev: None, key: format!("{seq:KEY_LEN$}").as_bytes(), change },
    );
    record::seal(&mut bytes, true);
    Piece::Records { at: Seq(at), behind: Seq(at + 1), bytes: bytes.into() }
}

/// Receives and commits a snapshot. `seq` maps the position of each chunk to the record that it contains.
fn receive(seq: impl Fn(u64) -> u64) -> (Spool, MemDisk) {
    let (floor, members) = (Revision::NEVER_COMPACTED, Members::default());
    let (index, term) = (LogIndex(APPLIED.index), Term(APPLIED.term));
    let meta = SnapshotMeta { index, term, conf_state: members.conf_state.clone() };
    let meta =
        raft::Message { from: MemberId(1), to: MemberId(2), term, payload: raft::Payload::Snapshot { meta } };
    let state = State { revision: Revision(RECORDS as i64 + 1), compacted: floor };
    let head = Head { applied: APPLIED, state, floor, last_seq: Seq(RECORDS), members, rows: Vec::new() };
    let history = History::new(Config { segment_bytes: 1536 << 10, ..Config::default() });
    let (mut spool, mut disk) = (Spool::new(meta, 1, history.successor()), MemDisk::new());
    for piece in [Piece::Head(Box::new(head))].into_iter().chain((1..=RECORDS).map(|at| piece(at, seq(at)))) {
        let mut told = spool.take(&piece);
        while let Some(op) = spool.op() {
            disk.run(op.clone()).unwrap();
            told = spool.on_done();
            spool.commit();
        }
        assert_eq!(told, Some(piece.behind()).filter(|next| next.0 <= RECORDS));
    }
    assert_eq!(spool.stage(), Stage::Committed);
    (spool, disk)
}

#[test]
fn installation_needs_no_space_for_a_second_copy() {
    let (spool, mut disk) = receive(|at| at);
    assert!(
        spool.files().eq(disk.list().unwrap().into_iter().map(|(file, _)| file)),
        "the spool must list every file that it created"
    );
    disk.set_capacity(Some(RECORDS * VALUE.len() as u64 * 11 / 10));
    assert_eq!(install(&mut disk, LIMITS), Ok(Some(APPLIED.index)));
    assert!(disk.content(FileName::Incoming).is_none());
}

#[test]
fn installation_on_a_full_disk_succeeds_once_space_is_freed() {
    let (_, mut disk) = receive(|at| at);
    let used: u64 = disk.list().unwrap().iter().map(|(_, len)| len).sum();
    disk.set_capacity(Some(used + (12 << 10)));
    assert_eq!(install(&mut disk, LIMITS), Err(Error::NoRoom));
    disk.set_capacity(None);
    assert_eq!(install(&mut disk, LIMITS), Ok(Some(APPLIED.index)));
}

fn rot(disk: &mut MemDisk, file: FileName) {
    let mut bytes = disk.content(file).unwrap().to_vec();
    bytes[1000] ^= 1;
    disk.put(file, bytes);
}

#[test]
fn misordered_records_missing_files_and_corrupt_hints_are_not_installed() {
    let (spool, mut rotten) = receive(|at| at);
    let mut gone = rotten.clone();
    rot(&mut rotten, FileName::Incoming);
    gone.run(Op::Remove { file: spool.files().nth(1).unwrap() }).unwrap();
    for mut disk in [receive(|at| if at == 500 { 499 } else { at }).1, rotten, gone] {
        let outcome = install(&mut disk, LIMITS);
        assert!(matches!(outcome, Err(Error::Damaged(_))), "{outcome:?}");
    }
}

#[test]
fn value_corrupted_before_installation_is_detected_when_read() {
    let (spool, mut disk) = receive(|at| at);
    rot(&mut disk, spool.files().next().unwrap());
    let mut rest = Bytes::copy_from_slice(disk.content(FileName::Incoming).unwrap());
    let next = || Piece::decode(&rest.split_to(PREFIX + Piece::len_of(rest.first_chunk()?)));
    let pieces: Vec<_> = std::iter::from_fn(next).collect();
    let [Piece::Head(_), Piece::Hints(_), Piece::Hints(_), Piece::Chunks(chunks), Piece::Commit] =
        &pieces[..]
    else {
        panic!("unexpected spool contents: {} chunks", pieces.len());
    };
    assert_eq!(install(&mut disk, LIMITS), Ok(Some(APPLIED.index)));
    let mark = Payload::found(&pager::open(&mut disk, None, LIMITS).unwrap()).unwrap().unwrap().mark;
    let mut history = History::open(Config::default(), chunks.clone(), mark, Vec::new(), &mut disk).unwrap();
    let mut read = |seq| {
        while let Err(cold) = history.records().record(Seq(seq)) {
            history.fetch(&cold);
            let (token, op) = history.poll_disk().unwrap();
            history.on_completed(token, disk.run(op))?;
        }
        Ok(())
    };
    assert!(read(RECORDS).is_ok());
    assert!(matches!(read(1), Err(OpenError::Damaged(_))));
}
