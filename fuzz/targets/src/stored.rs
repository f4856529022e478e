//! Support for the targets that fuzz stored data. It builds a small, valid data directory in memory, and
//! recomputes the checksums of edited files.

use std::time::Instant;

use engine::mvcc::history::{self, HistoryConfig};
use engine::replica::open::{OpenedReplica, open};
use engine::replica::{CallId, Config, Event, Replica};
use engine::request::{Put, Write};
use engine::types::MemberId;
use storage::disk::mem::MemDisk;
use storage::disk::{BLOCK_SIZE, Disk, FileName};
use storage::pager::Limits;
use storage::pager::page::PAGE_SIZE;
use storage::wal;
use storage::wal::layout::{HEADER_BYTES, MAGIC};

/// The cluster ID and member ID of the data directory.
pub const IDENTITY: wal::Identity = wal::Identity { cluster: 0xc1, member: MemberId(0x3e) };

/// Returns a replica configuration with small sizes, so that a 16-bit edit offset can reach any byte of a WAL
/// segment and the index has only a few pages.
pub fn config() -> Config {
    let mut config = Config::new(IDENTITY.cluster, IDENTITY.member, 1);
    config.request_bytes_max = 16 << 10;
    config.wal = log_config();
    config.history = HistoryConfig {
        segment_bytes: 256 << 10,
        chunk_bytes: 256 << 10,
        cache_bytes: 0,
        mapped_bytes: 256 << 10,
        ..HistoryConfig::default()
    };
    config.index_limits = Limits { page_count_max: 4096, frame_count_max: 1024, readers_max: 4 };
    config
}

/// Returns the WAL settings that [`config`] uses.
pub fn log_config() -> wal::Config {
    wal::Config {
        block_bytes_max: 8 << 10,
        batch_bytes: 4 << 10,
        entry_bytes_max: 20 << 10,
        segment_bytes: 64 << 10,
        segment_bytes_first: 64 << 10,
        preallocated_bytes_min: 64 << 10,
        ..wal::Config::default()
    }
}

/// Builds a data directory by running a replica twice. The first run shuts down gracefully, so its writes are
/// in the index. The writes of the second run are only in the WAL.
pub fn directory() -> MemDisk {
    let mut disk = MemDisk::new();
    let mut replica = start(&mut disk, 1 << 40);
    for n in 0..12 {
        put(&mut replica, &mut disk, n);
    }
    replica.stop();
    while !replica.is_stopped() {
        run(&mut replica, &mut disk);
    }
    let mut replica = start(&mut disk, 1 << 41);
    for n in 6..12 {
        put(&mut replica, &mut disk, n);
    }
    disk
}

/// Returns the names of all files on `disk`, in sorted order.
pub fn files(disk: &mut MemDisk) -> Vec<FileName> {
    disk.list().expect("listing an in-memory disk cannot fail").into_iter().map(|(name, _)| name).collect()
}

fn start(disk: &mut MemDisk, nonce: u64) -> Replica {
    let OpenedReplica { mut replica, .. } =
        open(config(), disk, None, nonce, Instant::now()).expect("cannot open the intact data directory");
    while !replica.raft().is_leader() {
        run(&mut replica, disk);
    }
    replica
}

fn put(replica: &mut Replica, disk: &mut MemDisk, n: u64) {
    let key = format!("/registry/pods/default/web-{n:03}");
    let value = vec![b'a' + (n % 26) as u8; 40 * n as usize];
    let write = Write::Put(Put { key: key.as_bytes(), value: &value, ..Put::default() });
    replica
        .writes_mut()
        .propose(Instant::now(), CallId(n), &write, value.len())
        .expect("a small put must be accepted");
    loop {
        run(replica, disk);
        match replica.poll_event() {
            Some(Event::Applied { result, .. }) => {
                result.expect("the put must succeed");
                return;
            }
            Some(other) => unreachable!("unexpected event for a put: {other:?}"),
            None => {}
        }
    }
}

/// Advances the replica once, and completes all work that it requests.
fn run(replica: &mut Replica, disk: &mut MemDisk) {
    replica.advance(Instant::now()).expect("the replica failed on an intact disk");
    assert!(complete_work(replica, disk), "the replica failed on an intact disk");
}

/// Completes all work that the replica has requested. Returns `false` if the replica reports a fatal error.
pub fn complete_work(replica: &mut Replica, disk: &mut MemDisk) -> bool {
    while let Some(work) = replica.poll_work() {
        if replica.perform_blocking(work, disk).is_err() {
            return false;
        }
    }
    true
}

/// Recomputes the padded length and the checksums of every block in a WAL segment. If `chain` is true, it
/// also updates each block's copy of the previous block's header checksum.
pub fn repair_log(file: &mut [u8], chain: bool) {
    const LENGTH: usize = 56;
    const PREVIOUS: usize = 60;
    const BODY_LENGTH: usize = 112;
    const BODY_CRC: usize = 116;
    const HEADER_CRC: usize = 124;
    let mut previous: Option<u32> = None;
    for at in (0..file.len()).step_by(BLOCK_SIZE) {
        if !file[at..].starts_with(&MAGIC) {
            continue;
        }
        let body_len = read_u32(file, at + BODY_LENGTH) as usize;
        let padded = (HEADER_BYTES + body_len.min(file.len())).next_multiple_of(BLOCK_SIZE) as u32;
        write_u32(file, at + LENGTH, padded);
        if let Some(body) = file.get(at + HEADER_BYTES..(at + HEADER_BYTES).saturating_add(body_len)) {
            let crc = crc32fast::hash(body);
            write_u32(file, at + BODY_CRC, crc);
        }
        if let (true, Some(previous)) = (chain, previous) {
            write_u32(file, at + PREVIOUS, previous);
        }
        let crc = crc32fast::hash(&file[at..at + HEADER_CRC]);
        write_u32(file, at + HEADER_CRC, crc);
        previous = Some(crc);
    }
}

/// Recomputes the checksums of all pages in an index file, including the meta pages. Pages that contain only
/// zeros are skipped.
pub fn repair_index(file: &mut [u8]) {
    for page in file.as_chunks_mut::<PAGE_SIZE>().0.iter_mut().filter(|page| **page != [0; PAGE_SIZE]) {
        let crc = crc32fast::hash(&page[4..]);
        write_u32(page, 0, crc);
    }
}

/// Recomputes the header checksum of the history chunk in `chunk`, and the checksum of every record that can
/// be found by following the length fields.
pub fn repair_chunk(chunk: &mut [u8]) {
    const HEADER: usize = 32;
    const RECORD_HEADER: usize = history::record::HEADER_LEN;
    if chunk.len() < HEADER {
        return;
    }
    let head: Vec<u8> = [&chunk[..12], &chunk[16..HEADER]].concat();
    write_u32(chunk, 12, crc32fast::hash(&head));
    let mut at = HEADER;
    while at + RECORD_HEADER <= chunk.len() {
        let len = read_u32(chunk, at) as usize;
        if len < RECORD_HEADER || len > chunk.len() - at {
            // This is padding or a corrupt length, so continue at the next block.
            at = (at + 1).next_multiple_of(BLOCK_SIZE);
            continue;
        }
        repair_record(&mut chunk[at..at + len]);
        at += len.next_multiple_of(history::record::ALIGN);
    }
}

/// Recomputes the checksum of the history record that fills `record`.
///
/// # Panics
///
/// Panics if `record` is shorter than 8 bytes.
pub fn repair_record(record: &mut [u8]) {
    let crc = crc32fast::hash(&record[8..]);
    write_u32(record, 4, crc);
}

/// Builds the record table of a chunk whose first sequence number is 1. It uses `rows` as the table's rows
/// and adds a valid trailer.
pub fn table_of(rows: &[u8]) -> Vec<u8> {
    const ROW: usize = 12;
    let rows = &rows[..rows.len() - rows.len() % ROW];
    let last = rows.len().checked_sub(ROW).map_or(0, |at| read_u32(rows, at));
    let mut tail = rows.to_vec();
    tail.extend(((rows.len() / ROW) as u32).to_le_bytes());
    tail.extend(crc32fast::hash(rows).to_le_bytes());
    tail.extend((1 + u64::from(last)).to_le_bytes());
    tail
}

fn read_u32(bytes: &[u8], at: usize) -> u32 {
    bytes[at..].first_chunk().map_or(0, |value| u32::from_le_bytes(*value))
}

fn write_u32(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}
