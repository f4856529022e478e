//! Tests that every WAL format version stays readable. `fixtures/log-v1` was written with format 1.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use raft::MemberId;
use storage::disk::mem::MemDisk;
use storage::disk::{Disk, FileName, Op};
use storage::wal::recover::{RecoverError, RecoveryStatus, Voters};
use storage::wal::{Config, Entry, EntryId, HardState, Identity, Mode, Writer, inspect, open, recover};

const IDENTITY: Identity =
    Identity { cluster: 0xcdf8_18c7_5aa1_ebc3, member: MemberId(0x8e9e_05c5_2164_694d) };

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)
}

fn load(name: &str) -> MemDisk {
    let root = fixture(name);
    let mut disk = MemDisk::new();
    let segments = fs::read_dir(root.join("log")).unwrap().map(|entry| entry.unwrap().path());
    for path in segments.chain(Some(root.join(FileName::WalManifest.path())).filter(|path| path.exists())) {
        let file = FileName::parse(path.strip_prefix(&root).unwrap()).unwrap();
        disk.put(file, fs::read(&path).unwrap());
    }
    disk
}

fn run(writer: &mut Writer, disk: &mut MemDisk) {
    while let Some((token, op)) = writer.poll(true) {
        // Stop before a spare file is created, because the fixture should not contain one.
        if !matches!(op, Op::Write { .. }) {
            break;
        }
        let outcome = disk.run(op);
        writer.on_completed(token, outcome).unwrap();
    }
}

fn entry(index: u64, term: u64, kind: u8, data: &'static str) -> Entry {
    Entry { term, index, kind, data: Bytes::from_static(data.as_bytes()) }
}

/// Writes the WAL that `log-v1` contains: two incarnations, one replaced entry, and a graceful shutdown.
fn write_log() -> MemDisk {
    let mut disk = MemDisk::new();
    let config = Config {
        mode: Mode::Dsync { depth: 1 },
        block_bytes_max: 4096,
        entry_bytes_max: 1024,
        segment_bytes: 20 << 10,
        segment_bytes_first: 20 << 10,
        preallocated_bytes_min: 4096,
        seal_after: Duration::from_millis(100),
        ..Config::default()
    };
    let start = |disk: &mut MemDisk, nonce| {
        let recovered = recover(disk, IDENTITY, EntryId::default(), Voters::Single).unwrap();
        open(disk, &recovered, config, nonce).unwrap()
    };
    let mut writer = start(&mut disk, 0x0123_4567_89ab_cdef);
    writer.push_hard_state(1, HardState { term: 1, vote: Some(IDENTITY.member), commit: 0 });
    writer.push_conf_state(2, Bytes::from_static(b"one voter"));
    writer.push_entries(3, &[entry(1, 1, 1, ""), entry(2, 1, 0, "first"), entry(3, 1, 0, "replaced")]);
    run(&mut writer, &mut disk);
    let mut writer = start(&mut disk, 0xfedc_ba98_7654_3210);
    writer.push_truncate(1, EntryId { index: 2, term: 1 });
    writer.push_hard_state(2, HardState { term: 2, vote: None, commit: 2 });
    writer.push_entries(3, &[entry(3, 2, 0, "second")]);
    writer.push_shutdown(4);
    run(&mut writer, &mut disk);
    disk
}

#[test]
fn format_1_fixture_is_recovered() {
    let mut disk = load("log-v1");
    assert_eq!(recover::identity(&mut disk), Ok(Some(IDENTITY)));
    let recovered = recover(&mut disk, IDENTITY, EntryId::default(), Voters::Single).unwrap();
    assert_eq!(recovered.entries, [entry(1, 1, 1, ""), entry(2, 1, 0, "first"), entry(3, 2, 0, "second")]);
    assert_eq!(recovered.hard_state, HardState { term: 2, vote: None, commit: 2 });
    assert_eq!(recovered.conf_state.as_deref(), Some(&b"one voter"[..]));
    assert_eq!(
        (recovered.status, recovered.clean_shutdown, recovered.incarnation),
        (RecoveryStatus::Intact, true, 2)
    );
    assert_eq!(inspect::check(&mut disk, EntryId::default()).unwrap().result, inspect::CheckResult::Intact);
}

#[test]
fn writer_output_matches_the_format_1_fixture() {
    let mut written = write_log();
    let mut kept = load("log-v1");
    assert_eq!(written.list(), kept.list());
    for (file, _) in kept.list().unwrap() {
        assert!(
            written.content(file) == kept.content(file),
            "{file} differs from the fixture; a format change needs a new version number"
        );
    }
}

#[test]
fn unsupported_format_is_rejected_with_a_clear_error() {
    let error = recover(&mut load("log-v99"), IDENTITY, EntryId::default(), Voters::Single).unwrap_err();
    let file = FileName::Wal(1);
    assert_eq!(error, RecoverError::Format { file, format: 99 });
    assert_eq!(
        error.to_string(),
        "WAL file log/0000000000000001.walseg has format 99, but this version of Kontiki supports only \
         format 1; use the version that wrote it"
    );
}

/// Writes the fixtures if `KONTIKI_WRITE_FIXTURES` is set. Otherwise it does nothing.
///
/// Use this only for a format that has not been released. A released fixture must never change, because it
/// stands for the data that users have on their disks.
#[test]
fn fixtures_are_regenerated_on_request() {
    if std::env::var_os("KONTIKI_WRITE_FIXTURES").is_none() {
        return;
    }
    let mut disk = write_log();
    for (file, _) in disk.list().unwrap() {
        let mut content = disk.content(file).unwrap().to_vec();
        let path = fixture("log-v1").join(file.path());
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, &content).unwrap();
        if file == FileName::Wal(1) {
            for block in content.chunks_mut(4096).filter(|block| block.starts_with(b"KontiLog")) {
                block[8..12].copy_from_slice(&99u32.to_le_bytes());
                let crc = crc32fast::hash(&block[..124]);
                block[124..128].copy_from_slice(&crc.to_le_bytes());
            }
            let path = fixture("log-v99").join(file.path());
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
    }
}
