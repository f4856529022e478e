//! Fuzzes the decoders for the records, record tables and chunks of the MVCC history, and the lookups that
//! follow the links in them.

use engine::mvcc::history::record::{Change, NewRecord, Record};
use engine::mvcc::history::{ActiveChunk, ChunkInfo, History, HistoryConfig, HistoryMark, RecordTable};
use engine::types::{LeaseId, Revision, Seq};
use engine::wire::KeyValue;
use storage::disk::FileName;
use storage::disk::mem::MemDisk;

use crate::input::{Edit, Input};
use crate::stored;

/// The number of records in the chunk that is edited.
const RECORDS: u64 = 12;

/// Runs the history decoders on `data`. The first byte, modulo 4, selects how the remaining bytes are used:
///
/// - 0: they are decoded unchanged as a record, a table, a directory entry and a key-value pair.
/// - 1: they are given a valid checksum and decoded as a record and as a table.
/// - 2: they are a list of edits to a valid chunk, which is then opened and queried.
/// - 3: as for 2, but the checksums are recomputed after the edits.
pub fn target(data: &[u8]) {
    let mut input = Input(data);
    match input.byte() % 4 {
        0 => decode_raw(input.0),
        1 => {
            let mut record = input.0.to_vec();
            if record.len() >= 48 {
                let len = record.len() as u32;
                record[..4].copy_from_slice(&len.to_le_bytes());
                stored::repair_record(&mut record);
            }
            read_record(&record);
            read_table(&stored::table_of(input.0));
        }
        mode => open_edited_chunk(input, mode == 3),
    }
}

fn decode_raw(bytes: &[u8]) {
    read_record(bytes);
    read_table(bytes);
    let _ = ChunkInfo::decode(bytes.get(..8).unwrap_or_default(), bytes.get(8..).unwrap_or_default());
    let _ = KeyValue::parse(bytes);
}

fn read_record(bytes: &[u8]) {
    if let Ok(record) = Record::parse(bytes) {
        let _ =
            (record.seq(), record.prev(), record.jump(), record.main(), record.is_last(), record.fields());
    }
}

fn read_table(bytes: &[u8]) {
    let Some(table) = RecordTable::parse(bytes, Seq(1), Revision(2)) else { return };
    for n in 0..2 * RECORDS {
        let _ = (table.find(Seq(n)), table.extent(Seq(n), 4096), table.last_at(Revision(n as i64)));
    }
}

fn open_edited_chunk(mut input: Input<'_>, repair: bool) {
    let mut bytes = active_chunk_bytes();
    while let Some(edit) = input.edit() {
        edit.apply(&mut bytes);
    }
    if repair {
        stored::repair_chunk(&mut bytes);
    }
    let mark = HistoryMark {
        last_seq: RECORDS,
        last_main: RECORDS as i64 + 1,
        segment: 0,
        offset: 0,
        written: bytes.len() as u32,
        records: RECORDS as u32,
    };
    let mut disk = MemDisk::new();
    disk.put(FileName::History(0), bytes);
    let config = HistoryConfig {
        segment_bytes: 1 << 20,
        cache_bytes: 0,
        mapped_bytes: 1 << 20,
        ..HistoryConfig::default()
    };
    let Ok(history) = History::open(config, Vec::new(), mark, Vec::new(), &mut disk) else { return };
    for seq in (1..=RECORDS).map(Seq) {
        let _ = history.records().record(seq).map(|record| record.map(|record| record.fields()));
        for last in (0..RECORDS).step_by(3).map(Seq) {
            let found = history.records().version_at(&seq.0.to_be_bytes(), seq, last);
            let _ = found.map(|record| record.map(|record| record.seq()));
        }
        let _ = history.records().last_seq_at(Revision(seq.0 as i64));
    }
}

/// Returns the blocks of a chunk that is still being written. It holds several versions of one key.
fn active_chunk_bytes() -> Vec<u8> {
    let mut active = ActiveChunk::new(Vec::new(), Seq(1), Revision(2), 100, 256 << 10);
    for n in 1..=RECORDS {
        let value = vec![b'v'; 30 * n as usize];
        let change = match n % 6 {
            5 => Change::Delete,
            _ => Change::Put { value: &value, created: Revision(2), version: n as i64, lease: LeaseId::NONE },
        };
        let (main, prev) = (Revision(n as i64 + 1), (n > 1).then_some(Seq(n.saturating_sub(1))));
        let jump = n.checked_sub(4).filter(|jump| *jump > 0).map(Seq);
        active.append(Seq(n), jump, &NewRecord { main, sub: 0, prev, key: b"key", change });
        active.seal_record(true);
    }
    active.pad(0).to_vec()
}

/// Returns a valid record, a valid table, and edits to the headers, links and lengths in a chunk.
pub fn seeds() -> Vec<Vec<u8>> {
    let bytes = active_chunk_bytes();
    let edit = |at, bytes: &[u8]| Edit { part: 0, offset: at, bytes }.encode();
    let with_mode = |mode: u8, rest: &[u8]| [&[mode][..], rest].concat();
    let rows: Vec<u8> =
        [0_u32, 0, 32, 1, 1, 136, 2, 3, 240].iter().flat_map(|word| word.to_le_bytes()).collect();
    let record = &bytes[32..32 + 48 + 50];
    vec![
        with_mode(0, record),
        with_mode(1, record),
        with_mode(1, &rows),
        with_mode(2, &[]),
        with_mode(2, &edit(40, &[1])),
        // These edit the chunk's revision and region, and a record's previous link, jump link, flags and
        // length.
        with_mode(3, &[edit(24, &[9; 8]), edit(8, &[0; 4])].concat()),
        with_mode(3, &[edit(32 + 16, &[11]), edit(32 + 24, &[12])].concat()),
        with_mode(3, &[edit(32 + 32, &[0xff; 8]), edit(32 + 44, &[7])].concat()),
        with_mode(3, &edit(32, &[0xff, 1])),
    ]
}
