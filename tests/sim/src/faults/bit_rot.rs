//! Flips single bits in the files of a stopped member.
//!
//! Each flip must be harmless, or be detected when the member starts or reads the data. A flip in one of the
//! index's two meta pages must be survived by using the other one.

use storage::disk::mem::MemDisk;
use storage::disk::{Disk, FileName};
use storage::pager::layout::{Meta, offset_of};
use storage::pager::page::{PAGE_SIZE, PageNo};
use storage::wal::layout::{HEADER_BYTES, Header};
use storage::wal::{EntryId, inspect};

use super::{is_tail_loss, populate_and_kill};
use crate::outcome::{Outcome, Summary};
use crate::world::{RunError, World};

/// One in this many flips in the index is moved to the root page of the newest checkpoint.
const ROOT_FLIP_INTERVAL: u64 = 4;

/// A kind of file, or a part of a file, in which bits are flipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Region {
    /// The WAL segments.
    Wal,
    /// The history files.
    History,
    /// The pages of the index, excluding the meta pages.
    Index,
    /// The two meta pages at the start of the index file.
    Meta,
}

impl Region {
    /// All regions.
    pub const ALL: [Region; 4] = [Region::Wal, Region::History, Region::Index, Region::Meta];

    fn name(self) -> &'static str {
        match self {
            Region::Wal => "bit flip in the WAL",
            Region::History => "bit flip in the history",
            Region::Index => "bit flip in the index",
            Region::Meta => "bit flip in a meta page",
        }
    }

    fn contains(self, file: FileName) -> bool {
        match file {
            FileName::Wal(_) => self == Region::Wal,
            FileName::History(_) => self == Region::History,
            FileName::Index => matches!(self, Region::Index | Region::Meta),
            _ => false,
        }
    }
}

/// Runs `flips` cases in each region, spread over several seeds. Returns one summary per region.
pub fn bit_flips(flips: u64) -> Vec<Summary> {
    Region::ALL.iter().map(|region| flip_bits_in_region(*region, flips)).collect()
}

fn flip_bits_in_region(region: Region, flips: u64) -> Summary {
    // A member rebuilds a damaged index in most runs, so it takes more seeds to reach one in which it must stop.
    let seeds = if region == Region::Index { 40 } else { 10 };
    let mut total = Summary::new(region.name());
    for seed in 0.. {
        let remaining = flips - total.cases.min(flips);
        if remaining == 0 {
            break;
        }
        total.merge(bit_flips_for_seed(region, seed, remaining.min(flips.div_ceil(seeds))));
    }
    total
}

/// Populates a disk from `seed` and runs up to `flips` cases, each of which flips one bit in a new copy of
/// the disk.
pub fn bit_flips_for_seed(region: Region, seed: u64, flips: u64) -> Summary {
    let mut summary = Summary::new(region.name());
    let mut world = World::new(seed);
    // Only a member that has written no checkpoint depends on a single meta page.
    let populate =
        if (region, seed) == (Region::Meta, 0) { kill_before_checkpoint } else { populate_and_kill };
    let ready = Outcome::run_strict(|| populate(&mut world));
    if ready != Outcome::Passed {
        summary.add(format!("seed {seed}"), ready);
        return summary;
    }
    for flip in 0..flips {
        let Some((file, offset, bit)) = pick_bit(&mut world, region, flip) else { break };
        // Nearly all pages of the index file are free, so random flips alone would rarely damage anything.
        let aims_at_root = region == Region::Index && flip.is_multiple_of(ROOT_FLIP_INTERVAL);
        let root = metas(world.disk()).max_by_key(|meta| meta.generation).and_then(|meta| meta.root);
        let offset =
            root.filter(|_| aims_at_root).map_or(offset, |no| offset_of(no) + offset % PAGE_SIZE as u64);
        let mut disk = world.disk().clone();
        let unprotected = is_in_unprotected_tail(&mut disk, file, offset);
        let has_other_meta = region == Region::Meta && has_two_metas(&disk);
        disk.flip_bit(file, offset, bit);
        let mut world = world.fork(disk, flip);
        let outcome = match Outcome::run(|| world.open().and_then(|()| world.inspect())) {
            Outcome::Failed(message) if unprotected && is_tail_loss(&message) => Outcome::Undetectable,
            Outcome::Detected(message) if has_other_meta => {
                Outcome::Failed(format!("recovery failed although the other meta page is intact: {message}"))
            }
            outcome => outcome,
        };
        summary.add(format!("seed {seed} bit {bit} of byte {offset} of {file}"), outcome);
    }
    summary
}

fn kill_before_checkpoint(world: &mut World) -> Result<(), RunError> {
    world.settings_mut().replay_slowly();
    world.open()?;
    world.allow_calls(5);
    world.run_until_idle()?;
    world.kill();
    Ok(())
}

/// Picks a random bit in a non-zero 4 KiB block of `region` on the selected node's disk.
///
/// If `index` is even, the bit is within the first 160 bytes of the block, where the headers are. Returns the
/// file, the byte offset and the bit number, or `None` if no such block was found.
///
/// # Panics
///
/// Panics if the simulated disk cannot list its files.
pub fn pick_bit(world: &mut World, region: Region, index: u64) -> Option<(FileName, u64, u8)> {
    let files = world
        .disk_mut()
        .list()
        .expect("the simulated disk can list its files")
        .into_iter()
        .filter(|(file, _)| region.contains(*file));
    let files: Vec<(FileName, u64)> = files.collect();
    for _ in 0..1000 {
        let (file, len) = *files.get(world.rng.below(files.len().max(1) as u64) as usize)?;
        let (from, len) = match region {
            Region::Meta => (0, len.min(8192)),
            Region::Index => (8192, len.saturating_sub(8192)),
            _ => (0, len),
        };
        if len == 0 {
            continue;
        }
        let block = from + world.rng.below(len.div_ceil(4096)) * 4096;
        // Hit the header and the bytes after it more often than the rest of the block.
        let within = if index.is_multiple_of(2) { world.rng.below(160) } else { world.rng.below(4096) };
        let offset = block + within;
        let content = world.disk().content(file).expect("a listed file exists");
        let block = &content[block as usize..content.len().min(block as usize + 4096)];
        let is_used = offset < content.len() as u64 && block.iter().any(|byte| *byte != 0);
        if is_used {
            return Some((file, offset, world.rng.below(8) as u8));
        }
    }
    None
}

/// Returns whether both meta pages are valid. If so, recovery must succeed with either of them and the WAL.
fn has_two_metas(disk: &MemDisk) -> bool {
    metas(disk).count() == 2
}

/// Returns the valid meta pages of the index.
fn metas(disk: &MemDisk) -> impl Iterator<Item = Meta> {
    let content = disk.content(FileName::Index).unwrap_or_default();
    let pages = content.as_chunks::<PAGE_SIZE>().0;
    (0..2).filter_map(|slot| Meta::decode(PageNo(slot), pages.get(slot as usize)?).ok())
}

/// Returns whether a byte lies in a WAL block that no later block records as durable. Recovery cannot
/// distinguish corruption in such a block from a torn write.
///
/// # Panics
///
/// Panics if `file` is a WAL segment that does not exist.
pub fn is_in_unprotected_tail(disk: &mut MemDisk, file: FileName, offset: u64) -> bool {
    let FileName::Wal(_) = file else { return false };
    let durable_watermark =
        inspect::check(disk, EntryId::default()).map_or(0, |report| report.durable_watermark);
    let content = disk.content(file).expect("the WAL segment exists");
    let mut at = 0;
    while at < content.len() {
        let Ok((header, _)) = Header::decode(&content[at..]) else {
            at += 4096;
            continue;
        };
        let len = (HEADER_BYTES + header.body_length as usize).next_multiple_of(4096);
        if (at..at + len).contains(&(offset as usize)) {
            return header.number > durable_watermark;
        }
        at += len;
    }
    false
}
