//! Tests that a missing, empty, truncated, zeroed or outdated WAL segment is never taken for an unused one.

use storage::disk::mem::{Fault, MemDisk};
use storage::disk::overlay::OverlayDisk;
use storage::disk::pcg::Pcg;
use storage::disk::{Disk, FileName, Op};
use storage::wal::inspect::{self, CheckResult};
use storage::wal::recover::{RecoverError, Voters};
use storage::wal::{EntryId, Mode, SegmentDamage, open, recover, save_manifest, undo_cut_for_export};

use crate::wal_world::{IDENTITY, World, config, segments};

const DSYNC: Mode = Mode::Dsync { depth: 4 };

/// Replaces the contents of a file, or deletes the file if the result is `None`.
type Damage = fn(&[u8]) -> Option<Vec<u8>>;

const DELETE: Damage = |_| None;
const DAMAGES: [Damage; 5] = [
    DELETE,
    |_| Some(Vec::new()),
    |content| Some(content[..8192.min(content.len() / 8)].to_vec()),
    |content| Some(content[..content.len() / 2 + 7].to_vec()),
    |content| Some(vec![0; content.len()]),
];

fn damaged(disk: &MemDisk, files: &[FileName], damage: Damage) -> MemDisk {
    let mut disk = disk.clone();
    for &file in files {
        match damage(disk.content(file).unwrap()) {
            Some(content) => disk.put(file, content),
            None => drop(disk.run(Op::Remove { file }).unwrap()),
        }
    }
    disk
}

fn append(world: &mut World, blocks: usize) {
    for _ in 0..blocks {
        world.push_entries(&[3000]);
        world.flush();
    }
}

/// Returns a WAL with four segments that hold entries, and one that is ready for use.
fn populated() -> World {
    let mut world = World::new(DSYNC, 1);
    world.push_term();
    append(&mut world, 50);
    world
}

fn shut_down(world: &mut World) {
    world.writer.push_shutdown(world.position);
    world.flush();
    assert!(world.writer.is_idle());
}

fn files(world: &mut World) -> Vec<FileName> {
    segments(&mut world.disk).into_iter().map(|(file, _)| file).collect()
}

fn contents(disk: &mut MemDisk) -> Vec<(FileName, Vec<u8>)> {
    disk.list().unwrap().into_iter().map(|(file, _)| (file, disk.content(file).unwrap().to_vec())).collect()
}

/// Verifies that the WAL on `disk` either has all durable data or reports a lost segment, and returns whether
/// it reports one. In that case, also verifies that an export can continue from the entries before the loss.
fn is_loss_reported(world: &World, mut disk: MemDisk) -> bool {
    let error = match world.recover_on(&mut disk) {
        Ok(recovered) => {
            world.check_state(&recovered);
            return false;
        }
        Err(error) => error,
    };
    assert!(matches!(error, RecoverError::Lost { .. }), "{error}");
    let applied = world.applied;
    assert_ne!(inspect::check(&mut disk, applied).unwrap().result, CheckResult::Intact);
    let readable = recover(&mut disk, IDENTITY, applied, Voters::Multiple).unwrap().entries;
    let overlay = &mut OverlayDisk::new(&mut disk).unwrap();
    inspect::restart_after_loss(overlay, IDENTITY, applied, config(world.mode), 5).unwrap();
    assert_eq!(recover(overlay, IDENTITY, applied, Voters::Single).unwrap().entries, readable);
    true
}

#[test]
fn any_damage_to_any_segment_at_any_moment_is_reported_or_harmless() {
    let mut reported = 0;
    for (seed, mode) in [(1, DSYNC), (2, Mode::Fdatasync)] {
        let mut world = World::new(mode, seed);
        for event in 1..=600 {
            world.event();
            if event % 250 == 0 {
                world.disk.crash(&mut Pcg::new(event));
                world.restart();
            } else if event % 12 != 0 {
                continue;
            }
            let mut crashed = world.disk.clone();
            crashed.crash(&mut Pcg::new(event));
            for (file, _) in segments(&mut crashed) {
                let damage = DAMAGES[world.rng.below(DAMAGES.len() as u64) as usize];
                reported += u32::from(is_loss_reported(&world, damaged(&crashed, &[file], damage)));
            }
        }
    }
    assert!(reported > 100, "only {reported} losses were reported");
}

#[test]
fn lost_segments_are_named_and_nothing_is_changed() {
    for is_graceful in [false, true] {
        let mut world = populated();
        if is_graceful {
            shut_down(&mut world);
        }
        let all = files(&mut world);
        for lost in [&all[..1], &all[1..2], &all[3..4], &all[2..], &all[..]] {
            for damage in DAMAGES {
                let mut disk = damaged(&world.disk, lost, damage);
                let before = contents(&mut disk);
                let error = world.recover_on(&mut disk).unwrap_err().to_string();
                assert!(lost.iter().any(|file| error.contains(&file.to_string())), "{error}");
                assert!(contents(&mut disk) == before, "{error}");
                let member = recover(&mut disk, IDENTITY, world.applied, Voters::Multiple).unwrap();
                assert_eq!(member.has_unknown_loss(), lost.contains(&all[3]), "{error}");
                let calls_it_harmless = |warning: &String| warning.contains("held nothing that is needed");
                assert!(!member.warnings.iter().any(calls_it_harmless), "{:?}", member.warnings);
                assert!(is_loss_reported(&world, disk));
            }
        }
    }
}

#[test]
fn segment_that_is_truncated_within_a_block_keeps_its_head_block() {
    let mut world = populated();
    let all = files(&mut world);
    for file in &all[..4] {
        let mut disk = damaged(&world.disk, &[*file], |content| Some(content[..5 * 4096 + 7].to_vec()));
        let recovered = recover(&mut disk, IDENTITY, world.applied, Voters::Multiple).unwrap();
        let blames_the_disk = |warning: &String| warning.contains("misdirected");
        assert!(!recovered.warnings.iter().any(blames_the_disk), "{file}: {:?}", recovered.warnings);

        // The entries that were kept must stay readable without the help of any other segment's head block.
        let others: Vec<FileName> = all.iter().copied().filter(|other| other > file).collect();
        let mut alone = damaged(&disk, &others, DELETE);
        let again = recover(&mut alone, IDENTITY, world.applied, Voters::Multiple).unwrap();
        assert_eq!(again.entries, recovered.entries, "{file}");
    }
}

/// The manifest lists a segment before its first write, and is not rewritten before that write is
/// acknowledged.
#[test]
fn segment_that_became_active_after_the_last_manifest_is_protected() {
    let mut world = populated();
    let manifest = world.disk.content(FileName::WalManifest).unwrap().to_vec();
    let ready = *files(&mut world).last().unwrap();
    while !world.disk.content(ready).unwrap().starts_with(b"KontiLog") {
        append(&mut world, 1);
    }
    world.disk.put(FileName::WalManifest, manifest);
    for damage in [DELETE, DAMAGES[1], DAMAGES[2], DAMAGES[4]] {
        assert!(is_loss_reported(&world, damaged(&world.disk, &[ready], damage)));
    }
}

#[test]
fn segment_that_holds_nothing_needed_only_causes_a_warning() {
    let mut world = populated();
    world.applied = world.state().entries[40].id();
    shut_down(&mut world);
    let all = files(&mut world);
    for file in [all[0], all[1], all[4]] {
        for damage in DAMAGES {
            let recovered = world.recover_on(&mut damaged(&world.disk, &[file], damage)).unwrap();
            assert_eq!(recovered.last(), world.state().last());
            let names_file = |warning: &String| warning.contains(&file.to_string());
            assert!(recovered.warnings.iter().any(names_file), "{file}: {:?}", recovered.warnings);
        }
    }
}

#[test]
fn older_copy_of_the_wal_is_detected_after_a_rotation_restart_checkpoint_or_shutdown() {
    let events: [fn(&mut World); 4] = [
        |world| append(world, 14),
        |world| world.restart(),
        |world| world.checkpoint(),
        |world| shut_down(world),
    ];
    for event in events {
        let mut world = populated();
        let mut older = world.disk.clone();
        append(&mut world, 1);
        event(&mut world);
        world.flush();
        older.put(FileName::WalManifest, world.disk.content(FileName::WalManifest).unwrap().to_vec());
        assert!(is_loss_reported(&world, older));
    }
}

#[test]
fn wal_that_is_older_than_the_checkpoint_is_detected_without_a_manifest() {
    let mut world = populated();
    let mut older = damaged(&world.disk, &[FileName::WalManifest], DELETE);
    append(&mut world, 2);
    world.checkpoint();
    let error = world.recover_on(&mut older).unwrap_err();
    assert!(matches!(error, RecoverError::Lost { lost, .. } if lost.damage == SegmentDamage::EndsEarly));
}

#[test]
fn index_that_is_older_than_the_wal_is_named_as_the_cause() {
    let mut world = populated();
    let older_manifest = world.disk.content(FileName::WalManifest).unwrap().to_vec();
    for _ in 0..3 {
        append(&mut world, 20);
        world.checkpoint();
    }
    world.flush();
    let mut restored = world.disk.clone();
    restored.put(FileName::WalManifest, older_manifest);
    for disk in [&mut world.disk, &mut restored] {
        let error = recover(disk, IDENTITY, EntryId::default(), Voters::Single).unwrap_err();
        assert_eq!(error, RecoverError::IndexBehind { applied: 0 });
    }
}

#[test]
fn damaged_manifest_is_rebuilt_with_a_warning() {
    let mut world = populated();
    let active = files(&mut world)[3];
    for damage in [DELETE, DAMAGES[1], DAMAGES[4], |content| Some(content[..100].to_vec())] {
        let mut disk = damaged(&world.disk, &[FileName::WalManifest], damage);
        let recovered = world.recover_on(&mut disk).unwrap();
        world.check_state(&recovered);
        assert!(recovered.warnings.iter().any(|warning| warning.contains("wal.manifest")));
        open(&mut disk, &recovered, config(DSYNC), 7).unwrap();
        assert_eq!(world.recover_on(&mut disk).unwrap().warnings, [""; 0]);
        assert!(is_loss_reported(&world, damaged(&disk, &[active], DELETE)));
    }
}

/// On a full disk, a start reuses the segment that was ready for use, which the manifest lists.
#[test]
fn interrupted_start_on_a_full_disk_raises_no_false_alarm() {
    let mut world = populated();
    let spares = world.disk.list().unwrap().into_iter().map(|(file, _)| file);
    let spares: Vec<_> = spares.filter(|file| matches!(file, FileName::WalSpare(_))).collect();
    let mut full = damaged(&world.disk, &spares, DELETE);
    full.set_capacity(Some(0));
    for nth in 0.. {
        let mut disk = full.clone();
        let is_interrupted = world.interrupted_restart(&mut disk, nth, &mut Pcg::new(nth));
        assert_eq!(world.recover_on(&mut disk).unwrap().warnings, [""; 0], "operation {nth}");
        if !is_interrupted {
            let (active, _) = *segments(&mut disk).last().unwrap();
            disk.set_capacity(None);
            assert!(is_loss_reported(&world, damaged(&disk, &[active], DELETE)));
            break;
        }
        assert!(nth < 1000, "the start does not succeed");
    }
}

#[test]
fn unknown_loss_survives_a_power_failure_at_every_step_of_the_next_start() {
    let mut world = populated();
    let active = files(&mut world)[3];
    let lost = damaged(&world.disk, &[active], DELETE);
    let as_member = |disk: &mut MemDisk| recover(disk, IDENTITY, EntryId::default(), Voters::Multiple);
    for nth in 0.. {
        let mut disk = lost.clone();
        let recovered = as_member(&mut disk).unwrap();
        disk.inject(disk.operations() + nth, Fault::PowerCut);
        let is_open = open(&mut disk, &recovered, config(DSYNC), 9).is_ok();
        disk.crash(&mut Pcg::new(nth));
        assert!(as_member(&mut disk).unwrap().has_unknown_loss(), "operation {nth}");
        if is_open {
            assert_eq!(
                inspect::check(&mut disk, EntryId::default()).unwrap().result,
                CheckResult::Recovering
            );
            break;
        }
    }
}

#[test]
fn segment_that_is_put_back_is_exported_after_a_power_failure_at_every_step_of_the_start() {
    let mut world = populated();
    let moved = files(&mut world)[1];
    let start = |disk: &mut MemDisk, nonce| {
        let recovered = recover(disk, IDENTITY, EntryId::default(), Voters::Multiple)?;
        save_manifest(disk, &recovered)?;
        open(disk, &recovered, config(DSYNC), nonce).map(drop)
    };
    for nth in 0.. {
        let mut disk = damaged(&world.disk, &[moved], DELETE);
        disk.inject(disk.operations() + nth, Fault::PowerCut);
        let has_started = start(&mut disk, 8).is_ok();
        disk.crash(&mut Pcg::new(nth));
        if !has_started {
            start(&mut disk, 9).unwrap();
        }
        disk.put(moved, world.disk.content(moved).unwrap().to_vec());
        let overlay = &mut OverlayDisk::new(&mut disk).unwrap();
        undo_cut_for_export(overlay, IDENTITY).unwrap();
        world.check_state(&recover(overlay, IDENTITY, EntryId::default(), Voters::Single).unwrap());
        if has_started {
            break;
        }
    }
}
