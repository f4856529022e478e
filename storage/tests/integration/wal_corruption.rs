//! Tests the WAL against bit rot, lost and misdirected writes, failing operations and a full disk.
//!
//! Every fault must be either detected or harmless. Recovery must never return an entry that was not written.

use std::io::ErrorKind;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use raft::MemberId;
use storage::disk::mem::{Fault, MemDisk};
use storage::disk::overlay::OverlayDisk;
use storage::disk::pcg::Pcg;
use storage::disk::{Disk, FileName, Output};
use storage::wal::inspect::{self, CheckResult};
use storage::wal::layout::{HEADER_BYTES, Header};
use storage::wal::recover::{RecoverError, RecoveryStatus, Voters};
use storage::wal::{Config, Entry, EntryId, HardState, Mode, Recovered, Writer, open, recover};

use crate::wal_world::{IDENTITY, World, config, segments};

const DSYNC: Mode = Mode::Dsync { depth: 4 };

/// Returns a WAL with many blocks, no operation in flight, and a durable seal at the end.
fn sealed_world(seed: u64) -> World {
    let mut world = World::new(DSYNC, seed);
    for event in 0..150 {
        match event % 5 {
            0 => world.push_term(),
            1 => world.push_truncate(),
            2 => world.push_entries(&[300, 5000]),
            _ => world.push_entries(&[10, 900, 300]),
        }
        world.poll(true);
        if event % 3 == 0 {
            world.flush();
        }
    }
    world.flush();
    world.writer.poll_timer(world.now);
    world.now += Duration::from_millis(100);
    world.writer.poll_timer(world.now);
    world.flush();
    world
}

/// Returns the file, offset and header of every block in the WAL, not counting copies of head blocks.
fn blocks(world: &mut World) -> Vec<(FileName, u64, Header)> {
    let mut found = Vec::new();
    for (file, len) in segments(&mut world.disk) {
        let content = world.disk.content(file).unwrap();
        let mut at = 0;
        while at + 4096 < len {
            match Header::decode(&content[at as usize..]) {
                Ok((header, _)) => {
                    let length = u64::from(header.length);
                    found.push((file, at, header));
                    at += length;
                }
                Err(_) => at += 4096,
            }
        }
    }
    found
}

/// The effect of a fault on recovery.
#[derive(Debug, PartialEq)]
enum FaultEffect {
    Harmless,
    Detected,
    /// The fault hit a block that no later block reports as durable, so it was discarded as a torn write.
    MistakenForTorn,
}

/// Recovers a disk with a fault and classifies the result. In every case, verifies that only entries that
/// were written are returned.
fn recover_and_classify(world: &World, disk: &mut MemDisk) -> FaultEffect {
    let state = world.state();
    let prefix = |recovered: &Recovered| {
        let all = &recovered.entries;
        world.steps.iter().any(|(_, step)| {
            step.entries.get(world.applied.index as usize..).is_some_and(|above| above == all)
        })
    };
    match recover(disk, IDENTITY, world.applied, Voters::Single) {
        Ok(recovered) => {
            assert!(prefix(&recovered), "recovery returned entries that were never written");
            let is_complete = recovered.last() == state.last() && recovered.hard_state.term == state.term;
            if is_complete { FaultEffect::Harmless } else { FaultEffect::MistakenForTorn }
        }
        Err(RecoverError::Corrupt { .. } | RecoverError::CommitLost { .. } | RecoverError::Format { .. }) => {
            let recovered = recover(disk, IDENTITY, world.applied, Voters::Multiple);
            if let Ok(recovered) = recovered {
                assert!(prefix(&recovered), "recovery returned entries that were never written");
                let RecoveryStatus::Recovering { recovery_target } = recovered.status else {
                    panic!("a member that lost acknowledged data is not recovering");
                };
                assert!(
                    recovery_target.index >= state.last().index,
                    "{recovery_target:?} below {:?}",
                    state.last()
                );
                assert_eq!(recovered.hard_state.term, state.term);
            }
            FaultEffect::Detected
        }
        Err(RecoverError::Lost { .. }) => {
            let recovered = recover(disk, IDENTITY, world.applied, Voters::Multiple).unwrap();
            assert!(prefix(&recovered) && recovered.has_unknown_loss());
            FaultEffect::Detected
        }
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn bit_rot_is_detected_or_harmless() {
    let mut world = sealed_world(1);
    let blocks = blocks(&mut world);
    let (seal_file, seal_at, seal) = blocks.last().unwrap().clone();
    let mut rng = Pcg::new(1);
    let mut flips = 0;
    for (file, at, header) in &blocks {
        let body = (0..8).map(|_| HEADER_BYTES as u64 + rng.below(u64::from(header.length) - 128));
        for byte in (0..HEADER_BYTES as u64).chain(body.collect::<Vec<_>>()) {
            if byte < 128 && byte % 16 != header.number % 16 && header.number > 3 {
                continue;
            }
            let mut disk = world.disk.clone();
            disk.flip_bit(*file, at + byte, rng.below(8) as u8);
            flips += 1;
            if recover_and_classify(&world, &mut disk) == FaultEffect::MistakenForTorn {
                panic!("block {} byte {byte}: sealed data was silently discarded", header.number);
            }
        }
    }
    assert!(flips > 1000, "only {flips} bit flips were tested");
    // Corruption in the seal itself looks like a torn write, but the seal contains no entries.
    assert_eq!(
        (seal.first_index, seal.last_index),
        (world.state().last().index + 1, world.state().last().index)
    );
    let mut disk = world.disk.clone();
    disk.flip_bit(seal_file, seal_at + 20, 0);
    assert_eq!(recover_and_classify(&world, &mut disk), FaultEffect::Harmless);

    // Without a seal or a new manifest, exactly the blocks above the durable watermark are mistaken for torn
    // writes.
    let manifest = world.disk.content(FileName::WalManifest).unwrap().to_vec();
    world.push_entries(&[100]);
    world.flush();
    world.push_entries(&[100]);
    world.flush();
    world.disk.put(FileName::WalManifest, manifest);
    let unsealed = self::blocks(&mut world);
    let watermark = unsealed.iter().map(|(_, _, header)| header.durable_upto).max().unwrap();
    for (file, at, header) in &unsealed[unsealed.len() - 6..] {
        let mut disk = world.disk.clone();
        disk.flip_bit(*file, at + 130, 0);
        let torn = recover_and_classify(&world, &mut disk) == FaultEffect::MistakenForTorn;
        assert_eq!(torn, header.number > watermark, "block {} with watermark {watermark}", header.number);
    }
}

#[test]
fn corruption_below_the_applied_entry_drops_only_the_earlier_blocks() {
    let mut world = sealed_world(2);
    let last = world.state().last();
    world.applied = EntryId { index: last.index - 10, ..last };
    world.applied.term = world.state().entries[world.applied.index as usize - 1].term;
    let blocks = blocks(&mut world);
    let corrupt = blocks[blocks.len() / 2].clone();
    let mut disk = world.disk.clone();
    disk.flip_bit(corrupt.0, corrupt.1 + 50, 3);
    let recovered = recover(&mut disk, IDENTITY, world.applied, Voters::Single).unwrap();
    assert_eq!(recovered.entries, world.state().entries[world.applied.index as usize..]);
    assert_eq!(recovered.status, RecoveryStatus::Intact);
    assert!(recovered.warnings[0].contains("is corrupt at offset"), "{:?}", recovered.warnings);
    assert!(!recovered.clean_shutdown);

    // The WAL can be opened for writing, and the next recovery returns the same entries.
    drop(open(&mut disk, &recovered, config(DSYNC), 99).unwrap());
    let again = recover(&mut disk, IDENTITY, world.applied, Voters::Single).unwrap();
    assert_eq!(again.entries, recovered.entries);
}

#[test]
fn recovering_status_persists_across_restarts_until_it_is_cleared() {
    let mut world = sealed_world(3);
    let blocks = blocks(&mut world);
    let (file, at, _) = blocks[blocks.len() / 2].clone();
    world.disk.flip_bit(file, at + 40, 0);
    let error = recover(&mut world.disk, IDENTITY, EntryId::default(), Voters::Single).unwrap_err();
    assert!(
        matches!(&error, RecoverError::Corrupt { file: f, offset, .. } if (*f, *offset) == (file, at)),
        "{error}"
    );
    assert!(error.to_string().contains(&file.to_string()), "{error}");
    let mut recovery_target = None;
    for nonce in 0..3 {
        let recovered = recover(&mut world.disk, IDENTITY, EntryId::default(), Voters::Multiple).unwrap();
        let RecoveryStatus::Recovering { recovery_target: now } = recovered.status else {
            panic!("the member is no longer recovering")
        };
        assert_eq!(*recovery_target.get_or_insert(now), now);
        open(&mut world.disk, &recovered, config(DSYNC), nonce).unwrap();
    }
    // Restarting as the only voter does not clear the status either.
    recover(&mut world.disk, IDENTITY, EntryId::default(), Voters::Single).unwrap_err();

    let recovered = recover(&mut world.disk, IDENTITY, EntryId::default(), Voters::Multiple).unwrap();
    let mut writer = open(&mut world.disk, &recovered, config(DSYNC), 7).unwrap();
    writer.push_recovered(1);
    while let Some((token, op)) = writer.poll(true) {
        let outcome = world.disk.run(op);
        writer.on_completed(token, outcome).unwrap();
    }
    let recovered = recover(&mut world.disk, IDENTITY, EntryId::default(), Voters::Multiple).unwrap();
    assert_eq!(recovered.status, RecoveryStatus::Intact);
}

#[test]
fn recovering_status_survives_a_gap_after_the_last_head_block() {
    let mut world = sealed_world(3);
    let old_blocks = blocks(&mut world);
    let (file, at, _) = old_blocks[old_blocks.len() / 2];
    world.disk.flip_bit(file, at + 40, 0);
    let recovering = recover(&mut world.disk, IDENTITY, EntryId::default(), Voters::Multiple).unwrap();
    let mut writer = open(&mut world.disk, &recovering, config(DSYNC), 7).unwrap();
    let EntryId { index: last, term } = recovering.last();
    for index in last + 1..last + 5 {
        writer.push_entries(index, &[Entry { term, index, kind: 0, data: "again".into() }]);
        write_all(&mut writer, &mut world.disk);
    }
    let is_lost =
        |header: &Header| header.incarnation > recovering.incarnation && header.last_index == last + 2;
    let (file, at, _) = blocks(&mut world).into_iter().find(|(.., header)| is_lost(header)).unwrap();
    world.disk.flip_bit(file, at + 40, 0);
    let found =
        recover(&mut world.disk, IDENTITY, EntryId { index: last + 2, term }, Voters::Multiple).unwrap();
    assert_eq!((found.last().index, found.has_unknown_loss()), (last + 4, true));
}

#[test]
fn crash_during_startup_preserves_the_recovering_status() {
    let mut world = sealed_world(10);
    let blocks = blocks(&mut world);
    let (file, at, _) = blocks[blocks.len() / 2].clone();
    world.disk.flip_bit(file, at + 40, 0);
    let start = |disk: &mut MemDisk| -> Result<RecoveryStatus, RecoverError> {
        let recovered = recover(disk, IDENTITY, EntryId::default(), Voters::Multiple)?;
        open(disk, &recovered, config(DSYNC), 11)?;
        Ok(recovered.status)
    };
    let mut intact = world.disk.clone();
    let status = start(&mut intact).unwrap();
    assert!(matches!(status, RecoveryStatus::Recovering { .. }));
    // Only the last operations of a startup modify the disk.
    let operations = intact.operations() - 20..intact.operations();
    for (nth, seed) in operations.flat_map(|nth| (0..8).map(move |seed| (nth, seed))) {
        let mut disk = world.disk.clone();
        disk.inject(nth, Fault::PowerCut);
        let _ = start(&mut disk);
        disk.crash(&mut Pcg::new(seed));
        assert_eq!(start(&mut disk), Ok(status), "power cut at operation {nth}, seed {seed}");
    }
}

#[test]
fn member_with_a_corrupt_wal_can_keep_writing_and_restarting() {
    let mut recovering = 0;
    for seed in 0..120 {
        let mut world = sealed_world(20 + seed % 4);
        let mut rng = Pcg::new(seed);
        let blocks = blocks(&mut world);
        for _ in 0..=rng.below(3) {
            let (file, at, header) = &blocks[rng.below(blocks.len() as u64) as usize];
            world.disk.flip_bit(*file, at + rng.below(u64::from(header.length)), rng.below(8) as u8);
        }
        let mut expected: Option<Recovered> = None;
        for run in 0..4 {
            let recovered = recover(&mut world.disk, IDENTITY, EntryId::default(), Voters::Multiple).unwrap();
            if let Some(expected) = &expected {
                assert_eq!(recovered.entries, expected.entries, "seed {seed} run {run}");
                assert_eq!(recovered.status, expected.status, "seed {seed} run {run}");
                assert_eq!(recovered.hard_state, expected.hard_state, "seed {seed} run {run}");
            }
            recovering += usize::from(recovered.status != RecoveryStatus::Intact);
            let mut writer = open(&mut world.disk, &recovered, config(DSYNC), rng.next_u64()).unwrap();
            let mut next = recovered;
            for index in next.last().index + 1..next.last().index + 30 {
                let entry = Entry { term: 50, index, kind: 0, data: vec![run; 900].into() };
                writer.push_entries(index, std::slice::from_ref(&entry));
                next.entries.push(entry);
                while let Some((token, op)) = writer.poll(true) {
                    let outcome = world.disk.run(op);
                    writer.on_completed(token, outcome).unwrap();
                }
            }
            world.disk.crash(&mut rng);
            expected = Some(next);
        }
    }
    assert!(recovering > 200, "only {recovering} runs started in the recovering status");
}

#[test]
fn check_locates_corruption_and_a_restart_keeps_the_entries_before_it() {
    let mut world = sealed_world(4);
    let report = inspect::check(&mut world.disk, EntryId::default()).unwrap();
    assert_eq!(report.result, CheckResult::Intact);

    let blocks = blocks(&mut world);
    let (file, at, header) = blocks[blocks.len() / 2].clone();
    world.disk.flip_bit(file, at, 0);
    let report = inspect::check(&mut world.disk, EntryId::default()).unwrap();
    let CheckResult::Corrupt { file: f, offset, block, from_index, to_index } = report.result else {
        panic!("{report:?}");
    };
    assert_eq!((f, offset, block), (file, at, header.number));
    assert!(from_index <= header.first_index && to_index >= world.state().last().index, "{report:?}");

    let overlay = &mut OverlayDisk::new(&mut world.disk).unwrap();
    inspect::restart_after_loss(overlay, IDENTITY, EntryId::default(), config(DSYNC), 5).unwrap();
    let recovered = recover(overlay, IDENTITY, EntryId::default(), Voters::Single).unwrap();
    assert_eq!(recovered.last().index, from_index - 1);
}

/// Returns a well-formed block with the given number and nonce, as client data might contain it.
fn forged(number: u64, nonce: u64) -> Vec<u8> {
    let mut body = BytesMut::new();
    body.put_slice(&[1, 0, 0, 0, 4, 0, 0, 0]);
    body.put_u64_le(1);
    body.put_u64_le(999);
    body.put_slice(b"evil");
    let header = Header {
        flags: 0,
        identity: IDENTITY,
        incarnation: 1,
        nonce,
        number,
        length: 4096,
        previous: 0,
        hard_state: HardState { term: 999, vote: Some(MemberId(9)), commit: 999 },
        first_index: 1,
        last_index: 999,
        durable_upto: number - 1,
        body_length: body.len() as u32,
        body_crc: crc32fast::hash(&body),
    };
    let mut block = vec![0; 4096];
    header.encode(&mut block);
    block[HEADER_BYTES..HEADER_BYTES + body.len()].copy_from_slice(&body);
    block
}

#[test]
fn client_data_is_never_mistaken_for_a_block() {
    let seed = 5;
    let nonce = seed | 1 << 40;
    // A block embedded in an entry is ignored if its nonce is wrong. Even with the right nonce, it is ignored
    // if its number is stale.
    for (number, nonce) in [(u64::MAX - 1, nonce ^ 1), (2, nonce)] {
        let mut world = World::new(DSYNC, seed);
        world.push_entries(&[10]);
        world.flush();
        // The payload starts at offset `HEADER_BYTES + 24` of its block. Pad it so that the forged block
        // starts at a 4 KiB boundary.
        let mut data = vec![0; 4096 - HEADER_BYTES - 24];
        data.extend(forged(number, nonce));
        let last = world.state().last();
        let entry = Entry { term: 1, index: last.index + 1, kind: 0, data: data.into() };
        world.position += 1;
        let mut state = world.state().clone();
        state.entries.push(entry.clone());
        world.steps.push((world.position, state));
        world.writer.push_entries(world.position, &[entry]);
        world.flush();
        let (file, at, _) = blocks(&mut world).last().unwrap().clone();
        let real = world.disk.content(file).unwrap();
        assert!(Header::decode(&real[at as usize + 4096..]).is_ok(), "the forgery is on a boundary");
        world.check(&world.recover_on(&mut world.disk.clone()).unwrap());

        // Corrupt the enclosing block, so that the scan examines the forged one.
        let mut disk = world.disk.clone();
        disk.flip_bit(file, at + 8, 1);
        let recovered = recover(&mut disk, IDENTITY, EntryId::default(), Voters::Single).unwrap();
        assert_eq!((recovered.last(), recovered.hard_state.term), (last, 0), "{:?}", recovered.warnings);
        assert_eq!(recovered.status, RecoveryStatus::Intact);
        assert!(
            recovered.next_block < 10,
            "the forged block advanced the block number to {}",
            recovered.next_block
        );
    }
}

#[test]
fn lost_and_misdirected_writes_are_detected_once_a_later_block_reports_them_durable() {
    let mut detected = 0;
    let mut cases = 0;
    for seed in 0..200 {
        let mut world = World::new(DSYNC, 1000 + seed);
        for _ in 0..10 {
            world.push_entries(&[200]);
            world.flush();
        }
        let operation = world.disk.operations() + world.rng.below(3);
        let wrong_offset = 4096 * (1 + world.rng.below(8));
        let fault = if seed % 2 == 0 { Fault::LoseWrite } else { Fault::Misdirect(wrong_offset) };
        world.disk.inject(operation, fault);
        for _ in 0..6 {
            world.push_entries(&[200]);
            world.flush();
        }
        cases += 1;
        let effect = recover_and_classify(&world, &mut world.disk.clone());
        assert_ne!(effect, FaultEffect::MistakenForTorn, "seed {seed} {fault:?}");
        detected += usize::from(effect == FaultEffect::Detected);
    }
    // Some faults hit an operation that is not a write, and have no effect.
    assert!(detected * 10 > cases * 8, "only {detected} of {cases} faults were detected");
}

/// Builds a WAL with six blocks of entries and simulates a misdirected write of one of them.
///
/// The block that is `from_end` blocks before the last is moved `shift` blocks forward, and the checkpoint
/// contains all entries before it. Returns the world, the original location and header of that block, and the
/// faulty disk.
fn with_misdirected_block(from_end: usize, shift: usize) -> (World, (FileName, u64, Header), MemDisk) {
    let mut world = World::new(DSYNC, 1);
    for _ in 0..6 {
        world.push_entries(&[100]);
        world.flush();
    }
    let blocks = blocks(&mut world);
    let (file, at, header) = blocks[blocks.len() - 1 - from_end].clone();
    world.applied = world.state().entries[header.first_index as usize - 2].id();
    let mut disk = world.disk.clone();
    let mut content = disk.content(file).unwrap().to_vec();
    let (from, len) = (at as usize, header.length as usize);
    content.copy_within(from..from + len, from + shift * len);
    content[from..from + len].fill(0);
    disk.put(file, content);
    (world, (file, at, header), disk)
}

/// Regression test for simulator seeds 16 and 5371 with misdirected writes. Recovery resumed at the
/// misdirected block, found nothing after it, and discarded the blocks after its correct location as torn. No
/// error was reported unless a header recorded them as durable.
#[test]
fn misdirected_block_does_not_end_the_wal() {
    for (from_end, shift) in [(0, 2), (0, 5), (1, 3), (1, 5), (2, 4), (2, 5), (4, 6), (4, 9)] {
        let (world, (_, at, header), mut disk) = with_misdirected_block(from_end, shift);
        let recovered = recover(&mut disk, IDENTITY, world.applied, Voters::Single);
        let recovered = recovered.unwrap_or_else(|error| panic!("{from_end} {shift}: {error}"));
        world.check_state(&recovered);
        assert_eq!(recovered.last(), world.state().last(), "{from_end} {shift}");
        let expected_warning = format!("block {} is at offset {}", header.number, at + 4096 * shift as u64);
        assert!(
            recovered.warnings.iter().any(|warning| warning.starts_with(&expected_warning)),
            "{:?}",
            recovered.warnings
        );
        // The next recovery must find the block at the same wrong location.
        open(&mut disk, &recovered, config(DSYNC), 77).unwrap();
        let again = recover(&mut disk, IDENTITY, world.applied, Voters::Single).unwrap();
        assert_eq!(again.entries, recovered.entries, "{from_end} {shift}");
    }
}

/// If a misdirected block is directly after the last block, recovery cannot tell whether it overwrote another
/// one.
#[test]
fn block_possibly_overwritten_by_a_misdirected_write_is_reported_as_corrupt() {
    for (from_end, shift) in [(1, 1), (2, 2), (3, 3), (0, 1), (1, 2), (2, 3)] {
        let (world, (file, at, header), mut disk) = with_misdirected_block(from_end, shift);
        let error = recover(&mut disk, IDENTITY, world.applied, Voters::Single).unwrap_err();
        let (on, offset) = (shift as u64, at + 4096 * shift as u64);
        let (block, index) = (header.number + on, header.last_index + on);
        assert_eq!(error, RecoverError::Corrupt { file, offset, block, index });
    }
}

#[test]
fn nothing_is_acknowledged_after_any_operation_fails() {
    let trace = |fault: Option<u64>| -> (World, bool) {
        let mut world = World::new(Mode::Fdatasync, 77);
        if let Some(operation) = fault {
            world.disk.inject(operation, Fault::Fail(ErrorKind::Other));
        }
        for event in 0..120 {
            if event % 3 == 0 {
                world.push_entries(&[500, 2000]);
            }
            world.poll(true);
            while !world.disk.in_flight().is_empty() {
                let (token, outcome) = world.disk.complete(0);
                let failed = outcome.is_err();
                let durable = world.writer.durable();
                let result = world.writer.on_completed(token, outcome);
                assert_eq!(result.is_err(), failed);
                if failed {
                    assert_eq!(world.writer.durable(), durable);
                    world.push_entries(&[1]);
                    assert!(world.writer.poll(true).is_none(), "the writer continued after a failure");
                    assert!(world.writer.failure().is_some());
                    return (world, true);
                }
                world.poll(true);
            }
        }
        (world, false)
    };
    let (intact, _) = trace(None);
    let mut failures = 0;
    for operation in 4..intact.disk.operations() {
        let (mut world, failed) = trace(Some(operation));
        failures += usize::from(failed);
        world.disk.crash(&mut Pcg::new(operation));
        let recovered = world.recover_on(&mut world.disk.clone()).unwrap();
        world.check(&recovered);
    }
    assert!(failures > 60, "only {failures} operations failed");
}

#[test]
fn full_disk_is_reported_while_preallocated_space_remains() {
    let mut world = World::new(DSYNC, 6);
    world.flush();
    let total = world.writer.total_bytes();
    world.disk.set_capacity(Some(total + (64 << 10)));
    let mut written_after_alarm = 0;
    for _ in 0..200 {
        world.push_entries(&[2000]);
        for _ in 0..20 {
            world.poll(true);
            world.complete_one();
        }
        if world.writer.durable() == world.position {
            written_after_alarm += u64::from(world.writer.needs_space()) * 4096;
        }
    }
    assert!(world.writer.needs_space());
    assert!(written_after_alarm >= 32 << 10, "{written_after_alarm} bytes after the alarm");
    assert!(world.writer.durable() < world.position && world.writer.failure().is_none());

    // Checkpoints free old segments, which allows the queued blocks to be written.
    while world.writer.durable() < world.position {
        world.checkpoint();
        for _ in 0..20 {
            world.poll(true);
            world.complete_one();
        }
    }
    world.disk.set_capacity(None);
    world.writer.retry_space();
    world.flush();
    assert!(!world.writer.needs_space());
    world.restart();
}

#[test]
fn wal_opens_on_a_full_disk() {
    let mut world = World::new(DSYNC, 12);
    world.push_entries(&[100]);
    world.flush();
    let total = world.writer.total_bytes();
    world.disk.set_capacity(Some(total));
    // The restart reuses the segment that had been prepared as the next one.
    world.restart();
    assert_eq!(world.state().last().index, 1);
}

#[test]
fn wal_of_another_member_is_rejected() {
    let mut world = World::new(DSYNC, 8);
    let other = storage::wal::Identity { member: MemberId(9), ..IDENTITY };
    let error = recover(&mut world.disk, other, EntryId::default(), Voters::Single).unwrap_err();
    assert!(matches!(error, RecoverError::WrongIdentity { found: IDENTITY, .. }), "{error}");
}

#[test]
fn new_wal_opens_with_4_mib_and_stays_below_32_mib() {
    let mut disk = MemDisk::new();
    let recovered = recover(&mut disk, IDENTITY, EntryId::default(), Voters::Single).unwrap();
    let mut writer = open(&mut disk, &recovered, Config::default(), 1).unwrap();
    assert_eq!(segments(&mut disk), [(FileName::Wal(1), 4 << 20)]);
    while let Some((token, op)) = writer.poll(true) {
        let outcome = disk.run(op);
        writer.on_completed(token, outcome).unwrap();
    }
    assert!(
        writer.preallocated_bytes() >= 8 << 20,
        "only {} bytes are preallocated",
        writer.preallocated_bytes()
    );
    let files = disk.list().unwrap().into_iter().filter(|&(file, _)| file != FileName::WalManifest);
    let on_disk: u64 = files.map(|(_, len)| len).sum();
    assert_eq!(on_disk, writer.total_bytes());
    assert!(on_disk <= 32 << 20, "a new WAL occupies {on_disk} bytes");
}

fn write_all(writer: &mut Writer, disk: &mut MemDisk) {
    while let Some((token, op)) = writer.poll(true) {
        let outcome = disk.run(op);
        writer.on_completed(token, outcome).unwrap();
    }
}

#[test]
fn snapshot_mark_takes_effect_only_if_the_checkpoint_has_reached_it() {
    let mut world = World::new(DSYNC, 9);
    world.push_entries(&[10, 10, 10]);
    let mark = EntryId { index: 50, term: 4 };
    let after = Entry { term: 4, index: 51, kind: 0, data: "after".into() };
    world.writer.push_snapshot_mark(10, mark);
    world.writer.push_entries(11, std::slice::from_ref(&after));
    write_all(&mut world.writer, &mut world.disk);
    let recover = |applied| recover(&mut world.disk.clone(), IDENTITY, applied, Voters::Single).unwrap();
    let installed = recover(mark);
    assert_eq!((installed.boundary, installed.entries), (mark, vec![after]));
    let ignored = recover(EntryId { index: 2, term: 1 });
    assert_eq!(ignored.last(), EntryId { index: 3, term: 1 });
    assert_eq!(ignored.warnings.len(), 1, "{:?}", ignored.warnings);
}

#[test]
fn followers_get_the_entries_after_a_snapshot_mark_only_if_it_has_taken_effect() {
    let mut world = World::new(DSYNC, 9);
    world.push_entries(&[10; 60]);
    let mark = EntryId { index: 50, term: 4 };
    world.writer.push_snapshot_mark(100, mark);
    world.writer.push_entries(101, &[Entry { term: 4, index: 51, kind: 0, data: "after".into() }]);
    write_all(&mut world.writer, &mut world.disk);
    for applied in [mark, EntryId { index: 2, term: 1 }] {
        let mut disk = world.disk.clone();
        let recovered = recover(&mut disk, IDENTITY, applied, Voters::Multiple).unwrap();
        let writer = open(&mut disk, &recovered, config(DSYNC), 77).unwrap();
        let read = writer.read_entries(51..=51).expect("the entry is in the WAL");
        let Ok(Output::Data(data)) = disk.run(read.op()) else { panic!("cannot {}", read.op()) };
        let found: Vec<EntryId> = read.decode(&data).unwrap().iter().map(Entry::id).collect();
        assert_eq!(found, [EntryId { index: 51, term: applied.term }]);
    }
}

/// Regression test: entries after the mark used to be treated as part of the old Raft log, or prevented the
/// member from starting.
#[test]
fn entries_after_a_snapshot_that_was_never_installed_are_ignored() {
    // The old log ends before, at, or after the mark. The entries after the mark fit in one segment or span
    // several.
    for before in [3, 50, 60] {
        for after in [1, 60] {
            let mut world = World::new(DSYNC, 9);
            world.push_entries(&vec![10; before]);
            let mark = EntryId { index: 50, term: 4 };
            world.writer.push_snapshot_mark(100, mark);
            for index in 51..51 + after {
                let data = vec![7; 8 << 10].into();
                world.writer.push_entries(100 + index, &[Entry { term: 4, index, kind: 0, data }]);
                write_all(&mut world.writer, &mut world.disk);
            }
            let applied = EntryId { index: 2, term: 1 };
            let mut found = recover(&mut world.disk, IDENTITY, applied, Voters::Multiple).unwrap();
            let expected = EntryId { index: before as u64, term: 1 };
            for nonce in [77, 78] {
                assert_eq!(
                    (found.last(), found.status),
                    (expected, RecoveryStatus::Intact),
                    "{before} {after}"
                );
                open(&mut world.disk, &found, config(DSYNC), nonce).unwrap();
                found = recover(&mut world.disk, IDENTITY, applied, Voters::Multiple).unwrap();
            }
        }
    }
}

/// Returns a WAL that is about to write the entries 1 to 3 of term 1, of which only the first is committed.
fn world_with_uncommitted_entries() -> World {
    let mut world = World::new(DSYNC, 9);
    world.push_entries(&[10, 10, 10]);
    world.writer.record_commit(1);
    world
}

/// Regression test for seed 1474 of the simulator's cluster runs. The member applied an entry that a later leader had
/// replaced.
#[test]
fn snapshot_that_was_never_installed_does_not_commit_the_old_entries() {
    for index in [2, 3, 50] {
        let mut world = world_with_uncommitted_entries();
        world.writer.push_snapshot_mark(100, EntryId { index, term: 4 });
        world.writer.push_hard_state(100, HardState { term: 4, vote: None, commit: index });
        write_all(&mut world.writer, &mut world.disk);
        for nonce in [77, 78] {
            let found = recover(&mut world.disk, IDENTITY, EntryId::default(), Voters::Multiple).unwrap();
            let expected = HardState { term: 4, vote: None, commit: 1 };
            assert_eq!((found.last(), found.hard_state), (EntryId { index: 3, term: 1 }, expected));
            open(&mut world.disk, &found, config(DSYNC), nonce).unwrap();
        }
    }
}

#[test]
fn header_after_a_lost_truncation_does_not_commit_the_old_entries() {
    let mut world = world_with_uncommitted_entries();
    write_all(&mut world.writer, &mut world.disk);
    world.writer.push_truncate(100, EntryId { index: 1, term: 1 });
    for index in 2..6 {
        world.writer.push_hard_state(100 + index, HardState { term: 4, vote: None, commit: index - 1 });
        world.writer.push_entries(100 + index, &[Entry { term: 4, index, kind: 0, data: "new".into() }]);
        write_all(&mut world.writer, &mut world.disk);
    }
    let (file, at, _) =
        blocks(&mut world).into_iter().find(|(.., header)| header.hard_state.term == 4).unwrap();
    world.disk.flip_bit(file, at + HEADER_BYTES as u64, 0);
    let found = recover(&mut world.disk, IDENTITY, EntryId::default(), Voters::Multiple).unwrap();
    let expected = HardState { term: 4, vote: None, commit: 1 };
    assert_eq!((found.last(), found.hard_state), (EntryId { index: 3, term: 1 }, expected));
}

/// Regression test for seed 488 of the simulator's cluster runs with disk faults. The checkpoint of an
/// installed snapshot was corrupted and the older checkpoint was used. The entries that the member had
/// acknowledged after the snapshot were then dropped silently.
#[test]
fn wal_that_continues_from_a_lost_snapshot_is_rejected() {
    let mut world = World::new(DSYNC, 9);
    world.push_entries(&[10, 10, 10]);
    let mark = EntryId { index: 50, term: 4 };
    world.writer.push_snapshot_mark(10, mark);
    write_all(&mut world.writer, &mut world.disk);
    let voters = Voters::Multiple;
    let installed = recover(&mut world.disk, IDENTITY, mark, voters).unwrap();
    let mut writer = open(&mut world.disk, &installed, config(DSYNC), 77).unwrap();
    for entries in [0, 1] {
        for index in 51..51 + entries {
            writer.push_entries(index, &[Entry { term: 4, index, kind: 0, data: "after".into() }]);
            write_all(&mut writer, &mut world.disk);
        }
        let last = 50 + entries;
        let kept = recover(&mut world.disk, IDENTITY, mark, voters).unwrap();
        assert_eq!(kept.last().index, last);
        for applied in [EntryId::default(), EntryId { index: 2, term: 1 }] {
            let error = recover(&mut world.disk, IDENTITY, applied, voters).unwrap_err();
            assert_eq!(error, RecoverError::Gap { last_available: 3, last });
        }
    }
}

#[test]
fn old_entries_do_not_stand_in_for_a_lost_snapshot() {
    for index in [2, 3] {
        let (mut world, mark) = (world_with_uncommitted_entries(), EntryId { index, term: 4 });
        world.writer.push_snapshot_mark(100, mark);
        write_all(&mut world.writer, &mut world.disk);
        let installed = recover(&mut world.disk, IDENTITY, mark, Voters::Multiple).unwrap();
        open(&mut world.disk, &installed, config(DSYNC), 77).unwrap();
        let error =
            recover(&mut world.disk, IDENTITY, EntryId { index: 1, term: 1 }, Voters::Multiple).unwrap_err();
        assert_eq!(error, RecoverError::Gap { last_available: 1, last: index });
    }
}

/// Regression test for seed 849 of the simulator's cluster runs with disk faults. A member had lost the block
/// that replaced an entry, and recovery wrongly reported that its WAL and checkpoint belong to different
/// members.
#[test]
fn entry_is_discarded_if_the_block_that_replaced_it_is_lost() {
    let mut world = World::new(DSYNC, 9);
    world.push_entries(&[10, 10, 10, 10]);
    write_all(&mut world.writer, &mut world.disk);
    let mut before = world.disk.clone();
    let keep = EntryId { index: 2, term: 1 };
    let applied = EntryId { index: 3, term: 5 };
    world.writer.push_truncate(50, keep);
    world.writer.push_entries(51, &[Entry { term: 5, index: 3, kind: 0, data: "final".into() }]);
    write_all(&mut world.writer, &mut world.disk);
    let intact = recover(&mut world.disk, IDENTITY, applied, Voters::Multiple).unwrap();
    assert_eq!((intact.entries.len(), intact.status), (0, RecoveryStatus::Intact));
    let recovered = recover(&mut before, IDENTITY, applied, Voters::Multiple).unwrap();
    assert_eq!((recovered.last(), recovered.entries), (applied, vec![]));
    // Entry 4 has an earlier term than the applied entry, so it is not part of the recovery target.
    assert_eq!(recovered.status, RecoveryStatus::Recovering { recovery_target: applied });
    // The entries of a single voter are never replaced, so for it this state is a mismatch.
    let error = recover(&mut before, IDENTITY, applied, Voters::Single).unwrap_err();
    assert_eq!(error, RecoverError::Mismatch { applied, term: 1 });
}

mod random_input {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn arbitrary_files_do_not_cause_a_panic(
            files in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..20_000), 0..4)
        ) {
            let mut disk = MemDisk::new();
            for (number, content) in files.into_iter().enumerate() {
                disk.put(FileName::Wal(number as u64), content);
            }
            let _ = recover(&mut disk, IDENTITY, EntryId::default(), Voters::Single);
            let _ = inspect::check(&mut disk, EntryId::default());
        }

        #[test]
        fn random_bit_flips_never_produce_a_wrong_entry(seed in any::<u64>(), flips in 1..20) {
            let mut world = sealed_world(seed % 4);
            let mut rng = Pcg::new(seed);
            let files = segments(&mut world.disk);
            for _ in 0..flips {
                let (file, len) = files[rng.below(files.len() as u64) as usize];
                world.disk.flip_bit(file, rng.below(len), rng.below(8) as u8);
            }
            recover_and_classify(&world, &mut world.disk.clone());
            let _ = inspect::check(&mut world.disk, EntryId::default());
        }
    }
}
