//! Tests that recovery skips the parts of the WAL that the checkpoint contains, and that skipping them does
//! not change the result. Blocks and segments are large here, so that there is plenty to skip.

use bytes::Bytes;
use raft::MemberId;
use storage::disk::mem::MemDisk;
use storage::disk::pcg::Pcg;
use storage::disk::{Disk, DiskError, FileName, Op, Outcome};
use storage::wal::inspect::{self, CheckResult};
use storage::wal::layout::Header;
use storage::wal::recover::{RecoverError, RecoveryStatus, Voters};
use storage::wal::{Config, Entry, EntryId, HardState, Identity, Mode, Recovered, Writer, open, recover};

const IDENTITY: Identity = Identity { cluster: 0xc1, member: MemberId(0x3e) };

/// The entry size, which makes each block large enough for the scan to skip it without readahead.
const ENTRY_BYTES: usize = 200 << 10;

fn config() -> Config {
    Config {
        mode: Mode::Dsync { depth: 4 },
        segment_bytes: 2 << 20,
        segment_bytes_first: 2 << 20,
        preallocated_bytes_min: 2 << 20,
        entry_bytes_max: 256 << 10,
        ..Config::default()
    }
}

fn entry(index: u64) -> Entry {
    Entry { term: 1, index, kind: 0, data: vec![index as u8; ENTRY_BYTES].into() }
}

fn applied(index: u64) -> EntryId {
    EntryId { index, term: index.min(1) }
}

fn start(disk: &mut MemDisk, index: u64, nonce: u64) -> (Writer, Recovered) {
    let recovered = recover(disk, IDENTITY, applied(index), Voters::Single).unwrap();
    (open(disk, &recovered, config(), nonce).unwrap(), recovered)
}

fn run(writer: &mut Writer, disk: &mut MemDisk) {
    while let Some((token, op)) = writer.poll(true) {
        let outcome = disk.run(op);
        writer.on_completed(token, outcome).unwrap();
    }
}

/// Returns a gracefully closed WAL of seven segments with 66 entries, one per block. Two of the blocks also
/// contain a configuration.
fn closed_wal() -> MemDisk {
    let mut disk = MemDisk::new();
    let (mut writer, _) = start(&mut disk, 0, 1);
    writer.push_hard_state(0, HardState { term: 1, vote: Some(MemberId(0x3e)), commit: 0 });
    for index in 1..=LAST {
        if index == 3 || index == CONF_AT {
            writer.push_conf_state(index, Bytes::from(format!("voters as of {index}")));
        }
        writer.push_entries(index, &[entry(index)]);
        run(&mut writer, &mut disk);
    }
    writer.push_shutdown(LAST + 1);
    run(&mut writer, &mut disk);
    disk
}

const LAST: u64 = 66;
const CONF_AT: u64 = 63;

/// Returns the file, offset and header of every block except head blocks.
fn blocks(disk: &mut MemDisk) -> Vec<(FileName, u64, Header)> {
    let mut found = Vec::new();
    for (file, len) in disk.list().unwrap() {
        let content = disk.content(file).unwrap();
        let mut at = 4096;
        while at + 4096 < len
            && let Ok((header, _)) = Header::decode(&content[at as usize..])
        {
            let length = u64::from(header.length);
            found.push((file, at, header));
            at += length;
        }
    }
    found
}

/// A disk that records the file, offset and length of every read.
struct ReadTracker<'a> {
    disk: &'a mut MemDisk,
    reads: Vec<(FileName, u64, usize)>,
}

impl Disk for ReadTracker<'_> {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        self.disk.list()
    }

    fn run(&mut self, op: Op) -> Outcome {
        if let Op::Read { file, offset, len, .. } = op {
            self.reads.push((file, offset, len));
        }
        self.disk.run(op)
    }
}

#[test]
fn checkpointed_blocks_are_not_read() {
    let mut disk = closed_wal();
    let blocks = blocks(&mut disk);
    let last_file = blocks.last().unwrap().0;
    // Corrupt every block body except the last two and the one that holds the latest configuration.
    for (file, at, header) in &blocks {
        if header.number + 1 < blocks.last().unwrap().2.number && header.last_index != CONF_AT {
            disk.flip_bit(*file, at + 200, 1);
        }
    }
    let mut tracker = ReadTracker { disk: &mut disk, reads: Vec::new() };
    let recovered = recover(&mut tracker, IDENTITY, applied(LAST), Voters::Single).unwrap();
    let reads = tracker.reads;
    assert!(recovered.clean_shutdown && recovered.entries.is_empty(), "{:?}", recovered.warnings);
    assert_eq!(recovered.hard_state, HardState { term: 1, vote: Some(MemberId(0x3e)), commit: LAST });
    assert_eq!(recovered.conf_state.unwrap(), format!("voters as of {CONF_AT}"));
    let outside = reads.iter().filter(|(file, ..)| *file != last_file);
    assert!(outside.clone().all(|&(_, _, len)| len <= 4096), "{reads:?}");
    // The expected reads are the headers of the skipped blocks, one readahead after the head block, one after
    // the short last block, and three bodies.
    let bytes: usize = reads.iter().map(|&(_, _, len)| len).sum();
    assert!(bytes < (2 << 20) + 4 * ENTRY_BYTES, "{bytes} bytes: {reads:?}");
}

#[test]
fn corrupt_body_is_an_error_only_above_the_applied_entry() {
    let disk = closed_wal();
    let blocks = blocks(&mut disk.clone());
    let sealed = &blocks[..blocks.len() - 1];
    // The applied entry ranges over the first, last and middle entries of a segment.
    for applied_index in [27, 28, 29, 30, 31, 32, 33, 34, 35, 36, 37] {
        for (file, at, header) in sealed.iter().filter(|(.., header)| header.last_index.abs_diff(32) < 12) {
            let mut corrupted = disk.clone();
            corrupted.flip_bit(*file, at + 200, 1);
            let outcome = recover(&mut corrupted, IDENTITY, applied(applied_index), Voters::Single);
            let context = format!("block {} with {applied_index} applied", header.number);
            match outcome {
                Ok(recovered) if header.last_index <= applied_index => {
                    let expected: Vec<Entry> = (applied_index + 1..=LAST).map(entry).collect();
                    assert!(recovered.entries == expected && recovered.clean_shutdown, "{context}");
                }
                Err(RecoverError::Corrupt { file: f, offset, index, .. }) => {
                    assert_eq!((f, offset, index), (*file, *at, header.first_index), "{context}");
                    assert!(header.last_index > applied_index, "{context}");
                }
                other => panic!("{context}: {:?}", other.map(|recovered| recovered.warnings)),
            }
        }
    }
}

#[test]
fn corrupt_header_below_the_applied_entry_drops_only_the_earlier_blocks() {
    let disk = closed_wal();
    let blocks = blocks(&mut disk.clone());
    let last_file = blocks.last().unwrap().0;
    for index in [5, 64] {
        let mut corrupted = disk.clone();
        let (file, at, _) = blocks.iter().find(|(.., header)| header.last_index == index).unwrap().clone();
        corrupted.flip_bit(file, at + 50, 3);
        let recovered = recover(&mut corrupted, IDENTITY, applied(65), Voters::Single).unwrap();
        assert_eq!((recovered.entries, recovered.status), (vec![entry(LAST)], RecoveryStatus::Intact));
        // Recovery does not notice corruption in a segment that it skips entirely, but `inspect::check` does.
        let noticed = recovered.warnings.iter().any(|warning| warning.contains("is corrupt at offset"));
        assert_eq!(
            (noticed, recovered.clean_shutdown),
            (file == last_file, file != last_file),
            "entry {index}"
        );
        let report = inspect::check(&mut corrupted, EntryId::default()).unwrap();
        assert!(matches!(report.result, CheckResult::Corrupt { .. }), "{report:?}");
    }
}

#[test]
fn corrupt_configuration_below_the_applied_entry_is_detected() {
    let mut disk = closed_wal();
    let (file, at, _) =
        blocks(&mut disk).into_iter().find(|(.., header)| header.last_index == CONF_AT).unwrap();
    disk.flip_bit(file, at + 200, 1);
    let recovered = recover(&mut disk, IDENTITY, applied(LAST), Voters::Single).unwrap();
    assert_eq!((recovered.conf_state, recovered.entries.len()), (None, 0));
    assert!(recovered.warnings[0].contains("is corrupt at offset"), "{:?}", recovered.warnings);
}

#[test]
fn checkpoint_of_another_member_is_detected() {
    let mut disk = closed_wal();
    for index in [20, 45, LAST] {
        let other = EntryId { index, term: 2 };
        let error = recover(&mut disk, IDENTITY, other, Voters::Single).unwrap_err();
        assert_eq!(error, RecoverError::Mismatch { applied: other, term: 1 });
    }
}

#[test]
fn recovery_finds_the_same_log_for_every_applied_entry() {
    let mut disk = closed_wal();
    for index in 0..=LAST {
        let recovered = recover(&mut disk, IDENTITY, applied(index), Voters::Single).unwrap();
        let expected: Vec<Entry> = (index + 1..=LAST).map(entry).collect();
        assert!(
            recovered.entries == expected && recovered.clean_shutdown,
            "{index}: {:?}",
            recovered.warnings
        );
        let conf_state = format!("voters as of {CONF_AT}");
        assert_eq!(recovered.conf_state.unwrap(), conf_state, "with {index} applied");
        assert_eq!(recovered.next_block, recovered.cut);
    }
}

#[test]
fn older_entries_are_read_on_request_and_skipped_segments_know_where_they_end() {
    let mut disk = closed_wal();
    let whole = recover(&mut disk, IDENTITY, applied(0), Voters::Single).unwrap();
    let mut recovered = recover(&mut disk, IDENTITY, applied(LAST), Voters::Single).unwrap();
    assert_eq!(recovered.segments, whole.segments);
    assert_eq!(recovered.read_older_entries(&mut disk, 2), [LAST - 1, LAST].map(entry));
}

/// A recycled segment still has its old head block. If all newer head blocks are lost, recovery must not take
/// that one for the newest, because the entries after the lost ones were acknowledged.
#[test]
fn stale_head_block_does_not_hide_lost_head_blocks() {
    let mut disk = MemDisk::new();
    let (mut writer, _) = start(&mut disk, 0, 1);
    for index in 1..=LAST {
        writer.push_entries(index, &[entry(index)]);
        run(&mut writer, &mut disk);
        writer.release(index.saturating_sub(30), false);
    }
    let mut logs = disk.list().unwrap();
    logs.retain(|(file, _)| matches!(file, FileName::Wal(_)));
    let (ready, _) = logs.pop().unwrap();
    let first_block =
        |file| Header::decode(disk.content(file).unwrap()).expect("the head block is intact").0.number;
    assert!(first_block(ready) < first_block(logs[0].0), "{ready} is not a recycled segment");
    assert!(logs[0].0 > FileName::Wal(2) && logs.len() > 2, "{logs:?}");
    for (file, len) in logs {
        disk.flip_bit(file, 50, 0);
        disk.flip_bit(file, len - 4096 + 50, 0);
    }
    let outcome = recover(&mut disk, IDENTITY, applied(60), Voters::Single);
    assert!(
        outcome.is_err(),
        "{ready}: {:?}",
        outcome.map(|recovered| (recovered.last(), recovered.warnings))
    );
}

/// Crashes and restarts repeatedly while segments with stale blocks are recycled, and verifies after each
/// crash that recovery succeeds from both checkpoints.
#[test]
fn recovery_succeeds_from_either_checkpoint_after_repeated_crashes() {
    for seed in 0..2 {
        let mut rng = Pcg::new(seed);
        let mut disk = MemDisk::new();
        let (mut last, mut checkpoints) = (0, [0, 0]);
        for restarts in 0..8 {
            let (mut writer, recovered) = start(&mut disk, checkpoints[1], seed << 8 | restarts);
            assert!(recovered.last().index >= last, "seed {seed} run {restarts}: {:?}", recovered.warnings);
            last = recovered.last().index;
            for index in last + 1..=last + 10 + rng.below(30) {
                writer.push_entries(index, &[entry(index)]);
                while let Some((token, op)) = writer.poll(true) {
                    disk.submit(token, op);
                }
                while !disk.in_flight().is_empty() && !rng.one_in(3) {
                    let nth = rng.below(disk.in_flight().len() as u64) as usize;
                    let (token, outcome) = disk.complete(nth);
                    writer.on_completed(token, outcome).unwrap();
                }
                if rng.one_in(12) && writer.durable() > checkpoints[1] {
                    checkpoints = [checkpoints[1], writer.durable()];
                    writer.release(checkpoints[1], false);
                }
            }
            last = writer.durable().max(last);
            if rng.one_in(4) {
                disk.kill(&mut rng)
            } else {
                disk.crash(&mut rng)
            }
            for checkpoint in checkpoints {
                let mut copy = disk.clone();
                let recovered = recover(&mut copy, IDENTITY, applied(checkpoint), Voters::Single)
                    .unwrap_or_else(|error| panic!("seed {seed} run {restarts} from {checkpoint}: {error}"));
                let found = recovered.entries.iter().all(|found| *found == entry(found.index));
                assert!(
                    found && recovered.last().index >= last,
                    "seed {seed} run {restarts} from {checkpoint}"
                );
                let reports_corruption = recovered.warnings.iter().any(|warning| warning.contains("corrupt"));
                assert!(!reports_corruption, "seed {seed} run {restarts}: {:?}", recovered.warnings);
            }
        }
    }
}
