//! Runs a member on a disk that fills up.

use std::time::Duration;

use engine::disk::Disk;

use crate::outcome::{Outcome, Row};
use crate::world::World;

/// The simulated time after which every call that can complete on a full disk has completed.
const FULL_TIME: Duration = Duration::from_secs(60);

/// Runs `cases` seeds, each on a disk with less than 400 KiB of free space.
///
/// The process must keep running while the disk is full. Once space is available again, with or without a
/// crash in between, it must serve requests and have every acknowledged write.
pub fn full_disk(cases: u64) -> Vec<Row> {
    let mut row = Row::new("disk full");
    for seed in 0..cases {
        let outcome = Outcome::of_sound(|| {
            let mut world = World::new(seed);
            world.judge.full_disk = true;
            world.open()?;
            let room = world.pcg.below(400 << 10);
            let used: u64 = world
                .disk_mut()
                .list()
                .expect("the simulated disk can list its files")
                .iter()
                .map(|(_, len)| len)
                .sum();
            world.disk_mut().set_capacity(Some(used + room));
            world.let_clients(200);
            world.run_until_quiet_or(FULL_TIME)?;
            if seed.is_multiple_of(2) {
                world.disk_mut().set_capacity(None);
                world.let_clients(50);
                world.run_until_quiet()?;
                world.inspect()?;
                world.wait_for_reclaim()?;
            } else if world.is_quiet() {
                world.inspect()?;
            }
            world.cut_power();
            world.disk_mut().set_capacity(None);
            world.open()?;
            world.inspect()
        });
        row.add(format!("seed {seed}"), outcome);
    }
    vec![row]
}
