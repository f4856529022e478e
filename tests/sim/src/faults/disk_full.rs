//! Runs a member on a disk that fills up.

use std::time::Duration;

use storage::disk::Disk;

use crate::outcome::{Outcome, Summary};
use crate::world::World;

/// The simulated time after which every call that can complete on a full disk has completed.
const FULL_DISK_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `cases` seeds on a disk with less than 400 KiB of free space, and on a copy-on-write disk with less than 100 KiB.
///
/// The process must keep running while the disk is full. Once space is available again, with or without a
/// crash in between, it must serve requests and have every acknowledged write.
pub fn full_disk(cases: u64) -> Vec<Summary> {
    vec![fill_disks("disk full", cases, false), fill_disks("copy-on-write disk full", cases, true)]
}

fn fill_disks(name: &'static str, cases: u64, is_copy_on_write: bool) -> Summary {
    let mut summary = Summary::new(name);
    for seed in 0..cases {
        let outcome = Outcome::run_strict(|| {
            let mut world = World::new(seed);
            world.checker.full_disk = true;
            if is_copy_on_write {
                world.use_copy_on_write_disks(seed);
            }
            world.open()?;
            let free_bytes = world.rng.below(if is_copy_on_write { 100 << 10 } else { 400 << 10 });
            let used: u64 = world
                .disk_mut()
                .list()
                .expect("the simulated disk can list its files")
                .iter()
                .map(|(_, len)| len)
                .sum();
            world.limit_disk(used + free_bytes);
            world.allow_calls(200);
            world.run_until_idle_or_timeout(FULL_DISK_TIMEOUT)?;
            if seed.is_multiple_of(2) {
                world.disk_mut().set_capacity(None);
                world.allow_calls(50);
                world.run_until_idle()?;
                world.inspect()?;
                world.wait_for_reclaim()?;
            } else if world.is_idle() {
                world.inspect()?;
            }
            world.cut_power();
            world.disk_mut().set_capacity(None);
            world.open()?;
            world.inspect()
        });
        summary.add(format!("seed {seed}"), outcome);
    }
    summary
}
