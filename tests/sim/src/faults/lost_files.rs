//! Deletes, empties, truncates or zeroes a file of a stopped member, or replaces it with an older copy.
//!
//! The member must either lose nothing or refuse to start. A file that holds no data must be rebuilt.

use storage::disk::mem::MemDisk;
use storage::disk::pcg::Pcg;
use storage::disk::{BLOCK_SIZE, Disk, FileName, Op};

use super::{is_tail_loss, populate_and_kill};
use crate::outcome::{Outcome, Summary};
use crate::world::World;

const NAME: &str = "lost, truncated or outdated file";

/// A way in which a file loses its contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileLoss {
    /// The file is deleted.
    Deleted,
    /// The file is truncated to this number of bytes.
    Truncated(u64),
    /// The file is overwritten with zeroes.
    Zeroed,
}

impl FileLoss {
    /// Applies the loss to `file`.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist or is shorter than the length to which it is truncated.
    pub fn apply(self, disk: &mut MemDisk, file: FileName) {
        let content = disk.content(file).expect("the file exists");
        match self {
            FileLoss::Deleted => drop(disk.run(Op::Remove { file }).expect("the file can be removed")),
            FileLoss::Truncated(len) => disk.put(file, content[..len as usize].to_vec()),
            FileLoss::Zeroed => disk.put(file, vec![0; content.len()]),
        }
    }
}

/// Returns whether `file` belongs to the WAL.
pub fn is_wal_file(file: FileName) -> bool {
    matches!(file, FileName::Wal(_) | FileName::WalSpare(_) | FileName::WalManifest)
}

/// Picks a random file for which `is_eligible` is true, and a random loss. Returns `None` if there is no such
/// file.
///
/// # Panics
///
/// Panics if the simulated disk cannot list its files.
pub fn pick_loss(
    disk: &mut MemDisk,
    rng: &mut Pcg,
    is_eligible: impl Fn(FileName) -> bool,
) -> Option<(FileName, FileLoss)> {
    let mut files = disk.list().expect("the simulated disk can list its files");
    files.retain(|&(file, _)| is_eligible(file));
    let &(file, len) = files.get(rng.below(files.len().max(1) as u64) as usize)?;
    let shorter = rng.below(len.max(1));
    let loss = match rng.below(5) {
        0 => FileLoss::Deleted,
        1 => FileLoss::Truncated(0),
        2 => FileLoss::Truncated(shorter),
        3 => FileLoss::Truncated(shorter - shorter % BLOCK_SIZE as u64),
        _ => FileLoss::Zeroed,
    };
    Some((file, loss))
}

/// Runs about `cases` cases, spread over ten seeds.
pub fn lost_files(cases: u64) -> Vec<Summary> {
    let mut total = Summary::new(NAME);
    (0..10).for_each(|seed| total.merge(lost_files_for_seed(seed, cases.div_ceil(10))));
    vec![total]
}

/// Populates a disk from `seed` in two process runs, and runs `cases` cases on copies of it. Every fourth
/// case restores a file from the end of the first run.
pub fn lost_files_for_seed(seed: u64, cases: u64) -> Summary {
    let (mut summary, mut world, mut older) = (Summary::new(NAME), World::new(seed), MemDisk::new());
    let ready = Outcome::run_strict(|| {
        populate_and_kill(&mut world)?;
        older = world.disk().clone();
        populate_and_kill(&mut world)
    });
    if ready != Outcome::Passed {
        summary.add(format!("seed {seed}"), ready);
        return summary;
    }
    for case in 0..cases {
        let mut disk = world.disk().clone();
        let is_outdated = case % 4 == 3;
        let is_eligible = |file| !is_outdated || older.content(file).is_some();
        let Some((file, loss)) = pick_loss(&mut disk, &mut world.rng, is_eligible) else { continue };
        let description = match older.content(file).filter(|_| is_outdated) {
            Some(content) => {
                disk.put(file, content.to_vec());
                "Outdated".to_owned()
            }
            None => {
                loss.apply(&mut disk, file);
                format!("{loss:?}")
            }
        };
        let outcome = restart(&mut world.fork(disk, case), file, is_outdated);
        summary.add(format!("seed {seed} case {case}, {file} {description}"), outcome);
    }
    summary
}

/// Starts a member whose `file` is damaged, and verifies its store.
fn restart(world: &mut World, file: FileName, is_outdated: bool) -> Outcome {
    let holds_data = matches!(file, FileName::Wal(_) | FileName::History(_) | FileName::Index);
    let mut is_open = false;
    let outcome = Outcome::run(|| {
        world.open()?;
        is_open = true;
        world.inspect()
    });
    match outcome {
        Outcome::Detected(message) if !holds_data => {
            Outcome::Failed(format!("the member did not rebuild the file: {message}"))
        }
        Outcome::Detected(message) if is_open => {
            Outcome::Failed(format!("the loss was not detected at startup: {message}"))
        }
        // The manifest does not know of blocks that were written since the last checkpoint or rotation.
        Outcome::Failed(message) if is_outdated && is_wal_file(file) && is_tail_loss(&message) => {
            Outcome::Undetectable
        }
        outcome => outcome,
    }
}
