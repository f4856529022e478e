//! Disks on which some kinds of operation never complete, or on which every write is slow.
//!
//! Unlike a [stall](World::stall_disk), such a fault lasts until it is repaired, and spares the other operations.

use std::time::Duration;

use storage::disk::{FileName, Op, Owner, Token};

use super::{Node, ProcessEvent, World};

/// The operations that a disk does not complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hang {
    /// Everything but reads.
    Writes,
    /// The writes of the WAL, which may have a disk of its own.
    WalWrites,
    /// The writes of the history.
    HistoryWrites,
    /// All reads.
    Reads,
}

impl Hang {
    fn holds(self, op: &Op) -> bool {
        match self {
            Hang::Reads => is_read(op),
            _ if is_read(op) => false,
            Hang::Writes => true,
            Hang::WalWrites => matches!(op.file(), FileName::Wal(_) | FileName::WalSpare(_)),
            Hang::HistoryWrites => matches!(op.file(), FileName::History(_)),
        }
    }
}

fn is_read(op: &Op) -> bool {
    matches!(op, Op::Read { .. } | Op::Map { .. })
}

/// The lasting faults of one disk.
#[derive(Debug, Default)]
pub(super) struct Hangs {
    hangs: Vec<Hang>,
    /// The operations that wait, each with the hang that holds it.
    held: Vec<(Hang, Token)>,
    /// The mean time that is added to every operation but reads.
    write_delay: Duration,
}

impl World {
    /// Makes the operations that `hang` names wait on the disk of `node`, until [`World::end_hangs`] is called.
    pub fn hang_disk(&mut self, node: usize, hang: Hang) {
        self.nodes[node].hangs.hangs.push(hang);
    }

    /// Returns the operations that `hang` holds on the disk of `node`, each with its owner.
    pub fn held_by(&self, node: usize, hang: Hang) -> impl Iterator<Item = (Owner, &Op)> {
        let Node { disk, hangs, .. } = &self.nodes[node];
        let held = disk.in_flight().iter().filter(move |one| hangs.held.contains(&(hang, one.token)));
        held.map(|one| (one.token.owner, &one.op))
    }

    /// Lets all operations on the disk of `node` complete again, including those that were held.
    pub fn end_hangs(&mut self, node: usize) {
        self.select_node(node);
        self.nodes[node].hangs.hangs.clear();
        for (_, token) in std::mem::take(&mut self.nodes[node].hangs.held) {
            self.schedule_in_process(Duration::ZERO, ProcessEvent::Disk(token));
        }
    }

    /// Adds `delay`, give or take a quarter, to every operation on the disk of `node` that is not a read.
    pub fn slow_down_writes(&mut self, node: usize, delay: Duration) {
        self.nodes[node].hangs.write_delay = delay;
    }

    /// Draws the time that a slow disk adds to `op` on the selected node.
    pub(super) fn write_delay(&mut self, op: &Op) -> Duration {
        let delay = self.nodes[self.selected].hangs.write_delay;
        if delay.is_zero() || is_read(op) {
            return Duration::ZERO;
        }
        delay * (75 + self.rng.below(51) as u32) / 100
    }

    /// Holds the operation with this `token` if it hangs on the selected node, and returns whether it does.
    pub(super) fn hold_if_hung(&mut self, token: Token) -> bool {
        let node = &mut self.nodes[self.selected];
        let in_flight = node.disk.in_flight().iter().find(|in_flight| in_flight.token == token);
        let holds = |hang: Hang| in_flight.is_some_and(|in_flight| hang.holds(&in_flight.op));
        let hang = node.hangs.hangs.iter().copied().find(|hang| holds(*hang));
        node.hangs.held.extend(hang.map(|hang| (hang, token)));
        hang.is_some()
    }
}
