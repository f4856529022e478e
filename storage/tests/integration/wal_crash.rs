//! Tests the WAL against power failures at every point of random workloads.
//!
//! Recovery must find everything that was reported as durable, must return nothing that was not written, and
//! must never report a torn tail as corruption.

use storage::disk::mem::{Fault, MemDisk};
use storage::disk::pcg::Pcg;
use storage::disk::{Disk, Output};
use storage::wal::recover::Voters;
use storage::wal::{EntryId, Mode, open, recover};

use crate::wal_world::{IDENTITY, World, config};

const MODES: [Mode; 3] = [Mode::Dsync { depth: 4 }, Mode::Dsync { depth: 1 }, Mode::Fdatasync];

#[test]
fn wal_recovers_from_a_power_failure_after_every_event() {
    let mut cases = 0;
    for (seed, mode) in (0..6).flat_map(|seed| MODES.map(|mode| (seed, mode))) {
        let mut world = World::new(mode, seed);
        for event in 0..120 {
            world.event();
            for variant in 0..2 {
                let mut disk = world.disk.clone();
                disk.crash(&mut Pcg::new(seed << 32 | event << 8 | variant));
                let recovered = world
                    .recover_on(&mut disk)
                    .unwrap_or_else(|error| panic!("seed {seed} {mode:?} event {event}: {error}"));
                world.check(&recovered);
                cases += 1;
            }
        }
    }
    assert!(cases >= 2000, "only {cases} crash points were tested");
}

#[test]
fn wal_recovers_from_repeated_crashes() {
    for (seed, mode) in (100..130).flat_map(|seed| MODES.map(|mode| (seed, mode))) {
        let mut world = World::new(mode, seed);
        for run in 0..8 {
            for _ in 0..world.rng.below(150) {
                world.event();
            }
            let mut rng = Pcg::new(seed << 8 | run);
            match run % 3 {
                0 => world.disk.kill(&mut rng),
                _ => world.disk.crash(&mut rng),
            }
            world.restart();
        }
    }
}

#[test]
fn entries_after_the_checkpoint_can_be_read_back_after_truncations_and_crashes() {
    for (seed, mode) in (300..310).flat_map(|seed| MODES.map(|mode| (seed, mode))) {
        let mut world = World::new(mode, seed);
        for run in 0..6 {
            (0..60).for_each(|_| world.event());
            if run % 2 == 0 {
                world.flush();
            } else {
                world.disk.crash(&mut Pcg::new(seed << 8 | run));
                world.restart();
            }
            let (entries, mut disk) = (&world.state().entries, world.disk.clone());
            let last = entries.len() as u64;
            let older_count = if run % 2 == 0 { 0 } else { world.older_count };
            for first in world.applied.index + 1 - older_count..=last {
                let read = world.writer.read_entries(first..=last).expect("the entry is in the WAL");
                let Ok(Output::Data(data)) = disk.run(read.op()) else { panic!("cannot {}", read.op()) };
                let found = read.decode(&data).unwrap();
                let is_right = !found.is_empty() && entries[first as usize - 1..].starts_with(&found);
                assert!(is_right, "seed {seed} {mode:?} run {run}: wrong entries from {first} on");
                assert!(read.decode(&data.slice(4096..)).is_err(), "other blocks were accepted");
            }
        }
    }
}

#[test]
fn wal_recovers_from_a_power_failure_at_every_operation_of_a_restart() {
    let mut cases = 0;
    for (seed, mode) in (200..206).flat_map(|seed| MODES.map(|mode| (seed, mode))) {
        let mut world = World::new(mode, seed);
        for _ in 0..200 {
            world.event();
        }
        let mut crashed = world.disk.clone();
        crashed.crash(&mut Pcg::new(seed));
        let first = world.recover_on(&mut crashed.clone()).unwrap();
        for nth in 0.. {
            let mut disk = crashed.clone();
            let mut rng = Pcg::new(seed << 16 | nth);
            let interrupted = world.interrupted_restart(&mut disk, nth, &mut rng);
            let again = world.recover_on(&mut disk).unwrap();
            world.check(&again);
            assert_eq!(
                again.entries, first.entries,
                "seed {seed}: the second restart found different entries"
            );
            cases += 1;
            if !interrupted {
                break;
            }
        }
    }
    assert!(cases > 100, "only {cases} interrupted restarts were tested");
}

#[test]
fn first_startup_can_be_interrupted_at_any_operation() {
    for (nth, seed) in (0..6).flat_map(|nth| (0..16).map(move |seed| (nth, seed))) {
        let mut disk = MemDisk::new();
        let start = |disk: &mut MemDisk| {
            let recovered = recover(disk, IDENTITY, EntryId::default(), Voters::Single)?;
            assert!(recovered.fresh && recovered.warnings.is_empty(), "{:?}", recovered.warnings);
            open(disk, &recovered, config(MODES[0]), seed).map(drop)
        };
        disk.inject(nth, Fault::PowerCut);
        if start(&mut disk).is_err() {
            disk.crash(&mut Pcg::new(seed));
            // If the head block was written, the WAL exists and is empty, but is no longer new.
            let recovered = recover(&mut disk, IDENTITY, EntryId::default(), Voters::Single).unwrap();
            assert_eq!(recovered.last(), EntryId::default());
            if recovered.fresh {
                start(&mut disk).unwrap();
            }
        }
    }
}

#[test]
fn graceful_shutdown_is_detected() {
    for mode in MODES {
        let mut world = World::new(mode, 7);
        for _ in 0..100 {
            world.event();
        }
        world.flush();
        let dirty = world.recover_on(&mut world.disk.clone()).unwrap();
        assert!(!dirty.clean_shutdown);
        world.position += 1;
        let state = world.state().clone();
        world.steps.push((world.position, state));
        world.writer.push_shutdown(world.position);
        world.flush();
        let clean = world.recover_on(&mut world.disk.clone()).unwrap();
        assert!(clean.clean_shutdown && clean.warnings.is_empty(), "{:?}", clean.warnings);
        world.restart();
        let dirty = world.recover_on(&mut world.disk.clone()).unwrap();
        assert!(!dirty.clean_shutdown, "reopening the WAL must clear the shutdown mark");
    }
}
