//! Measures the time that WAL recovery takes with a cold page cache.
//!
//! Usage: `cargo run --release -p kontiki-microbenches --bin recover_bench [WAL MiB] [bytes per block]`. Run
//! it as root, or the page cache cannot be dropped.
//!
//! The benchmark writes a WAL in the temporary directory. It recovers the WAL after a simulated kill and
//! after a graceful shutdown, each time with 100%, 80% and 0% of the entries already applied.

use std::time::Instant;

use bytes::Bytes;
use engine::types::MemberId;
use storage::disk::file::FileDisk;
use storage::disk::{Disk, Durability, Op};
use storage::wal::recover::Voters;
use storage::wal::{Config, Entry, EntryId, Identity, Writer, open, recover};

const IDENTITY: Identity = Identity { cluster: 1, member: MemberId(2) };
const ENTRY_BYTES: usize = 300;

fn main() {
    let mut arguments =
        std::env::args().skip(1).map(|argument| argument.parse::<u64>().expect("arguments must be numbers"));
    let wal_bytes = arguments.next().unwrap_or(320) << 20;
    let block_bytes = arguments.next().unwrap_or(32 << 10) as usize;
    let root = std::env::temp_dir().join(format!("kontiki-recover-{}", std::process::id()));
    let mut disk = FileDisk::open(&root).expect("cannot create the data directory");
    for (stop, graceful) in [("killed", false), ("graceful shutdown", true)] {
        let last = fill(&mut disk, if graceful { 40 << 20 } else { wal_bytes }, block_bytes, graceful);
        for percent in [100, 80, 0] {
            let index = last * percent / 100;
            let applied = EntryId { index, term: index.min(1) };
            let cold = drop_caches();
            let before = Instant::now();
            let recovered =
                recover(&mut disk, IDENTITY, applied, Voters::Single).expect("cannot recover the WAL");
            let cache = if cold { "cold" } else { "warm" };
            println!(
                "{stop}, {percent} % applied, {cache}: {:?} for {} entries in {} segments",
                before.elapsed(),
                recovered.entries.len(),
                recovered.segments.len()
            );
            assert_eq!(
                (recovered.last().index, recovered.clean_shutdown),
                (last, graceful),
                "{:?}",
                recovered.warnings
            );
        }
    }
    std::fs::remove_dir_all(&root).expect("cannot delete the data directory");
}

/// Appends about `wal_bytes` bytes of blocks to the WAL and returns the index of its last entry.
fn fill(disk: &mut FileDisk, wal_bytes: u64, block_bytes: usize, graceful: bool) -> u64 {
    let recovered =
        recover(disk, IDENTITY, EntryId::default(), Voters::Single).expect("cannot recover the WAL");
    let mut writer =
        open(disk, &recovered, Config::default(), recovered.incarnation + 1).expect("cannot open the WAL");
    let data = Bytes::from(vec![7; ENTRY_BYTES]);
    let count = block_bytes / (ENTRY_BYTES + 24);
    let mut index = recovered.last().index;
    for position in 1..=wal_bytes / block_bytes as u64 {
        let entry = |index| Entry { term: 1, index, kind: 0, data: data.clone() };
        let entries: Vec<Entry> = (index + 1..).take(count).map(entry).collect();
        index += count as u64;
        writer.push_entries(position, &entries);
        run(&mut writer, disk);
    }
    if graceful {
        writer.push_shutdown(u64::MAX);
        run(&mut writer, disk);
    }
    index
}

/// Executes the writer's pending operations. Blocks are not synced, because only reading is measured.
fn run(writer: &mut Writer, disk: &mut FileDisk) {
    while let Some((token, mut op)) = writer.poll(true) {
        if let Op::Write { durability, .. } = &mut op {
            *durability = Durability::Cached;
        }
        let outcome = disk.run(op);
        writer.on_completed(token, outcome).expect("cannot write the WAL");
    }
}

/// Syncs all file systems and drops the page cache. Returns `false` if that failed, as it does without root.
fn drop_caches() -> bool {
    let synced = std::process::Command::new("sync").status().is_ok_and(|status| status.success());
    synced && std::fs::write("/proc/sys/vm/drop_caches", "3").is_ok()
}
