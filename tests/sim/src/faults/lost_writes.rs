//! Makes the disk lose or misdirect an operation while reporting success.

use storage::disk::mem::{Fault, MemDisk};
use storage::disk::pcg::Pcg;
use storage::disk::{FileName, Op};
use storage::pager::page::PAGE_SIZE;
use storage::wal::layout::Header;
use storage::wal::{EntryId, inspect};

use super::{is_tail_loss, populate_and_kill};
use crate::outcome::{Outcome, Summary};
use crate::world::{RunError, World};

/// Runs `cases` seeds with each of three faults: a lost write, a misdirected write or read, and a misdirected
/// WAL block.
///
/// The running process does not notice a bad write, so the check is on the next process. It must either
/// detect the fault or be unaffected by it. Faults that it cannot detect, such as a lost block at the very
/// end of the WAL, are counted separately.
pub fn lost_and_misdirected(cases: u64) -> Vec<Summary> {
    let names = ["lost write", "misdirected write or read", "misdirected WAL block"];
    let mut summaries = names.map(Summary::new);
    for seed in 0..cases {
        // Inject near the end of the run, because the next process reads what was written last.
        let (end, blocks) = match operations_of(seed) {
            Ok(operations) => operations,
            Err(error) => {
                summaries[0].add(format!("seed {seed}"), Outcome::Failed(error.to_string()));
                continue;
            }
        };
        let mut rng = Pcg::new(seed);
        let at = end - rng.below(100).min(end - 1);
        let misdirect = |rng: &mut Pcg| Fault::Misdirect(rng.below(30) * 4096);
        let faults = [(at, Fault::LoseWrite), (at, misdirect(&mut rng))];
        // Only some of the last operations write WAL blocks, so the last blocks are targeted separately. They
        // matter most because no later block records them as durable.
        let block = rng.below(TAIL_BLOCKS.min(blocks.len() as u64)) as usize;
        let misdirected_block = (blocks[blocks.len() - 1 - block], misdirect(&mut rng));
        for ((at, fault), summary) in faults.into_iter().chain([misdirected_block]).zip(&mut summaries) {
            let (op, outcome) = run_case(seed, at, fault);
            summary.add(format!("seed {seed} operation {at}, {op}, {fault:?}"), outcome);
        }
    }
    summaries.into()
}

/// A misdirected WAL block is chosen from this many blocks at the end of the WAL.
const TAIL_BLOCKS: u64 = 10;

/// Runs the workload of `seed` without faults. Returns its total number of disk operations, and the numbers
/// of the operations that write WAL blocks.
fn operations_of(seed: u64) -> Result<(u64, Vec<u64>), RunError> {
    let mut world = World::new(seed);
    populate_and_kill(&mut world)?;
    Ok((world.disk().operations(), world.wal_writes))
}

/// Injects `fault` into disk operation number `at`. Returns a description of that operation and the outcome.
fn run_case(seed: u64, at: u64, fault: Fault) -> (String, Outcome) {
    let mut world = World::new(seed);
    world.inject(at, fault);
    let mut spot = BlindSpot::None;
    let outcome = Outcome::run(|| {
        populate_and_kill(&mut world)?;
        spot = world.injected().map_or(BlindSpot::None, |op| blind_spot(&mut world.disk().clone(), op));
        world.open()?;
        world.inspect()
    });
    let op = world.injected().map(Op::to_string).unwrap_or_default();
    match outcome {
        Outcome::Failed(message) if spot == BlindSpot::WalTail && is_tail_loss(&message) => {
            (op, Outcome::Undetectable)
        }
        Outcome::Failed(_) if spot == BlindSpot::IndexPage => (op, Outcome::Undetectable),
        outcome => (op, outcome),
    }
}

/// The places where a single member cannot detect that a write was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BlindSpot {
    None,
    /// A WAL block that no later block records as durable. Its loss looks like a torn write.
    WalTail,
    /// An index page. Its slot may still hold an older version of the same page, with a valid checksum.
    IndexPage,
}

fn blind_spot(disk: &mut MemDisk, op: &Op) -> BlindSpot {
    match op {
        Op::Write { file: FileName::Wal(_), data, .. } => {
            let durable_watermark =
                inspect::check(disk, EntryId::default()).map_or(0, |report| report.durable_watermark);
            let is_unprotected =
                Header::decode(data).is_ok_and(|(header, _)| header.number > durable_watermark);
            if is_unprotected { BlindSpot::WalTail } else { BlindSpot::None }
        }
        Op::Write { file: FileName::Index, offset, .. } if *offset >= 2 * PAGE_SIZE as u64 => {
            BlindSpot::IndexPage
        }
        _ => BlindSpot::None,
    }
}
