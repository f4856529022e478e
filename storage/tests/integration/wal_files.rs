//! Tests recovery and opening of the WAL on real files, using blocking I/O.

use bytes::Bytes;
use raft::MemberId;
use storage::disk::Disk;
use storage::disk::file::FileDisk;
use storage::wal::recover::Voters;
use storage::wal::{Config, Entry, EntryId, HardState, Identity, Mode, Writer, open, recover};

const IDENTITY: Identity = Identity { cluster: 1, member: MemberId(2) };

fn run(writer: &mut Writer, disk: &mut FileDisk) {
    while let Some((token, op)) = writer.poll(true) {
        let outcome = disk.run(op);
        writer.on_completed(token, outcome).unwrap();
    }
}

#[test]
fn wal_on_real_files_can_be_reopened() {
    let root = std::env::temp_dir().join(format!("kontiki-wal-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&root);
    let config = Config {
        mode: Mode::Fdatasync,
        segment_bytes_first: 128 << 10,
        segment_bytes: 256 << 10,
        preallocated_bytes_min: 128 << 10,
        block_bytes_max: 16 << 10,
        entry_bytes_max: 32 << 10,
        ..Config::default()
    };
    let mut entries = Vec::new();
    for restarts in 0..4 {
        let mut disk = FileDisk::open(root.join("data")).unwrap();
        let recovered = recover(&mut disk, IDENTITY, EntryId::default(), Voters::Single).unwrap();
        assert_eq!(recovered.entries, entries);
        assert_eq!((recovered.fresh, recovered.hard_state.term), (restarts == 0, restarts));
        let mut writer = open(&mut disk, &recovered, config, restarts).unwrap();
        writer.push_hard_state(1, HardState { term: restarts + 1, vote: Some(MemberId(2)), commit: 0 });
        let first = entries.len() as u64 + 1;
        let new = (first..first + 100).map(|index| Entry {
            term: restarts + 1,
            index,
            kind: 0,
            data: Bytes::from(vec![index as u8; 700]),
        });
        let new: Vec<Entry> = new.collect();
        for (position, entry) in (2..).zip(&new) {
            writer.push_entries(position, std::slice::from_ref(entry));
            run(&mut writer, &mut disk);
        }
        assert_eq!(writer.durable(), 101);
        entries.extend(new);
    }
    let mut disk = FileDisk::open(root.join("data")).unwrap();
    assert_eq!(recover(&mut disk, IDENTITY, EntryId::default(), Voters::Single).unwrap().entries, entries);
    std::fs::remove_dir_all(&root).unwrap();
}
