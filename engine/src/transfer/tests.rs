//! From pieces to an installed state, on a disk in memory.

use raft::{LogIndex, MemberId, SnapshotMeta, Term};

use super::install::{Error, install};
use super::spool::{Spool, Stage};
use super::{Head, Piece};
use crate::disk::mem::MemDisk;
use crate::disk::{Disk, FileName, Op};
use crate::map::Limits;
use crate::mvcc::history::record::{self, Change, NewRecord};
use crate::mvcc::history::{Config, History};
use crate::mvcc::store::State;
use crate::replica::payload::Members;
use crate::types::{LeaseId, Revision, Seq};
use crate::wal::EntryId;

const RECORDS: u64 = 1000;
const VALUE: [u8; 4000] = [b'v'; 4000];
const APPLIED: EntryId = EntryId { index: 2000, term: 3 };
const LIMITS: Limits = Limits { page_count_max: 1024, frame_count_max: 2048, readers_max: 8 };

/// The piece at `at`, which holds record `seq`.
fn piece(at: u64, seq: u64) -> Piece {
    let (mut bytes, main) = (Vec::new(), Revision(seq as i64 + 1));
    let change = Change::Put { value: &VALUE, created: main, version: 1, lease: LeaseId::NONE };
    record::encode(
        &mut bytes,
        Seq(seq),
        None,
        &NewRecord { main, sub: 0, prev: None, key: &seq.to_be_bytes(), change },
    );
    record::seal(&mut bytes, true);
    Piece::Records { at: Seq(at), behind: Seq(at + 1), bytes: bytes.into() }
}

/// A committed transfer, with the record in each piece that `seq` chooses.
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
fn a_state_is_written_once_and_needs_no_room_for_a_second_copy() {
    let (spool, mut disk) = receive(|at| at);
    assert!(
        spool.files().eq(disk.list().unwrap().into_iter().map(|(file, _)| file)),
        "all go if it is given up"
    );
    disk.set_capacity(Some(RECORDS * VALUE.len() as u64 * 11 / 10));
    assert_eq!(install(&mut disk, LIMITS), Ok(Some(APPLIED.index)));
    assert!(disk.content(FileName::Incoming).is_none());
}

#[test]
fn a_state_whose_index_has_no_room_is_installed_when_there_is_some() {
    let (_, mut disk) = receive(|at| at);
    let used: u64 = disk.list().unwrap().iter().map(|(_, len)| len).sum();
    disk.set_capacity(Some(used + (12 << 10)));
    assert_eq!(install(&mut disk, LIMITS), Err(Error::NoRoom));
    disk.set_capacity(None);
    assert_eq!(install(&mut disk, LIMITS), Ok(Some(APPLIED.index)));
}

#[test]
fn records_that_are_out_of_order_rotten_or_gone_are_not_installed() {
    let (spool, mut rotten) = receive(|at| at);
    let (file, mut gone) = (spool.files().nth(1).unwrap(), rotten.clone());
    let mut bytes = rotten.content(file).unwrap().to_vec();
    bytes[1000] ^= 1;
    rotten.put(file, bytes);
    gone.run(Op::Remove { file }).unwrap();
    for mut disk in [receive(|at| if at == 500 { 499 } else { at }).1, rotten, gone] {
        let outcome = install(&mut disk, LIMITS);
        assert!(matches!(outcome, Err(Error::Damaged(_))), "{outcome:?}");
    }
}
