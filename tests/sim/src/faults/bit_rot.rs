//! Flips single bits in the files of a stopped member.
//!
//! Each flip must be harmless, or be detected when the member starts or reads the data. A flip in one of the
//! index's two meta pages must be survived by using the other one.

use engine::disk::mem::MemDisk;
use engine::disk::{Disk, FileName};
use engine::pager::layout::Meta;
use engine::pager::page::{PAGE_SIZE, PageNo};
use engine::wal::inspect;
use engine::wal::layout::{HEADER_BYTES, Header};

use super::{is_loss, rest};
use crate::outcome::{Outcome, Row};
use crate::world::World;

/// A kind of file, or a part of a file, in which bits are flipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Zone {
    /// The WAL segments.
    Log,
    /// The history files.
    History,
    /// The pages of the index, excluding the meta pages.
    Index,
    /// The two meta pages at the start of the index file.
    Meta,
}

impl Zone {
    /// All regions.
    pub const ALL: [Zone; 4] = [Zone::Log, Zone::History, Zone::Index, Zone::Meta];

    fn name(self) -> &'static str {
        match self {
            Zone::Log => "bit flip in the WAL",
            Zone::History => "bit flip in the history",
            Zone::Index => "bit flip in the index",
            Zone::Meta => "bit flip in a meta page",
        }
    }

    fn holds(self, file: FileName) -> bool {
        match file {
            FileName::Log(_) => self == Zone::Log,
            FileName::History(_) => self == Zone::History,
            FileName::Index => matches!(self, Zone::Index | Zone::Meta),
            FileName::LogSpare(_) | FileName::Reserve | FileName::Incoming => false,
        }
    }
}

/// Runs `flips` cases in each region, spread over about ten seeds. Returns one summary per region.
pub fn bit_flips(flips: u64) -> Vec<Row> {
    Zone::ALL.iter().map(|zone| bit_flips_in(*zone, flips)).collect()
}

fn bit_flips_in(zone: Zone, flips: u64) -> Row {
    let mut sum = Row::new(zone.name());
    for seed in 0.. {
        let left = flips - sum.cases.min(flips);
        if left == 0 {
            break;
        }
        sum.merge(bit_flips_of(zone, seed, left.min(flips.div_ceil(10))));
    }
    sum
}

/// Populates a disk from `seed` and runs up to `flips` cases, each of which flips one bit in a new copy of
/// the disk.
pub fn bit_flips_of(zone: Zone, seed: u64, flips: u64) -> Row {
    let mut row = Row::new(zone.name());
    let mut world = World::new(seed);
    let ready = Outcome::of_sound(|| rest(&mut world));
    if ready != Outcome::Right {
        row.add(format!("seed {seed}"), ready);
        return row;
    }
    for flip in 0..flips {
        let Some((file, offset, bit)) = pick_bit(&mut world, zone, flip) else { break };
        let mut disk = world.disk().clone();
        let unprotected = is_in_window(&mut disk, file, offset);
        let has_other = zone == Zone::Meta && has_two_metas(&disk);
        disk.flip_bit(file, offset, bit);
        let mut world = world.fork(disk, flip);
        let outcome = match Outcome::of(|| world.open().and_then(|()| world.inspect())) {
            Outcome::Wrong(what) if unprotected && is_loss(&what) => Outcome::Blind,
            Outcome::Detected(what) if has_other => {
                Outcome::Wrong(format!("recovery failed although the other meta page is intact: {what}"))
            }
            outcome => outcome,
        };
        row.add(format!("seed {seed} bit {bit} of byte {offset} of {file}"), outcome);
    }
    row
}

/// Picks a random bit in a non-zero 4 KiB block of `region` on the selected node's disk.
///
/// If `index` is even, the bit is within the first 160 bytes of the block, where the headers are. Returns the
/// file, the byte offset and the bit number, or `None` if no such block was found.
///
/// # Panics
///
/// Panics if the simulated disk cannot list its files.
pub fn pick_bit(world: &mut World, zone: Zone, nth: u64) -> Option<(FileName, u64, u8)> {
    let files = world
        .disk_mut()
        .list()
        .expect("the simulated disk can list its files")
        .into_iter()
        .filter(|(file, _)| zone.holds(*file));
    let files: Vec<(FileName, u64)> = files.collect();
    for _ in 0..1000 {
        let (file, len) = *files.get(world.pcg.below(files.len().max(1) as u64) as usize)?;
        let (from, len) = match zone {
            Zone::Meta => (0, len.min(8192)),
            Zone::Index => (8192, len.saturating_sub(8192)),
            _ => (0, len),
        };
        if len == 0 {
            continue;
        }
        let block = from + world.pcg.below(len.div_ceil(4096)) * 4096;
        // Hit the header and the bytes after it more often than the rest of the block.
        let within = if nth.is_multiple_of(2) { world.pcg.below(160) } else { world.pcg.below(4096) };
        let offset = block + within;
        let content = world.disk().content(file).expect("a listed file exists");
        let block = &content[block as usize..content.len().min(block as usize + 4096)];
        let is_used = offset < content.len() as u64 && block.iter().any(|byte| *byte != 0);
        if is_used {
            return Some((file, offset, world.pcg.below(8) as u8));
        }
    }
    None
}

/// Returns whether both meta pages are valid. If so, recovery must succeed with either of them and the WAL.
fn has_two_metas(disk: &MemDisk) -> bool {
    let content = disk.content(FileName::Index).unwrap_or_default();
    let pages = content.as_chunks::<PAGE_SIZE>().0;
    let metas = (0..2).map(|slot| Meta::decode(PageNo(slot), pages.get(slot as usize)?).ok());
    metas.flatten().count() == 2
}

/// Returns whether a byte lies in a WAL block that no later block records as durable. Recovery cannot
/// distinguish corruption in such a block from a torn write.
///
/// # Panics
///
/// Panics if `file` is a WAL segment that does not exist.
pub fn is_in_window(disk: &mut MemDisk, file: FileName, offset: u64) -> bool {
    let FileName::Log(_) = file else { return false };
    let proven = inspect::check(disk, 0).map_or(0, |report| report.proven);
    let content = disk.content(file).expect("the WAL segment exists");
    let mut at = 0;
    while at < content.len() {
        let Ok((header, _)) = Header::decode(&content[at..]) else {
            at += 4096;
            continue;
        };
        let len = (HEADER_BYTES + header.body_length as usize).next_multiple_of(4096);
        if (at..at + len).contains(&(offset as usize)) {
            return header.number > proven;
        }
        at += len;
    }
    false
}
