//! Makes the disk lose or misdirect an operation while reporting success.

use engine::disk::mem::{Fault, MemDisk};
use engine::disk::pcg::Pcg;
use engine::disk::{FileName, Op};
use engine::pager::page::PAGE_SIZE;
use engine::wal::inspect;
use engine::wal::layout::Header;

use super::{is_loss, rest};
use crate::outcome::{Outcome, Row};
use crate::world::{Stop, World};

/// Runs `cases` seeds with each of three faults: a lost write, a misdirected write or read, and a misdirected
/// WAL block.
///
/// The running process does not notice a bad write, so the check is on the next process. It must either
/// detect the fault or be unaffected by it. Faults that it cannot detect, such as a lost block at the very
/// end of the WAL, are counted separately.
pub fn lost_and_misdirected(cases: u64) -> Vec<Row> {
    let names = ["lost write", "misdirected write or read", "misdirected WAL block"];
    let mut rows = names.map(Row::new);
    for seed in 0..cases {
        // Inject near the end of the run, because the next process reads what was written last.
        let (end, blocks) = match operations_of(seed) {
            Ok(operations) => operations,
            Err(stop) => {
                rows[0].add(format!("seed {seed}"), Outcome::Wrong(stop.to_string()));
                continue;
            }
        };
        let mut pcg = Pcg::new(seed);
        let at = end - pcg.below(100).min(end - 1);
        let elsewhere = |pcg: &mut Pcg| Fault::Misdirect(pcg.below(30) * 4096);
        let lies = [(at, Fault::LoseWrite), (at, elsewhere(&mut pcg))];
        // Only some of the last operations write WAL blocks, so the last blocks are targeted separately. They
        // matter most because no later block records them as durable.
        let block = pcg.below(BLOCKS.min(blocks.len() as u64)) as usize;
        let astray = (blocks[blocks.len() - 1 - block], elsewhere(&mut pcg));
        for ((at, fault), row) in lies.into_iter().chain([astray]).zip(&mut rows) {
            let (op, outcome) = lie(seed, at, fault);
            row.add(format!("seed {seed} operation {at}, {op}, {fault:?}"), outcome);
        }
    }
    rows.into()
}

/// A misdirected WAL block is chosen from this many blocks at the end of the WAL.
const BLOCKS: u64 = 10;

/// Runs the workload of `seed` without faults. Returns its total number of disk operations, and the numbers
/// of the operations that write WAL blocks.
fn operations_of(seed: u64) -> Result<(u64, Vec<u64>), Stop> {
    let mut world = World::new(seed);
    rest(&mut world)?;
    Ok((world.disk().operations(), world.blocks))
}

/// Injects `fault` into disk operation number `at`. Returns a description of that operation and the outcome.
fn lie(seed: u64, at: u64, fault: Fault) -> (String, Outcome) {
    let mut world = World::new(seed);
    world.inject(at, fault);
    let mut blind = Blind::Nowhere;
    let outcome = Outcome::of(|| {
        rest(&mut world)?;
        blind = world.injected().map_or(Blind::Nowhere, |op| blind_spot(&mut world.disk().clone(), op));
        world.open()?;
        world.inspect()
    });
    let op = world.injected().map(Op::to_string).unwrap_or_default();
    match outcome {
        Outcome::Wrong(what) if blind == Blind::EndOfLog && is_loss(&what) => (op, Outcome::Blind),
        Outcome::Wrong(_) if blind == Blind::IndexPage => (op, Outcome::Blind),
        outcome => (op, outcome),
    }
}

/// The places where a single member cannot detect that a write was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Blind {
    Nowhere,
    /// A WAL block that no later block records as durable. Its loss looks like a torn write.
    EndOfLog,
    /// An index page. Its slot may still hold an older version of the same page, with a valid checksum.
    IndexPage,
}

fn blind_spot(disk: &mut MemDisk, op: &Op) -> Blind {
    match op {
        Op::Write { file: FileName::Log(_), data, .. } => {
            let proven = inspect::check(disk, 0).map_or(0, |report| report.proven);
            let unproven = Header::decode(data).is_ok_and(|(header, _)| header.number > proven);
            if unproven { Blind::EndOfLog } else { Blind::Nowhere }
        }
        Op::Write { file: FileName::Index, offset, .. } if *offset >= 2 * PAGE_SIZE as u64 => {
            Blind::IndexPage
        }
        _ => Blind::Nowhere,
    }
}
