//! Tests with stored history files: the current format opens, and an unknown format is rejected with a
//! helpful error.
//!
//! After an intentional format change, create a new fixture with `KONTIKI_REWRITE=1 cargo test -p
//! kontiki-engine --test history_formats`. Give it a new version number, and keep the old fixture.

use std::path::{Path, PathBuf};

use engine::mvcc::history::record::{Change, NewRecord};
use engine::mvcc::history::{History, HistoryConfig, HistoryMark};
use engine::types::{LeaseId, Revision, Seq};
use storage::disk::Disk;
use storage::disk::file::FileDisk;

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)
}

/// The end of the fixture's history. In a real data directory, the index's meta page stores this.
const MARK: HistoryMark =
    HistoryMark { last_seq: 3, last_main: 3, segment: 0, offset: 0, written: 4096, records: 3 };

fn write_fixture(root: &Path) {
    let _ = std::fs::remove_dir_all(root);
    let mut disk = FileDisk::open(root).unwrap();
    let mut history = History::new(HistoryConfig::default());
    let put = |main, sub, prev, key: &'static [u8], value: &'static [u8], version| {
        let change = Change::Put { value, created: Revision(2), version, lease: LeaseId::NONE };
        NewRecord { main: Revision(main), sub, prev, key, change }
    };
    history.append(&put(2, 0, None, b"a", b"first", 1));
    history.append(&put(2, 1, None, b"b", b"second", 1));
    history.end_transaction();
    history.append(&NewRecord { change: Change::Delete, ..put(3, 0, Some(Seq(1)), b"a", b"", 0) });
    history.end_transaction();
    assert_eq!(history.begin_checkpoint(), MARK);
    while let Some((token, op)) = history.poll_disk() {
        let outcome = disk.run(op);
        history.on_completed(token, outcome).unwrap();
    }
    assert!(history.is_stable());
}

/// Opens a temporary copy of a fixture, because opening a disk creates missing directories.
fn open_copy(name: &str) -> Result<History, String> {
    let scratch = std::env::temp_dir().join(format!("kontiki-history-{name}-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&scratch);
    let mut disk = FileDisk::open(&scratch).unwrap();
    for entry in std::fs::read_dir(fixture(name).join("history")).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), scratch.join("history").join(entry.file_name())).unwrap();
    }
    let opened = History::open(HistoryConfig::default(), Vec::new(), MARK, Vec::new(), &mut disk);
    std::fs::remove_dir_all(&scratch).unwrap();
    opened.map_err(|error| error.to_string())
}

#[test]
fn format_1_fixture_opens_with_its_records() {
    if std::env::var_os("KONTIKI_REWRITE").is_some() {
        write_fixture(&fixture("history-v1"));
    }
    let history = open_copy("history-v1").unwrap();
    let tombstone = history.records().record(Seq(3)).unwrap().unwrap();
    assert!(tombstone.is_tombstone() && tombstone.is_first() && tombstone.is_last());
    let first = history
        .records()
        .version_at(b"a", Seq(3), history.records().last_seq_at(Revision(2)).unwrap())
        .unwrap()
        .unwrap();
    let kv = first.fields();
    assert_eq!((kv.key, kv.value, kv.mod_revision, kv.version), (&b"a"[..], &b"first"[..], 2, 1));
    assert_eq!(history.next_seq(), Seq(4));
}

#[test]
fn unknown_format_is_rejected_with_a_remedy() {
    if std::env::var_os("KONTIKI_REWRITE").is_some() {
        let root = fixture("history-v99");
        write_fixture(&root);
        let file = root.join("history/0000000000000000.seg");
        let mut bytes = std::fs::read(&file).unwrap();
        bytes[4] = 99;
        let crc = crc32fast::hash(&[&bytes[..12], &bytes[16..32]].concat());
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        std::fs::write(file, bytes).unwrap();
    }
    let error = open_copy("history-v99").unwrap_err();
    assert!(error.contains("format 99") && error.contains("the version that wrote it"), "{error}");
}
